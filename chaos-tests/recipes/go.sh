# shellcheck shell=sh
# A module of Go, through a mirror's port.
publish() {
    versions=www/example.org/big/@v
    mkdir -p "$versions" example.org/big@v1.0.0
    cp payload example.org/big@v1.0.0/
    python3 -c 'import sys, zipfile; z = zipfile.ZipFile(sys.argv[1], "w"); z.write(sys.argv[2]); z.close()' \
        "$versions/v1.0.0.zip" example.org/big@v1.0.0/payload
    echo 'module example.org/big' > "$versions/v1.0.0.mod"
    echo '{"Version": "v1.0.0"}' > "$versions/v1.0.0.info"
}

fetch() {
    export GOPROXY=http://127.0.0.1:65010
    GONOSUMDB=example.org go mod download example.org/big@v1.0.0
    cp go/pkg/mod/example.org/big@v1.0.0/payload .
}
