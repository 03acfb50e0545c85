//! Estimates how many pieces could be sent during one round trip. To keep fast or long links busy,
//! that many *extra* pieces must be in flight, beyond those that a link without latency needs.
//!
//! The estimate is based on how long peers take to respond to a turn, which is this node's offer to
//! upload a piece. The estimate also sets the number of extra download slots
//! ([`crate::download_slots`]), since most members both send and receive.

use std::collections::BTreeMap;
use std::time::Duration;

use darter_tracker::NodeId;

use crate::tuning::SAMPLES_PER_ESTIMATE;

/// Limit on tracked peers, which is more than the number that get turns within a few seconds.
/// Exceeding it clears all samples.
const PEERS_MAX: usize = 256;

/// Latency and throughput samples of uploads.
#[derive(Debug)]
pub(crate) struct LatencyEstimator {
    /// Limit on extra pieces in flight.
    extra_max: usize,
    /// Each peer's fastest response. Slower responses include waiting for the CPU and queueing at a
    /// busy link, which grows with the number of pieces in flight.
    min_response: BTreeMap<NodeId, Duration>,
    /// The number of responses that `min_response` is based on.
    samples: usize,
    /// The *piece interval*: the average time between two completed uploads, or zero if unknown.
    interval: Duration,
}

impl LatencyEstimator {
    /// Creates an estimator that allows at most `extra_max` extra pieces.
    pub(crate) fn new(extra_max: usize) -> Self {
        Self {
            extra_max,
            min_response: BTreeMap::new(),
            samples: 0,
            interval: Duration::ZERO,
        }
    }

    /// Records the delay between offering a turn and the peer taking it.
    pub(crate) fn record_response(&mut self, peer: NodeId, delay: Duration) {
        if self.min_response.len() >= PEERS_MAX && !self.min_response.contains_key(&peer) {
            self.min_response.clear();
            self.samples = 0;
        }
        let min_response = self.min_response.entry(peer).or_insert(delay);
        *min_response = delay.min(*min_response);
        self.samples = self.samples.saturating_add(1);
    }

    /// Records the duration of one of `concurrent` simultaneous uploads.
    pub(crate) fn record_upload(&mut self, duration: Duration, concurrent: usize) {
        let interval = duration / u32::try_from(concurrent.max(1)).unwrap_or(u32::MAX);
        self.interval = if self.interval.is_zero() {
            interval
        } else {
            (self.interval * 7 + interval) / 8
        };
    }

    /// The number of extra upload slots. A slot is the permission for one transfer to a peer.
    pub(crate) fn extra_upload_slots(&self) -> usize {
        extra_pieces(self.response_time(), self.interval).min(self.extra_max)
    }

    /// The number of turns to offer ahead of the active uploads, beyond `upload::TURNS_AHEAD`.
    pub(crate) fn extra_turns(&self) -> usize {
        // Add one as soon as a response takes a quarter of the piece interval, since the response
        // to a turn may come later than the fastest one did.
        ((pieces_per_response(self.response_time(), self.interval) + 0.25).round() as usize)
            .min(self.extra_upload_slots())
    }

    /// The response time of the median peer, or zero if unknown. The median keeps one very near or
    /// very distant peer from dominating.
    pub(crate) fn response_time(&self) -> Duration {
        if self.samples < SAMPLES_PER_ESTIMATE {
            return Duration::ZERO;
        }
        let mut min_response: Vec<Duration> = self.min_response.values().copied().collect();
        let middle = (min_response.len() - 1) / 2;
        let (_, median, _) = min_response.select_nth_unstable(middle);
        *median
    }
}

/// Returns the extra pieces allowed in flight for a response time and a piece interval. The result
/// is two for each piece that fits in the response time, because a slot also waits for the
/// acknowledgement.
pub(crate) fn extra_pieces(response_time: Duration, interval: Duration) -> usize {
    (pieces_per_response(response_time, interval) * 2.0).round() as usize
}

/// The number of pieces that fit in one response time.
fn pieces_per_response(response_time: Duration, interval: Duration) -> f64 {
    if interval.is_zero() {
        0.0
    } else {
        response_time.as_secs_f64() / interval.as_secs_f64()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXTRA_MAX: usize = 12;

    fn peer(byte: u8) -> NodeId {
        NodeId::from_bytes([byte; 16])
    }

    fn lag(responses_us: &[u64], interval_us: u64) -> LatencyEstimator {
        let mut lag = LatencyEstimator::new(EXTRA_MAX);
        for number in 0..SAMPLES_PER_ESTIMATE.next_multiple_of(responses_us.len()) {
            assert!(
                number >= SAMPLES_PER_ESTIMATE
                    || (lag.extra_upload_slots(), lag.extra_turns()) == (0, 0),
                "nothing is known yet"
            );
            let index = number % responses_us.len();
            lag.record_response(
                peer(index as u8),
                Duration::from_micros(responses_us[index]),
            );
            lag.record_upload(Duration::from_micros(interval_us * 4), 4);
        }
        lag
    }

    #[test]
    fn high_latency_allows_extra_pieces() {
        let extra_pieces = |response_time, interval| {
            let lag = lag(&[response_time], interval);
            (lag.extra_upload_slots(), lag.extra_turns())
        };
        assert_eq!(
            extra_pieces(1_000, 21_000),
            (0, 0),
            "a millisecond at 100 Mb/s"
        );
        assert_eq!(extra_pieces(10_000, 21_000), (1, 1));
        assert_eq!(extra_pieces(20_000, 21_000), (2, 1));
        assert_eq!(
            extra_pieces(1_000, 210),
            (10, 5),
            "a millisecond at 10 Gb/s"
        );
        assert_eq!(extra_pieces(1_000_000, 210), (EXTRA_MAX, EXTRA_MAX));
    }

    #[test]
    fn local_queueing_adds_no_extra_pieces() {
        let mut lag = lag(&[1_000; 4], 84_000);
        for number in 0..100 {
            lag.record_response(peer(number % 4), Duration::from_millis(400));
        }
        assert_eq!((lag.extra_upload_slots(), lag.extra_turns()), (0, 0));
    }

    #[test]
    fn outliers_do_not_skew_the_estimate() {
        assert_eq!(
            lag(&[10, 1_000, 1_000, 2_000_000], 210).extra_upload_slots(),
            10
        );
        assert_eq!(lag(&[10, 10, 10, 2_000_000], 210).extra_upload_slots(), 0);
    }
}
