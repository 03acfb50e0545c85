//! Finds the holders of a task, and answers the searches of other members.
//!
//! In a small cluster, a search asks every member. A larger one is divided into groups, and a
//! search asks only the *relay* of each (`ask`). A relay knows what its group may have
//! (`catalogue`), and passes the question on to those members alone.

mod ask;
pub(crate) mod catalogue;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use darter_common::lock::lock;
use darter_swarm::node::{NodeView as _, SearchProgress, verification_timeout};
use darter_swarm::times;
use darter_swarm::wire::{Holder, SearchFrame};
use darter_tracker::{NodeId, PieceIndex, TaskId};
use darter_transport::{NetError, PeerStream};
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::{self, BoxStream};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use self::catalogue::Catalogues;
use super::view::AgentView;

/// Up to this many members are asked directly, which saves a round trip.
const DIRECT_MEMBERS_MAX: usize = 32;

/// A search ends once it has found this many holders of all pieces.
const COMPLETE_HOLDERS_MAX: usize = 16;

/// Limit on the holders with only some pieces that a search returns. Further ones are left out.
const PARTIAL_HOLDERS_MAX: usize = 64;

/// Limit on a search's results, its *findings*, that its caller has not read yet. The search pauses
/// when the queue is full.
const FINDINGS_QUEUED_MAX: usize = 16;

/// The timeout of a whole search. It leaves time for members that must first verify their container
/// runtime's copy of the blob.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(30);

/// How often a search checks whether the store has finished verifying the runtime's copy.
const VERIFYING_POLL_INTERVAL: Duration = times::REPEAT_DELAY_MIN;

/// The interval between reports that a blob is still being verified.
const VERIFYING_REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Passes the findings of a search to its caller.
type FindingSender = mpsc::Sender<SearchProgress>;

/// Searches for holders.
pub(crate) struct HolderSearch {
    node_view: Arc<AgentView>,
    /// The members that failed or were late when a search last asked them, and have not responded
    /// since. A search still asks them, but does not wait for them.
    silent_since: Mutex<BTreeMap<NodeId, Instant>>,
    catalogues: Catalogues,
}

impl HolderSearch {
    pub(crate) fn new(node_view: Arc<AgentView>) -> Arc<Self> {
        Arc::new(Self {
            node_view,
            silent_since: Mutex::default(),
            catalogues: Catalogues::default(),
        })
    }

    /// Asks all members but `requester`, which is the member that needs the holders. If this node
    /// has pieces, it is reported as a holder even if it is `requester`. The stream ends with
    /// [`SearchProgress::Over`], and dropping it ends the search.
    pub(crate) fn find(
        self: &Arc<Self>,
        task: TaskId,
        requester: NodeId,
    ) -> BoxStream<'static, SearchProgress> {
        let roster = self
            .node_view
            .gossip()
            .map(|gossip| gossip.current_roster());
        let members = roster.iter().flat_map(|roster| roster.other_members.keys());
        let members = Vec::from_iter(members.copied().filter(|member| *member != requester));
        lock(&self.silent_since).retain(|member, _| self.node_view.is_member(*member));
        let findings = self.spawn(|this, findings| async move {
            if members.len() <= DIRECT_MEMBERS_MAX {
                this.search(task, members, Vec::new(), &findings).await;
            } else {
                let groups = ask::groups(&members, this.node_view.member_count());
                this.search(task, Vec::new(), groups, &findings).await;
            }
        });
        findings.chain(stream::iter([SearchProgress::Over])).boxed()
    }

    /// Answers `OpeningFrame::Search` for this node, and as the relay of `members`.
    pub(crate) async fn serve(
        self: &Arc<Self>,
        task: TaskId,
        mut members: Vec<NodeId>,
        mut stream: PeerStream,
    ) -> Result<(), NetError> {
        members.sort_unstable();
        members.dedup();
        members.retain(|member| self.node_view.transport_to(*member).is_some());
        let is_relay = !members.is_empty();
        if is_relay {
            stream.send(&SearchFrame::Relaying).await?;
            members = self
                .catalogues
                .possible_holders(&task, &members, &self.node_view);
        }
        let mut findings = self.spawn(|this, findings| async move {
            this.search(task, members, Vec::new(), &findings).await;
        });
        while let Some(finding) = findings.next().await {
            let frame = match finding {
                SearchProgress::Holder(holder) => SearchFrame::Holder(holder),
                SearchProgress::VerifyingRuntimeBlob => SearchFrame::Verifying,
                SearchProgress::ResponsiveMembersAnswered if is_relay => {
                    SearchFrame::ResponsiveMembersAnswered
                }
                SearchProgress::ResponsiveMembersAnswered | SearchProgress::Over => continue,
            };
            stream.send(&frame).await?;
        }
        stream.send_last(&SearchFrame::Done).await
    }

    /// Tells `findings` which pieces this node, `members` and the members of `groups` have.
    async fn search(
        &self,
        task: TaskId,
        members: Vec<NodeId>,
        groups: Vec<Vec<NodeId>>,
        findings: &FindingSender,
    ) {
        let awaited = TaskTracker::new();
        let own = awaited.track_future(self.report_own(task, findings));
        let members = join_all(members.into_iter().map(|member| {
            let token = (!self.is_silent(member)).then(|| awaited.token());
            self.ask_member(task, member, token, findings)
        }));
        let groups = groups.into_iter();
        let groups = join_all(
            groups.map(|group| self.ask_group(task, group, Some(awaited.token()), findings)),
        );
        awaited.close();
        let responsive = async {
            awaited.wait().await;
            findings
                .send(SearchProgress::ResponsiveMembersAnswered)
                .await
        };
        let _ = tokio::join!(own, members, groups, responsive);
    }

    fn is_silent(&self, member: NodeId) -> bool {
        lock(&self.silent_since).contains_key(&member)
    }

    /// Runs `search` in a tokio task of its own, and returns its findings without duplicates. The
    /// stream ends after [`COMPLETE_HOLDERS_MAX`] complete holders. Dropping the stream aborts that
    /// tokio task.
    fn spawn<F: Future<Output = ()> + Send + 'static>(
        self: &Arc<Self>,
        search: impl FnOnce(Arc<Self>, FindingSender) -> F,
    ) -> BoxStream<'static, SearchProgress> {
        let (sender, receiver) = mpsc::channel(FINDINGS_QUEUED_MAX);
        let job = tokio::spawn(timeout(SEARCH_TIMEOUT, search(self.clone(), sender)));
        let seen_holders = (BTreeSet::new(), BTreeSet::new());
        let state = (receiver, AbortOnDropHandle::new(job), seen_holders);
        let next = async |mut state: (mpsc::Receiver<_>, _, (BTreeSet<_>, BTreeSet<_>))| {
            let (receiver, _, (complete_holders, partial_holders)) = &mut state;
            while complete_holders.len() < COMPLETE_HOLDERS_MAX {
                let finding = receiver.recv().await?;
                let is_new = match &finding {
                    SearchProgress::Holder(holder) if holder.have.is_full() => {
                        complete_holders.insert(holder.member)
                    }
                    SearchProgress::Holder(holder) => {
                        partial_holders.len() < PARTIAL_HOLDERS_MAX
                            && partial_holders.insert(holder.member)
                    }
                    _ => true,
                };
                if is_new {
                    return Some((finding, state));
                }
            }
            None
        };
        stream::unfold(state, next).boxed()
    }

    /// Tells `findings` which pieces this node has. If the container runtime has the blob, and the
    /// cache has yet to import that copy, this first requests the import and waits for it, for at
    /// most `verification_timeout`. The import verifies the copy.
    async fn report_own(&self, task: TaskId, findings: &FindingSender) {
        let started_at = Instant::now();
        let mut reported_at = None;
        while let Some(blob) = self.node_view.store.importable_runtime_blob(task).await
            && blob.length > 0
            && started_at.elapsed() < verification_timeout(blob.length)
        {
            if reported_at.is_none_or(|at: Instant| at.elapsed() >= VERIFYING_REPORT_INTERVAL) {
                reported_at = Some(Instant::now());
                self.node_view.store.request_import(task);
                let _ = findings.send(SearchProgress::VerifyingRuntimeBlob).await;
            }
            sleep(VERIFYING_POLL_INTERVAL).await;
        }
        let Some((geometry, mut have)) = self.node_view.store.peek(&task) else {
            return;
        };
        // Readers of ranges take a full bitmap for a verified copy.
        if have.is_full() && !self.node_view.store.is_complete(&task) {
            have.remove(PieceIndex(geometry.pieces() - 1));
        }
        if !have.is_empty() {
            let holder = Holder {
                member: self.node_view.me,
                geometry,
                have,
            };
            // Sending fails only if the search has ended.
            let _ = findings.send(SearchProgress::Holder(holder)).await;
        }
    }
}

#[cfg(test)]
mod tests;
