//! Tracks which members respond, and chooses the homes of a task among them.

use std::time::Instant;

use darter_tracker::{NodeId, TaskId};

use super::{Node, NodeView};
use crate::isolation::Isolation;
use crate::liveness::SilentMembers;
use crate::rendezvous;

/// A node's experience with other members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reachability {
    silent: SilentMembers,
    /// Whether the node has failed to reach every member that it tried.
    pub isolation: Isolation,
}

impl Reachability {
    /// Returns the homes for `me` to try, best first. An isolated node has none.
    #[must_use]
    pub fn homes(
        &self,
        me: NodeId,
        task: &TaskId,
        view: &dyn NodeView,
        now: Instant,
    ) -> Vec<NodeId> {
        if self.isolation.is_isolated(now) {
            return Vec::new();
        }
        self.responsive_homes(me, task, view, now)
    }

    /// Returns the homes without the members that recently failed to respond.
    pub(super) fn responsive_homes(
        &self,
        me: NodeId,
        task: &TaskId,
        view: &dyn NodeView,
        now: Instant,
    ) -> Vec<NodeId> {
        let responds = |node: &NodeId| !self.silent.has(*node, |node| view.received(node), now);
        rendezvous::homes(me, view.ranked(task).into_iter().filter(responds))
    }
}

impl Node {
    /// Records that `member` has responded, or has contacted this node.
    pub(super) fn member_responded(&mut self, member: NodeId) {
        if member != self.id {
            self.reach.isolation.answered();
        }
    }

    /// Records that `member` has answered a call.
    pub(super) fn home_responded(&mut self, member: NodeId) {
        self.reach.silent.end(member);
        self.member_responded(member);
    }

    /// Records that `member` was unreachable. A member that has left is not expected to respond.
    pub(super) fn member_failed(&mut self, member: NodeId, view: &dyn NodeView, now: Instant) {
        if member != self.id && view.is_member(member) && !self.has_stalled(now) {
            let others = view.members().saturating_sub(1);
            self.reach.isolation.failed(member, others, now);
        }
    }

    /// Records that `member` did not answer a call. `received` was its packet count at the call.
    pub(super) fn home_failed(
        &mut self,
        member: NodeId,
        received: u64,
        view: &dyn NodeView,
        now: Instant,
    ) {
        if member != self.id && !self.has_stalled(now) {
            let unchanged = Some(received).filter(|before| view.received(member) == *before);
            self.reach.silent.begin(member, unchanged, now);
            self.member_failed(member, view, now);
        }
    }
}
