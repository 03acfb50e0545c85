# shellcheck shell=sh source-path=SCRIPTDIR
# A Python environment, made by pip on one node and by uv on the others.
. "${0%/*}/wheel.sh"

publish() {
    page www/simple/big "$SOURCE/packages/$(wheel big payload www/packages)"
}

fetch() {
    export PIP_INDEX_URL=http://127.0.0.1:65001/pypi/simple
    export XDG_CONFIG_HOME="$PWD/.config"
    mkdir -p "$XDG_CONFIG_HOME/uv"
    printf '[pip]\nindex-url = "%s"\n' "$PIP_INDEX_URL" > "$XDG_CONFIG_HOME/uv/uv.toml"
    case $NODE in
        1) /opt/darter-lab/newest/bin/pip install --disable-pip-version-check --target . big ;;
        *) /opt/darter-lab/newest/bin/uv pip install --target . big ;;
    esac
}
