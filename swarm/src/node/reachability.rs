//! Tracks which members respond, and chooses the homes of a task among them.

use std::time::Instant;

use darter_tracker::{NodeId, TaskId};

use super::view::NodeView;
use crate::isolation::Isolation;
use crate::liveness::SilentMembers;
use crate::rendezvous;

/// Which members have recently failed to respond to this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reachability {
    pub(super) silent: SilentMembers,
    /// Whether the node has failed to reach every member that it tried.
    pub isolation: Isolation,
}

impl Reachability {
    /// Returns the homes for `me` to try, best first. An isolated node, which reaches no peer, has
    /// none.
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

    /// Returns the homes without the members that recently failed to respond, even if this node is
    /// isolated. The list always includes `me`.
    pub(super) fn responsive_homes(
        &self,
        me: NodeId,
        task: &TaskId,
        view: &dyn NodeView,
        now: Instant,
    ) -> Vec<NodeId> {
        // `received` counts a member's packets. A new packet can show that a member which has not
        // answered a call is slow rather than dead.
        let responds = |node: &NodeId| {
            !self
                .silent
                .is_silent(*node, |node| view.received(node), now)
        };
        rendezvous::homes(me, view.ranked(task).into_iter().filter(responds))
    }
}
