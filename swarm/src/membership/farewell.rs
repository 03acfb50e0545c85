//! Schedules a departing member's announcements. They are repeated because datagrams get lost.

use std::time::{Duration, Instant};

/// The number of announcements. Each goes to five members.
const TIMES: u32 = 3;
/// The interval between announcements.
const INTERVAL: Duration = Duration::from_millis(100);

/// The remaining announcements.
#[derive(Debug, Default)]
pub(super) struct Farewell {
    due: Option<Instant>,
    /// `None` until the member starts leaving.
    left: Option<u32>,
}

impl Farewell {
    /// Records the first announcement.
    pub(super) fn begin(&mut self, now: Instant) {
        (self.due, self.left) = (Some(now + INTERVAL), Some(TIMES - 1));
    }

    /// Whether this member is leaving, or has left.
    pub(super) fn has_begun(&self) -> bool {
        self.left.is_some()
    }

    pub(super) fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Returns whether an announcement is due, and schedules the next one if so.
    pub(super) fn poll(&mut self, now: Instant) -> bool {
        if self.due.is_none_or(|due| now < due) {
            return false;
        }
        let left = self.left.unwrap_or(0).checked_sub(1);
        self.due = left.map(|_| now + INTERVAL);
        self.left = Some(left.unwrap_or(0));
        left.is_some()
    }
}
