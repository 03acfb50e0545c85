//! Reports the most recently used blobs to their homes: after a start, when members join, after
//! this node was isolated (cut off from its peers), and when a home broadcasts a query for a blob's
//! holders (`EventBody::Recover`).
//!
//! Only homes of earlier releases broadcast that query. They do not search for holders, and learn
//! of stored blobs only from these reports. The reports also refresh what this node announces in
//! gossip. Running pulls report to their homes themselves.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use darter_exchange::gossip::Gossip;
use darter_exchange::gossip::tracker::GossipTracker;
use darter_exchange::pull::{Pulls, RuntimeBlobSharer};
use darter_store::Store;
use darter_swarm::holdings::QUARTERS_ALL;
use darter_swarm::home::swarm::ADVERTISERS;
use darter_swarm::membership::{MembershipEvent, Roster};
use darter_tracker::{EventBody, NodeId, TaskId};
use rand::RngExt as _;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, watch};
use tokio::time::Instant;

/// The number of blobs to report.
const REPORTED_BLOBS_MAX: usize = 1000;

/// The delay between two reports, each of which registers a blob with its home, so that a restart
/// does not overload the homes.
const REPORT_INTERVAL: Duration = Duration::from_millis(5);

/// The maximum random delay, per member, before replying to a home's broadcast. It is multiplied by
/// the number of members. The reply is skipped once enough holders are known, so only a few of a
/// thousand members reply.
const REPLY_JITTER_PER_MEMBER: Duration = Duration::from_millis(10);

/// The limit for the random delay of a reply in a large cluster.
const REPLY_JITTER_MAX: Duration = Duration::from_secs(5);

/// The most queries that can wait for their delay. Further ones are ignored.
const QUERIES_MAX: usize = 64;

/// The list of members counts as settled once it has not changed for this long.
const MEMBERS_SETTLE_TIME: Duration = Duration::from_secs(1);

/// The longest wait for the list of members to settle.
const SETTLE_MAX: Duration = Duration::from_secs(5);

/// A home's query for the holders of a blob, and when the reply is due.
struct HolderQuery {
    task: TaskId,
    home: NodeId,
    due: Instant,
}

/// The handles needed to report to homes.
pub(super) struct BlobReporter {
    pub(super) gossip: Arc<Gossip>,
    pub(super) tracker: Arc<GossipTracker>,
    pub(super) store: Arc<Store>,
    pub(super) pulls: Arc<Pulls>,
}

impl BlobReporter {
    /// Reports the blobs that were in the cache at the agent's start to their homes, and replies to
    /// the queries of homes. When members join, it reports the blobs that they are now home of.
    /// After an isolation, it reports everything again. Those calls to the homes also show whether
    /// the node is still cut off. Returns when gossip has ended.
    pub(super) async fn run(&self) {
        let mut roster = self.gossip.roster();
        let mut events = self.gossip.subscribe_to_membership();
        wait_for_members(roster.clone()).await;
        let mut reported_to = BTreeSet::new();
        let mut queries = Vec::new();
        let mut isolations_seen = self.tracker.isolation_count();
        loop {
            let members: BTreeSet<NodeId> = roster
                .borrow_and_update()
                .other_members
                .keys()
                .copied()
                .collect();
            let is_first_report = reported_to.is_empty();
            let joined: BTreeSet<NodeId> = members.difference(&reported_to).copied().collect();
            let has_member_left = !reported_to.is_subset(&members);
            reported_to = members;
            if is_first_report || has_member_left || !joined.is_empty() {
                // No home searches for a large file, because members ask for its parts instead,
                // each of which is a task of its own. So large files are also reported when a
                // member has left, which may have been their home.
                let is_selected = |home, is_large_file| {
                    is_first_report || joined.contains(&home) || has_member_left && is_large_file
                };
                self.report_blobs(is_selected).await;
            }
            // An isolation may have started and ended during the reports. With an empty
            // `reported_to`, the next round reports everything again.
            if self.tracker.isolation_count() != isolations_seen && !self.tracker.is_isolated() {
                isolations_seen = self.tracker.isolation_count();
                reported_to.clear();
                continue;
            }
            let mut isolation_over = std::pin::pin!(self.tracker.wait_for_isolation_and_its_end());
            loop {
                let next = queries.iter().map(|query: &HolderQuery| query.due).min();
                tokio::select! {
                    changed = roster.changed() => match changed {
                        Ok(()) => break,
                        Err(_) => return,
                    },
                    () = &mut isolation_over => {
                        // The homes do not know about blobs fetched during the isolation.
                        isolations_seen = self.tracker.isolation_count();
                        reported_to.clear();
                        break;
                    }
                    query = next_query(&mut events) => match query {
                        Some((task, home)) => self.schedule_reply(&mut queries, task, home),
                        None => return,
                    },
                    () = sleep_until(next) => {
                        let now = Instant::now();
                        for due in queries.extract_if(.., |query| query.due <= now) {
                            self.reply(due.task, due.home).await;
                        }
                    }
                }
            }
        }
    }

    /// Reports the local blobs for which `is_selected` is true. It receives the home, and whether
    /// the blob is a *large file*: one without a digest that is stored whole, but normally shared
    /// in parts.
    async fn report_blobs(&self, is_selected: impl Fn(NodeId, bool) -> bool) {
        for (task, geometry) in self.store.recent_tasks(REPORTED_BLOBS_MAX) {
            let Some(home) = self.tracker.home(&task) else {
                continue;
            };
            let is_large_file = task.content().is_none()
                && self
                    .pulls
                    .sizes()
                    .exceeds_split_threshold(geometry.length());
            // A running pull has already registered with its home, and reports to it itself.
            if is_selected(home, is_large_file) && !self.pulls.running.tasks().contains(&task) {
                let may_gossip = true;
                self.pulls.register_stored(home, task, may_gossip).await;
                tokio::time::sleep(REPORT_INTERVAL).await;
            }
        }
    }

    /// Shares the local container runtime's blobs with peers and reports them to their homes.
    pub(super) async fn share_runtime_blobs(&self) {
        let mut sharer = RuntimeBlobSharer::new(self.pulls.clone());
        loop {
            self.pulls
                .announce_to_home(sharer.share_next_blob().await)
                .await;
        }
    }

    /// Queues a reply to a home's query after a random delay, if this node has some of the blob.
    fn schedule_reply(&self, queries: &mut Vec<HolderQuery>, task: TaskId, home: NodeId) {
        let is_held = self
            .store
            .find(&task)
            .is_some_and(|blob| !blob.stored_pieces().is_empty());
        let roster = self.gossip.roster();
        let is_member = roster.borrow().other_members.contains_key(&home);
        if !is_held || !is_member || queries.len() >= QUERIES_MAX {
            return;
        }
        let members = roster.borrow().other_members.len() as u32;
        let spread = (REPLY_JITTER_PER_MEMBER * members).min(REPLY_JITTER_MAX);
        let due = Instant::now() + spread.mul_f64(rand::rng().random());
        queries.push(HolderQuery { task, home, due });
    }

    /// Reports a blob to the home that asked, unless enough complete holders are known by now.
    /// `ADVERTISERS` are enough, because a home has only that many announce a blob in gossip.
    async fn reply(&self, task: TaskId, home: NodeId) {
        // Gossip says how many quarters of the blob each holder has.
        let holders = self
            .gossip
            .announced_quarters_by_peer(&task)
            .into_iter()
            .filter(|(_, quarters)| *quarters == QUARTERS_ALL)
            .count();
        if holders < ADVERTISERS
            && self.store.find(&task).is_some()
            && !self.pulls.running.tasks().contains(&task)
        {
            let may_gossip = true;
            self.pulls.register_stored(home, task, may_gossip).await;
        }
    }
}

/// Returns the next query from a home, or `None` once gossip has ended. A query lost in a burst is
/// repeated for the next client, as long as the home knows no holder.
async fn next_query(events: &mut broadcast::Receiver<MembershipEvent>) -> Option<(TaskId, NodeId)> {
    loop {
        match events.recv().await {
            Ok(MembershipEvent::Event(signed)) => {
                if let EventBody::Recover { task: Some(task) } = signed.event.body {
                    return Some((task, signed.event.author));
                }
            }
            Ok(_) | Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => return None,
        }
    }
}

/// Sleeps until `at`, or for ever without one.
async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}

/// Waits until the other members are known or probably do not exist. Until then this node is the
/// home of every task.
pub(super) async fn wait_for_members(mut roster: watch::Receiver<Arc<Roster>>) {
    let settled = async {
        // An error means that gossip has ended.
        let _ = roster
            .wait_for(|roster| !roster.other_members.is_empty())
            .await;
        // A joining node learns the members from several datagrams, so it waits until the list
        // stops changing.
        while let Ok(Ok(())) = tokio::time::timeout(MEMBERS_SETTLE_TIME, roster.changed()).await {}
    };
    let _ = tokio::time::timeout(SETTLE_MAX, settled).await;
}
