//! What nodes say to each other, and what a node wants to have done.

use darter_tracker::{ErrorKind, NodeId, PieceIndex, PieceRange, TaskId};

use crate::task::Action;
use crate::upload::Ticket;
use crate::wire::{Call, Offer, Reply};

/// What one node says to another about a task.
#[derive(Clone, Debug)]
pub enum Message {
    /// A call to a home, under a number of the caller's.
    Call(u64, Box<Call>),
    /// The answer.
    Reply(u64, Box<Reply>),
    /// The sender begins a session.
    Offer(u64, Box<Offer>),
    /// The answer.
    Offered(u64, Box<Offer>),
    /// Asks for a turn, and says how many pieces the sender holds.
    Ask(u32),
    /// It is the receiver's turn. The piece is one that only the sender has.
    Turn(Ticket, Option<PieceIndex>),
    /// There is no turn for the receiver; `None` is busy.
    NoTurn(Option<ErrorKind>),
    /// The sender waits for no turn any more.
    Leave,
    /// The sender has no use for the turn.
    Pass(Ticket),
    /// The sender uses the turn for this piece.
    Take(Ticket, PieceIndex),
    /// The sender does not want the piece any more.
    Cancel(PieceIndex),
    /// The receiver does not get the piece; `None` is busy.
    NoPiece(PieceIndex, Option<ErrorKind>),
}

/// What a node wants to have done.
#[derive(Debug)]
pub enum Output {
    /// Send a message. If it waits for an answer ([`Message::awaited`]) and none comes, call [`super::Node::handle_unanswered`].
    /// A turn that nothing is said to lapses ([`super::Node::handle_lapsed`]).
    Send {
        /// To whom.
        to: NodeId,
        /// About what.
        task: TaskId,
        /// What.
        message: Message,
    },
    /// Tell neighbours that these pieces are held ([`super::Node::handle_have`]).
    Have {
        /// Whom.
        peers: Vec<NodeId>,
        /// About what.
        task: TaskId,
        /// Which.
        pieces: Vec<PieceRange>,
    },
    /// Tell the cluster how many quarters of a task are held.
    Announce(TaskId, u8),
    /// What concerns the registry, to be answered to the task itself ([`super::Node::tell`]).
    Registry(TaskId, Action),
    /// Send a piece ([`super::Node::handle_piece`]), and call [`super::Node::handle_given`] once it has left.
    Serve {
        /// Names the upload.
        ticket: Ticket,
        /// To whom.
        to: NodeId,
        /// Of what.
        task: TaskId,
        /// Which.
        piece: PieceIndex,
    },
    /// Send no more of it.
    Stop(Ticket),
}

impl Message {
    /// The number under which the sender waits for an answer, if it does.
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
