//! Adds pieces to a blob. This module also checks the stored pieces that are read from disk, and
//! unconfirmed pieces that are to be uploaded. It drops those that are corrupt.
//!
//! A piece is *unconfirmed* while it has been checked only against midstates that a member has
//! vouched for, and not against the BLAKE3 digest in its proof (see `guarantees`).

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use darter_common::clock;
use darter_common::lock::lock;
use darter_metrics::PieceOrigin;
use darter_tracker::{PieceIndex, PieceProof};
use tokio::sync::oneshot;

use crate::blob::Blob;
use crate::error::StoreError;
use crate::partial::BlobFiles;
use crate::state::BlobState;
use crate::verify::{HashedBytes, VerifiedPiece};
use crate::write_buffer::BufferFillLimit;
use crate::{publish, verify, writeback};

/// How often a delayed write of pieces from the upstream checks whether the delay has ended. See
/// `Blob::write_pieces` for why such writes are delayed.
const WRITE_DELAY_POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Blob {
    /// Like [`Self::write`] for several pieces, in order. The iterator runs on a blocking thread,
    /// so it may do slow work such as hashing the pieces. Returns whether any piece was new.
    ///
    /// # Errors
    /// As [`Self::write`]. The pieces before the failed one may be stored.
    pub async fn write_pieces(
        self: &Arc<Self>,
        pieces: impl IntoIterator<Item = (PieceIndex, PieceProof, HashedBytes)> + Send + 'static,
        origin: PieceOrigin,
    ) -> Result<bool, StoreError> {
        // If the disk is too slow, the blob may be truncated (see `stream_only`). Its readers then
        // leave it at the first *gap*, which is a missing piece between stored ones, and all pieces
        // beyond that gap are fetched again. So just before a truncation, pieces from the upstream
        // wait, which gives peers time to fill the gaps.
        while matches!(origin, PieceOrigin::Registry)
            && self.with_state(|state| state.delays_upstream_writes)
        {
            tokio::time::sleep(WRITE_DELAY_POLL_INTERVAL).await;
        }
        let blob = Arc::clone(self);
        let (result_sender, result_receiver) = oneshot::channel();
        let context = &self.context;
        let disk_latency = &self.context.disk_latency;
        // The write is timed until `operation` is dropped, so that a hanging disk is noticed.
        let operation = disk_latency
            .begin_operation()
            .ok_or_else(|| context.hang_error())?;
        drop(self.context.jobs.spawn_blocking(move || {
            // This stays `None` unless a piece is new.
            let mut files = None;
            let result = pieces.into_iter().try_for_each(|(piece, proof, bytes)| {
                if !blob.geometry.contains(piece) {
                    return Err(StoreError::NoSuchPiece { piece });
                }
                let files_if_new = blob.store_piece(piece, &proof, bytes, origin)?;
                files = files_if_new.or(files.take());
                Ok(())
            });
            drop(operation);
            // The reply comes first, so that the caller does not wait for `hash_prefix`, which adds
            // the new pieces to the digest of the whole blob. The caller may be gone.
            let _ = result_sender.send(result.map(|()| files.is_some()));
            if let Some(files) = files {
                crate::digest::hash_prefix(&blob, &files);
            }
        }));
        let written = disk_latency.unless_hanging(result_receiver).await;
        written
            .ok_or_else(|| context.hang_error())?
            .map_err(|_| StoreError::Stopped)?
    }

    /// Writes a piece and returns the blob's files, or returns `None` if the piece is already
    /// stored. Blocking.
    ///
    /// The stored piece is counted in the metrics here, and not by the caller of `write_pieces`.
    /// Storing the last piece ends the pull, which cancels that caller before it could count.
    fn store_piece(
        self: &Arc<Self>,
        piece: PieceIndex,
        proof: &PieceProof,
        mut bytes: HashedBytes,
        origin: PieceOrigin,
    ) -> Result<Option<Arc<BlobFiles>>, StoreError> {
        // Besides serialising writes, the lock guards a map of the pieces that were stored once and
        // then dropped, each with its former digest if that is known.
        let mut dropped_pieces = lock(&self.write_lock);
        if self.with_state(|state| {
            state
                .ensure_usable()
                .map(|()| state.stored_pieces().contains(piece))
        })? {
            return Ok(None);
        }
        let length = bytes.length();
        let midstates = bytes.midstates.take();
        let guarantee = bytes.guarantee;
        // A *guarantee* is what a voucher says about one piece. With `has_signed_midstates`, the
        // guarantor has signed the piece's midstates, and the bytes were checked only against
        // those.
        let is_unconfirmed = guarantee.is_some_and(|guarantee| guarantee.has_signed_midstates);
        let verified = verify::check_received(&self.geometry, piece, proof, bytes)?;
        // A blob's `BlobGeneration` promises that the digests of its pieces have not changed.
        // So if a dropped piece comes back with bytes that may differ, the blob needs a new
        // version. Raising `changed_piece_count` gives it one.
        if let Some(former_digest) = dropped_pieces.get(&piece)
            && (is_unconfirmed || *former_digest != Some(proof.digest))
        {
            self.changed_piece_count.fetch_add(1, Ordering::SeqCst);
        }
        let files = self.files()?;
        // The reservation of disk space may cover only some pieces, and must include this one.
        self.with_state(|state| state.reservation.want_piece(piece));
        self.reserve_space_blocking(&files)?;
        writeback::begin_buffering(self, &files);
        *lock(&self.context.last_piece_received_at) = clock::now();
        let directory = self.context.directory.path();
        let write_error =
            |error| StoreError::from_write(directory, "writing a piece", length, error);
        // The piece is stored before the blob's state lists it, so the readers that wake up find it
        // in memory: in the write buffer, or in `piece_cache`, which has recently received pieces.
        self.buffer_or_write(&files, verified)
            .map_err(write_error)?;
        match midstates {
            Some(midstates) => lock(&files.midstates).insert(piece, &proof.digest, &midstates),
            // Any earlier midstates of this piece may belong to damaged bytes.
            None => lock(&files.midstates).remove(piece),
        }
        // An unconfirmed piece may later fail to match its proof. Only its midstates can then show
        // whether the sender forged it or the disk damaged it, so they go to disk together with the
        // piece.
        if is_unconfirmed && files.buffered_piece(piece).is_none() {
            files.save_midstates_of(piece).map_err(write_error)?;
        }
        let record = |state: &mut BlobState| {
            if let Some(guarantee) = guarantee {
                state
                    .guarantees
                    .insert(self.geometry.pieces(), piece, guarantee);
            }
            state.record_piece(piece)
        };
        self.update_state(record)
            .inspect_err(|_| self.context.piece_cache.remove(self.id, piece))?;
        dropped_pieces.remove(&piece);
        self.context.metrics.record_piece_stored(origin);
        Ok(Some(files))
    }

    /// Puts a piece into the write buffer, or on the disk if the buffer is full. In two cases, a
    /// full buffer first gets room by evicting unused blobs that have pieces in it. Those blobs
    /// leave the cache, and are not written to the disk. The cases are:
    /// - This blob is stream-only or about to be. It may then also exceed the buffer's memory
    ///   budget by an extra amount, the *overdraft*.
    /// - The disk is *behind*, which means that writes wait for it most of the time. This case does
    ///   not apply if this blob `forbids_stream_only`, because it then has to go to the disk
    ///   anyway.
    fn buffer_or_write(&self, files: &BlobFiles, piece: VerifiedPiece) -> io::Result<()> {
        let disk_latency = &self.context.disk_latency;
        let store = self.context.store.upgrade();
        // A transient blob first makes room by freeing the pieces that have been read and hashed.
        self.free_read_pieces(files);
        let is_behind = disk_latency.is_behind(clock::now());
        let fill_limit = self.with_state(|state| {
            if state.is_transient {
                BufferFillLimit::FullOverdraft
            } else if state.delays_upstream_writes || state.is_truncation_in_effect() {
                BufferFillLimit::PartialOverdraft
            } else if state.forbids_stream_only {
                BufferFillLimit::HalfBudget
            } else if is_behind {
                BufferFillLimit::WholeBudget
            } else {
                BufferFillLimit::Usual
            }
        });
        let may_evict_others = !matches!(
            fill_limit,
            BufferFillLimit::HalfBudget | BufferFillLimit::Usual
        );
        while !files.write_to_buffer(&piece, fill_limit) {
            let has_made_room = may_evict_others
                && files.is_still_buffering()
                && store
                    .as_ref()
                    .is_some_and(|store| store.evict_one_buffered_blob());
            if has_made_room {
                continue;
            }
            let began = clock::now();
            files.write(&piece)?;
            disk_latency.record_write(piece.bytes().len(), began, clock::now());
            // The blob may become stream-only if its readers wait too long for such writes to the
            // disk.
            if may_evict_others {
                self.with_state(|state| state.record_write_buffer_overflow(began, clock::now()));
            }
            self.context.piece_cache.insert(self.id, piece);
            break;
        }
        Ok(())
    }

    /// Checks the `bytes` of a stored piece against the digest in its `proof`, if the piece is
    /// unconfirmed.
    ///
    /// # Errors
    /// [`StoreError::PieceNotStored`] if they differ. The piece is then dropped. The call may also
    /// fail as [`Self::read_piece`] does.
    pub async fn confirm_piece_digest(
        self: &Arc<Self>,
        piece: PieceIndex,
        proof: &PieceProof,
        bytes: &Bytes,
    ) -> Result<(), StoreError> {
        // A *lost* piece is one that was dropped as corrupt.
        let dropped_count_before = self.with_state(|state| state.lost_piece_count());
        if !self.is_digest_unconfirmed(piece) {
            return self.with_state(|state| state.check_servable_and_touch(piece));
        }
        if HashedBytes::hash(bytes.clone()).await?.digest() == proof.digest {
            // If any piece was dropped from the blob during the hashing, other bytes may have
            // replaced the ones that were checked. The piece then stays unconfirmed.
            self.with_state(|state| {
                if state.lost_piece_count() == dropped_count_before {
                    state.guarantees.mark_digest_confirmed(piece);
                }
            });
            return Ok(());
        }
        let blob = Arc::clone(self);
        let drop_piece = move || {
            blob.files()
                .map(|files| publish::drop_corrupt_piece(&blob, &files, piece))
        };
        self.context.run_blocking(drop_piece).await??;
        Err(StoreError::PieceNotStored { piece })
    }

    /// Reads a piece from disk on a blocking thread. Drops the piece from the blob if it is corrupt
    /// or if reading it fails.
    pub(crate) async fn read_from_disk(
        self: &Arc<Self>,
        piece: PieceIndex,
    ) -> Result<VerifiedPiece, StoreError> {
        let blob = Arc::clone(self);
        let read = self.context.run_blocking(move || {
            let files = blob.files().map_err(|error| match error {
                StoreError::Gone => StoreError::PieceNotStored { piece },
                other => other,
            })?;
            verify::read_piece(&files, piece).map_err(|_| {
                publish::drop_corrupt_piece(&blob, &files, piece);
                StoreError::PieceNotStored { piece }
            })
        });
        read.await?
    }
}
