//! Work that no client waits for.

use std::sync::Mutex;

use darter_common::lock::lock;
use tokio::task::JoinSet;
use tracing::Instrument as _;

/// A bounded set of Tokio tasks. Dropping it aborts them.
pub(crate) struct BackgroundTasks {
    tasks: Mutex<JoinSet<()>>,
    count_max: usize,
}

impl BackgroundTasks {
    pub(crate) fn new(count_max: usize) -> Self {
        Self {
            tasks: Mutex::default(),
            count_max,
        }
    }

    /// Starts `work`, or drops it if the set is full. The work stays in the caller's span, so its
    /// log lines name the request that has caused it.
    pub(crate) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = lock(&self.tasks);
        // Finished tasks count towards the length until they are joined.
        while tasks.try_join_next().is_some() {}
        if tasks.len() < self.count_max {
            tasks.spawn(work.in_current_span());
        }
    }

    /// Waits for the work that has been started. Dropping the future aborts that work.
    pub(crate) async fn finish(&self) {
        let mut tasks = std::mem::take(&mut *lock(&self.tasks));
        while tasks.join_next().await.is_some() {}
    }
}
