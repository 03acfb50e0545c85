//! Schedules the messages in which a member announces that it leaves the cluster. They are repeated
//! because datagrams get lost.

use std::time::{Duration, Instant};

/// The number of announcements. Each goes to five members.
const ANNOUNCEMENTS: u32 = 3;
/// The interval between announcements.
const INTERVAL: Duration = Duration::from_millis(100);

/// The remaining announcements.
#[derive(Debug, Default)]
pub(super) struct Departure {
    due: Option<Instant>,
    /// `None` until the member starts leaving.
    remaining: Option<u32>,
}

impl Departure {
    /// Records the first announcement.
    pub(super) fn begin(&mut self, now: Instant) {
        self.due = Some(now + INTERVAL);
        self.remaining = Some(ANNOUNCEMENTS - 1);
    }

    /// Whether this member is leaving, or has left.
    pub(super) fn is_leaving(&self) -> bool {
        self.remaining.is_some()
    }

    pub(super) fn next_announcement_at(&self) -> Option<Instant> {
        self.due
    }

    /// Returns whether an announcement is due, and schedules the next one if so.
    pub(super) fn take_due_announcement(&mut self, now: Instant) -> bool {
        if self.due.is_none_or(|due| now < due) {
            return false;
        }
        let remaining = self.remaining.unwrap_or(0);
        if remaining == 0 {
            self.due = None;
            self.remaining = Some(0);
            return false;
        }
        self.due = Some(now + INTERVAL);
        self.remaining = Some(remaining - 1);
        true
    }
}
