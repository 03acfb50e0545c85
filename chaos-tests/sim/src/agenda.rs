//! The event queue.
//!
//! Ten thousand nodes have a million pending events, most of them due within milliseconds. A single
//! heap would be bound by memory latency. The queue therefore keeps the current moment in a heap,
//! the next moments in a ring of lists, and the few later events in a second heap.

use std::collections::BinaryHeap;
use std::time::Duration;

use super::event::SimEvent;

/// Nanoseconds since the start of the run.
pub type Nanos = u64;

/// A millisecond.
pub const MILLISECOND: Nanos = 1_000_000;

/// A second.
pub const SECOND: Nanos = 1000 * MILLISECOND;

/// Converts a duration.
#[must_use]
pub const fn nanos(duration: Duration) -> Nanos {
    duration.as_nanos() as Nanos
}

/// A moment is 2^15 ns, or 33 us. It holds a few hundred events with ten thousand nodes.
const MOMENT_BITS: u32 = 15;

/// The moments in the ring, 134 ms in total. This covers transfers, messages and pulses.
const RING: u64 = 4096;

/// The pending events. Events with the same time are returned in insertion order.
pub struct Agenda {
    present: BinaryHeap<AgendaEntry>,
    /// The index of the current moment.
    moment: u64,
    ring: Vec<Vec<AgendaEntry>>,
    in_ring: usize,
    far: BinaryHeap<AgendaEntry>,
    made: u64,
}

struct AgendaEntry {
    at: Nanos,
    number: u64,
    event: SimEvent,
}

impl Default for Agenda {
    fn default() -> Self {
        Self {
            present: BinaryHeap::new(),
            moment: 0,
            ring: (0..RING).map(|_| Vec::new()).collect(),
            in_ring: 0,
            far: BinaryHeap::new(),
            made: 0,
        }
    }
}

impl Agenda {
    /// Schedules an event.
    pub fn put(&mut self, at: Nanos, event: SimEvent) {
        self.made += 1;
        let entry = AgendaEntry {
            at,
            number: self.made,
            event,
        };
        let moment = at >> MOMENT_BITS;
        if moment <= self.moment {
            self.present.push(entry);
        } else if moment < self.moment + RING {
            self.ring[(moment % RING) as usize].push(entry);
            self.in_ring += 1;
        } else {
            self.far.push(entry);
        }
    }

    /// Removes and returns the next event.
    pub fn take(&mut self) -> Option<(Nanos, SimEvent)> {
        while self.present.is_empty() {
            let far = self.far.peek().map(|entry| entry.at >> MOMENT_BITS);
            self.moment = if self.in_ring > 0 {
                self.moment + 1
            } else {
                far?
            };
            let slot = &mut self.ring[(self.moment % RING) as usize];
            self.in_ring -= slot.len();
            self.present.extend(slot.drain(..));
            while self
                .far
                .peek()
                .is_some_and(|entry| entry.at >> MOMENT_BITS <= self.moment)
            {
                self.present.extend(self.far.pop());
            }
        }
        self.present.pop().map(|entry| (entry.at, entry.event))
    }

    /// Returns the number of events scheduled so far.
    #[must_use]
    pub fn made(&self) -> u64 {
        self.made
    }
}

impl Ord for AgendaEntry {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        // Reversed, because `BinaryHeap` is a max-heap.
        (other.at, other.number).cmp(&(self.at, self.number))
    }
}

impl PartialOrd for AgendaEntry {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for AgendaEntry {
    fn eq(&self, other: &Self) -> bool {
        self.number == other.number
    }
}

impl Eq for AgendaEntry {}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    #[test]
    fn events_come_in_their_order_however_far_they_are() {
        let mut agenda = Agenda::default();
        let mut rng = StdRng::seed_from_u64(3);
        let mut now = 0;
        let mut put = 0;
        let mut taken = 0;
        let mut at_same_time = Vec::new();
        for step in 0..20_000u32 {
            for _ in 0..rng.random_range(0..if step < 10_000 { 4 } else { 2 }) {
                let delay = [
                    0,
                    7,
                    500_000,
                    100 * MILLISECOND,
                    134 * MILLISECOND,
                    3 * SECOND,
                    90 * SECOND,
                ];
                agenda.put(
                    now + delay[rng.random_range(0..delay.len())],
                    SimEvent::Join(put),
                );
                put += 1;
            }
            let Some((at, SimEvent::Join(number))) = agenda.take() else {
                continue;
            };
            assert!(at >= now, "{at} after {now}");
            if at > now {
                at_same_time.clear();
            }
            assert!(
                at_same_time.last().is_none_or(|before| *before < number),
                "{number} before {at_same_time:?}"
            );
            at_same_time.push(number);
            (now, taken) = (at, taken + 1);
        }
        while agenda.take().is_some() {
            taken += 1;
        }
        assert_eq!(taken, put);
    }
}
