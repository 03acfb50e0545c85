//! How long to wait before trying again.

use std::time::Duration;

/// `first` after the first failure, and twice as long after each further one, up to `longest`. `before` counts the failures before this one.
pub(crate) fn backoff(first: Duration, before: u32, longest: Duration) -> Duration {
    first
        .saturating_mul(2u32.saturating_pow(before))
        .min(longest)
}
