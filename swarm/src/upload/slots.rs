//! Adapts the number of upload slots: enough to fill the uplink, and fewer if it is slower than the
//! downlink.
//!
//! On a slow uplink, more concurrent uploads make each one slower. The queue at that link also
//! delays this node's requests and acknowledgements, which hurts its downloads. In the lab, two of
//! 16 nodes had a quarter of the upload rate (6 of 25 Mb/s) and round trips of 150 to 230 ms. They
//! finished after 1.24 to 1.44 times the bound, and after 1.12 to 1.13 with a single slot.
//!
//! In a large swarm, members upload about as much as they download. A member that uploads half as
//! much with all slots busy has too many slots. With a smaller shortfall, it tries half the slots
//! and keeps that number if the upload rate holds. The download rate alone is no guide, since a
//! congested uplink has been seen to cut it to a third. One more slot is probed periodically,
//! because with few slots the receivers may be the bottleneck.

use std::time::Duration;

use crate::tuning::Tuning;

/// Uploads per evaluation. The slowest is ignored, since its receiver may be the cause.
const SAMPLES: usize = 8;

/// A member tries fewer slots if its ratio of upload to download is below this. In the lab, members
/// with symmetric links were above it except for brief moments, and slow ones were at 0.3 to 0.7.
const SHARE_MIN: f64 = 0.7;

/// Limit on evaluations between two probes. The interval doubles after each failed probe.
const PATIENCE_MAX: u32 = 8;

/// The adaptive number of upload slots.
#[derive(Debug)]
pub(super) struct UploadSlots {
    least: usize,
    most: usize,
    allowed: usize,
    /// Uploads in progress that started before the last change.
    old: usize,
    /// Duration and size of the completed uploads that started after it.
    left: Vec<(Duration, u32)>,
    /// Evaluations since the last change.
    kept: u32,
    /// Evaluations until the next probe.
    patience: u32,
    /// Whether the next probe tries more slots rather than fewer.
    more: bool,
    /// During a probe, the previous number and its upload rate in bytes per second.
    before: Option<(usize, f64)>,
}

impl UploadSlots {
    /// Starts at the maximum that [`Tuning`] allows.
    pub(super) fn new(tuning: &Tuning) -> Self {
        Self::between(tuning.uploads_min, tuning.uploads)
    }

    fn between(least: usize, most: usize) -> Self {
        Self {
            least,
            most,
            allowed: most,
            old: 0,
            left: Vec::new(),
            kept: 0,
            patience: 1,
            more: false,
            before: None,
        }
    }

    /// The maximum number of slots.
    pub(super) fn most(&self) -> usize {
        self.most
    }

    /// The current number of slots.
    pub(super) fn allowed(&self) -> usize {
        self.allowed
    }

    /// Records one upload: its `bytes`, how long it `took`, how many ran at the same time (`of`),
    /// and the download rate in bytes per second (`gets`), if there is one.
    pub(super) fn gave(&mut self, bytes: u32, took: Duration, of: usize, gets: Option<u64>) {
        let Some(gets) = gets else {
            *self = Self::between(self.least, self.most);
            return;
        };
        if self.old > 0 {
            self.old -= 1;
            return;
        }
        // Correct for the extra uploads allowed for latency, which slow each one down.
        let took = took.mul_f64(self.allowed as f64 / of.max(self.allowed) as f64);
        self.left.push((took, bytes));
        if self.left.len() == SAMPLES {
            self.left.sort_unstable();
            let (took, bytes) = self
                .left
                .iter()
                .take(SAMPLES - 1)
                .fold((Duration::ZERO, 0), |(time, sum), (took, bytes)| {
                    (time + *took, sum + u64::from(*bytes))
                });
            self.left.clear();
            // The upload rate with all slots busy. With idle slots the real rate is lower, which is
            // harmless.
            let gives = self.allowed as f64 * bytes as f64 / took.as_secs_f64().max(f64::EPSILON);
            let before = self.allowed;
            self.judge(gives, gives / gets.max(1) as f64);
            if self.allowed != before {
                self.old = of.saturating_sub(1);
            }
        }
    }

    /// Re-evaluates the number of slots. `gives` is the upload rate in bytes per second, and
    /// `share` is its ratio to the download rate.
    fn judge(&mut self, gives: f64, share: f64) {
        if let Some((number, gave)) = self.before.take() {
            // Halfway between the rates expected if both numbers saturate the link and if neither
            // does.
            let worth = gave * (1.0 + self.allowed as f64 / number as f64) / 2.0;
            // Keep the direction after an improvement, and reverse it otherwise.
            self.more = (self.allowed > number) == (gives >= worth);
            if gives < worth {
                self.patience = (self.patience * 2).min(PATIENCE_MAX);
                return self.set(number, share);
            }
            self.patience = 1;
        }
        self.kept += 1;
        if self.kept < self.patience {
            return;
        }
        let fit = ((self.most as f64 * share).round() as usize).clamp(self.least, self.most);
        // Skip this if more slots have proved faster.
        if fit * 2 <= self.allowed && !self.more {
            return self.set(fit, share);
        }
        let fewer = share < SHARE_MIN
            && self.allowed > self.least
            && (!self.more || self.allowed == self.most);
        let other = if fewer {
            (self.allowed / 2).max(self.least)
        } else {
            self.allowed + 1
        };
        if other <= self.most {
            self.before = Some((self.allowed, gives));
            self.set(other, share);
        }
    }

    fn set(&mut self, allowed: usize, share: f64) {
        tracing::debug!(
            slots = allowed,
            before = self.allowed,
            share,
            "upload slots changed"
        );
        self.allowed = allowed;
        self.kept = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PIECE: u32 = 256 * 1024;

    /// Uploads `pieces` over an uplink of `out` pieces per second, to receivers that each take
    /// `each`, while downloading `gets`. Returns the number of slots after each piece.
    fn give(slots: &mut UploadSlots, pieces: usize, out: f64, each: f64, gets: f64) -> Vec<usize> {
        let one = |slots: &mut UploadSlots| {
            let rate = each.min(out / slots.allowed() as f64);
            slots.gave(
                PIECE,
                Duration::from_secs_f64(1.0 / rate),
                slots.allowed(),
                Some((gets * f64::from(PIECE)) as u64),
            );
            slots.allowed()
        };
        (0..pieces).map(|_| one(slots)).collect()
    }

    #[test]
    fn who_gives_about_as_much_as_he_gets_uses_all_slots() {
        for share in [0.9, 1.0, 3.0] {
            let mut slots = UploadSlots::new(&Tuning::DEFAULT);
            assert_eq!(
                give(&mut slots, 500, 40.0 * share, 15.0, 40.0),
                [Tuning::DEFAULT.uploads; 500],
                "{share}"
            );
        }
    }

    #[test]
    fn a_slow_way_out_is_left_to_few_pieces_at_a_time() {
        // This also holds if downloads are so slow that the node uploads more than half as much.
        for (out, gets, least) in [
            (10.0, 40.0, 1),
            (10.0, 15.0, 1),
            (20.0, 40.0, 2),
            (1.0, 40.0, 1),
        ] {
            let mut slots = UploadSlots::new(&Tuning::DEFAULT);
            let numbers = give(&mut slots, 1000, out, 15.0, gets);
            let count = |number| {
                numbers[50..]
                    .iter()
                    .filter(|other| **other == number)
                    .count()
            };
            assert!(
                count(least) * 10 >= (numbers.len() - 50) * 8,
                "{out}: others are tried rarely: {numbers:?}"
            );
        }
    }

    #[test]
    fn where_receivers_are_slow_all_slots_are_used() {
        let mut slots = UploadSlots::new(&Tuning::DEFAULT);
        let numbers = give(&mut slots, 1000, 100.0, 5.0, 40.0);
        let all = numbers
            .iter()
            .filter(|number| **number == Tuning::DEFAULT.uploads)
            .count();
        assert!(
            all * 10 >= numbers.len() * 8,
            "fewer are tried rarely: {numbers:?}"
        );
    }

    #[test]
    fn a_link_that_recovers_is_used_again() {
        let mut slots = UploadSlots::new(&Tuning::DEFAULT);
        give(&mut slots, 500, 10.0, 15.0, 40.0);
        assert!(slots.allowed() <= 2);
        let numbers = give(&mut slots, 250, 40.0, 10.0, 40.0);
        assert_eq!(numbers[200..], [Tuning::DEFAULT.uploads; 50], "{numbers:?}");
    }

    #[test]
    fn nothing_is_judged_by_one_slow_receiver_or_without_knowledge() {
        let mut slots = UploadSlots::new(&Tuning::DEFAULT);
        let gets = Some(u64::from(PIECE) * 40);
        for number in 0..200 {
            let took = if number % SAMPLES == 0 { 1000 } else { 100 };
            slots.gave(
                PIECE,
                Duration::from_millis(took),
                Tuning::DEFAULT.uploads,
                gets,
            );
            assert_eq!(slots.allowed(), Tuning::DEFAULT.uploads);
        }
        give(&mut slots, 100, 10.0, 15.0, 40.0);
        assert!(slots.allowed() < Tuning::DEFAULT.uploads);
        slots.gave(PIECE, Duration::from_secs(1), 1, None);
        assert_eq!(
            slots.allowed(),
            Tuning::DEFAULT.uploads,
            "without downloads there is no baseline"
        );
    }
}
