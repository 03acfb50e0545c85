//! The actions that a downloader asks its caller to perform.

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

/// An action for the caller. Each variant names the methods that take its result, if it has one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Call Register, then `handle_registered` or `handle_home_failed`.
    Register {
        /// The home to call.
        home: NodeId,
        /// The request.
        request: RegisterRequest,
    },
    /// Call PullPiece, then `handle_pull_piece_response` or `handle_home_failed`.
    CallPullPiece {
        /// The home to call.
        home: NodeId,
        /// The request.
        request: PullPieceRequest,
    },
    /// Call ReportPiece, then `handle_report_piece_response` with the request's lease, or
    /// `handle_home_failed`.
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
        /// The request. The *client* in its type's name is a member, as in Dragonfly v1.
        request: ClientErrorRequest,
    },
    /// Open a session, in which both sides tell each other their pieces. Then call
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
        /// The piece.
        piece: PieceIndex,
    },
    /// Announce new pieces to neighbours.
    Have {
        /// The recipients.
        peers: Vec<NodeId>,
        /// The new pieces.
        pieces: Vec<PieceRange>,
    },
    /// Send a range request to the upstream, but read nothing before [`Action::ReadBatch`]. Only a
    /// run of many separate ranges (`ranges_of_scattered_run`) is read without that action. Call
    /// `handle_upstream_pieces` for the stored pieces, or `handle_upstream_failed`.
    StartRun {
        /// Identifies the response.
        run: RunId,
        /// The pieces to request.
        pieces: PieceRange,
    },
    /// Read the next pieces of a response, and store them together unless the response stalls.
    ReadBatch {
        /// The response.
        run: RunId,
        /// The number of pieces.
        count: u32,
    },
    /// Drop a response.
    StopRun {
        /// The response.
        run: RunId,
    },
    /// Count a fallback to the registry in the metrics.
    CountFallback(UpstreamFallbackReason),
}

/// The reason for falling back to the registry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpstreamFallbackReason {
    /// No home responds, and no neighbour offers the piece that a reader waits for.
    HomeSilent,
    /// No home responds, and the neighbours that offer a piece do not deliver it within the time
    /// that a reader may wait.
    PeersSlow,
    /// No member responds to this node.
    Isolated,
}
