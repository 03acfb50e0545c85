//! One cached blob, complete or partial.
//!
//! A piece's *record* is its entry in the blob's journal, and has its proof. A *held file* is a
//! file outside the cache that the agent has written for the configuration's `hold` list. A blob's
//! `CacheArea` is the subdirectory of the cache that has its files. A blob in the area `External`
//! has its journal there, but its bytes are in a held file or in the container runtime's store.
//!
//! `TaskId::digest` is a task's ID, written like a digest. `TaskId::content` is the digest of the
//! task's bytes, if the ID has it. A *guarantee* is what a voucher says about one piece.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use darter_common::lock::lock;
use darter_metrics::PieceOrigin;
use darter_tracker::{Bitmap, Geometry, PieceDigest, PieceIndex, PieceProof, TaskId};
use tokio::sync::watch;

use super::checks::SavedChecks;
use super::directory::CacheArea;
use super::error::StoreError;
use super::guarantees::SignedPieceStatement;
use super::memory::BlobId;
use super::midstates::PieceMidstates;
use super::partial::BlobFiles;
use super::state::{BlobProgress, BlobState, BlobStatus};
use super::verify::{self, HashedBytes, VerifiedPiece};
use crate::context::StoreContext;

/// One blob of the cache.
///
/// Holding an `Arc<Blob>` prevents eviction. Pulls, uploads and each
/// [`BlobReader`](crate::read::BlobReader) hold one. The store's own reference does not count.
pub struct Blob {
    /// Unlike `task`, this changes if the blob is removed and then created again.
    pub(super) id: BlobId,
    task: TaskId,
    pub(crate) geometry: Geometry,
    /// When this process created the blob, or found it in the cache at its start.
    pub(super) created_at: SystemTime,
    state: Mutex<BlobState>,
    /// The channel for progress updates. It is created for the first subscriber, because it is
    /// large and most cached blobs never get one.
    progress: OnceLock<watch::Sender<BlobProgress>>,
    /// The blob's data file and journal, which stay open only while they are in use. This mutex is
    /// never locked during a write to the disk.
    pub(super) files: Mutex<Weak<BlobFiles>>,
    /// Locked while a piece is written. The kernel serialises the writes to a file anyway, but
    /// makes the waiting threads spin. Also locked while a corrupt piece is *dropped* (removed from
    /// the blob), so that the piece is not written again before its old record is erased. Code that
    /// replaces the blob's files or shrinks its reservation of space takes this lock too.
    ///
    /// The map has the dropped pieces with their former digests, where those are known. When such a
    /// piece is written again, `changed_piece_count` grows unless its digest is known to be the
    /// same.
    pub(super) write_lock: Mutex<BTreeMap<PieceIndex, Option<PieceDigest>>>,
    /// How many dropped pieces were replaced with bytes that differ, or may differ.
    pub(crate) changed_piece_count: AtomicU64,
    /// The pieces that were known to match their proofs when the files were last open. Reads need
    /// not hash them again.
    pub(super) saved_checks: Arc<SavedChecks>,
    pub(super) context: Arc<StoreContext>,
}

/// Identifies the content of a blob. The digests of its pieces do not change while its version
/// stays the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlobGeneration {
    blob: BlobId,
    pub(crate) changed_piece_count: u64,
}

impl Blob {
    /// Creates a blob whose files are in `area` and contain `stored_pieces`. `idle_for` is the time
    /// since its last use.
    pub(super) fn new(
        context: &Arc<StoreContext>,
        task: TaskId,
        geometry: Geometry,
        stored_pieces: Bitmap,
        area: CacheArea,
        idle_for: Duration,
    ) -> Self {
        let state = BlobState::new(*task.digest(), geometry, stored_pieces, area, idle_for);
        Self {
            id: context.piece_cache.allocate_blob_id(),
            task,
            geometry,
            created_at: SystemTime::now(),
            progress: OnceLock::new(),
            state: Mutex::new(state),
            files: Mutex::new(Weak::new()),
            write_lock: Mutex::default(),
            changed_piece_count: AtomicU64::new(0),
            saved_checks: Arc::default(),
            context: Arc::clone(context),
        }
    }

    /// Returns the task that this blob stores.
    #[must_use]
    pub fn task(&self) -> &TaskId {
        &self.task
    }

    /// Returns the piece layout.
    #[must_use]
    pub fn geometry(&self) -> &Geometry {
        &self.geometry
    }

    /// Returns the current version. It stays the same if a dropped piece is fetched again with the
    /// same bytes.
    #[must_use]
    pub fn version(&self) -> BlobGeneration {
        BlobGeneration {
            blob: self.id,
            changed_piece_count: self.changed_piece_count.load(Ordering::SeqCst),
        }
    }

    /// Returns the stored pieces. The set is empty for a poisoned, transient or removed blob, which
    /// must not be served.
    #[must_use]
    pub fn stored_pieces(&self) -> Bitmap {
        self.with_state(|state| match state.ensure_usable() {
            Ok(()) if !state.is_transient => state.stored_pieces().clone(),
            _ => Bitmap::new(self.geometry.pieces()),
        })
    }

    /// Returns the blob's status.
    #[must_use]
    pub fn status(&self) -> BlobStatus {
        self.with_state(|state| state.status())
    }

    /// Subscribes to the blob's progress. The receiver sees the current value at once, and always
    /// the latest one after that.
    pub fn subscribe(&self) -> watch::Receiver<BlobProgress> {
        let state = lock(&self.state);
        let new_sender = || watch::Sender::new(state.progress());
        self.progress.get_or_init(new_sender).subscribe()
    }

    /// Returns what members have signed about the stored pieces, or nothing if the journal cannot
    /// be read. A poisoned blob has no journal any more, so its statements were saved in memory.
    /// The first call for such a blob returns them, and later calls return nothing.
    ///
    /// Blocks the thread to read the journal. It is meant for the rare case in which a blob is
    /// wrong, and the caller must find the member that is to blame.
    #[must_use]
    pub fn signed_piece_statements(&self) -> Vec<SignedPieceStatement> {
        match self.files() {
            Ok(files) if self.with_state(|state| state.ensure_usable()).is_ok() => {
                self.statements_in(&files)
            }
            _ => self.with_state(|state| std::mem::take(&mut state.poisoned_statements)),
        }
    }

    /// Reads the statements about the stored pieces from `files`. Blocking.
    pub(super) fn statements_in(&self, files: &BlobFiles) -> Vec<SignedPieceStatement> {
        let proofs = files.proofs().unwrap_or_else(|error| {
            tracing::warn!(task = %self.task, %error, "the proofs of a blob cannot be read");
            Vec::new()
        });
        let stored_pieces = self.with_state(|state| state.stored_pieces().clone());
        let proofs = proofs.into_iter();
        let statement = |(piece, proof)| SignedPieceStatement {
            piece,
            proof,
            guarantor: self.with_state(|state| state.guarantees.guarantor(piece)),
            midstates: self
                .vouched_midstates(files, piece)
                .map(|midstates| Box::new(midstates.states)),
        };
        proofs
            .filter(|(piece, _)| stored_pieces.contains(*piece))
            .map(statement)
            .collect()
    }

    /// Returns whether a piece was checked only against the midstates that a member has vouched
    /// for, and this node has not yet compared its bytes with the digest in its proof.
    pub(super) fn is_digest_unconfirmed(&self, piece: PieceIndex) -> bool {
        self.with_state(|state| state.guarantees.is_digest_unconfirmed(piece))
    }

    /// Returns the midstates against which a piece was checked on arrival. Returns `None` unless
    /// `is_digest_unconfirmed` is true for the piece. Blocking.
    pub(super) fn vouched_midstates(
        &self,
        files: &BlobFiles,
        piece: PieceIndex,
    ) -> Option<PieceMidstates> {
        if !self.is_digest_unconfirmed(piece) {
            return None;
        }
        files.midstates(piece)
    }

    /// Stores a piece and makes it readable. Returns `false` if it was already stored. Concurrent
    /// calls are allowed for any pieces.
    ///
    /// The caller must have verified the signature of `proof`, or that of a voucher which covers
    /// `proof`. The piece may be stored even if the future is dropped.
    ///
    /// # Errors
    /// [`StoreError::ProofMismatch`] or [`StoreError::NoSuchPiece`] if the sender is at fault.
    /// [`StoreError::Full`], [`StoreError::Unwritable`] or [`StoreError::Unreadable`] if the disk
    /// is at fault. [`StoreError::Poisoned`] or [`StoreError::Gone`] if the blob no longer accepts
    /// pieces. [`StoreError::Stopped`] if the agent is shutting down. The piece is not stored in
    /// these cases, except that a write may still finish after a shutdown has begun or the disk has
    /// timed out.
    pub async fn write(
        self: &Arc<Self>,
        piece: PieceIndex,
        proof: &PieceProof,
        bytes: HashedBytes,
        origin: PieceOrigin,
    ) -> Result<bool, StoreError> {
        self.write_pieces([(piece, *proof, bytes)], origin).await
    }

    /// Returns a piece and its proof for an upload. The bytes are verified again, unless they have
    /// stayed in memory or an earlier verification is still valid. The module `checks` says how
    /// long one is valid.
    ///
    /// # Errors
    /// [`StoreError::PieceNotStored`] if the piece is missing or corrupt, or the blob is transient
    /// or was removed. [`StoreError::Poisoned`] if the blob is poisoned. [`StoreError::Unreadable`]
    /// if its files cannot be opened, and [`StoreError::Stopped`] if the agent is shutting down.
    pub async fn read_piece(
        self: &Arc<Self>,
        piece: PieceIndex,
    ) -> Result<(PieceProof, Bytes), StoreError> {
        self.with_state(|state| state.check_servable_and_touch(piece))?;
        let read_from_page_cache = || {
            self.files_if_open().and_then(|files| {
                verify::read_piece_without_waiting(&files, &self.context.buffers, piece)
            })
        };
        let verified = match self.piece_in_memory(piece).or_else(read_from_page_cache) {
            Some(verified) => verified,
            None => self.read_from_disk(piece).await?,
        };
        // The blob may have been poisoned during the read.
        self.with_state(|state| state.check_servable_and_touch(piece))?;
        Ok(verified.into_parts())
    }

    /// Returns a piece that is in memory: in the buffer where it waits to be written, or in the
    /// store's cache of pieces. The caller must check that it may be served.
    pub(super) fn piece_in_memory(&self, piece: PieceIndex) -> Option<VerifiedPiece> {
        let buffered = self
            .files_if_open()
            .and_then(|files| files.buffered_piece(piece));
        buffered.or_else(|| self.context.piece_cache.get(self.id, piece))
    }

    /// Returns the blob's files if they are already open. Never blocks: it returns `None` while
    /// another thread is opening them.
    pub(super) fn files_if_open(&self) -> Option<Arc<BlobFiles>> {
        self.files.try_lock().ok()?.upgrade()
    }

    /// Accesses the state without waking subscribers.
    pub(super) fn with_state<T>(&self, f: impl FnOnce(&mut BlobState) -> T) -> T {
        f(&mut lock(&self.state))
    }

    /// Changes the state and wakes subscribers.
    pub(super) fn update_state<T>(&self, f: impl FnOnce(&mut BlobState) -> T) -> T {
        let mut state = lock(&self.state);
        let result = f(&mut state);
        if let Some(progress) = self.progress.get() {
            progress.send_replace(state.progress());
        }
        result
    }

    /// Returns the blob's files, opening them if necessary. Blocking.
    pub(super) fn files(&self) -> Result<Arc<BlobFiles>, StoreError> {
        let error = {
            let mut files = lock(&self.files);
            if let Some(files) = files.upgrade() {
                return Ok(files);
            }
            let (area, held_file_offset, always_verify) = self.with_state(|state| {
                state
                    .ensure_usable()
                    .map(|()| (state.area, state.held_file_offset, state.always_verify))
            })?;
            match self
                .context
                .directory
                .open_data_and_journal(area, self.task.digest())
            {
                Ok(data_and_journal) => {
                    let mut opened = BlobFiles::new(
                        self.task,
                        self.geometry,
                        data_and_journal,
                        &self.saved_checks,
                    );
                    // The blob may begin in the middle of a held file.
                    opened.blob_offset = held_file_offset.unwrap_or(0);
                    let opened = Arc::new(opened);
                    // After a failed sync to the disk, pieces are verified on every read.
                    if always_verify {
                        opened.set_always_verify();
                    }
                    *files = Arc::downgrade(&opened);
                    return Ok(opened);
                }
                Err(source) => StoreError::from_read(self.context.directory.path(), source),
            }
        };
        if matches!(error, StoreError::Gone) {
            tracing::warn!(task = %self.task, "the files of a blob were removed");
            self.remove_as_damaged();
        }
        Err(error)
    }

    /// Returns whether the blob's files are open or still exist. Also returns `true` for a poisoned
    /// blob, which has to stay in the store so that callers see its status.
    pub(super) fn exists_on_disk(&self) -> bool {
        let files = lock(&self.files);
        let (status, area) = self.with_state(|state| (state.status(), state.area));
        // A poisoned blob has no files.
        status == BlobStatus::Poisoned
            || files.strong_count() > 0
            || self
                .context
                .directory
                .has_blob_files(area, self.task.digest())
    }

    /// Returns whether this is the store's current blob for its task.
    pub(super) fn is_current_in_store(&self) -> bool {
        self.context
            .store
            .upgrade()
            .is_some_and(|store| store.is_indexed(self))
    }

    /// Removes the blob from the store because its files are missing or damaged.
    pub(super) fn remove_as_damaged(&self) {
        match self.context.store.upgrade() {
            Some(store) => store.remove_invalid(self),
            None => self.update_state(BlobState::mark_gone),
        }
    }

    /// Returns the cache space that the blob uses.
    pub(super) fn allocated_bytes(&self) -> u64 {
        // The files of a poisoned blob are removed at once.
        self.with_state(|state| match state.ensure_usable() {
            Ok(()) if state.area != CacheArea::External => state.reservation.bytes(),
            _ => 0,
        })
    }

    /// Returns whether the task's id is not just the digest of its bytes. Such an id also names the
    /// upstream that claims to have that digest (`TaskId::claimed`), or names a file's version
    /// instead of a digest (`TaskId::file`).
    pub(super) fn has_id_other_than_content_digest(&self) -> bool {
        let digest_of_bytes = self.task.content();
        let id_as_digest = *self.task.digest();
        digest_of_bytes != Some(id_as_digest)
    }

    /// Returns whether the bytes are in a held file.
    pub(super) fn is_in_held_file(&self) -> bool {
        self.with_state(|state| state.held_file_offset.is_some())
    }

    /// Returns whether the bytes are in the container runtime's content store.
    pub(super) fn is_in_runtime(&self) -> bool {
        self.is_in_runtime_or_held_file() && !self.is_in_held_file()
    }

    /// Returns whether the bytes are outside the cache: in the runtime's store, or in a held file.
    pub(super) fn is_in_runtime_or_held_file(&self) -> bool {
        self.with_state(|state| state.area) == CacheArea::External
    }
}

impl std::fmt::Debug for Blob {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Blob({})", self.task)
    }
}

/// Returns whether anything other than the store's table of blobs (`Store::index`) refers to the
/// blob. That table must be locked, so that no new reference can appear.
pub(crate) fn in_use(blob: &Arc<Blob>) -> bool {
    Arc::strong_count(blob) > 1
}
