//! Requests from a downloader to a task's home, and the home's responses.
//!
//! Here a *run* is any range of consecutive pieces, whether or not it is being fetched. The
//! *registry* is the task's upstream, of whatever kind.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::pause::{Pause, UpstreamKey};
use crate::peer::NodeId;
use crate::piece::{Bitmap, PieceIndex, PieceRange};
use crate::task::{Geometry, TaskId};

/// Registers the caller as a member that downloads a task, or already has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegisterRequest {
    /// The task.
    pub task: TaskId,
    /// The caller's piece layout, if it knows the blob's length.
    pub geometry: Option<Geometry>,
    /// The pieces that the caller already holds, if any.
    pub have: Option<Bitmap>,
    /// Whether the caller has or had another home for this task. That home's leases may still be
    /// active. A home that first learns of the task from a request with this flag must not assume
    /// that the caller is its only downloader.
    pub moved: bool,
    /// The pieces that the caller is fetching from the registry and has not received yet, under
    /// another home's leases or without one. At most [`Self::RUNS_MAX`] runs.
    pub runs: Vec<PieceRange>,
    /// Whether the registry serves the blob only whole, in a single response.
    pub is_rangeless: bool,
}

impl RegisterRequest {
    /// Limit on `runs`: the most runs that a downloader fetches concurrently.
    pub const RUNS_MAX: usize = 16;

    /// The first request of a member that is not fetching yet.
    #[must_use]
    pub fn new(task: TaskId, geometry: Option<Geometry>, have: Option<Bitmap>) -> Self {
        Self {
            task,
            geometry,
            have,
            moved: false,
            runs: Vec::new(),
            is_rangeless: false,
        }
    }
}

/// The home's view of a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegisterResponse {
    /// The task.
    pub task: TaskId,
    /// The piece layout, which the caller must use. `None` while the length is unknown.
    pub geometry: Option<Geometry>,
    /// The members to exchange pieces with. The caller is not among them.
    pub neighbours: Vec<NodeId>,
    /// Whether the caller should advertise the task to the cluster by gossip.
    pub advertise: bool,
    /// Leases for the caller's `runs`. Each covers the start of one run, up to the first piece that
    /// another member fetches or holds. A run without a lease must stop.
    pub leases: Vec<Lease>,
}

/// Asks the home where the caller should get the pieces that it lacks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PullPieceRequest {
    /// The task.
    pub task: TaskId,
    /// The pieces that the caller holds, if any.
    pub have: Option<Bitmap>,
    /// Wanted pieces that none of the caller's neighbours offers, in at most [`Self::LACKING_MAX`]
    /// runs. The `urgent` piece is also listed if only one neighbour offers it, and that neighbour
    /// does not serve it.
    pub lacking: Vec<PieceRange>,
    /// The piece that one of the caller's clients has been waiting for too long, which in the crate
    /// `swarm` normally means 500 ms. A partial read may name a piece at once. If no
    /// member can supply the piece, the home leases it to the caller. The home's limits on
    /// concurrent leases do not apply to that lease.
    pub urgent: Option<PieceIndex>,
    /// Whether the caller can fetch from the registry: it may start another run, and has a client's
    /// valid credentials.
    pub can_fetch: bool,
    /// The registry that the caller fetches from. Members may fetch one task from different
    /// registries. With this field, the home can make the caller wait only for a pause of the
    /// caller's own registry.
    pub registry: Option<UpstreamKey>,
    /// What kind of lease would suit the caller.
    pub options: PullOptions,
}

/// Hints for a lease, which an implementation of `Tracker` may ignore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PullOptions {
    /// The caller wants only the lacking pieces, and a reader is waiting for them.
    pub is_partial_read: bool,
    /// The caller's next request to the registry may be the last that succeeds, for example because
    /// its token is about to expire. The lease should cover as much as one request can fetch.
    pub is_final_request: bool,
    /// The caller's peers are slow, so it wants to try the registry with the lacking run.
    pub is_trial: bool,
    /// The number of pieces that would amortise the registry's time to first byte.
    pub piece_count_min: u32,
}

impl PullPieceRequest {
    /// Limit on `lacking`. Further runs wait for the next call.
    pub const LACKING_MAX: usize = 64;

    /// Returns the run with which the caller wants to try the registry.
    #[must_use]
    pub fn trial_run(&self) -> Option<PieceRange> {
        let run = self.lacking.first().copied();
        run.filter(|_| self.options.is_trial)
    }
}

/// The response to [`PullPieceRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PullPieceResponse {
    /// Fetch these pieces from the registry. Normally no other member gets a lease for them.
    Lease(Lease),
    /// Request the missing pieces from these members.
    Pieces(Vec<PieceSource>),
    /// Other members are fetching. Retry after `retry_after`.
    Wait {
        /// The delay before a retry, if no piece arrives in the meantime.
        retry_after: Duration,
        /// Members to exchange pieces with meanwhile.
        neighbours: Vec<NodeId>,
        /// A pause, during which no member may contact the registry that it names. A caller that
        /// uses a different registry says so in `PullPieceRequest::registry` of its next request.
        paused: Option<Pause>,
    },
    /// The caller holds all pieces.
    Finish {
        /// The piece layout of the finished task.
        geometry: Geometry,
    },
}

/// Identifies a lease at the home that granted it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LeaseId(pub u64);

/// The home's assignment of a run of pieces to one member, which must fetch it from the registry.
///
/// A lease expires if no progress is reported for `lapse`. Its remaining pieces then go to another
/// member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The id, unique at the home.
    pub id: LeaseId,
    /// The pieces.
    pub pieces: PieceRange,
    /// How long the lease lasts without progress.
    pub lapse: Duration,
}

/// A member that has, or is about to have, pieces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PieceSource {
    /// The member.
    pub node: NodeId,
    /// The member's pieces.
    pub pieces: PieceRange,
    /// Whether the member is in another zone. The caller then opens no session with it, and imports
    /// only these pieces.
    pub is_exporter: bool,
}

/// Reports pieces that the caller now holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportPieceRequest {
    /// The task.
    pub task: TaskId,
    /// The lease that the pieces were fetched under, if any.
    pub lease: Option<LeaseId>,
    /// The pieces. An empty list renews the lease: bytes are arriving, but no piece is complete
    /// yet.
    pub pieces: Vec<PieceRange>,
    /// Whether the caller releases the rest of the lease, for example because its credentials are
    /// insufficient.
    pub release: bool,
    /// A time for which other members should not contact the registry. If `release` is set, the
    /// registry has asked for this backoff. Otherwise the registry has accepted the caller's
    /// request but has not started to respond, and other members should not send the same request.
    /// The home accepts a pause only from the member that has the lease.
    pub pause: Option<Pause>,
}

/// The response to [`ReportPieceRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportPieceResponse {
    /// Whether the caller still holds the lease.
    pub lease: LeaseState,
    /// Whether the caller should advertise the task to the cluster by gossip.
    pub advertise: bool,
}

/// The state of a lease after a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseState {
    /// The report named no lease.
    None,
    /// The caller holds the lease, and it was renewed.
    Held,
    /// The lease was completed, was released, has expired, or is not the caller's. Stop fetching.
    Over,
}

/// Tells the home that the caller no longer downloads or serves a task. The name comes from
/// Dragonfly v1, the peer-to-peer system on whose calls these are modelled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceDownRequest {
    /// The task.
    pub task: TaskId,
}

/// Reports a peer that has failed to deliver pieces to the caller. The name comes from Dragonfly
/// v1, which calls a member a *client*.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientErrorRequest {
    /// The task.
    pub task: TaskId,
    /// The member that failed.
    pub peer: NodeId,
    /// The pieces that the caller has requested from that member.
    pub pieces: Vec<PieceRange>,
    /// The kind of failure.
    pub kind: ErrorKind,
}

/// The kinds of peer failure. The first two come from Dragonfly v1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum ErrorKind {
    /// The peer lacks a piece that it offered (in Dragonfly: `FILE_NOT_EXIST`).
    NotFound,
    /// The peer's data does not match its digest or signature (in Dragonfly: `FILE_MD5_NOT_MATCH`).
    Mismatch,
    /// The peer was unreachable, aborted the transfer or timed out.
    Unreachable,
    /// The peer has sent no packet while a response was pending. In the crate `swarm`, the time
    /// limit for that adapts to the network, and is normally 500 ms.
    Silent,
}
