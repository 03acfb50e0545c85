//! The types that all members of a swarm share, and [`Tracker`], the trait with the five calls to a
//! task's coordinator.
//!
//! The calls follow those of Dragonfly v1, a peer-to-peer system for images, in which each call
//! names the *supernode* to ask: a dedicated server that coordinates downloads. Here the `node`
//! argument names the task's *home*, an ordinary agent. Every member computes locally which agent
//! that is. So the interface is the same, but it needs no supernode.
//!
//! `docs/glossary.md` defines the terms. In this crate, *registry* stands for any upstream.
//!
//! Suggested reading order: [`digest`] and [`task`] (the content), [`piece`] (the units of
//! transfer), [`peer`] (the members), [`request`] (calls to a home), [`event`] (broadcasts),
//! [`error`]. `pause` has the backoffs that upstreams ask for.
//! [`memory`] is the in-memory implementation. [`conformance`] is the suite that every
//! implementation passes.
//!
//! This crate has no sockets, encodings, keys or clocks. Its types derive serde's traits, and the
//! agent encodes and sends them.

#![warn(missing_docs)]

pub mod conformance;
pub mod digest;
pub mod error;
pub mod event;
pub mod memory;
pub mod pause;
pub mod peer;
pub mod piece;
pub mod request;
pub mod task;

pub use digest::{Digest, DigestError};
pub use error::TrackerError;
pub use event::{EventBody, GossipEvent};
pub use pause::{Pause, UpstreamKey};
pub use peer::{NodeId, Role};
pub use piece::{Bitmap, PieceDigest, PieceIndex, PieceProof, PieceRange, PieceSize, Signer};
pub use request::{
    ClientErrorRequest, ErrorKind, Lease, LeaseId, LeaseState, PieceSource, PullOptions,
    PullPieceRequest, PullPieceResponse, RegisterRequest, RegisterResponse, ReportPieceRequest,
    ReportPieceResponse, ServiceDownRequest,
};
pub use task::{Geometry, GeometryError, PieceSizeRule, TaskId};

use std::future::Future;

/// The calls that a downloader makes to the home of a task.
///
/// The caller's identity is not an argument. It comes from the authenticated transport, so a member
/// cannot register, report or withdraw on behalf of another. `node` is the member to call. An
/// implementation answers locally if `node` is the caller itself.
///
/// Every call may fail with [`TrackerError`]. A download can finish even if all calls fail, because
/// a downloader without a home fetches directly from the registry.
pub trait Tracker: Send + Sync {
    /// Registers the caller as a downloader of a task and returns the home's view of the task.
    fn register(
        &self,
        node: NodeId,
        request: RegisterRequest,
    ) -> impl Future<Output = Result<RegisterResponse, TrackerError>> + Send;

    /// Despite its name, this call transfers no piece. It asks the home for the caller's next step:
    /// fetch a leased run from the registry, contact a holder, wait, or finish.
    fn pull_piece(
        &self,
        node: NodeId,
        request: PullPieceRequest,
    ) -> impl Future<Output = Result<PullPieceResponse, TrackerError>> + Send;

    /// Reports pieces that the caller holds, and renews the lease they were fetched under.
    fn report_piece(
        &self,
        node: NodeId,
        request: ReportPieceRequest,
    ) -> impl Future<Output = Result<ReportPieceResponse, TrackerError>> + Send;

    /// Withdraws the caller from one task, and not from all as the name suggests. The home stops
    /// naming the caller as a neighbour or holder of that task, and releases the caller's leases
    /// for it.
    fn service_down(
        &self,
        node: NodeId,
        request: ServiceDownRequest,
    ) -> impl Future<Output = Result<(), TrackerError>> + Send;

    /// Reports a peer that lacked a piece it had offered, served bad data, was unreachable, or was
    /// silent. Despite its name, the request has nothing to do with an agent's clients.
    fn report_error(
        &self,
        node: NodeId,
        request: ClientErrorRequest,
    ) -> impl Future<Output = Result<(), TrackerError>> + Send;
}
