//! Serves a downloaded blob or file (a *download*) to peers from a file outside the cache, such as
//! one in a held folder. The cache reads from that file, and drops its own copy.

use std::path::Path;
use std::sync::Arc;

use darter_store::{FileLocation, StoreError};
use darter_tracker::TaskId;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::error::PullError;
use super::parts::{parts_of, whole_or_part_tasks};
use super::pulls::Pulls;
use super::request::BlobStream;

/// A downloaded blob or file, and the file outside the cache that has its bytes.
#[derive(Clone, Copy, Debug)]
pub struct HeldDownload<'a> {
    /// The download's task.
    pub task: TaskId,
    /// Its length in bytes.
    pub length: u64,
    /// The file outside the cache.
    pub path: &'a Path,
}

impl Pulls {
    /// If the cache has all of a download, returns the tasks under which it is stored. That is
    /// either the download's own task, or one task for each part of a large file.
    #[must_use]
    pub fn tasks_if_fully_cached(&self, task: TaskId, length: u64) -> Option<Vec<TaskId>> {
        if self.find_complete(&task).is_some() {
            return Some(vec![task]);
        }
        let mut parts = Vec::new();
        for (part, _) in parts_of(task, length, self.built_in_limits()) {
            self.find_complete(&part)?;
            parts.push(part);
        }
        Some(parts)
    }

    /// Reads a download that a member serves from a file, without contacting an upstream.
    pub fn read_held_by_peers(self: &Arc<Self>, task: TaskId, length: u64) -> BlobStream {
        let pulls = self.clone();
        let open = move |(task, length): (TaskId, u64)| {
            let pulls = pulls.clone();
            async move { pulls.open_from_peers(task, length, 0..length).await }
        };
        let tasks = whole_or_part_tasks(task, length, self.built_in_limits());
        stream::iter(tasks).then(open).try_flatten().boxed()
    }

    /// Returns whether all of a download is served from a file outside the cache.
    #[must_use]
    pub fn is_served_from_file(&self, task: TaskId, length: u64) -> bool {
        // `built_in_limits` has the length above which a file is split into parts, and the length
        // of a part.
        let tasks = whole_or_part_tasks(task, length, self.built_in_limits());
        tasks
            .iter()
            .all(|(task, _)| self.context.store.is_in_held_file(task))
    }

    /// Call this when the file has grown from `previously_written_bytes` to `written_bytes`. Drops
    /// the cache's copies of the tasks that the new bytes have completed, and serves those tasks
    /// from the file.
    ///
    /// # Errors
    /// Returns the error of the cache's disk.
    pub async fn replace_cached_copies_with_file(
        &self,
        file: HeldDownload<'_>,
        previously_written_bytes: u64,
        written_bytes: u64,
    ) -> Result<(), StoreError> {
        let part_bytes = self.built_in_limits().part_bytes;
        // Most calls complete neither a part nor the file.
        if written_bytes < file.length
            && previously_written_bytes / part_bytes == written_bytes / part_bytes
        {
            return Ok(());
        }
        for (task, length, location) in self.locations(file) {
            let task_end = location.offset + length;
            if (previously_written_bytes + 1..=written_bytes).contains(&task_end) {
                self.context
                    .store
                    .replace_with_held_file(task, location)
                    .await?;
            }
        }
        Ok(())
    }

    /// Starts to serve from the file each task of the download that the cache lacks. The caller
    /// must have verified the file. This node signs the pieces of those tasks, as it would if it
    /// had fetched them from the upstream.
    ///
    /// # Errors
    /// Returns an error if the file's disk or the cache's disk fails, or if a task's length allows
    /// no piece layout.
    pub async fn start_serving_from_file(&self, file: HeldDownload<'_>) -> Result<(), PullError> {
        for (task, length, location) in self.locations(file) {
            if self.context.store.is_in_held_file(&task) {
                continue;
            }
            let geometry = self.known_or_new_geometry(&task, length)?;
            let key = Arc::clone(&self.context.node_key);
            let sign = move |piece, digest| key.sign_piece(&task, &geometry, piece, digest);
            // Nothing is imported if the cache has all of the task, or has a partial copy that is
            // in use.
            let is_imported = self
                .context
                .store
                .import_held_file(task, geometry, location, sign)
                .await?;
            if is_imported {
                self.register_with_current_home(task).await;
            }
        }
        Ok(())
    }

    /// Stops serving a download from its file, because the file is damaged or is about to be
    /// renamed. This call blocks on the disk.
    pub fn stop_serving_from_file(&self, task: TaskId, length: u64) {
        let store = &self.context.store;
        let tasks = whole_or_part_tasks(task, length, self.built_in_limits());
        for (task, _) in tasks {
            if store.is_in_held_file(&task) {
                // This discards the task, and reports the removal so that peers learn of it.
                store.discard_and_notify_subscribers(&task);
            }
        }
    }

    /// Returns the tasks of a download, each with its length and its location in the file.
    fn locations(&self, file: HeldDownload<'_>) -> Vec<(TaskId, u64, FileLocation)> {
        let location = |(index, (task, length)): (usize, (TaskId, u64))| {
            let path = file.path.to_owned();
            let offset = index as u64 * self.built_in_limits().part_bytes;
            (task, length, FileLocation { path, offset })
        };
        let tasks = whole_or_part_tasks(file.task, file.length, self.built_in_limits());
        tasks.into_iter().enumerate().map(location).collect()
    }
}
