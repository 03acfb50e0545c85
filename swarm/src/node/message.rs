//! Messages between nodes, and a node's outputs.

use darter_tracker::{ErrorKind, NodeId, PieceIndex, PieceRange, TaskId};

use crate::task::Action;
use crate::upload::Ticket;
use crate::wire::{Call, Offer, Reply};

/// A message from one node to another about a task.
#[derive(Clone, Debug)]
pub enum NodeMessage {
    /// A call to a home, with the caller's sequence number.
    Call(u64, Box<Call>),
    /// The response to a call.
    Reply(u64, Box<Reply>),
    /// Opens a session.
    Offer(u64, Box<Offer>),
    /// The response to an offer.
    Offered(u64, Box<Offer>),
    /// Requests a turn. Carries the number of pieces that the sender holds.
    Ask(u32),
    /// Offers a turn. May suggest a piece that only the sender has.
    Turn(Ticket, Option<PieceIndex>),
    /// Refuses a turn. `None` means that the sender is busy.
    NoTurn(Option<ErrorKind>),
    /// Withdraws a request for a turn.
    Leave,
    /// Passes up a turn.
    Pass(Ticket),
    /// Takes a turn for this piece.
    Take(Ticket, PieceIndex),
    /// Cancels the request for a piece.
    Cancel(PieceIndex),
    /// Refuses a piece. `None` means that the sender is busy.
    NoPiece(PieceIndex, Option<ErrorKind>),
}

/// An action for the caller.
#[derive(Debug)]
pub enum NodeOutput {
    /// Send a message. If it expects a response ([`NodeMessage::awaited`]) and none arrives, call
    /// [`super::Node::handle_unanswered`]. An unanswered turn expires
    /// ([`super::Node::handle_turn_expired`]).
    Send {
        /// The recipient.
        to: NodeId,
        /// The task.
        task: TaskId,
        /// The message.
        message: NodeMessage,
    },
    /// Announce new pieces to neighbours ([`super::Node::handle_have`]).
    Have {
        /// The recipients.
        peers: Vec<NodeId>,
        /// The task.
        task: TaskId,
        /// The new pieces.
        pieces: Vec<PieceRange>,
    },
    /// Gossip the number of quarters held of a task.
    Announce(TaskId, u8),
    /// A registry action. Report its result to the task with [`super::Node::tell`].
    Registry(TaskId, Action),
    /// Send a piece ([`super::Node::handle_piece`]), then call [`super::Node::handle_given`].
    Serve {
        /// Identifies the upload.
        ticket: Ticket,
        /// The recipient.
        to: NodeId,
        /// The task.
        task: TaskId,
        /// The piece.
        piece: PieceIndex,
    },
    /// Abort an upload.
    Stop(Ticket),
}

impl NodeMessage {
    /// The sequence number, if the message expects a response.
    #[must_use]
    pub fn awaited(&self) -> Option<u64> {
        match self {
            Self::Call(number, call)
                if !matches!(**call, Call::ReportError(_) | Call::Compare(_)) =>
            {
                Some(*number)
            }
            Self::Offer(number, _) => Some(*number),
            _ => None,
        }
    }
}
