//! Remembers the members that have not answered a call.

use std::collections::BTreeMap;
use std::time::Instant;

use darter_tracker::NodeId;

use crate::times;

/// The members that have failed to answer a call within the last `times::STALE`, whether they were
/// entirely silent or still sent other packets. This node *skips* them when it chooses a task's
/// homes. There is at most one entry for each member of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct UnresponsiveMembers {
    members: BTreeMap<NodeId, UnresponsiveMember>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct UnresponsiveMember {
    skipped_until: Instant,
    /// The member's packet count at the time of the unanswered call. `None` means that the member
    /// sent packets while the call was open, but no answer. Further packets then do not end the
    /// skipping.
    packet_count_at_call: Option<u64>,
}

impl UnresponsiveMembers {
    /// Records that `member` did not answer a call. `packet_count_at_call` is `None` if a packet
    /// has arrived from the member since the call. If it is `Some`, the member's next packet shows
    /// that it was slow rather than dead, and ends the skipping. In any case, the skipping ends
    /// after `times::STALE`, or when the member answers a call.
    pub(crate) fn record_unresponsive(
        &mut self,
        member: NodeId,
        packet_count_at_call: Option<u64>,
        now: Instant,
    ) {
        self.members.retain(|_, silent| now < silent.skipped_until);
        self.members.insert(
            member,
            UnresponsiveMember {
                skipped_until: now + times::STALE,
                packet_count_at_call,
            },
        );
    }

    /// Records that `member` answered a call.
    pub(crate) fn record_response(&mut self, member: NodeId) {
        self.members.remove(&member);
    }

    /// Whether `member` should be skipped.
    #[must_use]
    pub(crate) fn is_skipped(
        &self,
        member: NodeId,
        packet_count_of: impl Fn(NodeId) -> u64,
        now: Instant,
    ) -> bool {
        self.members.get(&member).is_some_and(|silent| {
            now < silent.skipped_until
                && silent
                    .packet_count_at_call
                    .is_none_or(|at_call| packet_count_of(member) == at_call)
        })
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
        let mut unresponsive_members = UnresponsiveMembers::default();
        let is_skipped = |unresponsive_members: &UnresponsiveMembers, packet_count, now| {
            unresponsive_members.is_skipped(member, |_| packet_count, now)
        };
        assert!(!is_skipped(&unresponsive_members, 0, now));
        unresponsive_members.record_unresponsive(member, Some(7), now);
        assert!(
            is_skipped(&unresponsive_members, 7, now) && !is_skipped(&unresponsive_members, 8, now),
            "a further packet shows that the member was only slow"
        );
        assert!(!is_skipped(&unresponsive_members, 7, now + times::STALE));
        unresponsive_members.record_unresponsive(member, None, now);
        assert!(
            is_skipped(&unresponsive_members, 8, now),
            "further packets do not end the skipping"
        );
        unresponsive_members.record_response(member);
        assert!(!is_skipped(&unresponsive_members, 8, now));
    }
}
