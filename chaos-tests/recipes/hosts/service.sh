# shellcheck shell=bash
# The binary under the shipped units. The functions on the host get the registry's name.

# Lays out the files of a release's archive, and the registry's CA $1.
provide() {
    cp -r "$PROJECT/deploy/systemd" "$LAB"
    cp "$DARTER" "$LAB/darter"
    cp "$1" "$LAB/corp.crt"
}

set_up() {
    cd "$LAB" || exit
    follow systemd-sysusers '^install\|^systemd'
    follow 'darter secret >'
    darter gen-ca --out /etc/darter --hosts "$1"
    cat > "$CONFIG" <<YAML
cache: {min_free: 1%}
endpoints: {hf: null, pypi: null}
registries: {"$1": {ca_file: $LAB/corp.crt}}
hijack: {cert: /etc/darter/ca.crt, key: /etc/darter/ca.key, hosts: ["$1"]}
YAML
    follow 'enable --now' 'the binary'
}

# The program under test stands for the clone's build.
set_up_from_clone() {
    mkdir -p /run/clone/target/release
    cd /run/clone || exit
    ln -s "$PROJECT/deploy" "$PWD"
    ln -s "$LAB/darter" target/release
    bash -ec "$(printed target/release/darter | sed "/^cargo /d; s/sudo //")" >&2
    has_no_fault
}

# Asks the registry $1 through the proxy, and trusts only the CA $2.
ask() {
    curl -sSf --max-time 40 --output /dev/null --proxy "$PROXY" --cacert "$2" "https://$1/v2/"
}

reload() {
    local pid restarts
    pid=$(unit MainPID)
    restarts=$(unit NRestarts)
    systemctl reload darter
    [ "$(unit MainPID)" != "$pid" ]
    has_one_process
    ask "$1" /etc/darter/ca.crt

    pid=$(unit MainPID)
    echo 'node: {name: renamed}' >> "$CONFIG"
    kill -HUP "$pid"
    eventually is_renamed
    [ "$(unit MainPID) $(unit NRestarts)" = "$pid $restarts" ]
}

is_renamed() {
    darter status --cluster | grep renamed
}

# The frozen agent is a successor, so the watchdog must have followed the hand-over.
freeze() {
    local pid
    pid=$(unit MainPID)
    kill -STOP "$pid"
    ask "$1" /etc/darter/ca.crt
    [ ! -e "/proc/$pid" ]
    printf '; a frozen agent is replaced after %s s' "$SECONDS"
}

restart_mistyped() {
    echo 'limits: {uplaod: 100M}' >> "$CONFIG"
    systemctl restart darter
    ask "$1" "$LAB/corp.crt"
    is_red uplaod
    sed -i s/uplaod/upload/ "$CONFIG"
    systemctl reload darter
    ask "$1" /etc/darter/ca.crt
    has_no_fault
    has_one_process
}

# The extractor's unit must allow what layers have, hide the agent's files, and be found after a crash.
extract() {
    local pid round
    echo 'unpack: {min_free: 1%}' >> "$CONFIG"
    systemctl reload darter
    install -m 0644 "$LAB/systemd/darter-extractor.service" /etc/systemd/system/
    systemctl start containerd
    systemctl enable --now darter-extractor.service >&2
    cd /tmp || exit
    for round in first second; do
        install -m 4755 /dev/null "setuid-$round"
        mknod "device-$round" b 7 0
        make_image 1000 "setuid-$round" "device-$round"
        CURL_CA_BUNDLE=$LAB/corp.crt upload_image "https://$1/v2/$round"
        eventually test -S /run/darter-extractor/socket
        darter preheat --unpack "$1/$round:latest" >&2
        test -u /var/lib/containerd/*overlayfs/snapshots/*/fs/setuid-$round
        test -b /var/lib/containerd/*overlayfs/snapshots/*/fs/device-$round
        pid=$(systemctl show --value --property MainPID darter-extractor)
        fails ls "/proc/$pid/root"/etc/darter/secret
        fails ls "/proc/$pid/root"/run/darter.secret
        fails ls "/proc/$pid/root"/var/lib/darter
        kill -KILL "$pid"
        eventually test ! -e /run/darter-extractor/socket
    done
    systemctl disable --now darter-extractor.service containerd >&2
    printf '; the extractor unpacks before and after a crash'
}

# Drop-ins that take the secret from elsewhere, or run without one.
move_secret() {
    mv /etc/darter/secret /etc/elsewhere
    fails systemctl reload darter
    restart_with LoadCredential=secret:/etc/elsewhere
    cmp /etc/elsewhere /run/darter.secret
    restart_with LoadCredential= Environment=DARTER_SECRET_FILE=null
    ask "$1" /etc/darter/ca.crt
}

restart_with() {
    mkdir -p /etc/systemd/system/darter.service.d
    printf '%s\n' '[Service]' "$@" > /etc/systemd/system/darter.service.d/override.conf
    systemctl daemon-reload
    systemctl restart darter
    has_no_fault
    systemctl reload darter
}

# Only the checks for peers may fail, since the agent has none.
has_no_fault() {
    darter status > /run/status
    fails grep -P '^\[-\](?!members|secret none)' /run/status
}
