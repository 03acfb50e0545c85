//! Monitors the disk under the cache. The disk is used while it works, and is checked every few
//! seconds.
//!
//! Users empty cache directories, and disks fill up or become read-only, both before and after
//! startup. None of this stops the agent. Without a disk, nothing is cached and requests pass
//! through.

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
    /// The reason why the cache keeps no new blobs, and the remedy: the disk is unwritable, hangs,
    /// or is filled by other data. `None` if the cache is healthy.
    pub fault: Option<String>,
    /// The total space of all blobs.
    pub used_bytes: u64,
    /// The limit on that size.
    pub max_bytes: u64,
    /// The free bytes on the file system, if it reports them.
    pub free_bytes: Option<u64>,
    /// The number of blobs that were not kept because the disk was too slow.
    pub slow_disk_drop_count: u64,
}

impl Store {
    /// Returns the current health. Faults are detected on writes and by each [sweep](Self::sweep).
    #[must_use]
    pub fn health(&self) -> CacheHealth {
        let used_bytes = lock(&self.index)
            .values()
            .map(|blob| blob.allocated_bytes())
            .sum();
        let size = self.context.directory.disk_total_and_free_bytes().ok();
        let free_bytes = size.map(|(_, free)| free);
        let CacheLimits {
            max_bytes,
            min_free_bytes,
            ..
        } = self
            .context
            .settings
            .limits(size.map_or(0, |(total, _)| total));
        // Disk pressure means that even an empty cache would leave no more than `min_free` bytes
        // free.
        let pressure = free_bytes.filter(|free| free.saturating_add(used_bytes) <= min_free_bytes);
        // Disk pressure is not a fault if the runtime keeps its layers after unpacking them. A
        // kubelet lets a node run with less free space than `min_free` may ask for, so such a node
        // is normal. The agent can still serve the images from the runtime's store.
        let pressure = pressure.filter(|_| !self.runtime_keeps_layers()).map(|free| {
            let path = self.context.directory.path().display();
            format!(
                "no image is kept longer than it is pulled: {} are free on the disk of {path}, and \
                 cache.min_free leaves {} to others: free some space there, or lower \
                 cache.min_free",
                ByteSize(free),
                ByteSize(min_free_bytes)
            )
        });
        let hanging = self
            .context
            .disk_latency
            .hangs()
            .then(|| describe_fault(&self.context.hang_error()));
        let fault = lock(&self.unwritable_reason)
            .clone()
            .or(hanging)
            .or(pressure);
        CacheHealth {
            fault,
            used_bytes,
            max_bytes,
            free_bytes,
            slow_disk_drop_count: self.context.slow_disk_drop_count.load(Ordering::Relaxed),
        }
    }

    /// Opens the directory and recovers its contents. Blocking.
    fn open_disk(&self) -> Result<(), StoreError> {
        if self.context.stopping.load(Ordering::Relaxed) {
            return Err(StoreError::Stopped);
        }
        let directory = &self.context.directory;
        directory.open()?;
        // If the listing fails, the next attempt starts over.
        let mut found = recover::recover(&self.context).inspect_err(|_| directory.close())?;
        runtime_blobs::recover(&self.context, &mut found);
        tracing::info!(blobs = found.len(), dir = %directory.path().display(), "the cache is open");
        let mut index = lock(&self.index);
        for (task, blob) in found {
            self.record_growth(blob.geometry().length());
            // If the directory was replaced, the index may still have a blob of this task from the
            // previous directory. That blob stays in the index, because it may be in use.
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

    /// Checks the disk and logs any change in its state.
    pub(super) fn check_disk(&self) -> Result<(), StoreError> {
        let result = self.reopen_and_test_disk();
        self.set_fault(result.as_ref().err());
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
    pub(super) fn set_fault(&self, error: Option<&StoreError>) {
        let new = error.map(describe_fault);
        let mut fault = lock(&self.unwritable_reason);
        if *fault == new {
            return;
        }
        match &new {
            Some(fault) => tracing::warn!("{fault}"),
            None => tracing::info!("the cache can be written again"),
        }
        *fault = new;
    }

    /// Removes blobs whose files were deleted externally. Each call checks the next
    /// [`CHECKED_PER_SWEEP`] blobs. It continues while most of those are missing, so an emptied
    /// directory is noticed in one sweep. The caller holds the disk lock.
    pub(super) fn remove_blobs_with_deleted_files(&self) {
        let mut checked_up_to = lock(&self.files_checked_up_to);
        loop {
            let unused: Vec<Arc<Blob>> = {
                let index = lock(&self.index);
                let start = checked_up_to.map_or(Bound::Unbounded, Bound::Excluded);
                let rest = index.range((start, Bound::Unbounded));
                let before = checked_up_to.iter().flat_map(|last| index.range(..=last));
                let blobs = rest.chain(before).map(|(_, blob)| blob);
                // A blob in use is skipped, because its open files work even after their deletion.
                let unused = blobs.filter(|blob| !in_use(blob));
                unused.take(CHECKED_PER_SWEEP).map(Arc::clone).collect()
            };
            *checked_up_to = unused.last().map(|blob| *blob.task());
            if self.remove_missing_of(unused) <= CHECKED_PER_SWEEP / 2 {
                return;
            }
        }
    }

    /// Removes those of the blobs whose files were deleted, and returns their number.
    fn remove_missing_of(&self, mut missing: Vec<Arc<Blob>>) -> usize {
        missing.retain(|blob| !blob.exists_on_disk());
        // A container runtime is free to delete its own blobs, so a missing external blob, whose
        // bytes were outside the cache, causes no warning.
        let removed = missing
            .iter()
            .filter(|blob| !blob.is_in_runtime_or_held_file())
            .count();
        if removed > 0 {
            tracing::warn!(
                blobs = removed,
                "the files of blobs were removed from the cache"
            );
        }
        for blob in &missing {
            self.remove_missing(blob.task());
        }
        missing.len()
    }

    /// Removes a blob whose files were deleted, and notifies listeners. The caller holds the disk
    /// lock.
    pub(super) fn remove_missing(&self, task: &TaskId) {
        let blob = lock(&self.index).remove(task);
        if let Some(blob) = blob {
            self.delete_blob_files(&blob);
            // Having no listener is not an error.
            let _ = self.removal_sender.send(*task);
        }
    }

    /// Removes a blob whose files are missing or damaged. Blocking. Takes the disk lock.
    pub(super) fn remove_invalid(&self, blob: &Blob) {
        let _disk = lock(&self.context.disk_lock);
        if self.is_indexed(blob) {
            self.remove_missing(blob.task())
        } else {
            blob.update_state(BlobState::mark_gone)
        }
    }
}

fn describe_fault(error: &StoreError) -> String {
    format!("nothing is cached, and requests pass through: {error}")
}
