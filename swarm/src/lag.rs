//! How many pieces could leave while an answer is on its way. So many more have to be under way, or links are idle meanwhile: on
//! fast links and over long ways.
//!
//! What is measured is how long each peer takes to say what it wants on its turn. That decides as well how many more pieces may be on
//! their way to this node ([`crate::intake`]): most members send and receive.

use std::collections::BTreeMap;
use std::time::Duration;

use darter_tracker::NodeId;

use crate::tuning::SAMPLES;

/// Peers that are remembered, more than have turns within some seconds; with one more all are forgotten.
const PEERS_MAX: usize = 256;

/// What is known of it.
#[derive(Debug)]
pub(crate) struct Lag {
    /// Pieces under way beyond the usual number, at most.
    most: usize,
    /// The quickest answer of each peer. Others waited for something else as well: for processors, and in the queue before a busy
    /// link, which is longer the more pieces are under way.
    quickest: BTreeMap<NodeId, Duration>,
    answers: usize,
    /// How long it takes from one piece that has left to the next.
    between: Duration,
}

impl Lag {
    /// Nothing is known, and there are never more than `most` beyond the usual number.
    pub(crate) fn new(most: usize) -> Self {
        Self {
            most,
            quickest: BTreeMap::new(),
            answers: 0,
            between: Duration::ZERO,
        }
    }

    /// A peer has taken its turn this long after it was offered.
    pub(crate) fn answered(&mut self, peer: NodeId, after: Duration) {
        if self.quickest.len() >= PEERS_MAX && !self.quickest.contains_key(&peer) {
            self.quickest.clear();
            self.answers = 0;
        }
        let quickest = self.quickest.entry(peer).or_insert(after);
        *quickest = after.min(*quickest);
        self.answers = self.answers.saturating_add(1);
    }

    /// A piece has left in this time, while this number left at a time.
    pub(crate) fn gave(&mut self, took: Duration, of: usize) {
        let between = took / u32::try_from(of.max(1)).unwrap_or(u32::MAX);
        self.between = if self.between.is_zero() {
            between
        } else {
            (self.between * 7 + between) / 8
        };
    }

    /// Pieces that may leave beyond the usual number.
    pub(crate) fn more(&self) -> usize {
        more(self.answer(), self.between).min(self.most)
    }

    /// Turns to be offered beyond the usual number.
    pub(crate) fn turns(&self) -> usize {
        // One where an answer takes a quarter of the time between two pieces: it may come late.
        ((meanwhile(self.answer(), self.between) + 0.25).round() as usize).min(self.more())
    }

    /// How long an answer takes, zero if that is not known: that of the median peer, so that neither one next door nor one far away
    /// speaks for all.
    pub(crate) fn answer(&self) -> Duration {
        if self.answers < SAMPLES {
            return Duration::ZERO;
        }
        let mut quickest: Vec<Duration> = self.quickest.values().copied().collect();
        let middle = (quickest.len() - 1) / 2;
        *quickest.select_nth_unstable(middle).1
    }
}

/// Pieces that may be under way beyond the usual number where an answer takes so long, and it is so long from one piece to the next:
/// two for each that could have gone meanwhile, since a slot also waits for the word that all has come.
pub(crate) fn more(answer: Duration, between: Duration) -> usize {
    (meanwhile(answer, between) * 2.0).round() as usize
}

/// Pieces that could go until an answer is there.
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

    fn lag(answers_us: &[u64], between_us: u64) -> Lag {
        let mut lag = Lag::new(MORE_MAX);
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
