//! The one rule for when a failed order is tried again.
//!
//! A held order is tried again when a rate limit ends, and otherwise backs off. An order that ends
//! gives up, because somebody waits for its result. It waits only for the hub's rate limit, which
//! ends within minutes, and which a model with many files cannot avoid.

use std::time::Duration;

use darter_hub::revision::{RATE_LIMIT_WAITS_MAX, RateLimited as _};
use darter_proxy::fetch::Source;

use crate::error::OrderError;
use crate::order::{Lifetime, Order};

/// The delay after the first failure. It doubles with each further one.
const BACKOFF_MIN: Duration = Duration::from_secs(2);
const BACKOFF_MAX: Duration = Duration::from_secs(300);

/// The shortest delay after a refusal, because repeated wrong passwords can lock an account.
pub(crate) const REFUSAL_DELAY_MIN: Duration = Duration::from_secs(30);

/// The nodes of a cluster share a rate limit, so they spread their requests over this time after
/// the limit has ended.
const RATE_LIMIT_JITTER: Duration = Duration::from_secs(10);

/// The failures after which an order is tried again.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Patience {
    None,
    RateLimits,
    All,
}

impl Patience {
    pub(crate) fn of(order: &Order) -> Self {
        match (order.lifetime, &order.source) {
            (Lifetime::Held, _) => Self::All,
            (_, Source::Model(..)) => Self::RateLimits,
            _ => Self::None,
        }
    }
}

/// The failures since the last success.
pub(crate) struct Retries {
    patience: Patience,
    count: u32,
    backoff: Duration,
}

impl Retries {
    pub(crate) fn new(patience: Patience) -> Self {
        Self {
            patience,
            count: 0,
            backoff: BACKOFF_MIN,
        }
    }

    /// Returns the delay before the next try, or `None` if `error` is final.
    pub(crate) fn delay_after(&mut self, error: &OrderError) -> Option<Duration> {
        self.count = self.count.saturating_add(1);
        let may_retry = match self.patience {
            Patience::None => false,
            Patience::RateLimits => error.pause().is_some() && self.count <= RATE_LIMIT_WAITS_MAX,
            Patience::All => true,
        };
        if !may_retry {
            return None;
        }
        if let Some(pause) = error.pause() {
            let jitter = RATE_LIMIT_JITTER.min(pause).mul_f64(rand::random());
            return Some(pause + jitter);
        }
        let delay = if error.is_refusal() {
            self.backoff.max(REFUSAL_DELAY_MIN)
        } else {
            self.backoff
        };
        self.backoff = BACKOFF_MAX.min(delay * 2);
        Some(with_jitter(delay))
    }
}

/// Shortens a delay a little, because the nodes of a cluster start together.
pub(crate) fn with_jitter(delay: Duration) -> Duration {
    delay.mul_f64(rand::random_range(0.9..=1.0))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use darter_proxy::fetch::FetchError;
    use http::StatusCode;

    use super::*;

    fn failure(status: StatusCode, time_until_reset: Option<Duration>) -> OrderError {
        OrderError::Fetch(FetchError::Status {
            path: String::new(),
            status,
            error_text: String::new(),
            time_until_reset,
        })
    }

    #[test]
    fn a_held_order_backs_off_and_waits_longer_after_a_refusal() {
        let mut retries = Retries::new(Patience::All);
        let down = StatusCode::BAD_GATEWAY;
        for (status, seconds) in [
            (down, 2),
            (down, 4),
            (StatusCode::FORBIDDEN, 30),
            (down, 60),
            (down, 120),
            (down, 240),
            (down, 300),
        ] {
            let delay = retries.delay_after(&failure(status, None)).unwrap();
            let longest = Duration::from_secs(seconds);
            assert!((longest * 9 / 10..=longest).contains(&delay), "{delay:?}");
        }
    }

    #[test]
    fn an_order_that_ends_waits_at_most_for_a_few_rate_limits() {
        let down = failure(StatusCode::BAD_GATEWAY, None);
        assert_eq!(Retries::new(Patience::RateLimits).delay_after(&down), None);

        let until_reset = Duration::from_secs(60);
        let limited = failure(StatusCode::TOO_MANY_REQUESTS, Some(until_reset));
        assert_eq!(Retries::new(Patience::None).delay_after(&limited), None);
        let mut retries = Retries::new(Patience::RateLimits);
        for _ in 0..RATE_LIMIT_WAITS_MAX {
            assert!(retries.delay_after(&limited).unwrap() > until_reset);
        }
        assert_eq!(retries.delay_after(&limited), None);
    }
}
