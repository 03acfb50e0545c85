//! What is kept of pulls that have ended, for people and for the tasks' status.

use std::collections::VecDeque;
use std::num::NonZeroUsize;
use std::sync::Mutex;

use darter_common::lock::lock;
use darter_tracker::TaskId;
use lru::LruCache;

use super::account::{Ended, Received};
use super::live::Live;

/// Pulls that are still accounted for after their end; of older ones nothing is told.
const RECEIVED_MAX: NonZeroUsize = NonZeroUsize::new(1024).unwrap();

/// Pulls whose end can be asked about: those of some images.
const ENDED_MAX: usize = 256;

/// Those of them that are shown as they looked at the end.
const SHOWN_MAX: usize = 4;

/// The pulls that have ended.
pub(super) struct Past {
    /// What they got from where.
    received: Mutex<LruCache<TaskId, Received>>,
    /// How they went, the last one last.
    ended: Mutex<VecDeque<Ended>>,
    /// How the last of them looked at the end, the last one last.
    shown: Mutex<VecDeque<Live>>,
}

impl Default for Past {
    fn default() -> Self {
        Self {
            received: Mutex::new(LruCache::new(RECEIVED_MAX)),
            ended: Mutex::default(),
            shown: Mutex::default(),
        }
    }
}

impl Past {
    /// Keeps how a pull went, and how it looked if that can be shown. One piece makes no map.
    pub(super) fn note(&self, ended: Ended, shown: Option<Live>) {
        push(&mut lock(&self.ended), ended, ENDED_MAX);
        if let Some(shown) = shown.filter(|shown| shown.pieces > 1) {
            push(&mut lock(&self.shown), shown, SHOWN_MAX);
        }
    }

    /// Keeps what the last pull of a task got from where.
    pub(super) fn account(&self, task: TaskId, received: Received) {
        lock(&self.received).put(task, received);
    }

    /// What the last pull of a task was called.
    pub(super) fn name(&self, task: &TaskId) -> Option<String> {
        let task = task.to_string();
        lock(&self.ended)
            .iter()
            .rev()
            .find(|ended| ended.task == task)
            .map(|ended| ended.name.clone())
    }

    pub(super) fn received(&self, task: &TaskId) -> Option<Received> {
        lock(&self.received).get(task).copied()
    }

    /// The last one first.
    pub(super) fn ended(&self) -> Vec<Ended> {
        lock(&self.ended).iter().rev().cloned().collect()
    }

    /// The last one first.
    pub(super) fn shown(&self) -> Vec<Live> {
        lock(&self.shown).iter().rev().cloned().collect()
    }
}

/// Adds to the end of a queue that holds up to `max`.
fn push<T>(queue: &mut VecDeque<T>, item: T, max: usize) {
    if queue.len() >= max {
        queue.pop_front();
    }
    queue.push_back(item);
}
