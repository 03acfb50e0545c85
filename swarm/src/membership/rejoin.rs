//! Chooses and schedules a new epoch after this member is declared dead or its address is claimed.
//!
//! A death is final in SWIM, so a member that was wrongly declared dead must return under a new
//! identity. It keeps its id and raises its *epoch*, the number that orders the identities at one
//! address.

use std::time::{Duration, Instant};

/// Minimum interval between epoch changes, however often peers trigger them.
const INTERVAL: Duration = Duration::from_secs(1);
/// Consecutive changes after which the step, by which the epoch grows, doubles with each change. By
/// then, some member must remember this address with a much higher epoch, as after a clock was set
/// back. Such a member normally tells this one the epoch to exceed (`Membership::send_epoch`), but
/// the message may be lost, and earlier releases do not send it.
const DOUBLING_THRESHOLD: u32 = 3;
/// A *streak*, or several changes in a row, ends after this long without a change.
const STREAK_TIMEOUT: Duration = Duration::from_secs(60);
/// The step is at most 2 to this power, which is a little over a century if epochs count seconds.
const STEP_BITS_MAX: u32 = 32;

/// The pending epoch change and the recent ones.
#[derive(Debug, Default)]
pub(super) struct Rejoin {
    due: Option<Instant>,
    /// When the epoch last changed.
    changed_at: Option<Instant>,
    /// The number of changes in the current streak.
    streak: u32,
}

impl Rejoin {
    pub(super) fn due_at(&self) -> Option<Instant> {
        self.due
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.due.is_some_and(|due| due <= now)
    }

    /// Schedules a change as early as the rate limit allows.
    pub(super) fn schedule(&mut self, now: Instant) {
        if self.due.is_none() {
            self.due = Some(
                self.changed_at
                    .map_or(now, |changed_at| (changed_at + INTERVAL).max(now)),
            );
        }
    }

    pub(super) fn cancel(&mut self) {
        self.due = None;
    }

    /// Records a change and returns an epoch above both `current` and any `conflicting` one for
    /// this address.
    pub(super) fn advance_epoch(
        &mut self,
        now: Instant,
        current: u64,
        conflicting: Option<u64>,
    ) -> u64 {
        let continues = self
            .changed_at
            .is_some_and(|changed_at| now.saturating_duration_since(changed_at) < STREAK_TIMEOUT);
        self.streak = if continues {
            self.streak.saturating_add(1)
        } else {
            1
        };
        self.changed_at = Some(now);
        self.due = None;
        let bits = self
            .streak
            .saturating_sub(DOUBLING_THRESHOLD)
            .min(STEP_BITS_MAX);
        current
            .max(conflicting.unwrap_or(0))
            .saturating_add(1 << bits)
    }
}

#[cfg(test)]
// A simulation needs a starting instant. Its own clock takes over from there.
#[allow(clippy::disallowed_methods)]
mod tests {
    use super::*;

    #[test]
    fn rejoins_are_rate_limited_and_overtake_a_high_epoch() {
        let mut now = Instant::now();
        let begin = now;
        let mut rejoin = Rejoin::default();
        let mut epoch = 1_000_000;
        while epoch < 1_000_000 + 3600 {
            rejoin.schedule(now);
            now = rejoin.due_at().unwrap_or(now);
            assert!(rejoin.is_due(now));
            epoch = rejoin.advance_epoch(now, epoch, None);
        }
        let took = now - begin;
        assert!(took > 5 * INTERVAL && took < 20 * INTERVAL, "{took:?}");
        now += STREAK_TIMEOUT;
        assert_eq!(
            rejoin.advance_epoch(now, 5, Some(9)),
            10,
            "a new row, above what was heard"
        );
    }
}
