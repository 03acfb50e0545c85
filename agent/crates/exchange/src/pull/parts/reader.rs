//! Streams a range of a file part by part, fetches the next parts ahead, and checks the file's
//! digest. The *parts ahead* are those after the current one that are being fetched. A part's
//! *copy* is its blob in this node's cache.
//!
//! Each part has a [`RangeReader`], which continues that part after a hot restart or a failure of
//! the cache. The digest covers the bytes that those readers return, whichever supplier has
//! delivered them: this agent's cache, its successor or the upstream.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use darter_common::sizes::LIMIT_REACHED_LOG_TARGET;
use darter_store::verify::BlobHasher;
use darter_swarm::times;
use darter_upstream::{FilePart, UpstreamError};
use futures_util::stream::Fuse;
use futures_util::{StreamExt as _, stream};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::{part_end, part_id, part_start, parts_of};
use crate::pull::download_stats::Download;
use crate::pull::error::PullError;
use crate::pull::file_digest::{CachedPart, FileDigestVerifier};
use crate::pull::integrity::distrust;
use crate::pull::open::TruncationWatch;
use crate::pull::pulls::Pulls;
use crate::pull::range_reader::{Consumer, RangeReader};
use crate::pull::reads::PartInUse;
use crate::pull::request::{BlobRequest, BlobStream};
use crate::pull::withhold::withhold_end;
use crate::pull::{by_digest, clients, ended, uncached};

/// The limit on the parts that are fetched ahead of a client. This many parts have enough runs to
/// use all connections to an upstream.
const PARTS_AHEAD_MAX: usize = 8;

/// The parts ahead of one client take at most the cache's size divided by this number. One part
/// ahead is allowed even if it is larger.
const AHEAD_CACHE_SIZE_DIVISOR: u64 = 8;

/// For each byte that the client has read, at most this many bytes are fetched ahead, since the
/// client may leave early. One part ahead is allowed even if it exceeds this limit.
const AHEAD_BYTES_PER_BYTE_READ: u64 = 64;

/// How long one attempt to open a part waits for cache space, unless the previous part has found
/// none.
const SPACE_TIMEOUT: Duration = times::TIMEOUT;

/// The interval at which a part that waits for cache space tries again.
const SPACE_RETRY_DELAY: Duration = times::PULSE;

/// After a file has failed its digest, the upstream is asked whether `BlobRequest::length` is the
/// file's real length. This is how long it may take to respond.
const LENGTH_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// One client's read of a file in parts.
pub(in crate::pull) struct PartsReader {
    file: FileInParts,
    current_part: Fuse<BlobStream>,
    /// The parts ahead, in order.
    pending_parts: VecDeque<PendingPart>,
    pending_parts_max: usize,
    /// The offset in the file of the part after the current one.
    next_offset: u64,
    /// How long the next part waits for cache space. It is zero after a part that has found none.
    space_timeout: Duration,
    /// Verifies the whole file, if it has a digest and the client reads all of it. It becomes
    /// `None` once the last byte has been read.
    verifier: Option<FileDigestVerifier>,
    /// The offset at which the client began to read, for the summary in the log.
    start_offset: u64,
    /// When the client began to read, for the same summary.
    started_at: Instant,
    /// The number of bytes of the range that have not been read yet.
    remaining_bytes: u64,
    /// The failure that `drop` reports.
    error: Option<PullError>,
    /// Counts the current part in this node's total of parts in use. `fetch_ahead` limits that
    /// total while the disk is too slow.
    _in_use: PartInUse,
}

impl PartsReader {
    /// Opens the request's range. Its first part waits up to `space_timeout` for cache space.
    pub(in crate::pull) async fn open(
        pulls: Arc<Pulls>,
        request: BlobRequest,
        space_timeout: Duration,
    ) -> Result<BlobStream, PullError> {
        let file = FileInParts::new(pulls, request);
        Ok(Self::start(file, None, space_timeout).await?.into_stream())
    }

    /// Opens the rest of the request's range, when the client has begun to read the file as one
    /// blob, and the cache has truncated that blob because the disk is too slow (see
    /// [`TruncationWatch`]). The hashing and the byte counts continue from where the blob's
    /// download has stopped.
    pub(in crate::pull) async fn open_after_truncation(
        pulls: Arc<Pulls>,
        mut request: BlobRequest,
        truncation: TruncationWatch,
    ) -> Result<BlobStream, PullError> {
        let early_end = truncation.early_end.await.or(Err(PullError::Stopping))?;
        let start_offset = request.range.start;
        request.range.start = early_end.offset;
        // The response has begun, so the client can no longer be sent an error status.
        request.is_response_committed = true;
        // This lets an operator find and remove the parts by the file's digest.
        by_digest::record_parts(&pulls, request.task, request.length);
        let file = FileInParts::new(pulls, request);
        file.download
            .stats
            .copy_from_truncated(&truncation.download.stats);
        let mut reader = Self::start(file, early_end.hasher, SPACE_TIMEOUT).await?;
        reader.start_offset = start_offset;
        reader.started_at = truncation.opened_at;
        Ok(reader.into_stream())
    }

    /// Opens the first part. A `hasher`, if there is one, has hashed all bytes before the range.
    async fn start(
        file: FileInParts,
        hasher: Option<BlobHasher>,
        space_timeout: Duration,
    ) -> Result<Self, PullError> {
        let FileInParts {
            pulls,
            request,
            download,
        } = &file;
        let sees_all_bytes = hasher.is_some() || request.is_whole();
        let file_digest = request.task.content();
        let expected_digest = file_digest.filter(|_| sees_all_bytes);
        // A part has no digest, so its pieces normally skip SHA-256. For a file whose digest is
        // checked, this flag turns on SHA-256 for each piece that arrives from a peer. Pieces can
        // be hashed in parallel that way, and the file's verifier then uses their midstates instead
        // of hashing the bytes in sequence. If the client has sent `Cache-Control: no-cache`, the
        // verifier hashes all bytes itself.
        let hashes_on_arrival = expected_digest.is_some() && !request.intent.has_sent_no_cache;
        download
            .hashes_pieces_on_arrival
            .store(hashes_on_arrival, Ordering::Relaxed);
        let offset = request.range.start;
        let (current_part, copy) = file.open_part(offset, space_timeout).await?;
        let verifier = expected_digest.map(|expected_digest| match hasher {
            Some(hasher) => FileDigestVerifier::resume(expected_digest, hasher),
            None => FileDigestVerifier::new(expected_digest, copy),
        });
        let parts_fitting_in_cache = pulls.context.store.max_bytes()
            / AHEAD_CACHE_SIZE_DIVISOR
            / pulls.built_in_limits().part_bytes;
        Ok(Self {
            current_part: current_part.fuse(),
            pending_parts: VecDeque::new(),
            pending_parts_max: parts_fitting_in_cache.clamp(1, PARTS_AHEAD_MAX as u64) as usize,
            next_offset: part_end(offset, pulls.built_in_limits()),
            space_timeout: SPACE_TIMEOUT,
            verifier,
            start_offset: offset,
            started_at: Instant::now(),
            remaining_bytes: request.range.end - offset,
            error: None,
            _in_use: pulls.reads.count_part_in_use(),
            file,
        })
    }

    fn into_stream(self) -> BlobStream {
        let is_verified = self.verifier.is_some();
        let length = self.remaining_bytes;
        let withheld_bytes = self.file.pulls.built_in_limits().withheld_bytes;
        let chunks = stream::try_unfold(self, |mut reader| async {
            let next = reader.next_verified().await;
            reader.error = next.as_ref().err().cloned();
            Ok(next?.map(|chunk| (chunk, reader)))
        });
        if is_verified {
            withhold_end(chunks.boxed(), Some(length), withheld_bytes)
        } else {
            chunks.boxed()
        }
    }

    /// Returns the next chunk, or an error after the last if the file does not match its digest.
    async fn next_verified(&mut self) -> Result<Option<Bytes>, PullError> {
        if let Some(chunk) = self.next_chunk().await? {
            if let Some(verifier) = self.current_verifier() {
                verifier.update(chunk.clone()).await?;
            }
            self.remaining_bytes = self.remaining_bytes.saturating_sub(chunk.len() as u64);
            return Ok(Some(chunk));
        }
        if self
            .verifier
            .take()
            .is_none_or(FileDigestVerifier::matches_expected)
        {
            return Ok(None);
        }
        // `drop` logs this error. It is set now, because the client may leave during the request
        // below.
        self.error = Some(PullError::Poisoned);
        // If a manifest understates a layer's length, the digest fails although the parts are
        // right. A request for one byte shows the real length. The client is waiting, so this
        // request skips the limit on concurrent fetches.
        let BlobRequest {
            upstream_request,
            length,
            ..
        } = &*self.file.request;
        let first_byte = self.file.pulls.context.upstream.fetch_without_queueing(
            upstream_request,
            0..1,
            *length,
        );
        if let Ok(Err(error @ UpstreamError::LengthMismatch)) =
            timeout(LENGTH_CHECK_TIMEOUT, first_byte).await
        {
            return Err(error.into());
        }
        self.file.discard_parts();
        Err(PullError::Poisoned)
    }

    /// Returns the verifier of the file's digest, if there is one. The verifier skips the pieces
    /// whose midstates are stored with a part's copy. That shortcut is valid only if the client
    /// gets that copy's bytes. So once the successor or the upstream has supplied bytes of any
    /// part, this tells the verifier to stop using the copy.
    fn current_verifier(&mut self) -> Option<&mut FileDigestVerifier> {
        let verifier = self.verifier.as_mut()?;
        if self
            .file
            .download
            .has_used_other_supplier
            .load(Ordering::SeqCst)
        {
            verifier.stop_relying_on_cached_part();
        }
        Some(verifier)
    }

    async fn next_chunk(&mut self) -> Result<Option<Bytes>, PullError> {
        loop {
            if let Some(chunk) = self.current_part.next().await {
                // Until the current part has delivered a chunk, a part ahead could take the only
                // connection that the upstream allows. So fetching ahead begins only here.
                self.fetch_ahead();
                return chunk.map(Some);
            }
            // `end_part` lets the part's copy be evicted, and the next part may be waiting for that
            // space. It also saves midstates of the file's SHA-256 with the copy, which is right
            // only if the client has got the copy's bytes. A pull can pass a chunk to its reader
            // before the chunk's piece is stored. When the part's stream is next polled, it
            // compares that chunk with the stored piece, and turns to another supplier if it cannot
            // confirm the chunk. That can happen even in the poll that finds the end of the part.
            // So `current_verifier` checks the supplier once more here, and after a change
            // `end_part` saves no midstates.
            if let Some(verifier) = self.current_verifier() {
                verifier.end_part().await?;
            }
            if self.next_offset >= self.file.request.range.end {
                return Ok(None);
            }
            let (bytes, copy) = self.open_next().await?;
            self.current_part = bytes.fuse();
            if let Some(verifier) = &mut self.verifier {
                verifier.begin_part(copy);
            }
            self.next_offset += self.file.pulls.built_in_limits().part_bytes;
        }
    }

    /// Starts fetching parts ahead: one, or more if the upstream is faster with more connections.
    /// None are fetched if the upstream's rate limits allow only one run. While the disk is too
    /// slow, the size of the write buffer limits their number too.
    fn fetch_ahead(&mut self) {
        let FileInParts {
            pulls,
            request,
            download,
        } = &self.file;
        let range = &request.range;
        let part_bytes = pulls.built_in_limits().part_bytes;
        let runs_ahead = download.runs_ahead_max.load(Ordering::Relaxed);
        // `runs_ahead` is how many runs this node may open beside the current part's, and each part
        // ahead needs one. It is zero if the upstream's rate limits leave this node only one run.
        if runs_ahead == 0 {
            self.pending_parts.clear();
            return;
        }
        let read_bytes = range.end - range.start - self.remaining_bytes;
        let parts_justified_by_progress =
            (read_bytes * AHEAD_BYTES_PER_BYTE_READ / part_bytes) as usize;
        let wanted_parts = runs_ahead
            .min(parts_justified_by_progress)
            .clamp(1, self.pending_parts_max);
        while self.pending_parts.len() < wanted_parts {
            let offset = self.next_offset + self.pending_parts.len() as u64 * part_bytes;
            let bytes_in_use = (pulls.reads.parts_in_use() + 1) * part_bytes;
            let write_buffer_bytes = pulls.context.store.buffer_limit_if_disk_is_behind();
            // While the disk is too slow, the parts of all clients must fit in half of the write
            // buffer, the memory for pieces that are not written yet. The other half is left to
            // preheats. This limit does not apply if the buffer is smaller than a single part.
            let exceeds_limit = write_buffer_bytes
                .is_some_and(|limit| limit >= part_bytes && bytes_in_use > limit / 2);
            if offset >= range.end || exceeds_limit {
                return;
            }
            let part = self.file.clone().prefetch_part(offset, self.space_timeout);
            self.pending_parts.push_back(part);
        }
    }

    /// Opens the next part. Slow clients may occupy all cache space, so a part that finds none is
    /// read from the upstream without being stored.
    async fn open_next(&mut self) -> Result<OpenPart, PullError> {
        let mut opened = match self.pending_parts.pop_front() {
            Some(next) => next.job.await.unwrap_or(Err(PullError::Stopping)),
            None => self.file.open_part(self.next_offset, Duration::ZERO).await,
        };
        if let Err(PullError::CacheFull { .. }) = opened {
            // Later parts must not occupy the space that this one needs.
            self.pending_parts.clear();
            self.pending_parts_max = 1;
            opened = self
                .file
                .open_part(self.next_offset, self.space_timeout)
                .await;
        }
        if let Err(PullError::CacheFull { .. }) = opened {
            self.space_timeout = Duration::ZERO;
            let file = &self.file;
            let part = file.part_request(self.next_offset);
            let bytes = uncached::open(&file.pulls, &part, file.download.clone()).await?;
            return Ok((bytes, None));
        }
        self.space_timeout = SPACE_TIMEOUT;
        opened
    }
}

/// Logs the outcome of the whole file, and adds it to this node's history of ended pulls. The pulls
/// of its parts report no outcomes of their own.
impl Drop for PartsReader {
    fn drop(&mut self) {
        let FileInParts {
            pulls,
            request,
            download,
        } = &self.file;
        let names = clients::short_and_full_name(&request.upstream_request);
        let length = request.range.end - self.start_offset;
        let summary = download
            .stats
            .summarize(names, length, self.started_at.elapsed());
        let outcome = match self.error.take() {
            Some(error) => Err(error),
            None if self.remaining_bytes > 0 || self.verifier.is_some() => {
                Err(PullError::Abandoned)
            }
            None => Ok(()),
        };
        // The last argument would be a snapshot of the pull's state, but a file in parts has no
        // pull of its own.
        ended::report(pulls, &request.task, summary, &outcome, None);
    }
}

/// The bytes of a part, and the copy in the cache that they come from. The copy is `None` if the
/// bytes may come from elsewhere.
type OpenPart = (BlobStream, Option<CachedPart>);

/// A part that is being fetched in the background.
struct PendingPart {
    job: AbortOnDropHandle<Result<OpenPart, PullError>>,
    _in_use: PartInUse,
}

/// A file that a client is reading in parts.
#[derive(Clone)]
struct FileInParts {
    pulls: Arc<Pulls>,
    request: Arc<BlobRequest>,
    /// What the pulls of all parts share, such as the byte counts and the bandwidth limit.
    download: Arc<Download>,
}

impl FileInParts {
    fn new(pulls: Arc<Pulls>, request: BlobRequest) -> Self {
        // The log target is for tests, which check that a size threshold was reached.
        tracing::debug!(target: LIMIT_REACHED_LOG_TARGET, task = %request.task, "reading in parts");
        let download = Download::new(&pulls.context.limits);
        pulls
            .reads
            .record_read_in_parts(request.task, request.length, download.clone());
        Self {
            pulls,
            request: Arc::new(request),
            download,
        }
    }

    /// Returns the request for the part that contains `offset`, starting there.
    fn part_request(&self, offset: u64) -> BlobRequest {
        let file = &*self.request;
        let start = part_start(offset, self.pulls.built_in_limits());
        let end = part_end(offset, self.pulls.built_in_limits()).min(file.length);
        let mut upstream_request = file.upstream_request.clone();
        upstream_request.part = Some(FilePart {
            start,
            file_length: file.length,
        });
        BlobRequest {
            range: offset - start..file.range.end.min(end) - start,
            intent: file.intent,
            // The response has begun by the time that any part but the first is read.
            is_response_committed: file.is_response_committed || offset != file.range.start,
            ..BlobRequest::whole(part_id(&file.task, start), end - start, upstream_request)
        }
    }

    /// Opens the part that contains `offset`. While the cache is full, it tries again for up to
    /// `space_timeout`, because space frees up as clients read their parts.
    async fn open_part(&self, offset: u64, space_timeout: Duration) -> Result<OpenPart, PullError> {
        let part = self.part_request(offset);
        let started_at = Instant::now();
        let bytes = loop {
            let consumer = Consumer::FileInParts(self.download.clone());
            match RangeReader::open(self.pulls.clone(), part.clone().into(), consumer).await {
                Err(PullError::CacheFull { .. }) if started_at.elapsed() < space_timeout => {
                    sleep(SPACE_RETRY_DELAY).await
                }
                opened => break opened?,
            }
        };
        // A client that sends `no-cache` may get the upstream's bytes in place of the copy's.
        if self.request.intent.has_sent_no_cache {
            return Ok((bytes, None));
        }
        let blob = self.pulls.context.store.find(&part.task);
        Ok((bytes, blob.map(CachedPart::new)))
    }

    /// Starts fetching a later part while the client reads the current one.
    fn prefetch_part(self, offset: u64, space_timeout: Duration) -> PendingPart {
        let in_use = self.pulls.reads.count_part_in_use();
        let job = async move {
            let (mut part, copy) = self.open_part(offset, space_timeout).await?;
            // Opening a part does not yet make its reader wait for a piece, and a pull without a
            // waiting reader does not keep fetching. So this job reads the part's first chunk.
            let first = part.next().await;
            Ok((stream::iter(first).chain(part).boxed(), copy))
        };
        PendingPart {
            job: AbortOnDropHandle::new(tokio::spawn(job)),
            _in_use: in_use,
        }
    }

    /// Discards all parts after the file has failed its digest, because the digest does not tell
    /// which one is wrong. Their next pulls use only the upstream.
    fn discard_parts(&self) {
        let Self { pulls, request, .. } = self;
        // `avoid_peers` takes the proofs of a task's pieces, so that the member that supplied wrong
        // bytes can be found later. Without the task's blob in the cache, there are none.
        let no_proofs = Vec::new;
        // A range whose digest is verified begins after the file's first byte only if
        // `open_after_truncation` has opened it. The earlier bytes then came from the task of the
        // whole file, and the wrong bytes may have been among them.
        if request.range.start > 0 {
            pulls.integrity.avoid_peers(request.task, no_proofs);
        }
        for (part, _) in parts_of(request.task, request.length, pulls.built_in_limits()) {
            match pulls.find_complete(&part) {
                Some(blob) => distrust::discard_poisoned(pulls, &blob),
                // The part was evicted here, but peers may still have it.
                None => pulls.integrity.avoid_peers(part, no_proofs),
            }
        }
    }
}
