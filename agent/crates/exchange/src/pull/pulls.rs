//! [`Pulls`], which has the state of this node's downloads, and `PullContext`, which has the
//! services that they share.
//!
//! The state has three main components: [`RunningPulls`], [`Reads`] and [`Integrity`].

use std::sync::Arc;

use darter_common::rate::BandwidthLimits;
use darter_common::sizes::BuiltInLimits;
use darter_metrics::Metrics;
use darter_store::{Blob, BlobStatus, Store, StoreError};
use darter_swarm::identity::{ClusterKeys, NodeKey};
use darter_swarm::node::SearchProgress;
use darter_swarm::times;
use darter_tracker::{Geometry, NodeId, PieceSizeRule, TaskId};
use darter_transport::Transport;
use darter_upstream::Upstream;
use futures_util::stream::BoxStream;

use super::error::PullError;
use super::history::PullHistory;
use super::integrity::Integrity;
use super::prefetch::state::Prefetcher;
use super::reads::Reads;
use super::running::RunningPulls;
use super::successor::Successor;
use super::task::PullQueue;
use crate::claims::Claims;
use crate::gossip::Gossip;
use crate::gossip::tracker::GossipTracker;
use crate::notes::Notes;
use crate::questions::{Homes, MemberClient};
use crate::traces::Traces;
use crate::traffic::PeerTraffic;
use crate::vouchers::Vouchers;

/// The services that all pulls of this node share.
pub struct PullContext {
    /// Verifies and stores bytes.
    pub store: Arc<Store>,
    /// The HTTP client for upstreams.
    pub upstream: Arc<Upstream>,
    /// The queue to the node's loop.
    pub queue: PullQueue,
    /// Makes this node's calls to homes.
    pub tracker: Arc<GossipTracker>,
    /// The connections to peers. It is `None` without the cluster's secret.
    pub transport: Option<Transport>,
    /// Knows the members, and the tasks that they have announced. It is `None` without the
    /// cluster's secret.
    pub gossip: Option<Arc<Gossip>>,
    /// The cluster's keys.
    pub keys: Arc<ClusterKeys>,
    /// This node's key, which signs the pieces that it fetches.
    pub node_key: Arc<NodeKey>,
    /// This node's download and upload rate limits.
    pub limits: Arc<BandwidthLimits>,
    /// Chooses the piece size of blobs that have no geometry yet.
    pub piece_size: PieceSizeRule,
    /// The size thresholds, such as the length above which a file is shared in parts.
    pub built_in_limits: BuiltInLimits,
    /// The node's metrics.
    pub metrics: Arc<Metrics>,
    /// Exports spans to a trace collector.
    pub traces: Traces,
}

/// The downloads of this node.
pub struct Pulls {
    pub(crate) context: PullContext,
    /// The pulls in progress, and their background jobs.
    pub running: RunningPulls,
    /// The ranges that clients have read, for a limited number of tasks. The module `plan` uses
    /// them to decide how later reads are served.
    pub(super) reads: Reads,
    /// What this node knows of tasks whose bytes have turned out to be wrong.
    pub(super) integrity: Integrity,
    pub(super) prefetch: Prefetcher,
    /// The finished pulls.
    pub(super) history: PullHistory,
    /// Connects to this agent's successor. After a hot restart, the successor supplies the
    /// remaining bytes of the responses that this agent is still streaming.
    pub successor: Successor,
    /// The number of bytes that each peer has sent to this node.
    pub peer_traffic: PeerTraffic,
    /// A cache of the valid vouchers that this node has received or signed. Uploads use it too.
    pub(crate) vouchers: Arc<Vouchers>,
    /// The cluster's notes.
    pub notes: Arc<Notes>,
    /// The cluster's claims on jobs.
    pub claims: Arc<Claims>,
    pub(super) members: MemberClient,
}

impl Pulls {
    /// Creates the state of a node that has no pull yet. Loads two records that an earlier agent
    /// may have saved in the cache's directory: the tasks that had wrong bytes, and the tasks that
    /// were read in parts.
    #[must_use]
    pub fn new(context: PullContext) -> Arc<Self> {
        let roster = context.gossip.as_ref().map(|gossip| gossip.roster());
        let members = MemberClient::new(context.transport.clone().zip(roster));
        let homes = Homes {
            tracker: context.tracker.clone(),
            members: members.clone(),
        };
        Arc::new(Self {
            running: RunningPulls::default(),
            integrity: Integrity::load(context.store.path()),
            reads: Reads::load(context.store.path()),
            prefetch: Prefetcher::default(),
            history: PullHistory::default(),
            successor: Successor::default(),
            peer_traffic: PeerTraffic::default(),
            vouchers: Arc::new(Vouchers::new(
                context.keys.clone(),
                context.node_key.clone(),
            )),
            notes: Arc::new(Notes::new(homes.clone())),
            claims: Arc::new(Claims::new(homes)),
            members,
            context,
        })
    }

    /// Returns the size thresholds, such as the length above which a file is shared in parts.
    #[must_use]
    pub fn built_in_limits(&self) -> &BuiltInLimits {
        &self.context.built_in_limits
    }

    /// Returns the blob if it is complete in the cache.
    pub(super) fn find_complete(&self, task: &TaskId) -> Option<Arc<Blob>> {
        let blob = self.context.store.find(task)?;
        (blob.status() == BlobStatus::Complete).then_some(blob)
    }

    /// Returns the blob's geometry: the one in the cache, else the one from gossip. Returns a new
    /// one if there is neither, or if the known geometry has another `length`.
    pub(super) fn known_or_new_geometry(
        &self,
        task: &TaskId,
        length: u64,
    ) -> Result<Geometry, PullError> {
        let gossip = self.context.gossip.as_ref();
        let gossiped = gossip.and_then(|gossip| gossip.geometry(task));
        let stored = self.context.store.find(task).map(|blob| *blob.geometry());
        if let Some(geometry) = stored.or(gossiped)
            && geometry.length() == length
        {
            return Ok(geometry);
        }
        let piece_size = self.context.piece_size.piece_size(length);
        Geometry::new(length, piece_size).map_err(PullError::declined)
    }

    /// Opens a blob for writing, and reserves cache space for all of it.
    pub(super) async fn create_blob(
        &self,
        task: TaskId,
        geometry: Geometry,
    ) -> Result<Arc<Blob>, PullError> {
        let blob = self
            .open_blob_with_room_for(task, geometry, geometry.length())
            .await?;
        let all_pieces = None;
        blob.mark_wanted(all_pieces);
        Ok(blob)
    }

    /// Opens a blob for writing, and fails if the cache cannot make room for `wanted_bytes` or if
    /// the disk hangs. The space is reserved only when the caller passes the wanted pieces to
    /// `Blob::mark_wanted`.
    pub(super) async fn open_blob_with_room_for(
        &self,
        task: TaskId,
        geometry: Geometry,
        wanted_bytes: u64,
    ) -> Result<Arc<Blob>, PullError> {
        let open = || {
            self.context
                .store
                .open_sparse_with_timeout(task, geometry, wanted_bytes)
        };
        let opened = match open().await {
            // A blob that a client has requested takes priority over prefetched blobs that no
            // client has read. `release_unread` lets the store evict those, and returns whether
            // there were any.
            Err(StoreError::Full { .. }) if self.prefetch.release_unread() => open().await,
            opened => opened,
        };
        opened.map_err(|error| match error {
            StoreError::Stopped => PullError::Stopping,
            error => error.into(),
        })
    }

    /// Waits, for at most `times::LONGEST_WAIT`, until the cache has no transient copy of a task.
    /// The wait also ends when the agent stops. A transient copy frees each piece once it has been
    /// read, so it cannot serve a second reader.
    pub(super) async fn wait_while_transient(&self, task: &TaskId) {
        let copy_gone = self.context.store.wait_while_transient(task);
        let copy_gone = tokio::time::timeout(times::LONGEST_WAIT, copy_gone);
        self.running.stopping().run_until_cancelled(copy_gone).await;
    }

    /// Returns the peers that have announced a task in gossip, each with its progress in quarters
    /// of the task: 0 if it has only started, and 4 if it has every piece.
    pub(super) fn announced_holders(&self, task: &TaskId) -> Vec<(NodeId, u8)> {
        match &self.context.gossip {
            Some(gossip) => gossip.announced_quarters_by_peer(task),
            None => Vec::new(),
        }
    }

    /// Asks all peers which pieces of a task they have.
    pub(super) fn find_holders(&self, task: TaskId) -> BoxStream<'static, SearchProgress> {
        let PullContext {
            tracker, node_key, ..
        } = &self.context;
        let caller = node_key.id();
        tracker.search.find(task, caller)
    }

    /// Returns whether the cache has a piece of a task, or a peer has announced that it has or is
    /// pulling the task. Sends no request, and does not mark the blob as used.
    pub(super) fn is_cached_or_announced(&self, task: &TaskId) -> bool {
        let stored = self.context.store.peek(task);
        stored.is_some_and(|(_, pieces)| !pieces.is_empty())
            || !self.announced_holders(task).is_empty()
    }

    /// Chooses between two IDs of one file: `current`, which this release of darter gives it, and
    /// `earlier`, which earlier releases give it. Returns `earlier` if a member is known to have or
    /// pull the file under that ID, so that the file need not be downloaded again. Returns
    /// `current` otherwise, and also if this node has the whole file under `current`. The client
    /// must have a grant for both IDs.
    #[must_use]
    pub fn choose_task_id(&self, current: TaskId, earlier: TaskId) -> TaskId {
        let prefers_earlier =
            self.is_cached_or_announced(&earlier) && self.find_complete(&current).is_none();
        if prefers_earlier { earlier } else { current }
    }
}
