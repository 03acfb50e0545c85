//! Adapts the number of upload slots, which is the number of concurrent uploads: enough to fill the
//! uplink, and fewer if it is slower than the downlink.
//!
//! On a slow uplink, more concurrent uploads make each one slower. The queue at that link also
//! delays this node's requests and acknowledgements, which hurts its downloads. In the lab, two of
//! 16 nodes have a quarter of the upload rate (6 of 25 Mb/s) and round trips of 150 to 230 ms. With
//! all slots they need 1.24 to 1.44 times the shortest possible time, and with a single slot 1.12
//! to 1.13.
//!
//! In a large swarm, members upload about as much as they download. A member that uploads half as
//! much as it downloads, with all slots busy, has too many slots. With a smaller shortfall, it
//! tries half the slots and keeps that number if the upload rate holds. The download rate alone is
//! no guide, since a congested uplink has been seen to cut it to a third. One more slot is tried
//! periodically (a *probe*, in this module), because with few slots the receivers may be the
//! bottleneck.

use std::time::Duration;

use crate::tuning::Tuning;

/// Uploads per evaluation. The slowest is ignored, since its receiver may be the cause.
const SAMPLES: usize = 8;

/// A member tries fewer slots if its ratio of upload to download is below this. In the lab, members
/// with symmetric links were above it except for brief moments, and slow ones were at 0.3 to 0.7.
const RATIO_MIN: f64 = 0.7;

/// Limit on evaluations between two probes. The interval doubles after each failed probe.
const PROBE_INTERVAL_MAX: u32 = 8;

/// The adaptive number of upload slots.
#[derive(Debug)]
pub(super) struct UploadSlots {
    min: usize,
    max: usize,
    allowed: usize,
    /// Uploads in progress that started before the number of slots last changed.
    uploads_to_ignore: usize,
    /// Duration and size of the completed uploads that started after it.
    samples: Vec<(Duration, u32)>,
    /// Evaluations since the last change.
    evaluations: u32,
    /// Evaluations until the next probe.
    probe_interval: u32,
    /// Whether the next probe tries more slots rather than fewer.
    probe_up: bool,
    /// During a probe, the previous number and its upload rate in bytes per second.
    before_probe: Option<(usize, f64)>,
}

impl UploadSlots {
    /// Starts at the maximum that [`Tuning`] allows.
    pub(super) fn new(tuning: &Tuning) -> Self {
        Self::with_bounds(tuning.uploads_min, tuning.uploads)
    }

    fn with_bounds(min: usize, max: usize) -> Self {
        Self {
            min,
            max,
            allowed: max,
            uploads_to_ignore: 0,
            samples: Vec::new(),
            evaluations: 0,
            probe_interval: 1,
            probe_up: false,
            before_probe: None,
        }
    }

    /// The maximum number of slots.
    pub(super) fn max(&self) -> usize {
        self.max
    }

    /// The current number of slots.
    pub(super) fn current_count(&self) -> usize {
        self.allowed
    }

    /// Records one of `concurrent` simultaneous uploads. `download_rate` is in bytes per second, or
    /// `None` if unknown.
    pub(super) fn record_upload(
        &mut self,
        bytes: u32,
        duration: Duration,
        concurrent: usize,
        download_rate: Option<u64>,
    ) {
        // Without a download rate there is nothing to compare with, and no download to protect.
        let Some(download_rate) = download_rate else {
            *self = Self::with_bounds(self.min, self.max);
            return;
        };
        if self.uploads_to_ignore > 0 {
            self.uploads_to_ignore -= 1;
            return;
        }
        // A long round trip allows extra uploads beyond `current_count` (see `latency`). They slow
        // each upload down, so the duration is scaled to what it would be without them.
        let duration = duration.mul_f64(self.allowed as f64 / concurrent.max(self.allowed) as f64);
        self.samples.push((duration, bytes));
        if self.samples.len() == SAMPLES {
            self.samples.sort_unstable();
            let (duration, bytes) = self
                .samples
                .iter()
                .take(SAMPLES - 1)
                .fold((Duration::ZERO, 0), |(time, sum), (duration, bytes)| {
                    (time + *duration, sum + u64::from(*bytes))
                });
            self.samples.clear();
            // The upload rate with all slots busy. With idle slots the real rate is lower, which is
            // harmless.
            let upload_rate =
                self.allowed as f64 * bytes as f64 / duration.as_secs_f64().max(f64::EPSILON);
            let before = self.allowed;
            self.evaluate(upload_rate, upload_rate / download_rate.max(1) as f64);
            if self.allowed != before {
                self.uploads_to_ignore = concurrent.saturating_sub(1);
            }
        }
    }

    /// Re-evaluates the number of slots. `upload_rate` is in bytes per second, and
    /// `share` is its ratio to the download rate.
    fn evaluate(&mut self, upload_rate: f64, share: f64) {
        if let Some((previous_slots, previous_rate)) = self.before_probe.take() {
            // If both numbers of slots saturate the link, the rate stays the same. If neither does,
            // the rate is proportional to the number. The threshold is halfway between those rates.
            let threshold =
                previous_rate * (1.0 + self.allowed as f64 / previous_slots as f64) / 2.0;
            // Keep the direction after an improvement, and reverse it otherwise.
            self.probe_up = (self.allowed > previous_slots) == (upload_rate >= threshold);
            if upload_rate < threshold {
                self.probe_interval = (self.probe_interval * 2).min(PROBE_INTERVAL_MAX);
                return self.set(previous_slots, share);
            }
            self.probe_interval = 1;
        }
        self.evaluations += 1;
        if self.evaluations < self.probe_interval {
            return;
        }
        let proportional = ((self.max as f64 * share).round() as usize).clamp(self.min, self.max);
        // Jump to the number that is proportional to `share`, unless more slots have proved faster.
        if proportional * 2 <= self.allowed && !self.probe_up {
            return self.set(proportional, share);
        }
        let fewer = share < RATIO_MIN
            && self.allowed > self.min
            && (!self.probe_up || self.allowed == self.max);
        let candidate = if fewer {
            (self.allowed / 2).max(self.min)
        } else {
            self.allowed + 1
        };
        if candidate <= self.max {
            self.before_probe = Some((self.allowed, upload_rate));
            self.set(candidate, share);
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
        self.evaluations = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PIECE: u32 = 256 * 1024;

    /// Uploads `pieces` over an uplink of `uplink_rate` pieces per second, to receivers that each
    /// take `receiver_rate`, while downloading `download_rate`. Returns the number of slots after
    /// each piece.
    fn simulate(
        slots: &mut UploadSlots,
        pieces: usize,
        uplink_rate: f64,
        receiver_rate: f64,
        download_rate: f64,
    ) -> Vec<usize> {
        let one = |slots: &mut UploadSlots| {
            let rate = receiver_rate.min(uplink_rate / slots.current_count() as f64);
            slots.record_upload(
                PIECE,
                Duration::from_secs_f64(1.0 / rate),
                slots.current_count(),
                Some((download_rate * f64::from(PIECE)) as u64),
            );
            slots.current_count()
        };
        (0..pieces).map(|_| one(slots)).collect()
    }

    #[test]
    fn symmetric_link_uses_all_slots() {
        for share in [0.9, 1.0, 3.0] {
            let mut slots = UploadSlots::new(&Tuning::DEFAULT);
            assert_eq!(
                simulate(&mut slots, 500, 40.0 * share, 15.0, 40.0),
                [Tuning::DEFAULT.uploads; 500],
                "{share}"
            );
        }
    }

    #[test]
    fn slow_uplink_uses_few_slots() {
        // This also holds if downloads are so slow that the node uploads more than half as much.
        for (uplink_rate, download_rate, expected_slots) in [
            (10.0, 40.0, 1),
            (10.0, 15.0, 1),
            (20.0, 40.0, 2),
            (1.0, 40.0, 1),
        ] {
            let mut slots = UploadSlots::new(&Tuning::DEFAULT);
            let numbers = simulate(&mut slots, 1000, uplink_rate, 15.0, download_rate);
            let count = |number| {
                numbers[50..]
                    .iter()
                    .filter(|other| **other == number)
                    .count()
            };
            assert!(
                count(expected_slots) * 10 >= (numbers.len() - 50) * 8,
                "{uplink_rate}: others are tried rarely: {numbers:?}"
            );
        }
    }

    #[test]
    fn slow_receivers_keep_all_slots_in_use() {
        let mut slots = UploadSlots::new(&Tuning::DEFAULT);
        let numbers = simulate(&mut slots, 1000, 100.0, 5.0, 40.0);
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
        simulate(&mut slots, 500, 10.0, 15.0, 40.0);
        assert!(slots.current_count() <= 2);
        let numbers = simulate(&mut slots, 250, 40.0, 10.0, 40.0);
        assert_eq!(numbers[200..], [Tuning::DEFAULT.uploads; 50], "{numbers:?}");
    }

    #[test]
    fn one_slow_receiver_or_no_download_rate_keeps_all_slots() {
        let mut slots = UploadSlots::new(&Tuning::DEFAULT);
        let download_rate = Some(u64::from(PIECE) * 40);
        for number in 0..200 {
            let duration = if number % SAMPLES == 0 { 1000 } else { 100 };
            slots.record_upload(
                PIECE,
                Duration::from_millis(duration),
                Tuning::DEFAULT.uploads,
                download_rate,
            );
            assert_eq!(slots.current_count(), Tuning::DEFAULT.uploads);
        }
        simulate(&mut slots, 100, 10.0, 15.0, 40.0);
        assert!(slots.current_count() < Tuning::DEFAULT.uploads);
        slots.record_upload(PIECE, Duration::from_secs(1), 1, None);
        assert_eq!(
            slots.current_count(),
            Tuning::DEFAULT.uploads,
            "without downloads there is no baseline"
        );
    }
}
