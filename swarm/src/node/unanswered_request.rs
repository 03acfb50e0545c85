//! A request that is still open, which means that it awaits its response. It is either a *call* to
//! a home, such as `Register` or `ReportPiece`, or asks a peer for a *session*, the stream on which
//! two members tell each other which pieces they have.

use std::time::Instant;

use darter_tracker::{LeaseId, NodeId, TaskId};

/// A request whose response has not arrived yet.
#[derive(Debug)]
pub(super) struct UnansweredRequest {
    pub(super) to: NodeId,
    pub(super) kind: RequestKind,
    pub(super) sent_at: Instant,
    /// The recipient's packet count (the packets received from it so far) when the request was
    /// sent.
    pub(super) packets_at_send: u64,
}

/// The purpose of a request, which decides where its response goes.
#[derive(Debug)]
pub(super) enum RequestKind {
    /// A pull's call. The lease is set if the call is a `ReportPiece` that names one.
    Pull(TaskId, Option<LeaseId>),
    /// A pull's request to open a session.
    Session(TaskId),
    /// A call in which this node, as a task's home, sends the task's state to another member that
    /// may also act as its home. A task has several acting homes while the members disagree about
    /// which one ranks first.
    HomeUpdate,
    /// A call for whose reply no pull waits: the call `ReportError`, or any call of a pull that has
    /// ended. A pull whose blob becomes transient goes on without the task's home, so its calls to
    /// that home are of this kind too. The reply only shows that the home responds.
    UnawaitedCall,
    /// A call that another part of the agent makes through the `Tracker` trait, and not for a pull.
    /// The code that drives the `Node` sends the call. The `Node` only tracks it, and later outputs
    /// its reply or its failure (`Node::track_call_outside_pull`).
    CallOutsidePull,
}
