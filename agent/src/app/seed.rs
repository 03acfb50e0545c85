//! A seed keeps the blobs that it is home of for other members. It downloads each from its peers as
//! soon as one has the whole blob.
//!
//! It never uses the registry, because it has no client's credentials.

use std::collections::BTreeSet;
use std::sync::Arc;

use darter_exchange::gossip::Gossip;
use darter_exchange::gossip::tracker::GossipTracker;
use darter_exchange::pull::Pulls;
use darter_swarm::holdings::QUARTERS_ALL;
use darter_swarm::membership::MembershipEvent;
use darter_tracker::{EventBody, TaskId};
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::RecvError;
use tokio::task::JoinSet;

use super::inform::wait_for_members;

/// The most concurrent pulls. More would take turns from members with waiting clients.
const PULLS_MAX: usize = 4;

/// The most queued blobs. Further ones are only kept if a member pulls them again later.
const WAITING_MAX: usize = 1024;

/// Fetches blobs until gossip ends.
pub(super) async fn run(gossip: Arc<Gossip>, tracker: Arc<GossipTracker>, pulls: Arc<Pulls>) {
    let mut events = gossip.events();
    wait_for_members(gossip.roster()).await;
    let known = gossip.known().into_iter();
    let whole =
        known.filter(|(_, holders)| holders.values().any(|quarters| *quarters == QUARTERS_ALL));
    let mut waiting: BTreeSet<TaskId> = whole.map(|(task, _)| task).take(WAITING_MAX).collect();
    let mut jobs = JoinSet::new();
    loop {
        while jobs.len() < PULLS_MAX
            && let Some(task) = waiting.pop_first()
        {
            let is_home = tracker.homes(&task).first() == Some(&gossip.roster().borrow().me.id);
            if let Some(geometry) = gossip
                .geometry(&task)
                .filter(|_| is_home && task.content().is_some())
            {
                let pulls = pulls.clone();
                jobs.spawn(
                    async move { (task, pulls.fetch_from_peers(task, geometry.length()).await) },
                );
            }
        }
        tokio::select! {
            task = next_completed(&mut events) => match task {
                Some(task) if waiting.len() < WAITING_MAX => _ = waiting.insert(task),
                Some(_) => {}
                None => return,
            },
            Some(Ok((task, kept))) = jobs.join_next() => {
                tracing::debug!(%task, ?kept, "a blob is kept for others")
            }
        }
    }
}

/// Returns the next task that a member has completed, or `None` once gossip has ended.
async fn next_completed(events: &mut broadcast::Receiver<MembershipEvent>) -> Option<TaskId> {
    loop {
        match events.recv().await {
            Ok(MembershipEvent::Event(signed)) => {
                if let EventBody::Progress {
                    task,
                    quarters: QUARTERS_ALL,
                } = signed.event.body
                {
                    return Some(task);
                }
            }
            Ok(_) | Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => return None,
        }
    }
}
