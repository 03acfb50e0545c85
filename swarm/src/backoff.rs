//! Exponential backoff.

use std::time::Duration;

/// Returns `first`, doubled for each of the `before` earlier failures and capped at `longest`.
pub(crate) fn backoff(first: Duration, before: u32, longest: Duration) -> Duration {
    first
        .saturating_mul(2u32.saturating_pow(before))
        .min(longest)
}
