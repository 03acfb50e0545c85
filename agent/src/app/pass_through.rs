//! The configuration for pass-through mode. It is used by an agent that systemd has started by
//! socket activation, but whose own configuration is unusable.
//!
//! Clients that have the agent as their `HTTPS_PROXY` cannot reach their upstreams without it, so
//! the agent passes their traffic through. It has no peers, intercepts no TLS, and leaves the cache
//! as it is.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;

use darter_config::{Config, MirrorListener, Redacted};
use serde_json::{Value, json};

use darter_config::env_variables;

/// A cache directory that cannot exist, so that the agent cannot touch the real cache.
const IMPOSSIBLE_CACHE_DIR: &str = "/dev/null/no-cache";

/// `Config::parse` takes a file name, but the texts that this module generates come from no file.
const NO_FILE_NAME: &str = "";

/// Returns the configuration for pass-through mode. `activated_addresses` are those of the
/// listeners that systemd has passed. The sections `proxy`, `registries` and `admin` of the
/// configuration `file` are kept if they are valid, because they decide who can connect to whom.
pub(super) fn config(file: &Path, activated_addresses: &[SocketAddr]) -> anyhow::Result<Config> {
    // The rule makes every request bypass the cache and the peers, and `deny` turns stale responses
    // off.
    let text = json!({
        "cache": {"dir": IMPOSSIBLE_CACHE_DIR},
        "rules": [{"regex": ".*", "direct": true}],
        "when_registry_down": "deny",
    });
    let no_environment = std::iter::empty();
    let mut config = Config::parse(NO_FILE_NAME, &text.to_string(), no_environment)?;
    // The parser warns of a rule that bypasses everything, but the operator has not written it.
    config.warnings.clear();
    if let Some(section_config) = config_from_section(file, "proxy") {
        config.proxy = section_config.proxy;
    }
    if let Some(section_config) = config_from_section(file, "registries") {
        // This section lists the trusted registries, to which the agent may connect even if they
        // run on this host. It also has the CAs with which the agent verifies them.
        config.registries = section_config.registries;
    }
    match config_from_section(file, "admin") {
        Some(section_config) => config.admin = section_config.admin,
        None => config.admin.public_metrics = false,
    }
    if config.admin.token.is_none() && may_have_admin_token(file) {
        // The operator may have set a token that could not be read, so a random token keeps
        // unauthenticated requests out of the admin port.
        let random_token = format!("{:032x}", rand::random::<u128>());
        config.admin.token = Some(Arc::new(Redacted::new(random_token)));
    }
    if TcpListener::bind(config.admin.listen).is_err() {
        // A port that is in use must not keep the agent from starting, so the kernel chooses a free
        // one.
        config.admin.listen.set_port(0);
    }
    if let Some((first, others)) = activated_addresses.split_first() {
        config.proxy.listen = *first;
        // In pass-through mode, a listener serves only local clients that use it as an HTTP proxy.
        // So its `remote`, the registry that it would mirror, is never used.
        let listener = |&listen| MirrorListener {
            listen,
            remote: http::Uri::from_static("https://invalid"),
        };
        config.registry_mirror.listeners = others.iter().map(listener).collect();
    }
    Ok(config)
}

/// Reads the section `key` of a configuration file, and ignores any problems in the other sections.
/// The environment variables for that section apply too. All other sections of the result have
/// their defaults. Returns `None` if the file cannot be read or is not YAML, or if the section
/// `key` is invalid.
pub(super) fn config_from_section(file: &Path, key: &str) -> Option<Config> {
    let whole_file: Value = serde_saphyr::from_str(&darter_config::read_text(file).ok()?).ok()?;
    let text = json!({key: whole_file.get(key).unwrap_or(&json!({}))}).to_string();
    let prefix = format!("DARTER_{}_", key.to_uppercase());
    Config::parse(
        NO_FILE_NAME,
        &text,
        env_variables().filter(|(name, _)| name.starts_with(&prefix)),
    )
    .ok()
}

/// Returns whether the operator may have set an admin token. An invalid configuration must not
/// expose an admin port that the operator has protected.
fn may_have_admin_token(file: &Path) -> bool {
    let may_be_in_file = match darter_config::read_text(file) {
        Ok(text) => mentions_token(&text),
        // A file that cannot be read may set anything, unless it is known to be missing.
        Err(_) => !matches!(file.try_exists(), Ok(false)),
    };
    may_be_in_file || env_variables().any(|(name, _)| name == "DARTER_ADMIN_TOKEN_FILE")
}

/// Returns whether the text may have a key with `token` in its name that is not set to null. The
/// text may not be valid YAML, so this only scans its lines, and a value with `token` in it counts
/// too. If a dot follows the word that contains `token`, that word is normally taken for part of a
/// host name, and does not count.
fn mentions_token(text: &str) -> bool {
    let lines_without_comments = text.lines().filter_map(|line| line.split('#').next());
    lines_without_comments
        .flat_map(|line| line.split("token").skip(1))
        .any(|after_token| {
            let after_token = after_token.trim_start_matches(|character: char| {
                character.is_alphanumeric() || "_-\"'".contains(character)
            });
            // `token.file` is a likely misspelling of the key `token_file`.
            let is_host = after_token.starts_with('.') && !after_token.starts_with(".file");
            let value = after_token.trim_start_matches([':', ' ']);
            !is_host && !value.starts_with("null")
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_file_does_not_open_the_admin_port() -> anyhow::Result<()> {
        // Not even root can read a directory as a file.
        let unreadable = tempfile::tempdir()?;
        let admin = config(unreadable.path(), &[])?.admin;
        assert!(admin.token.is_some() && !admin.public_metrics);
        Ok(())
    }

    #[test]
    fn a_token_setting_is_found_in_a_broken_file() {
        // The misspellings are deliberate.
        for (text, is_found) in [
            ("admin:\n  token_file:\n    /etc/darter/a", true),
            ("admin: {token_file: /a, lisen: null}", true),
            ("amdin: {tokenfile /a", true),
            ("admin: {token.file: /a}", true),
            ("admin: {token_file: null} # token_file: /a", false),
            ("registries: {token-1.example.org: {}}", false),
        ] {
            assert_eq!(mentions_token(text), is_found, "{text}");
        }
    }
}
