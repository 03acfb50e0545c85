//! Runtime blobs: blobs that the agent serves directly from the content store of this node's
//! container runtime. The agent never writes to that store. It copies a blob into the cache only if
//! the blob must outlast the runtime's copy.
//!
//! A blob becomes a runtime blob in one of two ways:
//!
//! - *Offload*: the agent has pulled the blob, and the runtime has then stored it. The agent drops
//!   its own copy, and keeps the proofs of the pieces.
//! - *Import*: the runtime got the blob elsewhere. The agent reads it once, verifies its digest,
//!   and signs its pieces.
//!
//! The proofs go into a journal (a file with one proof per piece) in the cache, which survives
//! restarts. The blob then behaves like any other, but uses no cache space. It disappears when the
//! runtime deletes it.
//!
//! A task's id is usually just the blob's digest. If the upstream is untrusted, the id also
//! includes that upstream or its repository, which only claims to have the blob
//! (`TaskId::claimed`). Such a task becomes a runtime blob only by an offload. One file of the
//! runtime can have such a task for each upstream, so a client could add any number of these tasks.
//! They are therefore the only runtime blobs that are evicted. An eviction leaves the runtime's
//! file in place.
//!
//! `TaskId::digest` returns the whole id in the form of a `Digest`, and `TaskId::blob` converts
//! that back. The digest of the blob's bytes is `TaskId::content`.
//!
//! Runtime blobs and the blobs in the files of held folders (`held_files`) are together called
//! *external*. The *index* is the store's table of all blobs.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use darter_common::lock::lock;
use darter_common::rate::BandwidthLimit;

use darter_tracker::{Bitmap, Geometry, PieceDigest, PieceIndex, PieceProof, TaskId};
use tokio::sync::broadcast;

use super::blob::{Blob, in_use};
use super::directory::{CacheArea, FileLocation};
use super::error::StoreError;
use super::midstates::{PieceMidstates, UnsavedMidstateRecords};
use super::partial::BlobFiles;
use super::state::BlobStatus;
use super::verify::{self, BlobHasher};
use super::writeback::WritePace;
use super::{journal, listing};
use crate::context::{Store, StoreContext};

/// Blobs are imported in advance, before any peer needs them, until the store has this many runtime
/// blobs. Offloaded blobs count too, unless their id includes an upstream. The limit is enough for
/// a few hundred images. The newest blobs are preferred. The older ones are imported when a peer
/// needs them.
const ADVANCE_IMPORTS_MAX: usize = 4096;

/// No blob is offloaded while the store has this many runtime blobs. New blobs then stay in the
/// cache.
const RUNTIME_BLOBS_MAX: usize = 2 * ADVANCE_IMPORTS_MAX;

/// The size from which a runtime blob is assumed to be an image's layer. Smaller ones may be
/// manifests.
const LAYER_BYTES_MIN: u64 = 1 << 20;

/// Limit on the requests of [`Store::request_import`] that their subscriber has not received yet.
/// It is enough for all blobs of the largest supported image. Beyond this, the oldest requests are
/// dropped, so their blobs are no longer imported ahead of the others.
pub(super) const IMPORT_BACKLOG_MAX: usize = 1024;

/// A blob that the runtime has, and that can be imported because the cache does not have it.
#[derive(Clone, Copy, Debug)]
pub struct RuntimeBlob {
    /// The blob's task.
    pub task: TaskId,
    /// The length in bytes.
    pub length: u64,
    /// The time at which the runtime stored it.
    pub stored_at: SystemTime,
    /// The time at which the runtime created the file and so began its download, if the file system
    /// records that time, and otherwise `stored_at`.
    pub download_began_at: SystemTime,
}

impl Store {
    /// Returns whether the store has been given a runtime's blob directory to serve from.
    pub fn may_serve_runtime_blobs(&self) -> bool {
        self.context.directory.runtime_blob_dir().is_some()
    }

    /// Returns all blobs of the runtime, or none if they are the same as at `time`. Blocking.
    #[must_use]
    pub fn runtime_blobs_if_changed_since(&self, time: SystemTime) -> Vec<TaskId> {
        let directory = self.context.directory.runtime_blob_dir();
        let changed = directory.filter(|directory| listing::has_changed_since(directory, time));
        // `importable_runtime_blobs` reports a directory that cannot be read.
        let digests = changed.and_then(|directory| listing::runtime_blobs(directory).ok());
        digests.into_iter().flatten().map(TaskId::blob).collect()
    }

    /// Asks for a file of the runtime to be imported ahead of the others that await their import.
    pub fn request_import(&self, task: TaskId) {
        // Without a runtime there is no receiver.
        let _ = self.runtime_blob_import_requests.send(task);
    }

    /// Subscribes to the tasks that are passed to [`Self::request_import`].
    #[must_use]
    pub fn subscribe_to_import_requests(&self) -> broadcast::Receiver<TaskId> {
        self.runtime_blob_import_requests.subscribe()
    }

    /// Returns the runtime's copy of a task if that copy can be imported, and is not imported yet.
    /// An import needs a task whose id is just the blob's digest, and a writable cache for the
    /// journal. `ADVANCE_IMPORTS_MAX` does not apply.
    pub async fn importable_runtime_blob(&self, task: TaskId) -> Option<RuntimeBlob> {
        let is_named_by_digest_alone = task.content() == Some(*task.digest());
        let is_importable = self.may_serve_runtime_blobs()
            && is_named_by_digest_alone
            && lock(&self.unwritable_reason).is_none()
            && lock(&self.index).get(&task).is_none_or(is_abandoned);
        if !is_importable {
            return None;
        }
        let context = Arc::clone(&self.context);
        let read_metadata = move || {
            context
                .directory
                .open_runtime_blob(task.digest())?
                .metadata()
        };
        let metadata = self.context.run_blocking(read_metadata).await.ok()?.ok()?;
        let stored_at = metadata.modified().unwrap_or(SystemTime::UNIX_EPOCH);
        // A file that failed its digest check is not tried again until it changes.
        (lock(&self.corrupt_runtime_files).get(&task) != Some(&stored_at)).then_some(RuntimeBlob {
            task,
            length: metadata.len(),
            stored_at,
            download_began_at: metadata.created().unwrap_or(stored_at),
        })
    }

    /// Returns the runtime's blobs that are not imported yet, newest last. It leaves out the oldest
    /// ones if importing all of them would exceed `ADVANCE_IMPORTS_MAX`. The list is empty while
    /// the cache is unwritable, because their journals could not be stored. Blocking.
    ///
    /// The second value is an error that made some or all blobs unreadable. The operator has to fix
    /// it.
    pub fn importable_runtime_blobs(&self) -> (Vec<RuntimeBlob>, Option<io::Error>) {
        let Some(runtime_dir) = self.context.directory.runtime_blob_dir() else {
            return (Vec::new(), None);
        };
        if lock(&self.unwritable_reason).is_some() {
            return (Vec::new(), None);
        }
        let mut digests = match listing::runtime_blobs(runtime_dir) {
            Ok(digests) => digests,
            Err(error) => return (Vec::new(), Some(error)),
        };
        {
            let index = lock(&self.index);
            digests.retain(|digest| index.get(&TaskId::blob(*digest)).is_none_or(is_abandoned));
        }
        let mut found = Vec::new();
        let mut read_error = None;
        for digest in digests {
            match self
                .context
                .directory
                .open_runtime_blob(&digest)
                .and_then(|file| file.metadata())
            {
                Ok(metadata) => {
                    let stored_at = metadata.modified().unwrap_or(SystemTime::UNIX_EPOCH);
                    found.push(RuntimeBlob {
                        task: TaskId::blob(digest),
                        length: metadata.len(),
                        stored_at,
                        download_began_at: metadata.created().unwrap_or(stored_at),
                    });
                }
                // The runtime has just deleted it.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => read_error = Some(error),
            }
        }
        found.sort_by_key(|blob| blob.stored_at);
        // Any client can add tasks whose ids include an upstream, so those must not use up the
        // limit.
        let counts_towards_limit =
            |blob: &&Arc<Blob>| blob.is_in_runtime() && !blob.has_id_other_than_content_digest();
        let remaining_imports = ADVANCE_IMPORTS_MAX.saturating_sub(
            lock(&self.index)
                .values()
                .filter(counts_towards_limit)
                .count(),
        );
        (
            found.split_off(found.len().saturating_sub(remaining_imports)),
            read_error,
        )
    }

    /// Imports a file of the runtime: reads and verifies it, and signs each piece with `sign`.
    /// Returns `false` if the store has obtained the blob meanwhile, or a pull is writing it. The
    /// bytes that it reads count towards `read_limit`.
    ///
    /// # Errors
    /// [`StoreError::Poisoned`] if the blob does not match its digest, [`StoreError::Gone`] if the
    /// runtime has deleted it, [`StoreError::Stopped`] if the agent is shutting down, or a disk
    /// error. The blob is not imported in these cases.
    pub async fn import_runtime_blob(
        self: &Arc<Self>,
        task: TaskId,
        geometry: Geometry,
        sign: impl Fn(PieceIndex, PieceDigest) -> PieceProof,
        read_limit: &BandwidthLimit,
    ) -> Result<bool, StoreError> {
        let file = self
            .context
            .directory
            .open_runtime_blob(task.digest())
            .map_err(|error| self.runtime_read_error(error))?;
        let file = Arc::new(file);
        let mut hasher = BlobHasher::new(task.digest());
        let mut proofs = Vec::new();
        let mut midstate_records = UnsavedMidstateRecords::default();
        for piece in (0..geometry.pieces()).map(PieceIndex) {
            read_limit.wait_for_capacity().await;
            let file = Arc::clone(&file);
            let hashing = self.context.run_blocking(move || {
                let mut bytes = vec![0; geometry.piece_length(piece) as usize];
                file.read_exact_at(&mut bytes, geometry.offset(piece))?;
                // This hashes the piece into the blob's digest, and returns any midstates.
                let piece_midstates = hasher.hash_recording_midstates(&[&bytes]);
                Ok((hasher, piece_midstates, PieceDigest::of(&bytes)))
            });
            // The hasher moves to the blocking thread and back for each piece.
            let (updated_hasher, piece_midstates, digest) = hashing
                .await?
                .map_err(|error| self.runtime_read_error(error))?;
            hasher = updated_hasher;
            proofs.push((piece, sign(piece, digest)));
            if let Some(piece_midstates) = piece_midstates {
                midstate_records.insert(
                    piece,
                    &digest,
                    &PieceMidstates::of_piece_of_whole_blob(piece_midstates),
                );
            }
            read_limit.record_bytes(u64::from(geometry.piece_length(piece)));
        }
        if !hasher.matches_or_has_no_digest(task.digest()) {
            if let Ok(modified_at) = file.metadata().and_then(|metadata| metadata.modified()) {
                lock(&self.corrupt_runtime_files).insert(task, modified_at);
            }
            return Err(StoreError::Poisoned);
        }
        let store = Arc::clone(self);
        // This builds the journal's section for midstates, starting from an empty one.
        let encoded_midstates = midstate_records.write_into(Vec::new());
        let held_file_location = None;
        self.context
            .run_blocking(move || {
                store.insert_external(
                    task,
                    geometry,
                    &proofs,
                    &encoded_midstates,
                    held_file_location,
                )
            })
            .await?
    }

    fn runtime_read_error(&self, error: io::Error) -> StoreError {
        StoreError::from_read(
            self.context
                .directory
                .runtime_blob_dir()
                .unwrap_or(self.context.directory.path()),
            error,
        )
    }

    /// Adds an external blob to the index, and writes its journal. `location` is the blob's place
    /// in a file of a held folder, or `None` for a runtime blob. Returns `false` if the store has a
    /// complete copy, or a pull is writing one. Blocking.
    pub(super) fn insert_external(
        &self,
        task: TaskId,
        geometry: Geometry,
        proofs: &[(PieceIndex, PieceProof)],
        midstates: &[u8],
        location: Option<&FileLocation>,
    ) -> Result<bool, StoreError> {
        let _disk_guard = lock(&self.context.disk_lock);
        let abandoned = {
            let mut index = lock(&self.index);
            if !index.get(&task).is_none_or(is_abandoned) {
                return Ok(false);
            }
            index.remove(&task)
        };
        if let Some(abandoned_blob) = abandoned {
            self.delete_blob_files(&abandoned_blob);
        }
        self.write_external_journal(task, geometry, proofs, midstates, location)?;
        let blob = new_external_blob(&self.context, task, geometry, Duration::ZERO, location);
        lock(&self.index).insert(task, Arc::new(blob));
        let _ = self.addition_sender.send(task);
        Ok(true)
    }

    /// Writes the journal of an external blob. `midstates` are already encoded for the journal, and
    /// `location` is `None` for a runtime blob. The caller holds the disk lock.
    pub(super) fn write_external_journal(
        &self,
        task: TaskId,
        geometry: Geometry,
        proofs: &[(PieceIndex, PieceProof)],
        midstates: &[u8],
        location: Option<&FileLocation>,
    ) -> Result<(), StoreError> {
        let directory = &self.context.directory;
        let mut bytes = journal::encode_header(&task, &geometry);
        for (piece, proof) in proofs {
            bytes.extend(journal::encode_record(&task, &geometry, *piece, proof));
        }
        bytes.extend(midstates);
        let written = directory
            .create_external_journal(task.digest())
            .and_then(|journal| journal.write_all_at(&bytes, 0))
            .and_then(|()| match location {
                Some(location) => directory.set_held_file_location(task.digest(), location),
                None => Ok(()),
            });
        written.map_err(|error| {
            StoreError::from_write(
                directory.path(),
                "writing a journal",
                bytes.len() as u64,
                error,
            )
        })
    }

    /// Offloads a complete blob that is still under `partial/`, the cache's directory for blobs
    /// that are being written: turns it into a runtime blob, and returns its new files. Current
    /// readers finish with the old files, `cache_files`. Blocking.
    ///
    /// Only this function lets a task whose id includes an upstream use a runtime's file. If an
    /// import did that too, an upstream could claim any digest, and its clients would get the
    /// runtime's file with that digest. An offloaded blob was pulled under its task, so the
    /// upstream has proved that it has the bytes.
    ///
    /// After an error the blob is unchanged. `StoreError::Poisoned` then means that the runtime's
    /// file is wrong or unreadable. `StoreError::Gone` means that the runtime's file is missing, or
    /// that the blob may no longer be offloaded. `StoreError::Full` can also mean that the store
    /// has `RUNTIME_BLOBS_MAX` runtime blobs.
    pub(super) fn offload(
        &self,
        blob: &Blob,
        cache_files: &BlobFiles,
    ) -> Result<Arc<BlobFiles>, StoreError> {
        let task = *blob.task();
        let geometry = *blob.geometry();
        let directory = &self.context.directory;
        let read_error = |error| self.runtime_read_error(error);
        // If the id includes an upstream, `open_runtime_blob` takes the content's digest from it.
        let runtime_file = directory.open_runtime_blob(task.digest());
        let runtime_metadata = runtime_file
            .and_then(|file| file.metadata())
            .map_err(read_error)?;
        if runtime_metadata.len() != geometry.length() {
            return Err(StoreError::Poisoned);
        }
        if self.runtime_blob_count() >= RUNTIME_BLOBS_MAX {
            return Err(StoreError::Full {
                bytes: geometry.length(),
                reason: "too many blobs are served from the container runtime's store".to_owned(),
            });
        }
        let _write_guard = lock(&blob.write_lock);
        let may_offload = || {
            // A blob is published when it moves from `partial/` to `blobs/`.
            let is_unpublished = blob.with_state(|state| {
                state.status() == BlobStatus::Complete && state.area == CacheArea::Partial
            });
            is_unpublished && self.is_indexed(blob) && !self.is_pinned(&task)
        };
        let proofs = cache_files.proofs().map_err(read_error)?;
        let files = {
            let _disk_guard = lock(&self.context.disk_lock);
            if !may_offload() || proofs.len() != geometry.pieces() as usize {
                return Err(StoreError::Gone);
            }
            let encoded_midstates = cache_files.encoded_midstates();
            let held_file_location = None;
            self.write_external_journal(
                task,
                geometry,
                &proofs,
                &encoded_midstates,
                held_file_location,
            )?;
            directory.open_data_and_journal(CacheArea::External, task.digest())
        };
        // The check of the runtime's file may read all of it, so it runs without the disk lock.
        let checked = files.map_err(read_error).and_then(|data_and_journal| {
            // `saved_checks` records which pieces were verified, and in which file. `BlobFiles`
            // ignores the checks of another file, so every piece of the runtime's file starts
            // unverified.
            let files = BlobFiles::new(task, geometry, data_and_journal, &blob.saved_checks);
            // The runtime verifies a blob when it stores it. So a file that it has written since
            // this `Blob` was created has just been verified. An older file may have been damaged
            // since its verification, and would then fail every client of this blob.
            let is_freshly_verified = runtime_metadata
                .modified()
                .is_ok_and(|at| (blob.created_at..=SystemTime::now()).contains(&at));
            let is_intact = |(piece, _): &(PieceIndex, PieceProof)| {
                let discard_chunk = |_: &[u8]| {};
                verify::check_on_disk(&files, *piece, discard_chunk).is_ok()
            };
            if is_freshly_verified || proofs.iter().all(is_intact) {
                Ok(Arc::new(files))
            } else {
                Err(StoreError::Poisoned)
            }
        });
        let _disk_guard = lock(&self.context.disk_lock);
        // The blob may have been removed or pinned while the lock was released.
        let result = checked.and_then(|files| {
            if may_offload() {
                Ok(files)
            } else {
                Err(StoreError::Gone)
            }
        });
        // On success the cache's own files (`Partial`) are removed, and on failure the new journal
        // (`External`).
        let mut area_to_remove = CacheArea::External;
        if let Ok(files) = &result {
            let mut open_files = lock(&blob.files);
            blob.with_state(|state| state.area = CacheArea::External);
            // Damage that a reader finds in the old files must not count against the blob.
            cache_files.set_replaced();
            // The disk gets the space of the old files back only when their readers close them.
            cache_files.count_space_until_closed(&self.context.deleted_open_file_space);
            *open_files = Arc::downgrade(files);
            area_to_remove = CacheArea::Partial;
        }
        if let Err(error) = directory.remove(area_to_remove, task.digest()) {
            tracing::warn!(%task, %error, "a file of the cache was left behind");
        }
        result
    }

    /// Copies a runtime blob into the cache. Does nothing for other blobs. After an error the blob
    /// stays a runtime blob, unless the copy had already been moved to `blobs/`. Blocking.
    pub(super) fn copy_into_cache(
        &self,
        blob: &Blob,
        pace: &mut WritePace<'_>,
    ) -> Result<(), StoreError> {
        let directory = &self.context.directory;
        let digest = blob.task().digest();
        let geometry = *blob.geometry();
        let write_error = |error| {
            StoreError::from_write(directory.path(), "copying a blob", geometry.length(), error)
        };
        let _write_guard = lock(&blob.write_lock);
        if !blob.is_in_runtime() {
            return Ok(());
        }
        let original = blob.files()?;
        let copy = {
            let _disk_guard = lock(&self.context.disk_lock);
            if !self.is_indexed(blob) {
                return Err(StoreError::Gone);
            }
            self.make_space(geometry.length())?;
            BlobFiles::create(directory, *blob.task(), geometry)?
        };
        let copy_piece = |piece| {
            if self.context.stopping.load(Ordering::Relaxed) {
                return Err(StoreError::Stopped);
            }
            let verified = verify::read_and_verify_piece(&original, piece)
                .map_err(|_| StoreError::PieceNotStored { piece })?;
            copy.write(&verified).map_err(write_error)?;
            pace.sync_and_sleep_if_due(&copy, geometry.piece_length(piece).into())
                .map_err(write_error)
        };
        // An error in copying is returned only further below, where the partial copy is removed
        // under the disk lock.
        let copied = (0..geometry.pieces())
            .map(PieceIndex)
            .try_for_each(copy_piece);
        original.copy_midstates_to(&copy);
        let copied = copied.and_then(|()| copy.sync().map_err(write_error));
        let changed_directories = {
            let _disk_guard = lock(&self.context.disk_lock);
            if !self.is_indexed(blob) {
                // The blob was removed during the copy. If the index has a new blob for the same
                // task, the files under `partial/` may be that blob's, and must stay.
                if !lock(&self.index).contains_key(blob.task()) {
                    directory
                        .remove(CacheArea::Partial, digest)
                        .map_err(write_error)?;
                }
                return Err(StoreError::Gone);
            }
            let moved = copied.and_then(|()| {
                directory
                    .relocate(CacheArea::Partial, CacheArea::Blobs, digest)
                    .map_err(write_error)
            });
            let changed_directories =
                moved.inspect_err(|_| drop(directory.remove(CacheArea::Partial, digest)))?;
            let mut open_files = lock(&blob.files);
            blob.with_state(|state| state.area = CacheArea::Blobs);
            self.record_cache_growth(blob.geometry().length());
            original.set_replaced();
            // The next call of `blob.files()` then opens the copy.
            *open_files = Weak::new();
            drop(open_files);
            directory
                .remove(CacheArea::External, digest)
                .map_err(write_error)?;
            changed_directories
        };
        changed_directories.sync().map_err(write_error)
    }

    /// Returns the number of runtime blobs that the store serves.
    pub fn runtime_blob_count(&self) -> usize {
        lock(&self.index)
            .values()
            .filter(|blob| blob.is_in_runtime())
            .count()
    }

    /// Returns whether the runtime keeps layers after unpacking them. A runtime that discards
    /// layers still keeps manifests, so only blobs of at least `LAYER_BYTES_MIN` count.
    pub(super) fn runtime_keeps_layers(&self) -> bool {
        let is_layer = |blob: &Arc<Blob>| blob.geometry().length() >= LAYER_BYTES_MIN;
        let index = lock(&self.index);
        index
            .values()
            .any(|blob| blob.is_in_runtime() && is_layer(blob))
    }
}

/// Restores the external blobs of an earlier start of the agent from their journals. Drops the
/// journal of a blob that is now in the cache, or whose file is missing or has the wrong length.
/// Blocking.
pub(super) fn recover(context: &Arc<StoreContext>, index: &mut BTreeMap<TaskId, Arc<Blob>>) {
    let directory = &context.directory;
    let journal_digests = listing::external_blobs(directory).unwrap_or_else(|error| {
        tracing::warn!(%error, "the blobs of the container runtime will be read again");
        Vec::new()
    });
    for digest in journal_digests {
        let task = TaskId::blob(digest);
        let location = directory.held_file_location(&digest).unwrap_or_default();
        // Only a blob in a file of a held folder has a `location`. Such a blob is one range of its
        // file, so more bytes may follow it.
        let has_full_length = |files: &BlobFiles| {
            files
                .data_file_length()
                .is_ok_and(|length| match &location {
                    Some(location) => {
                        length.saturating_sub(location.offset) >= files.geometry.length()
                    }
                    None => length == files.geometry.length(),
                })
        };
        match BlobFiles::open_existing(directory, CacheArea::External, digest) {
            Ok(Some(files)) if !index.contains_key(&task) && has_full_length(&files) => {
                let idle_time = files.last_used().ok().and_then(|at| at.elapsed().ok());
                let blob = new_external_blob(
                    context,
                    task,
                    files.geometry,
                    idle_time.unwrap_or_default(),
                    location.as_ref(),
                );
                index.insert(task, Arc::new(blob));
            }
            _ => {
                if let Err(error) = directory.remove(CacheArea::External, &digest) {
                    tracing::warn!(%task, %error, "a file of the cache was left behind");
                }
            }
        }
    }
}

/// Returns whether the blob cannot serve all its pieces, and nobody uses it. A complete external
/// copy may then replace it.
fn is_abandoned(blob: &Arc<Blob>) -> bool {
    !in_use(blob) && blob.stored_pieces().count() < blob.geometry().pieces()
}

/// Creates a complete blob whose bytes are at `location`, or else in the runtime's store.
/// `idle_time` is the time since its last use.
fn new_external_blob(
    context: &Arc<StoreContext>,
    task: TaskId,
    geometry: Geometry,
    idle_time: Duration,
    location: Option<&FileLocation>,
) -> Blob {
    let blob = Blob::new(
        context,
        task,
        geometry,
        Bitmap::full(geometry.pieces()),
        CacheArea::External,
        idle_time,
    );
    blob.with_state(|state| state.held_file_offset = location.map(|location| location.offset));
    blob
}
