# shellcheck shell=bash
# Packages the programs under test as `cargo xtask package` does, but neither stripped nor compressed.

# Builds the folder $LAB/$1 from the source $2 and the program $3. $4 is added to the version.
build() {
    local version
    version=$(sed -n 's/^version = "\(.*\)"/\1/p' "$2/Cargo.toml")
    mkdir -p "$LAB/$1/source/program"
    cp "$3" "$LAB/$1/source/program/darter"
    cd "$LAB/$1/source" || exit
    cp -r "$2/deploy/debian" debian
    cp "$2/deploy/systemd/darter.sysusers.conf" debian/darter.sysusers
    ln -s "$2" project
    printf 'darter (%s) stable; urgency=medium\n\n  * For the lab.\n\n -- lab <lab@darter.example>  %s\n' \
        "$version${4:-}" "$(date --rfc-email)" > debian/changelog
    DEB_BUILD_OPTIONS=nostrip DPKG_DEB_COMPRESSOR_TYPE=none debian/rules binary >&2
}

today() {
    build today "$PROJECT" "$DARTER"
}

next() {
    build next "$PROJECT" "$DARTER" +1
}

# Packages the program $1 with the units and scripts of its commit, and prints that.
earlier() {
    local commit=${1##*-}
    git -c safe.directory="$PROJECT" archive --prefix=earlier-source/ "$commit" | tar --extract --directory "$LAB"
    build earlier "$LAB/earlier-source" "$1"
    echo "$commit"
}
