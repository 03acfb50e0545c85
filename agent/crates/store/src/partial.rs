//! The two open files of a blob, partial or complete: the data file, in which each piece is written
//! at its final offset, and the journal, which has a record with the proof of each written piece.
//!
//! The files are normally open only while an operation or a reader uses the blob. A cache of
//! thousands of idle blobs holds no descriptors, and a file that another program has deleted is
//! detected at the blob's next use.
//!
//! A new blob may have pieces in a write buffer instead of the files. Those pieces are in memory,
//! and are lost when the blob's files are closed.
//!
//! This module does not verify bytes. So only [`super::verify`] may use the bytes that are read
//! here.

use std::fs::File;
use std::io::{self, IoSliceMut};
use std::num::NonZeroU64;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Instant, SystemTime};

use bytes::Bytes;
use darter_common::lock::lock;
use darter_tracker::{Digest, Geometry, PieceIndex, PieceProof, PieceRange, TaskId};
use rustix::fs::{Advice, FallocateFlags};
use rustix::io::{Errno, ReadWriteFlags};

use super::buffers::{BufferPool, CHUNK_BYTES};
use super::checks::{CheckedPieces, SavedChecks};
use super::closing::{DeletedOpenFileShare, DeletedOpenFileSpace};
use super::directory::{CacheArea, CacheDirectory, QUARANTINED_JOURNAL_FILE};
use super::error::StoreError;
use super::journal;
use super::midstates::UnsavedMidstateRecords;
use super::verify::VerifiedPiece;
use super::write_buffer::{BufferFillLimit, WriteBuffer};

/// The open data file and journal of a blob.
pub(super) struct BlobFiles {
    pub(super) task: TaskId,
    pub(super) geometry: Geometry,
    /// The data file.
    data: File,
    /// Set if the data file is deleted while it is open. It counts the file's disk space until the
    /// file is closed, so it must be declared after `data`: fields are dropped in order.
    deleted_file_space: OnceLock<DeletedOpenFileShare>,
    /// The offset of the blob in `data`. It is 0 unless `data` is a file that the agent has written
    /// for the `hold` list (see `held_files`). The store never writes to such a file.
    pub(super) blob_offset: u64,
    pub(super) journal: File,
    /// The midstates that are not in the journal yet.
    pub(super) midstates: Mutex<UnsavedMidstateRecords>,
    /// The pieces that are in neither file yet.
    buffer: OnceLock<WriteBuffer>,
    /// Locked while a piece moves out of the buffer, so that the move cannot restore a journal
    /// record that `erase_piece_record` erases at the same time.
    flush_lock: Mutex<()>,
    /// The pieces that are verified, so that a read need not hash them. A *check* is one such
    /// verification. The module `checks` says when a check expires.
    checked: Mutex<CheckedPieces>,
    /// Carries `checked` over to the next opening of the files.
    saved_checks: Arc<SavedChecks>,
    /// Whether every read must be verified again. It is set after a failed sync, because the kernel
    /// may then drop bytes that never reached the disk.
    always_verify: AtomicBool,
    /// Whether the complete blob now uses other files, because its bytes have moved from the cache
    /// to a file outside the cache, or the other way.
    replaced: AtomicBool,
}

impl BlobFiles {
    pub(super) fn new(
        task: TaskId,
        geometry: Geometry,
        (data, journal): (File, File),
        saved_checks: &Arc<SavedChecks>,
    ) -> Self {
        let checked = saved_checks.take(&data);
        let checked = checked.unwrap_or_else(|| CheckedPieces::empty(geometry.pieces(), &data));
        Self {
            task,
            geometry,
            data,
            blob_offset: 0,
            journal,
            midstates: Mutex::default(),
            buffer: OnceLock::new(),
            flush_lock: Mutex::default(),
            checked: Mutex::new(checked),
            saved_checks: Arc::clone(saved_checks),
            always_verify: AtomicBool::new(false),
            replaced: AtomicBool::new(false),
            deleted_file_space: OnceLock::new(),
        }
    }

    /// Opens the files that an earlier start of the agent left. If the journal is torn, belongs to
    /// a later release or another task, or lacks a piece's record although the blob is complete,
    /// this renames it to [`QUARANTINED_JOURNAL_FILE`] and returns `None`.
    pub(super) fn open_existing(
        directory: &CacheDirectory,
        area: CacheArea,
        digest: Digest,
    ) -> io::Result<Option<Self>> {
        let task = TaskId::blob(digest);
        let (data, journal) = directory.open_data_and_journal(area, &digest)?;
        let header = read_journal(&journal, journal::HEADER_BYTES as u64)?;
        let geometry = journal::read_header(&task, &header);
        let files =
            geometry.map(|geometry| Self::new(task, geometry, (data, journal), &Arc::default()));
        let files = match files {
            // A complete blob must have all its records. Otherwise readers would fail at each
            // missing one in turn.
            Some(files) if area != CacheArea::Partial => {
                let has_all_records = files.proofs()?.len() == files.geometry.pieces() as usize;
                has_all_records.then_some(files)
            }
            partial => partial,
        };
        if files.is_none() {
            tracing::warn!(
                %task,
                "a cached blob is dropped: its journal is damaged, or a later release has written \
                 it. The journal is set aside as {QUARANTINED_JOURNAL_FILE}"
            );
            directory.quarantine_journal(area, &digest)?;
        }
        Ok(files)
    }

    /// Creates the files of a new partial blob, without reserving disk space for its bytes.
    pub(super) fn create(
        directory: &CacheDirectory,
        task: TaskId,
        geometry: Geometry,
    ) -> Result<Self, StoreError> {
        let length = geometry.length();
        let to_store_error =
            |source| StoreError::from_write(directory.path(), "making the files", length, source);
        let files = Self::new(
            task,
            geometry,
            directory
                .create_data_and_journal(task.digest())
                .map_err(to_store_error)?,
            &Arc::default(),
        );
        let header = journal::encode_header(&task, &geometry);
        if let Err(source) = files.journal.write_all_at(&header, 0) {
            if let Err(error) = directory.remove(CacheArea::Partial, task.digest()) {
                tracing::warn!(%task, %error, "a file of the cache was left behind");
            }
            return Err(to_store_error(source));
        }
        Ok(files)
    }

    /// Reserves space for the whole blob, and truncates anything past its end. If the disk is too
    /// small, the download then fails before its first byte, and not halfway.
    pub(super) fn allocate(&self) -> io::Result<()> {
        let length = self.geometry.length();
        self.truncate_to_blob_length()?;
        match self.change_data_file(|file| {
            rustix::fs::fallocate(file, FallocateFlags::empty(), 0, length)
        }) {
            Ok(()) => Ok(()),
            // This file system does not support preallocation.
            Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => {
                self.change_data_file(|file| file.set_len(length))
            }
            Err(errno) => Err(errno.into()),
        }
    }

    /// Adds the disk space of the deleted data file to `space` until the file is closed, because
    /// only closing frees it.
    pub(super) fn count_space_until_closed(&self, space: &DeletedOpenFileSpace) {
        self.deleted_file_space
            .get_or_init(|| space.add(&self.data));
    }

    /// Truncates anything past the end of the blob.
    pub(super) fn truncate_to_blob_length(&self) -> io::Result<()> {
        if self.data_file_length()? > self.geometry.length() {
            self.change_data_file(|file| file.set_len(self.geometry.length()))?;
        }
        Ok(())
    }

    /// Gives the disk space that is reserved for the buffered pieces back to the file system.
    /// Returns the freed bytes.
    pub(super) fn release_space_of_buffered_pieces(&self) -> u64 {
        let _flushing = lock(&self.flush_lock);
        let buffered = self.buffer.get().map(WriteBuffer::proofs);
        self.punch_holes(buffered.unwrap_or_default().into_keys())
    }

    /// Punches holes in the data file for `pieces`, which are in ascending order. Returns the freed
    /// bytes.
    pub(super) fn punch_holes(&self, pieces: impl Iterator<Item = PieceIndex>) -> u64 {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let punch_hole = |pieces: PieceRange| {
            let lengths = pieces.iter().map(|piece| self.geometry.piece_length(piece));
            let length = lengths.map(u64::from).sum();
            let offset = self.geometry.offset(pieces.first);
            // A file system without holes keeps the space.
            self.change_data_file(|file| rustix::fs::fallocate(file, flags, offset, length))
                .map_or(0, |()| length)
        };
        let consecutive_ranges = PieceRange::gather(pieces);
        consecutive_ranges.into_iter().map(punch_hole).sum()
    }

    /// Replaces the contents of `into` with `length` bytes at `offset`. Reads fewer only at the end
    /// of the file.
    pub(super) fn read(&self, offset: u64, length: usize, into: &mut Vec<u8>) -> io::Result<()> {
        into.clear();
        into.reserve_exact(length);
        while into.len() < length {
            let at = offset + into.len() as u64;
            let (buffered, location_end) = self.locate(at);
            if let Some(bytes) = buffered {
                into.extend_from_slice(&bytes[..bytes.len().min(length - into.len())]);
                continue;
            }
            match rustix::io::pread(
                &self.data,
                rustix::buffer::spare_capacity(into),
                self.blob_offset + at,
            ) {
                Ok(0) => break,
                // The read may run into the next piece, which may be in the write buffer instead.
                Ok(_) => {
                    into.truncate(usize::try_from(location_end - offset).unwrap_or(usize::MAX))
                }
                Err(Errno::INTR) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        // The vector's capacity may exceed the requested length.
        into.truncate(length);
        Ok(())
    }

    /// Reads `length` bytes at `offset`, at most [`CHUNK_BYTES`], if all are in the page cache.
    /// Never waits for the disk. Also returns `None` if any of the bytes may be in the write
    /// buffer.
    pub(super) fn read_from_page_cache(
        &self,
        buffers: &Arc<BufferPool>,
        offset: u64,
        length: usize,
    ) -> Option<Bytes> {
        let (buffered, location_end) = self.locate(offset);
        if buffered.is_some() || length > CHUNK_BYTES || offset + length as u64 > location_end {
            return None;
        }
        let mut buffer = buffers.take(length);
        try_fill_from_page_cache(&self.data, &mut buffer, self.blob_offset + offset)
            .then(|| buffer.freeze(length))
    }

    /// Finds the bytes at `offset`. Returns the rest of their piece if that is in the write buffer,
    /// or `None` if they are in the data file. The second value is the offset in the blob up to
    /// which the bytes are known to be in that same place.
    fn locate(&self, offset: u64) -> (Option<Bytes>, u64) {
        if !self.has_unflushed_buffer() || offset >= self.geometry.length() {
            return (None, u64::MAX);
        }
        let piece = self.geometry.piece_at(offset);
        let start = self.geometry.offset(piece);
        let rest = |buffered: VerifiedPiece| buffered.bytes().slice((offset - start) as usize..);
        let end = start + u64::from(self.geometry.piece_length(piece));
        (self.buffered_piece(piece).map(rest), end)
    }

    /// Returns a piece that is in the write buffer.
    pub(super) fn buffered_piece(&self, piece: PieceIndex) -> Option<VerifiedPiece> {
        self.buffer.get()?.get(piece)
    }

    /// Returns whether the write buffer has pieces, or still accepts some. The data file may then
    /// lack pieces that the blob has stored.
    fn has_unflushed_buffer(&self) -> bool {
        self.buffer.get().is_some_and(|buffer| !buffer.is_flushed())
    }

    /// Makes the pieces that arrive from now on go to `buffer` while it has room. The caller keeps
    /// the files open until it has flushed those pieces or removed the blob.
    pub(super) fn set_buffer(&self, buffer: WriteBuffer) {
        self.buffer.get_or_init(|| buffer);
    }

    /// Closes the buffer to further pieces, moves its pieces to the files, and calls `after_piece`
    /// with the length of each.
    pub(super) fn close_and_flush_buffer(
        &self,
        mut after_piece: impl FnMut(u64) -> io::Result<()>,
    ) -> io::Result<()> {
        let Some(buffer) = self.buffer.get() else {
            return Ok(());
        };
        for piece in buffer.close() {
            let flushing = lock(&self.flush_lock);
            let Some(buffered) = buffer.get(piece) else {
                continue;
            };
            self.write_to_disk(&buffered)?;
            buffer.remove(piece);
            drop(flushing);
            after_piece(buffered.bytes().len() as u64)?;
        }
        Ok(())
    }

    /// Returns whether a piece could go to the buffer if that had room.
    pub(super) fn is_still_buffering(&self) -> bool {
        self.buffer.get().is_some_and(WriteBuffer::is_open)
    }

    /// Returns the number of pieces in the buffer.
    pub(super) fn buffered_piece_count(&self) -> u32 {
        self.buffer.get().map_or(0, WriteBuffer::piece_count)
    }

    /// Drops the bytes of the buffered pieces that come before the piece `end`, and never writes
    /// them. A transient blob calls this for the pieces that have been read and hashed.
    pub(super) fn drop_buffered_before(&self, end: PieceIndex) {
        if let Some(buffer) = self.buffer.get() {
            buffer.drop_bytes_before(end);
        }
    }

    /// Frees the buffer of a blob that has been removed.
    pub(super) fn clear_buffer(&self) {
        if let Some(buffer) = self.buffer.get() {
            for piece in buffer.close() {
                buffer.remove(piece);
            }
        }
    }

    /// Writes a piece to the buffer, and returns whether it fitted. The caller must not run two
    /// writes to one blob at the same time.
    pub(super) fn write_to_buffer(
        &self,
        verified: &VerifiedPiece,
        fill_limit: BufferFillLimit,
    ) -> bool {
        let piece = verified.index();
        let buffer = self.buffer.get();
        let fits = buffer.is_some_and(|buffer| buffer.try_store(verified, fill_limit));
        if fits {
            self.set_checked(piece, Instant::now());
        }
        fits
    }

    /// Writes a piece to the files.
    pub(super) fn write(&self, verified: &VerifiedPiece) -> io::Result<()> {
        self.write_to_disk(verified)?;
        self.set_checked(verified.index(), Instant::now());
        Ok(())
    }

    /// Writes a piece's bytes, then its record.
    fn write_to_disk(&self, verified: &VerifiedPiece) -> io::Result<()> {
        let piece = verified.index();
        let proof = verified.proof();
        let bytes = verified.bytes();
        self.change_data_file(|file| file.write_all_at(bytes, self.geometry.offset(piece)))?;
        let record = journal::encode_record(&self.task, &self.geometry, piece, proof);
        self.journal
            .write_all_at(&record, journal::record_offset(piece))
    }

    /// Returns the proof of a piece, or `None` if the journal has no record of it.
    pub(super) fn proof(&self, piece: PieceIndex) -> io::Result<Option<PieceProof>> {
        if let Some(proof) = self.buffer.get().and_then(|buffer| buffer.proof(piece)) {
            return Ok(Some(proof));
        }
        let mut record = [0; journal::RECORD_BYTES];
        match self
            .journal
            .read_exact_at(&mut record, journal::record_offset(piece))
        {
            Ok(()) => Ok(journal::read_record(
                &self.task,
                &self.geometry,
                piece,
                &record,
            )),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the proof of a piece on disk, if its record is in the page cache.
    pub(super) fn proof_from_page_cache(&self, piece: PieceIndex) -> Option<PieceProof> {
        let mut record = [0; journal::RECORD_BYTES];
        if !try_fill_from_page_cache(&self.journal, &mut record, journal::record_offset(piece)) {
            return None;
        }
        journal::read_record(&self.task, &self.geometry, piece, &record)
    }

    /// Returns the proofs of all stored pieces, in ascending order of the pieces.
    pub(super) fn proofs(&self) -> io::Result<Vec<(PieceIndex, PieceProof)>> {
        // The buffer is read first. A piece leaves it only after its record is in the journal, so a
        // piece that is flushed meanwhile is not missed.
        let buffered = self.buffer.get().map(WriteBuffer::proofs);
        let mut proofs = buffered.unwrap_or_default();
        let bytes = read_journal(&self.journal, journal::proof_records_end(&self.geometry))?;
        proofs.extend(journal::read_records(&self.task, &self.geometry, &bytes));
        Ok(proofs.into_iter().collect())
    }

    /// Erases the record of a piece, and also its midstates and its copy in the write buffer.
    pub(super) fn erase_piece_record(&self, piece: PieceIndex) -> io::Result<()> {
        let _flushing = lock(&self.flush_lock);
        lock(&self.checked).remove(piece);
        self.erase_midstates(piece);
        if let Some(buffer) = self.buffer.get() {
            buffer.remove(piece);
        }
        self.journal
            .write_all_at(&[0; journal::RECORD_BYTES], journal::record_offset(piece))
    }

    /// Returns whether a piece has a valid check, so that a read need not hash it. See `checks`.
    pub(super) fn has_valid_check(&self, piece: PieceIndex) -> bool {
        !self.always_verify.load(Ordering::Relaxed)
            && lock(&self.checked).contains(&self.data, piece)
    }

    /// Like [`Self::has_valid_check`], but does not test whether another program has changed
    /// the data file.
    pub(super) fn has_valid_check_without_stat(&self, piece: PieceIndex) -> bool {
        !self.always_verify.load(Ordering::Relaxed)
            && lock(&self.checked).contains_without_stat(piece)
    }

    /// Changes the data file without invalidating `checked`, the set of verified pieces.
    fn change_data_file<T>(&self, change: impl FnOnce(&File) -> T) -> T {
        lock(&self.checked).begin_own_change(&self.data);
        let outcome = change(&self.data);
        lock(&self.checked).end_own_change(&self.data);
        outcome
    }

    /// Forgets all checks if `checks::CHECK_TTL` has passed since they were last forgotten, as
    /// closing and reopening the files would. Call this for files that stay open while no reader
    /// uses them, as `writeback` keeps those of an offloaded blob.
    pub(super) fn expire_old_checks(&self) {
        lock(&self.checked).expire();
    }

    /// Makes every piece count as unverified from now on.
    pub(super) fn set_always_verify(&self) {
        self.always_verify.store(true, Ordering::Relaxed);
    }

    /// Records that the complete blob now uses other files. Damage in the files of `self` then says
    /// nothing about the blob.
    pub(super) fn set_replaced(&self) {
        self.replaced.store(true, Ordering::Release);
    }

    pub(super) fn is_replaced(&self) -> bool {
        self.replaced.load(Ordering::Acquire)
    }

    /// Marks a piece as verified at `checked_at`: when it was stored, or when the read that checked
    /// it started.
    pub(super) fn set_checked(&self, piece: PieceIndex, checked_at: Instant) {
        lock(&self.checked).insert(piece, checked_at);
    }

    /// Drops a piece from the page cache. Call it for a piece that no client needs, to leave the
    /// memory to other processes.
    pub(super) fn drop_from_page_cache(&self, piece: PieceIndex) {
        let length = NonZeroU64::new(u64::from(self.geometry.piece_length(piece)));
        // This is only a hint.
        let _ = rustix::fs::fadvise(
            &self.data,
            self.blob_offset + self.geometry.offset(piece),
            length,
            Advice::DontNeed,
        );
    }

    /// Makes both files durable.
    ///
    /// Rule S7 in docs/dev/requirements.md requires that a failed close is noticed, as well as a
    /// failed sync. The result of the later close is not checked, because this sync already reports
    /// any error about the bytes written so far.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.data.sync_all()?;
        self.journal.sync_all()
    }

    /// Waits until the disk has the bytes that were written to the data file.
    pub(super) fn sync_data_file(&self) -> io::Result<()> {
        self.data.sync_data()
    }

    /// Returns the length of the data file.
    pub(super) fn data_file_length(&self) -> io::Result<u64> {
        Ok(self.data.metadata()?.len())
    }

    /// Returns when the blob was last used. The store records that as the journal's modification
    /// time.
    pub(super) fn last_used(&self) -> io::Result<SystemTime> {
        self.journal.metadata()?.modified()
    }
}

impl Drop for BlobFiles {
    fn drop(&mut self) {
        // Buffered pieces count as checked, but are lost now. Their checks must not be kept.
        if !self.always_verify.load(Ordering::Relaxed) && !self.has_unflushed_buffer() {
            self.saved_checks.put(lock(&self.checked).clone());
        }
    }
}

/// Fills `into` if all the bytes are in the page cache and the file system supports non-blocking
/// reads.
fn try_fill_from_page_cache(file: &File, into: &mut [u8], offset: u64) -> bool {
    read_without_waiting(file, into, offset) == Some(into.len())
}

/// Reads what the page cache has, and returns the number of bytes read. That is zero at the end of
/// the file. Returns `None` if the read would wait for the disk, or fails.
pub(super) fn read_without_waiting(file: &File, into: &mut [u8], offset: u64) -> Option<usize> {
    let into = &mut [IoSliceMut::new(into)];
    rustix::io::preadv2(file, into, offset, ReadWriteFlags::NOWAIT).ok()
}

fn read_journal(file: &File, length_max: u64) -> io::Result<Vec<u8>> {
    let length = file.metadata()?.len().min(length_max);
    let mut bytes = vec![0; length as usize];
    file.read_exact_at(&mut bytes, 0)?;
    Ok(bytes)
}
