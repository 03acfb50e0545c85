//! The number of random seeds that randomised tests try.

/// Returns whether seeded tests try all their seeds, as they do in CI.
#[allow(
    clippy::disallowed_methods,
    reason = "only the tests read the environment"
)]
pub(crate) fn is_long_run() -> bool {
    std::env::var_os("CI").is_some()
}

/// Returns `long` seeds in CI, and otherwise the first tenth of them. It returns at least five if
/// `long` allows, since some tests choose among five cases by the seed.
pub(crate) fn random_seeds(long: u64) -> std::ops::Range<u64> {
    0..if is_long_run() {
        long
    } else {
        long.div_ceil(10).max(5).min(long)
    }
}
