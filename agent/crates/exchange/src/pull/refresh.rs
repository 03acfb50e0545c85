//! Fetches a range, or a file without a digest, again for `Cache-Control: no-cache`.
//!
//! No digest covers a range or such a file, so wrong bytes from the upstream can stay in the
//! cluster. The client receives the upstream's bytes, which are compared with the cluster's. If the
//! upstream twice sends the same different bytes, the members discard the copies that contain the
//! old bytes.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use darter_store::{Blob, BlobStatus};
use darter_swarm::times;
use darter_tracker::{Bitmap, PieceDigest, PieceIndex};
use darter_upstream::{RangeBody, UpstreamError};

use super::integrity::wrong_bytes::{self, Evidence, WrongCopy};
use super::piece_ranges::pieces_of;
use super::plan::RangeRead;
use super::pulls::Pulls;
use super::request::BlobRequest;
use super::run::ENDED_EARLY;

/// How long a report of wrong pieces may take once its response has been dropped.
const REPORT_TIMEOUT: Duration = times::FORGET_AFTER;

/// A request for fresh bytes, and what this node had before it.
pub(super) struct NoCacheRequest {
    pulls: Arc<Pulls>,
    request: BlobRequest,
    /// Whether a pull was already fetching pieces for another reader.
    was_running: bool,
    /// The pieces that this node had stored before the request.
    held: Option<Bitmap>,
}

impl NoCacheRequest {
    /// Call this before opening the task. Returns `None` if the client has not sent `no-cache`, or
    /// if the blob's digest will check the bytes.
    pub(super) fn prepare(pulls: &Arc<Pulls>, request: &BlobRequest) -> Option<Self> {
        let read = RangeRead::new(request, request.range.clone());
        // A *long tail* is a long, open-ended range. The whole blob is pulled for it, so that the
        // digest covers it. `has_sent_no_cache` says that the client has sent `no-cache`.
        let is_checked_by_digest = read.has_digest
            && (request.is_whole() || read.is_long_open_ended_with_digest(pulls.sizes()));
        if !request.intent.has_sent_no_cache || is_checked_by_digest {
            return None;
        }
        Some(Self {
            pulls: pulls.clone(),
            request: request.clone(),
            was_running: pulls.running.has_readers_or_prefetch(&request.task),
            held: pulls
                .context
                .store
                .peek(&request.task)
                .map(|(_, held)| held),
        })
    }

    /// Call this once the task is open. Returns `None` if this node has no unverified copy of it.
    pub(super) fn start_upstream_comparison(self) -> Option<UpstreamComparison> {
        let blob = self.pulls.context.store.find(&self.request.task)?;
        if is_verified(&blob) {
            return None;
        }
        let pieces = blob.geometry().pieces();
        // A pull that was already running may have requested any piece before this request came.
        let earlier_pieces = if self.was_running {
            Bitmap::full(pieces)
        } else {
            self.held.unwrap_or_else(|| Bitmap::new(pieces))
        };
        Some(UpstreamComparison {
            pulls: self.pulls,
            request: self.request,
            blob,
            earlier_pieces,
            response: None,
            has_ranges: true,
            compared: None,
            wrong: BTreeMap::new(),
        })
    }
}

/// Returns whether the blob has matched its digest. A task without a digest has no `content()`.
fn is_verified(blob: &Blob) -> bool {
    blob.task().content().is_some() && blob.status() == BlobStatus::Complete
}

/// The comparison of one client's range with the upstream's bytes.
pub(super) struct UpstreamComparison {
    pulls: Arc<Pulls>,
    request: BlobRequest,
    blob: Arc<Blob>,
    /// The pieces that this node may have received before the request.
    earlier_pieces: Bitmap,
    /// The open response of the upstream with which the cached bytes are compared, and the offset
    /// at which it ends.
    response: Option<(RangeBody, u64)>,
    /// Whether the upstream is assumed to serve ranges. It is cleared once the upstream ignores
    /// one.
    has_ranges: bool,
    /// The piece that is being compared, and the digest of its cached bytes.
    compared: Option<(PieceIndex, PieceDigest)>,
    /// The pieces that differ from the upstream's bytes, and that the members must be told of. Each
    /// has the digest of its cached bytes, unless it was still arriving.
    wrong: BTreeMap<PieceIndex, Option<PieceDigest>>,
}

impl UpstreamComparison {
    /// Returns the bytes to send in place of `cached`, which is the start of `rest` and lies within
    /// one piece.
    pub(super) async fn compare_and_replace(
        &mut self,
        rest: Range<u64>,
        cached: Bytes,
    ) -> Result<Bytes, UpstreamError> {
        let piece = self.blob.geometry().piece_at(rest.start);
        let received = self.pulls.received_bytes(self.blob.task());
        // A piece that the pull has just fetched from the upstream need not be fetched again. A new
        // piece is known to be such a piece only if no peer has sent the pull anything.
        let is_just_fetched = !self.earlier_pieces.contains(piece)
            && received.is_some_and(|received| received.from_peers == 0);
        self.response.take_if(|(_, end)| *end == rest.start);
        if self.response.is_none() && (is_just_fetched || !self.has_ranges) {
            return Ok(cached);
        }
        // The digest is read first, because another request may discard the copy while this one
        // waits for the upstream.
        if self.compared.is_none_or(|(last, _)| last != piece) {
            self.compared = digest_of(&self.blob, piece)
                .await
                .map(|digest| (piece, digest));
        }
        let (mut body, end) = match self.response.take() {
            Some(response) => response,
            None => match self.fetch_earlier_pieces(rest.clone()).await {
                // The upstream ignores ranges, and would send the whole file for each comparison.
                // So the client gets the cached bytes unchecked.
                Err(UpstreamError::RangeNotServed) => {
                    self.has_ranges = false;
                    return Ok(cached);
                }
                response => response?,
            },
        };
        let fresh = read_exactly(&mut body, cached.len()).await?;
        self.response = Some((body, end));
        if fresh == cached || is_verified(&self.blob) {
            return Ok(cached);
        }
        // The first difference is confirmed by a second request, since the fresh bytes may be the
        // wrong ones.
        if self.wrong.is_empty() {
            let mut again = self
                .fetch(rest.start..rest.start + cached.len() as u64)
                .await?;
            match read_exactly(&mut again, cached.len()).await? {
                again if again == cached => return Ok(cached),
                again if again == fresh => {}
                _ => {
                    return Err(UpstreamError::InvalidResponse(
                        "its bytes differ every time",
                    ));
                }
            }
        }
        self.wrong
            .insert(piece, self.compared.map(|(_, digest)| digest));
        Ok(fresh)
    }

    pub(super) fn has_wrong_pieces(&self) -> bool {
        !self.wrong.is_empty()
    }

    /// Has all members, including this one, discard the copies with the wrong pieces.
    pub(super) async fn report_wrong_pieces(&mut self) {
        self.report().await;
        self.wrong.clear();
    }

    /// Requests `rest` up to its last piece that is in `self.earlier_pieces`. The pull fetches the
    /// pieces after that anyway. Requests all of `rest` if it has no such piece.
    async fn fetch_earlier_pieces(
        &mut self,
        rest: Range<u64>,
    ) -> Result<(RangeBody, u64), UpstreamError> {
        let geometry = self.blob.geometry();
        let pieces = pieces_of(geometry, &rest).iter();
        let end = match pieces
            .filter(|piece| self.earlier_pieces.contains(*piece))
            .last()
        {
            Some(last) => rest
                .end
                .min(geometry.offset(last) + u64::from(geometry.piece_length(last))),
            None => rest.end,
        };
        Ok((self.fetch(rest.start..end).await?, end))
    }

    /// Requests `range` from the upstream, without queuing behind the runs of pulls. This takes
    /// `&mut self` because `self.response` is not `Sync`, so a future that holds `&self` would not
    /// be `Send`.
    async fn fetch(&mut self, range: Range<u64>) -> Result<RangeBody, UpstreamError> {
        let BlobRequest {
            upstream_request,
            length,
            ..
        } = &self.request;
        let upstream = &self.pulls.context.upstream;
        upstream
            .fetch_urgent(upstream_request, range, *length)
            .await
    }

    /// Returns a future that tells the members of the wrong pieces, and that can outlive the
    /// response.
    fn report(&self) -> impl Future<Output = ()> + use<> {
        let pulls = self.pulls.clone();
        let blob = self.blob.clone();
        let wrong = self.wrong.clone();
        async move {
            let task = *blob.task();
            let mut pieces = Vec::new();
            for (piece, mut digest) in wrong {
                if digest.is_none() {
                    digest = digest_of(&blob, piece).await;
                }
                if let Some(digest) = digest {
                    pieces.push((piece, digest));
                }
            }
            let mut evidence = Evidence::default();
            evidence.copies.push(WrongCopy { task, pieces });
            wrong_bytes::report_wrong_bytes(&pulls, task, evidence).await;
        }
    }
}

/// Reports the wrong pieces of a response that ends early. The timeout keeps such reports from
/// piling up.
impl Drop for UpstreamComparison {
    fn drop(&mut self) {
        if !self.wrong.is_empty() {
            let report = tokio::time::timeout(REPORT_TIMEOUT, self.report());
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
