//! The disk under the cache: taken when it can be, given up when it cannot, and looked at again every few seconds.
//!
//! People empty cache directories, and disks fill up or turn read-only, while the agent runs and before it starts. None of
//! that ends the agent: without a disk nothing is cached, and what clients ask for passes through.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use darter_common::lock::lock;
use darter_common::readable::Size;

use darter_tracker::TaskId;

use super::blob::Blob;
use super::error::StoreError;
use super::evict::Limits;
use super::state::State;
use super::{Store, borrowed, in_use, recover};

/// How the cache is, for those who watch it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Health {
    /// Why nothing can be written, and what helps; `None` if all is well.
    pub fault: Option<String>,
    /// Bytes that all blobs take together, partial ones counted whole.
    pub held_bytes: u64,
    /// Bytes that they may take.
    pub max_bytes: u64,
    /// Bytes that are free on the file system, if it says so.
    pub free_bytes: Option<u64>,
}

impl Store {
    /// How the cache is now. A fault is noticed when something is to be written, and with each [sweep](Self::sweep).
    #[must_use]
    pub fn health(&self) -> Health {
        let held_bytes = lock(&self.index)
            .values()
            .map(|blob| blob.allocated_bytes())
            .sum();
        let size = self.context.directory.size().ok();
        let free_bytes = size.map(|(_, free)| free);
        let Limits {
            max_bytes,
            min_free_bytes,
            ..
        } = self
            .context
            .settings
            .limits(size.map_or(0, |(total, _)| total));
        // What is held can make room.
        let crowded = free_bytes.filter(|free| free.saturating_add(held_bytes) <= min_free_bytes);
        let crowded = crowded.map(|free| {
            let path = self.context.directory.path().display();
            format!(
                "no image is kept longer than it is pulled: {} are free on the disk of {path}, and cache.min_free leaves {} to \
                 others: free some space there, or lower cache.min_free",
                Size(free),
                Size(min_free_bytes)
            )
        });
        let fault = lock(&self.fault).clone().or(crowded);
        Health {
            fault,
            held_bytes,
            max_bytes,
            free_bytes,
        }
    }

    /// Opens the directory and finds what is in it. Blocking.
    fn take_disk(&self) -> Result<(), StoreError> {
        let directory = &self.context.directory;
        directory.open()?;
        // What cannot be listed is tried again as a whole.
        let mut found = recover::recover(&self.context).inspect_err(|_| directory.close())?;
        borrowed::recover(&self.context, &mut found);
        tracing::info!(blobs = found.len(), dir = %directory.path().display(), "the cache is open");
        let mut index = lock(&self.index);
        for (task, blob) in found {
            // Who uses a blob of the directory that was here before goes on with that.
            index.entry(task).or_insert(blob);
        }
        Ok(())
    }

    /// Takes the directory again where it was removed, replaced or mended, and sees whether it can be written. Blocking; the disk is
    /// locked.
    pub(super) fn try_disk(&self) -> Result<(), StoreError> {
        if !self.context.directory.is_there() {
            self.take_disk()?;
        }
        self.context.directory.probe()
    }

    /// The same, and says so when that has changed.
    pub(super) fn look_after(&self) -> Result<(), StoreError> {
        let usable = self.try_disk();
        self.note(usable.as_ref().err());
        usable
    }

    /// Says once that others have filled the disk, and once that there is room again.
    pub(super) fn note_room(&self) {
        if lock(&self.fault).is_some() {
            return;
        }
        let crowded = self.health().fault;
        if self.is_crowded.swap(crowded.is_some(), Ordering::Relaxed) == crowded.is_some() {
            return;
        }
        match crowded {
            Some(reason) => tracing::warn!("{reason}"),
            None => tracing::info!("the cache has room again"),
        }
    }

    /// Says once what is wrong, and once that it is over.
    pub(super) fn note(&self, error: Option<&StoreError>) {
        let new =
            error.map(|error| format!("nothing is cached, and requests pass through: {error}"));
        let mut fault = lock(&self.fault);
        if *fault == new {
            return;
        }
        match &new {
            Some(fault) => tracing::warn!("{fault}"),
            None => tracing::info!("the cache can be written again"),
        }
        *fault = new;
    }

    /// Takes out the blobs whose files somebody removed. Those in use are left to their users, who may have the files open. The disk
    /// is locked.
    pub(super) fn forget_missing(&self) {
        let idle: Vec<Arc<Blob>> = {
            let index = lock(&self.index);
            index
                .values()
                .filter(|blob| !in_use(blob))
                .map(Arc::clone)
                .collect()
        };
        let missing: Vec<Arc<Blob>> = idle.into_iter().filter(|blob| !blob.is_there()).collect();
        // What a container runtime deletes is its own.
        let removed = missing.iter().filter(|blob| !blob.is_borrowed()).count();
        if removed > 0 {
            tracing::warn!(
                blobs = removed,
                "the files of blobs were removed from the cache"
            );
        }
        for blob in missing {
            self.take_out(blob.task());
        }
    }

    /// Forgets a blob whose files somebody removed, and tells of it. The disk is locked.
    pub(super) fn take_out(&self, task: &TaskId) {
        let blob = lock(&self.index).remove(task);
        if let Some(blob) = blob {
            self.erase(&blob);
            // Without a listener there is nobody to tell.
            let _ = self.removed.send(*task);
        }
    }

    /// Takes out a blob whose files are not what they should be. Blocking; the disk is not locked.
    pub(super) fn forget(&self, blob: &Blob) {
        let _disk = lock(&self.context.disk);
        if self.knows(blob) {
            self.take_out(blob.task())
        } else {
            blob.change(State::leave)
        }
    }
}
