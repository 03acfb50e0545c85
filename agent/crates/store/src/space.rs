//! Creates blobs and reserves their disk space.
//!
//! A blob's length may come from a manifest, whose author can write any number. A new blob is
//! therefore *provisional* at first: it evicts nothing and takes no space. Its space is reserved
//! when an upstream's response or a piece from a peer has confirmed the length. The reservation
//! covers only the *wanted* pieces, which are those that a caller intends to write. Once nobody
//! uses the blob, the reservation shrinks to the pieces that are stored.
//!
//! The *disk lock* is held to create, move or remove the cache's files, and to check or reserve
//! space.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use darter_common::clock;
use darter_common::lock::lock;
use darter_common::readable::ByteSize;
use darter_tracker::{Bitmap, Geometry, TaskId};

use super::blob::{Blob, in_use};
use super::directory::CacheArea;
use super::error::StoreError;
use super::evict::{self, CacheLimits};
use super::partial::BlobFiles;
use super::reservation::Reservation;
use super::state::{BlobState, BlobStatus};
use crate::context::Store;

/// How long the space that a provisional blob will need counts as taken, when the store checks
/// whether another new blob would fit. Most upstreams respond within this time. A blob that stays
/// provisional for longer may find that other blobs have taken the space.
const PROVISIONAL_TTL: Duration = Duration::from_secs(5);

/// The argument of `Blob::mark_wanted` for a whole blob.
const ALL_PIECES: Option<&Bitmap> = None;

impl Store {
    /// Like [`Self::open_for_write`] for a length that is certain. The disk space is reserved at
    /// once, and other blobs may be evicted for it.
    ///
    /// # Errors
    /// As [`Self::open_for_write`].
    pub fn create(&self, task: &TaskId, geometry: Geometry) -> Result<Arc<Blob>, StoreError> {
        let is_length_certain = true;
        let blob = self.open_blob(task, geometry, geometry.length(), is_length_certain)?;
        blob.mark_wanted(ALL_PIECES);
        if blob.lacks_space()
            && let Err(error) = blob
                .files()
                .and_then(|files| blob.reserve_space_blocking(&files))
        {
            self.discard(task);
            return Err(error);
        }
        Ok(blob)
    }

    /// Returns the blob of a task for writing: the existing one, or a new one if that would fit. A
    /// new blob is *provisional*: no space is reserved for it until [`Blob::reserve_space`] or its
    /// first write. A complete blob of the same length is returned regardless of its piece layout.
    ///
    /// Blocks while files are created.
    ///
    /// # Errors
    /// [`StoreError::Full`] if there is no space. [`StoreError::Unwritable`] if the disk fails.
    /// [`StoreError::GeometryConflict`] if the blob is in use with another layout, or has pieces
    /// and another length. [`StoreError::Poisoned`] if its bytes are wrong, so that it has to be
    /// discarded first. [`StoreError::BlobIsTransient`] if it is stream-only and frees its pieces
    /// as they are read.
    pub fn open_for_write(
        &self,
        task: &TaskId,
        geometry: Geometry,
    ) -> Result<Arc<Blob>, StoreError> {
        let blob = self.open_sparse(task, geometry, geometry.length())?;
        blob.mark_wanted(ALL_PIECES);
        Ok(blob)
    }

    /// Like [`Self::open_for_write`], for a blob that gets space only for the pieces passed to
    /// [`Blob::mark_wanted`]. `wanted_bytes` is the size of the pieces that the caller is going to
    /// want, which must fit into the cache.
    ///
    /// # Errors
    /// As [`Self::open_for_write`].
    pub fn open_sparse(
        &self,
        task: &TaskId,
        geometry: Geometry,
        wanted_bytes: u64,
    ) -> Result<Arc<Blob>, StoreError> {
        let is_length_certain = false;
        self.open_blob(task, geometry, wanted_bytes, is_length_certain)
    }

    /// Runs [`Self::open_sparse`] on a blocking thread.
    ///
    /// # Errors
    /// As [`Self::open_for_write`]. A disk that hangs is [`StoreError::Unwritable`].
    pub async fn open_sparse_with_timeout(
        self: &Arc<Self>,
        task: TaskId,
        geometry: Geometry,
        wanted_bytes: u64,
    ) -> Result<Arc<Blob>, StoreError> {
        let store = Arc::clone(self);
        self.context
            .run_blocking_with_timeout(move || store.open_sparse(&task, geometry, wanted_bytes))
            .await
    }

    /// Resumes or creates a blob. Fails if `wanted_bytes` more of it would not fit even after an
    /// eviction. This function evicts nothing.
    fn open_blob(
        &self,
        task: &TaskId,
        geometry: Geometry,
        wanted_bytes: u64,
        is_length_certain: bool,
    ) -> Result<Arc<Blob>, StoreError> {
        let _disk_guard = lock(&self.context.disk_lock);
        match self.check_disk_is_writable() {
            // Eviction may free enough space.
            Ok(()) | Err(StoreError::Full { .. }) => {}
            Err(error) => return Err(error),
        }
        if let Some(blob) = self.resume(task, geometry, is_length_certain)? {
            let reserved_bytes = blob.with_state(|state| state.reservation.bytes());
            let additional_bytes = wanted_bytes.min(geometry.length() - reserved_bytes);
            if additional_bytes > 0 {
                let provisional_bytes = 0;
                self.check_would_fit(additional_bytes, provisional_bytes)?;
            }
            self.mark_used(&blob);
            lock(&self.opened_for_write).insert(*task);
            return Ok(blob);
        }
        self.check_would_fit(
            wanted_bytes.min(geometry.length()),
            self.provisional_bytes(),
        )?;
        drop(BlobFiles::create(&self.context.directory, *task, geometry)?);
        let time_since_last_use = Duration::ZERO;
        let blob = Arc::new(Blob::new(
            &self.context,
            *task,
            geometry,
            Bitmap::new(geometry.pieces()),
            CacheArea::Partial,
            time_since_last_use,
        ));
        blob.with_state(|state| state.provisional_since = Some(clock::now()));
        lock(&self.index).insert(*task, Arc::clone(&blob));
        let _ = self.addition_sender.send(*task);
        lock(&self.opened_for_write).insert(*task);
        Ok(blob)
    }

    /// Returns the task's existing blob if its download can be resumed with `geometry`. Returns
    /// `None` if a new blob has to be created, and then removes any existing one. Fails if the
    /// existing blob can be neither resumed nor replaced.
    fn resume(
        &self,
        task: &TaskId,
        geometry: Geometry,
        is_length_certain: bool,
    ) -> Result<Option<Arc<Blob>>, StoreError> {
        let mut index = lock(&self.index);
        let Some(blob) = index.get(task) else {
            return Ok(None);
        };
        let existing_geometry = *blob.geometry();
        let status = blob.status();
        if status == BlobStatus::Poisoned {
            return Err(StoreError::Poisoned);
        }
        if !blob.exists_on_disk() {
            drop(index);
            self.remove_missing_or_damaged_blob(task);
            return Ok(None);
        }
        let has_same_length = existing_geometry.length() == geometry.length();
        // A stream-only blob that nobody uses any more is about to be dropped, so a new blob
        // replaces it. A transient blob frees its pieces as they are read, so a second pull cannot
        // share it.
        let is_leftover_stream_only = blob.is_stream_only() && !in_use(blob);
        if blob.is_transient() && !is_leftover_stream_only {
            return Err(StoreError::BlobIsTransient);
        }
        if (existing_geometry == geometry && !is_leftover_stream_only)
            || (status == BlobStatus::Complete && has_same_length)
        {
            return Ok(Some(Arc::clone(blob)));
        }
        // Stored pieces have confirmed the existing blob's length. So a caller with a different,
        // unconfirmed length must not replace that blob.
        let contradicts_pieces =
            !is_length_certain && !has_same_length && !blob.stored_pieces().is_empty();
        if status == BlobStatus::Complete || in_use(blob) || contradicts_pieces {
            return Err(StoreError::GeometryConflict {
                stored: existing_geometry,
            });
        }
        if let Some(blob) = index.remove(task) {
            drop(index);
            self.delete_blob_files(&blob);
        }
        Ok(None)
    }

    /// Returns the bytes that provisional blobs are about to reserve. Only blobs that have been
    /// provisional for less than `PROVISIONAL_TTL` count.
    fn provisional_bytes(&self) -> u64 {
        let pending = self.map_blobs_receiving_pieces(|blob| {
            blob.with_state(|state| {
                (clock::since(state.provisional_since?) < PROVISIONAL_TTL)
                    .then(|| state.reservation.bytes_to_reserve())
            })
        });
        pending.into_iter().sum()
    }

    /// Frees the space that unused blobs have reserved for missing pieces. Blocking.
    pub(super) fn trim_unused_reservations(&self) {
        let has_surplus = |state: &mut BlobState| {
            state.status() == BlobStatus::Incomplete
                && state
                    .reservation
                    .exceeds_stored_pieces(state.stored_pieces())
        };
        let unused: Vec<Arc<Blob>> = {
            let index = lock(&self.index);
            let unused = index
                .values()
                .filter(|blob| !in_use(blob) && blob.with_state(has_surplus));
            unused.map(Arc::clone).collect()
        };
        for blob in unused {
            let _no_writes = lock(&blob.write_lock);
            let Ok(files) = blob.files() else { continue };
            let stored_pieces = blob.with_state(|state| {
                state.reservation =
                    Reservation::for_stored_pieces(*blob.geometry(), state.stored_pieces());
                state.stored_pieces().clone()
            });
            files.punch_holes(stored_pieces.missing());
        }
    }

    /// Evicts blobs to free `bytes` for files in `directory`. Does nothing if that directory is on
    /// another file system than the cache, or if eviction cannot free enough. Blocking.
    pub fn evict_for_directory(&self, directory: &Path, bytes: u64) {
        let device = |path: &Path| path.metadata().map(|metadata| metadata.dev()).ok();
        if device(directory) == device(self.context.directory.path()) {
            let _disk_guard = lock(&self.context.disk_lock);
            self.evict(
                |candidates| evict::select_to_free(bytes, candidates),
                clock::now(),
            );
        }
    }

    /// Notes that the blobs in the cache have grown by up to `bytes`, so that
    /// `used_bytes_upper_bound` stays an upper bound on their total size. The caller holds the disk
    /// lock.
    pub(super) fn record_cache_growth(&self, bytes: u64) {
        let bound = self.used_bytes_upper_bound.load(Ordering::Relaxed);
        self.used_bytes_upper_bound
            .store(bound.saturating_add(bytes), Ordering::Relaxed);
    }

    /// Evicts blobs until `bytes` fit. If eviction cannot free enough, it evicts nothing and fails.
    /// The caller holds the disk lock.
    pub(super) fn make_space(&self, bytes: u64) -> Result<(), StoreError> {
        let provisional_bytes = 0;
        self.find_space(bytes, provisional_bytes, |selected| selected)
    }

    /// Checks that eviction could make room for `bytes` plus `provisional_bytes`, but evicts
    /// nothing. The caller holds the disk lock.
    fn check_would_fit(&self, bytes: u64, provisional_bytes: u64) -> Result<(), StoreError> {
        self.find_space(bytes, provisional_bytes, |_selected| Vec::new())
    }

    /// Selects the blobs whose eviction would make room for `bytes` plus `provisional_bytes`, and
    /// evicts those of them that `choose_evicted` returns. Fails if no selection makes enough room.
    /// The caller holds the disk lock.
    fn find_space(
        &self,
        bytes: u64,
        provisional_bytes: u64,
        choose_evicted: impl FnOnce(Vec<TaskId>) -> Vec<TaskId>,
    ) -> Result<(), StoreError> {
        // The disk frees these bytes once the files of removed blobs are closed.
        let closing_bytes = self.context.deleted_open_file_space.bytes();
        let (limits, free_bytes) = self.limits_and_free_bytes();
        let needed_bytes = bytes.saturating_add(provisional_bytes);
        // The limits also require room for a second copy of the blob, because the client may store
        // one on the same disk. `closing_bytes` count towards that room. They are not free yet, so
        // they make no room for `needed_bytes` or `cache.min_free`.
        let expected_free_bytes =
            evict::expected_free_bytes(needed_bytes, &limits, free_bytes, closing_bytes);
        // If `needed_bytes` fit even with the upper bound on the cache's size, no scan of the blobs
        // is needed.
        let used_bytes_max = self.used_bytes_upper_bound.load(Ordering::Relaxed);
        let excess_bytes =
            evict::bytes_over_limits(needed_bytes, used_bytes_max, &limits, expected_free_bytes);
        if excess_bytes == 0 {
            return Ok(());
        }
        let mut fits = true;
        self.evict(
            |candidates| {
                let selected =
                    evict::select_to_fit(needed_bytes, candidates, &limits, expected_free_bytes);
                fits = selected.is_some();
                choose_evicted(selected.unwrap_or_default())
            },
            clock::now(),
        );
        if fits {
            return Ok(());
        }
        let CacheLimits {
            max_bytes,
            min_free_bytes,
            ..
        } = limits;
        let reason = format!(
            "cache.max_size is {}; {} are free on the disk of {}, of which cache.min_free leaves \
             {} to others",
            ByteSize(max_bytes),
            ByteSize(free_bytes),
            self.context.directory.path().display(),
            ByteSize(min_free_bytes)
        );
        Err(StoreError::Full { bytes, reason })
    }
}

impl Blob {
    /// Records that these pieces are wanted, or all for `None`.
    pub fn mark_wanted(&self, pieces: Option<&Bitmap>) {
        self.with_state(|state| state.reservation.want_pieces(pieces));
    }

    /// Reserves the space of the wanted pieces, and evicts other blobs if necessary. A write does
    /// this too.
    ///
    /// # Errors
    /// [`StoreError::Full`] or [`StoreError::Unwritable`] if the space cannot be had. It also fails
    /// if the blob is poisoned or gone, if its files cannot be opened, or if the store has stopped.
    pub async fn reserve_space(self: &Arc<Self>) -> Result<(), StoreError> {
        if !self.lacks_space() {
            return Ok(());
        }
        let blob = Arc::clone(self);
        let reserve = move || blob.reserve_space_blocking(&*blob.files()?);
        self.context.run_blocking_with_timeout(reserve).await
    }

    pub(super) fn reserve_space_blocking(&self, files: &BlobFiles) -> Result<(), StoreError> {
        if !self.lacks_space() {
            return Ok(());
        }
        let store = self.context.store.upgrade().ok_or(StoreError::Stopped)?;
        let _disk_guard = lock(&self.context.disk_lock);
        self.with_state(|state| state.ensure_usable())?;
        // Another thread may have reserved the space while this one waited for the lock.
        let (missing_bytes, is_wanted_whole) = self.with_state(|state| {
            (
                state.reservation.bytes_to_reserve(),
                state.reservation.is_for_whole_blob(),
            )
        });
        if missing_bytes > 0 {
            store.make_space(missing_bytes)?;
            // Only a blob that is wanted whole is preallocated. Any other blob stays a sparse file.
            let allocated = if is_wanted_whole {
                files.allocate()
            } else {
                Ok(())
            };
            allocated.map_err(|source| {
                let directory = self.context.directory.path();
                StoreError::from_write(directory, "making the files", missing_bytes, source)
            })?;
            self.with_state(|state| {
                state.reservation.grow(missing_bytes);
                state.provisional_since = None;
            });
            store.record_cache_growth(missing_bytes);
        }
        Ok(())
    }

    /// Returns whether the wanted pieces need more space than is reserved.
    fn lacks_space(&self) -> bool {
        self.with_state(|state| state.reservation.bytes_to_reserve() > 0)
    }
}
