//! Measures the rate at which a node receives, to tell when its peers are slow.

use std::time::{Duration, Instant};

use crate::times;
use crate::tuning::FAR_FASTER_FACTOR;

/// Peers that send fewer bytes per second than this (50 Mb/s) count as slow on any cluster's
/// network.
pub(crate) const SLOW_PEERS_BYTES_PER_SECOND: u64 = 50_000_000 / 8;

/// The length of a *window*, which is the period over which one rate is measured. A window ends
/// sooner if the node is not waiting for peers. `GONE` is only a convenient length.
const WINDOW: Duration = times::GONE;

/// The measurements of one node. Rates are in bytes per second.
#[derive(Debug)]
pub(crate) struct DownloadRate {
    /// The start of the current window.
    since: Instant,
    /// The bytes that peers have sent in this window.
    pub(crate) window_bytes_from_peers: u64,
    /// The bytes that upstreams have sent in this window.
    pub(crate) window_bytes_from_upstreams: u64,
    /// Whether the node has waited for peers throughout the window.
    is_busy: bool,
    /// Whether the peers were slow in the window before.
    was_slow: bool,
    /// The highest total rate of any window. The node's link carries at least this much.
    best_rate: u64,
    /// The peers' rate when they were last slow in two consecutive windows, and that time.
    slow: Option<(u64, Instant)>,
}

impl DownloadRate {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            since: now,
            window_bytes_from_peers: 0,
            window_bytes_from_upstreams: 0,
            is_busy: false,
            was_slow: false,
            best_rate: 0,
            slow: None,
        }
    }

    /// If the peers are slow, returns an upper bound on the rate of all of them together. They are
    /// slow if the node's link probably carries far more than they send. Call this every
    /// `times::PULSE`. `in_flight` is the number of requested bytes, or `None` if the node is not
    /// waiting for peers.
    pub(crate) fn poll_slow_peers_rate(
        &mut self,
        in_flight: Option<u64>,
        now: Instant,
    ) -> Option<u64> {
        let elapsed = now.saturating_duration_since(self.since);
        let was_busy = std::mem::replace(&mut self.is_busy, in_flight.is_some());
        if !was_busy || elapsed >= WINDOW {
            let rate = |bytes: u64| (bytes as f64 / elapsed.max(times::PULSE).as_secs_f64()) as u64;
            self.best_rate = self.best_rate.max(rate(
                self.window_bytes_from_peers + self.window_bytes_from_upstreams,
            ));
            let slow_below =
                SLOW_PEERS_BYTES_PER_SECOND.max(self.best_rate / u64::from(FAR_FASTER_FACTOR));
            // Count the pieces in flight as received, since they may be almost complete.
            let at_most = rate(self.window_bytes_from_peers + in_flight.unwrap_or(0));
            // Two cases do not count as slow peers. A far longer window than usual shows that this
            // process has stalled. A rate of zero means that the peers do not respond at all, and
            // other timeouts handle that.
            let is_slow = was_busy && elapsed < 2 * WINDOW && (1..slow_below).contains(&at_most);
            if is_slow && self.was_slow {
                self.slow = Some((at_most, now));
            } else if rate(self.window_bytes_from_peers) >= slow_below {
                self.slow = None;
            }
            self.since = now;
            self.was_slow = is_slow;
            self.window_bytes_from_peers = 0;
            self.window_bytes_from_upstreams = 0;
        }
        // A finding of slowness expires after `STALE`, unless a later window repeats it.
        let recent = self.slow.filter(|(_, at)| now < *at + times::STALE);
        recent.map(|(rate, _)| rate)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "tests need a starting instant")]

    use super::*;

    #[test]
    fn peers_are_slow_below_the_usual_minimum_or_far_below_the_best_rate() {
        let mut now = Instant::now();
        let mut download_rate = DownloadRate::new(now);
        for (peers_mb, upstreams_mb, in_flight, seconds, is_slow) in [
            (1, 0, 0, 9, false),
            (1, 0, 1, 3, false),
            (1, 0, 1, 2, true),
            (0, 0, 0, 5, true),
            (0, 0, 0, 6, false),
            (12, 0, 1, 9, false),
            (0, 900, 0, 1, false),
            (120, 0, 1, 5, true),
            (400, 0, 1, 4, false),
        ] {
            let mut rate = None;
            for _ in 0..seconds * 10 {
                download_rate.window_bytes_from_peers += peers_mb * 100_000;
                download_rate.window_bytes_from_upstreams += upstreams_mb * 100_000;
                now += times::PULSE;
                rate =
                    download_rate.poll_slow_peers_rate((in_flight > 0).then_some(in_flight), now);
            }
            assert_eq!(rate.is_some(), is_slow, "{peers_mb} MB/s for {seconds} s");
        }
    }

    #[test]
    fn neither_a_stall_nor_silence_is_slowness() {
        for (window, in_flight) in [(times::FORGET_AFTER, 1 << 18), (WINDOW, 0)] {
            let mut now = Instant::now();
            let mut download_rate = DownloadRate::new(now);
            for _ in 0..4 {
                now += window;
                assert_eq!(
                    download_rate.poll_slow_peers_rate(Some(in_flight), now),
                    None
                );
            }
        }
    }
}
