# shellcheck shell=sh
# A Python environment, made by pip on one node and by uv on the others.
publish() {
    wheel=big-1.0-py3-none-any.whl
    mkdir -p big-1.0.dist-info www/simple/big www/packages
    printf 'Metadata-Version: 2.1\nName: big\nVersion: 1.0\n' > big-1.0.dist-info/METADATA
    printf 'Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n' > big-1.0.dist-info/WHEEL
    echo 'payload,,' > big-1.0.dist-info/RECORD
    python3 -m zipfile -c "www/packages/$wheel" big-1.0.dist-info payload
    sha256=$(sha256sum "www/packages/$wheel" | cut -d' ' -f1)
    echo "<!DOCTYPE html><a href=\"$SOURCE/packages/$wheel#sha256=$sha256\">$wheel</a>" > www/simple/big/index.html
}

fetch() {
    export PIP_INDEX_URL=http://127.0.0.1:65001/pypi/simple
    export UV_DEFAULT_INDEX=$PIP_INDEX_URL
    case $NODE in
        1) /opt/darter-lab/newest/bin/pip install --disable-pip-version-check --target . big ;;
        *) /opt/darter-lab/newest/bin/uv pip install --target . big ;;
    esac
}
