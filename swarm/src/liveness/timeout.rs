//! A timeout that follows the delays that have proved harmless.

use std::time::{Duration, Instant};

/// The timeout on an idle network. It allows for a delayed acknowledgement and a lost packet.
pub(crate) const TIMEOUT_MIN: Duration = Duration::from_millis(200);

/// A member that answers later than this is of no use, however busy its host is.
const TIMEOUT_MAX: Duration = Duration::from_secs(10);

/// The time in which a timeout halves once the delays have ended.
const HALF_LIFE: Duration = Duration::from_secs(10);

/// Twice the longest recent delay.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AdaptiveTimeout {
    peak: Option<(Duration, Instant)>,
}

impl AdaptiveTimeout {
    pub(crate) fn at(&self, now: Instant) -> Duration {
        self.peak.map_or(TIMEOUT_MIN, |(peak, since)| {
            let halvings = now
                .saturating_duration_since(since)
                .div_duration_f64(HALF_LIFE);
            peak.mul_f64(0.5_f64.powf(halvings)).max(TIMEOUT_MIN)
        })
    }

    /// One delay at most quadruples the timeout, so that a single freeze is soon forgotten.
    pub(crate) fn record_delay(&mut self, delay: Duration, now: Instant) {
        let current = self.at(now);
        if delay * 2 > current {
            self.peak = Some(((delay * 2).min(current * 4).min(TIMEOUT_MAX), now));
        }
    }
}
