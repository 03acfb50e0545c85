# shellcheck shell=bash
# What an operator does on a host. `follow` and `printed` take the commands and files from the manual.

# Installs the package $1, and sets the host up.
set_up() {
    echo "nameserver $SERVERS" > /etc/resolv.conf
    rm -r /etc/ssl/certs
    install -D -m 0644 "$LAB/corp.crt" /etc/ssl/certs/ca-certificates.crt
    [ "$HOSTNAME" = seed ] || start_docker

    install_package "$1"
    if ! [ -e "$LAB/secret" ]; then
        follow 'darter secret >'
        cp /etc/darter/secret "$LAB/secret"
        darter secret > "$LAB/new-secret"
    fi
    install -m 0600 "$LAB/secret" /etc/darter/secret
    printed 'discovery:' > "$CONFIG"
    printf 'cache: {min_free: 1%%}\nendpoints: {hf: "https://%s", pypi: null}\n' "$HUB" >> "$CONFIG"
    if [ "$HOSTNAME" = seed ]; then
        sed -i 's/role: node/role: seed/; /^hijack:/d' "$CONFIG"
        follow 'enable --now' 'the package'
        return
    fi
    follow 'gen-ca --out'
    follow 'enable --now' 'the package'
    follow 'node configure --runtime docker'
    docker login --username "${LOGIN%:*}" --password-stdin "$REGISTRY" <<< "${LOGIN#*:}"
    docker login --username "${LOGIN%:*}" --password-stdin "$NEW_REGISTRY" <<< "${LOGIN#*:}"
    docker login --username "${LOGIN%:*}" --password-stdin "$TUNNELLED" <<< "${LOGIN#*:}"
    limit_uplink 3 dport
}

start_docker() {
    mkdir /etc/docker
    echo '{"bridge": "none", "iptables": false, "ip-forward": false}' > /etc/docker/daemon.json
    systemctl start docker
}

install_package() {
    dpkg --no-triggers --install "$LAB/$1"/darter_*.deb >&2
    runs_installed_program
}

runs_installed_program() {
    [ "/proc/$(unit MainPID)/exe" -ef /usr/bin/darter ]
}

# Installs the package $1 while docker pulls the item $2. An earlier agent may leave docker to resume.
replace_package() {
    local pull stopped
    dpkg --no-triggers --unpack "$LAB/$1"/darter_*.deb
    { docker pull "$REGISTRY/$2" && date +%s > /run/pulled; } > /run/output &
    pull=$!
    eventually is_busy pull 1
    dpkg --no-triggers --configure darter
    wait "$pull"
    stopped=$(date +%s --date "$(unit ActiveExitTimestamp)")
    ((stopped < $(< /run/pulled)))
    [ "$1" = today ] || fails grep Retrying /run/output
    runs_installed_program
    is_alone
    [ "$1" = earlier ] || systemctl reload darter
}

# At least $2 transfers of the kind $1 must be running.
is_busy() {
    (($(transfers | grep -c "$1") >= $2))
}

# Does the step $1, which must hand over without a restart of the service or of docker.
step() {
    local starts before
    if [ "$HOSTNAME" != seed ]; then
        eventually is_busy push 3
        eventually is_busy pull 3
    fi
    starts=$(count_starts)
    before=$(systemctl show --property InvocationID darter docker)
    "$1"
    eventually has_started_since "$starts"
    eventually has_all_members
    [ "$(systemctl show --property InvocationID darter docker)" = "$before" ]
}

count_starts() {
    journalctl --output cat --unit darter | grep -c 'the agent runs'
}

has_started_since() {
    (($(count_starts) > $1))
}

has_all_members() {
    curl -sSf http://127.0.0.1:15003/metrics | grep -x 'darter_members 3'
}

change_setting() {
    local name=$HOSTNAME-$RANDOM
    sed -i -E "s/^node: \{(name: [^,]*, )?/node: {name: $name, /" "$CONFIG"
    follow 'systemctl reload darter'
    darter status --cluster | grep -F "$name"
}

mistype_key() {
    local pid
    pid=$(unit MainPID)
    echo 'limits: {uplaod: 100M}' >> "$CONFIG"
    fails systemctl reload darter
    [ "$(unit MainPID)" = "$pid" ]
    eventually is_red 'hand-over.*uplaod'
    sed -i s/uplaod/upload/ "$CONFIG"
    systemctl reload darter
    fails is_red '\[-\]hand-over'
}

add_registry() {
    echo "sed -i -e 's/hosts: \[/&$NEW_REGISTRY, /' -e '/^registries:/a\  $NEW_REGISTRY: {}' \$1" > /run/edit
    EDITOR='sh /run/edit' follow 'gen-ca --overwrite'
}

upgrade_package() {
    install_package next
}

renew_certificate() {
    cp /etc/darter/ca.crt /run/earlier.crt
    follow 'gen-ca --overwrite' '^darter'
    fails cmp /etc/darter/ca.crt /run/earlier.crt
    cmp /etc/darter/ca.crt "/etc/docker/certs.d/$REGISTRY/darter.crt"
}

# Kills the successor when the running agent has begun to give up the cache.
kill_successor() {
    local pid reload
    pid=$(unit MainPID)
    exec 3< <(exec journalctl --follow --lines 1 --output cat --unit darter 2>&1)
    read -r -u 3
    systemctl reload darter &
    reload=$!
    grep -q 'handing over to a successor' <&3
    kill -KILL "$(pgrep --newest --uid darter)"
    fails wait "$reload"
    [ "$(unit MainPID)" = "$pid" ]
    eventually is_red '\[-\]hand-over'
}

add_secret() {
    cd "$LAB" || exit
    follow new-secret '# 1'
}

swap_secrets() {
    follow new-secret '# 2'
}

retire_secret() {
    follow new-secret '# 3'
    cmp "$LAB/new-secret" /etc/darter/secret
}
