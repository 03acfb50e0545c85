//! When the owner of a task is to wake up, and whether it did so in time.

use std::time::{Duration, Instant};

use crate::liveness::Awake;

/// The shortest sleep, so that no mistake in a deadline becomes a busy loop.
const SLEEP_MIN: Duration = Duration::from_millis(1);

/// The next deadline of a task.
#[derive(Debug)]
pub(super) struct Alarm {
    awake: Awake,
    /// When everything was last looked at.
    looked: Instant,
    /// The next deadline, as far as it was worked out since something last changed.
    deadline: Option<Instant>,
}

impl Alarm {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            awake: Awake::default(),
            looked: now,
            deadline: None,
        }
    }

    /// Everything is looked at now.
    pub(super) fn look(&mut self, now: Instant) {
        self.awake.wake(now);
        (self.looked, self.deadline) = (now, None);
    }

    /// The deadline has to be worked out anew.
    pub(super) fn reset(&mut self) {
        self.deadline = None;
    }

    /// Something is to be looked at by `at`.
    pub(super) fn sooner(&mut self, at: Instant) {
        self.deadline = self.deadline.map(|deadline| deadline.min(at));
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Sets the deadline; returns when to wake up.
    pub(super) fn set(&mut self, deadline: Instant) -> Instant {
        self.deadline = Some(deadline);
        // Not from now on: asked again and again a deadline that has passed would never come.
        let wake = deadline.max(self.looked + SLEEP_MIN);
        self.awake.sleep(wake);
        wake
    }

    /// Until when the silence of others is not judged, as this node was late itself.
    pub(super) fn grace(&self, now: Instant) -> Option<Instant> {
        self.awake.grace(now)
    }
}
