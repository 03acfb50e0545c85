//! Exponential backoff.

use std::time::Duration;

/// Returns `initial`, doubled `failures` times and capped at `max`.
pub(crate) fn backoff(initial: Duration, failures: u32, max: Duration) -> Duration {
    initial
        .saturating_mul(2u32.saturating_pow(failures))
        .min(max)
}
