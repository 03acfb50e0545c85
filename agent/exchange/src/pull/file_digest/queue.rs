//! Hashes chunks in order on a blocking thread, which it holds only while chunks wait.
//!
//! The hash of a file cannot be split, so its thread must not have to wait for the reader's task.

use bytes::Bytes;
use darter_store::verify::BlobHasher;
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, spawn_blocking};

use crate::pull::error::PullError;

/// Limit on the waiting chunks. A chunk from the store has at most 256 KiB.
const CHUNKS_MAX: usize = 16;

/// The waiting chunks that are worth waking a thread. A slow client holds fewer.
const CHUNKS_MIN: usize = 3;

/// The hash of the chunks that have left the queue, and the rest of them.
struct HashProgress {
    hasher: BlobHasher,
    waiting: mpsc::Receiver<Bytes>,
}

impl HashProgress {
    fn resume(mut self) -> JoinHandle<Self> {
        spawn_blocking(move || {
            while let Ok(chunk) = self.waiting.try_recv() {
                self.hasher.update(&chunk);
            }
            self
        })
    }
}

pub(super) struct HashQueue {
    chunks: mpsc::Sender<Bytes>,
    /// Ends whenever it finds the queue empty.
    job: JoinHandle<HashProgress>,
}

impl HashQueue {
    pub(super) fn new(hasher: BlobHasher) -> Self {
        let (chunks, waiting) = mpsc::channel(CHUNKS_MAX);
        let job = HashProgress { hasher, waiting }.resume();
        Self { chunks, job }
    }

    /// Adds a chunk. Waits while the queue is full.
    pub(super) async fn push(&mut self, chunk: Bytes) -> Result<(), PullError> {
        loop {
            let is_due = CHUNKS_MAX - self.chunks.capacity() >= CHUNKS_MIN;
            tokio::select! {
                biased;
                ended = &mut self.job, if is_due => {
                    self.job = ended.map_err(|_| PullError::Stopping)?.resume();
                }
                place = self.chunks.reserve() => {
                    place.map_err(|_| PullError::Stopping)?.send(chunk);
                    return Ok(());
                }
            }
        }
    }

    /// Returns the hash after all chunks.
    pub(super) async fn finish(self) -> Result<BlobHasher, PullError> {
        let ended = async { self.job.await?.resume().await }.await;
        Ok(ended.map_err(|_| PullError::Stopping)?.hasher)
    }
}
