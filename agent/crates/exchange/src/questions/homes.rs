//! Asks the home of a key, which may be this node.

use std::sync::Arc;

use darter_tracker::{NodeId, TaskId};

use super::client::MemberClient;
use super::question::Question;
use crate::gossip::tracker::GossipTracker;

/// The homes of keys. A key has the type `TaskId` so that its homes are ranked like a task's.
#[derive(Clone)]
pub(crate) struct Homes {
    pub(crate) tracker: Arc<GossipTracker>,
    pub(crate) members: MemberClient,
}

impl Homes {
    pub(crate) fn own_id(&self) -> NodeId {
        self.tracker.node_view.me
    }

    /// Returns the homes of a key, best first. An isolated node is its own home.
    pub(crate) fn of(&self, key: &TaskId) -> Vec<NodeId> {
        let mut homes = self.tracker.homes(key);
        if homes.is_empty() {
            homes.push(self.own_id());
        }
        homes
    }

    /// Asks `home`, or calls `answer_here` if that is no other member.
    pub(crate) async fn ask<Q: Question>(
        &self,
        home: NodeId,
        question: Q,
        answer_here: impl FnOnce(Q) -> Q::Answer,
    ) -> Option<Q::Answer> {
        let roster = self.members.roster();
        match roster.and_then(|roster| roster.other_members.get(&home).copied()) {
            Some(member) => self.members.ask(member, &question).await.ok(),
            None => Some(answer_here(question)),
        }
    }

    /// Asks the best home of `key`.
    pub(crate) async fn ask_first<Q: Question>(
        &self,
        key: TaskId,
        question: Q,
        answer_here: impl FnOnce(Q) -> Q::Answer,
    ) -> Option<Q::Answer> {
        let home = self.tracker.home(&key).unwrap_or(self.own_id());
        self.ask(home, question, answer_here).await
    }
}
