//! Waits for the end of a model hub's rate limit, so that a download which needs more requests than
//! the hub allows in one time window still finishes.

use std::time::Duration;

/// The most times that one request waits. One wait may not be enough, because other clients with
/// the same token can use up the next window too.
pub const RATE_LIMIT_WAITS_MAX: u32 = 3;

/// The time that is added to each wait. The hub rounds the end of its limit to seconds, so a
/// request at exactly that time may be too early.
const MARGIN: Duration = Duration::from_secs(1);

/// An error that may be a rate limit.
pub trait RateLimited {
    /// Returns the time until the limit ends, if this is a 429 that states that time. A longer time
    /// than five minutes is reported as five minutes.
    fn time_until_reset(&self) -> Option<Duration>;

    /// Returns the pause before a retry, if this is a 429 that states when its limit ends.
    fn pause(&self) -> Option<Duration> {
        self.time_until_reset()
            .map(|until_reset| until_reset + MARGIN)
    }
}

/// Counts how often one request has been told to wait.
#[derive(Default)]
pub struct RateLimitWaits(u32);

impl RateLimitWaits {
    /// Returns the pause before the request is repeated, or `None` if `result` is final. Only a 429
    /// that states when its limit ends is retried, at most `RATE_LIMIT_WAITS_MAX` times.
    pub fn next_retry_pause<T>(
        &mut self,
        result: &Result<T, impl RateLimited>,
    ) -> Option<Duration> {
        let pause = result.as_ref().err()?.pause()?;
        self.0 += 1;
        (self.0 <= RATE_LIMIT_WAITS_MAX).then_some(pause)
    }
}
