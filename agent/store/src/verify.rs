//! The only place that says that bytes are right.
//!
//! Nobody else can make a `VerifiedPiece` or a `VerifiedRange`: the write path takes the one and the read path the
//! other, so bytes that were not compared with a digest cannot get to the disk, to a peer or out of the cache to a client.
//!
//! A piece is compared with the BLAKE3 digest that its proof names when it arrives, and again when it is read back from
//! files that were opened since; what `memory` has kept was not on a disk, and is not compared again. The whole blob's
//! SHA-256 or SHA-512 runs along in order, from memory where it can.
//!
//! Not here: whether a proof was signed by a member; that is checked before a piece is given to the store.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use darter_tracker::{Digest, Geometry, PieceDigest, PieceIndex, PieceProof, TaskId};
use sha2::{Digest as _, Sha256, Sha512};

use super::blob::Blob;
use super::buffers::Buffers;
use super::error::StoreError;
use super::partial::Files;
use super::publish;
use super::state::Turn;

/// What is read from the disk at once: large enough that system calls do not show, small enough that a thousand readers
/// fit into memory.
pub(super) const CHUNK_BYTES: usize = 256 * 1024;

/// Bytes with their digest, which only hashing gives: who has them need not hash them again.
#[derive(Clone, Debug)]
pub struct Hashed {
    bytes: Bytes,
    digest: PieceDigest,
}

impl Hashed {
    /// Hashes a piece: a chunk at once, which takes less time than to wake another thread; more on a thread that may block.
    ///
    /// # Errors
    /// [`StoreError::Stopped`] if the runtime ends.
    pub async fn of(bytes: Bytes) -> Result<Self, StoreError> {
        if bytes.len() <= CHUNK_BYTES {
            return Ok(Self::now(bytes));
        }
        let hashed = tokio::task::spawn_blocking(|| Self::now(bytes));
        hashed.await.map_err(|_| StoreError::Stopped)
    }

    pub(super) fn now(bytes: Bytes) -> Self {
        Self {
            digest: PieceDigest::of(&bytes),
            bytes,
        }
    }

    /// The digest of the bytes.
    #[must_use]
    pub fn digest(&self) -> PieceDigest {
        self.digest
    }

    /// How many bytes it is.
    #[must_use]
    pub fn length(&self) -> u64 {
        self.bytes.len() as u64
    }
}

/// A piece whose bytes match the proof that they came with.
#[derive(Clone)]
pub(super) struct VerifiedPiece {
    piece: PieceIndex,
    proof: PieceProof,
    bytes: Bytes,
}

/// Bytes from the disk, of a piece that matches its record.
pub(super) struct VerifiedRange {
    bytes: Bytes,
}

/// The bytes on disk are not those that the journal speaks of, or cannot be read.
#[derive(Debug)]
pub(super) struct Rotten;

impl From<io::Error> for Rotten {
    fn from(error: io::Error) -> Self {
        tracing::warn!(%error, "a piece of the cache cannot be read");
        Self
    }
}

impl VerifiedPiece {
    pub(super) fn piece(&self) -> PieceIndex {
        self.piece
    }

    pub(super) fn proof(&self) -> &PieceProof {
        &self.proof
    }

    pub(super) fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    pub(super) fn into_parts(self) -> (PieceProof, Bytes) {
        (self.proof, self.bytes)
    }

    /// At most `length` bytes of it, and no more than a chunk, from `offset` of the blob on.
    pub(super) fn range(&self, geometry: &Geometry, offset: u64, length: u64) -> VerifiedRange {
        let from = (offset - geometry.offset(self.piece)) as usize;
        let length = part_length(geometry, self.piece, offset, length);
        VerifiedRange {
            bytes: self.bytes.slice(from..from + length),
        }
    }
}

impl VerifiedRange {
    pub(super) fn into_bytes(self) -> Bytes {
        self.bytes
    }
}

/// Compares what was received with its proof.
pub(super) fn received(
    geometry: &Geometry,
    piece: PieceIndex,
    proof: &PieceProof,
    hashed: Hashed,
) -> Result<VerifiedPiece, StoreError> {
    let expected = geometry.piece_length(piece) as usize;
    if hashed.bytes.len() != expected || hashed.digest != proof.digest {
        return Err(StoreError::Mismatch { piece });
    }
    Ok(VerifiedPiece {
        piece,
        proof: *proof,
        bytes: hashed.bytes,
    })
}

/// Reads a whole piece back for a peer, and compares it with its record unless that has been done of late: the peer compares it too.
pub(super) fn stored(files: &Files, piece: PieceIndex) -> Result<VerifiedPiece, Rotten> {
    let proof = files.proof(piece)?.ok_or(Rotten)?;
    let mut bytes = Vec::new();
    files.read(
        files.geometry.offset(piece),
        files.geometry.piece_length(piece) as usize,
        &mut bytes,
    )?;
    whole_piece(files, piece, proof, bytes.into())
}

/// The same without waiting for the disk, as [`at_hand`].
pub(super) fn stored_at_hand(
    files: &Files,
    buffers: &Arc<Buffers>,
    piece: PieceIndex,
) -> Option<VerifiedPiece> {
    let (offset, length) = (
        files.geometry.offset(piece),
        files.geometry.piece_length(piece) as usize,
    );
    let (proof, bytes) = (
        files.proof_cached(piece)?,
        files.read_cached(buffers, offset, length)?,
    );
    whole_piece(files, piece, proof, bytes).ok()
}

fn whole_piece(
    files: &Files,
    piece: PieceIndex,
    proof: PieceProof,
    bytes: Bytes,
) -> Result<VerifiedPiece, Rotten> {
    if files.is_checked(piece) && bytes.len() == files.geometry.piece_length(piece) as usize {
        return Ok(VerifiedPiece {
            piece,
            proof,
            bytes,
        });
    }
    let verified =
        received(&files.geometry, piece, &proof, Hashed::now(bytes)).map_err(|_| Rotten)?;
    files.set_checked(piece);
    Ok(verified)
}

/// The part of a piece that begins at `offset` of the blob and has at most `length` bytes. The piece is compared with its
/// record, if that has not been done since its files were opened.
pub(super) fn range(
    files: &Files,
    piece: PieceIndex,
    offset: u64,
    length: u64,
) -> Result<VerifiedRange, Rotten> {
    if !files.is_checked(piece) {
        if files.geometry.piece_length(piece) as usize <= CHUNK_BYTES {
            return Ok(stored(files, piece)?.range(&files.geometry, offset, length));
        }
        compare(files, piece, |_| {})?;
    }
    let (mut bytes, length) = (
        Vec::new(),
        part_length(&files.geometry, piece, offset, length),
    );
    files.read(offset, length, &mut bytes)?;
    if bytes.len() == length {
        Ok(VerifiedRange {
            bytes: bytes.into(),
        })
    } else {
        Err(Rotten)
    }
}

/// The same without waiting for the disk, and without more than a chunk's work: `None` where it would take either. Another
/// thread is not asked for what takes less time than its waking.
pub(super) fn at_hand(
    files: &Files,
    buffers: &Arc<Buffers>,
    piece: PieceIndex,
    offset: u64,
    length: u64,
) -> Option<VerifiedRange> {
    if !files.is_checked(piece) {
        return Some(stored_at_hand(files, buffers, piece)?.range(&files.geometry, offset, length));
    }
    let length = part_length(&files.geometry, piece, offset, length);
    files
        .read_cached(buffers, offset, length)
        .map(|bytes| VerifiedRange { bytes })
}

/// How many of `length` bytes from `offset` of the blob on are of the piece, and of one chunk.
fn part_length(geometry: &Geometry, piece: PieceIndex, offset: u64, length: u64) -> usize {
    let end = geometry.offset(piece) + u64::from(geometry.piece_length(piece));
    end.saturating_sub(offset)
        .min(length)
        .min(CHUNK_BYTES as u64) as usize
}

/// Reads a piece back in chunks, shows each to `see`, and compares the whole piece with its record.
pub(super) fn compare(
    files: &Files,
    piece: PieceIndex,
    mut see: impl FnMut(&[u8]),
) -> Result<(), Rotten> {
    let proof = files.proof(piece)?.ok_or(Rotten)?;
    let mut hasher = blake3::Hasher::new();
    read_chunks(files, piece, |chunk| {
        hasher.update(chunk);
        see(chunk);
    })?;
    if hasher.finalize().as_bytes() != proof.digest.as_bytes() {
        return Err(Rotten);
    }
    files.set_checked(piece);
    Ok(())
}

fn read_chunks(files: &Files, piece: PieceIndex, mut see: impl FnMut(&[u8])) -> Result<(), Rotten> {
    let mut chunk = Vec::new();
    let mut offset = files.geometry.offset(piece);
    let end = offset + u64::from(files.geometry.piece_length(piece));
    while offset < end {
        files.read(
            offset,
            (end - offset).min(CHUNK_BYTES as u64) as usize,
            &mut chunk,
        )?;
        if chunk.is_empty() {
            return Err(Rotten);
        }
        see(&chunk);
        offset += chunk.len() as u64;
    }
    Ok(())
}

/// The running digest of a whole blob.
#[derive(Clone)]
pub enum Whole {
    /// One by SHA-256.
    Sha256(Sha256),
    /// One by SHA-512.
    Sha512(Sha512),
    /// A file whose digest nobody knows. Each piece has matched its proof, and there is nothing else to compare with.
    Unknown,
}

impl Whole {
    /// A hasher of the algorithm that `digest` is of.
    pub fn new(digest: &Digest) -> Self {
        match TaskId::blob(*digest).content() {
            Some(Digest::Sha256(_)) => Self::Sha256(Sha256::new()),
            Some(Digest::Sha512(_)) => Self::Sha512(Sha512::new()),
            None => Self::Unknown,
        }
    }

    /// Takes the next bytes.
    pub fn update(&mut self, bytes: &[u8]) {
        match self {
            Self::Sha256(hasher) => hasher.update(bytes),
            Self::Sha512(hasher) => hasher.update(bytes),
            Self::Unknown => {}
        }
    }

    /// Whether all bytes were those of the digest.
    pub fn matches(self, digest: &Digest) -> bool {
        let Some(content) = TaskId::blob(*digest).content() else {
            return matches!(self, Self::Unknown);
        };
        match self {
            Self::Sha256(hasher) => hasher.finalize()[..] == *content.as_bytes(),
            Self::Sha512(hasher) => hasher.finalize()[..] == *content.as_bytes(),
            Self::Unknown => false,
        }
    }
}

/// Has a blocking thread hash on, if there is something to hash and nobody at it.
///
/// Outside a runtime nothing happens; the next operation on the blob is inside one and asks again.
pub(super) fn kick(blob: &Arc<Blob>) {
    if !blob.look(|state| state.has_turn()) || tokio::runtime::Handle::try_current().is_err() {
        return;
    }
    let hashed = Arc::clone(blob);
    // The store's tracker owns the job; it ends with the held prefix, or after a piece when the store stops.
    drop(
        blob.context
            .jobs
            .spawn_blocking(move || match hashed.files() {
                Ok(files) => run_along(&hashed, &files),
                Err(error) => {
                    tracing::debug!(task = %hashed.task(), %error, "a blob is not hashed")
                }
            }),
    );
}

/// Hashes the held prefix on, piece by piece, and decides when the end is reached. Does nothing where another is at it. Blocking.
pub(super) fn run_along(blob: &Arc<Blob>, files: &Arc<Files>) {
    while !blob.context.stopping.load(Ordering::Relaxed) {
        let Some(Turn {
            generation,
            mut hasher,
            piece,
        }) = blob.look(|state| state.take_turn())
        else {
            return;
        };
        let Some(piece) = piece else {
            let decided = if hasher.matches(blob.task().digest()) {
                publish::complete(blob, files, generation)
            } else if let Some(rotten) = first_rotten(files) {
                // Nobody has vouched for these bytes: the disk has changed them since they were compared.
                publish::lose(blob, files, rotten);
                blob.look(|state| {
                    state.end_turn(generation, Whole::new(blob.task().digest()), false)
                });
                false
            } else {
                publish::poison(blob, files, generation)
            };
            if decided {
                return;
            }
            continue;
        };
        match blob.remembered(piece) {
            Some(piece) => {
                hasher.update(piece.bytes());
                blob.look(|state| state.end_turn(generation, hasher, true));
            }
            None => {
                let before = hasher.clone();
                let see = |chunk: &[u8]| hasher.update(chunk);
                let outcome = if files.is_checked(piece) {
                    read_chunks(files, piece, see)
                } else {
                    compare(files, piece, see)
                };
                let hasher = if outcome.is_ok() { hasher } else { before };
                blob.look(|state| state.end_turn(generation, hasher, outcome.is_ok()));
                if outcome.is_err() {
                    publish::lose(blob, files, piece);
                }
            }
        }
    }
}

/// The first piece that is not on the disk as it was stored.
fn first_rotten(files: &Files) -> Option<PieceIndex> {
    (0..files.geometry.pieces())
        .map(PieceIndex)
        .find(|piece| compare(files, *piece, |_| {}).is_err())
}
