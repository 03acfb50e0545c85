//! Finds and removes tasks by their digest, for operators.
//!
//! Some blobs are shared only among the clients of one upstream, or of one repository if the
//! upstream is an untrusted registry. The task ID of such a *per-upstream copy* contains the digest
//! and a hash of that upstream or repository.
//!
//! A blob can also be stored in parts, whose IDs are hashes that cannot be traced back to the
//! digest. So the node saves a list of the tasks that were read in parts (`split_tasks`).
//!
//! `TaskId::content` is the digest of a task's bytes. `TaskId::digest` is the task's ID itself,
//! which is written like a digest. The two are equal only for a blob that is named by its digest
//! alone.

use std::sync::Arc;

use darter_store::Removal;
use darter_tracker::{Bitmap, Geometry, TaskId};
use tokio::task::spawn_blocking;

use super::migration;
use super::parts::parts_of;
use super::pulls::Pulls;

/// At most this many of a task's parts are looked up in the cache. At 128 MiB each, they make up 1
/// TiB.
const SEARCHED_PARTS_MAX: u64 = 8192;

/// Returns whether `task` is a per-upstream copy of `original`, a task whose ID is just a blob's
/// digest.
#[must_use]
fn is_per_upstream_copy_of(task: &TaskId, original: &TaskId) -> bool {
    task != original && task.content() == Some(*original.digest())
}

/// Records in `split_tasks` that a task is read in parts, if its content has a known digest.
pub(super) fn record_parts(pulls: &Arc<Pulls>, task: TaskId, length: u64) {
    if task.content().is_none() || pulls.running.is_stopping() {
        return;
    }
    let split_tasks = pulls.reads.split_tasks();
    if !split_tasks.insert(task, length, pulls.built_in_limits()) {
        return;
    }
    let pulls_for_save = pulls.clone();
    pulls.running.spawn_awaited_on_stop(async move {
        drop(spawn_blocking(move || pulls_for_save.reads.split_tasks().save()).await);
    });
}

impl Pulls {
    /// Returns a task's length in bytes, as `split_tasks` has recorded it, if the cache has any of
    /// its parts.
    #[must_use]
    pub fn length_if_any_part_cached(&self, task: &TaskId) -> Option<u64> {
        let length = self.reads.split_tasks().length(task)?;
        (!self.stored_parts(*task).is_empty()).then_some(length)
    }

    /// Returns `original`, followed by its per-upstream copies. An operator who names `original`
    /// means all of them.
    #[must_use]
    pub fn task_and_per_upstream_copies(&self, original: TaskId) -> Vec<TaskId> {
        let stored = self
            .context
            .store
            .tasks()
            .into_iter()
            .map(|(task, ..)| task);
        let known = stored.chain(self.reads.split_tasks().tasks());
        let copies = known.filter(|task| is_per_upstream_copy_of(task, &original));
        std::iter::once(original).chain(copies).collect()
    }

    /// Removes [`Self::task_and_per_upstream_copies`] from the cache, each with its parts. It
    /// blocks on the disk.
    pub(crate) fn remove_task_and_copies(&self, original: TaskId) -> Vec<Removal> {
        let store = &self.context.store;
        let with_copies = self.task_and_per_upstream_copies(original);
        let parts = with_copies.iter().flat_map(|task| self.stored_parts(*task));
        let excerpts = with_copies.iter().map(migration::excerpt_of);
        let excerpts = excerpts.filter(|excerpt| store.peek(excerpt).is_some());
        let tasks = parts.chain(excerpts).chain(with_copies.iter().copied());
        let removals: Vec<_> = tasks
            .map(|task| store.remove_unless_in_use(&task))
            .collect();
        // For the latest files that were read in parts, the node remembers the length and the
        // number of downloaded bytes. If any task or part was in use and so was not
        // removed, the node keeps these numbers for all of `with_copies`.
        if !removals.contains(&Removal::InUse) {
            self.reads.forget_reads_in_parts(&with_copies);
        }
        removals
    }

    /// Returns the geometry and the stored pieces of each cached part of a task with this `length`.
    #[must_use]
    pub fn peek_parts(&self, task: TaskId, length: u64) -> Vec<(Geometry, Bitmap)> {
        let parts =
            parts_of(task, length, self.built_in_limits()).take(SEARCHED_PARTS_MAX as usize);
        parts
            .filter_map(|(part, _)| self.context.store.peek(&part))
            .collect()
    }

    fn stored_parts(&self, task: TaskId) -> Vec<TaskId> {
        let built_in_limits = self.built_in_limits();
        let length = self.reads.split_tasks().length(&task).unwrap_or(u64::MAX);
        // The search needs a limit, because the length may be unknown, and an upstream can claim
        // any length.
        let searched_length = length.min(SEARCHED_PARTS_MAX * built_in_limits.part_bytes);
        let parts = parts_of(task, searched_length, built_in_limits).map(|(part, _)| part);
        parts
            .filter(|part| self.context.store.peek(part).is_some())
            .collect()
    }
}
