//! Asks one member, or one group through its relay.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use darter_common::lock::lock;
use darter_swarm::node::SearchProgress;
use darter_swarm::times;
use darter_swarm::wire::{OpeningFrame, SearchFrame};
use darter_tracker::{NodeId, TaskId};
use darter_transport::{NetError, PeerStream};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, timeout};
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::{FindingSender, HolderSearch};

/// The average size of a group is at most this.
const GROUP_SIZE: usize = 64;

/// How long a relay may take for its first frame before the group's next member is asked too. The
/// time doubles with each further member, so that a starved group is not asked over and over.
const RELAY_TIMEOUT: Duration = Duration::from_millis(300);

/// Keeps a search from reporting [`SearchProgress::ResponsiveMembersAnswered`].
pub(super) type Awaited = Option<TaskTrackerToken>;

/// Divides sorted `members` by the first bits of their IDs. So all nodes have the same groups, with
/// the same first member, and a change of members changes only its own group.
pub(super) fn groups(members: &[NodeId], cluster_size: usize) -> Vec<Vec<NodeId>> {
    let group_count = cluster_size.div_ceil(GROUP_SIZE).next_power_of_two();
    let mut groups: BTreeMap<usize, Vec<NodeId>> = BTreeMap::new();
    for member in members {
        let prefix = u16::from_be_bytes([member.as_bytes()[0], member.as_bytes()[1]]);
        let group = (usize::from(prefix) * group_count) >> u16::BITS;
        groups.entry(group).or_default().push(*member);
    }
    groups.into_values().collect()
}

impl HolderSearch {
    /// Asks one member which pieces it has.
    pub(super) async fn ask_member(
        &self,
        task: TaskId,
        member: NodeId,
        awaited: Awaited,
        findings: &FindingSender,
    ) {
        let asked = async {
            let (stream, frame) = self.open(task, member, Vec::new()).await?;
            forward_findings(stream, frame, awaited, findings).await
        };
        if let Err(error) = asked.await {
            tracing::debug!(%task, %member, %error, "a member did not answer a search");
        }
    }

    /// Asks the first member of `group` that responds to answer for all of it.
    pub(super) async fn ask_group(
        &self,
        task: TaskId,
        group: Vec<NodeId>,
        awaited: Awaited,
        findings: &FindingSender,
    ) {
        let mut relays = group.clone();
        // The usual relay soon gets another chance, or each node would keep a relay of its own.
        relays.sort_by_cached_key(|relay| {
            let silent_since = lock(&self.silent_since).get(relay).copied();
            silent_since.is_some_and(|since| since.elapsed() < times::STALE)
        });
        let mut relays = relays.into_iter();
        let mut attempts = FuturesUnordered::new();
        let mut patience = RELAY_TIMEOUT + self.node_view.slack();
        let mut awaited = awaited;
        loop {
            attempts.extend(relays.next().map(|relay| {
                let others = group.iter().copied().filter(|member| *member != relay);
                self.open(task, relay, others.collect())
            }));
            match timeout(patience, attempts.next()).await {
                Ok(Some(Ok((stream, frame)))) => {
                    attempts.clear();
                    if forward_findings(stream, frame, awaited.take(), findings)
                        .await
                        .is_ok()
                    {
                        return;
                    }
                }
                Ok(Some(Err(error))) => tracing::debug!(%task, %error, "a relay has failed"),
                Ok(None) => return,
                Err(_) => patience *= 2,
            }
        }
    }

    /// Sends a search to `member`, and returns its first frame.
    async fn open(
        &self,
        task: TaskId,
        member: NodeId,
        members: Vec<NodeId>,
    ) -> Result<(PeerStream, SearchFrame), NetError> {
        let (transport, peer) = self
            .node_view
            .transport_to(member)
            .ok_or(NetError::Unreachable)?;
        let mut opening = pin!(async {
            let mut stream = transport.open(peer).await?;
            stream
                .send_last(&OpeningFrame::Search { task, members })
                .await?;
            let frame = stream.receive().await?.ok_or(NetError::AbortedByPeer)?;
            Ok((stream, frame))
        });
        let opened = match timeout(RELAY_TIMEOUT + self.node_view.slack(), &mut opening).await {
            Ok(opened) => opened,
            Err(_) => {
                lock(&self.silent_since).insert(member, Instant::now());
                let late = timeout(times::TIMEOUT, opening).await;
                late.unwrap_or(Err(NetError::Silent))
            }
        };
        match &opened {
            Ok(_) => _ = lock(&self.silent_since).remove(&member),
            // That says nothing about the member.
            Err(NetError::LimitReached) => {}
            Err(_) => _ = lock(&self.silent_since).insert(member, Instant::now()),
        }
        opened
    }
}

/// Passes on the findings of `stream`, beginning with `frame`.
async fn forward_findings(
    mut stream: PeerStream,
    mut frame: SearchFrame,
    mut awaited: Awaited,
    findings: &FindingSender,
) -> Result<(), NetError> {
    loop {
        // Sending fails only if the search has ended.
        match frame {
            SearchFrame::Holder(holder) => _ = findings.send(SearchProgress::Holder(holder)).await,
            SearchFrame::Verifying => _ = findings.send(SearchProgress::VerifyingRuntimeBlob).await,
            SearchFrame::Relaying => {}
            SearchFrame::ResponsiveMembersAnswered => drop(awaited.take()),
            SearchFrame::Done => return Ok(()),
        }
        // A relay may first have to give up on a member of its own.
        let next = timeout(times::STALE, stream.receive()).await;
        frame = next
            .map_err(|_| NetError::Silent)??
            .ok_or(NetError::AbortedByPeer)?;
    }
}
