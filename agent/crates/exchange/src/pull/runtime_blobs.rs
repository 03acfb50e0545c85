//! Shares the blobs of this node's container runtime with peers. The blobs are read one at a time,
//! and this node signs their pieces as if they had come from an upstream. The store calls that an
//! *import*.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, SystemTime};

use darter_common::rate::RateLimit;
use darter_store::{RuntimeBlob, StoreError};
use darter_tracker::TaskId;
use tokio::time::sleep;

use super::pulls::Pulls;

/// The bytes per second at which blobs are read that no peer needs yet. That covers a few GiB in
/// the first minute, at a tenth of the capacity of a disk and of a CPU core.
const READ_RATE: u64 = 64 << 20;

/// How often to scan the runtime's blobs, and to check whether pulls have finished. Pulls have
/// priority for the disk and the CPU.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Verifies and signs the runtime's blobs one by one, so that peers can fetch them.
pub struct RuntimeBlobSharer {
    pulls: Arc<Pulls>,
    limit: RateLimit,
    /// The blobs still to read. The last one is read first.
    pending: Vec<RuntimeBlob>,
    /// The blobs that cannot be shared, and so are not read again.
    rejected: BTreeSet<TaskId>,
    /// A download that the runtime began after this time could have used this agent.
    started_at: SystemTime,
    /// The last error from reading the runtime's directory, so that it is logged only once.
    last_error: Option<String>,
}

impl RuntimeBlobSharer {
    /// Creates a sharer that pauses while this node is pulling.
    pub fn new(pulls: Arc<Pulls>) -> Self {
        let limit = RateLimit::with_shared_rate(Arc::new(AtomicU64::new(READ_RATE)));
        Self {
            pulls,
            limit,
            pending: Vec::new(),
            rejected: BTreeSet::new(),
            started_at: SystemTime::now(),
            last_error: None,
        }
    }

    /// Waits until another blob can be served to peers. Never resolves if there is no runtime.
    pub async fn share_next_blob(&mut self) -> TaskId {
        if !self.pulls.context.store.may_serve_runtime_blobs() {
            return std::future::pending().await;
        }
        let store = self.pulls.context.store.clone();
        loop {
            if self.pending.is_empty() {
                self.scan().await;
            }
            while let Some(blob) = self.pending.pop_if(|_| !store.is_any_blob_being_written()) {
                if self.share(blob).await {
                    return blob.task;
                }
            }
            // Blobs are left if a pull is writing. The next scan lists them again.
            self.pending.clear();
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Shares the blobs that peers need, at full speed and even during pulls. Never returns.
    pub async fn share_blobs_on_peer_demand(pulls: Arc<Pulls>) {
        let mut needed = pulls.context.store.subscribe_to_import_requests();
        let mut sharer = Self::new(pulls);
        // A rate of 0 means no limit.
        sharer.limit = RateLimit::with_shared_rate(Arc::default());
        loop {
            // The store never closes the queue, so an error is an overflow. Peers then ask again.
            let Ok(task) = needed.recv().await else {
                continue;
            };
            let blob = sharer
                .pulls
                .context
                .store
                .importable_runtime_blob(task)
                .await;
            if let Some(blob) = blob
                && !sharer.rejected.contains(&task)
                && sharer.share(blob).await
            {
                // A home's search for holders waits only a limited time for the import. The home
                // may also be of a release that does not search at all. So this node registers the
                // blob with the home.
                let pulls = sharer.pulls.clone();
                let announce = async move { pulls.announce_to_home(task).await };
                sharer.pulls.running.spawn(announce);
            }
        }
    }

    /// Lists the runtime's blobs that have not been read yet.
    async fn scan(&mut self) {
        let store = self.pulls.context.store.clone();
        // This fails only when tokio is shutting down.
        let Ok((found, unreadable)) =
            tokio::task::spawn_blocking(move || store.importable_runtime_blobs()).await
        else {
            return;
        };
        let message = unreadable.map(|error| error.to_string());
        if message != self.last_error
            && let Some(message) = &message
        {
            tracing::warn!(
                "some blobs of the container runtime cannot be shared: {message}; the agent's user \
                 has to be able to read cache.runtime_blobs"
            );
        }
        self.last_error = message;
        // A blob that the runtime has downloaded while this agent was running may have bypassed the
        // agent.
        let runtime_bypasses = &self.pulls.context.metrics.runtime_bypasses;
        for blob in found
            .iter()
            .filter(|blob| blob.download_began_at > self.started_at)
        {
            runtime_bypasses.record_stored(*blob.task.digest(), blob.length, blob.stored_at);
        }
        self.pending = found;
        // Rejected blobs are skipped, and those that the runtime has deleted are forgotten.
        let present: BTreeSet<TaskId> = self.pending.iter().map(|blob| blob.task).collect();
        self.rejected.retain(|task| present.contains(task));
        self.pending
            .retain(|blob| !self.rejected.contains(&blob.task));
    }

    /// Verifies and signs a blob. Returns whether it has become available to peers.
    async fn share(&mut self, blob: RuntimeBlob) -> bool {
        let RuntimeBlob { task, length, .. } = blob;
        let context = &self.pulls.context;
        let Ok(geometry) = self.pulls.known_or_new_geometry(&task, length) else {
            // The blob is empty or too large.
            self.rejected.insert(task);
            return false;
        };
        let sign = |piece, digest| context.node_key.sign_piece(&task, &geometry, piece, digest);
        match context
            .store
            .import_runtime_blob(task, geometry, sign, &self.limit)
            .await
        {
            Ok(added) => added,
            Err(StoreError::Gone | StoreError::Stopped) => false,
            Err(StoreError::Full { .. } | StoreError::Unwritable { .. }) => {
                // The remaining blobs would fail too. Later scans list no blobs while the cache is
                // unwritable.
                self.pending.clear();
                false
            }
            Err(error) => {
                tracing::warn!(%task, %error, "a blob of the container runtime cannot be shared");
                self.rejected.insert(task);
                false
            }
        }
    }
}
