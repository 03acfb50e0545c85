//! Who answers this node, who is alive, and whether this node stood still itself.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use darter_tracker::NodeId;

use crate::times;

/// The members that did not answer a call lately, no more than there are members.
#[derive(Debug, Default)]
pub struct Silence {
    members: BTreeMap<NodeId, Silent>,
}

#[derive(Debug)]
struct Silent {
    until: Instant,
    /// Packets that had come from it, if none came in answer to the call.
    received: Option<u64>,
}

impl Silence {
    /// `member` did not answer a call. `received` is the number of packets that had come from it when it was called, if none has come
    /// since: one more shows that it was late and not dead.
    pub fn begin(&mut self, member: NodeId, received: Option<u64>, now: Instant) {
        self.members.retain(|_, silent| now < silent.until);
        self.members.insert(
            member,
            Silent {
                until: now + times::STALE,
                received,
            },
        );
    }

    /// `member` has answered a call.
    pub fn end(&mut self, member: NodeId) {
        self.members.remove(&member);
    }

    /// Whether `member` is to be left out. `received` counts the packets that have come from a member.
    #[must_use]
    pub fn has(&self, member: NodeId, received: impl Fn(NodeId) -> u64, now: Instant) -> bool {
        self.members.get(&member).is_some_and(|silent| {
            now < silent.until
                && silent
                    .received
                    .is_none_or(|before| received(member) == before)
        })
    }
}

/// Who is alive: packets come from it, if only acknowledgements.
#[derive(Debug, Default)]
pub struct Packets {
    /// How many had come from each member that was asked about last.
    received: BTreeMap<NodeId, u64>,
}

impl Packets {
    /// Those of `members` from which something has come since the last call, if they were among them then. `received` counts the
    /// packets that have come from a member.
    pub fn since(
        &mut self,
        members: impl IntoIterator<Item = NodeId>,
        received: impl Fn(NodeId) -> u64,
    ) -> Vec<NodeId> {
        let now = members
            .into_iter()
            .map(|member| (member, received(member)))
            .collect();
        let before = std::mem::replace(&mut self.received, now);
        let more = |(member, packets): &(&NodeId, &u64)| {
            before.get(*member).is_some_and(|before| *packets > before)
        };
        self.received
            .iter()
            .filter(more)
            .map(|(member, _)| *member)
            .collect()
    }
}

/// Whether this node was awake. While it was held up (frozen, paused, starved of CPU) nobody who kept silent has failed.
#[derive(Clone, Debug, Default)]
pub struct Awake {
    /// When this node wants to wake up next.
    due: Option<Instant>,
    grace_until: Option<Instant>,
    stalled_until: Option<Instant>,
}

impl Awake {
    /// This node does something: whatever is the first thing to happen after it was held up shows it.
    pub fn wake(&mut self, now: Instant) {
        let late = self
            .due
            .take()
            .map_or(Duration::ZERO, |due| now.saturating_duration_since(due));
        if late >= times::GONE {
            // The others have turned away from it meanwhile, and its connections are dead. Until it has met them again it knows of nobody
            // who has what its readers wait for.
            self.stalled_until = Some(now + times::GONE);
        }
        if late > times::PULSE {
            self.grace_until = self
                .grace_until
                .max(Some(now + times::SILENCE))
                .max(self.stalled_until);
        }
    }

    /// This node will do something by `until` at the latest.
    pub fn sleep(&mut self, until: Instant) {
        self.due = Some(until);
    }

    /// Until when the silence of others is not judged, if that is not over.
    #[must_use]
    pub fn grace(&self, now: Instant) -> Option<Instant> {
        self.grace_until.filter(|until| now < *until)
    }

    /// Whether this node stood still a moment ago.
    #[must_use]
    pub fn stood_still(&self, now: Instant) -> bool {
        self.stalled_until.is_some_and(|until| now < until)
    }
}

#[cfg(test)]
mod tests {
    #![allow(
        clippy::disallowed_methods,
        reason = "a test needs some instant to start at"
    )]

    use super::*;

    #[test]
    fn who_did_not_answer_is_left_out_until_it_gives_a_sign_of_life_or_for_a_while() {
        let (member, now) = (NodeId::from_bytes([1; 16]), Instant::now());
        let mut silence = Silence::default();
        let has = |silence: &Silence, received, now| silence.has(member, |_| received, now);
        assert!(!has(&silence, 0, now));
        silence.begin(member, Some(7), now);
        assert!(
            has(&silence, 7, now) && !has(&silence, 8, now),
            "it was late"
        );
        assert!(!has(&silence, 7, now + times::STALE));
        silence.begin(member, None, now);
        assert!(has(&silence, 8, now), "its packets were no answer");
        silence.end(member);
        assert!(!has(&silence, 8, now));
    }

    #[test]
    fn who_sends_packets_is_alive() {
        let [one, other] = [1, 2].map(|byte| NodeId::from_bytes([byte; 16]));
        let mut packets = Packets::default();
        let received = |count: u64| move |node| if node == one { count } else { 5 };
        assert_eq!(
            packets.since([one, other], received(1)),
            [],
            "nothing is known yet"
        );
        assert_eq!(packets.since([one, other], received(2)), [one]);
        assert_eq!(packets.since([other], received(3)), []);
        assert_eq!(
            packets.since([one], received(4)),
            [],
            "it was not looked at meanwhile"
        );
    }

    #[test]
    fn a_node_that_stood_still_judges_nobody_for_a_while() {
        let mut now = Instant::now();
        let mut awake = Awake::default();
        let mut step = |awake: &mut Awake, late| {
            now += Duration::from_millis(100) + late;
            awake.wake(now);
            awake.sleep(now + Duration::from_millis(100));
            (
                awake.grace(now).map(|until| until - now),
                awake.stood_still(now),
            )
        };
        for _ in 0..100 {
            assert_eq!(step(&mut awake, Duration::ZERO), (None, false));
        }
        assert_eq!(
            step(&mut awake, times::PULSE * 2),
            (Some(times::SILENCE), false)
        );
        assert_eq!(step(&mut awake, times::GONE), (Some(times::GONE), true));
        for _ in 1..20 {
            assert!(step(&mut awake, Duration::ZERO).1);
        }
        assert_eq!(step(&mut awake, Duration::ZERO), (None, false));
    }
}
