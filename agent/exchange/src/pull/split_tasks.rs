//! The saved list of the tasks that this node has read in parts or short ranges.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use darter_common::lock::lock;
use darter_store::SavedFile;
use darter_tracker::TaskId;

/// Each line has a task and its length.
const FILE: SavedFile = SavedFile {
    name: "split",
    version: 1,
};

/// Limit on the listed tasks. The oldest is forgotten, and then found only by its name.
const SPLIT_TASKS_MAX: usize = 4096;

/// The tasks with a digest that this node has read in parts or short ranges, oldest first.
pub(super) struct SplitTasks {
    pub(super) tasks: Mutex<VecDeque<(TaskId, u64)>>,
    /// Locked while the file is written.
    directory: Mutex<PathBuf>,
}

impl SplitTasks {
    pub(super) fn open(directory: &Path) -> Self {
        let parse_line = |line: &str| {
            let (task, length) = line.split_once(' ')?;
            Some((task.parse().ok()?, length.parse().ok()?))
        };
        let parse = |_, body: &[u8]| str::from_utf8(body).ok()?.lines().map(parse_line).collect();
        Self {
            tasks: Mutex::new(FILE.read(directory, parse).unwrap_or_default()),
            directory: Mutex::new(directory.to_owned()),
        }
    }

    /// Returns whether the task is new.
    pub(super) fn insert(&self, task: TaskId, length: u64) -> bool {
        let mut tasks = lock(&self.tasks);
        if tasks.contains(&(task, length)) {
            return false;
        }
        if tasks.len() >= SPLIT_TASKS_MAX {
            tasks.pop_front();
        }
        tasks.push_back((task, length));
        true
    }

    /// Blocking.
    pub(super) fn save(&self) {
        let directory = lock(&self.directory);
        let line = |(task, length): &(TaskId, u64)| format!("{task} {length}\n");
        let lines: String = lock(&self.tasks).iter().map(line).collect();
        if let Err(error) = FILE.write(&directory, lines.as_bytes()) {
            tracing::warn!(%error, "after a restart, large files will not be found by digest");
        }
    }

    pub(super) fn length(&self, task: &TaskId) -> Option<u64> {
        let tasks = lock(&self.tasks);
        let lengths = tasks.iter().filter(|it| it.0 == *task).map(|it| it.1);
        lengths.max()
    }
}
