//! An in-memory cache of pieces that have just been written to disk. A new piece either waits in
//! the write buffer (see the module `write_buffer`), or is written at once and then cached here.
//! Most of these pieces are needed again within seconds, to compute the blob's digest and to be
//! sent to a client and to peers.
//!
//! This is one bounded LRU cache for all incomplete blobs. Its pieces were verified on arrival and
//! have not been read from disk, so they are served without another check. The caller must check
//! the blob's state to see whether a piece may be served at all.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use darter_common::clock;
use darter_common::lock::lock;
use darter_tracker::PieceIndex;
use lru::LruCache;

use super::verify::VerifiedPiece;

/// A piece that is not read for this long is dropped from memory.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// A piece is cached only if this many pieces of its size fit into `PieceCache::bytes_max`. A
/// larger one would displace many others.
const FITTING_PIECES_MIN: u64 = 2;

/// The limit on the number of cached pieces. Small pieces reach it before they fill
/// `PieceCache::bytes_max`. They are not worth more memory, because they are cheap to read from
/// disk and check again.
const PIECES_MAX: usize = 64;

/// Identifies a blob for the lifetime of the process. A blob that is discarded and recreated gets a
/// new id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct BlobId(u64);

/// The cached pieces of all blobs.
pub(super) struct PieceCache {
    bytes_max: u64,
    next_blob_id: AtomicU64,
    cache: Mutex<PieceLru>,
}

struct PieceLru {
    pieces: LruCache<(BlobId, PieceIndex), CachedPiece>,
    /// The total size of `pieces`.
    bytes: u64,
}

struct CachedPiece {
    piece: VerifiedPiece,
    last_used: Instant,
}

impl PieceCache {
    pub(super) fn new(bytes_max: u64) -> Self {
        Self {
            bytes_max,
            next_blob_id: AtomicU64::new(0),
            cache: Mutex::new(PieceLru {
                pieces: LruCache::unbounded(),
                bytes: 0,
            }),
        }
    }

    /// Returns the id for a new blob.
    pub(super) fn allocate_blob_id(&self) -> BlobId {
        BlobId(self.next_blob_id.fetch_add(1, Ordering::Relaxed))
    }

    /// Caches a piece, evicting others if necessary.
    pub(super) fn insert(&self, blob: BlobId, piece: VerifiedPiece) {
        let bytes = piece.bytes().len() as u64;
        if bytes > self.bytes_max / FITTING_PIECES_MIN {
            return;
        }
        let mut cache = lock(&self.cache);
        let key = (blob, piece.index());
        let replaced = cache.pieces.put(
            key,
            CachedPiece {
                piece,
                last_used: clock::now(),
            },
        );
        cache.bytes += bytes;
        cache.bytes -= replaced.map_or(0, |entry| entry.length());
        while (cache.bytes > self.bytes_max || cache.pieces.len() > PIECES_MAX)
            && cache.remove_least_recently_used()
        {}
    }

    /// Returns a cached piece and marks it as used.
    pub(super) fn get(&self, blob: BlobId, piece: PieceIndex) -> Option<VerifiedPiece> {
        let mut cache = lock(&self.cache);
        let entry = cache.pieces.get_mut(&(blob, piece))?;
        entry.last_used = clock::now();
        Some(entry.piece.clone())
    }

    /// Drops a piece that is no longer valid.
    pub(super) fn remove(&self, blob: BlobId, piece: PieceIndex) {
        lock(&self.cache).remove(&(blob, piece));
    }

    /// Drops all pieces of a blob.
    pub(super) fn remove_blob(&self, blob: BlobId) {
        let mut cache = lock(&self.cache);
        let keys: Vec<_> = cache
            .pieces
            .iter()
            .map(|(key, _)| *key)
            .filter(|(id, _)| *id == blob)
            .collect();
        for key in keys {
            cache.remove(&key);
        }
    }

    /// Drops the pieces that have not been used for `IDLE_TIMEOUT`.
    pub(super) fn sweep(&self, now: Instant) {
        let mut cache = lock(&self.cache);
        let is_expired =
            |entry: &CachedPiece| now.saturating_duration_since(entry.last_used) >= IDLE_TIMEOUT;
        while cache
            .pieces
            .peek_lru()
            .is_some_and(|(_, entry)| is_expired(entry))
            && cache.remove_least_recently_used()
        {}
    }
}

impl PieceLru {
    fn remove(&mut self, key: &(BlobId, PieceIndex)) {
        self.bytes -= self.pieces.pop(key).map_or(0, |entry| entry.length());
    }

    /// Returns `false` if the cache is empty.
    fn remove_least_recently_used(&mut self) -> bool {
        let oldest = self.pieces.pop_lru();
        self.bytes -= oldest.as_ref().map_or(0, |(_, entry)| entry.length());
        oldest.is_some()
    }
}

impl CachedPiece {
    fn length(&self) -> u64 {
        self.piece.bytes().len() as u64
    }
}
