# shellcheck shell=sh
# A package of npm, through a mirror's port.
publish() {
    mkdir package
    cp payload package/
    echo '{"name": "big", "version": "1.0.0"}' > package/package.json
    tar -czf www/big-1.0.0.tgz package
    cat > www/big <<JSON
{"name": "big", "dist-tags": {"latest": "1.0.0"},
 "versions": {"1.0.0": {"name": "big", "version": "1.0.0", "dist": {"tarball": "$SOURCE/big-1.0.0.tgz"}}}}
JSON
}

fetch() {
    export npm_config_registry=http://127.0.0.1:65010 npm_config_replace_registry_host=always
    npm install --no-audit --no-update-notifier --prefix . big
    cp node_modules/big/payload .
}
