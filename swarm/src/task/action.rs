//! The actions that a downloader asks its caller to perform. A *downloader* is the state machine
//! that decides how this node gets the pieces of one task.

use darter_tracker::{
    ClientErrorRequest, NodeId, PieceIndex, PieceRange, PullPieceRequest, RegisterRequest,
    ReportPieceRequest,
};

/// Identifies a response that is being streamed to a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReaderId(pub u64);

/// Identifies a run: one range request to the upstream, and its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RunId(pub u64);

/// An action for the caller. If an action has a result, the comment on its variant names the
/// downloader's methods that take the result. Register, PullPiece, ReportPiece and ReportError are
/// calls that a member makes to a home.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Call Register, then `handle_registered` or `handle_home_failed`.
    Register {
        /// The home to call.
        home: NodeId,
        /// The request.
        request: RegisterRequest,
    },
    /// Call PullPiece, which asks the home for holders or a lease, then
    /// `handle_pull_piece_response` or `handle_home_failed`.
    CallPullPiece {
        /// The home to call.
        home: NodeId,
        /// The request.
        request: PullPieceRequest,
    },
    /// Call ReportPiece, which reports new pieces, and may renew or release a run's lease. Then
    /// call `handle_report_piece_response` with the request's lease, or `handle_home_failed`.
    CallReportPiece {
        /// The home to call.
        home: NodeId,
        /// The request.
        request: ReportPieceRequest,
    },
    /// Call ReportError, to tell the home that a peer has failed to deliver pieces.
    Blame {
        /// The home to call.
        home: NodeId,
        /// The request. The *client* in its type's name means a member, as in the API of Dragonfly
        /// v1, another peer-to-peer distribution system.
        request: ClientErrorRequest,
    },
    /// Open a session, in which both sides tell each other which pieces they have. Then call
    /// `handle_session_opened`, or for a failure `handle_unreachable`, `handle_unknown_task` or
    /// `handle_session_ended`.
    OpenSession {
        /// The peer.
        peer: NodeId,
    },
    /// Request a turn, which is the permission to take pieces from the peer. Then call
    /// `handle_turn`, which returns the piece to take, or `handle_turn_failed`.
    RequestTurn {
        /// The peer.
        peer: NodeId,
    },
    /// Withdraw the request for a turn.
    WithdrawTurnRequest {
        /// The peer.
        peer: NodeId,
    },
    /// Cancel the request to a peer for the consecutive pieces that start at `piece`.
    CancelBatch {
        /// The peer.
        peer: NodeId,
        /// The first piece of the batch.
        piece: PieceIndex,
    },
    /// Offer new pieces to neighbours, like a HAVE in BitTorrent.
    Have {
        /// The recipients.
        peers: Vec<NodeId>,
        /// The new pieces.
        pieces: Vec<PieceRange>,
    },
    /// Send a range request to the upstream, but read its body only as [`Action::ReadBatch`] asks.
    /// Call `handle_upstream_pieces` for the stored pieces, or `handle_upstream_failed`.
    StartRun {
        /// The new run.
        run: RunId,
        /// The pieces to request.
        pieces: PieceRange,
    },
    /// Read the next pieces of a run's response. Store them together, unless the response stalls
    /// between them.
    ReadBatch {
        /// The run.
        run: RunId,
        /// The number of pieces.
        count: u32,
    },
    /// Cancel a run's request, and drop its response.
    StopRun {
        /// The run.
        run: RunId,
    },
    /// Count a fallback to the upstream in the metrics.
    CountFallback(UpstreamFallbackReason),
}

/// The reason why a pull fetches from the upstream instead of waiting for other members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpstreamFallbackReason {
    /// The pull's homes have not answered, so this node is its own.
    HomeSilent,
    /// The members have stalled the pull.
    PeersSlow,
    /// No member responds to this node.
    Isolated,
}
