//! A set of tokio tasks that returns each task's key when the task ends, even after a panic. A
//! *key* is any value with which the caller labels a task, such as the peer that it dials.

use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::task::Poll;

use tokio::task::{Id, JoinError, JoinSet};

/// A set of running tasks, each with its key. Dropping it aborts them.
pub(super) struct KeyedTasks<K, T> {
    running: JoinSet<T>,
    keys: BTreeMap<Id, K>,
}

impl<K, T: Send + 'static> KeyedTasks<K, T> {
    pub(super) fn new() -> Self {
        Self {
            running: JoinSet::new(),
            keys: BTreeMap::new(),
        }
    }

    pub(super) fn spawn(&mut self, key: K, task: impl Future<Output = T> + Send + 'static) {
        self.keys.insert(self.running.spawn(task).id(), key);
    }

    /// Waits for the next task to end, and returns its key and result. Never resolves while the set
    /// is empty. Cancel safe.
    pub(super) async fn next_ended(&mut self) -> (K, Result<T, JoinError>) {
        poll_fn(|cx| {
            // The loop repeats only for a task without a key, and `spawn` gives every task one.
            while let Poll::Ready(Some(ended)) = self.running.poll_join_next_with_id(cx) {
                let id = match &ended {
                    Ok((id, _)) => *id,
                    Err(error) => error.id(),
                };
                if let Some(key) = self.keys.remove(&id) {
                    return Poll::Ready((key, ended.map(|(_, value)| value)));
                }
            }
            Poll::Pending
        })
        .await
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &K> {
        self.keys.values()
    }

    /// Counts the tasks whose key matches.
    pub(super) fn count(&self, predicate: impl Fn(&K) -> bool) -> usize {
        self.keys().filter(|key| predicate(key)).count()
    }

    pub(super) fn len(&self) -> usize {
        self.running.len()
    }

    /// Waits until all tasks have ended, and discards their results.
    pub(super) async fn wait_for_all(&mut self) {
        while self.running.join_next().await.is_some() {}
        self.keys.clear();
    }

    /// Aborts all tasks and waits for them to end.
    pub(super) async fn shutdown(&mut self) {
        self.running.shutdown().await;
        self.keys.clear();
    }
}
