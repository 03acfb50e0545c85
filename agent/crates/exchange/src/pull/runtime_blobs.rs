//! Shares the blobs of this node's container runtime with peers. This node reads each blob, and
//! signs its pieces as if they had come from an upstream. The store calls that an *import*.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, SystemTime};

use darter_common::rate::BandwidthLimit;
use darter_store::{RuntimeBlob, StoreError};
use darter_tracker::TaskId;
use tokio::time::sleep;

use super::pulls::Pulls;

/// The rate at which blobs are imported before any peer needs them. At this rate, a few GiB are
/// imported in the first minute. That takes a tenth of the capacity of a disk and of a CPU core.
const IMPORT_BYTES_PER_SECOND: u64 = 64 << 20;

/// How often to scan the runtime's blobs, and to check whether any pull is still writing. Imports
/// that no peer has asked for wait until no pull is writing, because pulls have priority for the
/// disk and the CPU.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Verifies and signs the runtime's blobs one by one, so that peers can fetch them.
pub struct RuntimeBlobSharer {
    pulls: Arc<Pulls>,
    read_limit: BandwidthLimit,
    /// The blobs still to import. The newest is at the end, and is imported first.
    pending: Vec<RuntimeBlob>,
    /// The blobs that cannot be shared, and so are not read again.
    rejected: BTreeSet<TaskId>,
    /// When this sharer was created. A download that the runtime began after this time could have
    /// gone through this agent. If it did not, the metric `darter_runtime_bypassed_bytes_total`
    /// counts its bytes.
    started_at: SystemTime,
    /// The last error from reading the runtime's directory, so that it is logged only once.
    last_error: Option<String>,
}

impl RuntimeBlobSharer {
    /// Creates a sharer that imports at no more than `IMPORT_BYTES_PER_SECOND`.
    pub fn new(pulls: Arc<Pulls>) -> Self {
        let rate = Arc::new(AtomicU64::new(IMPORT_BYTES_PER_SECOND));
        Self {
            pulls,
            read_limit: BandwidthLimit::with_adjustable_rate(rate),
            pending: Vec::new(),
            rejected: BTreeSet::new(),
            started_at: SystemTime::now(),
            last_error: None,
        }
    }

    /// Imports one more blob, and returns its task. No import begins while a pull is writing. Never
    /// resolves if no directory of runtime blobs is configured.
    pub async fn share_next_blob(&mut self) -> TaskId {
        if !self.pulls.context.store.may_serve_runtime_blobs() {
            return std::future::pending().await;
        }
        let store = self.pulls.context.store.clone();
        loop {
            if self.pending.is_empty() {
                self.scan().await;
            }
            while let Some(blob) = self
                .pending
                .pop_if(|_| !store.is_any_blob_receiving_pieces())
            {
                if self.share(blob).await {
                    return blob.task;
                }
            }
            // If a pull is writing, blobs are left in `pending`. The next scan finds them again.
            self.pending.clear();
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Shares the blobs that peers need, at full speed and even during pulls. Never returns.
    pub async fn share_blobs_on_peer_demand(pulls: Arc<Pulls>) {
        let mut import_requests = pulls.context.store.subscribe_to_import_requests();
        let mut sharer = Self::new(pulls);
        // The default rate is 0, which means no limit.
        sharer.read_limit = BandwidthLimit::with_adjustable_rate(Arc::default());
        loop {
            // The store never closes the queue, so an error means that the queue has overflowed.
            // The peers whose requests were lost ask again.
            let Ok(task) = import_requests.recv().await else {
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
                // The home's search for holders may have ended before the import did.
                let pulls = sharer.pulls.clone();
                let announce = async move { pulls.register_with_current_home(task).await };
                sharer.pulls.running.spawn(announce);
            }
        }
    }

    /// Sets `pending` to the runtime's blobs that are not imported yet, and counts those that the
    /// runtime has downloaded without this agent.
    async fn scan(&mut self) {
        let store = self.pulls.context.store.clone();
        // This fails only when tokio is shutting down.
        let Ok((found, read_error)) =
            tokio::task::spawn_blocking(move || store.importable_runtime_blobs()).await
        else {
            return;
        };
        let message = read_error.map(|error| error.to_string());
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
        // agent. `count_if_bypassed` does not count the blobs that this agent has served.
        let runtime_bypasses = &self.pulls.context.metrics.runtime_bypasses;
        for blob in found
            .iter()
            .filter(|blob| blob.download_began_at > self.started_at)
        {
            runtime_bypasses.count_if_bypassed(*blob.task.digest(), blob.length, blob.stored_at);
        }
        self.pending = found;
        // Rejected blobs are skipped, and those that the runtime has deleted are forgotten.
        let present: BTreeSet<TaskId> = self.pending.iter().map(|blob| blob.task).collect();
        self.rejected.retain(|task| present.contains(task));
        self.pending
            .retain(|blob| !self.rejected.contains(&blob.task));
    }

    /// Imports a blob. Returns whether this call has made it available to peers.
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
            .import_runtime_blob(task, geometry, sign, &self.read_limit)
            .await
        {
            Ok(is_imported) => is_imported,
            // The runtime has deleted the blob, or the agent is shutting down.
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
