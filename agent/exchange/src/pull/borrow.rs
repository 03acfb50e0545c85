//! Has others get what the container runtime of this node keeps: one blob after the other is read, and this node vouches for its
//! pieces as if they had come from a registry.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, SystemTime};

use darter_common::rate::RateLimit;
use darter_store::{Lent, StoreError};
use darter_tracker::TaskId;
use tokio::time::sleep;

use super::Flights;

/// Bytes per second: some GiB in the first minute, and a tenth of what a disk and a core can do.
const READ_RATE: u64 = 64 << 20;

/// How often is looked what the runtime has got, and whether a pull is over: those who wait for it have the disk and the cores.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// Goes through the runtime's blobs.
pub struct Borrowing {
    flights: Arc<Flights>,
    limit: RateLimit,
    /// What is to be read, the next one last.
    left: Vec<Lent>,
    /// What is not to be read again.
    refused: BTreeSet<TaskId>,
    /// What the runtime has got since then, it has not got from this agent.
    began: SystemTime,
    /// Why the runtime's directory could not be read, which is said once.
    trouble: Option<String>,
}

impl Borrowing {
    /// For the pulls of this node.
    pub fn new(flights: Arc<Flights>) -> Self {
        let limit = RateLimit::following(Arc::new(AtomicU64::new(READ_RATE)));
        Self {
            flights,
            limit,
            left: Vec::new(),
            refused: BTreeSet::new(),
            began: SystemTime::now(),
            trouble: None,
        }
    }

    /// Waits until another blob can be given to others: for ever if there is no runtime.
    pub async fn next(&mut self) -> TaskId {
        if !self.flights.context.store.has_runtime() {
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
        let store = self.flights.context.store.clone();
        // It fails only when the runtime is shutting down.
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
                "peers do not get all that the container runtime keeps: {trouble}; the agent's user has to be able to read \
                 cache.runtime_blobs"
            );
        }
        self.trouble = trouble;
        if found.iter().any(|lent| lent.changed > self.began) {
            self.flights.context.metrics.misses.evade();
        }
        self.left = found;
        // What the runtime has deleted need not be remembered.
        let refused = std::mem::take(&mut self.refused);
        self.left
            .retain(|lent| !(refused.contains(&lent.task) && self.refused.insert(lent.task)));
    }

    async fn take(&mut self, Lent { task, length, .. }: Lent) -> bool {
        let context = &self.flights.context;
        while context.store.is_fetching() {
            sleep(LOOK_EVERY).await;
        }
        let Ok(geometry) = self.flights.geometry(&task, length) else {
            // It has no bytes, or too many.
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
                // The others would be read in vain too. The next look waits until the cache can be written.
                self.left.clear();
                false
            }
            Err(error) => {
                tracing::warn!(%task, %error, "a blob of the container runtime is not given to others");
                self.refused.insert(task);
                false
            }
        }
    }
}
