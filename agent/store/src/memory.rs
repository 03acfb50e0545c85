//! An in-memory cache of recently received pieces. Most are hashed and sent to a client and to
//! peers within seconds.
//!
//! This is one bounded LRU cache for all incomplete blobs. Its pieces matched their proofs on
//! arrival and have not been read from disk, so they are served without another check. The caller
//! must check the blob's state to see whether a piece may be served at all.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use darter_common::lock::lock;
use darter_tracker::PieceIndex;
use lru::LruCache;

use super::verify::VerifiedPiece;

/// A piece that is not read for this long is dropped from memory.
const KEPT: Duration = Duration::from_secs(10);

/// A piece larger than the capacity divided by this is not cached, because it would displace many
/// others.
const PART_MAX: u64 = 2;

/// Identifies a blob for the lifetime of the process. A blob that is discarded and recreated gets a
/// new id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct BlobId(u64);

/// The pieces of all blobs.
pub(super) struct PieceCache {
    bytes_max: u64,
    /// The number of ids issued.
    named: AtomicU64,
    shelf: Mutex<PieceLru>,
}

struct PieceLru {
    pieces: LruCache<(BlobId, PieceIndex), CachedPiece>,
    bytes: u64,
}

struct CachedPiece {
    piece: VerifiedPiece,
    used: Instant,
}

impl PieceCache {
    /// Creates a cache that holds up to `bytes_max`.
    pub(super) fn new(bytes_max: u64) -> Self {
        Self {
            bytes_max,
            named: AtomicU64::new(0),
            shelf: Mutex::new(PieceLru {
                pieces: LruCache::unbounded(),
                bytes: 0,
            }),
        }
    }

    /// Returns the id for a new blob.
    pub(super) fn name(&self) -> BlobId {
        BlobId(self.named.fetch_add(1, Ordering::Relaxed))
    }

    /// Caches a piece, evicting others if necessary.
    pub(super) fn keep(&self, blob: BlobId, piece: VerifiedPiece) {
        let bytes = piece.bytes().len() as u64;
        if bytes > self.bytes_max / PART_MAX {
            return;
        }
        let mut shelf = lock(&self.shelf);
        let key = (blob, piece.piece());
        let before = shelf.pieces.put(
            key,
            CachedPiece {
                piece,
                used: Instant::now(),
            },
        );
        shelf.bytes += bytes;
        shelf.bytes -= before.map_or(0, |kept| kept.bytes());
        while shelf.bytes > self.bytes_max && shelf.drop_oldest() {}
    }

    /// Returns a cached piece and marks it as used.
    pub(super) fn get(&self, blob: BlobId, piece: PieceIndex) -> Option<VerifiedPiece> {
        let mut shelf = lock(&self.shelf);
        let kept = shelf.pieces.get_mut(&(blob, piece))?;
        kept.used = Instant::now();
        Some(kept.piece.clone())
    }

    /// Drops a piece that is no longer valid.
    pub(super) fn forget(&self, blob: BlobId, piece: PieceIndex) {
        lock(&self.shelf).drop_one(&(blob, piece));
    }

    /// Drops all pieces of a blob.
    pub(super) fn forget_all(&self, blob: BlobId) {
        let mut shelf = lock(&self.shelf);
        let keys: Vec<_> = shelf
            .pieces
            .iter()
            .map(|(key, _)| *key)
            .filter(|(of, _)| *of == blob)
            .collect();
        for key in keys {
            shelf.drop_one(&key);
        }
    }

    /// Drops the pieces that have expired.
    pub(super) fn sweep(&self, now: Instant) {
        let mut shelf = lock(&self.shelf);
        let old = |kept: &CachedPiece| now.saturating_duration_since(kept.used) >= KEPT;
        while shelf.pieces.peek_lru().is_some_and(|(_, kept)| old(kept)) && shelf.drop_oldest() {}
    }
}

impl PieceLru {
    fn drop_one(&mut self, key: &(BlobId, PieceIndex)) {
        self.bytes -= self.pieces.pop(key).map_or(0, |kept| kept.bytes());
    }

    fn drop_oldest(&mut self) -> bool {
        let oldest = self.pieces.pop_lru();
        self.bytes -= oldest.as_ref().map_or(0, |(_, kept)| kept.bytes());
        oldest.is_some()
    }
}

impl CachedPiece {
    fn bytes(&self) -> u64 {
        self.piece.bytes().len() as u64
    }
}
