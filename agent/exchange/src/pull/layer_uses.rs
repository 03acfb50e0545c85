//! Whether only container runtimes have read a layer.

use std::num::NonZeroUsize;
use std::sync::Mutex;

use darter_common::habits::Habit;
use darter_common::lock::lock;
use darter_tracker::TaskId;
use lru::LruCache;

use super::request::ClientIdentity;

/// Blobs whose uses are remembered. A forgotten one is kept.
const USES_MAX: NonZeroUsize = NonZeroUsize::new(4096).unwrap();

/// Whether only container runtimes have asked for a blob, by task.
pub(super) struct LayerUses(Mutex<LruCache<TaskId, bool>>);

impl Default for LayerUses {
    fn default() -> Self {
        Self(Mutex::new(LruCache::new(USES_MAX)))
    }
}

impl LayerUses {
    pub(super) fn is_by_runtimes_only(&self, task: &TaskId) -> bool {
        lock(&self.0).peek(task) == Some(&true)
    }

    /// Records a request. One without a client, such as a preheat, makes this node keep the blob.
    pub(super) fn record(&self, task: TaskId, client: Option<&ClientIdentity>) {
        if task.content().is_none() {
            return;
        }
        let is_runtime = client.is_some_and(|it| it.habits.has(Habit::StoresLayers));
        *lock(&self.0).get_or_insert_mut(task, || true) &= is_runtime;
    }
}
