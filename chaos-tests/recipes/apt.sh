# shellcheck shell=sh
# A package of a distribution. apt has a root of its own, so the machine's lists stay as they are.
publish() {
    mkdir -p big/DEBIAN
    printf 'Package: big\nVersion: 1.0\nArchitecture: all\nMaintainer: darter\nDescription: noise\n' > big/DEBIAN/control
    cp payload big/
    dpkg-deb -Znone --build big www/big.deb
    cp big/DEBIAN/control www/Packages
    printf 'Filename: big.deb\nSize: %s\nSHA256: %s\n' \
        "$(stat -c %s www/big.deb)" "$(sha256sum www/big.deb | cut -d' ' -f1)" >> www/Packages
}

fetch() {
    mkdir -p etc/apt/apt.conf.d var/lib/apt/lists/partial var/cache/apt/archives/partial
    export APT_CONFIG="$PWD/apt.conf"
    echo "Dir \"$PWD\"; APT::Sandbox::User root;" > apt.conf
    echo "deb [trusted=yes] $SOURCE/ ./" > etc/apt/sources.list
    echo 'Acquire::http::Proxy "http://127.0.0.1:65001";' > etc/apt/apt.conf.d/darter
    apt-get update
    apt-get download big
    dpkg-deb --extract big_1.0_all.deb .
}
