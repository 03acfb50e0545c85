//! Reports the most recently used blobs to their homes: after a start, when members join, and
//! after this node was isolated (cut off from its peers).
//!
//! A home may respond to a report by asking this node to announce the blob in gossip. Running pulls
//! report to their homes themselves.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use darter_exchange::gossip::Gossip;
use darter_exchange::gossip::tracker::GossipTracker;
use darter_exchange::pull::{Pulls, RuntimeBlobSharer};
use darter_store::Store;
use darter_swarm::membership::Roster;
use darter_swarm::times;
use darter_tracker::{NodeId, TaskId};
use tokio::sync::watch;

/// Only this many of the most recently used blobs are reported.
const REPORTED_BLOBS_MAX: usize = 1000;

/// The delay between two reports, each of which registers a blob with its home, so that a restart
/// does not overload the homes.
const REPORT_INTERVAL: Duration = Duration::from_millis(5);

/// The list of members counts as settled once it has not changed for this long.
const MEMBERS_SETTLE_TIME: Duration = Duration::from_secs(1);

/// The longest wait for the list of members to settle.
const MEMBERS_WAIT_MAX: Duration = Duration::from_secs(5);

/// Reports this node's stored blobs to their homes.
pub(super) struct BlobReporter {
    pub(super) gossip: Arc<Gossip>,
    pub(super) tracker: Arc<GossipTracker>,
    pub(super) store: Arc<Store>,
    pub(super) pulls: Arc<Pulls>,
}

impl BlobReporter {
    /// Reports the most recently used blobs to their homes. When members join, it reports the
    /// blobs whose home is now one of them. After an isolation, it reports everything again. An
    /// isolation ends when a member responds, or after a backoff. In the second case, the reports
    /// also show whether members are reachable again. A failed report is repeated. Returns when
    /// gossip has ended.
    pub(super) async fn run(&self) {
        let mut roster = self.gossip.roster();
        wait_for_members(roster.clone()).await;
        // The other members at the time of the last round of reports.
        let mut previous_members = BTreeSet::new();
        let mut isolations_seen = self.tracker.isolation_count();
        let mut unreported = BTreeSet::new();
        let mut retry_delay = times::BACKOFF;
        loop {
            let members: BTreeSet<NodeId> = roster
                .borrow_and_update()
                .other_members
                .keys()
                .copied()
                .collect();
            let reports_all_blobs = previous_members.is_empty();
            let joined: BTreeSet<NodeId> = members.difference(&previous_members).copied().collect();
            let has_member_left = !previous_members.is_subset(&members);
            previous_members = members;
            if reports_all_blobs || has_member_left || !joined.is_empty() || !unreported.is_empty()
            {
                // When a member leaves, the tasks whose home it was get new homes, which can search
                // for the holders. Large files (see `report_blobs`) are the exception. A member
                // that wants such a file starts no search. Unless the home already knows a holder,
                // the member pulls the file's parts, which are other tasks. So large files are
                // reported whenever a member has left.
                let is_selected = |task, home, is_large_file| {
                    reports_all_blobs
                        || joined.contains(&home)
                        || has_member_left && is_large_file
                        || unreported.contains(&task)
                };
                unreported = self.report_blobs(is_selected).await;
            }
            if unreported.is_empty() {
                retry_delay = times::BACKOFF;
            }
            // An isolation may have started and ended during the reports. With an empty
            // `previous_members`, the next round reports everything again.
            if self.tracker.isolation_count() != isolations_seen && !self.tracker.is_isolated() {
                isolations_seen = self.tracker.isolation_count();
                previous_members.clear();
                continue;
            }
            tokio::select! {
                changed = roster.changed() => {
                    if changed.is_err() {
                        return;
                    }
                }
                () = self.tracker.wait_for_isolation_and_its_end() => {
                    // The homes do not know about blobs fetched during the isolation.
                    isolations_seen = self.tracker.isolation_count();
                    previous_members.clear();
                }
                () = tokio::time::sleep(retry_delay), if !unreported.is_empty() => {
                    retry_delay = times::BACKOFF_MAX.min(retry_delay * 2);
                }
            }
        }
    }

    /// Reports the local blobs for which `is_selected` is true. That function receives the blob,
    /// its home, and whether it is a *large file*: a file without a digest that this node stores as
    /// one task, although a file of its length is normally shared in parts. Returns the blobs whose
    /// report has failed.
    async fn report_blobs(
        &self,
        is_selected: impl Fn(TaskId, NodeId, bool) -> bool,
    ) -> BTreeSet<TaskId> {
        let mut unreported = BTreeSet::new();
        for (task, geometry) in self.store.recent_tasks(REPORTED_BLOBS_MAX) {
            let Some(home) = self.tracker.home(&task) else {
                continue;
            };
            let has_digest = task.content().is_some();
            let is_large_file = !has_digest
                && self
                    .pulls
                    .built_in_limits()
                    .exceeds_split_threshold(geometry.length());
            // A running pull has already registered with its home, and sends its own reports.
            if is_selected(task, home, is_large_file) && !self.pulls.running.tasks().contains(&task)
            {
                let may_announce_blob = true;
                let report = self
                    .pulls
                    .register_stored_pieces(home, task, may_announce_blob);
                if !report.await {
                    unreported.insert(task);
                }
                tokio::time::sleep(REPORT_INTERVAL).await;
            }
        }
        unreported
    }

    /// Shares the local container runtime's blobs with peers and reports them to their homes.
    pub(super) async fn share_runtime_blobs(&self) {
        let mut sharer = RuntimeBlobSharer::new(self.pulls.clone());
        loop {
            self.pulls
                .register_with_current_home(sharer.share_next_blob().await)
                .await;
        }
    }
}

/// Waits until the other members are known, or for at most `MEMBERS_WAIT_MAX`, after which there
/// probably are none. While this node knows no other member, it takes itself for the home of every
/// task.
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
    let _ = tokio::time::timeout(MEMBERS_WAIT_MAX, settled).await;
}
