//! Exponential backoff.

use std::time::Duration;

/// Returns `initial`, doubled `doublings` times and capped at `max`.
pub(crate) fn backoff(initial: Duration, doublings: u32, max: Duration) -> Duration {
    initial
        .saturating_mul(2u32.saturating_pow(doublings))
        .min(max)
}
