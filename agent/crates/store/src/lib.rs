//! The on-disk cache of complete and partial blobs, keyed by task.
//!
//! This crate is internal: its items may change in any release.
//!
//! The modules, in the order in which a piece passes through them:
//!
//! - `space` creates a blob, and reserves its disk space once an upstream or a member has confirmed
//!   its length. `reservation` counts that space. `closing` counts the space that removed blobs are
//!   about to free.
//! - `buffers` pools the memory in which pieces arrive.
//! - `verify` checks the bytes, and `write` adds them to the blob. `partial` writes them in place,
//!   under names that `directory` computes.
//! - `write_buffer` has new pieces in memory. `writeback` writes them when the disk has time, or
//!   drops them if the container runtime has stored their blob.
//! - `disk_latency` detects a disk that hangs or cannot keep up with the writes. `stream_only` then
//!   lets readers continue without the disk.
//! - `journal` is the format of a blob's *journal*, the file that has a *record* with the proof of
//!   each stored piece. For a few seconds, `memory` caches the new pieces that went straight to the
//!   disk instead of the write buffer.
//! - `read` streams the pieces out in order. A piece on disk is verified again when it is read, and
//!   `checks` remembers the result, so that not every read hashes it.
//! - `digest` advances the digest of the whole blob as its pieces arrive. `midstates` lets that
//!   digest skip a piece whose midstates are known, and `midstate_slots` saves the midstates in the
//!   journal.
//! - `publish` moves a complete blob from `partial/` to `blobs/`. If the blob does not match its
//!   digest, its files are discarded instead. Such a wrong blob is called *poisoned*.
//! - `guarantees` records which member has vouched for a piece.
//! - `recover` restores the state at startup from the files that `listing` finds.
//! - `evict` frees space, `health` monitors the disk, and `scrub` rechecks stored pieces.
//! - `runtime_blobs` serves blobs from a container runtime's store. `held_files` serves blobs from
//!   *held files*, which the agent writes for the configuration's `hold` list. Both kinds of blob
//!   are *external*: only their journals are in the cache.
//! - `pins` keeps blobs from eviction.
//! - `foreign` recognises a directory that has other programs' files.
//! - `saved` is the format of the agent's other files in the cache directory.
//!
//! `blob` has the handle through which the rest of the agent uses a blob, and `state` is a blob's
//! in-memory state. `context` has the settings, the *index* (the table of all blobs), and the state
//! that the store shares with its blobs. Its `disk_lock`, the *disk lock*, is held to create, move
//! or remove files.
//!
//! Invariants:
//!
//! - Bytes leave through a [`BlobReader`] or [`Blob::read_piece`] only after `verify` has checked
//!   them, and never from a blob that is known to be poisoned.
//! - A record enters the journal only after its piece has been written to the data file. The piece
//!   need not have been synced. A piece becomes readable once it is written, or once it is in the
//!   write buffer.
//! - A blob is under `blobs/` only if it is complete, and has matched its digest if it has one.
//! - A blob is not evicted while a caller holds an `Arc` of it.
//!
//! Callers verify signatures, handle the network, and authorize clients.

mod blob;
mod buffers;
mod checks;
mod closing;
mod context;
mod digest;
mod directory;
mod disk_latency;
mod error;
mod evict;
mod foreign;
mod guarantees;
mod health;
mod held_files;
mod journal;
mod listing;
mod memory;
mod midstate_slots;
mod midstates;
mod partial;
mod pins;
mod publish;
mod read;
mod recover;
mod reservation;
mod runtime_blobs;
mod saved;
mod scrub;
mod space;
mod state;
mod stream_only;
#[cfg(test)]
mod tests;
pub mod verify;
mod write;
mod write_buffer;
mod writeback;

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use darter_common::clock;
use darter_tracker::{Bitmap, Geometry, TaskId};
use tokio::sync::broadcast;
use tokio_util::task::TaskTracker;

pub use self::blob::{Blob, BlobGeneration};
pub use self::buffers::{Buffer, BufferPool};
pub use self::error::StoreError;
pub use self::evict::{DiskSpace, RELAY_ALLOWANCE_BYTES};
pub use self::foreign::DirectoryContents;
pub use self::guarantees::SignedPieceStatement;
pub use self::health::CacheHealth;
pub use self::midstates::PieceMidstates;
pub use self::read::BlobReader;
pub use self::runtime_blobs::RuntimeBlob;
pub use self::saved::SavedFile;
pub use self::state::{BlobProgress, BlobStatus};
pub use self::stream_only::TruncatedReadPosition;
pub use self::verify::HashedBytes;

use self::directory::{CacheArea, CacheDirectory};
pub use self::directory::{FileLocation, directory_problem};
use self::evict::{CacheLimits, EvictionCandidate};
use self::memory::PieceCache;
use self::state::BlobState;
use self::write_buffer::BufferUsage;
use blob::in_use;
use context::StoreContext;
pub use context::{Store, StoreSettings};
use darter_common::lock::lock;
use darter_metrics::Metrics;

/// How many removals a subscriber of `Store::subscribe_to_removals` may lag behind. This is more
/// than one [`Store::sweep`] evicts from a typical cache. A subscriber that lags further gets an
/// error.
const REMOVAL_BACKLOG: usize = 1024;

/// The agent's value for `StoreSettings::piece_cache_bytes`: the capacity of the cache of recently
/// received pieces (see `memory`), which is separate from the write buffer. That cache also limits
/// its number of pieces, so it reaches this size only with large pieces.
pub const RECENT_PIECE_CACHE_BYTES: u64 = 32 * 1024 * 1024;

/// `Store::find` checks that a cached blob's files still exist only if the blob has been idle for
/// longer than this.
const EXISTENCE_CHECK_IDLE_TIME: Duration = Duration::from_secs(1);

/// The result of removing a blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Removal {
    /// The blob was removed, and [`Store::subscribe_to_removals`] reports it.
    Done,
    /// A pull, an upload or a client is using it. Nothing was changed.
    InUse,
    /// The cache does not have it. A container runtime or a held file may still have it.
    NotStored,
}

impl Store {
    /// Opens the cache and recovers its contents. Blocking: it reads every blob's journal, and
    /// verifies the pieces of partial blobs for at most 2 s.
    ///
    /// An unreadable or unwritable disk is not an error. Nothing is cached until the disk recovers.
    ///
    /// # Errors
    /// Fails if the directory is in use by another process, belongs to another user, is writable by
    /// other users, is a symbolic link, or has other programs' files and no cache.
    pub fn open(settings: StoreSettings, metrics: Arc<Metrics>) -> Result<Arc<Self>, StoreError> {
        let store = Arc::new_cyclic(|store| {
            let context = StoreContext {
                store: store.clone(),
                directory: CacheDirectory::new(&settings.dir, settings.runtime_blob_dir.as_deref()),
                metrics,
                piece_cache: PieceCache::new(settings.piece_cache_bytes),
                buffers: Arc::default(),
                blocking_read_permits: tokio::sync::Semaphore::new(read::BLOCKING_READS_MAX),
                write_buffer_usage: BufferUsage::default(),
                disk_latency: disk_latency::DiskLatency::default(),
                is_stream_only_disabled: AtomicBool::new(false),
                last_piece_received_at: Mutex::new(clock::now()),
                writeback_job_count: AtomicUsize::new(0),
                open_runtime_file_count: AtomicUsize::new(0),
                released_reservation_bytes: AtomicU64::new(0),
                deleted_open_file_space: closing::DeletedOpenFileSpace::default(),
                slow_disk_dropped_blob_count: AtomicU64::default(),
                redundancy_rule: OnceLock::new(),
                write_and_sync_lock: tokio::sync::Mutex::default(),
                jobs: TaskTracker::new(),
                stopping: AtomicBool::new(false),
                closing_since: OnceLock::new(),
                disk_lock: Mutex::new(()),
                settings,
            };
            Self {
                context: Arc::new(context),
                index: Mutex::default(),
                opened_for_write: Mutex::default(),
                last_existence_checked_task: Mutex::default(),
                corrupt_runtime_files: Mutex::default(),
                runtime_blob_import_requests: broadcast::Sender::new(
                    runtime_blobs::IMPORT_BACKLOG_MAX,
                ),
                removal_sender: broadcast::Sender::new(REMOVAL_BACKLOG),
                addition_sender: broadcast::Sender::new(REMOVAL_BACKLOG),
                unwritable_reason: Mutex::default(),
                free_bytes_after_sweep: AtomicU64::new(u64::MAX),
                used_bytes_upper_bound: AtomicU64::new(u64::MAX),
                disk_pressure_logged: AtomicBool::new(false),
                pins_by_owner: Mutex::default(),
                pinned: Mutex::default(),
            }
        });
        // The first call of `reopen_and_test_disk` opens the directory and recovers the blobs.
        let opened = {
            let _disk = lock(&store.context.disk_lock);
            store.reopen_and_test_disk()
        };
        match opened {
            Err(error) if error.is_disk_at_fault() => store.set_unwritable_reason(Some(&error)),
            opened => opened?,
        }
        Ok(store)
    }

    /// Returns the complete or partial blob of a task, and marks it as used. Returns `None` if the
    /// store finds that its files were deleted. It does not check that for a blob that was used
    /// just before.
    #[must_use]
    pub fn find(&self, task: &TaskId) -> Option<Arc<Blob>> {
        let blob = lock(&self.index).get(task).map(Arc::clone)?;
        // An external blob is always checked, because a container runtime may delete its files at
        // any time.
        let may_be_gone = blob.is_in_runtime_or_held_file()
            || blob.with_state(|state| state.idle_time(clock::now())) > EXISTENCE_CHECK_IDLE_TIME;
        if may_be_gone && !blob.exists_on_disk() {
            return None;
        }
        self.mark_used(&blob);
        Some(blob)
    }

    /// Removes a blob and its files, even if it is in use. Readers get [`StoreError::Gone`], or
    /// [`StoreError::Poisoned`] if it was poisoned. [`Self::subscribe_to_removals`] does not report
    /// this removal.
    pub fn discard(&self, task: &TaskId) {
        let _disk = lock(&self.context.disk_lock);
        let blob = lock(&self.index).remove(task);
        if let Some(blob) = blob {
            self.delete_blob_files(&blob);
        }
    }

    /// Like [`Self::discard`], but [`Self::subscribe_to_removals`] reports the removal. Use this
    /// for a blob that peers may know of.
    pub fn discard_and_notify_subscribers(&self, task: &TaskId) {
        self.discard(task);
        // Having no subscriber is not an error.
        let _ = self.removal_sender.send(*task);
    }

    /// Evicts one blob on request, unless it is in use. A pin does not prevent this.
    pub fn remove_unless_in_use(&self, task: &TaskId) -> Removal {
        let _disk = lock(&self.context.disk_lock);
        let mut removal = Removal::NotStored;
        // The check runs inside `evict`, under the index's lock, so the blob cannot come into use
        // in between.
        let choose = |candidates: Vec<EvictionCandidate>| {
            let Some(candidate) = candidates.iter().find(|candidate| candidate.task == *task)
            else {
                return Vec::new();
            };
            if candidate.in_use {
                removal = Removal::InUse;
                return Vec::new();
            }
            removal = Removal::Done;
            vec![*task]
        };
        self.evict(choose, clock::now());
        removal
    }

    /// Returns the limit on the size of the cache, in bytes.
    #[must_use]
    pub fn max_bytes(&self) -> u64 {
        let (limits, _) = self.limits_and_free_bytes();
        limits.max_bytes
    }

    /// Returns the cache directory.
    #[must_use]
    pub fn path(&self) -> &std::path::Path {
        &self.context.settings.dir
    }

    /// Returns whether readers wait until the whole blob has matched its digest.
    #[must_use]
    pub fn verifies_before_stream(&self) -> bool {
        self.context.settings.verify_before_stream
    }

    /// Returns the task, the geometry and the stored pieces of every blob that has a piece.
    #[must_use]
    pub fn tasks(&self) -> Vec<(TaskId, Geometry, Bitmap)> {
        let index = lock(&self.index);
        let tasks = index
            .values()
            .map(|blob| (*blob.task(), *blob.geometry(), blob.stored_pieces()));
        tasks.filter(|(_, _, stored)| !stored.is_empty()).collect()
    }

    /// Returns the `count` blobs that were used last, newest first, and then leaves out those of
    /// them that have no piece.
    #[must_use]
    pub fn recent_tasks(&self, count: usize) -> Vec<(TaskId, Geometry)> {
        let index = lock(&self.index);
        let now = clock::now();
        let idle_time = |blob: &&Arc<Blob>| blob.with_state(|state| state.idle_time(now));
        let recent = least_by_key(index.values(), count, idle_time).into_iter();
        recent
            .filter(|blob| !blob.stored_pieces().is_empty())
            .map(|blob| (*blob.task(), *blob.geometry()))
            .collect()
    }

    /// Returns a blob's geometry and stored pieces without marking it as used.
    #[must_use]
    pub fn peek(&self, task: &TaskId) -> Option<(Geometry, Bitmap)> {
        lock(&self.index)
            .get(task)
            .map(|blob| (*blob.geometry(), blob.stored_pieces()))
    }

    /// Returns whether a blob is complete and verified, without marking it as used.
    #[must_use]
    pub fn is_complete(&self, task: &TaskId) -> bool {
        let index = lock(&self.index);
        let blob = index.get(task);
        blob.is_some_and(|blob| blob.status() == BlobStatus::Complete)
    }

    /// Subscribes to the tasks whose blobs leave the store: they are evicted, passed to
    /// [`Self::discard_and_notify_subscribers`] or dropped from the write buffer, or another
    /// program has deleted their files.
    #[must_use]
    pub fn subscribe_to_removals(&self) -> broadcast::Receiver<TaskId> {
        self.removal_sender.subscribe()
    }

    /// Returns the IDs of all blobs, and a subscription to those that are added from now on.
    #[must_use]
    pub fn task_ids_and_additions(&self) -> (Vec<TaskId>, broadcast::Receiver<TaskId>) {
        let additions = self.addition_sender.subscribe();
        (lock(&self.index).keys().copied().collect(), additions)
    }

    /// Returns the pool of buffers for arriving pieces.
    #[must_use]
    pub fn buffers(&self) -> &Arc<BufferPool> {
        &self.context.buffers
    }

    /// Evicts the unpinned blobs that have been idle for longer than the setting `cache.idle`, and
    /// further blobs if the cache exceeds its limits. Call this every few seconds.
    pub async fn sweep(self: &Arc<Self>) {
        let store = Arc::clone(self);
        // This fails only when tokio is shutting down.
        drop(
            self.context
                .jobs
                .spawn_blocking(move || store.sweep_at(clock::now()))
                .await,
        );
    }

    /// Runs [`Self::sweep`] as of `now`. Blocking.
    pub fn sweep_at(&self, now: Instant) {
        self.context.piece_cache.sweep(now);
        self.context.buffers.free_idle_buffers();
        // Partial blobs that are not in use give back the space that they have reserved for missing
        // pieces.
        self.trim_unused_reservations();
        let _disk = lock(&self.context.disk_lock);
        let disk_status = self.check_disk_is_writable();
        self.remove_blobs_with_deleted_files();
        if matches!(disk_status, Err(StoreError::Unwritable { .. })) {
            // Nothing is evicted, because an unwritable disk would not let the files be removed.
            return;
        }
        self.log_disk_pressure();
        self.persist_last_use();
        let (limits, free_bytes) = self.limits_and_free_bytes();
        self.evict(
            |candidates| evict::select_for_sweep(candidates, &limits, free_bytes),
            now,
        );
        let (_, free_bytes) = self.limits_and_free_bytes();
        self.free_bytes_after_sweep
            .store(free_bytes, Ordering::Relaxed);
    }

    /// Sweeps if other programs have filled the disk until less is free than the setting
    /// `cache.min_free` demands. A call that does not sweep costs one system call, so call this far
    /// more often than [`Self::sweep`].
    pub async fn sweep_if_disk_fills(self: &Arc<Self>) {
        let store = Arc::clone(self);
        let check = move || {
            let (limits, free_bytes) = store.limits_and_free_bytes();
            // The free space must also have shrunk by 1% since the last sweep. Otherwise a disk
            // that stays too full would be swept whenever a log file grows.
            let free_after_sweep = store.free_bytes_after_sweep.load(Ordering::Relaxed);
            let one_percent_less = free_after_sweep - free_after_sweep / 100;
            if free_bytes < limits.min_free_bytes.min(one_percent_less) {
                store.sweep_at(clock::now());
            }
        };
        // This fails only when tokio is shutting down.
        drop(self.context.run_blocking(check).await);
    }

    /// Stops the background jobs and waits for them. Buffered pieces are written, but a blob is
    /// synced and published only if `writeback` gets to it within `PUBLISH_AFTER_CLOSE_MAX` of this
    /// call. Blobs that are in use stay usable, but their whole-blob hash no longer advances.
    pub async fn close(&self) {
        self.context.closing_since.get_or_init(Instant::now);
        self.context.stopping.store(true, Ordering::Relaxed);
        self.context.jobs.close();
        self.context.jobs.wait().await;
    }

    /// Closes the store and unlocks its directory for another agent. Whoever still uses a blob then
    /// finds it removed, and no file changes any more.
    pub async fn close_and_unlock(&self) {
        self.close().await;
        for blob in std::mem::take(&mut *lock(&self.index)).values() {
            blob.update_state(BlobState::mark_gone);
        }
        self.context.jobs.wait().await;
        let _disk = lock(&self.context.disk_lock);
        self.context.directory.close();
    }

    /// Returns the limits and the free bytes for the current disk, which may have been mounted or
    /// resized since startup. If the size of the disk cannot be read, the disk counts as unlimited
    /// and empty.
    fn limits_and_free_bytes(&self) -> (CacheLimits, u64) {
        let (total_bytes, free_bytes) = self
            .context
            .directory
            .disk_total_and_free_bytes()
            .unwrap_or((u64::MAX, u64::MAX));
        // Blobs in the write buffer have released their reservations, so the file system counts
        // this space as free. They need it again when they are written.
        let released_bytes = self
            .context
            .released_reservation_bytes
            .load(Ordering::Relaxed);
        let limits = self.context.settings.limits(total_bytes);
        (limits, free_bytes.saturating_sub(released_bytes))
    }

    /// Evicts the blobs that `choose` returns. The caller holds the disk lock.
    fn evict(&self, choose: impl FnOnce(Vec<EvictionCandidate>) -> Vec<TaskId>, now: Instant) {
        let evicted: Vec<Arc<Blob>> = {
            // While the index is locked, no caller can begin to use a blob that is unused now.
            let mut index = lock(&self.index);
            let pinned = lock(&self.pinned);
            let candidates = index.iter().filter_map(|(task, blob)| {
                blob.with_state(|state| {
                    let is_in_cache = state.area != CacheArea::External;
                    // External blobs take no space and are normally not evicted. But for an
                    // untrusted upstream, a task's id names that upstream besides the digest
                    // (`TaskId::claimed`), so a client can add any number of tasks for one of the
                    // runtime's files. Such tasks must expire, or their number would have no bound.
                    // The blobs of held files (those with a `held_file_offset`) do not expire.
                    let is_evictable = is_in_cache
                        || (blob.has_id_other_than_content_digest()
                            && state.held_file_offset.is_none());
                    if !is_evictable {
                        return None;
                    }
                    // A blob is *provisional* until an upstream or a member has confirmed its
                    // length. It takes no space until then. A sweep evicts a provisional or
                    // poisoned blob as soon as it is not in use.
                    let is_worthless =
                        state.status() == BlobStatus::Poisoned || state.provisional_since.is_some();
                    let bytes = if is_in_cache && !is_worthless {
                        state.reservation.bytes()
                    } else {
                        0
                    };
                    Some(EvictionCandidate {
                        task: *task,
                        bytes,
                        idle_time: state.idle_time(now),
                        in_use: in_use(blob),
                        pinned: pinned.contains(task),
                        is_worthless,
                    })
                })
            });
            let mut candidate_list = Vec::with_capacity(index.len());
            candidate_list.extend(candidates);
            // The sum is exact now, and `record_cache_growth` keeps it an upper bound. While that
            // bound is within the cache's limits, a new blob needs no scan of the index.
            self.used_bytes_upper_bound
                .store(evict::sum_of_bytes(&candidate_list), Ordering::Relaxed);
            let chosen = choose(candidate_list);
            chosen
                .iter()
                .filter_map(|task| index.remove(task))
                .collect()
        };
        for blob in evicted {
            self.delete_blob_files(&blob);
            self.context.metrics.evictions.inc();
            // Having no subscriber is not an error.
            let _ = self.removal_sender.send(*blob.task());
            tracing::debug!(task = %blob.task(), "evicted");
        }
    }

    /// Removes the files of a blob that has left the index. The caller holds the disk lock.
    fn delete_blob_files(&self, blob: &Blob) {
        let area = blob.with_state(|state| state.area);
        // A `writeback` job may still have the files of an unpublished blob open. Their space
        // becomes free only when that job closes them.
        if area == CacheArea::Partial
            && let Some(files) = blob.files_if_open()
        {
            files.count_space_until_closed(&self.context.deleted_open_file_space);
        }
        blob.update_state(BlobState::mark_gone);
        blob.context.piece_cache.remove_blob(blob.id);
        // This digest is the task's id, which need not be the digest of the content.
        if let Err(error) = self.context.directory.remove(area, blob.task().digest()) {
            tracing::warn!(task = %blob.task(), %error, "a file of the cache could not be removed");
        }
    }

    /// Sets the modification time of the journal of each blob that was used since the last call, so
    /// that the rough order of last uses survives a restart. The caller holds the disk lock.
    fn persist_last_use(&self) {
        let used: Vec<_> = {
            let index = lock(&self.index);
            let used = index
                .values()
                .filter(|blob| blob.with_state(BlobState::take_recent_use_flag));
            used.map(|blob| (*blob.task(), blob.with_state(|state| state.area)))
                .collect()
        };
        for (task, area) in used {
            let result = self
                .context
                .directory
                .open_data_and_journal(area, task.digest())
                .and_then(|(_, journal)| journal.set_modified(SystemTime::now()));
            if let Err(error) = result {
                tracing::debug!(%task, %error, "the use of a blob could not be recorded");
            }
        }
    }

    /// Records a use of the blob, which postpones its eviction, and resumes hashing it.
    fn mark_used(&self, blob: &Arc<Blob>) {
        blob.with_state(BlobState::touch);
        // A recovered partial blob may be complete, or may have a prefix that is not hashed yet.
        digest::resume_hashing(blob);
    }

    /// Returns whether any blob is being written.
    pub fn is_any_blob_receiving_pieces(&self) -> bool {
        !self.map_blobs_receiving_pieces(|_| Some(())).is_empty()
    }

    /// Applies `map` to the blobs that are being written, and collects its results. It looks only
    /// at the set `opened_for_write`, and removes the finished and the unused blobs from that set.
    fn map_blobs_receiving_pieces<T>(&self, map: impl Fn(&Blob) -> Option<T>) -> Vec<T> {
        let index = lock(&self.index);
        let mut mapped = Vec::new();
        lock(&self.opened_for_write).retain(|task| {
            let blob = index
                .get(task)
                .filter(|blob| in_use(blob) && blob.status() == BlobStatus::Incomplete);
            mapped.extend(blob.and_then(|blob| map(blob)));
            blob.is_some()
        });
        mapped
    }

    /// Returns whether the index still has this very `blob` for its task. It may have been removed
    /// or replaced.
    fn is_indexed(&self, blob: &Blob) -> bool {
        lock(&self.index)
            .get(blob.task())
            .is_some_and(|known| std::ptr::eq(Arc::as_ptr(known), blob))
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.context.stopping.store(true, Ordering::Relaxed);
    }
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store")
            .field("settings", &self.context.settings)
            .finish_non_exhaustive()
    }
}

/// Returns the `count` items with the smallest keys, in order, without sorting the others.
fn least_by_key<T, K: Ord>(
    items: impl Iterator<Item = T>,
    count: usize,
    key: impl Fn(&T) -> K,
) -> Vec<T> {
    let mut keyed: Vec<(K, T)> = items.map(|item| (key(&item), item)).collect();
    if count < keyed.len() {
        keyed.select_nth_unstable_by(count, |(a, _), (b, _)| a.cmp(b));
        keyed.truncate(count);
    }
    keyed.sort_by(|(a, _), (b, _)| a.cmp(b));
    keyed.into_iter().map(|(_, item)| item).collect()
}
