#!/bin/sh
# Installs the Python programs that the recipes run: the newest releases, and two older ones of huggingface_hub.
set -eu
install() {
    folder=/opt/darter-lab/$1
    shift
    [ -x "$folder/bin/hf" ] && return
    python3 -m venv "$folder"
    "$folder/bin/pip" install --quiet "$@"
}
install newest huggingface_hub==2.8.0 boto3 uv
install hub-1.9 huggingface_hub==1.9.2
install hub-0.36 huggingface_hub==0.36.0
