//! The process's arguments, environment and version. The admin port serves them at `/args`, `/env`
//! and `/debug/version`, as does Dragonfly v1, another peer-to-peer distributor.
//!
//! An environment can contain anything, so values are only shown for variables that are not meant
//! to hold a secret. Other variables are listed by name (security rule S16).
//!
//! Dragonfly's profiler, `/debug/pprof`, has no counterpart here, because Dragonfly gets that
//! profiler from Go's standard library.

use std::ffi::OsString;

use darter_common::url::{REDACTED, redact_if_url};
use serde::Serialize;

/// The variables besides darter's own that are safe to show. `HTTPS_PROXY` and the like are
/// excluded, because their URLs can contain a password.
const SAFE_VARIABLES: [&str; 11] = [
    "HOME",
    "HOSTNAME",
    "KUBERNETES_SERVICE_HOST",
    "KUBERNETES_SERVICE_PORT",
    "LANG",
    "PATH",
    "PWD",
    "SSL_CERT_DIR",
    "SSL_CERT_FILE",
    "TZ",
    "USER",
];

/// Build information.
#[derive(Debug, Serialize)]
pub(super) struct BuildInfo {
    version: &'static str,
    arch: &'static str,
    os: &'static str,
    /// Serialized as the commit ID. Only the binary's crate embeds that ID, and passes it to
    /// `darter_common::version` at run time. So the field stores nothing, which lets `BUILD_INFO`
    /// be a constant.
    #[serde(serialize_with = "commit")]
    commit: (),
}

/// The version of this program.
pub(super) const BUILD_INFO: BuildInfo = BuildInfo {
    version: env!("CARGO_PKG_VERSION"),
    arch: std::env::consts::ARCH,
    os: std::env::consts::OS,
    commit: (),
};

/// Serializes the ID of the commit that this program was built from.
fn commit<S: serde::Serializer>((): &(), serializer: S) -> Result<S::Ok, S::Error> {
    darter_common::version::commit().serialize(serializer)
}

/// Returns the command line, one argument per line.
pub(super) fn args() -> String {
    join_as_lines(std::env::args_os().map(|argument| redact_if_url(&argument.to_string_lossy())))
}

/// Returns the environment as sorted `NAME=value` lines.
pub(super) fn env() -> String {
    join_as_lines(redact_variables(std::env::vars_os()).into_iter())
}

/// Returns sorted `NAME=value` lines, in which each value that may be a secret is hidden.
fn redact_variables(variables: impl Iterator<Item = (OsString, OsString)>) -> Vec<String> {
    let mut redacted: Vec<String> = variables
        .map(|(name, value)| {
            let name = name.to_string_lossy();
            // No setting is a secret, because secrets and keys come from files. But an operator may
            // have put a secret into a variable that darter does not know, such as `DARTER_SECRET`.
            // The configuration is then unusable, but the agent still runs, in pass-through mode.
            // An operator may also have put a secret into a setting that expects the path of the
            // secret's file. The variables for such settings end in `_FILE` or `_KEY`, and their
            // values are hidden unless they look like paths. Any setting's value is hidden if it
            // looks like a PEM key or a cluster's secret.
            let expects_secret_file = name.ends_with("_FILE") || name.ends_with("_KEY");
            let is_harmless_setting = darter_config::is_known_variable(&name)
                && !(expects_secret_file && darter_config::may_be_secret_not_path(value.as_ref()))
                && !darter_config::looks_like_secret(&value.to_string_lossy());
            let is_safe = is_harmless_setting || SAFE_VARIABLES.contains(&&*name);
            let value = if is_safe {
                redact_if_url(&value.to_string_lossy())
            } else {
                REDACTED.to_owned()
            };
            format!("{name}={value}")
        })
        .collect();
    redacted.sort_unstable();
    redacted
}

/// Puts each text on one line, escaping embedded newlines.
fn join_as_lines(texts: impl Iterator<Item = String>) -> String {
    texts
        .map(|text| text.escape_debug().to_string() + "\n")
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    // Security rule S16: secrets are not printed.
    #[test]
    fn only_safe_variables_are_shown() {
        let given = [
            ("REGISTRY_PASSWORD", "s3cret"),
            ("AWS_SECRET_ACCESS_KEY", "s3cret"),
            ("HTTPS_PROXY", "http://user:s3cret@proxy:3128"),
            // These two names only resemble the safe ones `PATH` and `DARTER_VERIFY`.
            ("PATHS", "s3cret"),
            ("darter_verify", "s3cret"),
            ("DARTER_SECRET", "s3cret"),
            ("DARTER_ADMIN_TOKEN_FILE", "s3cret"),
            ("DARTER_HIJACK_KEY", "-----BEGIN PRIVATE KEY----- s3cret"),
            ("DARTER_VERIFY", "before_stream"),
            (
                "DARTER_REGISTRY_MIRROR_REMOTE",
                "https://user:s3cret@registry.example.org/t/s3cret/a",
            ),
            ("PATH", "/bin:/sbin"),
            ("TZ", "UTC\nPATH=/forged"),
        ];
        let text = join_as_lines(
            redact_variables(
                given
                    .map(|(name, value)| (name.into(), value.into()))
                    .into_iter(),
            )
            .into_iter(),
        );
        assert!(!text.contains("s3cret"), "{text}");
        for line in [
            "REGISTRY_PASSWORD=[redacted]",
            "HTTPS_PROXY=[redacted]",
            "DARTER_VERIFY=before_stream",
            "DARTER_REGISTRY_MIRROR_REMOTE=https://registry.example.org/...1003/a",
            "PATH=/bin:/sbin",
            "TZ=UTC\\nPATH=/forged",
        ] {
            assert!(text.lines().any(|shown| shown == line), "{line} in {text}");
        }
        assert_eq!(text.lines().count(), given.len());
    }
}
