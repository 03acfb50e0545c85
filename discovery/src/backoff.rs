//! Retry delays for a failing source of bootstrap addresses. The caller supplies the jitter and
//! does the waiting.
//!
//! A *bootstrap address* is one that an agent contacts to join the cluster, and a *source* is one
//! way to find such addresses, such as a DNS name.

use std::time::Duration;

/// The initial delay. It is short because at boot the resolver often starts within a second of the
/// agent.
pub const DELAY_MIN: Duration = Duration::from_millis(250);

/// The maximum delay. It matches the refresh interval of a list's host names and of a list on a web
/// server, so such a source causes about as many requests when it is dead as when it is healthy.
pub const DELAY_MAX: Duration = Duration::from_secs(30);

/// Delays that double from [`DELAY_MIN`] up to a limit of at most [`DELAY_MAX`]. Jitter scales each
/// delay to between 50% and 100% of its value.
#[derive(Clone, Debug)]
pub struct Backoff {
    failures: u32,
    max: Duration,
}

impl Default for Backoff {
    fn default() -> Self {
        Self::up_to(DELAY_MAX)
    }
}

impl Backoff {
    /// Caps the delays at `max`, for a source that is cheap to query.
    #[must_use]
    pub fn up_to(max: Duration) -> Self {
        Self {
            failures: 0,
            max: max.clamp(DELAY_MIN, DELAY_MAX),
        }
    }

    /// Records a failure and returns the delay. `jitter` is clamped to `0.0..1.0`. It keeps a
    /// thousand agents that lost their resolver together from retrying together.
    pub fn failed(&mut self, jitter: f64) -> Duration {
        let full = DELAY_MIN
            .saturating_mul(1u32.checked_shl(self.failures).unwrap_or(u32::MAX))
            .min(self.max);
        self.failures = self.failures.saturating_add(1);
        let jitter = if jitter.is_nan() {
            0.0
        } else {
            jitter.clamp(0.0, 1.0)
        };
        full.mul_f64(0.5 + jitter / 2.0)
    }

    /// Resets the delay.
    pub fn succeeded(&mut self) {
        self.failures = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn delays_double_up_to_the_limit_and_reset() {
        let mut backoff = Backoff::default();
        let waits: Vec<_> = (0..9).map(|_| backoff.failed(1.0).as_millis()).collect();
        assert_eq!(
            waits,
            [250, 500, 1000, 2000, 4000, 8000, 16_000, 30_000, 30_000]
        );
        assert_eq!(backoff.failed(0.0), DELAY_MAX / 2);
        backoff.succeeded();
        assert_eq!(backoff.failed(1.0), DELAY_MIN);
    }

    proptest! {
        #[test]
        fn delays_are_bounded(failures in 0..u32::MAX, max in 0..100_000u64, jitter: f64) {
            let mut backoff = Backoff { failures, ..Backoff::up_to(Duration::from_millis(max)) };
            let wait = backoff.failed(jitter);
            prop_assert!(
                wait >= DELAY_MIN / 2
                    && wait <= DELAY_MAX.min(Duration::from_millis(max).max(DELAY_MIN))
            );
        }
    }
}
