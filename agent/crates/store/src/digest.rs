//! Advances the digest of a whole blob as its pieces arrive, and acts on the result.
//!
//! The digest needs the bytes in order, so it covers the *stored prefix*: the pieces before the
//! first missing one. It starts over when a hashed piece is dropped as corrupt. Each such start has
//! a new *generation* number, and results from an earlier generation are discarded.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use darter_common::lock::lock;
use darter_tracker::PieceIndex;

use crate::blob::Blob;
use crate::midstates::PieceMidstates;
use crate::partial::BlobFiles;
use crate::publish;
use crate::state::{BlobStatus, HashStep};
use crate::verify::{BlobHasher, CorruptPiece, check_on_disk, read_and_verify_piece, read_piece};

/// Resumes hashing on a blocking thread if there is data to hash and no thread is hashing.
///
/// Does nothing outside a tokio runtime. The next operation on the blob runs inside a tokio runtime
/// and calls this function again.
pub(crate) fn resume_hashing(blob: &Arc<Blob>) {
    if !blob.with_state(|state| state.can_hash()) || tokio::runtime::Handle::try_current().is_err()
    {
        return;
    }
    let hashed = Arc::clone(blob);
    // The store's `TaskTracker` owns the job. The job ends when it has hashed the stored prefix, or
    // after one piece if the store stops.
    drop(
        blob.context
            .jobs
            .spawn_blocking(move || match hashed.files() {
                Ok(files) => hash_prefix(&hashed, &files),
                Err(error) => {
                    tracing::debug!(task = %hashed.task(), %error, "a blob could not be hashed")
                }
            }),
    );
}

/// Hashes the stored prefix piece by piece, and checks the digest at the end. Does nothing if
/// another thread is hashing. Blocking.
pub(crate) fn hash_prefix(blob: &Arc<Blob>, files: &Arc<BlobFiles>) {
    while !blob.context.stopping.load(Ordering::Relaxed) {
        let Some(HashStep {
            generation,
            mut hasher,
            piece,
        }) = blob.with_state(|state| state.begin_hash_step())
        else {
            return;
        };
        // All pieces are hashed, so the digest can be compared. A task without a digest always
        // matches. The result is not settled if a piece was dropped meanwhile, or is dropped here.
        let Some(piece) = piece else {
            let is_settled = if hasher.matches_or_has_no_digest(blob.task().digest()) {
                publish::mark_complete_and_publish(blob, files, generation)
            // The digest differs, but the disk may have caused that by corrupting a piece. No
            // member is blamed then: the piece is fetched again.
            } else if let Some(corrupt) = first_corrupt_piece(blob, files) {
                publish::drop_corrupt_piece(blob, files, corrupt);
                // The digest starts over with a new hasher, which has not advanced by any piece.
                blob.with_state(|state| {
                    state.end_hash_step(generation, BlobHasher::new(blob.task().digest()), false)
                });
                false
            } else {
                publish::poison(blob, files, |state| {
                    state.record_digest_check(generation, BlobStatus::Poisoned)
                })
            };
            if is_settled {
                return;
            }
            continue;
        };
        let is_intact = hash_piece(blob, files, generation, piece, &mut hasher).is_ok();
        blob.with_state(|state| state.end_hash_step(generation, hasher, is_intact));
        if !is_intact {
            publish::drop_corrupt_piece(blob, files, piece);
        }
    }
}

/// Advances `hasher` over a piece, and records the piece's *midstates* if the hasher computes them.
/// Those are the states of the blob's SHA-256 within that piece. Fails if the piece is corrupt on
/// disk.
fn hash_piece(
    blob: &Blob,
    files: &BlobFiles,
    generation: u64,
    piece: PieceIndex,
    hasher: &mut BlobHasher,
) -> Result<(), CorruptPiece> {
    let cached = blob.piece_in_memory(piece);
    // For a piece in memory, the journal is not read, so that the disk is not waited for.
    let known_midstates = || match &cached {
        Some(cached) => files.unsaved_midstates(piece, &cached.proof().digest),
        None => files.midstates(piece),
    };
    // A piece that is known to be intact need not be read if there is no digest to compute, or if
    // its midstates start from the hasher's present state. The hasher can then jump to their last
    // state.
    if cached.is_some() || files.is_recently_checked(piece) {
        if hasher.has_no_digest() {
            return Ok(());
        }
        if let Some(midstates) = known_midstates()
            && hasher.advance_by_midstates(&midstates)
        {
            return Ok(());
        }
    }
    let verified = match cached {
        Some(cached) => cached,
        // This hasher will compute midstates. Peers rely on those, so they must come from freshly
        // verified bytes.
        None if hasher.computes_midstates() => read_and_verify_piece(files, piece)?,
        // This skips the verification if the piece was verified recently (`is_recently_checked`).
        None => read_piece(files, piece)?,
    };
    if let Some(states) = hasher.hash_recording_midstates(&[verified.bytes()]) {
        let digest = verified.proof().digest;
        let midstates = PieceMidstates::for_blob(states);
        // A new generation means that the piece may have been dropped and fetched again with other
        // bytes. A piece is *unconfirmed* if it was checked only against midstates that a member
        // has signed, and not yet against the hash in its proof (see `guarantees`). Such a piece
        // keeps the midstates that it arrived with, because that member has signed only those.
        blob.with_state(|state| {
            if state.hash_generation() == generation
                && !state.guarantees.is_digest_unconfirmed(piece)
            {
                lock(&files.midstates).insert(piece, &digest, &midstates);
            }
        });
    }
    Ok(())
}

/// Returns the first piece that is corrupt on disk. Returns `None` for a transient blob (see
/// `stream_only`), which has freed its pieces and cannot be repaired.
fn first_corrupt_piece(blob: &Blob, files: &BlobFiles) -> Option<PieceIndex> {
    if blob.is_transient() {
        return None;
    }
    (0..files.geometry.pieces())
        .map(PieceIndex)
        .find(|piece| check_on_disk(files, *piece, |_| {}).is_err())
}
