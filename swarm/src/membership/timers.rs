//! The timers of foca, the library that implements SWIM, in the order that foca requires: by
//! deadline, then by kind. Even if the caller polls late, the timer that starts a member's indirect
//! probe thus fires before the timer that ends the probe period.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::{Duration, Instant};

use foca::Timer;

use super::identity::SwimIdentity;
use super::limits::MEMBERS_MAX;

/// Once the queue has this many timers of any kind, new timers for removing dead members are
/// dropped. A dead member without a timer is remembered until it is evicted to make room, which
/// happens only once the list of members has reached `MEMBERS_MAX`.
const QUEUE_LENGTH_MAX_FOR_REMOVALS: usize = 4 * MEMBERS_MAX;

/// A queue of timers: a few per probe period, one per member that is suspected to be dead, and one
/// per dead member, for its removal.
#[derive(Default)]
pub(super) struct Timers {
    /// Each timer with its deadline and its sequence number.
    heap: BinaryHeap<Reverse<(Instant, Timer<SwimIdentity>, u64)>>,
    /// Sequence numbers keep equal timers in insertion order.
    last_sequence_number: u64,
    /// The timer of periodic gossip. It is apart, because it need not wake a member without news.
    gossip: Option<(Instant, Timer<SwimIdentity>)>,
}

impl Timers {
    pub(super) fn push(&mut self, deadline: Instant, timer: Timer<SwimIdentity>) {
        if matches!(timer, Timer::PeriodicGossip(_)) {
            self.gossip = Some((deadline, timer));
            return;
        }
        if matches!(timer, Timer::RemoveDown(_)) && self.heap.len() >= QUEUE_LENGTH_MAX_FOR_REMOVALS
        {
            return;
        }
        self.last_sequence_number += 1;
        self.heap
            .push(Reverse((deadline, timer, self.last_sequence_number)));
    }

    /// Removes and returns the next timer, if it is due.
    pub(super) fn pop_due(&mut self, now: Instant) -> Option<Timer<SwimIdentity>> {
        if self.next_deadline()? > now {
            return None;
        }
        self.heap.pop().map(|Reverse((_, timer, _))| timer)
    }

    /// Removes and returns the timer of periodic gossip, if it is due.
    pub(super) fn pop_due_gossip(&mut self, now: Instant) -> Option<Timer<SwimIdentity>> {
        let due = self.gossip.take_if(|(deadline, _)| *deadline <= now);
        due.map(|(_, timer)| timer)
    }

    pub(super) fn gossip_deadline(&self) -> Option<Instant> {
        self.gossip.as_ref().map(|(deadline, _)| *deadline)
    }

    pub(super) fn postpone_all(&mut self, delay: Duration) {
        let timers = std::mem::take(&mut self.heap).into_iter();
        let postpone =
            |Reverse((deadline, timer, number))| Reverse((deadline + delay, timer, number));
        self.heap = timers.map(postpone).collect();
    }

    /// The earliest deadline, apart from that of gossip.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.heap.peek().map(|Reverse((deadline, ..))| *deadline)
    }
}
