//! The on-disk transitions of a blob: publishing, poisoning, and dropping a corrupt piece.
//!
//! *Publishing* syncs a complete blob's data file and journal, and moves them from `partial/` to
//! `blobs/`. Readers and peers do not wait for publishing, because the bytes are already verified.
//! After a crash that precedes the move, the pieces on disk are hashed again, and those that were
//! only in memory are lost. `writeback` decides when a blob is published. *Poisoning* marks a blob
//! whose bytes are wrong, so that it is not served. Everything here runs on blocking threads.

use std::sync::Arc;

use darter_common::lock::lock;

use darter_tracker::PieceIndex;

use super::blob::Blob;
use super::directory::CacheArea;
use super::partial::BlobFiles;
use super::state::{BlobState, BlobStatus};
use super::{verify, writeback};

/// Marks a blob as complete, which lets readers have its last piece. Then publishes the blob, or
/// schedules that. The blob must have matched its digest, or have all pieces and no digest.
///
/// A blob's *generation* grows whenever a piece that has been hashed is dropped. `generation` is
/// the one in which the whole blob was hashed.
/// Returns `false` if the bytes have changed since they were hashed, so hashing must start over.
pub(super) fn mark_complete_and_publish(
    blob: &Arc<Blob>,
    files: &Arc<BlobFiles>,
    generation: u64,
) -> bool {
    if !blob.update_state(|state| state.record_digest_check(generation, BlobStatus::Complete)) {
        return false;
    }
    let has_digest = blob.task().content().is_some();
    if has_digest {
        // The digest has confirmed all pieces, so no guarantor (a member that has vouched for a
        // piece) can be to blame any more.
        blob.with_state(|state| state.guarantees.forget_guarantors());
    }
    // `piece_cache` caches recently received pieces, and is only for incomplete blobs.
    blob.context.piece_cache.remove_blob(blob.id);
    // The bytes of a runtime blob or a held file are outside the cache, so there is no data file to
    // publish.
    if blob.is_in_runtime_or_held_file() {
        return true;
    }
    if blob.context.settings.write_delay.is_zero() {
        publish(blob, files);
    } else {
        writeback::schedule(blob, files);
    }
    true
}

/// Syncs a complete blob, and moves its files to `blobs/`. The caller must already have written any
/// pieces that were only in memory.
pub(super) fn publish(blob: &Blob, files: &BlobFiles) {
    files.save_midstates();
    let synced = files.sync().inspect_err(|_| {
        // After a failed `fsync`, Linux does not write the affected pages again, and may drop them.
        // Earlier verifications then say nothing about the bytes on disk, so each piece is verified
        // on every read from now on. See
        // <https://mydbanotebook.org/post/fsync/>
        blob.with_state(|state| state.always_verify = true);
        files.set_always_verify();
    });
    if let Err(error) = synced.and_then(|()| {
        relocate(
            blob,
            BlobStatus::Complete,
            CacheArea::Partial,
            CacheArea::Blobs,
        )
    }) {
        // If the files are still in `partial/`, the blob is served from there, and is hashed and
        // published again after a restart.
        tracing::warn!(
            task = %blob.task(),
            %error,
            "a complete blob could not be synced and moved to blobs/"
        );
    }
}

/// Moves the files of a blob. Does nothing unless the files are at `from`, the blob has
/// `expected_status`, and the store has not removed or replaced the blob.
fn relocate(
    blob: &Blob,
    expected_status: BlobStatus,
    from: CacheArea,
    to: CacheArea,
) -> std::io::Result<()> {
    // The files are held open during the move. A new reader then shares these handles, and need not
    // open a file whose path is changing.
    let _open_files = blob.files().map_err(std::io::Error::other)?;
    let changed_directories = {
        let _disk_guard = lock(&blob.context.disk_lock);
        let should_move =
            blob.with_state(|state| state.status() == expected_status && state.area == from);
        if !should_move || !blob.is_current_in_store() {
            return Ok(());
        }
        let directory = &blob.context.directory;
        let name_on_disk = blob.task().digest();
        let changed = directory
            .relocate(from, to, name_on_disk)
            .inspect_err(|_| {
                // One of the files may have moved. If that file cannot be moved back, the next
                // attempt to open the files fails, and removes the blob from the store.
                drop(directory.relocate(to, from, name_on_disk));
            })?;
        blob.with_state(|state| state.area = to);
        changed
    };
    changed_directories.sync()
}

/// Poisons a blob, and returns whether it has done so. `mark_poisoned` decides: it either sets the
/// status to `Poisoned` and returns `true`, or returns `false`.
///
/// A poisoned blob's files are removed. The proofs of its pieces and the names of their guarantors
/// stay in memory as `poisoned_statements`, because they show which member is to blame.
pub(super) fn poison(
    blob: &Blob,
    files: &BlobFiles,
    mark_poisoned: impl FnOnce(&mut BlobState) -> bool,
) -> bool {
    let proofs_and_guarantors = blob.statements_in(files);
    // A thread that sees the new status may recreate the blob. The lock makes it wait until the old
    // files are removed.
    let _disk_guard = lock(&blob.context.disk_lock);
    let is_poisoned = blob.update_state(|state| {
        let is_poisoned = mark_poisoned(state);
        if is_poisoned {
            state.poisoned_statements = proofs_and_guarantors;
            // The metric is updated before a reader can see the new status.
            blob.context.metrics.poisoned_blobs.inc();
        }
        is_poisoned
    });
    if !is_poisoned {
        return false;
    }
    blob.context.piece_cache.remove_blob(blob.id);
    tracing::warn!(task = %blob.task(), "a blob does not match its digest");
    // If the blob has left the store, the file names may belong to a new blob for the same task.
    if blob.is_current_in_store()
        && let Err(error) = blob
            .context
            .directory
            .remove(CacheArea::Partial, blob.task().digest())
    {
        tracing::warn!(task = %blob.task(), %error, "a file of the cache was left behind");
    }
    true
}

/// Drops a piece that is corrupt on disk and keeps the rest. A published blob becomes partial
/// again, because the replacement piece has not been hashed with the others.
///
/// A piece is *forged* if it matches the midstates that a member has vouched for (see
/// `guarantees`), but not the piece's own digest in its proof. If the blob is incomplete, such a
/// piece poisons the blob. Clients may already have received the forged bytes. If the piece were
/// only replaced, the blob would match its digest, and their downloads would end as a success.
pub(super) fn drop_corrupt_piece(blob: &Blob, files: &BlobFiles, piece: PieceIndex) {
    // The lock keeps the replacement piece from being written before the files have left `blobs/`.
    // Otherwise a crash could leave a published blob with a piece that was never hashed with the
    // others.
    //
    // The same lock also guards a map from each dropped piece to its former digest, if that is
    // known. The former digest later shows whether the replacement differs from the bytes that
    // readers have seen.
    let mut former_digests = lock(&blob.write_lock);
    let is_unconfirmed = blob.is_digest_unconfirmed(piece);
    let vouched_midstates = blob.vouched_midstates(files, piece);
    let is_forged =
        vouched_midstates.is_some_and(|midstates| verify::is_forged(files, piece, &midstates));
    if is_forged && poison(blob, files, BlobState::poison_for_forgery) {
        return;
    }
    if !blob.update_state(|state| state.drop_corrupt_piece(piece)) {
        return;
    }
    let proof = files.proof(piece).ok().flatten();
    // An *unconfirmed* piece was checked only against the midstates that a member has vouched for.
    // It was never compared with its proof's digest, so that digest may not describe the bytes that
    // readers have seen.
    let former_digest = proof.map(|proof| proof.digest).filter(|_| !is_unconfirmed);
    former_digests.insert(piece, former_digest);
    blob.context.piece_cache.remove(blob.id, piece);
    tracing::warn!(
        task = %blob.task(),
        piece = piece.0,
        "a cached piece is corrupt and was dropped"
    );
    if let Err(error) = files.erase_piece_record(piece) {
        // The piece's record in the journal still does not match the bytes, so the corruption will
        // be detected again.
        tracing::warn!(task = %blob.task(), %error, "the journal of a blob cannot be written");
    }
    if let Err(error) = unpublish(blob) {
        tracing::warn!(
            task = %blob.task(),
            %error,
            "a corrupt blob could not be unpublished and was dropped"
        );
        blob.remove_as_damaged();
    }
}

/// Moves a published blob back to `partial/`. Fails for a runtime blob or a held file, whose bytes
/// are outside the cache and so cannot be repaired.
fn unpublish(blob: &Blob) -> std::io::Result<()> {
    if blob.is_in_runtime_or_held_file() {
        return Err(std::io::Error::other("its bytes are outside the cache"));
    }
    relocate(
        blob,
        BlobStatus::Incomplete,
        CacheArea::Blobs,
        CacheArea::Partial,
    )
}
