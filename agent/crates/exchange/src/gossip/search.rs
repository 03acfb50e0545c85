//! Asks all members for the holders of a task, and answers the searches of other members.
//!
//! In a cluster of more than [`FAN_OUT`] members, a node divides the members into at most that many
//! groups. The node asks one member of each group, its *relay*, which asks the rest of the group. A
//! thousand members thus respond in two round trips, over connections that stay open. Members that
//! were silent in an earlier search are in no group, and the node asks each of them directly.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use darter_common::lock::lock;
use darter_swarm::node::{SearchProgress, verification_timeout};
use darter_swarm::times;
use darter_swarm::wire::{Holder, OpeningFrame, SearchFrame};
use darter_tracker::{NodeId, PieceIndex, TaskId};
use darter_transport::{NetError, PeerStream};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::view::AgentView;
use crate::members::with_member_timeout;

/// Limit on the groups of a search, and on the silent members that it asks at a time.
const FAN_OUT: usize = 32;

/// Limit on the concurrent requests to a group whose relay has failed. It is low because the relays
/// of all groups may fail at once.
const FAN_OUT_WITHOUT_RELAY: usize = 4;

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

/// How long a relay may take to answer for its whole group. After that time, this node asks the
/// group's members itself.
const RELAY_TIMEOUT: Duration = Duration::from_millis(300);

/// Passes the findings of a search to its caller.
type FindingSender = mpsc::Sender<SearchProgress>;

/// Searches for holders.
pub(crate) struct HolderSearch {
    node_view: Arc<AgentView>,
    /// The members that failed, or sent no frame within `times::SILENCE`, when a search last asked
    /// them. A member is removed from this set as soon as it responds, even if it responds late. A
    /// search still asks these members, but reports [`SearchProgress::ResponsiveMembersAnswered`]
    /// as soon as all other members have answered.
    silent: Mutex<BTreeSet<NodeId>>,
}

impl HolderSearch {
    pub(crate) fn new(node_view: Arc<AgentView>) -> Arc<Self> {
        Arc::new(Self {
            node_view,
            silent: Mutex::default(),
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
        let (silent, responsive): (Vec<_>, Vec<_>) = {
            let mut silent = lock(&self.silent);
            let is_still_member = |id: &NodeId| self.node_view.transport_to(*id).is_some();
            silent.retain(is_still_member);
            let asked = members.copied().filter(|member| *member != requester);
            asked.partition(|member| silent.contains(member))
        };
        let findings = self.spawn(|this, findings| async move {
            let ask_responsive = async {
                this.report_own_and_ask(task, &responsive, &findings).await;
                let _ = findings
                    .send(SearchProgress::ResponsiveMembersAnswered)
                    .await;
            };
            let ask_silent = stream::iter(silent)
                .for_each_concurrent(FAN_OUT, |member| this.ask_one(task, member, &findings))
                .boxed();
            tokio::join!(ask_responsive, ask_silent);
        });
        findings.chain(stream::iter([SearchProgress::Over])).boxed()
    }

    /// Answers [`OpeningFrame::Search`] with the list of this node's pieces, and relays the request
    /// to `members`.
    pub(crate) async fn serve(
        self: &Arc<Self>,
        task: TaskId,
        mut members: Vec<NodeId>,
        mut stream: PeerStream,
    ) -> Result<(), NetError> {
        members.sort_unstable();
        members.dedup();
        let mut findings = self.spawn(|this, findings| async move {
            this.report_own_and_ask(task, &members, &findings).await;
        });
        while let Some(finding) = findings.next().await {
            let frame = match finding {
                SearchProgress::Holder(holder) => SearchFrame::Holder(holder),
                SearchProgress::VerifyingRuntimeBlob => SearchFrame::Verifying,
                SearchProgress::ResponsiveMembersAnswered | SearchProgress::Over => continue,
            };
            stream.send(&frame).await?;
        }
        stream.send_last(&SearchFrame::Done).await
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

    /// Tells `findings` which pieces this node has, and concurrently asks `members` which they
    /// have.
    async fn report_own_and_ask(&self, task: TaskId, members: &[NodeId], findings: &FindingSender) {
        let ask_members = self.ask_all(task, members, FAN_OUT, findings);
        tokio::join!(self.report_own(task, findings), ask_members);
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

    /// Asks `members` in at most [`FAN_OUT`] groups, and at most `concurrent_groups_max` groups at
    /// a time.
    fn ask_all<'a>(
        &'a self,
        task: TaskId,
        members: &'a [NodeId],
        concurrent_groups_max: usize,
        findings: &'a FindingSender,
    ) -> BoxFuture<'a, ()> {
        let ask = move |(relay, group): (NodeId, Vec<NodeId>)| async move {
            if group.len() == 1 {
                return self.ask_one(task, relay, findings).await;
            }
            let rest = group
                .iter()
                .copied()
                .filter(|member| *member != relay)
                .collect();
            let relayed = self.ask(task, relay, rest, findings);
            // If the relay is slow, fails or does not support searches, this node asks the whole
            // group itself.
            if !matches!(timeout(RELAY_TIMEOUT, relayed).await, Ok(Ok(true))) {
                self.ask_all(task, &group, FAN_OUT_WITHOUT_RELAY, findings)
                    .await;
            }
        };
        stream::iter(groups(self.node_view.me, members))
            .for_each_concurrent(concurrent_groups_max, ask)
            .boxed()
    }

    /// Asks one member which pieces it has.
    async fn ask_one(&self, task: TaskId, member: NodeId, findings: &FindingSender) {
        if let Err(error) = self.ask(task, member, Vec::new(), findings).await {
            tracing::debug!(%task, %member, %error, "a member did not answer a search");
            // `LimitReached` means that this node or the member has run out of connections or
            // streams. That is no sign that the member is silent.
            if !matches!(error, NetError::LimitReached) {
                lock(&self.silent).insert(member);
            }
        }
    }

    /// Asks `member` which pieces it has, and has it relay the request to `relay_to`. Returns
    /// whether nobody is left to ask. That is `false` if `member`'s release does not support
    /// searches, or if `member` has left the cluster and `relay_to` is not empty.
    async fn ask(
        &self,
        task: TaskId,
        member: NodeId,
        relay_to: Vec<NodeId>,
        findings: &FindingSender,
    ) -> Result<bool, NetError> {
        let Some((transport, peer)) = self.node_view.transport_to(member) else {
            return Ok(relay_to.is_empty());
        };
        let mut first_frame = pin!(async {
            let mut stream = transport.open(peer).await?;
            stream
                .send_last(&OpeningFrame::Search {
                    task,
                    members: relay_to,
                })
                .await?;
            match stream.receive::<SearchFrame>().await {
                // A release that does not support searches ends the stream without a frame.
                Err(NetError::AbortedByPeer) => Ok((stream, None)),
                frame => Ok::<_, NetError>((stream, frame?)),
            }
        });
        let (mut stream, mut frame) = match timeout(times::SILENCE, &mut first_frame).await {
            Ok(result) => result?,
            Err(_) => {
                // Until this member responds, new searches do not wait for it. The current search
                // still accepts a late response, for a further `times::GONE`.
                lock(&self.silent).insert(member);
                with_member_timeout(first_frame).await?
            }
        };
        lock(&self.silent).remove(&member);
        loop {
            let finding = match frame {
                Some(SearchFrame::Holder(holder)) => SearchProgress::Holder(holder),
                Some(SearchFrame::Verifying) => SearchProgress::VerifyingRuntimeBlob,
                Some(SearchFrame::Done) => return Ok(true),
                None => return Ok(false),
            };
            // Sending fails only if the search has ended.
            let _ = findings.send(finding).await;
            frame = with_member_timeout(stream.receive()).await?;
        }
    }
}

/// Divides `members` into at most [`FAN_OUT`] groups, and returns each with its relay.
///
/// The relay's position in its group depends only on the group's size and on this node's ID, `me`.
/// For the same `members`, a node therefore asks the same relays and reuses its connections, while
/// different nodes choose different relays.
fn groups(me: NodeId, members: &[NodeId]) -> Vec<(NodeId, Vec<NodeId>)> {
    let position = usize::from(u16::from_le_bytes([me.as_bytes()[0], me.as_bytes()[1]]));
    let groups = members.chunks(members.len().div_ceil(FAN_OUT).max(1));
    groups
        .map(|group| (group[position % group.len()], group.to_vec()))
        .collect()
}

#[cfg(test)]
mod tests;
