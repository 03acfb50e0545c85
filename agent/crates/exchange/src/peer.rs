//! The requesting side of the streams to another member: calls to a home, sessions, requests for
//! turns, and the requests for pieces that use those turns.

use std::sync::Arc;

use darter_store::verify::run_hashing;
use darter_store::{Blob, Buffer, HashedBytes};
use darter_swarm::upload::TurnTicket;
use darter_swarm::wire::{
    Call, Offer, OpeningFrame, PieceReply, Reply, SessionFrame, TurnFrame, TurnReply,
    VerificationShortcuts,
};
use darter_tracker::{ErrorKind, PieceIndex, PieceProof, PieceRange, TaskId};
use darter_transport::{
    FrameReceiver, FrameSender, NetError, Peer, PeerStream, Transport, TransportKind,
};
use futures_util::FutureExt as _;

use crate::vouchers::Vouchers;

/// A blob up to this size, such as an image's manifest or config, travels on the connection for
/// messages, which is already open. It then need not wait for the TCP handshake of a connection for
/// bulk data. Such a blob is too small to delay other messages.
const SMALL_BLOB_BYTES_MAX: u64 = 16 * 1024;

/// The reason that a peer gave no session, turn or piece.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    /// The peer is serving too many other members. That is not reported to the home as a failure.
    #[error("the peer is busy")]
    Busy,
    /// The peer declined the session: it has enough sessions, or is itself opening one with this
    /// node.
    #[error("the peer declined the session")]
    Declined,
    /// The peer does not have the piece that it offered. In response to a request for a turn, this
    /// means that the peer has nothing of the task.
    #[error("the peer does not have the piece")]
    PieceMissing,
    /// The response is missing, does not match the request, or has no valid signature. Nothing was
    /// stored.
    #[error("the peer sent an invalid response: {0}")]
    InvalidResponse(&'static str),
    /// The peer was unreachable, or the stream broke. The cause may also lie with this node, as
    /// when it has run out of connections.
    #[error("the peer cannot be reached")]
    Unreachable(#[from] NetError),
}

impl PeerError {
    /// Returns the kind of error to report to the home, or `None` if the peer is not to blame.
    pub fn kind_to_report(&self) -> Option<ErrorKind> {
        match self {
            // The peer is not to blame if this node has run out of connections.
            Self::Busy | Self::Declined | Self::Unreachable(NetError::LimitReached) => None,
            Self::PieceMissing => Some(ErrorKind::NotFound),
            Self::InvalidResponse(_) => Some(ErrorKind::Mismatch),
            Self::Unreachable(_) => Some(ErrorKind::Unreachable),
        }
    }
}

/// A stream for requesting turns for one task from one peer. Dropping it gives up any turn that was
/// requested or offered on it.
#[derive(Debug)]
pub struct TurnStream(PeerStream);

impl TurnStream {
    /// Declines the offered turn. Returns the stream if the message could be sent without waiting.
    pub fn decline(mut self) -> Option<Self> {
        let sent = self.0.send(&TurnFrame::Pass).now_or_never();
        matches!(sent, Some(Ok(()))).then_some(self)
    }
}

/// A turn that a peer has offered. Dropping `turn_stream` gives up the turn, so the stream is kept
/// until the piece has been requested.
#[derive(Debug)]
pub struct OfferedTurn {
    /// Identifies the turn in the piece request.
    pub ticket: TurnTicket,
    /// The piece that the peer suggests.
    pub suggested_piece: Option<PieceIndex>,
    /// The stream on which to request the next turn.
    pub turn_stream: TurnStream,
}

/// Waits for a turn at `peer`. `stored_piece_count` counts the pieces of `task` that this node has.
/// The peer serves members with few pieces first. Reuses `turn_stream` from an earlier turn if it
/// still works.
///
/// # Errors
/// See [`PeerError`]. Returns [`PeerError::PieceMissing`] if the peer has nothing of the task.
pub async fn wait_for_turn(
    transport: &Transport,
    peer: Peer,
    turn_stream: Option<TurnStream>,
    task: TaskId,
    stored_piece_count: u32,
) -> Result<OfferedTurn, PeerError> {
    if let Some(TurnStream(mut stream)) = turn_stream
        && stream
            .send(&TurnFrame::RequestNextTurn { stored_piece_count })
            .await
            .is_ok()
    {
        match receive_turn(stream).await {
            // The peer may have closed the idle stream, or the connection may be gone. The peer is
            // blamed only if a new stream fails too.
            Err(PeerError::Unreachable(_) | PeerError::InvalidResponse(_)) => {}
            outcome => return outcome,
        }
    }
    // The connection for the pieces can be set up while this node waits for its turn.
    transport.preconnect_bulk(peer);
    let mut stream = transport.open(peer).await?;
    stream
        .send(&OpeningFrame::RequestTurn {
            task,
            stored_piece_count,
        })
        .await?;
    receive_turn(stream).await
}

async fn receive_turn(mut stream: PeerStream) -> Result<OfferedTurn, PeerError> {
    match stream.receive::<TurnReply>().await? {
        Some(TurnReply::Turn { ticket, suggested }) => Ok(OfferedTurn {
            ticket: TurnTicket(ticket),
            suggested_piece: suggested,
            turn_stream: TurnStream(stream),
        }),
        Some(TurnReply::Busy) => Err(PeerError::Busy),
        Some(TurnReply::NotCached) => Err(PeerError::PieceMissing),
        None => Err(PeerError::InvalidResponse("no answer")),
    }
}

/// What to fetch on a turn.
#[derive(Clone, Copy, Debug)]
pub struct BatchRequest {
    /// Identifies the turn that the peer has offered.
    pub ticket: TurnTicket,
    /// The consecutive pieces to request.
    pub pieces: PieceRange,
    /// Whether this node will have to run the pieces through SHA-256, to check the digest of the
    /// whole blob. If so, it asks the peer for midstates where possible. With them, it can hash a
    /// piece on arrival, without waiting until all earlier pieces of the blob are hashed.
    pub needs_sha256: bool,
}

/// Fetches pieces from `peer` into `buffer`, which has their total length. The result may be a
/// prefix of the requested pieces, but has at least the first. Verifies each piece's length and
/// hash, and that a member has signed a proof or a voucher for it. Also returns the kind of
/// transport that carried the pieces.
///
/// # Errors
/// See [`PeerError`]. If one piece fails a check, none is returned.
pub(crate) async fn fetch_pieces(
    transport: &Transport,
    vouchers: Arc<Vouchers>,
    peer: Peer,
    blob: &Blob,
    request: BatchRequest,
    mut buffer: Buffer,
) -> Result<(Vec<(PieceIndex, PieceProof, HashedBytes)>, TransportKind), PeerError> {
    let task = *blob.task();
    let geometry = *blob.geometry();
    let mut stream = if geometry.length() <= SMALL_BLOB_BYTES_MAX {
        transport.open(peer).await?
    } else {
        transport.open_for_piece(peer).await?
    };
    let transport_kind = stream.transport_kind();
    let pieces = request.pieces;
    let TurnTicket(ticket) = request.ticket;
    // On a processor on which `darter_sha256` is slow, midstates cost more than they save.
    let hashes_on_arrival = request.needs_sha256 && darter_sha256::is_fast_on_this_cpu();
    let opening_frame = OpeningFrame::Batch {
        task,
        pieces,
        ticket,
        midstates: hashes_on_arrival,
    };
    match transport_kind {
        // With QUIC, this node closes its side of the stream only after the pieces have arrived, so
        // that one packet both closes it and acknowledges them.
        TransportKind::Quic => stream.send(&opening_frame).await?,
        // `send_last` also closes this node's side of the stream.
        TransportKind::Tcp => stream.send_last(&opening_frame).await?,
    }
    let mut piece_headers = Vec::new();
    let mut received_length = 0;
    for piece in pieces.iter() {
        let end = received_length + geometry.piece_length(piece) as usize;
        match receive_piece(&mut stream, &mut buffer[received_length..end]).await {
            Ok(Some((proof, mut shortcuts))) => {
                // Midstates that this node did not ask for are ignored.
                shortcuts.midstates.take_if(|_| !hashes_on_arrival);
                piece_headers.push((piece, proof, shortcuts));
                received_length = end;
            }
            // The batch ends early. The pull requests the missing pieces again.
            Ok(None) | Err(PeerError::Busy | PeerError::PieceMissing) if piece > pieces.first => {
                break;
            }
            Ok(None) => return Err(PeerError::InvalidResponse("no answer")),
            Err(error) => return Err(error),
        }
    }
    // Closing the stream tells the peer that everything has arrived. That happens before the
    // checks, so that the peer does not wait for them.
    drop(stream);
    let bytes = buffer.freeze(received_length);
    let check = move || vouchers.check_batch(&task, &geometry, piece_headers, bytes);
    let checked = run_hashing(received_length, check).await;
    // `run_hashing` fails if the agent is stopping.
    let checked = checked.map_err(|_| NetError::TransportClosed)?;
    Ok((checked.map_err(PeerError::InvalidResponse)?, transport_kind))
}

/// Receives a piece into `buffer`, which must have exactly its length. Returns its proof and its
/// [`VerificationShortcuts`], or `None` at the end of the stream.
async fn receive_piece(
    stream: &mut PeerStream,
    buffer: &mut [u8],
) -> Result<Option<(PieceProof, VerificationShortcuts)>, PeerError> {
    loop {
        match stream.receive::<PieceReply>().await? {
            Some(PieceReply::Piece {
                proof,
                length,
                shortcuts,
            }) if length as usize == buffer.len() => {
                stream.receive_bytes_into(buffer).await?;
                return Ok(Some((proof, shortcuts)));
            }
            Some(PieceReply::Piece { .. }) => {
                return Err(PeerError::InvalidResponse("wrong length"));
            }
            Some(PieceReply::Busy) => return Err(PeerError::Busy),
            Some(PieceReply::NotCached) => return Err(PeerError::PieceMissing),
            // The peer may repeat `Queued` until the deadline that the `swarm` crate has set for
            // the piece.
            Some(PieceReply::Queued) => {}
            None => return Ok(None),
        }
    }
}

/// Sends a call to `peer` in its role as a home. An error that the home reports is returned as `Ok`
/// with a [`Reply::Failed`].
///
/// # Errors
/// Fails if no reply arrives.
pub async fn call(transport: &Transport, peer: Peer, call: Call) -> Result<Reply, NetError> {
    let mut stream = transport.open(peer).await?;
    stream.send_last(&OpeningFrame::Call(call)).await?;
    stream.receive().await?.ok_or(NetError::AbortedByPeer)
}

/// Makes `peer` send a packet. The node sees that in the peer's count of packets.
pub(crate) async fn probe(transport: &Transport, peer: Peer) -> Result<(), NetError> {
    let mut stream = transport.open(peer).await?;
    stream.send_last(&OpeningFrame::Probe).await?;
    stream.receive::<()>().await.map(drop)
}

/// Opens a session for a task and exchanges offers with the peer. An [`Offer`] lists the pieces
/// that one side has. Returns the stream's two halves and the peer's offer.
///
/// # Errors
/// [`PeerError::Declined`], [`PeerError::Unreachable`], or [`PeerError::InvalidResponse`] if the
/// reply is not an offer for this task.
pub async fn open_session(
    transport: &Transport,
    peer: Peer,
    offer: Offer,
) -> Result<(FrameSender, FrameReceiver, Offer), PeerError> {
    let task = offer.task;
    let (mut sender, mut receiver) = transport.open(peer).await?.split();
    sender.send(&OpeningFrame::Session(offer)).await?;
    match receiver.receive::<SessionFrame>().await {
        Ok(Some(SessionFrame::Offer(peer_offer))) if peer_offer.task == task => {
            Ok((sender, receiver, peer_offer))
        }
        Ok(Some(_)) => Err(PeerError::InvalidResponse("not an offer for this task")),
        // A peer declines by ending the stream without an offer.
        Ok(None) | Err(NetError::AbortedByPeer) => Err(PeerError::Declined),
        Err(error) => Err(error.into()),
    }
}
