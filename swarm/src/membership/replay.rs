//! The replay window for the gossip datagrams of one *salt*. A salt is a random value that a sender
//! generates each time it starts, and puts in each datagram ([`super::seal`]).
//!
//! Each datagram carries a counter. A counter is accepted once, and only while it is less than
//! [`WINDOW_SIZE`] below the highest one seen.

/// The number of counters in the window, which bounds how far datagrams may be reordered. Older
/// counters are rejected because they may be replays.
pub const WINDOW_SIZE: u64 = 1024;

/// The number of 64-bit words in the window's bitmap.
const WORDS: usize = (WINDOW_SIZE / 64) as usize;

/// The counters seen under one salt.
#[derive(Debug, Clone)]
pub struct ReplayWindow {
    highest_counter: u64,
    /// One bit per counter of the window, at the counter modulo [`WINDOW_SIZE`].
    seen: [u64; WORDS],
}

impl ReplayWindow {
    /// Creates a window in which only `highest_counter` has been seen.
    #[must_use]
    pub fn starting_at(highest_counter: u64) -> Self {
        let mut window = Self {
            highest_counter,
            seen: [0; WORDS],
        };
        window.mark_seen(highest_counter);
        window
    }

    /// From now on, refuses every counter up to the one that is now the highest.
    pub fn refuse_earlier_counters(&mut self) {
        self.seen = [u64::MAX; WORDS];
    }

    /// Whether `counter` may still be accepted. This changes nothing, so it may be called before a
    /// datagram is authenticated. A forged datagram must not move the window.
    #[must_use]
    pub fn is_fresh(&self, counter: u64) -> bool {
        if counter > self.highest_counter {
            return true;
        }
        self.highest_counter - counter < WINDOW_SIZE && !self.is_seen(counter)
    }

    /// Marks `counter` as seen and returns whether it was fresh. Call this only for authenticated
    /// datagrams.
    pub fn accept_if_fresh(&mut self, counter: u64) -> bool {
        if !self.is_fresh(counter) {
            return false;
        }
        if counter > self.highest_counter {
            if counter - self.highest_counter >= WINDOW_SIZE {
                self.seen = [0; WORDS];
            } else {
                for skipped in self.highest_counter + 1..counter {
                    self.mark_unseen(skipped);
                }
            }
            self.highest_counter = counter;
        }
        self.mark_seen(counter);
        true
    }

    fn is_seen(&self, counter: u64) -> bool {
        self.seen[word_index(counter)] & bit_mask(counter) != 0
    }

    fn mark_seen(&mut self, counter: u64) {
        self.seen[word_index(counter)] |= bit_mask(counter);
    }

    fn mark_unseen(&mut self, counter: u64) {
        self.seen[word_index(counter)] &= !bit_mask(counter);
    }
}

fn word_index(counter: u64) -> usize {
    (counter % WINDOW_SIZE / 64) as usize
}

fn bit_mask(counter: u64) -> u64 {
    1 << (counter % 64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    #[test]
    fn the_window_ends_at_its_size_below_the_highest_counter() {
        let mut window = ReplayWindow::starting_at(5000);
        assert!(!window.is_fresh(5000));
        assert!(window.is_fresh(5000 - WINDOW_SIZE + 1));
        assert!(!window.is_fresh(5000 - WINDOW_SIZE));
        assert!(window.accept_if_fresh(u64::MAX));
        assert!(!window.accept_if_fresh(u64::MAX));
        assert!(window.accept_if_fresh(u64::MAX - WINDOW_SIZE + 1));
        assert!(!window.accept_if_fresh(5001));
    }

    proptest! {
        #[test]
        fn accepts_each_counter_once_and_none_below_the_window(
            steps in prop::collection::vec((0..3u8, 0..2500u64), 1..400),
        ) {
            let mut window = ReplayWindow::starting_at(3000);
            let mut seen = BTreeSet::from([3000]);
            let mut highest_counter = 3000u64;
            for (step_kind, distance) in steps {
                // A step goes slightly ahead, back, or far ahead.
                let counter = match step_kind {
                    0 => highest_counter + distance % 5,
                    1 => highest_counter.saturating_sub(distance),
                    _ => highest_counter + distance,
                };
                let should_be_fresh = !seen.contains(&counter)
                    && (counter > highest_counter || highest_counter - counter < WINDOW_SIZE);
                prop_assert_eq!(window.is_fresh(counter), should_be_fresh);
                prop_assert_eq!(window.accept_if_fresh(counter), should_be_fresh);
                seen.insert(counter);
                highest_counter = highest_counter.max(counter);
            }
        }
    }
}
