//! Fetches a file without a digest again for `Cache-Control: no-cache`.
//!
//! If the upstream has once sent wrong bytes, only a comparison shows that. The client therefore
//! receives fresh bytes from the upstream, which are compared with the cluster's. If they differ,
//! the upstream is asked a second time. If it repeats the fresh bytes, the members discard those
//! copies of the task that contain the old bytes.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use darter_store::Blob;
use darter_swarm::times;
use darter_tracker::{Bitmap, PieceDigest, PieceIndex};
use darter_upstream::{RangeBody, UpstreamError};

use super::integrity::wrong_bytes::{self, CorruptionEvidence, WrongCopy};
use super::piece_ranges::pieces_of;
use super::pulls::Pulls;
use super::request::BlobRequest;
use super::run::ENDED_EARLY;

/// How long a report of wrong pieces may take once the response to the client has been dropped.
const REPORT_TIMEOUT: Duration = times::FORGET_AFTER;

/// A request with `no-cache`, and what this node had of its task before the request came.
pub(super) struct NoCacheRequest {
    pulls: Arc<Pulls>,
    request: BlobRequest,
    /// Whether the task's pull was already running, for another reader or for a background fetch
    /// such as a prefetch.
    was_pull_running: bool,
    /// The pieces that this node had stored before the request, or `None` if it had no such blob.
    stored_pieces: Option<Bitmap>,
}

impl NoCacheRequest {
    /// Call this before the task's blob is opened in the cache, which may start a pull. Returns
    /// `None` if the client has not sent `no-cache`, or if the blob's digest will check the bytes.
    pub(super) fn prepare(pulls: &Arc<Pulls>, request: &BlobRequest) -> Option<Self> {
        if !request.intent.has_sent_no_cache || request.task.content().is_some() {
            return None;
        }
        Some(Self {
            pulls: pulls.clone(),
            request: request.clone(),
            was_pull_running: pulls.running.has_readers_or_background_fetch(&request.task),
            stored_pieces: pulls
                .context
                .store
                .peek(&request.task)
                .map(|(_geometry, stored_pieces)| stored_pieces),
        })
    }

    /// Call this once the task's blob has been opened. Returns `None` if the cache has no blob of
    /// the task.
    pub(super) fn start_upstream_comparison(self) -> Option<UpstreamComparison> {
        let blob = self.pulls.context.store.find(&self.request.task)?;
        let piece_count = blob.geometry().pieces();
        // A pull that was already running may have requested any piece before this request came.
        let preexisting_pieces = if self.was_pull_running {
            Bitmap::full(piece_count)
        } else {
            self.stored_pieces
                .unwrap_or_else(|| Bitmap::new(piece_count))
        };
        Some(UpstreamComparison {
            pulls: self.pulls,
            request: self.request,
            blob,
            preexisting_pieces,
            response: None,
            upstream_serves_ranges: true,
            current_piece: None,
            wrong_pieces: BTreeMap::new(),
        })
    }
}

/// The comparison of one client's range with the upstream's bytes.
pub(super) struct UpstreamComparison {
    pulls: Arc<Pulls>,
    request: BlobRequest,
    blob: Arc<Blob>,
    /// The pieces that this node may have stored or requested before the client's request came.
    preexisting_pieces: Bitmap,
    /// The open response of the upstream with which the cached bytes are compared, and the offset
    /// at which it ends.
    response: Option<(RangeBody, u64)>,
    /// This is assumed until the upstream ignores a `Range` header.
    upstream_serves_ranges: bool,
    /// The piece that is being compared, and the digest of its cached bytes.
    current_piece: Option<(PieceIndex, PieceDigest)>,
    /// The pieces that differ from the upstream's bytes, and that the members must be told of. Each
    /// has the digest of its cached bytes, or `None` if the piece was still arriving when it was
    /// compared.
    wrong_pieces: BTreeMap<PieceIndex, Option<PieceDigest>>,
}

impl UpstreamComparison {
    /// Returns the bytes to send in place of `cached`. `rest` is the range that the client has yet
    /// to get. `cached` has the cluster's bytes for the start of that range, and lies within one
    /// piece.
    pub(super) async fn compare_and_replace(
        &mut self,
        rest: Range<u64>,
        cached: Bytes,
    ) -> Result<Bytes, UpstreamError> {
        let piece = self.blob.geometry().piece_at(rest.start);
        let byte_counts = self.pulls.received_bytes(self.blob.task());
        // A piece that the pull has fetched from the upstream since the client's request need not
        // be fetched again. The piece is known to be from the upstream only if no peer has sent the
        // pull anything.
        let is_just_fetched = !self.preexisting_pieces.contains(piece)
            && byte_counts.is_some_and(|counts| counts.from_peers == 0);
        // A response that has been read to its end is dropped.
        self.response.take_if(|(_, end)| *end == rest.start);
        if self.response.is_none() && (is_just_fetched || !self.upstream_serves_ranges) {
            return Ok(cached);
        }
        // A report of a wrong piece needs the digest of its cached bytes. That digest is read now,
        // because another request may discard the blob while this one waits for the upstream.
        if self.current_piece.is_none_or(|(index, _)| index != piece) {
            self.current_piece = digest_of(&self.blob, piece)
                .await
                .map(|digest| (piece, digest));
        }
        let (mut body, end) = match self.response.take() {
            Some(response) => response,
            None => match self.refetch_preexisting_pieces(rest.clone()).await {
                // The upstream ignores ranges, and would send the whole file for each comparison.
                // So the client gets the cached bytes unchecked.
                Err(UpstreamError::RangeNotServed) => {
                    self.upstream_serves_ranges = false;
                    return Ok(cached);
                }
                response => response?,
            },
        };
        let upstream_bytes = read_exactly(&mut body, cached.len()).await?;
        self.response = Some((body, end));
        if upstream_bytes == cached {
            return Ok(cached);
        }
        // The first difference is confirmed by a second request, since the upstream's first
        // response may be the wrong one.
        if self.wrong_pieces.is_empty() {
            let mut second_body = self
                .fetch(rest.start..rest.start + cached.len() as u64)
                .await?;
            match read_exactly(&mut second_body, cached.len()).await? {
                second if second == cached => return Ok(cached),
                second if second == upstream_bytes => {}
                _ => {
                    return Err(UpstreamError::InvalidResponse(
                        "two requests for the same range returned different bytes",
                    ));
                }
            }
        }
        self.wrong_pieces
            .insert(piece, self.current_piece.map(|(_, digest)| digest));
        Ok(upstream_bytes)
    }

    pub(super) fn has_wrong_pieces(&self) -> bool {
        !self.wrong_pieces.is_empty()
    }

    /// Has all members, including this one, discard their copies of the task that have the wrong
    /// pieces.
    pub(super) async fn report_wrong_pieces(&mut self) {
        self.report_future().await;
        self.wrong_pieces.clear();
    }

    /// Requests `rest` from the upstream, up to its last piece that is in
    /// `self.preexisting_pieces`. The pull fetches the remaining pieces anyway. Requests all of
    /// `rest` if none of its pieces is in that set. Returns the response, and the offset in the
    /// blob at which it ends.
    async fn refetch_preexisting_pieces(
        &mut self,
        rest: Range<u64>,
    ) -> Result<(RangeBody, u64), UpstreamError> {
        let geometry = self.blob.geometry();
        let pieces = pieces_of(geometry, &rest).iter();
        let end = match pieces
            .filter(|piece| self.preexisting_pieces.contains(*piece))
            .last()
        {
            Some(last) => rest
                .end
                .min(geometry.offset(last) + u64::from(geometry.piece_length(last))),
            None => rest.end,
        };
        Ok((self.fetch(rest.start..end).await?, end))
    }

    /// Requests `range` from the upstream. It does not wait for one of the slots that limit the
    /// concurrent runs of pulls.
    ///
    /// This takes `&mut self` because `self.response` is not `Sync`, so a future that holds `&self`
    /// would not be `Send`.
    async fn fetch(&mut self, range: Range<u64>) -> Result<RangeBody, UpstreamError> {
        let BlobRequest {
            upstream_request,
            length,
            ..
        } = &self.request;
        let upstream = &self.pulls.context.upstream;
        upstream
            .fetch_without_queueing(upstream_request, range, *length)
            .await
    }

    /// Returns a future that tells the members of the wrong pieces, and that can outlive the
    /// response to the client.
    fn report_future(&self) -> impl Future<Output = ()> + use<> {
        let pulls = self.pulls.clone();
        let blob = self.blob.clone();
        let wrong_pieces = self.wrong_pieces.clone();
        async move {
            let task = *blob.task();
            let mut pieces = Vec::new();
            for (piece, mut digest) in wrong_pieces {
                if digest.is_none() {
                    digest = digest_of(&blob, piece).await;
                }
                if let Some(digest) = digest {
                    pieces.push((piece, digest));
                }
            }
            let mut evidence = CorruptionEvidence::default();
            evidence.copies.push(WrongCopy { task, pieces });
            wrong_bytes::report_wrong_bytes(&pulls, task, evidence).await;
        }
    }
}

/// Reports the wrong pieces if the response to the client ends early. The timeout keeps such
/// reports from piling up.
impl Drop for UpstreamComparison {
    fn drop(&mut self) {
        if !self.wrong_pieces.is_empty() {
            let report = tokio::time::timeout(REPORT_TIMEOUT, self.report_future());
            self.pulls.running.spawn(report);
        }
    }
}

async fn digest_of(blob: &Arc<Blob>, piece: PieceIndex) -> Option<PieceDigest> {
    let (proof, _) = blob.read_piece(piece).await.ok()?;
    Some(proof.digest)
}

async fn read_exactly(body: &mut RangeBody, length: usize) -> Result<Bytes, UpstreamError> {
    let mut bytes = BytesMut::with_capacity(length);
    while bytes.len() < length {
        let chunk = body.read(length - bytes.len()).await?;
        bytes.extend_from_slice(&chunk.ok_or(ENDED_EARLY)?);
    }
    Ok(bytes.freeze())
}
