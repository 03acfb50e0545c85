//! The length of seeded series in tests.

/// Returns whether seeded tests play their long series, as they do in CI.
#[allow(
    clippy::disallowed_methods,
    reason = "only the tests read the environment"
)]
pub(crate) fn is_long_run() -> bool {
    std::env::var_os("CI").is_some()
}

/// Returns the seeds of a long series, or else the first tenth of them. Five at least, since some
/// tests choose among five cases by the seed.
pub(crate) fn seeds(long: u64) -> std::ops::Range<u64> {
    0..if is_long_run() {
        long
    } else {
        long.div_ceil(10).max(5).min(long)
    }
}
