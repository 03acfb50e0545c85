//! Catches up on the refusals that this node has missed.
//!
//! Every member that is present stores a refusal. So when members meet, after a start or a network
//! partition, it is enough for each to ask a few of the others.

use std::collections::BTreeSet;
use std::time::Duration;

use darter_exchange::gossip::{Member, Roster};
use darter_tracker::NodeId;
use futures_util::future::join_all;
use rand::seq::IteratorRandom as _;
use tokio::time::{sleep, timeout};

use super::FactStore;
use super::collect::COLLECT_TIMEOUT;
use crate::fact::{Facts, Scope};
use crate::filter::FactFilter;

/// The number of members that are drawn when the roster grows. Only those that are new to this node
/// are asked, so a node that joins asks this many, and is asked by about as many.
const DRAWN_COUNT: usize = 3;

/// The pause before another draw, after a member has failed to reply.
const RETRY_DELAY: Duration = Duration::from_secs(2);

impl FactStore {
    /// Fetches the refusals of members that appear. Never returns.
    pub async fn run_refusals_loop(&self) {
        let members = &self.exchange.members;
        let mut known: BTreeSet<NodeId> = BTreeSet::new();
        loop {
            let has_changed = |roster: &Roster| !roster.other_members.keys().eq(&known);
            members.wait_until(has_changed).await;
            let others = members.others();
            let mut drawn = others.iter().sample(&mut rand::rng(), DRAWN_COUNT);
            drawn.retain(|member| !known.contains(&member.id));
            let replies = join_all(drawn.iter().map(|member| self.fetch_refusals(**member))).await;
            known = others.iter().map(|member| member.id).collect();
            for (member, reply) in drawn.iter().zip(&replies) {
                if reply.is_none() {
                    known.remove(&member.id);
                }
            }
            if replies.contains(&None) {
                sleep(RETRY_DELAY).await;
            }
        }
    }

    async fn fetch_refusals(&self, member: Member) -> Option<()> {
        let add = |scope: Scope, facts: Facts| {
            for (subject, refusal) in facts {
                // If this node still had the value, the members on its side of a partition may too.
                let should_publish = self.get(&scope, &subject).value().is_some();
                self.merge_first_hand_fact(&scope, subject, refusal, should_publish);
            }
        };
        let filter = FactFilter::refusals();
        let request = self.request_selected(member, &filter, add);
        timeout(COLLECT_TIMEOUT, request).await.ok()?
    }
}
