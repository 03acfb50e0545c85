# shellcheck shell=sh
# A gated model, from a hub that offers Xet. Each node has another release of huggingface_hub.
publish() {
    commit=aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa
    sha256=$(sha256sum payload | cut -d' ' -f1)
    size=$(stat -c %s payload)
    cp payload www/stored
    cat > routes.conf <<CONF
location ~ /tree/ {
    default_type application/json;
    return 200 '[{"type": "file", "path": "payload", "oid": "$commit", "size": $size, "xetHash": "$sha256",
                  "lfs": {"oid": "$sha256", "size": $size, "pointerSize": 133}}]';
}
location /api/models/ {
    default_type application/json;
    return 200 '{"id": "org/model", "sha": "$commit", "siblings": [{"rfilename": "payload"}]}';
}
location /org/model/resolve/ {
    if (\$http_authorization != "Bearer hf_good") {
        add_header X-Error-Code GatedRepo always;
        return 403;
    }
    add_header X-Repo-Commit $commit;
    add_header X-Linked-Size $size;
    add_header X-Linked-Etag '"$sha256"';
    add_header X-Xet-Hash $sha256;
    add_header Link '<$SOURCE/api/models/org/model/xet-read-token/$commit>; rel="xet-auth"';
    return 302 http://\$server_addr:8001/stored?signature=\$request_id;
}
CONF
}

fetch() {
    export HF_ENDPOINT=http://127.0.0.1:65001/hf
    release=$(echo newest hub-1.9 hub-0.36 | cut -d' ' -f"$NODE")
    python=/opt/darter-lab/$release/bin/python
    HF_TOKEN=hf_good "$python" -c 'import huggingface_hub as hub; hub.snapshot_download("org/model", local_dir=".")'
    HF_TOKEN=hf_bad "$python" -c 'import huggingface_hub as hub; hub.hf_hub_download("org/model", "payload")' 2>&1 |
        grep GatedRepoError
}
