//! Checks a large file against its digest while a client reads it. The file is shared in *parts*,
//! which are tasks without a digest of their own.
//!
//! A blocking thread hashes the very bytes that the client gets, and the cache keeps the
//! *midstates*: the states of the file's SHA-256 within each piece. With those, the hash can skip
//! to the piece's end. A piece may have midstates already, from its arrival or from an earlier
//! client. It is then skipped if both of these hold:
//!
//! - Its part still has the same piece digests as when the client began to read the part. So no
//!   member has supplied other bytes.
//! - The bytes that the client gets have the CRC that is stored with the midstates. So the disk has
//!   not changed them.

use std::collections::BTreeMap;
use std::mem::take;
use std::sync::Arc;

use bytes::Bytes;
use darter_store::verify::BlobHasher;
use darter_store::{Blob, BlobVersion, PieceMidstates};
use darter_tracker::{Digest, PieceIndex};
use tokio::task::JoinHandle;

use super::error::PullError;

/// The bytes of one hashing job. For each client, one job runs while the bytes for the next are
/// collected.
const JOB_BYTES: usize = 512 << 10;

/// Limit on the chunks of one job, since a small chunk may keep a large buffer alive.
const JOB_CHUNKS_MAX: usize = 16;

/// A part in the cache, and its version before the client read any of it. The digests of the part's
/// pieces do not change while its version stays the same.
pub(super) struct CachedPart {
    blob: Arc<Blob>,
    version: BlobVersion,
    /// The piece that the client is reading.
    piece: PieceIndex,
    /// The chunks of that piece that the client has got, and their total length.
    chunks: Vec<Bytes>,
    chunks_bytes: usize,
}

impl CachedPart {
    pub(super) fn new(blob: Arc<Blob>) -> Self {
        Self {
            version: blob.version(),
            blob,
            piece: PieceIndex(0),
            chunks: Vec::new(),
            chunks_bytes: 0,
        }
    }

    /// Takes from `bytes` what the current piece lacks. Returns that piece if it is then full. A
    /// shorter last piece never becomes full, and is hashed when the part ends.
    fn fill(&mut self, bytes: &mut Bytes) -> Option<(PieceIndex, Vec<Bytes>)> {
        let size = self.blob.geometry().piece_size().bytes() as usize;
        let count = bytes.len().min(size - self.chunks_bytes);
        if count == 0 {
            return None;
        }
        self.chunks.push(bytes.split_to(count));
        self.chunks_bytes += count;
        if self.chunks_bytes < size {
            return None;
        }
        let piece @ PieceIndex(index) = self.piece;
        self.piece = PieceIndex(index + 1);
        self.chunks_bytes = 0;
        Some((piece, take(&mut self.chunks)))
    }
}

/// The digest of the bytes that one client has read.
pub(super) struct FileDigestVerifier {
    expected: Digest,
    /// The state of the hash before the chunks of `job` and those that are `waiting`.
    hasher: BlobHasher,
    /// The copy that all bytes of the current part come from, if there is one.
    copy: Option<CachedPart>,
    /// The midstates that hashing has yielded for that copy.
    recorded: BTreeMap<PieceIndex, PieceMidstates>,
    /// The hashing job that is running.
    job: Option<JoinHandle<(BlobHasher, BTreeMap<PieceIndex, PieceMidstates>)>>,
    /// Chunks to hash, with their piece if they make a whole one.
    waiting: Vec<(Option<PieceIndex>, Vec<Bytes>)>,
}

impl FileDigestVerifier {
    /// Begins the first part.
    pub(super) fn new(expected: Digest, copy: Option<CachedPart>) -> Self {
        Self {
            hasher: BlobHasher::new(&expected),
            expected,
            copy,
            recorded: BTreeMap::new(),
            job: None,
            waiting: Vec::new(),
        }
    }

    /// Begins within a part, after the bytes that `hasher` has already hashed.
    pub(super) fn resume(expected: Digest, hasher: BlobHasher) -> Self {
        Self {
            hasher,
            ..Self::new(expected, None)
        }
    }

    /// Begins a part, all of whose bytes come from `copy` if there is one.
    pub(super) fn begin_part(&mut self, copy: Option<CachedPart>) {
        self.copy = copy;
    }

    /// Adds the next bytes of the part. Waits if hashing has fallen behind.
    pub(super) async fn update(&mut self, mut bytes: Bytes) -> Result<(), PullError> {
        while let Some(copy) = &mut self.copy
            && let Some((piece, chunks)) = copy.fill(&mut bytes)
        {
            if let Some(known) = copy.blob.midstates(piece).await
                && copy.blob.version() == copy.version
                && known.matches_bytes(&chunks)
                && self.finish_hashing().await?.advance_by_midstates(&known)
            {
                continue;
            }
            self.waiting.push((Some(piece), chunks));
        }
        if self.copy.is_none() {
            self.waiting.push((None, vec![bytes]));
        }
        let chunks = self.waiting.iter().flat_map(|(_, chunks)| chunks);
        let waiting_bytes: usize = chunks.clone().map(Bytes::len).sum();
        if waiting_bytes >= JOB_BYTES || chunks.count() >= JOB_CHUNKS_MAX {
            self.start_job().await?;
        }
        Ok(())
    }

    /// Records that the part's bytes may come from elsewhere than its copy. They are then all
    /// hashed, and leave no midstates.
    pub(super) fn stop_relying_on_cached_part(&mut self) {
        if let Some(copy) = self.copy.take() {
            self.waiting.push((None, copy.chunks));
        }
    }

    /// Ends the part and releases its copy. The client may have got bytes before they were stored
    /// (see `pull::arriving`). Only now has the store compared all of those with the stored pieces,
    /// so only now may it keep their midstates.
    pub(super) async fn end_part(&mut self) -> Result<(), PullError> {
        let copy = self
            .copy
            .as_ref()
            .map(|copy| (copy.blob.clone(), copy.version));
        self.stop_relying_on_cached_part();
        self.finish_hashing().await?;
        let recorded = take(&mut self.recorded);
        if let Some((blob, version)) = copy {
            blob.add_midstates(version, recorded);
        }
        Ok(())
    }

    /// Returns whether the parts that have ended match the digest.
    pub(super) fn matches_expected(self) -> bool {
        self.hasher.matches_or_has_no_digest(&self.expected)
    }

    /// Returns the hasher once it has hashed all chunks that are waiting.
    async fn finish_hashing(&mut self) -> Result<&mut BlobHasher, PullError> {
        while self.job.is_some() || !self.waiting.is_empty() {
            self.start_job().await?;
        }
        Ok(&mut self.hasher)
    }

    /// Waits for the running job, and starts another if chunks wait.
    async fn start_job(&mut self) -> Result<(), PullError> {
        if let Some(job) = self.job.take() {
            // Tokio cancels a blocking job only when it shuts down.
            let (hasher, recorded) = job.await.map_err(|_| PullError::Stopping)?;
            self.hasher = hasher;
            self.recorded.extend(recorded);
        }
        let mut hasher = self.hasher.clone();
        let waiting = take(&mut self.waiting);
        if !waiting.is_empty() {
            self.job = Some(tokio::task::spawn_blocking(move || {
                let mut recorded = BTreeMap::new();
                for (piece, chunks) in &waiting {
                    // `hash_recording_midstates` hashes the chunks, and returns their midstates if
                    // it can.
                    let midstates = hasher.hash_recording_midstates(chunks);
                    if let (Some(piece), Some(midstates)) = (piece, midstates) {
                        recorded.insert(*piece, PieceMidstates::for_part(midstates, chunks));
                    }
                }
                (hasher, recorded)
            }));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
