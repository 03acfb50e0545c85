//! The tokio tasks (*jobs*) with which a pull talks to peers: opening sessions, reading their
//! frames, and fetching *batches*, which are consecutive pieces that travel on one turn. Each job
//! sends its results to the node's loop as events.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use darter_common::clock;
use darter_metrics::PieceOrigin;
use darter_swarm::node::RequestNumber;
use darter_swarm::upload::TurnTicket;
use darter_swarm::wire::{Offer, SessionFrame};
use darter_swarm::{batch, times};
use darter_tracker::{NodeId, PieceIndex, PieceRange};
use darter_transport::{FrameReceiver, NetError, Peer, Transport};
use tokio::sync::Semaphore;

use super::pulls::Pulls;
use super::running::{PullHandle, PullSender};
use super::task::PullEvent;
use crate::peer::{self, BatchRequest, PeerError};
use crate::traces::FinishedSpan;

/// How long the job waits for a peer to answer the request for a session. The node's loop stops
/// waiting for that answer earlier, so this timeout only ends the job and closes its
/// stream.
const SESSION_TIMEOUT: Duration = Duration::from_secs(60);

/// Fetches a batch from a peer on the turn `ticket`, and stores it in the cache.
pub(super) async fn fetch_pieces(
    pulls: &Pulls,
    handle: &PullHandle,
    transport: &Transport,
    peer: Peer,
    ticket: TurnTicket,
    mut pieces: PieceRange,
) -> PullEvent {
    let context = &pulls.context;
    let blob = &handle.blob;
    // If a file is pulled in parts or segments, all its pulls share one `download`.
    let bandwidth_limit = &handle.download.bandwidth_limit;
    let task = *blob.task();
    let first_piece @ PieceIndex(first_index) = pieces.first;
    if bandwidth_limit.is_set() {
        // The bandwidth limit only delays the next request, and does not slow a transfer. A batch
        // of several pieces would exceed the limit in a burst.
        pieces.count = 1;
    }
    let started_at = clock::now();
    // This is the cache of valid vouchers, which saves checking a voucher's signature twice.
    let vouchers = pulls.vouchers.clone();
    let batch_bytes = batch::length_in_bytes(blob.geometry(), pieces);
    let buffer = context.store.buffers().take(batch_bytes as usize);
    // `content()` is the digest of the task's bytes, if the task has one. A part has none, but
    // `hashes_pieces_on_arrival` is set if its pieces are hashed to check the digest of the whole
    // file. With `needs_sha256`, the request may ask for midstates, which let this node hash each
    // piece as it arrives.
    let needs_sha256 = task.content().is_some()
        || handle
            .download
            .hashes_pieces_on_arrival
            .load(Ordering::Relaxed);
    let request = BatchRequest {
        ticket,
        pieces,
        needs_sha256,
    };
    let result = peer::fetch_pieces(transport, vouchers, peer, blob, request, buffer).await;
    let span = || {
        let server = peer.addr.to_string();
        let took = clock::since(started_at);
        FinishedSpan {
            error: result.as_ref().err().map(ToString::to_string),
            ..FinishedSpan::for_pieces("get a piece", pieces, Some(server), took)
        }
    };
    context
        .traces
        .record_child_span(&task, context.node_key.id(), span);
    let (received, protocol) = match result {
        Ok(received) => received,
        Err(error) => {
            if let PeerError::InvalidResponse(what) = error {
                let wrong_bytes = u64::from(batch_bytes);
                context.metrics.peer_wrong_bytes.inc_by(wrong_bytes);
                tracing::warn!(
                    %task,
                    piece = first_index,
                    peer = %peer.addr,
                    what,
                    "a peer sent a wrong piece"
                );
            }
            return PullEvent::PeerBatchFailed(peer.id, first_piece, error.kind_to_report());
        }
    };
    pieces.count = received.len() as u32;
    let gossip = context.gossip.as_ref();
    let is_cross_zone = gossip.is_some_and(|gossip| gossip.is_in_other_zone(peer.id));
    for (piece, proof, bytes) in &received {
        let length = bytes.length();
        // Log and count before writing: the write that completes the blob ends the pull, which
        // aborts this job.
        tracing::debug!(%task, piece = piece.0, peer = %peer.addr, transport = %protocol,
            "downloading piece"
        );
        context.metrics.record_piece_received(protocol, length);
        if is_cross_zone {
            context.metrics.cross_zone_received_bytes.inc_by(length);
        }
        pulls.peer_traffic.record_bytes_from(peer.addr, length);
        handle.download.stats.add_bytes_from_peer(peer.id, length);
        let upstream_fetcher = proof.signer.node();
        handle.piece_log.record_arrival(*piece, upstream_fetcher);
        bandwidth_limit.record_bytes(length);
    }
    let write = blob.write_pieces(received, PieceOrigin::Peer);
    // While the write waits for this node's disk, these events keep the node from blaming the peer
    // for the delay.
    let awaits_disk_event = || PullEvent::PeerBatchAwaitsDisk(peer.id);
    let written = handle
        .events
        .send_periodically_during(write, times::PULSE, awaits_disk_event);
    if let Err(error) = written.await {
        return PullEvent::StoreFailed(Box::new(error));
    }
    if !bandwidth_limit.is_set() {
        return PullEvent::PeerBatchStored(peer.id, pieces);
    }
    // The node's loop learns of the stored pieces at once, but the next request waits until the
    // bandwidth limit allows it.
    let _ = handle
        .events
        .send(PullEvent::ThrottledPeerBatchStored(peer.id, pieces))
        .await;
    bandwidth_limit.wait_for_capacity().await;
    PullEvent::ThrottleOver(peer.id, first_piece)
}

/// Opens a session with a peer, and sends it `offer`, which lists this node's pieces. `number`
/// tells the node's loop which of its requests the returned event answers.
pub(super) async fn offer_session(
    transport: &Transport,
    peer: Peer,
    number: RequestNumber,
    offer: Offer,
) -> PullEvent {
    let session = tokio::time::timeout(SESSION_TIMEOUT, peer::open_session(transport, peer, offer));
    match session.await.unwrap_or(Err(NetError::Silent.into())) {
        Ok(session) => PullEvent::SessionOpened(peer.id, number, Box::new(session)),
        // `LimitReached` means that a limit on connections or streams is reached. Nothing was sent,
        // so the peer does not count as unreachable.
        Err(PeerError::Declined | PeerError::Unreachable(NetError::LimitReached)) => {
            PullEvent::SessionDeclined(number)
        }
        Err(error) => {
            tracing::debug!(peer = %peer.addr, %error, "no session");
            PullEvent::Unreachable(number)
        }
    }
}

/// Turns a neighbour's frames into events until the session ends. Returns whether the neighbour has
/// ended the session with `Finished`. That frame says that the neighbour needs no more `Have`
/// frames, but still serves the pieces that it has offered.
pub(super) async fn receive_frames(
    mut receiver: FrameReceiver,
    peer: NodeId,
    events: &PullSender,
) -> bool {
    // All pulls share the queue of events, so one session must not be able to fill it. Each event
    // carries this semaphore's only permit, so the session has at most one event in the queue.
    let queue_slot = Arc::new(Semaphore::new(1));
    loop {
        match receiver.receive::<SessionFrame>().await {
            Ok(Some(SessionFrame::Have(pieces))) => {
                let Ok(permit) = queue_slot.clone().acquire_owned().await else {
                    return false;
                };
                if events
                    .send(PullEvent::Have(peer, pieces, permit))
                    .await
                    .is_err()
                {
                    return false;
                }
            }
            Ok(Some(SessionFrame::Finished)) => return true,
            // An `Offer` is valid only as the first frame, which has been read already.
            Ok(Some(SessionFrame::Offer(_)) | None) | Err(_) => return false,
        }
    }
}
