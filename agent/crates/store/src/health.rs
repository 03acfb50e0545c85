//! Monitors the disk under the cache. The store uses the disk as long as it works, and checks it in
//! each periodic clean-up (`Store::sweep`).
//!
//! Users empty cache directories, and disks fill up or become read-only, both before and after
//! startup. None of this stops the agent. While the disk is unusable, nothing is cached, and
//! requests are forwarded to the upstream.

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use darter_common::lock::lock;
use darter_common::readable::ByteSize;

use darter_tracker::TaskId;

use super::blob::{Blob, in_use};
use super::error::StoreError;
use super::evict::CacheLimits;
use super::state::BlobState;
use super::{recover, runtime_blobs};
use crate::context::Store;

/// How many blobs one *sweep*, the store's periodic clean-up, checks for deleted files. A blob is
/// also checked when it is used.
const CHECKED_PER_SWEEP: usize = 2048;

/// The health of the cache, for monitoring.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CacheHealth {
    /// The reason why the cache retains no new blobs, and the remedy: the disk is unwritable,
    /// hangs, or is filled by other data. `None` if the cache is healthy.
    pub fault: Option<String>,
    /// The space that all blobs take together.
    pub used_bytes: u64,
    /// The limit on `used_bytes`.
    pub max_bytes: u64,
    /// The free bytes on the file system, if it reports them.
    pub free_bytes: Option<u64>,
    /// The number of blobs that were not stored because the disk was too slow.
    pub slow_disk_dropped_blob_count: u64,
}

impl Store {
    /// Returns the current health. Faults are detected on writes and by each [sweep](Self::sweep).
    #[must_use]
    pub fn health(&self) -> CacheHealth {
        let mut used_bytes = 0;
        let mut evictable_bytes = 0;
        {
            let index = lock(&self.index);
            let pinned = lock(&self.pinned);
            for (task, blob) in &*index {
                let bytes = blob.allocated_bytes();
                used_bytes += bytes;
                if !pinned.contains(task) {
                    evictable_bytes += bytes;
                }
            }
        }
        let total_and_free = self.context.directory.disk_total_and_free_bytes().ok();
        let free_bytes = total_and_free.map(|(_, free)| free);
        let CacheLimits {
            max_bytes,
            min_free_bytes,
            ..
        } = self
            .context
            .settings
            .limits(total_and_free.map_or(0, |(total, _)| total));
        // Disk pressure means that even a cache with only its pinned blobs would leave no more than
        // `min_free_bytes` free.
        let free_under_pressure =
            free_bytes.filter(|free| free.saturating_add(evictable_bytes) <= min_free_bytes);
        // Disk pressure is normal on a Kubernetes node, because the kubelet may allow less free
        // space than `cache.min_free` asks for. It is not a fault if the runtime keeps its layers
        // after unpacking them, because the agent can then serve images from the runtime's store.
        let free_under_pressure = free_under_pressure.filter(|_| !self.runtime_keeps_layers());
        let pressure_fault = free_under_pressure.map(|free| {
            let path = self.context.directory.path().display();
            format!(
                "images are evicted right after their pull, and nothing new is kept or held: {} \
                 are free on the disk of {path}, and cache.min_free reserves {} for other \
                 programs: free some space there, or lower cache.min_free",
                ByteSize(free),
                ByteSize(min_free_bytes)
            )
        });
        let hang_fault = self
            .context
            .disk_latency
            .hangs()
            .then(|| describe_fault(&self.context.hang_error()));
        let fault = lock(&self.unwritable_reason)
            .clone()
            .or(hang_fault)
            .or(pressure_fault);
        CacheHealth {
            fault,
            used_bytes,
            max_bytes,
            free_bytes,
            slow_disk_dropped_blob_count: self
                .context
                .slow_disk_dropped_blob_count
                .load(Ordering::Relaxed),
        }
    }

    /// Opens the directory and recovers its contents. Blocking.
    fn open_disk(&self) -> Result<(), StoreError> {
        if self.context.stopping.load(Ordering::Relaxed) {
            return Err(StoreError::Stopped);
        }
        let directory = &self.context.directory;
        directory.open()?;
        // If the recovery fails, the directory is closed, so that the next attempt opens and
        // recovers it again.
        let mut found = recover::recover(&self.context).inspect_err(|_| directory.close())?;
        runtime_blobs::recover(&self.context, &mut found);
        tracing::info!(blobs = found.len(), dir = %directory.path().display(), "the cache is open");
        let mut index = lock(&self.index);
        for (task, blob) in found {
            self.record_cache_growth(blob.geometry().length());
            // If the directory was replaced, the index (the table of all blobs) may still have a
            // blob of this task from the previous directory. That blob stays in the index, because
            // it may be in use.
            index.entry(task).or_insert(blob);
        }
        Ok(())
    }

    /// Reopens the directory if it was removed, replaced or fixed, and checks that it is writable.
    /// Blocking. The caller holds the *disk lock*, which guards the creation, moving and removal of
    /// the cache's files.
    pub(super) fn reopen_and_test_disk(&self) -> Result<(), StoreError> {
        if !self.context.directory.is_open_at_path() {
            self.open_disk()?;
        }
        self.context.directory.ensure_writable()
    }

    /// Calls `reopen_and_test_disk`, and records and logs any change in whether the disk is
    /// writable. Blocking. The caller holds the disk lock.
    pub(super) fn check_disk_is_writable(&self) -> Result<(), StoreError> {
        let result = self.reopen_and_test_disk();
        self.set_unwritable_reason(result.as_ref().err());
        result
    }

    /// Logs once when other data fills the disk, and once when there is space again. A disk that
    /// hangs is logged like a full one.
    pub(super) fn log_disk_pressure(&self) {
        if lock(&self.unwritable_reason).is_some() {
            return;
        }
        let pressure = self.health().fault;
        let has_pressure = pressure.is_some();
        let had_pressure = self
            .disk_pressure_logged
            .swap(has_pressure, Ordering::Relaxed);
        if had_pressure == has_pressure {
            return;
        }
        match pressure {
            Some(reason) => tracing::warn!("{reason}"),
            None => tracing::info!("the cache has space again"),
        }
    }

    /// Sets the reason why the cache is unwritable, or clears it for `None`. Logs only changes.
    pub(super) fn set_unwritable_reason(&self, error: Option<&StoreError>) {
        let new_fault = error.map(describe_fault);
        let mut fault = lock(&self.unwritable_reason);
        if *fault == new_fault {
            return;
        }
        match &new_fault {
            Some(fault) => tracing::warn!("{fault}"),
            None => tracing::info!("the cache can be written again"),
        }
        *fault = new_fault;
    }

    /// Removes blobs whose files another program has deleted. Each call checks the next
    /// [`CHECKED_PER_SWEEP`] blobs. It goes on to further blobs as long as more than half of that
    /// number are missing, so an emptied directory is noticed in one sweep. The caller holds the
    /// disk lock.
    pub(super) fn remove_blobs_with_deleted_files(&self) {
        let mut checked_up_to = lock(&self.last_existence_checked_task);
        loop {
            let unused: Vec<Arc<Blob>> = {
                let index = lock(&self.index);
                let start = checked_up_to.map_or(Bound::Unbounded, Bound::Excluded);
                let after_last_checked = index.range((start, Bound::Unbounded));
                let wrapped_around = checked_up_to.iter().flat_map(|last| index.range(..=last));
                let blobs = after_last_checked
                    .chain(wrapped_around)
                    .map(|(_, blob)| blob);
                // A blob in use is skipped, because its open files work even after their deletion.
                let unused = blobs.filter(|blob| !in_use(blob));
                unused.take(CHECKED_PER_SWEEP).map(Arc::clone).collect()
            };
            *checked_up_to = unused.last().map(|blob| *blob.task());
            if self.remove_missing_among(unused) <= CHECKED_PER_SWEEP / 2 {
                return;
            }
        }
    }

    /// Removes each of `blobs` whose files were deleted, and returns how many it has removed.
    fn remove_missing_among(&self, blobs: Vec<Arc<Blob>>) -> usize {
        let mut missing = blobs;
        missing.retain(|blob| !blob.exists_on_disk());
        // A container runtime is free to delete its own blobs, so only a blob whose bytes were in
        // the cache's own files causes a warning.
        let missing_from_cache = missing
            .iter()
            .filter(|blob| !blob.is_in_runtime_or_held_file())
            .count();
        if missing_from_cache > 0 {
            tracing::warn!(
                blobs = missing_from_cache,
                "the files of blobs were removed from the cache"
            );
        }
        for blob in &missing {
            self.remove_missing_or_damaged_blob(blob.task());
        }
        missing.len()
    }

    /// Removes a blob whose files are deleted or damaged, and notifies those who subscribe to
    /// removals. The caller holds the disk lock.
    pub(super) fn remove_missing_or_damaged_blob(&self, task: &TaskId) {
        let blob = lock(&self.index).remove(task);
        if let Some(blob) = blob {
            self.delete_blob_files(&blob);
            // Having no subscriber is not an error.
            let _ = self.removal_sender.send(*task);
        }
    }

    /// Removes a blob whose files are missing or damaged. If the index no longer has this very
    /// blob, the blob is only marked as gone, because the task's files may now be another blob's.
    /// Blocking. Takes the disk lock.
    pub(super) fn remove_invalid(&self, blob: &Blob) {
        let _disk_guard = lock(&self.context.disk_lock);
        if self.is_indexed(blob) {
            self.remove_missing_or_damaged_blob(blob.task())
        } else {
            blob.update_state(BlobState::mark_gone)
        }
    }
}

fn describe_fault(error: &StoreError) -> String {
    format!("nothing is cached, and requests pass through: {error}")
}
