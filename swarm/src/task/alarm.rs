//! Schedules a task's wake-ups and detects late ones.

use std::time::{Duration, Instant};

use crate::liveness::OwnStallDetector;

/// The minimum sleep, so that a wrong deadline cannot cause a busy loop.
const SLEEP_MIN: Duration = Duration::from_millis(1);

/// The next deadline of a task.
#[derive(Debug)]
pub(super) struct Alarm {
    /// Notices a wake-up that comes much later than planned, as after this process was frozen.
    monitor: OwnStallDetector,
    /// The time of the last full pass over the task's state (`Downloader::advance`).
    last_pass: Instant,
    /// The cached deadline, or `None` if it must be recomputed.
    deadline: Option<Instant>,
}

impl Alarm {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            monitor: OwnStallDetector::default(),
            last_pass: now,
            deadline: None,
        }
    }

    /// Records a full pass over the task's state.
    pub(super) fn record_advance(&mut self, now: Instant) {
        self.monitor.record_wake(now);
        self.last_pass = now;
        self.deadline = None;
    }

    /// Invalidates the cached deadline.
    pub(super) fn invalidate_deadline(&mut self) {
        self.deadline = None;
    }

    /// Lowers the cached deadline, if there is one, to `at` if that is earlier.
    pub(super) fn wake_by(&mut self, at: Instant) {
        self.deadline = self.deadline.map(|deadline| deadline.min(at));
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Sets the deadline and returns the wake-up time.
    pub(super) fn set(&mut self, deadline: Instant) -> Instant {
        self.deadline = Some(deadline);
        // Measure from the last pass, not from now. Otherwise repeated polls would postpone an
        // expired deadline forever.
        let wake = deadline.max(self.last_pass + SLEEP_MIN);
        self.monitor.expect_wake_by(wake);
        wake
    }

    /// The end of the grace period after a late wake-up, during which a silent peer does not count
    /// as failed.
    pub(super) fn stall_grace_end(&self, now: Instant) -> Option<Instant> {
        self.monitor.stall_grace_end(now)
    }
}
