//! The timers of foca, the library that implements SWIM, in the order that foca requires: by
//! deadline, then by kind. The timer for a member's indirect probe thus fires before the end of
//! that probe period, even if the caller polls late.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Instant;

use foca::Timer;

use super::identity::SwimIdentity;
use super::limits::MEMBERS_MAX;

/// Queue length from which new timers for removing dead members are dropped. Such a member is then
/// remembered until newcomers need the space.
const REMOVAL_TIMERS_LIMIT: usize = 4 * MEMBERS_MAX;

/// A queue of timers: a few per probe period, one per member that is suspected to be dead, and one
/// per death.
#[derive(Default)]
pub(super) struct Timers {
    heap: BinaryHeap<Reverse<(Instant, Timer<SwimIdentity>, u64)>>,
    /// A sequence number that keeps equal timers in insertion order.
    pushed: u64,
}

impl Timers {
    pub(super) fn push(&mut self, at: Instant, timer: Timer<SwimIdentity>) {
        if matches!(timer, Timer::RemoveDown(_)) && self.heap.len() >= REMOVAL_TIMERS_LIMIT {
            return;
        }
        self.pushed += 1;
        self.heap.push(Reverse((at, timer, self.pushed)));
    }

    /// The next timer that is due.
    pub(super) fn pop_due(&mut self, now: Instant) -> Option<Timer<SwimIdentity>> {
        if self.next_deadline()? > now {
            return None;
        }
        self.heap.pop().map(|Reverse((_, timer, _))| timer)
    }

    /// The earliest deadline.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.heap.peek().map(|Reverse((at, ..))| *at)
    }
}
