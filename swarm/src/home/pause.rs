//! Registry backoffs that a task's members report to their home (429 or 503 with `Retry-After`).
//!
//! One fetcher sees the response, and no member should contact the registry until the pause ends.
//! But a member can lie, and a false pause stalls the pull. One member's report therefore counts
//! for [`times::STALE`] and two members' for [`times::MEMORY`], once per [`times::WORK_MAX`].
//! Reports from three members count in full, up to [`times::PAUSE_MAX`]. If a pause ends too early,
//! other members get the same response and add their reports.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use darter_tracker::{NodeId, Pause, RegistryTag};

use crate::times;

/// Limits on registries per task and on reports per registry. At a limit, new reports are ignored
/// until old ones expire.
const REGISTRIES_MAX: usize = 8;
const WORDS_MAX: usize = 64;

/// The pauses reported for one task.
#[derive(Debug, Default)]
pub struct Pauses {
    registries: BTreeMap<RegistryTag, BTreeMap<NodeId, PauseReport>>,
    working: BTreeMap<NodeId, PendingResponse>,
}

/// A registry that has accepted a member's request for the blob but has not started to respond.
#[derive(Clone, Copy, Debug)]
struct PendingResponse {
    registry: RegistryTag,
    /// When the member first reported it.
    since: Instant,
    until: Instant,
}

#[derive(Clone, Copy, Debug)]
struct PauseReport {
    /// When the member first reported the pause within the last [`times::WORK_MAX`].
    first: Instant,
    /// The end of the pause according to this member.
    until: Instant,
}

/// How long reports from one, two and three members are trusted. The last value is in effect
/// unlimited.
const BELIEVED: [Duration; 3] = [times::STALE, times::MEMORY, times::WORK_MAX];

impl PauseReport {
    /// Returns the end of the pause that `words` jointly support.
    fn agree<'a>(words: impl Iterator<Item = &'a Self> + Clone) -> Option<Instant> {
        let together = |(others, longest): (usize, Duration)| {
            let mut until: Vec<Instant> = words
                .clone()
                .map(|word| word.until.min(word.first + longest))
                .collect();
            until.sort_unstable();
            until.into_iter().rev().nth(others)
        };
        BELIEVED.into_iter().enumerate().filter_map(together).max()
    }
}

impl Pauses {
    /// Records a fetcher's report that its registry has asked for a backoff.
    pub fn told(&mut self, from: NodeId, pause: Pause, now: Instant) {
        for words in self.registries.values_mut() {
            words.retain(|_, word| now < word.until || now < word.first + times::WORK_MAX);
        }
        self.registries.retain(|_, words| !words.is_empty());
        if !self.registries.contains_key(&pause.registry) && self.registries.len() >= REGISTRIES_MAX
        {
            return;
        }
        let words = self.registries.entry(pause.registry).or_default();
        if !words.contains_key(&from) && words.len() >= WORDS_MAX {
            return;
        }
        let until = now + pause.left.min(times::PAUSE_MAX);
        let word = words
            .entry(from)
            .or_insert(PauseReport { first: now, until });
        let first = if now < word.first + times::WORK_MAX {
            word.first
        } else {
            now
        };
        *word = PauseReport { first, until };
    }

    /// Records that a fetcher's registry is still preparing its response, so other members should
    /// not trigger the same work. A member can hold them off for at most [`times::WORK_MAX`].
    pub fn works(&mut self, from: NodeId, pause: Pause, now: Instant) {
        if !self.working.contains_key(&from) && self.working.len() >= WORDS_MAX {
            return;
        }
        let until = now + pause.left.min(times::STALE);
        let work = self.working.entry(from).or_insert(PendingResponse {
            registry: pause.registry,
            since: now,
            until,
        });
        (work.registry, work.until) = (pause.registry, until.min(work.since + times::WORK_MAX));
    }

    /// Records that a member's registry has started to respond, or that the member has stopped
    /// fetching.
    pub fn answers(&mut self, from: NodeId) {
        if let Some(work) = self.working.get_mut(&from) {
            work.until = work.since;
        }
    }

    /// Returns the remaining pause of `registry`, or of any registry if it is `None`.
    #[must_use]
    pub fn left(&self, registry: Option<RegistryTag>, now: Instant) -> Option<Pause> {
        let meant = self
            .registries
            .iter()
            .filter(|(known, _)| registry.is_none_or(|registry| registry == **known));
        let pauses = meant.filter_map(|(registry, words)| {
            let left = PauseReport::agree(words.values())?
                .checked_duration_since(now)
                .filter(|left| !left.is_zero())?;
            Some(Pause {
                registry: *registry,
                left,
            })
        });
        let working = self
            .working
            .values()
            .filter(|work| registry.is_none_or(|registry| registry == work.registry));
        let working = working.filter(|work| work.until > now);
        let working = working.map(|work| Pause {
            registry: work.registry,
            left: work.until - now,
        });
        pauses.chain(working).max_by_key(|pause| pause.left)
    }
}

#[cfg(test)]
// A simulation needs a starting instant. Its own clock takes over from there.
#[allow(clippy::disallowed_methods, clippy::unwrap_used)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn node(byte: u8) -> NodeId {
        NodeId::from_bytes([byte; 16])
    }

    fn pause(seconds: u32) -> Pause {
        Pause {
            registry: RegistryTag(1),
            left: SECOND * seconds,
        }
    }

    fn left(pauses: &Pauses, now: Instant) -> Duration {
        pauses
            .left(Some(RegistryTag(1)), now)
            .map_or(Duration::ZERO, |pause| pause.left)
    }

    #[test]
    fn a_short_pause_is_believed_of_one_and_ends() {
        let (mut pauses, now) = (Pauses::default(), Instant::now());
        pauses.told(node(1), pause(3), now);
        assert_eq!(left(&pauses, now), SECOND * 3);
        assert_eq!(
            pauses.left(None, now),
            Some(pause(3)),
            "the pause also applies to an unknown registry"
        );
        assert_eq!(
            pauses.left(Some(RegistryTag(2)), now),
            None,
            "another registry is unaffected"
        );
        assert_eq!(left(&pauses, now + SECOND * 3), Duration::ZERO);
    }

    /// The liars report a pause continuously.
    #[test]
    fn one_member_stops_a_task_for_ten_seconds_in_ten_minutes_and_two_for_thirty() {
        for (liars, most) in [(1, 10), (2, 30)] {
            let (mut pauses, start) = (Pauses::default(), Instant::now());
            let mut stopped = 0;
            for second in 0..1200 {
                let now = start + SECOND * second;
                (0..liars).for_each(|liar| pauses.told(node(liar), pause(u32::MAX), now));
                stopped += u32::from(!left(&pauses, now).is_zero());
            }
            assert_eq!(stopped, 2 * most, "{liars}");
        }
    }

    #[test]
    fn what_three_say_holds_as_long_as_all_say_and_no_longer_than_the_bound() {
        let (mut pauses, now) = (Pauses::default(), Instant::now());
        pauses.told(node(1), pause(60), now);
        pauses.told(node(2), pause(100), now);
        assert_eq!(left(&pauses, now), times::MEMORY);
        pauses.told(node(3), pause(80), now);
        assert_eq!(left(&pauses, now), SECOND * 60);
        (1..=3).for_each(|byte| pauses.told(node(byte), pause(100_000), now));
        assert_eq!(left(&pauses, now), times::PAUSE_MAX);
    }

    #[test]
    fn what_is_remembered_is_bounded() {
        let (mut pauses, now) = (Pauses::default(), Instant::now());
        for n in 0..=u8::MAX {
            pauses.told(node(n), pause(60), now);
            pauses.told(
                node(n),
                Pause {
                    registry: RegistryTag(n.into()),
                    left: SECOND,
                },
                now,
            );
        }
        assert_eq!(pauses.registries.len(), REGISTRIES_MAX);
        assert!(
            pauses
                .registries
                .values()
                .all(|words| words.len() <= WORDS_MAX)
        );
        pauses.told(
            node(1),
            Pause {
                registry: RegistryTag(999),
                left: SECOND,
            },
            now + times::WORK_MAX,
        );
        assert_eq!(pauses.registries.len(), 1, "old reports expire");
    }
}
