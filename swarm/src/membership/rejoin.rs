//! Chooses and schedules a new epoch after gossip has declared this member dead, or has reported
//! another identity at this member's address. An *identity* is what gossip knows a member by, and
//! includes its address, id and epoch.
//!
//! A death is final in SWIM, the gossip protocol, so a member that was wrongly declared dead must
//! return under a new identity. It keeps its id and raises its epoch. Of two identities at one
//! address, the one with the higher epoch wins.
//!
//! The *step* is the amount by which one change raises the epoch. A *streak* is a series of changes
//! with gaps shorter than `STREAK_TIMEOUT`.

use std::time::{Duration, Instant};

/// Minimum interval between epoch changes, however often peers trigger them.
const CHANGE_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The step is 1 for this many changes of a streak, and then doubles with each change. A longer
/// streak suggests that a peer remembers this address with a much higher epoch, as after this
/// node's clock was set back. That peer normally tells this member the epoch to exceed
/// (`Membership::send_epoch_to_exceed`), but the message may be lost.
const DOUBLING_THRESHOLD: u32 = 3;
/// A streak ends after this long without a change.
const STREAK_TIMEOUT: Duration = Duration::from_secs(60);
/// The step is at most 2 to this power. An agent takes its first epoch from the clock, in
/// milliseconds, so the largest step makes up for a clock that was set back by about 50 days.
const STEP_EXPONENT_MAX: u32 = 32;

/// The pending epoch change and the current streak.
#[derive(Debug, Default)]
pub(super) struct Rejoin {
    /// When the pending change is due, if there is one.
    due_at: Option<Instant>,
    /// When the epoch last changed.
    changed_at: Option<Instant>,
    /// The number of changes in the current streak.
    streak_length: u32,
}

impl Rejoin {
    pub(super) fn due_at(&self) -> Option<Instant> {
        self.due_at
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.due_at.is_some_and(|due| due <= now)
    }

    /// Schedules a change as early as `CHANGE_INTERVAL_MIN` allows.
    pub(super) fn schedule(&mut self, now: Instant) {
        if self.due_at.is_none() {
            self.due_at = Some(self.changed_at.map_or(now, |changed_at| {
                (changed_at + CHANGE_INTERVAL_MIN).max(now)
            }));
        }
    }

    pub(super) fn cancel(&mut self) {
        self.due_at = None;
    }

    /// Records a change and returns an epoch above both `current` and `conflicting`, which is an
    /// epoch that a peer knows for this address.
    pub(super) fn advance_epoch(
        &mut self,
        now: Instant,
        current: u64,
        conflicting: Option<u64>,
    ) -> u64 {
        let continues_streak = self
            .changed_at
            .is_some_and(|changed_at| now.saturating_duration_since(changed_at) < STREAK_TIMEOUT);
        self.streak_length = if continues_streak {
            self.streak_length.saturating_add(1)
        } else {
            1
        };
        self.changed_at = Some(now);
        self.due_at = None;
        let step_exponent = self
            .streak_length
            .saturating_sub(DOUBLING_THRESHOLD)
            .min(STEP_EXPONENT_MAX);
        current
            .max(conflicting.unwrap_or(0))
            .saturating_add(1 << step_exponent)
    }
}

#[cfg(test)]
// The test reads the clock only for its first instant, and advances the time itself.
#[allow(clippy::disallowed_methods)]
mod tests {
    use super::*;

    #[test]
    fn rejoins_are_rate_limited_and_overtake_a_high_epoch() {
        let mut now = Instant::now();
        let started_at = now;
        let mut rejoin = Rejoin::default();
        let mut epoch = 1_000_000;
        let epoch_known_to_peer = epoch + 3600;
        while epoch < epoch_known_to_peer {
            rejoin.schedule(now);
            now = rejoin.due_at().unwrap_or(now);
            assert!(rejoin.is_due(now));
            epoch = rejoin.advance_epoch(now, epoch, None);
        }
        let took = now - started_at;
        assert!(
            took > 5 * CHANGE_INTERVAL_MIN && took < 20 * CHANGE_INTERVAL_MIN,
            "{took:?}"
        );
        // The streak ends, so the step is 1 again.
        now += STREAK_TIMEOUT;
        let current = 5;
        let conflicting = Some(9);
        assert_eq!(rejoin.advance_epoch(now, current, conflicting), 10);
    }
}
