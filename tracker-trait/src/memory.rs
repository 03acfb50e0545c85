//! An in-memory tracker: the simplest one that meets every guarantee of the interface.
//!
//! One [`MemoryCluster`] holds all state. [`MemoryCluster::node`] returns a member's view of it,
//! which implements [`Tracker`]. All homes share that state, so a call ignores its `node` argument,
//! which names the home. This tracker leases one piece at a time, introduces all members to each
//! other and never expires state. It illustrates the interface and is not meant to be fast.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::{
    Bitmap, ClientErrorRequest, Geometry, Lease, LeaseId, LeaseState, NodeId, PieceIndex,
    PieceRange, PieceSource, PullPieceRequest, PullPieceResponse, RegisterRequest,
    RegisterResponse, ReportPieceRequest, ReportPieceResponse, ServiceDownRequest, TaskId, Tracker,
    TrackerError,
};

/// How long a caller of `pull_piece` is told to wait if it gets neither a member to download from
/// nor a lease.
const RETRY_AFTER: Duration = Duration::from_millis(10);

/// Whether a caller is told to announce its task by gossip. Here every caller is.
const SHOULD_ANNOUNCE_TASK: bool = true;

/// How long a lease lasts without progress. Leases never expire here, so a member that stops must
/// give up its leases with `Tracker::service_down`.
const LEASE_TIMEOUT: Duration = Duration::MAX;

/// The state that all members share.
#[derive(Clone, Debug, Default)]
pub struct MemoryCluster(Arc<Mutex<BTreeMap<TaskId, MemoryTask>>>);

#[derive(Debug, Default)]
struct MemoryTask {
    geometry: Option<Geometry>,
    /// The registered members, each with the pieces that it has.
    members: BTreeMap<NodeId, BTreeSet<PieceIndex>>,
    /// The fetcher and the piece of each lease.
    leases: BTreeMap<LeaseId, (NodeId, PieceIndex)>,
    last_lease_id: u64,
    /// The reported errors, as pairs of the member that has complained and the peer that it blames.
    blamed: BTreeSet<(NodeId, NodeId)>,
}

/// One member's view of the cluster.
#[derive(Clone, Debug)]
pub struct MemoryTracker {
    me: NodeId,
    cluster: MemoryCluster,
}

impl MemoryCluster {
    /// Returns the tracker for member `me`.
    #[must_use]
    pub fn node(&self, me: NodeId) -> MemoryTracker {
        MemoryTracker {
            me,
            cluster: self.clone(),
        }
    }

    fn tasks(&self) -> MutexGuard<'_, BTreeMap<TaskId, MemoryTask>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl MemoryTask {
    /// Adds `have` to the pieces that the member `node` is known to have.
    fn add_pieces(&mut self, node: NodeId, have: Option<&Bitmap>) {
        if let (Some(have), Some(member_pieces)) = (have, self.members.get_mut(&node)) {
            member_pieces.extend(have.iter());
        }
    }

    /// Replaces the leases of `node` with leases for the `runs` that it is fetching already. A
    /// lease covers only one piece here, so `node` gets a lease for the first piece of each run. A
    /// run is skipped if any member has its first piece, or has a lease for that piece.
    fn replace_leases(&mut self, node: NodeId, runs: &[PieceRange]) -> Vec<Lease> {
        self.leases.retain(|_, (fetcher, _)| *fetcher != node);
        let mut leases = Vec::new();
        for piece in runs
            .iter()
            .take(RegisterRequest::RUNS_MAX)
            .map(|run| run.first)
        {
            let leased = self.leases.values().any(|(_, other)| *other == piece);
            if !leased
                && !self
                    .members
                    .values()
                    .any(|member_pieces| member_pieces.contains(&piece))
            {
                leases.push(self.issue_lease(node, piece));
            }
        }
        leases
    }

    fn issue_lease(&mut self, node: NodeId, piece: PieceIndex) -> Lease {
        self.last_lease_id += 1;
        let id = LeaseId(self.last_lease_id);
        self.leases.insert(id, (node, piece));
        Lease {
            id,
            pieces: PieceRange {
                first: piece,
                count: 1,
            },
            lapse: LEASE_TIMEOUT,
        }
    }

    /// Returns another member that has `piece` and that `requester` has not reported for an error.
    fn find_holder(&self, requester: NodeId, piece: PieceIndex) -> Option<NodeId> {
        let is_usable_holder = |(node, member_pieces): &(&NodeId, &BTreeSet<PieceIndex>)| {
            **node != requester
                && member_pieces.contains(&piece)
                && !self.blamed.contains(&(requester, **node))
        };
        self.members
            .iter()
            .find(is_usable_holder)
            .map(|(node, _)| *node)
    }
}

impl Tracker for MemoryTracker {
    async fn register(
        &self,
        _node: NodeId,
        request: RegisterRequest,
    ) -> Result<RegisterResponse, TrackerError> {
        let mut tasks = self.cluster.tasks();
        let task = tasks.entry(request.task).or_default();
        if let (Some(known), Some(claimed)) = (task.geometry, request.geometry)
            && known.length() != claimed.length()
        {
            return Err(TrackerError::Refused {
                reason: "another length is known".to_owned(),
            });
        }
        task.geometry = task.geometry.or(request.geometry);
        let neighbours = task
            .members
            .keys()
            .copied()
            .filter(|node| *node != self.me)
            .collect();
        task.members.entry(self.me).or_default();
        task.add_pieces(self.me, request.have.as_ref());
        let leases = task.replace_leases(self.me, &request.runs);
        Ok(RegisterResponse {
            task: request.task,
            geometry: task.geometry,
            neighbours,
            advertise: SHOULD_ANNOUNCE_TASK,
            leases,
        })
    }

    async fn pull_piece(
        &self,
        _node: NodeId,
        request: PullPieceRequest,
    ) -> Result<PullPieceResponse, TrackerError> {
        let mut tasks = self.cluster.tasks();
        let not_registered = TrackerError::NotRegistered { task: request.task };
        let task = tasks
            .get_mut(&request.task)
            .filter(|task| task.members.contains_key(&self.me))
            .ok_or(not_registered.clone())?;
        // The caller must also register again if no member has supplied the geometry yet.
        let geometry = task.geometry.ok_or(not_registered)?;
        task.add_pieces(self.me, request.have.as_ref());
        let caller_pieces = &task.members[&self.me];
        let caller_has_all_pieces = caller_pieces.len() == geometry.pieces() as usize;
        if caller_has_all_pieces {
            return Ok(PullPieceResponse::Finish { geometry });
        }
        let missing: Vec<PieceIndex> = (0..geometry.pieces())
            .map(PieceIndex)
            .filter(|piece| !caller_pieces.contains(piece))
            .collect();
        // A `PieceSource` names a member that has a piece. The caller needs one only for the pieces
        // that none of its neighbours offers. It lists those pieces in `request.lacking`.
        let mut sources = Vec::new();
        for piece in missing
            .iter()
            .filter(|piece| request.lacking.iter().any(|run| run.contains(**piece)))
        {
            if let Some(node) = task.find_holder(self.me, *piece) {
                sources.push(PieceSource {
                    node,
                    pieces: PieceRange {
                        first: *piece,
                        count: 1,
                    },
                    is_exporter: false,
                });
            }
        }
        if !sources.is_empty() {
            return Ok(PullPieceResponse::Pieces(sources));
        }
        let leased: BTreeSet<PieceIndex> = task.leases.values().map(|(_, piece)| *piece).collect();
        let leasable = missing
            .into_iter()
            .find(|piece| !leased.contains(piece) && task.find_holder(self.me, *piece).is_none());
        let can_fetch_from_upstream = request.can_fetch;
        if let Some(piece) = leasable
            && can_fetch_from_upstream
        {
            return Ok(PullPieceResponse::Lease(task.issue_lease(self.me, piece)));
        }
        let neighbours = task
            .members
            .keys()
            .copied()
            .filter(|node| *node != self.me)
            .collect();
        Ok(PullPieceResponse::Wait {
            retry_after: RETRY_AFTER,
            neighbours,
            paused: None,
        })
    }

    async fn report_piece(
        &self,
        _node: NodeId,
        request: ReportPieceRequest,
    ) -> Result<ReportPieceResponse, TrackerError> {
        let mut tasks = self.cluster.tasks();
        let not_registered = TrackerError::NotRegistered { task: request.task };
        let task = tasks.get_mut(&request.task).ok_or(not_registered.clone())?;
        let is_lease_holder = request.lease.is_some_and(|lease| {
            task.leases
                .get(&lease)
                .is_some_and(|(node, _)| *node == self.me)
        });
        let caller_pieces = task.members.get_mut(&self.me).ok_or(not_registered)?;
        caller_pieces.extend(request.pieces.iter().flat_map(|run| run.iter()));
        let caller_pieces = caller_pieces.clone();
        task.leases.retain(|lease, (_, piece)| {
            let is_released = request.release && is_lease_holder && Some(*lease) == request.lease;
            !caller_pieces.contains(piece) && !is_released
        });
        let lease = match request.lease {
            None => LeaseState::None,
            Some(lease) if is_lease_holder && task.leases.contains_key(&lease) => LeaseState::Held,
            Some(_) => LeaseState::Over,
        };
        Ok(ReportPieceResponse {
            lease,
            advertise: SHOULD_ANNOUNCE_TASK,
        })
    }

    // The calling member leaves the task.
    async fn service_down(
        &self,
        _node: NodeId,
        request: ServiceDownRequest,
    ) -> Result<(), TrackerError> {
        if let Some(task) = self.cluster.tasks().get_mut(&request.task) {
            task.members.remove(&self.me);
            task.leases.retain(|_, (node, _)| *node != self.me);
        }
        Ok(())
    }

    // The calling member complains about a peer. "Client" in `ClientErrorRequest` means the calling
    // member.
    async fn report_error(
        &self,
        _node: NodeId,
        request: ClientErrorRequest,
    ) -> Result<(), TrackerError> {
        let mut tasks = self.cluster.tasks();
        let task = tasks
            .get_mut(&request.task)
            .filter(|task| task.members.contains_key(&self.me))
            .ok_or(TrackerError::NotRegistered { task: request.task })?;
        task.blamed.insert((self.me, request.peer));
        Ok(())
    }
}
