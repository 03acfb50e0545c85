//! Runs the core's actions. Each action is one future that ends in an event for the loop.

use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use darter_common::metrics::PieceOrigin;
use darter_store::{Blob, HashedBytes, StoreError};
use darter_swarm::task::{OriginFailure, RunId};
use darter_swarm::times;
use darter_swarm::wire::{Offer, SessionFrame};
use darter_tracker::{NodeId, PieceIndex, PieceRange, TaskId};
use darter_transport::{FrameReceiver, FrameSender, NetError, Peer};
use darter_upstream::{BlobOrigin, OriginError, RangeBody};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesOrdered;
use tokio::sync::mpsc;

use super::arriving::PieceArrival;
use super::handle::{PullContext, PullHandle};
use super::permit::{DownloadPermit, DownloadQueue};
use super::task::PullEvent;
use crate::peer::{self, PeerError, TurnStream};
use crate::traces::{FinishedSpan, SpanKind};

/// The size of one read from the registry. It keeps progress reports frequent and a fetcher's
/// buffer small.
pub(super) const READ_BYTES: usize = 64 * 1024;

/// Waits for a turn at a peer, reusing the previous turn stream if there is one. Then takes a
/// download permit if one is free.
pub(super) async fn request_turn(
    context: &PullContext,
    download_queue: &Arc<DownloadQueue>,
    task: TaskId,
    (peer, turn_stream): (Peer, Option<TurnStream>),
    (holds, bytes): (u32, u32),
) -> PullEvent {
    let Some(transport) = &context.transport else {
        return PullEvent::NoTurn(peer.id, Some(darter_tracker::ErrorKind::Unreachable));
    };
    match peer::turn(transport, peer, turn_stream, task, holds).await {
        Ok(turn) => PullEvent::Turn(peer.id, Box::new(turn), download_queue.take(bytes)),
        Err(error) => PullEvent::NoTurn(peer.id, error.kind()),
    }
}

/// Fetches one piece from a peer on the turn `ticket` and stores it.
pub(super) async fn fetch_piece(
    context: &PullContext,
    handle: &PullHandle,
    (peer, ticket): (Peer, u64),
    permit: DownloadPermit,
    piece: PieceIndex,
) -> PullEvent {
    let Some(transport) = &context.transport else {
        return PullEvent::PieceFailed(
            peer.id,
            piece,
            Some(darter_tracker::ErrorKind::Unreachable),
        );
    };
    let blob = &handle.blob;
    let (task, geometry) = (*blob.task(), *blob.geometry());
    let started_at = Instant::now();
    let result = peer::piece(
        transport,
        &context.keys,
        peer,
        ticket,
        task,
        geometry,
        piece,
    )
    .await;
    context
        .traces
        .record_step(&task, context.node.id(), || FinishedSpan {
            name: "get a piece",
            kind: SpanKind::Asks,
            duration: started_at.elapsed(),
            attributes: vec![
                ("darter.piece", piece.0.into()),
                ("server.address", peer.addr.to_string().into()),
            ],
            error: result.as_ref().err().map(ToString::to_string),
        });
    // The permit is held until the piece is stored or has failed.
    match result {
        Ok((proof, bytes, way)) => {
            let length = bytes.length();
            permit.record_arrival(length as u32);
            // Count before writing: the write that completes the blob ends the pull, and this job
            // with it.
            context.metrics.received(way, length);
            context.tally.record_peer(peer.addr, length);
            handle.inflow.account.add_peer(peer.id, length);
            handle.piece_log.record_arrival(piece, proof.signer.node());
            handle.inflow.limit.count(length);
            match blob.write(piece, &proof, bytes, PieceOrigin::Peer).await {
                Ok(_) => {
                    tracing::debug!(
                        %task,
                        piece = piece.0,
                        peer = %peer.addr,
                        transport = %way,
                        "downloading piece"
                    );
                    if handle.inflow.limit.is_set() {
                        // Report the piece now, but hold its permit until the rate limit allows
                        // more.
                        let _ = handle.events.send(PullEvent::Piece(peer.id, piece)).await;
                        handle.inflow.limit.clear().await;
                        return PullEvent::Nothing;
                    }
                    PullEvent::Piece(peer.id, piece)
                }
                Err(error) => PullEvent::Store(error),
            }
        }
        Err(error) => {
            if let PeerError::Wrong(what) = error {
                context
                    .metrics
                    .peer_wrong_bytes
                    .inc_by(u64::from(geometry.piece_length(piece)));
                tracing::warn!(
                    %task,
                    piece = piece.0,
                    peer = %peer.addr,
                    what,
                    "a peer sent a wrong piece"
                );
            }
            PullEvent::PieceFailed(peer.id, piece, error.kind())
        }
    }
}

/// Opens a session with a peer.
pub(super) async fn connect(context: &PullContext, offer: Offer, peer: Peer) -> PullEvent {
    let Some(transport) = &context.transport else {
        return PullEvent::Unreachable(peer.id);
    };
    let session = peer::session(transport, peer, offer);
    match tokio::time::timeout(times::TIMEOUT, session).await {
        Ok(Ok((sender, receiver, offer))) => {
            PullEvent::Connected(Box::new((peer.id, offer, sender, receiver)))
        }
        Ok(Err(PeerError::Declined | PeerError::Unreachable(NetError::Full))) => {
            PullEvent::Declined(peer.id)
        }
        Ok(Err(error)) => {
            tracing::debug!(peer = %peer.addr, %error, "no session");
            PullEvent::Unreachable(peer.id)
        }
        Err(_) => {
            tracing::debug!(peer = %peer.addr, "opening a session timed out");
            PullEvent::Unreachable(peer.id)
        }
    }
}

/// Returns an offer of the pieces that this node holds.
pub(crate) fn own_offer(blob: &Blob) -> Offer {
    Offer {
        task: *blob.task(),
        geometry: Some(*blob.geometry()),
        have: Some(blob.held()).filter(|have| !have.is_empty()),
        home: None,
    }
}

/// Sends the frames of a session's queue until it is closed, and then `Finished`.
pub(super) async fn send_frames(mut sender: FrameSender, mut frames: mpsc::Receiver<SessionFrame>) {
    while let Some(frame) = frames.recv().await {
        if sender.send(&frame).await.is_err() {
            return;
        }
    }
    // An error means that the peer is gone and no longer needs the frame.
    let _ = sender.send(&SessionFrame::Finished).await;
    sender.finish();
}

/// Turns a neighbour's frames into events until the session ends. Returns whether the neighbour
/// keeps serving pieces.
pub(super) async fn receive_frames(
    mut receiver: FrameReceiver,
    peer: NodeId,
    events: &mpsc::Sender<PullEvent>,
) -> bool {
    loop {
        match receiver.receive::<SessionFrame>().await {
            Ok(Some(SessionFrame::Have(pieces))) => {
                if events.send(PullEvent::Have(peer, pieces)).await.is_err() {
                    return false;
                }
            }
            Ok(Some(SessionFrame::Home(_))) => {}
            Ok(Some(SessionFrame::Finished)) => return true,
            Ok(Some(SessionFrame::Offer(_)) | None) | Err(_) => return false,
        }
    }
}

/// A run to fetch from the registry.
pub(super) struct RunRequest {
    /// The URL and headers to use.
    pub(super) origin: BlobOrigin,
    /// The id of the run.
    pub(super) run: RunId,
    /// The pieces to fetch.
    pub(super) pieces: PieceRange,
    /// Whether a client waits for one of them.
    pub(super) awaited: bool,
}

/// Fetches a run from the registry with one range request, reading one piece per credit. The next
/// piece is read while the previous one is stored.
pub(super) async fn fetch(
    context: &PullContext,
    handle: &PullHandle,
    request: RunRequest,
    credits: mpsc::Receiver<()>,
) -> PullEvent {
    let (started_at, pieces) = (Instant::now(), request.pieces);
    let server = request.origin.url.authority().cloned();
    let event = read_run(context, handle, request, credits)
        .await
        .err()
        .unwrap_or(PullEvent::Nothing);
    context
        .traces
        .record_step(handle.blob.task(), context.node.id(), || FinishedSpan {
            name: "ask the registry",
            kind: SpanKind::Asks,
            duration: started_at.elapsed(),
            attributes: vec![
                ("darter.piece", pieces.first.0.into()),
                ("darter.pieces", pieces.count.into()),
                (
                    "server.address",
                    server
                        .map(|server| server.to_string())
                        .unwrap_or_default()
                        .into(),
                ),
            ],
            error: if let PullEvent::OriginFailed(_, _, error) = &event {
                Some(error.to_string())
            } else {
                None
            },
        });
    event
}

/// Reads and stores a run. Ends early with `PullEvent::Nothing` if the rest is no longer wanted.
async fn read_run(
    context: &PullContext,
    handle: &PullHandle,
    request: RunRequest,
    mut credits: mpsc::Receiver<()>,
) -> Result<(), PullEvent> {
    let RunRequest {
        origin,
        run,
        pieces,
        awaited,
    } = request;
    let geometry = *handle.blob.geometry();
    let last = PieceIndex(pieces.end() - 1);
    let range = geometry.offset(pieces.first)
        ..geometry.offset(last) + u64::from(geometry.piece_length(last));
    let cancelled = || PullEvent::Nothing;
    // Send the request only with the first credit, so that a delayed run does not keep the registry
    // waiting.
    credits.recv().await.ok_or_else(cancelled)?;
    let fetched = async {
        // Bytes that a client is waiting for must not queue behind prefetches.
        if awaited {
            context
                .upstream
                .fetch_urgent(&origin, range, geometry.length())
                .await
        } else {
            context
                .upstream
                .fetch(&origin, range, geometry.length())
                .await
        }
    };
    let to_event = |error| origin_failed(run, handle.blob.task(), error);
    let mut body = await_headers(fetched, run, &handle.events)
        .await
        .map_err(to_event)?;
    let mut storing = FuturesOrdered::new();
    for (index, piece) in pieces.iter().enumerate() {
        let read = async {
            if index > 0 {
                credits.recv().await.ok_or_else(cancelled)?;
            }
            // Kept until the piece is stored, so that readers never see a gap.
            let arrival = handle.arriving.begin(piece);
            let length = geometry.piece_length(piece);
            let bytes = read_piece(&mut body, &arrival, length, run, handle)
                .await
                .map_err(to_event)?;
            Ok((arrival, bytes))
        };
        match poll_alongside(&mut storing, read).await {
            Ok((arrival, bytes)) => {
                storing.push_back(store(context, handle, run, piece, bytes, arrival))
            }
            Err(event) => {
                // Store the earlier pieces and report them to the loop before the error.
                while let Some(Ok(())) = storing.next().await {}
                return Err(event);
            }
        }
    }
    while let Some(stored) = storing.next().await {
        stored?;
    }
    Ok(())
}

/// Polls the futures in `pending` while waiting for `next`.
async fn poll_alongside<T>(
    pending: &mut FuturesOrdered<impl Future<Output = Result<(), PullEvent>>>,
    next: impl Future<Output = Result<T, PullEvent>>,
) -> Result<T, PullEvent> {
    let mut next = pin!(next);
    loop {
        tokio::select! {
            next = &mut next => return next,
            Some(done) = pending.next() => done?,
        }
    }
}

/// Signs and stores a piece from the registry, and notifies the loop.
async fn store(
    context: &PullContext,
    handle: &PullHandle,
    run: RunId,
    piece: PieceIndex,
    bytes: Bytes,
    _arrival: PieceArrival<'_>,
) -> Result<(), PullEvent> {
    let blob = &handle.blob;
    let bytes = HashedBytes::of(bytes).await.map_err(PullEvent::Store)?;
    handle.inflow.account.add_registry(bytes.length());
    handle.piece_log.record_arrival(piece, context.node.id());
    let proof = context
        .node
        .sign_piece(blob.task(), blob.geometry(), piece, bytes.digest());
    blob.write(piece, &proof, bytes, PieceOrigin::Registry)
        .await
        .map_err(PullEvent::Store)?;
    tracing::debug!(task = %blob.task(), piece = piece.0, peer = "registry", "downloading piece");
    handle
        .events
        .send(PullEvent::OriginPiece(run, piece))
        .await
        .map_err(|_| PullEvent::Nothing)
}

/// Waits for the response headers, and periodically reports that the registry is still working.
async fn await_headers<T>(
    response: impl Future<Output = T>,
    run: RunId,
    events: &mpsc::Sender<PullEvent>,
) -> T {
    let mut response = pin!(response);
    let mut wait = times::SILENCE;
    loop {
        match tokio::time::timeout(wait, &mut response).await {
            Ok(response) => return response,
            // A dropped event is repeated soon.
            Err(_) => drop(events.try_send(PullEvent::OriginWorks(run))),
        }
        wait = times::PULSE;
    }
}

async fn read_piece(
    body: &mut RangeBody,
    arrival: &PieceArrival<'_>,
    length: u32,
    run: RunId,
    handle: &PullHandle,
) -> Result<Bytes, OriginError> {
    let length = length as usize;
    let mut bytes = BytesMut::with_capacity(length);
    let mut reported_at = tokio::time::Instant::now();
    while bytes.len() < length {
        handle.inflow.limit.clear().await;
        match body.read(READ_BYTES.min(length - bytes.len())).await? {
            Some(part) => {
                handle.inflow.limit.count(part.len() as u64);
                bytes.extend_from_slice(&part);
                arrival.push(&part);
            }
            None => return Err(OriginError::Broken("the body ended early")),
        }
        if reported_at.elapsed() >= times::PULSE {
            reported_at = tokio::time::Instant::now();
            // This only reports progress, which the next piece does as well.
            let _ = handle.events.try_send(PullEvent::OriginProgress(run));
        }
    }
    Ok(bytes.freeze())
}

fn origin_failed(run: RunId, task: &TaskId, error: OriginError) -> PullEvent {
    if matches!(error, OriginError::NoRange) {
        tracing::debug!(%task, "the registry does not serve ranges of the blob");
    } else {
        tracing::warn!(%task, %error, "fetching pieces from the registry failed");
    }
    let failure = match &error {
        OriginError::Refused { .. } => OriginFailure::Refused,
        OriginError::Busy { retry_after, .. } => OriginFailure::Busy(*retry_after),
        _ => OriginFailure::Transient,
    };
    PullEvent::OriginFailed(run, failure, error)
}

/// Converts a failed write into the error that ends the pull.
pub(super) fn store_failed(error: &StoreError) -> super::PullError {
    super::PullError::Store {
        reason: error.to_string(),
    }
}
