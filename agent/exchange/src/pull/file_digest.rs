//! Checks a file in parts against its digest while a client reads it.
//!
//! A blocking thread hashes the very bytes that the client gets. Once they have matched, the node
//! remembers the state of the hash around each part. Later clients skip the hash for a part if
//! both of these hold:
//!
//! - It is the same copy, with the same piece digests. So no member has supplied other bytes.
//! - The bytes that the client gets have the same checksum. So the disk has not changed them,
//!   which the store does not notice while it trusts an earlier check.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use darter_common::lock::lock;
use darter_common::sizes::{LOG_TARGET, Sizes};
use darter_store::verify::BlobHasher;
use darter_store::{Blob, BlobVersion};
use darter_tracker::{Digest, TaskId};
use lru::LruCache;
use tokio::task::JoinHandle;

use super::error::PullError;

/// The bytes of one hashing job. A client holds one job that runs and one that fills.
const JOB_BYTES: usize = 512 << 10;

/// Limit on the chunks of one job, since a small chunk may keep a large buffer alive.
const JOB_CHUNKS_MAX: usize = 16;

/// The parts of files that have matched their digest on this node.
pub(super) struct VerifiedParts(Mutex<LruCache<TaskId, HashedPart>>);

impl VerifiedParts {
    pub(super) fn new(sizes: &Sizes) -> Self {
        Self(Mutex::new(LruCache::sparse(sizes.verified_parts_max)))
    }
}

#[derive(Clone)]
struct HashedPart {
    version: BlobVersion,
    checksum: u32,
    before: BlobHasher,
    after: BlobHasher,
}

/// A part in the cache, and its version before the client read any of it.
pub(super) struct PartCopy {
    blob: Arc<Blob>,
    version: BlobVersion,
}

impl PartCopy {
    pub(super) fn new(blob: Arc<Blob>) -> Self {
        let version = blob.version();
        Self { blob, version }
    }
}

/// The digest of the bytes that one client has read.
pub(super) struct FileDigest {
    expected: Digest,
    verified: Arc<VerifiedParts>,
    /// The state after the parts that have ended.
    hasher: BlobHasher,
    /// Those of them to remember if the file matches.
    hashed: Vec<(TaskId, HashedPart)>,
    /// Whether a part that was not hashed has turned out to have changed.
    has_changed: bool,
    /// The source of the current part.
    copy: Option<PartCopy>,
    checksum: crc32fast::Hasher,
    /// The record of the current part, if it need not be hashed.
    known: Option<HashedPart>,
    /// Yields the state after the chunks of the current part that are no longer `waiting`.
    job: Option<JoinHandle<BlobHasher>>,
    waiting: Vec<Bytes>,
}

impl FileDigest {
    /// Begins the first part.
    pub(super) fn new(
        expected: Digest,
        verified: Arc<VerifiedParts>,
        copy: Option<PartCopy>,
    ) -> Self {
        let mut digest = Self {
            hasher: BlobHasher::new(&expected),
            expected,
            verified,
            hashed: Vec::new(),
            has_changed: false,
            copy: None,
            checksum: crc32fast::Hasher::new(),
            known: None,
            job: None,
            waiting: Vec::new(),
        };
        digest.begin_part(copy);
        digest
    }

    /// Begins a part, all of whose bytes come from `copy` if there is one.
    pub(super) fn begin_part(&mut self, copy: Option<PartCopy>) {
        self.known = copy.as_ref().and_then(|copy| {
            let part = lock(&self.verified.0).get(copy.blob.task())?.clone();
            let is_same = part.version == copy.version && part.before.has_same_input(&self.hasher);
            is_same.then_some(part)
        });
        self.copy = copy;
    }

    /// Adds the next bytes of the part. Waits if hashing has fallen behind.
    pub(super) async fn update(&mut self, bytes: Bytes) -> Result<(), PullError> {
        self.checksum.update(&bytes);
        if self.known.is_some() {
            return Ok(());
        }
        self.waiting.push(bytes);
        let length: usize = self.waiting.iter().map(Bytes::len).sum();
        if length >= JOB_BYTES || self.waiting.len() >= JOB_CHUNKS_MAX {
            self.start_job().await?;
        }
        Ok(())
    }

    /// Ends the part and releases its copy.
    pub(super) async fn end_part(&mut self) -> Result<(), PullError> {
        let checksum = std::mem::take(&mut self.checksum).finalize();
        let unchanged = self
            .copy
            .take()
            .filter(|it| it.blob.version() == it.version);
        let unchanged = unchanged.map(|copy| (*copy.blob.task(), copy.version));
        if let Some(known) = self.known.take() {
            self.has_changed |= unchanged.is_none() || checksum != known.checksum;
            self.hasher = known.after;
            return Ok(());
        }
        self.start_job().await?;
        let after = self.finish_job().await?;
        let before = std::mem::replace(&mut self.hasher, after.clone());
        if let Some((task, version)) = unchanged
            && self.hashed.len() < lock(&self.verified.0).cap().get()
        {
            let part = HashedPart {
                version,
                checksum,
                before,
                after,
            };
            self.hashed.push((task, part));
        }
        Ok(())
    }

    /// Returns whether the parts that have ended match the digest, and remembers them if so.
    pub(super) fn finish(self) -> bool {
        let matches = !self.has_changed && self.hasher.matches(&self.expected);
        if matches {
            let mut verified = lock(&self.verified.0);
            for (task, part) in self.hashed {
                verified.put(task, part);
            }
            if verified.len() == verified.cap().get() {
                tracing::debug!(target: LOG_TARGET, "the table of verified parts is full");
            }
        }
        matches
    }

    async fn start_job(&mut self) -> Result<(), PullError> {
        let mut hasher = self.finish_job().await?;
        let chunks = std::mem::take(&mut self.waiting);
        self.job = Some(tokio::task::spawn_blocking(move || {
            chunks.into_iter().for_each(|chunk| hasher.update(&chunk));
            hasher
        }));
        Ok(())
    }

    async fn finish_job(&mut self) -> Result<BlobHasher, PullError> {
        match self.job.take() {
            Some(job) => job.await.map_err(|_| PullError::Stopping),
            None => Ok(self.hasher.clone()),
        }
    }
}

#[cfg(test)]
mod tests;
