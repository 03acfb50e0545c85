//! The messages that peers exchange on streams. Each stream starts with an [`OpeningFrame`], which
//! determines the rest.
//!
//! A request for content can name only a digest and pieces, a tag's hash, or an image. It never
//! carries a URL, path or address (the security rules S2 and S11 in docs/dev/requirements.md). The
//! question that has a member probe an upstream does carry a URL. The *requester* opens a stream,
//! and the *responder* serves it. *Sender* and *receiver* refer to the one message that is being
//! described.
//!
//! Messages are encoded with postcard. docs/dev/wire.md describes the framing, and how messages may
//! change.

use std::time::Duration;

use darter_tracker::{
    Bitmap, ClientErrorRequest, Geometry, NodeId, PieceIndex, PieceProof, PieceRange,
    PullPieceRequest, PullPieceResponse, RegisterRequest, RegisterResponse, ReportPieceRequest,
    ReportPieceResponse, ServiceDownRequest, TaskId, TrackerError,
};
use serde::{Deserialize, Serialize};

use crate::tags::{AcceptHash, TagAnswer, TagId, TagUpdate};
use crate::voucher::Voucher;

/// The first frame of a stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OpeningFrame {
    /// A tracker call. The response is one [`Reply`], and then the stream ends.
    Call(Call),
    /// A session for a task. Both sides send [`SessionFrame`]s until one ends it.
    Session(Offer),
    /// Requests a turn. The response is a [`TurnReply`].
    ///
    /// Closing the stream gives up the turn. The piece itself is requested on another stream. A
    /// requester that uses the turn keeps this stream open until the piece has arrived. It may
    /// instead request the next turn on this stream, with a [`TurnFrame`], once it has chosen the
    /// piece or is about to.
    RequestTurn {
        /// The task.
        task: TaskId,
        /// The number of pieces that the requester has stored. The peer with the fewest is served
        /// first.
        stored_piece_count: u32,
    },
    /// Requests consecutive pieces, on a turn that the responder has given. The response is a
    /// [`PieceReply`] for each piece, possibly after some `Queued` frames. The bytes follow each
    /// `PieceReply::Piece`. After any piece, the responder may end the response or refuse the rest.
    Batch {
        /// The task.
        task: TaskId,
        /// The pieces.
        pieces: PieceRange,
        /// The turn, from [`TurnReply::Turn`].
        ticket: u64,
        /// Whether the requester wants [`VerificationShortcuts::midstates`].
        midstates: bool,
    },
    /// Asks whether the responder has pieces of a task. The response is [`SearchFrame`]s, ending in
    /// `Done`.
    Search {
        /// The task.
        task: TaskId,
        /// Further members that the responder answers for, as their relay.
        members: Vec<NodeId>,
    },
    /// Asks which tasks the responder may have, now and later. The response is
    /// [`CatalogueFrame`]s.
    Catalogue,
    /// Any request outside the data path. The response is [`AnswerFrame`]s.
    Question(EncodedQuestion),
    /// Asks for a sign of life. The response is one empty frame.
    Probe,
}

/// A question, whose type belongs to the crate that owns its subject.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncodedQuestion {
    /// Selects the types of the body and of the answer. A responder that does not know the name
    /// ends the stream.
    pub name: String,
    /// The question in postcard.
    pub body: Vec<u8>,
}

/// A frame of the response to [`OpeningFrame::Question`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AnswerFrame<A> {
    /// A keepalive, sent after each second without another frame.
    Working,
    /// The answer, or one of a series.
    Answer(A),
    /// The series is complete.
    End,
}

/// A frame of the response to [`OpeningFrame::Search`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SearchFrame {
    /// A relay's first frame.
    Relaying,
    /// A relay now waits only for members that have been silent before.
    ResponsiveMembersAnswered,
    /// A member has pieces of the task.
    Holder(Holder),
    /// A member's container runtime has the blob, and the member is verifying it. Sent once a
    /// second.
    Verifying,
    /// Nothing more follows.
    Done,
}

/// A frame of the response to [`OpeningFrame::Catalogue`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogueFrame {
    /// The first bytes of the BLAKE3 hashes of the IDs of further tasks.
    pub keys: Vec<[u8; 4]>,
    /// Whether the frames so far cover all that the responder has.
    pub is_complete: bool,
}

/// A member's pieces of a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// The member.
    pub member: NodeId,
    /// Its piece layout.
    pub geometry: Geometry,
    /// Its pieces.
    pub have: Bitmap,
}

/// A tracker call to the home of a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Call {
    /// See [`darter_tracker::Tracker::register`].
    Register(RegisterRequest),
    /// See [`darter_tracker::Tracker::pull_piece`].
    PullPiece(PullPieceRequest),
    /// See [`darter_tracker::Tracker::report_piece`].
    ReportPiece(ReportPieceRequest),
    /// Withdraws the caller from one task, and releases its leases. See
    /// [`darter_tracker::Tracker::service_down`].
    ServiceDown(ServiceDownRequest),
    /// Complains about a peer. See [`darter_tracker::Tracker::report_error`].
    ReportError(ClientErrorRequest),
    /// Exchanges state between two homes of a task.
    ExchangeHomeState(HomeUpdate),
    /// Looks up a tag at one of its homes.
    AskTag {
        /// The tag.
        tag: TagId,
        /// A hash of the media types that the caller's client accepts.
        accepts: AcceptHash,
        /// A result must be younger than this.
        max_age: Duration,
    },
    /// Tells one of a tag's homes what the tag resolves to, that its lookup has failed, or that the
    /// home must forget it.
    TellTag {
        /// The tag.
        tag: TagId,
        /// The report.
        update: TagUpdate,
    },
}

/// The home's response to a [`Call`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// To `Register`.
    Registered(RegisterResponse),
    /// To `PullPiece`.
    PullPiece(PullPieceResponse),
    /// To `ReportPiece`.
    Reported(ReportPieceResponse),
    /// To `ServiceDown`, `ReportError` and `TellTag`.
    Done,
    /// To any call that failed.
    Failed(TrackerError),
    /// To `ExchangeHomeState`. `None` if no member uses the responder as home for this task.
    HomeState(Option<HomeUpdate>),
    /// To `AskTag`.
    Tag(TagAnswer),
}

/// The state that homes of one task exchange when members disagree about which is the home.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HomeUpdate {
    /// The task.
    pub task: TaskId,
    /// The sender's piece layout.
    pub geometry: Geometry,
    /// The pieces that any of the sender's members has. *Its members* are those that use the sender
    /// as their home.
    pub stored_pieces: Bitmap,
    /// The pieces that its members are fetching from the registry.
    pub leased_pieces: Vec<PieceRange>,
    /// A rotating sample of its members.
    pub members: Vec<NodeId>,
    /// Other homes that have contacted the sender, with the pieces that their members have or
    /// fetch. These homes might be new to the receiver.
    pub other_homes: Vec<(NodeId, Bitmap)>,
}

/// A requester's frame on an [`OpeningFrame::RequestTurn`] stream after [`TurnReply::Turn`].
/// Reusing the stream takes fewer packets than one stream per turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TurnFrame {
    /// Requests another turn, which is answered like the first. The previous turn counts as used:
    /// the requester has chosen its piece or is about to.
    RequestNextTurn {
        /// The number of pieces that the requester has stored by now.
        stored_piece_count: u32,
    },
    /// Passes up the turn.
    Pass,
}

/// The pieces that one side offers at the start of a session. Later offers are
/// [`SessionFrame::Have`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// The task.
    pub task: TaskId,
    /// The sender's piece layout, or `None` if it does not know the task.
    pub geometry: Option<Geometry>,
    /// The pieces that the sender has, if any.
    pub have: Option<Bitmap>,
}

/// A frame of a session after the initiator's offer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionFrame {
    /// The responder's offer, which is its first frame.
    Offer(Offer),
    /// The sender now also has these pieces.
    Have(Vec<PieceRange>),
    /// The sender needs no more updates but still serves the pieces it offered.
    Finished,
}

/// The response to [`OpeningFrame::RequestTurn`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TurnReply {
    /// The requester may take one piece or a batch. It must choose immediately.
    Turn {
        /// Identifies the turn in [`OpeningFrame::Batch`].
        ticket: u64,
        /// A piece that the sender suggests, because no neighbour is known to have it yet. The
        /// sender cycles through such pieces, so that peers take different ones.
        suggested: Option<PieceIndex>,
    },
    /// The sender gives no turn at the moment, for example because its queue of requests for turns
    /// is full.
    Busy,
    /// The sender has nothing of the task.
    NotCached,
}

/// The response to a piece request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PieceReply {
    /// Exactly `length` bytes of the piece follow.
    Piece {
        /// The signed digest of the piece.
        proof: PieceProof,
        /// The number of bytes that follow.
        length: u32,
        /// What makes the piece cheaper to verify.
        shortcuts: VerificationShortcuts,
    },
    /// The turn has expired or was not the requester's, or the sender cannot read the piece at the
    /// moment. Retry, or try another peer.
    Busy,
    /// The sender does not have the piece.
    NotCached,
    /// The request still waits for a slot. Sent each second, so that the transport does not take
    /// the connection for broken.
    Queued,
}

/// Data that saves the receiver of a piece some hashing and signature checks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerificationShortcuts {
    /// The piece's midstates, if they were requested and are known: SHA-256's state before each
    /// eighth of the piece. Each eighth's offset is rounded down to a whole SHA-256 block, and each
    /// state has the byte order of a digest. They let the receiver hash the eighths in parallel. If
    /// the task is one part of a large file, they are states of the whole file's hash.
    pub midstates: Option<Box<[[u8; 32]; 8]>>,
    /// Vouchers for pieces of the batch, though not necessarily for this piece. Each replaces the
    /// checks of several signatures. A batch has no more vouchers than pieces.
    pub vouchers: Vec<Voucher>,
}
