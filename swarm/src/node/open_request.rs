//! A call or an offer that awaits its response.

use std::time::Instant;

use darter_tracker::{LeaseId, NodeId, TaskId};

/// A request without a response.
#[derive(Debug)]
pub(super) struct OpenRequest {
    pub(super) to: NodeId,
    pub(super) kind: RequestKind,
    pub(super) sent: Instant,
    /// The recipient's packet count when the request was sent.
    pub(super) received: u64,
    /// The next check for signs of life, and the packet count at the previous one.
    pub(super) check: (Instant, u64),
}

/// The recipient of a response.
#[derive(Debug)]
pub(super) enum RequestKind {
    /// A pull's call, with the lease that it reports on.
    Pull(TaskId, Option<LeaseId>),
    /// A pull's offer of a session.
    Session(TaskId),
    /// The home's news for another home.
    News,
    /// A call whose reply is ignored.
    Notice,
    /// A call that the node's caller sends.
    External,
}
