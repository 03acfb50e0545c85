//! Estimates how many pieces could be sent during one round trip. That many more must be in flight
//! to keep fast or long links busy.
//!
//! The estimate is based on how long peers take to respond to a turn. It also sets the number of
//! extra download slots ([`crate::intake`]), since most members both send and receive.

use std::collections::BTreeMap;
use std::time::Duration;

use darter_tracker::NodeId;

use crate::tuning::SAMPLES;

/// Limit on tracked peers, more than get turns within a few seconds. Exceeding it clears all
/// samples.
const PEERS_MAX: usize = 256;

/// Latency and throughput samples of uploads.
#[derive(Debug)]
pub(crate) struct LagEstimator {
    /// Limit on extra pieces in flight.
    most: usize,
    /// Each peer's fastest response. Slower ones include waiting for the CPU and queueing at a busy
    /// link, which grows with the number of pieces in flight.
    quickest: BTreeMap<NodeId, Duration>,
    answers: usize,
    /// Average interval between two completed uploads.
    between: Duration,
}

impl LagEstimator {
    /// Creates an estimator that allows at most `most` extra pieces.
    pub(crate) fn new(most: usize) -> Self {
        Self {
            most,
            quickest: BTreeMap::new(),
            answers: 0,
            between: Duration::ZERO,
        }
    }

    /// Records the delay between offering a turn and the peer taking it.
    pub(crate) fn answered(&mut self, peer: NodeId, after: Duration) {
        if self.quickest.len() >= PEERS_MAX && !self.quickest.contains_key(&peer) {
            self.quickest.clear();
            self.answers = 0;
        }
        let quickest = self.quickest.entry(peer).or_insert(after);
        *quickest = after.min(*quickest);
        self.answers = self.answers.saturating_add(1);
    }

    /// Records the duration of an upload that was one `of` several concurrent ones.
    pub(crate) fn gave(&mut self, took: Duration, of: usize) {
        let between = took / u32::try_from(of.max(1)).unwrap_or(u32::MAX);
        self.between = if self.between.is_zero() {
            between
        } else {
            (self.between * 7 + between) / 8
        };
    }

    /// The number of extra upload slots.
    pub(crate) fn more(&self) -> usize {
        more(self.answer(), self.between).min(self.most)
    }

    /// The number of extra turns to offer.
    pub(crate) fn turns(&self) -> usize {
        // Add one as soon as a response takes a quarter of the piece interval, since it may be
        // late.
        ((meanwhile(self.answer(), self.between) + 0.25).round() as usize).min(self.more())
    }

    /// The response time of the median peer, or zero if unknown. The median keeps one very near or
    /// very distant peer from dominating.
    pub(crate) fn answer(&self) -> Duration {
        if self.answers < SAMPLES {
            return Duration::ZERO;
        }
        let mut quickest: Vec<Duration> = self.quickest.values().copied().collect();
        let middle = (quickest.len() - 1) / 2;
        *quickest.select_nth_unstable(middle).1
    }
}

/// Returns the extra pieces allowed in flight for a response time and a piece interval. The result
/// is two for each piece that fits in the response time, because a slot also waits for the
/// acknowledgement.
pub(crate) fn more(answer: Duration, between: Duration) -> usize {
    (meanwhile(answer, between) * 2.0).round() as usize
}

/// The number of pieces that fit in one response time.
fn meanwhile(answer: Duration, between: Duration) -> f64 {
    if between.is_zero() {
        0.0
    } else {
        answer.as_secs_f64() / between.as_secs_f64()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MORE_MAX: usize = 12;

    fn peer(byte: u8) -> NodeId {
        NodeId::from_bytes([byte; 16])
    }

    fn lag(answers_us: &[u64], between_us: u64) -> LagEstimator {
        let mut lag = LagEstimator::new(MORE_MAX);
        for number in 0..SAMPLES.next_multiple_of(answers_us.len()) {
            assert!(
                number >= SAMPLES || (lag.more(), lag.turns()) == (0, 0),
                "nothing is known yet"
            );
            let of = number % answers_us.len();
            lag.answered(peer(of as u8), Duration::from_micros(answers_us[of]));
            lag.gave(Duration::from_micros(between_us * 4), 4);
        }
        lag
    }

    #[test]
    fn more_are_under_way_where_answers_take_long_beside_pieces() {
        let more = |answer, between| {
            let lag = lag(&[answer], between);
            (lag.more(), lag.turns())
        };
        assert_eq!(more(1_000, 21_000), (0, 0), "a millisecond at 100 Mb/s");
        assert_eq!(more(10_000, 21_000), (1, 1));
        assert_eq!(more(20_000, 21_000), (2, 1));
        assert_eq!(more(1_000, 210), (10, 5), "a millisecond at 10 Gb/s");
        assert_eq!(more(1_000_000, 210), (MORE_MAX, MORE_MAX));
    }

    #[test]
    fn what_waits_in_a_queue_of_this_node_brings_no_more() {
        let mut lag = lag(&[1_000; 4], 84_000);
        for number in 0..100 {
            lag.answered(peer(number % 4), Duration::from_millis(400));
        }
        assert_eq!((lag.more(), lag.turns()), (0, 0));
    }

    #[test]
    fn neither_the_nearest_nor_the_farthest_speaks_for_all() {
        assert_eq!(lag(&[10, 1_000, 1_000, 2_000_000], 210).more(), 10);
        assert_eq!(lag(&[10, 10, 10, 2_000_000], 210).more(), 0);
    }
}
