//! Messages between nodes, and a node's outputs.

use darter_tracker::{ErrorKind, Geometry, NodeId, PieceIndex, PieceRange, TaskId};

use crate::task::Action;
use crate::upload::TurnTicket;
use crate::wire::{Call, Offer, Reply};

/// Identifies a call to a home or an offer of a session, and its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestNumber(pub u64);

/// The reason a peer gives no turn or no piece. `None` means that it is not to blame: it is busy,
/// or the turn has already ended.
pub type PeerRefusal = Option<ErrorKind>;

/// A message from one node to another about a task. [`crate::wire`] has the frames that carry it
/// between agents, where the end of a stream stands for some of these.
#[derive(Clone, Debug)]
pub enum NodeMessage {
    /// A call to a home.
    Call(RequestNumber, Box<Call>),
    /// The response to a call.
    Reply(RequestNumber, Box<Reply>),
    /// Opens a session, in which two neighbours tell each other which pieces they have.
    OfferSession(RequestNumber, Box<Offer>),
    /// The response to an offer.
    OfferAnswer(RequestNumber, Box<SessionAnswer>),
    /// Ends a session.
    SessionEnded {
        /// Whether the sender still serves the pieces that it offered.
        serving: bool,
    },
    /// Requests a turn, which is the permission to take one batch of pieces. Carries the number of
    /// pieces that the requester holds.
    RequestTurn(u32),
    /// Offers a turn. May suggest a piece that, as far as the sender knows, no other member has.
    Turn(TurnTicket, Option<PieceIndex>),
    /// Refuses a turn.
    NoTurn(PeerRefusal),
    /// Withdraws a request for a turn.
    WithdrawTurnRequest,
    /// Passes up a turn.
    PassUpTurn(TurnTicket),
    /// Takes a turn for these pieces.
    TakeTurn(TurnTicket, PieceRange),
    /// Cancels the `TakeTurn` whose batch starts at this piece.
    CancelBatch(PieceIndex),
    /// Refuses the `TakeTurn` whose batch starts at this piece.
    NoPiece(PieceIndex, PeerRefusal),
}

/// An action for the code that drives the node.
#[derive(Debug)]
pub enum NodeOutput {
    /// Send a message. Call `Node::handle_unanswered` if a call or an offer cannot be delivered.
    Send {
        /// The recipient, which for a call may be this node.
        to: NodeId,
        /// The task.
        task: TaskId,
        /// The message.
        message: NodeMessage,
    },
    /// Announce new pieces to neighbours (`Node::handle_have`).
    Have {
        /// The recipients.
        peers: Vec<NodeId>,
        /// The task.
        task: TaskId,
        /// The new pieces.
        pieces: Vec<PieceRange>,
    },
    /// Gossip how much of a task this node holds, in quarters (0 to 4).
    GossipProgress(TaskId, Geometry, u8),
    /// Ask the members for the holders of a task, and report to `Node::handle_search_progress`.
    Search {
        /// The task.
        task: TaskId,
        /// The member whose call has caused the search. It need not be asked.
        caller: NodeId,
    },
    /// A member has told this node, as a home, that it holds all of a task. A seed may then store
    /// the blob too.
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
    /// The result of a call that `Node::track_call_outside_pull` tracks.
    Replied(RequestNumber, Box<Reply>),
}

/// The response to a peer's offer of a session.
#[derive(Clone, Debug)]
pub enum SessionAnswer {
    /// The session is open, and this is its first message.
    Open(Offer),
    /// This node is not pulling the task, so no update follows this offer of its stored pieces.
    StoredPiecesOnly(Offer),
    /// The pull has enough sessions, uses no peers, or has another piece layout than the peer.
    Declined,
}
