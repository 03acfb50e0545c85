# shellcheck shell=sh
# A package of conda, through a mirror's port.
publish() {
    package=big-1.0-0.tar.bz2
    about='"name": "big", "version": "1.0", "build": "0", "build_number": 0, "depends": [], "subdir": "noarch"'
    mkdir -p info www/channel/noarch
    echo "{$about}" > info/index.json
    echo payload > info/files
    python3 -m tarfile -c "$package" info payload
    sha256=$(sha256sum "$package" | cut -d' ' -f1)
    echo "{\"packages\": {\"$package\": {$about, \"sha256\": \"$sha256\", \"size\": $(stat -c %s "$package")}}}" \
        > www/channel/noarch/repodata.json
    mv "$package" www/channel/noarch/
}

fetch() {
    micromamba create --yes --no-rc --root-prefix "$PWD/mamba" --prefix "$PWD/env" \
        --override-channels --channel http://127.0.0.1:65010/channel big
    cp env/payload .
}
