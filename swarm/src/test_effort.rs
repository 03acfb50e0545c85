//! How much work the slow tests do.

/// Returns whether tests try all their cases, and simulate their full duration, as they do in CI.
#[allow(
    clippy::disallowed_methods,
    reason = "only the tests read the environment"
)]
pub(crate) fn is_long_run() -> bool {
    std::env::var_os("CI").is_some()
}
