//! The jobs of a pull. Each moves bytes, and reports to the node's loop in events.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use darter_common::clock;
use darter_common::metrics::PieceOrigin;
use darter_store::{Blob, HashedBytes, StoreError};
use darter_swarm::node::RequestNumber;
use darter_swarm::task::RunId;
use darter_swarm::upload::Ticket;
use darter_swarm::wire::{Offer, SessionFrame};
use darter_swarm::{batch, times};
use darter_tracker::{Geometry, NodeId, PieceIndex, PieceRange, TaskId};
use darter_transport::{FrameReceiver, NetError, Peer, Transport};
use darter_upstream::{BlobOrigin, RangeBody, SourceError};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesOrdered;
use tokio::sync::{Semaphore, mpsc};

use super::arriving::PieceArrival;
use super::handle::{PullContext, PullHandle};
use super::task::{PullEvent, PullSender};
use crate::peer::{self, PeerError};
use crate::traces::FinishedSpan;

/// The size of one read from the registry. It keeps progress reports frequent and a fetcher's
/// buffer small.
pub(super) const READ_BYTES: usize = 64 * 1024;

/// When the stream of an unanswered offer is freed. The node gives up on it earlier.
const SESSION_TIMEOUT: Duration = Duration::from_secs(10);

/// Fetches a batch from a peer on the turn `ticket` and stores it.
pub(super) async fn fetch_pieces(
    context: &PullContext,
    handle: &PullHandle,
    transport: &Transport,
    peer: Peer,
    ticket: Ticket,
    mut pieces: PieceRange,
) -> PullEvent {
    let (blob, limit) = (&handle.blob, &handle.inflow.limit);
    let (task, geometry, first) = (*blob.task(), *blob.geometry(), pieces.first);
    if limit.is_set() {
        // The limit delays the next request, so a batch would exceed it in a burst.
        pieces.count = 1;
    }
    let (started_at, keys) = (clock::now(), &context.keys);
    let result = peer::pieces(transport, keys, peer, ticket, task, geometry, pieces).await;
    let span = || {
        let (server, took) = (peer.addr.to_string(), clock::since(started_at));
        FinishedSpan {
            error: result.as_ref().err().map(ToString::to_string),
            ..FinishedSpan::of_pieces("get a piece", pieces, Some(server), took)
        }
    };
    context.traces.record_step(&task, context.node.id(), span);
    let (received, way) = match result {
        Ok(received) => received,
        Err(error) => {
            if let PeerError::Wrong(what) = error {
                let length = batch::length(&geometry, pieces);
                context.metrics.peer_wrong_bytes.inc_by(u64::from(length));
                tracing::warn!(
                    %task,
                    piece = first.0,
                    peer = %peer.addr,
                    what,
                    "a peer sent a wrong piece"
                );
            }
            return PullEvent::PieceFailed(peer.id, first, error.kind());
        }
    };
    pieces.count = received.len() as u32;
    for (piece, proof, bytes) in &received {
        let length = bytes.length();
        // Count before writing: the write that completes the blob ends the pull, and this job with
        // it.
        context.metrics.received(way, length);
        context.tally.record_peer(peer.addr, length);
        handle.inflow.account.add_peer(peer.id, length);
        handle.piece_log.record_arrival(*piece, proof.signer.node());
        limit.count(length);
    }
    if let Err(error) = blob.write_all(received, PieceOrigin::Peer).await {
        return PullEvent::Store(Box::new(error));
    }
    for piece in pieces.iter() {
        tracing::debug!(
            %task,
            piece = piece.0,
            peer = %peer.addr,
            transport = %way,
            "downloading piece"
        );
    }
    if !limit.is_set() {
        return PullEvent::Pieces(peer.id, pieces);
    }
    let _ = handle
        .events
        .send(PullEvent::ThrottledPieces(peer.id, pieces))
        .await;
    limit.clear().await;
    PullEvent::ThrottleOver(peer.id, first)
}

/// Opens a session with a peer.
pub(super) async fn connect(
    transport: &Transport,
    peer: Peer,
    number: RequestNumber,
    offer: Offer,
) -> PullEvent {
    // The node gives up earlier. This only frees the stream.
    let session = tokio::time::timeout(SESSION_TIMEOUT, peer::session(transport, peer, offer));
    match session.await.unwrap_or(Err(NetError::Silent.into())) {
        Ok(session) => PullEvent::Connected(peer.id, number, Box::new(session)),
        Err(PeerError::Declined | PeerError::Unreachable(NetError::Full)) => {
            PullEvent::Declined(number)
        }
        Err(error) => {
            tracing::debug!(peer = %peer.addr, %error, "no session");
            PullEvent::Unreachable(number)
        }
    }
}

/// Turns a neighbour's frames into events until the session ends. Returns whether the neighbour
/// keeps serving pieces.
pub(super) async fn receive_frames(
    mut receiver: FrameReceiver,
    peer: NodeId,
    events: &PullSender,
) -> bool {
    // All pulls share the queue of events, so one session must not be able to fill it.
    let queued = Arc::new(Semaphore::new(1));
    loop {
        match receiver.receive::<SessionFrame>().await {
            Ok(Some(SessionFrame::Have(pieces))) => {
                let Ok(permit) = queued.clone().acquire_owned().await else {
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
) -> Option<PullEvent> {
    let (started_at, pieces) = (clock::now(), request.pieces);
    let server = request.origin.url.authority().map(ToString::to_string);
    let read = read_run(context, handle, request, credits);
    let (event, task) = (read.await.err().flatten(), handle.blob.task());
    let span = || FinishedSpan {
        error: match &event {
            Some(PullEvent::OriginFailed(_, error)) => Some(error.to_string()),
            _ => None,
        },
        ..FinishedSpan::of_pieces("ask the registry", pieces, server, clock::since(started_at))
    };
    context.traces.record_step(task, context.node.id(), span);
    event
}

/// Reads and stores a run. Ends early without an event if the rest is no longer wanted.
async fn read_run(
    context: &PullContext,
    handle: &PullHandle,
    request: RunRequest,
    mut credits: mpsc::Receiver<()>,
) -> Result<(), Option<PullEvent>> {
    let RunRequest {
        origin,
        run,
        pieces,
        awaited,
    } = request;
    let geometry = *handle.blob.geometry();
    let range = bytes_of(pieces, &geometry);
    // Send the request only with the first credit, so that a delayed run does not keep the registry
    // waiting.
    credits.recv().await.ok_or(None)?;
    let (upstream, length) = (&context.upstream, geometry.length());
    let fetched = async {
        // Bytes that a client is waiting for must not queue behind prefetches.
        match awaited {
            true => upstream.fetch_urgent(&origin, range, length).await,
            false => upstream.fetch(&origin, range, length).await,
        }
    };
    let to_event = |error| Some(origin_failed(run, handle.blob.task(), error));
    let mut body = await_headers(fetched, run, &handle.events)
        .await
        .map_err(to_event)?;
    // The response has confirmed the length. A full disk must be known before a client gets bytes.
    let reserved = handle.blob.reserve().await;
    reserved.map_err(|error| Some(PullEvent::Store(Box::new(error))))?;
    let mut storing = FuturesOrdered::new();
    for (index, piece) in pieces.iter().enumerate() {
        let read = async {
            if index > 0 {
                credits.recv().await.ok_or(None)?;
            }
            // Kept until the piece is stored, so that readers never see a gap.
            let arrival = handle.arriving.begin(piece);
            let length = geometry.piece_length(piece);
            let bytes = read_piece(&mut body, &arrival, length, run, handle)
                .await
                .map_err(to_event)?;
            Ok((arrival, bytes))
        };
        match poll_alongside(&mut storing, read, handle).await {
            Ok((arrival, bytes)) => storing.push_back(async move {
                let _until_stored = arrival;
                store(context, handle, run, batch::single(piece), bytes).await
            }),
            Err(event) => {
                // Store the earlier pieces and report them to the loop before the error.
                while let Some(Ok(stored)) = storing.next().await {
                    report(handle, stored).await?;
                }
                return Err(event);
            }
        }
    }
    while let Some(stored) = storing.next().await {
        report(handle, stored?).await?;
    }
    Ok(())
}

/// Reports the pieces in `pending` while waiting for `next`. The loop must get them in order, or it
/// takes an overtaken piece for missing.
async fn poll_alongside<T>(
    pending: &mut FuturesOrdered<impl Future<Output = Result<PullEvent, Option<PullEvent>>>>,
    next: impl Future<Output = Result<T, Option<PullEvent>>>,
    handle: &PullHandle,
) -> Result<T, Option<PullEvent>> {
    let mut next = pin!(next);
    loop {
        tokio::select! {
            next = &mut next => return next,
            Some(stored) = pending.next() => report(handle, stored?).await?,
        }
    }
}

pub(super) async fn report(handle: &PullHandle, event: PullEvent) -> Result<(), Option<PullEvent>> {
    handle.events.send(event).await.map_err(|_| None)
}

/// Signs and stores pieces from the registry, and returns the event for that.
pub(super) async fn store(
    context: &PullContext,
    handle: &PullHandle,
    run: RunId,
    pieces: PieceRange,
    bytes: Bytes,
) -> Result<PullEvent, Option<PullEvent>> {
    let (blob, to_event) = (&handle.blob, |error| {
        Some(PullEvent::Store(Box::new(error)))
    });
    handle.inflow.account.add_registry(bytes.len() as u64);
    for piece in pieces.iter() {
        handle.piece_log.record_arrival(piece, context.node.id());
    }
    sign_and_store(context, blob, pieces, bytes)
        .await
        .map_err(to_event)?;
    for piece in pieces.iter() {
        tracing::debug!(task = %blob.task(), piece = piece.0, peer = "registry", "downloading piece");
    }
    Ok(PullEvent::OriginPieces(run, pieces))
}

/// Signs `pieces`, whose `bytes` this node has from their source, and stores them.
pub(super) async fn sign_and_store(
    context: &PullContext,
    blob: &Arc<Blob>,
    pieces: PieceRange,
    mut bytes: Bytes,
) -> Result<(), StoreError> {
    let (key, task, geometry) = (context.node.clone(), *blob.task(), *blob.geometry());
    let signed = pieces.iter().map(move |piece| {
        let bytes = bytes.split_to(geometry.piece_length(piece) as usize);
        let bytes = HashedBytes::hash_inline(bytes);
        let proof = key.sign_piece(&task, &geometry, piece, bytes.digest());
        (piece, proof, bytes)
    });
    blob.write_all(signed, PieceOrigin::Registry)
        .await
        .map(drop)
}

/// Returns the bytes of a run.
pub(super) fn bytes_of(pieces: PieceRange, geometry: &Geometry) -> std::ops::Range<u64> {
    let last = PieceIndex(pieces.end() - 1);
    geometry.offset(pieces.first)..geometry.offset(last) + u64::from(geometry.piece_length(last))
}

/// Waits for the response headers, and periodically reports that the registry is still working.
pub(super) async fn await_headers<T>(
    response: impl Future<Output = T>,
    run: RunId,
    events: &PullSender,
) -> T {
    let mut response = pin!(response);
    let mut wait = times::SILENCE;
    loop {
        match tokio::time::timeout(wait, &mut response).await {
            Ok(response) => return response,
            // A dropped event is repeated soon.
            Err(_) => events.send_if_room(PullEvent::OriginWorks(run)),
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
) -> Result<Bytes, SourceError> {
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
            None => return Err(SourceError::Broken("the body ended early")),
        }
        if reported_at.elapsed() >= times::PULSE {
            reported_at = tokio::time::Instant::now();
            // This only reports progress, which the next piece does as well.
            handle.events.send_if_room(PullEvent::OriginProgress(run));
        }
    }
    Ok(bytes.freeze())
}

pub(super) fn origin_failed(run: RunId, task: &TaskId, error: SourceError) -> PullEvent {
    if matches!(error, SourceError::NoRange) {
        tracing::debug!(%task, "the registry does not serve ranges of the blob");
    } else {
        tracing::warn!(%task, %error, "fetching pieces from the registry failed");
    }
    PullEvent::OriginFailed(run, Box::new(error))
}
