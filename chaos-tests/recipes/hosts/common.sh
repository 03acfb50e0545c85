# shellcheck shell=bash disable=SC2034
# What all scripts of this folder use. $PROJECT is the source, and $LAB a folder that all hosts share.
SERVERS=10.77.0.1
REGISTRY=registry.example.org
NEW_REGISTRY=other.example.org
# No agent terminates this registry's TLS.
TUNNELLED=tunnelled.example.org
HUB=hub.example.org
LOGIN=anna:swordfish
PROXY=http://127.0.0.1:65001
CONFIG=/etc/darter/config.yaml
PULL_BYTES=$((24 << 20))
PUSH_BYTES=$((2 << 20))

# Debian's docker client comes first, since a newer one may reject Debian's daemon.
PATH=/usr/bin:$PATH:/opt/darter-lab/oras/bin:/opt/darter-lab/coredns/bin:/opt/darter-lab/newest/bin

# Prints the first code block that contains $1, from the guide for hosts or else from docs/install.md.
printed() {
    awk -v wanted="$1" '
        /^```/ { if (inside && index(block, wanted)) { found = 1; exit } inside = !inside; block = ""; next }
        { block = block $0 "\n" }
        END { if (found) printf "%s", block; else print "the manual lacks " wanted > "/dev/stderr"; exit !found }
    ' "$PROJECT/docs/guides/docker-hosts.md" "$PROJECT/docs/install.md"
}

# Runs that block, or its lines that match $2.
follow() {
    local block
    block=$(printed "$1" | grep -e "${2:-.}") && bash -ec "$block" >&2
}

# Waits a minute at most for a command to succeed.
eventually() {
    local end=$((SECONDS + 60))
    until "$@" &> /dev/null; do
        ((SECONDS < end)) || { echo "waited in vain for: $*" >&2; "$@"; return; }
        sleep 0.25
    done
}

fails() {
    if "$@" >&2; then
        echo "succeeded: $*" >&2
        return 1
    fi
}

unit() {
    systemctl show --value --property "$1" darter
}

is_green() {
    eventually darter status --check >&2
}

# The status must fail, and match $1.
is_red() {
    local status
    ! status=$(darter status --check 2>&1) && [[ $status =~ $1 ]] && return
    echo "$status" >&2
    return 1
}

has_one_process() {
    eventually is_alone
}

is_alone() {
    [ "$(pgrep --uid darter)" = "$(unit MainPID)" ]
}

# Prints the bytes of blobs and models that the sources have sent, of the item $1 or of all.
# The single byte of an access check is no content.
sent() {
    awk -v item="/${1:-}" '$7 == "bytes=0-0" && $4 == 1 { next }
        $1 == "GET" && $2 < 300 && $3 ~ /\/blobs\/|^\/items\// && index($3, item) { sum += $4 }
        END { printf "%.0f\n", sum }' "$LAB/sent.log"
}

# Limits the HTTPS that this host sends to $1 Mb/s, so that transfers last. $2 is sport or dport.
limit_uplink() {
    tc qdisc replace dev eth0 root handle 1: htb
    tc class add dev eth0 parent 1: classid 1:1 htb rate "$1mbit" burst 64k quantum 60000
    tc qdisc add dev eth0 parent 1:1 bfifo limit 128k
    tc filter add dev eth0 parent 1: protocol ip u32 match ip "$2" 443 0xffff flowid 1:1
}

# Prints the address and the kind of each connection that is past its handshake and has not had its whole response.
transfers() {
    ss -HOtnpi state established 'dport = :65001' | awk -v whole="$PULL_BYTES" '
        function count(name) { return match($0, name ":[0-9]+") ? substr($0, RSTART + length(name) + 1) + 0 : 0 }
        { split($5, user, "\""); client = user[2]; sub(/dockerd/, "docker", client); sub(/python/, "hf", client) }
        count("bytes_received") > 65536 && count("bytes_received") < whole { print $3, "pull_" client }
        count("bytes_sent") > 65536 { print $3, "push_" client }
    ' | sort
}

digest() {
    openssl dgst -sha256 -r "$1" | cut -d' ' -f1
}

# Writes the files of an image with $1 random bytes: layer, config and manifest.json.
# Further arguments are files to move into the layer.
make_image() {
    local type=application/vnd.oci.image
    head -c "$1" /dev/urandom > noise
    tar --create --remove-files --file layer noise "${@:2}"
    layer=$(digest layer)
    echo "{\"architecture\": \"$(dpkg --print-architecture)\", \"os\": \"linux\", \"config\": {},
        \"rootfs\": {\"type\": \"layers\", \"diff_ids\": [\"sha256:$layer\"]}}" > config
    config=$(digest config)
    cat > manifest.json <<JSON
{"schemaVersion": 2, "mediaType": "$type.manifest.v1+json",
 "config": {"mediaType": "$type.config.v1+json", "digest": "sha256:$config", "size": $(stat -c %s config)},
 "layers": [{"mediaType": "$type.layer.v1.tar", "digest": "sha256:$layer", "size": $(stat -c %s layer),
             "annotations": {"org.opencontainers.image.title": "layer"}}]}
JSON
}

# Uploads that image to the repository at the URL $1.
upload_image() {
    local blob location curl=(curl -sS --fail-with-body --user "$LOGIN")
    for blob in layer config; do
        location=$("${curl[@]}" -X POST --write-out '%header{location}' "$1/blobs/uploads/")
        "${curl[@]}" --upload-file $blob "$location&digest=sha256:${!blob}"
    done
    "${curl[@]}" -H 'Content-Type: application/vnd.oci.image.manifest.v1+json' \
        --upload-file manifest.json "$1/manifests/latest"
}
