# shellcheck shell=sh
# A script that calls dfget.
publish() {
    cp payload www/disk.img
}

fetch() {
    ln -s "$DARTER" dfget
    ./dfget -u "$SOURCE/disk.img" -o "$PWD/payload"
}
