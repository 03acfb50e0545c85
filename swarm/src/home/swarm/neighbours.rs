//! Chooses a member's neighbours and decides when to send it the full list of them.

use std::time::Instant;

use darter_tracker::NodeId;
use rand::Rng;

use super::Swarm;
use crate::home::introductions::{DEGREE_MAX, degree};
use crate::times;

impl Swarm {
    /// Introduces `caller` to more members and returns them. Once per `times::TIMEOUT`, returns all
    /// neighbours of `caller` instead, in case `caller` has forgotten one. A member is left out if
    /// `caller` or enough other members (`BLAME_QUORUM`) have complained that it fails to deliver
    /// pieces (see the module `blame`).
    pub(super) fn introduce(
        &mut self,
        caller: NodeId,
        now: Instant,
        rng: &mut impl Rng,
    ) -> Vec<NodeId> {
        let hidden = self.members_hidden_from(caller, now);
        // In a large swarm, a newcomer gets half of its neighbours at once, and the rest as later
        // members are introduced to it. Otherwise the earlier members would soon reach
        // `DEGREE_MAX`, and the graph would become a chain.
        let registered_at = self
            .members
            .get(&caller)
            .and_then(|member| member.registered_at);
        let is_newcomer = registered_at
            .is_some_and(|at| now.saturating_duration_since(at) < times::SILENCE)
            && self.members.len() > DEGREE_MAX;
        let degree = degree(self.piece_count()) / if is_newcomer { 2 } else { 1 };
        let mut neighbours = self.introductions.introduce(caller, degree, &hidden, rng);
        // The full list is sent only now and then, because neighbour ids make up most of the
        // traffic of a home with thousands of members.
        if let Some(member) = self.members.get_mut(&caller)
            && member
                .neighbours_sent_at
                .is_none_or(|at| now.saturating_duration_since(at) >= times::TIMEOUT)
        {
            member.neighbours_sent_at = Some(now);
            neighbours = self.introductions.neighbours_of(caller, &hidden);
        }
        // While members disagree about the membership, several of them act as the task's home at
        // once (see the module `bridge`). `caller` also gets some members that have registered with
        // the other homes and not here, so that pieces pass between the homes' groups of members.
        // If this process has stalled (it was frozen or starved of CPU), a member may have moved to
        // another home meanwhile. So a registration from before a stall does not count.
        let has_registered_here = |node: &NodeId| {
            self.members
                .get(node)
                .is_some_and(|member| member.has_registered_since_stall)
        };
        neighbours.extend(self.other_homes.members_to_introduce(caller, |node| {
            !has_registered_here(node) && !hidden.contains(node)
        }));
        neighbours
    }
}
