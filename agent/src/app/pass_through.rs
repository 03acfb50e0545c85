//! The fallback configuration of an agent that systemd has started by socket activation, but whose
//! own configuration is unusable.
//!
//! Clients of `HTTPS_PROXY` have no other route, so the agent passes their traffic through. It has
//! no peers, intercepts no TLS, and leaves the cache as it is.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;

use darter_config::{Config, MirrorListener, Redacted};
use serde_json::{Value, json};

use darter_config::env_variables;

/// A directory that cannot exist.
const NO_CACHE: &str = "/dev/null/no-cache";

/// Returns the fallback configuration for the `activated` listeners. It keeps those sections of
/// `file` that are valid and affect who can connect.
pub(super) fn config(file: &Path, activated: &[SocketAddr]) -> anyhow::Result<Config> {
    let text = json!({
        "cache": {"dir": NO_CACHE},
        "rules": [{"regex": ".*", "direct": true}],
        "when_registry_down": "deny",
    });
    let mut config = Config::parse("", &text.to_string(), std::iter::empty())?;
    config.warnings.clear();
    if let Some(valid) = config_from_section(file, "proxy") {
        config.proxy = valid.proxy;
    }
    if let Some(valid) = config_from_section(file, "registries") {
        // The agent may connect to a trusted registry even if that runs on this host. It also needs
        // the registry's CAs to verify it.
        config.registries = valid.registries;
    }
    if let Some(valid) = config_from_section(file, "admin") {
        config.admin = valid.admin;
    }
    if config.admin.token.is_none() && may_have_token(file) {
        // The operator's token is unavailable, so a random one keeps the admin port closed.
        let random_token = format!("{:032x}", rand::random::<u128>());
        config.admin.token = Some(Arc::new(Redacted::new(random_token)));
    }
    if TcpListener::bind(config.admin.listen).is_err() {
        // A port that is in use must not keep the agent from starting.
        config.admin.listen.set_port(0);
    }
    if let Some((first, others)) = activated.split_first() {
        config.proxy.listen = *first;
        // These listeners only pass traffic through, so their `remote`, the registry that a mirror
        // port stands for, is never used.
        let listener = |&listen| MirrorListener {
            listen,
            remote: http::Uri::from_static("https://invalid"),
        };
        config.registry_mirror.listeners = others.iter().map(listener).collect();
    }
    Ok(config)
}

/// Reads the section `key` of a file that has problems elsewhere. All other sections of the result
/// have their defaults. Returns `None` if the file is not YAML, or that section is invalid.
pub(super) fn config_from_section(file: &Path, key: &str) -> Option<Config> {
    let whole: Value = serde_saphyr::from_str(&darter_config::read_text(file).ok()?).ok()?;
    let text = json!({key: whole.get(key).unwrap_or(&json!({}))}).to_string();
    let prefix = format!("DARTER_{}_", key.to_uppercase());
    Config::parse(
        "",
        &text,
        env_variables().filter(|(name, _)| name.starts_with(&prefix)),
    )
    .ok()
}

/// Returns whether the operator may have set an admin token. An invalid configuration must not open
/// an admin port that the operator has closed.
fn may_have_token(file: &Path) -> bool {
    let text = darter_config::read_text(file).unwrap_or_default();
    mentions_token(&text) || env_variables().any(|(name, _)| name == "DARTER_ADMIN_TOKEN_FILE")
}

/// Returns whether the text seems to have a key with `token` in its name that is not set to null.
/// The text may not be valid YAML, so this only scans its lines. A host name with `token` in it
/// does not count.
fn mentions_token(text: &str) -> bool {
    let settings = text.lines().filter_map(|line| line.split('#').next());
    settings
        .flat_map(|line| line.split("token").skip(1))
        .any(|rest| {
            let rest = rest.trim_start_matches(|character: char| {
                character.is_alphanumeric() || "_-\"'".contains(character)
            });
            let is_host = rest.starts_with('.') && !rest.starts_with(".file");
            !is_host && !rest.trim_start_matches([':', ' ']).starts_with("null")
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_found_in_a_broken_file() {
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
