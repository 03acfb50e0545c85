//! The cache's settings, its table of blobs, and the state that the store shares with its blobs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, Instant, SystemTime};

use darter_metrics::Metrics;
use darter_tracker::TaskId;
use tokio::sync::broadcast;
use tokio_util::task::TaskTracker;

use crate::blob::Blob;
use crate::buffers::BufferPool;
use crate::closing::DeletedOpenFileSpace;
use crate::directory::CacheDirectory;
use crate::disk_latency::DiskLatency;
use crate::error::StoreError;
use crate::evict;
use crate::evict::{CacheLimits, DiskSpace};
use crate::memory::PieceCache;
use crate::write_buffer::BufferUsage;

/// The cache configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreSettings {
    /// The cache directory. It is created if missing, and rejected unless the agent's user has sole
    /// control of it.
    pub dir: PathBuf,
    /// The directory with the runtime blobs, which are served from there without a copy in the
    /// cache.
    pub runtime_blob_dir: Option<PathBuf>,
    /// The limit on the total space of all blobs. 0 disables the cache.
    pub max_size: DiskSpace,
    /// The space to leave free on the file system.
    pub min_free: DiskSpace,
    /// The base size of the *relay allowance*: the total bytes of blobs that may be stored
    /// regardless of `min_free`, so that the node can pass blobs on to its peers during a rollout.
    /// `evict` raises the allowance to at least a tenth of the space that would be free without the
    /// unpinned blobs, and caps it at a quarter of that space. `evict` also lowers an allowance
    /// that would make the kubelet evict pods. 0 disables the allowance.
    pub relay_allowance_bytes: u64,
    /// How long an unused blob stays in the cache.
    pub idle_timeout: Duration,
    /// Whether readers wait until the whole blob has matched its digest.
    pub verify_before_stream: bool,
    /// The size of the `PieceCache`, which has recently received pieces in memory.
    pub piece_cache_bytes: u64,
    /// The limit on all write buffers together. A new blob's *write buffer* is the memory in which
    /// its pieces wait before they are written to disk.
    pub write_buffer_bytes: u64,
    /// A blob below this size gets no write buffer. It is not offloaded, and it is stored even if
    /// enough other nodes have it. See the module `writeback`.
    pub buffered_blob_bytes_min: u64,
    /// How long the store must have received no piece before it writes new blobs to disk. If pieces
    /// keep arriving, a blob waits for `writeback::WRITE_DELAYS_MAX` times this delay after its own
    /// last piece. With zero, blobs are written at once, even if the runtime stores them too.
    pub write_delay: Duration,
}

impl StoreSettings {
    /// Converts the limits, which may be percentages, into bytes for a file system of
    /// `total_bytes`.
    pub(crate) fn limits(&self, total_bytes: u64) -> CacheLimits {
        let max_bytes = self.max_size.bytes(total_bytes);
        let min_free_bytes = self.min_free.bytes(total_bytes);
        CacheLimits {
            relay_allowance_bytes: self.relay_allowance_bytes,
            max_bytes,
            max_blobs: evict::BLOBS_MAX,
            min_free_bytes,
            kubelet_threshold_bytes: evict::KUBELET_EVICTION_THRESHOLD.bytes(total_bytes),
            idle_timeout: self.idle_timeout,
        }
    }
}

/// The cache of one agent.
pub struct Store {
    pub(crate) context: Arc<StoreContext>,
    /// The table of all blobs, complete or partial.
    pub(crate) index: Mutex<BTreeMap<TaskId, Arc<Blob>>>,
    /// The blobs that were opened for writing and may still be in use. Lock this set after the
    /// index.
    pub(crate) opened_for_write: Mutex<BTreeSet<TaskId>>,
    /// The last blob whose files were checked for existence by [`Store::sweep`], the periodic
    /// clean-up. The next sweep continues after that blob.
    pub(crate) last_existence_checked_task: Mutex<Option<TaskId>>,
    /// Tells the subscribers of [`Store::subscribe_to_removals`] about the blobs that have left the
    /// store.
    pub(crate) removal_sender: broadcast::Sender<TaskId>,
    /// Announces the tasks that enter the index.
    pub(crate) addition_sender: broadcast::Sender<TaskId>,
    /// The blobs in the runtime's store that are to be imported (read, verified and signed) before
    /// all others, for example because a home is searching for their holders. See
    /// [`Store::request_import`].
    pub(crate) runtime_blob_import_requests: broadcast::Sender<TaskId>,
    /// The runtime's files that do not match their digests, with the times of their last change.
    /// Such a file is not imported on request until it changes.
    pub(crate) corrupt_runtime_files: Mutex<BTreeMap<TaskId, SystemTime>>,
    /// Why the cache is unwritable, or `None` while it is writable.
    pub(crate) unwritable_reason: Mutex<Option<String>>,
    /// Whether the agent has logged a warning that data outside the cache fills the disk. It is
    /// reset when that condition ends.
    pub(crate) disk_pressure_logged: AtomicBool,
    /// The free bytes on the file system after the last sweep, or `u64::MAX` before the first.
    pub(crate) free_bytes_after_sweep: AtomicU64,
    /// An upper bound on the bytes of all blobs in the cache, or `u64::MAX` if none is known. While
    /// the bound is within the cache's limits, space for a new blob is reserved without a scan of
    /// the index. The bound changes only under `StoreContext::disk_lock`.
    pub(crate) used_bytes_upper_bound: AtomicU64,
    /// The pinned blobs, by the name of whatever has pinned them, such as an entry of the `hold`
    /// list (see `pins`). Lock this map before `pinned`.
    pub(crate) pins_by_owner: Mutex<BTreeMap<String, BTreeSet<TaskId>>>,
    /// The union of all sets in `pins_by_owner`.
    pub(crate) pinned: Mutex<BTreeSet<TaskId>>,
}

/// The state that the store shares with its blobs.
pub(crate) struct StoreContext {
    pub(crate) store: Weak<Store>,
    pub(crate) settings: StoreSettings,
    pub(crate) directory: CacheDirectory,
    pub(crate) metrics: Arc<Metrics>,
    /// Recently received pieces.
    pub(crate) piece_cache: PieceCache,
    /// The memory into which pieces are received.
    pub(crate) buffers: Arc<BufferPool>,
    /// Limits the concurrent disk reads on blocking threads.
    pub(crate) blocking_read_permits: tokio::sync::Semaphore,
    /// The bytes in all write buffers.
    pub(crate) write_buffer_usage: BufferUsage,
    /// Detects a slow or hanging disk.
    pub(crate) disk_latency: DiskLatency,
    /// Whether readers wait for a slow disk, so that no blob becomes stream-only. See
    /// [`Store::disable_stream_only`].
    pub(crate) is_stream_only_disabled: AtomicBool,
    /// When the store last received a piece of any blob.
    pub(crate) last_piece_received_at: Mutex<Instant>,
    /// The number of running `writeback` jobs. Each manages one blob.
    pub(crate) writeback_job_count: AtomicUsize,
    /// The number of `writeback` jobs that have offloaded their blob, and hold the runtime's file
    /// open.
    pub(crate) open_runtime_file_count: AtomicUsize,
    /// Reserved disk space that blobs have given back to the file system while their pieces are in
    /// write buffers. The blobs will need that space again when they are written, so the store
    /// does not count it as free.
    pub(crate) released_reservation_bytes: AtomicU64,
    /// The disk space of deleted files that are still open.
    pub(crate) deleted_open_file_space: DeletedOpenFileSpace,
    /// The number of blobs that were not stored because the disk was too slow.
    pub(crate) slow_disk_dropped_blob_count: AtomicU64,
    /// Says whether a blob is *redundant*, and so may be dropped instead of written. The crate
    /// `exchange` supplies this rule, which requires copies on other nodes, among other things.
    /// Until this is set, no blob counts as redundant.
    pub(crate) redundancy_rule: OnceLock<TaskPredicate>,
    /// Held while a `writeback` job writes and syncs its blob, so that only one does so at a time.
    pub(crate) write_and_sync_lock: tokio::sync::Mutex<()>,
    /// The work that [`Store::close`] waits for: jobs on blocking threads, and the `writeback`
    /// jobs.
    pub(crate) jobs: TaskTracker,
    /// Whether [`Store::close`] has been called. Jobs that hash or import a whole blob then end
    /// after their current piece.
    pub(crate) stopping: AtomicBool,
    /// When [`Store::close`] was first called. Once `writeback::PUBLISH_AFTER_CLOSE_MAX` has passed
    /// since then, `writeback` writes blobs without syncing them, and leaves them to be hashed
    /// again at the next start.
    pub(crate) closing_since: OnceLock<Instant>,
    /// The *disk lock*, which is held to create, move or remove files. Lock it before the index if
    /// both are needed.
    pub(crate) disk_lock: Mutex<()>,
}

impl StoreContext {
    /// Runs `work` on a blocking thread. `Store::close` waits for the work.
    pub(crate) async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, StoreError> {
        self.jobs
            .spawn_blocking(work)
            .await
            .map_err(|_| StoreError::Stopped)
    }

    /// Like [`Self::run_blocking`], for work that a pull waits for. Fails without waiting further
    /// if the disk hangs, which means that an operation has outlasted `disk_latency::HANG_TIME` and
    /// a grace period.
    pub(crate) async fn run_blocking_with_timeout<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let operation = self
            .disk_latency
            .begin_operation()
            .ok_or_else(|| self.hang_error())?;
        let work_result = self.run_blocking(move || {
            let _operation_until_done = operation;
            work()
        });
        self.disk_latency
            .unless_hanging(work_result)
            .await
            .ok_or_else(|| self.hang_error())??
    }

    /// Returns the error for a disk that hangs.
    pub(crate) fn hang_error(&self) -> StoreError {
        StoreError::Unwritable {
            path: self.settings.dir.clone(),
            operation: "waiting for the disk",
            error: std::io::ErrorKind::TimedOut.into(),
        }
    }
}

/// A function that tests a task. The code that uses the store supplies this function.
pub(crate) type TaskPredicate = Box<dyn Fn(&TaskId) -> bool + Send + Sync>;
