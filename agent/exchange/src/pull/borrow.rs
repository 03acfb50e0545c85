//! Shares the blobs of this node's container runtime with peers. The blobs are read one at a time,
//! and this node signs their pieces as if they had come from a registry.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, SystemTime};

use darter_common::rate::RateLimit;
use darter_store::{RuntimeBlob, StoreError};
use darter_tracker::TaskId;
use tokio::time::sleep;

use super::Pulls;

/// Bytes per second: a few GiB in the first minute, and a tenth of the capacity of a disk and a CPU
/// core.
const READ_RATE: u64 = 64 << 20;

/// How often to scan the runtime's blobs, and to check whether pulls have finished. Pulls have
/// priority for the disk and the CPU.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// Iterates over the runtime's blobs.
pub struct BlobBorrower {
    pulls: Arc<Pulls>,
    limit: RateLimit,
    /// The blobs still to read, in reverse order.
    left: Vec<RuntimeBlob>,
    /// The blobs that must not be read again.
    refused: BTreeSet<TaskId>,
    /// A blob that the runtime obtained after this time did not come from this agent.
    began: SystemTime,
    /// The last error from reading the runtime's directory, so that it is logged only once.
    trouble: Option<String>,
}

impl BlobBorrower {
    /// Creates an iterator that works alongside this node's pulls.
    pub fn new(pulls: Arc<Pulls>) -> Self {
        let limit = RateLimit::following(Arc::new(AtomicU64::new(READ_RATE)));
        Self {
            pulls,
            limit,
            left: Vec::new(),
            refused: BTreeSet::new(),
            began: SystemTime::now(),
            trouble: None,
        }
    }

    /// Waits until another blob can be served to peers. Never resolves if there is no runtime.
    pub async fn next(&mut self) -> TaskId {
        if !self.pulls.context.store.has_runtime() {
            return std::future::pending().await;
        }
        loop {
            while let Some(lent) = self.left.pop() {
                if self.take(lent).await {
                    return lent.task;
                }
            }
            self.look().await;
            if self.left.is_empty() {
                sleep(LOOK_EVERY).await;
            }
        }
    }

    async fn look(&mut self) {
        let store = self.pulls.context.store.clone();
        // This fails only when tokio is shutting down.
        let Ok((found, unreadable)) = tokio::task::spawn_blocking(move || store.lent()).await
        else {
            return;
        };
        let trouble = unreadable.map(|error| error.to_string());
        if let Some(trouble) = trouble
            .as_ref()
            .filter(|trouble| self.trouble.as_ref() != Some(*trouble))
        {
            tracing::warn!(
                "some blobs of the container runtime cannot be shared: {trouble}; the agent's user \
                 has to be able to read cache.runtime_blobs"
            );
        }
        self.trouble = trouble;
        if found.iter().any(|lent| lent.changed > self.began) {
            self.pulls.context.metrics.misses.evade();
        }
        self.left = found;
        // Forget the blobs that the runtime has deleted.
        let refused = std::mem::take(&mut self.refused);
        self.left
            .retain(|lent| !(refused.contains(&lent.task) && self.refused.insert(lent.task)));
    }

    async fn take(&mut self, RuntimeBlob { task, length, .. }: RuntimeBlob) -> bool {
        let context = &self.pulls.context;
        while context.store.is_fetching() {
            sleep(LOOK_EVERY).await;
        }
        let Ok(geometry) = self.pulls.geometry(&task, length) else {
            // The blob is empty or too large.
            self.refused.insert(task);
            return false;
        };
        let vouch = |piece, digest| context.node.sign_piece(&task, &geometry, piece, digest);
        match context
            .store
            .borrow(task, geometry, vouch, &self.limit)
            .await
        {
            Ok(taken) => taken,
            Err(StoreError::Gone | StoreError::Stopped) => false,
            Err(StoreError::Full { .. } | StoreError::Unwritable { .. }) => {
                // The remaining blobs would fail too. The next scan waits until the cache is
                // writable.
                self.left.clear();
                false
            }
            Err(error) => {
                tracing::warn!(%task, %error, "a blob of the container runtime cannot be shared");
                self.refused.insert(task);
                false
            }
        }
    }
}
