//! Measures the rate at which a node receives, to tell when its peers are slow.

use std::time::Instant;

use crate::times;
use crate::tuning::FAR_FASTER;

/// Peers that send fewer bytes per second than this, 50 Mb/s, are slow on any link of a cluster.
const RATE_USUAL_MIN: u64 = 50_000_000 / 8;

/// The most that all peers together have sent per second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PeerRate {
    pub(crate) bytes: u64,
    /// Whether the node's link probably carries far more.
    pub(crate) is_slow: bool,
}

/// The bytes since the start of the current measurement.
#[derive(Debug)]
pub(crate) struct Inflow {
    since: Instant,
    pub(crate) from_peers: u64,
    pub(crate) from_sources: u64,
    /// The highest rate so far, in bytes per second.
    best_rate: u64,
}

impl Inflow {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            since: now,
            from_peers: 0,
            from_sources: 0,
            best_rate: 0,
        }
    }

    /// Ends a measurement if it has lasted long enough. The bytes `in_flight` may be almost complete.
    pub(crate) fn poll(&mut self, in_flight: u64, now: Instant) -> Option<PeerRate> {
        let elapsed = now.saturating_duration_since(self.since);
        if elapsed < times::GONE {
            return None;
        }
        let rate = |bytes: u64| (bytes as f64 / elapsed.as_secs_f64()) as u64;
        let bytes = rate(self.from_peers + in_flight);
        *self = Self {
            best_rate: self
                .best_rate
                .max(rate(self.from_peers + self.from_sources)),
            ..Self::new(now)
        };
        let is_slow = bytes < RATE_USUAL_MIN.max(self.best_rate / u64::from(FAR_FASTER));
        Some(PeerRate { bytes, is_slow })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "tests need a starting instant")]

    use super::*;

    #[test]
    fn peers_are_slow_beside_any_link_or_beside_the_best_rate() {
        let mut now = Instant::now();
        let mut inflow = Inflow::new(now);
        for (peers_mb, sources_mb, is_slow) in [
            (1, 0, true),
            (12, 0, false),
            (0, 900, true),
            (120, 0, true),
            (400, 0, false),
        ] {
            (inflow.from_peers, inflow.from_sources) =
                (peers_mb * 2_000_000, sources_mb * 2_000_000);
            assert_eq!(inflow.poll(0, now + times::PAUSE), None);
            now += times::GONE;
            let bytes = peers_mb * 1_000_000;
            assert_eq!(inflow.poll(0, now), Some(PeerRate { bytes, is_slow }));
        }
    }
}
