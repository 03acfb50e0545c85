//! Tracks unresponsive members, signs of life, and stalls of this node.
//!
//! A *sign of life* is any packet from a member. A member's *packet count* is the number of packets
//! that this node has received from it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use darter_tracker::NodeId;

use crate::times;

/// The members that recently failed to answer a call. This node *skips* them when it chooses a
/// task's homes. Bounded by the cluster size.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SilentMembers {
    members: BTreeMap<NodeId, SilentMember>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct SilentMember {
    /// Until when the member is skipped.
    until: Instant,
    /// The member's packet count at the time of the call. `None` means that the member has sent
    /// packets since, but no answer. Further packets then do not end the skipping.
    packet_count: Option<u64>,
}

impl SilentMembers {
    /// Records that `member` did not answer a call. `packet_count` is its packet count at the time
    /// of the call, if no packet has arrived since. One more packet then shows that it was slow
    /// rather than dead. In any case, the skipping ends after `times::STALE`, or when the member
    /// answers a call.
    pub fn record_silence(&mut self, member: NodeId, packet_count: Option<u64>, now: Instant) {
        self.members.retain(|_, silent| now < silent.until);
        self.members.insert(
            member,
            SilentMember {
                until: now + times::STALE,
                packet_count,
            },
        );
    }

    /// Records that `member` answered a call.
    pub fn record_response(&mut self, member: NodeId) {
        self.members.remove(&member);
    }

    /// Whether `member` should be skipped. `packet_count` returns a member's packet count.
    #[must_use]
    pub fn is_silent(
        &self,
        member: NodeId,
        packet_count: impl Fn(NodeId) -> u64,
        now: Instant,
    ) -> bool {
        self.members.get(&member).is_some_and(|silent| {
            now < silent.until
                && silent
                    .packet_count
                    .is_none_or(|before| packet_count(member) == before)
        })
    }
}

/// Detects signs of life from packet counts. Acknowledgements count too.
#[derive(Debug, Default)]
pub struct PacketCounts {
    /// The packet count of each member at the previous `poll_active_members`.
    packet_count: BTreeMap<NodeId, u64>,
}

impl PacketCounts {
    /// Returns the `members` that have sent packets since this method last ran, provided that they
    /// were among its `members` then too. `packet_count` returns a member's packet count.
    pub fn poll_active_members(
        &mut self,
        members: impl IntoIterator<Item = NodeId>,
        packet_count: impl Fn(NodeId) -> u64,
    ) -> Vec<NodeId> {
        let counts = members
            .into_iter()
            .map(|member| (member, packet_count(member)))
            .collect();
        let before = std::mem::replace(&mut self.packet_count, counts);
        let increased = |(member, packets): &(&NodeId, &u64)| {
            before.get(*member).is_some_and(|before| *packets > before)
        };
        self.packet_count
            .iter()
            .filter(increased)
            .map(|(member, _)| *member)
            .collect()
    }
}

/// Detects stalls of this node (frozen, paused or starved of CPU). A peer's silence during a stall
/// is not a failure.
#[derive(Clone, Debug, Default)]
pub struct OwnStallDetector {
    /// The next planned wake-up.
    due: Option<Instant>,
    /// The end of the grace period after a late wake-up.
    grace_until: Option<Instant>,
    /// Until when a stall of at least `times::GONE` counts as recent.
    stalled_until: Option<Instant>,
}

impl OwnStallDetector {
    /// Records activity. The first event after a stall reveals it by being late.
    pub fn record_wake(&mut self, now: Instant) {
        let late = self
            .due
            .take()
            .map_or(Duration::ZERO, |due| now.saturating_duration_since(due));
        if late >= times::GONE {
            // Peers have given up on this node in the meantime, and its connections are dead. Until
            // it reconnects, it knows no holder of the pieces that its readers need.
            self.stalled_until = Some(now + times::GONE);
        }
        // Any delay of more than one tick is a stall. The grace period gives peers their whole
        // timeout (`times::SILENCE`) again.
        if late > times::PULSE {
            self.grace_until = self
                .grace_until
                .max(Some(now + times::SILENCE))
                .max(self.stalled_until);
        }
    }

    /// Records that this node will wake by `until` at the latest.
    pub fn expect_wake_by(&mut self, until: Instant) {
        self.due = Some(until);
    }

    /// The end of the current grace period, during which a silent peer does not count as failed.
    #[must_use]
    pub fn stall_grace_end(&self, now: Instant) -> Option<Instant> {
        self.grace_until.filter(|until| now < *until)
    }

    /// Whether this node has just stalled for so long that its peers have given up on it.
    #[must_use]
    pub fn has_just_stalled(&self, now: Instant) -> bool {
        self.stalled_until.is_some_and(|until| now < until)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "tests need a starting instant")]

    use super::*;

    #[test]
    fn a_silent_member_is_skipped_until_a_packet_or_expiry() {
        let member = NodeId::from_bytes([1; 16]);
        let now = Instant::now();
        let mut silence = SilentMembers::default();
        let has = |silence: &SilentMembers, packet_count, now| {
            silence.is_silent(member, |_| packet_count, now)
        };
        assert!(!has(&silence, 0, now));
        silence.record_silence(member, Some(7), now);
        assert!(
            has(&silence, 7, now) && !has(&silence, 8, now),
            "it was late"
        );
        assert!(!has(&silence, 7, now + times::STALE));
        silence.record_silence(member, None, now);
        assert!(has(&silence, 8, now), "its packets were no answer");
        silence.record_response(member);
        assert!(!has(&silence, 8, now));
    }

    #[test]
    fn packets_count_as_signs_of_life() {
        let [one, other] = [1, 2].map(|byte| NodeId::from_bytes([byte; 16]));
        let mut packets = PacketCounts::default();
        let packet_count = |count: u64| move |node| if node == one { count } else { 5 };
        assert_eq!(
            packets.poll_active_members([one, other], packet_count(1)),
            [],
            "nothing is known yet"
        );
        assert_eq!(
            packets.poll_active_members([one, other], packet_count(2)),
            [one]
        );
        assert_eq!(packets.poll_active_members([other], packet_count(3)), []);
        assert_eq!(
            packets.poll_active_members([one], packet_count(4)),
            [],
            "it was not looked at meanwhile"
        );
    }

    #[test]
    fn a_stall_starts_a_grace_period() {
        let mut now = Instant::now();
        let mut awake = OwnStallDetector::default();
        let mut step = |awake: &mut OwnStallDetector, late| {
            now += Duration::from_millis(100) + late;
            awake.record_wake(now);
            awake.expect_wake_by(now + Duration::from_millis(100));
            (
                awake.stall_grace_end(now).map(|until| until - now),
                awake.has_just_stalled(now),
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
