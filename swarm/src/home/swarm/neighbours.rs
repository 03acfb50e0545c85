//! Chooses a member's neighbours and decides when to resend the full list.

use std::time::Instant;

use darter_tracker::NodeId;
use rand::Rng;

use super::Swarm;
use crate::home::introductions::{DEGREE, DEGREE_MAX, NEWCOMER_DEGREE};
use crate::times;

impl Swarm {
    /// Introduces `from` to more members and returns them. Once per `times::TIMEOUT`, returns all
    /// its neighbours, in case it has lost one. A member is left out if `from` or several others
    /// have complained about it (`blame`). Otherwise `from` would request pieces from that member.
    pub(super) fn introduce(
        &mut self,
        from: NodeId,
        now: Instant,
        rng: &mut impl Rng,
    ) -> Vec<NodeId> {
        let distrusted = self.members_hidden_from(from, now);
        // A member that has only just registered with a large swarm gets fewer neighbours. Members
        // that start at the same time will register soon, and are then introduced to this member.
        // `SILENCE` is used only for its length.
        let registered_at = self
            .members
            .get(&from)
            .and_then(|member| member.registered_at);
        let is_newcomer = registered_at
            .is_some_and(|at| now.saturating_duration_since(at) < times::SILENCE)
            && self.members.len() > DEGREE_MAX;
        let degree = if is_newcomer { NEWCOMER_DEGREE } else { DEGREE };
        let mut neighbours = self.introductions.introduce(from, degree, &distrusted, rng);
        // The full list is sent only now and then, because neighbour ids make up most of the
        // traffic of a home with thousands of members.
        if let Some(member) = self.members.get_mut(&from)
            && member
                .neighbours_sent_at
                .is_none_or(|at| now.saturating_duration_since(at) >= times::TIMEOUT)
        {
            member.neighbours_sent_at = Some(now);
            neighbours = self.introductions.neighbours_of(from, &distrusted);
        }
        // While members disagree about the membership, a task has several homes (`bridge`). `from`
        // also gets some members of the other homes, so that pieces pass between the groups.
        let registered = |node: &NodeId| {
            self.members
                .get(node)
                .is_some_and(|member| member.has_registered_since_stall)
        };
        neighbours
            .extend(self.other_homes.members_to_introduce(from, |node| {
                !registered(node) && !distrusted.contains(node)
            }));
        neighbours
    }
}
