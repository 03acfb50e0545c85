//! Messages between nodes, and a node's outputs.
//!
//! An `Offer` announces all pieces of a task that a node has at the start of a session. A node
//! opens a session by sending its own, and the peer responds with another. Later pieces are
//! announced with `NodeOutput::Have`.
//!
//! A `TurnTicket` identifies one turn, from the request for it until its upload ends.

use darter_tracker::{ErrorKind, Geometry, NodeId, PieceIndex, PieceRange, TaskId};

use crate::task::Action;
use crate::upload::TurnTicket;
use crate::wire::{Call, Offer, Reply};

/// Pairs a request, which is a `Call` or an `OfferSession`, with its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestNumber(pub u64);

/// The reason a peer gives no turn or no piece. `Some` is a failure of the peer. `None` means that
/// the peer is not to blame: it is busy, or the turn has already ended.
pub type SenderFaultIfAny = Option<ErrorKind>;

/// A message from one node to another about a task. [`crate::wire`] has the frames that carry it
/// between agents. Agents signal some messages, such as `SessionEnded`, by ending a stream.
#[derive(Clone, Debug)]
pub enum NodeMessage {
    /// A call to a home.
    Call(RequestNumber, Box<Call>),
    /// The response to a call.
    Reply(RequestNumber, Box<Reply>),
    /// Asks to open a session.
    OfferSession(RequestNumber, Box<Offer>),
    /// The response to `OfferSession`.
    OfferAnswer(RequestNumber, Box<SessionAnswer>),
    /// Ends a session.
    SessionEnded {
        /// Whether the node that ends the session still serves the pieces that it has offered.
        serving: bool,
    },
    /// Requests a turn. Carries the number of the task's pieces that the requester has, because
    /// requesters with fewer pieces are served first. A requester that imports a piece into its
    /// zone from this peer sends 0.
    RequestTurn(u32),
    /// Gives the requester a turn. May suggest a piece to take, so that different requesters take
    /// different pieces.
    Turn(TurnTicket, Option<PieceIndex>),
    /// Refuses a `RequestTurn`.
    NoTurn(SenderFaultIfAny),
    /// Withdraws a request for a turn.
    WithdrawTurnRequest,
    /// Declines a turn that the peer has given.
    PassUpTurn(TurnTicket),
    /// Uses a turn to request these pieces, which form one batch.
    TakeTurn(TurnTicket, PieceRange),
    /// Cancels the `TakeTurn` whose batch starts at this piece.
    CancelBatch(PieceIndex),
    /// Refuses the `TakeTurn` whose batch starts at this piece.
    NoPiece(PieceIndex, SenderFaultIfAny),
}

/// An action for the code that drives the node.
#[derive(Debug)]
pub enum NodeOutput {
    /// Send a message. Call `Node::handle_unanswered` if a `Call` or an `OfferSession` cannot be
    /// delivered.
    Send {
        /// The recipient, which for a call may be this node.
        to: NodeId,
        /// The task.
        task: TaskId,
        /// The message.
        message: NodeMessage,
    },
    /// Announce new pieces to neighbours. On each neighbour, the announcement goes to
    /// `Node::handle_have`.
    Have {
        /// The recipients.
        peers: Vec<NodeId>,
        /// The task.
        task: TaskId,
        /// The new pieces.
        pieces: Vec<PieceRange>,
    },
    /// Send the member anything that makes it send a packet back.
    Probe(NodeId),
    /// Gossip how much of a task this node has, in quarters (0 to 4).
    GossipProgress(TaskId, Geometry, u8),
    /// Ask the members for the holders of a task, and report to `Node::handle_search_progress`.
    Search {
        /// The task.
        task: TaskId,
        /// The member whose call has caused the search. The search may skip this member.
        caller: NodeId,
    },
    /// A member has reported that it has all of a task whose home is this node. If this node is a
    /// seed, it may then download and store the blob too.
    MemberCompleted(TaskId, Geometry),
    /// An action that concerns the upstream. Pass its result, if it has one, to the task's
    /// downloader with `Node::with_downloader`.
    UpstreamAction(TaskId, Action),
    /// Send pieces, then call `Node::handle_uploaded` or `Node::handle_upload_failed`.
    Serve {
        /// Identifies the upload.
        ticket: TurnTicket,
        /// The recipient.
        to: NodeId,
        /// The task.
        task: TaskId,
        /// The pieces.
        pieces: PieceRange,
    },
    /// A turn is over. Abort its upload, if it has one.
    StopUpload(TurnTicket),
    /// The response to a call that belongs to none of this node's pulls (see
    /// `Node::track_call_outside_pull`).
    Replied(RequestNumber, Box<Reply>),
}

/// The response to a peer's `OfferSession`.
#[derive(Clone, Debug)]
pub enum SessionAnswer {
    /// The session is open, and the `Offer` lists the responder's pieces.
    Open(Offer),
    /// The responder is not pulling the task. The `Offer` lists its stored pieces, and no update
    /// follows.
    StoredPiecesOnly(Offer),
    /// The responder's pull has reached its limit on sessions, in all or with this requester. Or
    /// that pull uses no peers, or has a different geometry from the requester's pull.
    Declined,
}
