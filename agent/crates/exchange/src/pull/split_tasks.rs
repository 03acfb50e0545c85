//! The list of *split tasks*, which this node has read in parts. It is saved in the cache's
//! directory.
//!
//! The IDs of parts are hashes and do not reveal the original task, so the module `by_digest` needs
//! this list to find the bytes of a digest.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use darter_common::lock::lock;
use darter_common::sizes::BuiltInLimits;
use darter_store::SavedFile;
use darter_tracker::TaskId;

/// Each line has a task ID and the task's length in bytes.
const FILE: SavedFile = SavedFile {
    name: "split",
    version: 1,
};

/// The limit on the listed tasks. To make room, the oldest small task is forgotten, so that many
/// small tasks do not displace a large one. A task is *small* if it is at most two parts long. If
/// no task is small, the oldest of all is forgotten. The parts of a forgotten task can no longer be
/// found by its digest.
const SPLIT_TASKS_MAX: usize = 4096;

/// The split tasks, oldest first. The module `by_digest` adds only tasks whose content has a known
/// digest.
pub(super) struct SplitTasks {
    /// Each task with its length in bytes.
    tasks: Mutex<VecDeque<(TaskId, u64)>>,
    /// The directory of `FILE`. It is locked during a save, so that saves do not overlap.
    directory: Mutex<PathBuf>,
}

impl SplitTasks {
    pub(super) fn open(directory: &Path) -> Self {
        let parse_line = |line: &str| {
            let (task, length) = line.split_once(' ')?;
            Some((task.parse().ok()?, length.parse().ok()?))
        };
        let parse =
            |_version, body: &[u8]| str::from_utf8(body).ok()?.lines().map(parse_line).collect();
        Self {
            tasks: Mutex::new(FILE.read(directory, parse).unwrap_or_default()),
            directory: Mutex::new(directory.to_owned()),
        }
    }

    /// Adds a task, and returns `false` if it is already listed with this length.
    pub(super) fn insert(
        &self,
        task: TaskId,
        length: u64,
        built_in_limits: &BuiltInLimits,
    ) -> bool {
        let mut tasks = lock(&self.tasks);
        if tasks.contains(&(task, length)) {
            return false;
        }
        if tasks.len() >= SPLIT_TASKS_MAX {
            let oldest_small = tasks
                .iter()
                .position(|(_, length)| !built_in_limits.is_longer_than_two_parts(*length));
            tasks.remove(oldest_small.unwrap_or(0));
        }
        tasks.push_back((task, length));
        true
    }

    /// Writes the file. Blocking.
    pub(super) fn save(&self) {
        let directory = lock(&self.directory);
        let line = |(task, length): &(TaskId, u64)| format!("{task} {length}\n");
        let lines: String = lock(&self.tasks).iter().map(line).collect();
        if let Err(error) = FILE.write(&directory, lines.as_bytes()) {
            tracing::warn!(%error, "after a restart, large files will not be found by digest");
        }
    }

    pub(super) fn tasks(&self) -> Vec<TaskId> {
        lock(&self.tasks).iter().map(|(task, _)| *task).collect()
    }

    /// Returns the greatest length with which a task is listed. A task has an entry for each length
    /// that its requests have stated.
    pub(super) fn length(&self, task: &TaskId) -> Option<u64> {
        let tasks = lock(&self.tasks);
        let entries = tasks.iter().filter(|(listed, _)| listed == task);
        entries.map(|(_, length)| *length).max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_tasks_do_not_displace_a_large_one() {
        let list = SplitTasks::open(Path::new("/nonexistent"));
        let task = |number: usize| TaskId::file(blake3::hash(&number.to_le_bytes()).into());
        let large_length = 1 << 40;
        list.insert(task(0), large_length, &BuiltInLimits::DEFAULT);
        for number in 1..=SPLIT_TASKS_MAX {
            list.insert(task(number), 1, &BuiltInLimits::DEFAULT);
        }
        // Task 1, the oldest small one, has made room for the last task.
        let lengths = [0, 1, 2].map(|number| list.length(&task(number)));
        assert_eq!(lengths, [Some(large_length), None, Some(1)]);
    }
}
