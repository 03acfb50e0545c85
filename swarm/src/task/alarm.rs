//! Schedules the wake-ups of a task's `Downloader`, and detects late ones.

use std::time::{Duration, Instant};

use crate::liveness::OwnStallDetector;

/// The minimum sleep, so that a wrong deadline cannot cause a busy loop.
const SLEEP_MIN: Duration = Duration::from_millis(1);

/// The next deadline of a task.
#[derive(Debug)]
pub(super) struct Alarm {
    /// Notices a wake-up that comes more than `times::PULSE` late, as after this process was
    /// frozen.
    stall_detector: OwnStallDetector,
    /// When `Downloader::do_due_work` last ran.
    last_work_at: Instant,
    /// The cached deadline, or `None` if it must be recomputed.
    deadline: Option<Instant>,
}

impl Alarm {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            stall_detector: OwnStallDetector::default(),
            last_work_at: now,
            deadline: None,
        }
    }

    /// Records a call of `Downloader::do_due_work`.
    pub(super) fn record_work(&mut self, now: Instant) {
        self.stall_detector.record_wake(now);
        self.last_work_at = now;
        self.deadline = None;
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Caches the deadline, and returns the wake-up time, which may be later because of
    /// `SLEEP_MIN`.
    pub(super) fn set(&mut self, deadline: Instant) -> Instant {
        self.deadline = Some(deadline);
        // `SLEEP_MIN` counts from `last_work_at`, not from now. `Downloader::poll_timeout` calls
        // this function each time, so frequent calls would otherwise postpone an expired deadline
        // forever.
        let wake_at = deadline.max(self.last_work_at + SLEEP_MIN);
        self.stall_detector.expect_wake_by(wake_at);
        wake_at
    }

    /// The end of the grace period after a late wake-up, during which a silent peer does not count
    /// as failed.
    pub(super) fn late_wake_up_grace_end(&self, now: Instant) -> Option<Instant> {
        self.stall_detector.stall_grace_end(now)
    }
}
