//! Fetches a run from the upstream, and sends the run's progress to the node's loop as events.
//!
//! A *batch* is consecutive pieces of a run that are stored together.

use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use darter_common::clock;
use darter_metrics::PieceOrigin;
use darter_store::{Blob, HashedBytes, StoreError};
use darter_swarm::task::RunId;
use darter_swarm::{batch, times};
use darter_tracker::{PieceIndex, PieceRange, TaskId};
use darter_upstream::{RangeBody, UpstreamError, UpstreamRequest};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::arriving::PieceArrival;
use super::clients::redacted_host_and_path;
use super::piece_ranges::bytes_of;
use super::pulls::{PullContext, Pulls};
use super::running::PullHandle;
use super::task::PullEvent;
use crate::traces::FinishedSpan;

/// The limit on the size of one read from the upstream. It keeps progress reports frequent and a
/// fetcher's buffer small.
pub(super) const UPSTREAM_READ_BYTES: usize = 64 * 1024;

pub(super) const ENDED_EARLY: UpstreamError =
    UpstreamError::InvalidResponse("the body ended early");

/// The job that fetches one run.
pub(super) struct Run {
    pub(super) pulls: Arc<Pulls>,
    pub(super) handle: Arc<PullHandle>,
    /// The URL and headers to use.
    pub(super) upstream_request: UpstreamRequest,
    pub(super) id: RunId,
}

/// The reason that a run ends early.
#[derive(Debug, thiserror::Error)]
pub(super) enum RunError {
    #[error(transparent)]
    Upstream(#[from] UpstreamError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("the rest is no longer wanted")]
    Unwanted,
}

/// A piece that has been received from the upstream, with its chunks. Until the piece is in the
/// store, clients read its bytes from the `PieceArrival`, which must therefore live that long.
type ReceivedPiece<'a> = (PieceArrival<'a>, Vec<Bytes>);

impl Run {
    /// Fetches `pieces` with one range request. The node's loop controls the run's speed through
    /// `credits`: each credit allows one further batch, and its value is that batch's number of
    /// pieces. `is_awaited` says that a client is waiting for one of the pieces. Returns an event
    /// if the run has failed.
    pub(super) async fn fetch(
        &self,
        pieces: PieceRange,
        is_awaited: bool,
        credits: mpsc::Receiver<u32>,
    ) -> Option<PullEvent> {
        let started_at = clock::now();
        let server = self
            .upstream_request
            .url
            .authority()
            .map(ToString::to_string);
        let result = self.request_and_store(pieces, is_awaited, credits).await;
        let span = || FinishedSpan {
            error: match &result {
                Err(RunError::Upstream(error)) => Some(error.to_string()),
                _ => None,
            },
            ..FinishedSpan::for_pieces("ask the registry", pieces, server, clock::since(started_at))
        };
        let PullContext {
            traces, node_key, ..
        } = &self.pulls.context;
        traces.record_child_span(self.handle.blob.task(), node_key.id(), span);
        self.failure_event(result)
    }

    async fn request_and_store(
        &self,
        pieces: PieceRange,
        is_awaited: bool,
        mut credits: mpsc::Receiver<u32>,
    ) -> Result<(), RunError> {
        // Send the request only once the first credit has come. Otherwise the upstream's response
        // would lie unread until then.
        let mut batch_pieces_left = credits.recv().await.ok_or(RunError::Unwanted)?;
        let mut body = self.await_headers(self.request(pieces, is_awaited)).await?;
        // The response has confirmed the blob's length, so the blob's disk space can be reserved. A
        // full disk must be noticed before a client gets bytes.
        self.handle.blob.reserve_space().await?;
        let mut unstored = Vec::new();
        for piece in pieces.iter() {
            if batch_pieces_left == 0 {
                self.store_batch(&mut unstored).await?;
                batch_pieces_left = credits.recv().await.ok_or(RunError::Unwanted)?;
            }
            batch_pieces_left -= 1;
            let piece_began_at = clock::now();
            self.extend_batch(&mut unstored, &mut body, piece).await?;
            // This estimates when the next piece would be done. The estimate allows twice the time
            // of this piece, and `times::PULSE` to store the batch.
            let next_piece_done_at = clock::now() + 2 * clock::since(piece_began_at) + times::PULSE;
            // In a hot restart, the agent announces when it will stop its pulls. The run ends here
            // if the next piece would not be done by then. The run continues, though, if only its
            // last piece is left. That piece may be short enough to arrive in time. It would
            // otherwise need a later request of its own, for which a signed URL may have expired.
            let has_several_left = piece.0 + 2 < pieces.end();
            if has_several_left && self.pulls.running.stops_before(next_piece_done_at) {
                break;
            }
        }
        self.store_batch(&mut unstored).await
    }

    /// Reads `piece`, and adds it to the batch in `unstored`. If that fails, or takes longer than
    /// `times::PULSE`, the batch's earlier pieces are stored without it, because clients and peers
    /// may be waiting for them.
    async fn extend_batch<'a>(
        &'a self,
        unstored: &mut Vec<ReceivedPiece<'a>>,
        body: &mut RangeBody,
        piece: PieceIndex,
    ) -> Result<(), RunError> {
        let mut reading = pin!(self.read_piece(body, piece));
        let received = match timeout(times::PULSE, &mut reading).await {
            Ok(Ok(received)) => received,
            Ok(Err(error)) => {
                self.store_batch(unstored).await?;
                return Err(error.into());
            }
            Err(_) => {
                self.store_batch(unstored).await?;
                reading.await?
            }
        };
        unstored.push(received);
        Ok(())
    }

    /// Requests `pieces`. `is_awaited` says that a client is waiting for one of them, so the
    /// request must not queue behind prefetches.
    pub(super) async fn request(
        &self,
        pieces: PieceRange,
        is_awaited: bool,
    ) -> Result<RangeBody, UpstreamError> {
        let upstream = &self.pulls.context.upstream;
        let geometry = self.handle.blob.geometry();
        let range = bytes_of(pieces, geometry);
        let length = geometry.length();
        if is_awaited {
            upstream
                .fetch_without_queueing(&self.upstream_request, range, length)
                .await
        } else {
            upstream.fetch(&self.upstream_request, range, length).await
        }
    }

    /// Waits for the response headers. Once that has taken `times::SILENCE`, periodically tells the
    /// node's loop that the request is still waiting.
    async fn await_headers<T>(&self, response: impl Future<Output = T>) -> T {
        let events = &self.handle.events;
        let still_waiting = || PullEvent::RunAwaitsHeaders(self.id);
        events
            .send_periodically_during(response, times::SILENCE, still_waiting)
            .await
    }

    async fn read_piece(
        &self,
        body: &mut RangeBody,
        piece: PieceIndex,
    ) -> Result<ReceivedPiece<'_>, UpstreamError> {
        let arrival = self.handle.arriving.begin(piece);
        let mut remaining_bytes = self.handle.blob.geometry().piece_length(piece) as usize;
        let mut chunks = Vec::new();
        let mut reported_at = clock::now();
        while remaining_bytes > 0 {
            let next = body.read(UPSTREAM_READ_BYTES.min(remaining_bytes));
            let chunk = self.receive_chunk(next, &mut reported_at).await?;
            remaining_bytes -= chunk.len();
            arrival.push(&chunk);
            chunks.push(chunk);
        }
        Ok((arrival, chunks))
    }

    /// Waits until the bandwidth limit allows more bytes, and then for the body's `next` chunk.
    /// Reports progress to the node's loop if `times::PULSE` has passed since `reported_at`, which
    /// it then updates.
    async fn receive_chunk(
        &self,
        next: impl Future<Output = Result<Option<Bytes>, UpstreamError>>,
        reported_at: &mut Instant,
    ) -> Result<Bytes, UpstreamError> {
        // `download` has the byte counts and the bandwidth limit. If a file is split into parts or
        // segments, their pulls share it.
        let PullHandle {
            download, events, ..
        } = &*self.handle;
        download.bandwidth_limit.wait_for_capacity().await;
        let bytes = next.await?.ok_or(ENDED_EARLY)?;
        download.bandwidth_limit.record_bytes(bytes.len() as u64);
        if clock::since(*reported_at) >= times::PULSE {
            *reported_at = clock::now();
            // The event may be dropped, because the event for the next stored piece shows the
            // progress as well.
            events.send_if_room(PullEvent::RunProgress(self.id));
        }
        Ok(bytes)
    }

    /// Stores the consecutive pieces in `unstored`, if there are any, and tells the node's loop.
    async fn store_batch(&self, unstored: &mut Vec<ReceivedPiece<'_>>) -> Result<(), RunError> {
        let Some((arrival, _)) = unstored.first() else {
            return Ok(());
        };
        let pieces = PieceRange {
            first: arrival.piece(),
            count: unstored.len() as u32,
        };
        // Clients read from `_arrivals` until the pieces are stored.
        let (_arrivals, chunks): (Vec<_>, Vec<_>) = unstored.drain(..).unzip();
        self.store_and_tell_loop(pieces, chunks.concat()).await
    }

    /// Signs and stores pieces, and tells the node's loop.
    async fn store_and_tell_loop(
        &self,
        pieces: PieceRange,
        chunks: Vec<Bytes>,
    ) -> Result<(), RunError> {
        let Self { pulls, handle, .. } = self;
        let context = &pulls.context;
        let blob = &handle.blob;
        let length = batch::length_in_bytes(blob.geometry(), pieces);
        // Log and count before writing: the write that completes the blob ends the pull, which
        // aborts this job.
        handle
            .download
            .stats
            .add_bytes_from_upstream(u64::from(length));
        let fetcher = context.node_key.id();
        for piece in pieces.iter() {
            tracing::debug!(task = %blob.task(), piece = piece.0, peer = "registry",
                "downloading piece"
            );
            handle.piece_log.record_arrival(piece, fetcher);
        }
        sign_and_store(context, blob, pieces, chunks).await?;
        let reported = handle
            .events
            .send(PullEvent::RunPiecesStored(self.id, pieces));
        reported.await.map_err(|_| RunError::Unwanted)
    }

    /// Returns the event for a run that has failed, or `None` if the run has succeeded or is no
    /// longer wanted.
    pub(super) fn failure_event(&self, result: Result<(), RunError>) -> Option<PullEvent> {
        let error = match result.err()? {
            RunError::Upstream(error) => error,
            RunError::Store(error) => return Some(PullEvent::StoreFailed(Box::new(error))),
            RunError::Unwanted => return None,
        };
        Some(PullEvent::RunFailed(self.id, Box::new(error)))
    }
}

/// Logs a failed run. The caller clears `should_warn` for an error that repeats the pull's previous
/// one, because many runs often fail at once. It also does so for a run that the pull can do
/// without, such as a hedge.
pub(super) fn log_failure(
    task: TaskId,
    request: &UpstreamRequest,
    error: &UpstreamError,
    should_warn: bool,
) {
    let url = redacted_host_and_path(request);
    // An upstream that serves no ranges can still send the blob in one response, so that error
    // deserves no warning.
    if should_warn && !matches!(error, UpstreamError::RangeNotServed) {
        tracing::warn!(%task, url, %error, "fetching pieces from the upstream failed");
    } else {
        tracing::debug!(%task, url, %error, "fetching pieces from the upstream failed");
    }
}

/// Signs `pieces`, whose bytes this node has got from the upstream, and stores them. `chunks` has
/// those bytes in order.
pub(super) async fn sign_and_store(
    context: &PullContext,
    blob: &Arc<Blob>,
    pieces: PieceRange,
    chunks: Vec<Bytes>,
) -> Result<(), StoreError> {
    let key = context.node_key.clone();
    let task = *blob.task();
    let geometry = *blob.geometry();
    let buffers = context.store.buffers().clone();
    let mut unsigned_bytes = None;
    // The iterator is lazy. It runs on the store's thread that writes the pieces, which therefore
    // hashes the bytes while they are in its CPU cache.
    let signed = pieces.iter().map(move |piece| {
        let bytes = unsigned_bytes.get_or_insert_with(|| buffers.concat_into_buffer(&chunks));
        let bytes = bytes.split_to(geometry.piece_length(piece) as usize);
        let bytes = HashedBytes::hash_inline(bytes);
        let proof = key.sign_piece(&task, &geometry, piece, bytes.digest());
        (piece, proof, bytes)
    });
    blob.write_pieces(signed, PieceOrigin::Registry)
        .await
        .map(drop)
}
