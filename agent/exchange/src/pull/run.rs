//! Fetches a run from the registry, and reports to the node's loop in events.

use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use darter_common::clock;
use darter_common::metrics::PieceOrigin;
use darter_store::{Blob, HashedBytes, StoreError};
use darter_swarm::task::RunId;
use darter_swarm::{batch, times};
use darter_tracker::{Geometry, PieceIndex, PieceRange, TaskId};
use darter_upstream::{BlobOrigin, RangeBody, SourceError};
use futures_util::FutureExt as _;
use tokio::sync::mpsc;

use super::arriving::PieceArrival;
use super::handle::{PullContext, PullHandle};
use super::task::{PullEvent, PullSender};
use crate::traces::FinishedSpan;

/// The size of one read from the registry. It keeps progress reports frequent and a fetcher's
/// buffer small.
pub(super) const READ_BYTES: usize = 64 * 1024;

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

/// Fetches a run from the registry with one range request, reading one piece per credit.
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
    let (arrive, arrived) = mpsc::channel(batch::PIECES_MAX as usize);
    let read = async move {
        for (index, piece) in pieces.iter().enumerate() {
            if index > 0 {
                credits.recv().await.ok_or(None)?;
            }
            let (arrival, length) = (handle.arriving.begin(piece), geometry.piece_length(piece));
            let parts = read_piece(&mut body, &arrival, length, run, handle).await;
            let piece = (arrival, parts.map_err(to_event)?);
            arrive.send(piece).await.map_err(|_| None)?;
        }
        Ok(())
    };
    // The loop gets the earlier pieces before a failed read.
    let stored = store_in_batches(context, handle, run, pieces.first, arrived);
    tokio::try_join!(read.map(Ok), stored)?.0
}

/// A piece that has been read. Readers follow its arrival until it is stored, so they see no gap.
type ReadPiece<'a> = (PieceArrival<'a>, Vec<Bytes>);

/// Stores and reports pieces from `first` on. Those that arrive meanwhile make the next batch, so
/// batches grow with the link, and no piece waits for another.
async fn store_in_batches(
    context: &PullContext,
    handle: &PullHandle,
    run: RunId,
    mut first: PieceIndex,
    mut arrived: mpsc::Receiver<ReadPiece<'_>>,
) -> Result<(), Option<PullEvent>> {
    let mut read = Vec::new();
    let count_max = batch::count_max(handle.blob.geometry()) as usize;
    while let count @ 1.. = arrived.recv_many(&mut read, count_max).await as u32 {
        let (arrivals, parts): (Vec<_>, Vec<_>) = read.drain(..).unzip();
        let pieces = PieceRange { first, count };
        let stored = store(context, handle, run, pieces, parts.concat()).await?;
        drop(arrivals);
        report(handle, stored).await?;
        first = PieceIndex(pieces.end());
    }
    Ok(())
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
    parts: Vec<Bytes>,
) -> Result<PullEvent, Option<PullEvent>> {
    let (blob, to_event) = (&handle.blob, |error| {
        Some(PullEvent::Store(Box::new(error)))
    });
    let length = batch::length(blob.geometry(), pieces);
    handle.inflow.account.add_registry(u64::from(length));
    for piece in pieces.iter() {
        handle.piece_log.record_arrival(piece, context.node.id());
    }
    sign_and_store(context, blob, pieces, parts)
        .await
        .map_err(to_event)?;
    for piece in pieces.iter() {
        tracing::debug!(task = %blob.task(), piece = piece.0, peer = "registry", "downloading piece");
    }
    Ok(PullEvent::OriginPieces(run, pieces))
}

/// Signs `pieces`, whose bytes this node has from their source, and stores them.
pub(super) async fn sign_and_store(
    context: &PullContext,
    blob: &Arc<Blob>,
    pieces: PieceRange,
    parts: Vec<Bytes>,
) -> Result<(), StoreError> {
    let (key, task, geometry) = (context.node.clone(), *blob.task(), *blob.geometry());
    let (buffers, mut joined) = (context.store.buffers().clone(), None);
    // This runs on the writing thread, which hashes the bytes while they are in its cache.
    let signed = pieces.iter().map(move |piece| {
        let bytes = joined.get_or_insert_with(|| buffers.join(&parts));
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
) -> Result<Vec<Bytes>, SourceError> {
    let (mut parts, mut remaining) = (Vec::new(), length as usize);
    let mut reported_at = tokio::time::Instant::now();
    while remaining > 0 {
        handle.inflow.limit.clear().await;
        match body.read(READ_BYTES.min(remaining)).await? {
            Some(part) => {
                handle.inflow.limit.count(part.len() as u64);
                remaining -= part.len();
                arrival.push(&part);
                parts.push(part);
            }
            None => return Err(SourceError::Broken("the body ended early")),
        }
        if reported_at.elapsed() >= times::PULSE {
            reported_at = tokio::time::Instant::now();
            // This only reports progress, which the next piece does as well.
            handle.events.send_if_room(PullEvent::OriginProgress(run));
        }
    }
    Ok(parts)
}

pub(super) fn origin_failed(run: RunId, task: &TaskId, error: SourceError) -> PullEvent {
    if matches!(error, SourceError::NoRange) {
        tracing::debug!(%task, "the registry does not serve ranges of the blob");
    } else {
        tracing::warn!(%task, %error, "fetching pieces from the registry failed");
    }
    PullEvent::OriginFailed(run, Box::new(error))
}
