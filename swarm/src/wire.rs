//! The messages that peers exchange on streams. Each stream starts with an [`OpeningFrame`], which
//! determines the rest.
//!
//! A request for content can name only a digest and pieces, a tag's hash, or an image. It never
//! carries a URL, path or address (the security rules S2 and S11 in docs/dev/requirements.md). A
//! request to probe an upstream, which follows [`OpeningFrame::Images`], does carry a URL. The
//! *requester* opens a stream, and the *responder* serves it. *Sender* and *receiver* refer to the
//! one message that is being described.
//!
//! Messages are encoded with postcard. docs/dev/wire.md describes the framing, and how messages may
//! change.

use std::time::Duration;

use darter_tracker::{
    Bitmap, ClientErrorRequest, Geometry, NodeId, PieceDigest, PieceIndex, PieceProof, PieceRange,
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
    /// Requests a turn. The response is a [`TurnReply`], possibly after some `Queued` frames.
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
    /// An operator's command. The response is a [`CommandReply`], possibly after some `Working`
    /// frames.
    Command(Command),
    /// Requests the responder's human-readable name and zone. The response is a [`MemberName`].
    RequestMemberName,
    /// The next frame is a request about images by name, which the agent's `images` crate defines.
    Images,
    /// A message about wrong bytes. The response is one `bool`: whether the responder has recorded
    /// the notice (`WrongBytesServed`), finds that the client must not resume its download
    /// (`IsResumeRefused`), or has discarded a copy (`WrongPieces`).
    WrongBytesNotice(DamageNotice),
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
        /// Further members for the responder to ask.
        members: Vec<NodeId>,
    },
    /// Requests the responder's health and traffic. The response is a [`NodeReport`].
    RequestNodeReport,
    /// Reads a *note*, a short text that one member stores for others, such as when an upstream
    /// last served a file. The first field is the note's name. It is a `TaskId` so that the note
    /// has a home, which is the responder. If the second field has a text, that text first replaces
    /// the note. The response is a [`Note`].
    Note(TaskId, Option<Vec<u8>>),
    /// Asks for the responder's progress with these entries of the `hold` list. The response is a
    /// [`HoldReport`].
    Hold(Vec<HoldQuery>),
    /// Asks what the responder has recorded about the image, file or model with this name, for
    /// `darter why`. The response is a `String` of JSON, so that a later release can add fields.
    Why(String),
}

/// A note's text and its age. An empty text means that there is no note.
pub type Note = (Vec<u8>, std::time::Duration);

/// An entry of the requester's `hold` list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HoldQuery {
    /// A hash of the entry as it is configured: its name, its setting `source` and its options. An
    /// id of all zeros matches no entry, so such a query only asks whether `node_selector` selects
    /// the responder.
    pub entry_id: [u8; 32],
    /// The entry's selector, which says which nodes must have the entry.
    pub node_selector: String,
    /// If set, the entry counts as ready only after a check of its upstream for a newer revision.
    /// That check must have begun at most this long ago.
    pub upstream_check_age_max: Option<std::time::Duration>,
}

/// The response to [`OpeningFrame::Hold`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HoldReport {
    /// The member's `node.name`.
    pub name: String,
    /// The state for each query.
    pub states: Vec<HoldState>,
}

/// One member's progress with one entry of the `hold` list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HoldState {
    /// The entry's node selector does not match the member.
    Unselected,
    /// The member's configuration lacks the entry, or has a different entry under the same name.
    EntryNotConfigured,
    /// The member is downloading the entry, is about to, or has yet to finish the check that
    /// `upstream_check_age_max` demands.
    Working {
        /// The bytes that have arrived.
        done: u64,
        /// The total bytes of the entry, as far as they are known.
        bytes: u64,
    },
    /// The member has all of the entry.
    Ready {
        /// The revision that the member has: the first hex digits of a model's commit, or of an
        /// image's digest. It is `None` for a single file, and also if the upstream reports
        /// neither.
        commit: Option<String>,
        /// A remark for the operator: why the last check of the entry's upstream has failed, that
        /// the check got a stale response, or else how the entry could take less disk space.
        problem: Option<String>,
    },
    /// The entry is not ready for this reason, such as a failed download or a rate limit. The
    /// member may still have an earlier revision.
    Failed(String),
}

/// A member's health and traffic. The traffic includes that of its node's earlier agents, which
/// have saved their counts in the cache directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// The member's `node.name`.
    pub name: String,
    /// The agent's version.
    pub version: String,
    /// The bytes received from peers, except those that this member has downloaded only to serve
    /// other nodes, and not for its own clients.
    #[serde(rename = "from_members")]
    pub bytes_from_peers: u64,
    /// The bytes that this member's pulls have fetched from upstreams.
    #[serde(rename = "from_registries")]
    pub bytes_from_upstreams: u64,
    /// The bytes that bypassed the swarm.
    #[serde(rename = "past_swarm")]
    pub bypassed_bytes: u64,
    /// The bytes received from peers in other zones. `None` stands for a node without a report.
    pub cross_zone_bytes: Option<u64>,
    /// The health checks that fail.
    pub problems: Vec<FailedCheck>,
}

/// A health check that fails.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedCheck {
    /// The check's name.
    pub name: String,
    /// The cause and the remedy.
    #[serde(rename = "says")]
    pub message: String,
}

/// A frame of the response to [`OpeningFrame::Search`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SearchFrame {
    /// A member has pieces of the task.
    Holder(Holder),
    /// A member's container runtime has the blob, and the member is verifying it. Sent once a
    /// second.
    Verifying,
    /// Nothing more follows.
    Done,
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

/// A message about wrong bytes that a member may have passed on to clients or peers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DamageNotice {
    /// To the homes of a task: clients may have received wrong bytes of it.
    #[serde(rename = "Served")]
    WrongBytesServed {
        /// The task.
        task: TaskId,
        /// How far those clients may have read. None of them has received a byte at or after this
        /// offset.
        reach: u64,
    },
    /// To the homes of a task: must a client's request for the rest of it be refused, because the
    /// client may have received wrong bytes before?
    #[serde(rename = "Resumes")]
    IsResumeRefused {
        /// The task.
        task: TaskId,
        /// The start of an open-ended range, or `None` for a closed range that ends at the file's
        /// last byte. Such a range may also be the last request of a new download that goes range
        /// by range. So it is refused only for 30 s after the wrong bytes were recorded, whatever
        /// its start.
        offset: Option<u64>,
    },
    /// To all members: these pieces differ from the upstream's bytes. A member that has one of them
    /// discards its copy of the task, unless that copy has matched a digest.
    WrongPieces {
        /// The task.
        task: TaskId,
        /// The pieces, with the digests of their wrong bytes.
        pieces: Vec<(PieceIndex, PieceDigest)>,
    },
}

/// A member's human-readable name and zone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberName {
    /// The member's `node.name`.
    pub name: String,
    /// Its zone, or empty if it has none.
    pub zone: String,
}

/// An operator's command to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Fetch a task from other members, never from the registry, and cache it as if a client had
    /// requested it.
    Fetch {
        /// The task.
        task: TaskId,
        /// Its length in bytes.
        length: u64,
    },
    /// Remove a task from the cache.
    Remove {
        /// The task.
        task: TaskId,
    },
}

/// The response to a [`Command`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandReply {
    /// The command is in progress. Sent once a second.
    Working,
    /// The command succeeded.
    Done,
    /// `Remove`: the task is being pulled or read, so it was not removed.
    InUse,
    /// `Remove`: the member has nothing of the task.
    NotCached,
    /// `Fetch`: no other member served the task.
    Failed,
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
    /// The request is still queued. Sent periodically until the final response, so that waiting is
    /// not mistaken for silence.
    Queued,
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
    /// The request is still queued. Sent periodically until the final response, so that waiting is
    /// not mistaken for silence.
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
