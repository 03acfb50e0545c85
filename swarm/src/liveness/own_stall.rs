//! Detects that this process has not run for a while.

use std::time::{Duration, Instant};

use crate::times;

/// Detects stalls of this node (frozen, paused or starved of CPU). A peer's silence during a stall
/// is not a failure.
#[derive(Clone, Debug, Default)]
pub(crate) struct OwnStallDetector {
    /// The time by which this node's loop is expected to run again.
    wake_due_at: Option<Instant>,
    /// The end of the *grace period*: the time after a stall in which a silent peer does not count
    /// as failed.
    grace_until: Option<Instant>,
    /// Until when a stall of at least `times::GONE` counts as recent.
    long_stall_recent_until: Option<Instant>,
}

impl OwnStallDetector {
    /// Records that this node's loop is running. A stall shows here, because `now` is then later
    /// than the deadline that was passed to `expect_wake_by`.
    pub(crate) fn record_wake(&mut self, now: Instant) {
        let lateness = self
            .wake_due_at
            .take()
            .map_or(Duration::ZERO, |due| now.saturating_duration_since(due));
        if lateness >= times::GONE {
            // Peers have given up on this node in the meantime. Until they respond again, it knows
            // no holder of the pieces that its readers need.
            self.long_stall_recent_until = Some(now + times::GONE);
        }
        // Any delay of more than one `times::PULSE` is a stall. The grace period gives peers their
        // whole timeout (`times::SILENCE`) again. After a long stall, it lasts for as long as that
        // stall counts as recent.
        if lateness > times::PULSE {
            self.grace_until = self
                .grace_until
                .max(Some(now + times::SILENCE))
                .max(self.long_stall_recent_until);
        }
    }

    /// Records that this node will wake by `deadline` at the latest.
    pub(crate) fn expect_wake_by(&mut self, deadline: Instant) {
        self.wake_due_at = Some(deadline);
    }

    /// The end of the current grace period, if there is one.
    #[must_use]
    pub(crate) fn stall_grace_end(&self, now: Instant) -> Option<Instant> {
        self.grace_until.filter(|until| now < *until)
    }

    /// Whether a long stall has ended within the last `times::GONE`. A stall is *long* if it lasts
    /// at least `times::GONE`, after which the peers give up on this node.
    #[must_use]
    pub(crate) fn had_recent_long_stall(&self, now: Instant) -> bool {
        self.long_stall_recent_until
            .is_some_and(|until| now < until)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "tests need a starting instant")]

    use super::*;

    #[test]
    fn a_stall_starts_a_grace_period() {
        let mut now = Instant::now();
        let mut detector = OwnStallDetector::default();
        // Returns the time left of the grace period, and whether a long stall is recent.
        let mut wake_late_by = |detector: &mut OwnStallDetector, lateness| {
            now += Duration::from_millis(100) + lateness;
            detector.record_wake(now);
            detector.expect_wake_by(now + Duration::from_millis(100));
            (
                detector.stall_grace_end(now).map(|until| until - now),
                detector.had_recent_long_stall(now),
            )
        };
        for _ in 0..100 {
            assert_eq!(wake_late_by(&mut detector, Duration::ZERO), (None, false));
        }
        assert_eq!(
            wake_late_by(&mut detector, times::PULSE * 2),
            (Some(times::SILENCE), false)
        );
        assert_eq!(
            wake_late_by(&mut detector, times::GONE),
            (Some(times::GONE), true)
        );
        // Twenty wake-ups span `times::GONE`.
        for _ in 1..20 {
            assert!(wake_late_by(&mut detector, Duration::ZERO).1);
        }
        assert_eq!(wake_late_by(&mut detector, Duration::ZERO), (None, false));
    }
}
