//! What this node remembers about the reads of its clients: which ranges they have read, which
//! members have those ranges, and which files are being read in parts or segments.
//!
//! The module `plan` uses these records to decide how later reads are served. Each table has a size
//! limit.

use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use darter_common::clock;
use darter_common::lock::lock;
use darter_common::quirks::Quirk;
use darter_common::table::LruTable;
use darter_swarm::times;
use darter_tracker::{Bitmap, NodeId, TaskId};
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared, WeakShared};
use tokio::sync::OnceCell;

use super::download_stats::{Download, ReceivedBytes};
use super::error::PullError;
use super::request::ClientIdentity;
use super::segments::upstream_reads::UpstreamReads;
use super::split_tasks::SplitTasks;
use super::task_read::Delivered;

/// The number of tasks whose reads and searches ([`CachedSearch`]) are remembered. The least
/// recently used task is forgotten.
const TASKS_MAX: usize = 512;

/// The number of consecutive ranges after which a client is expected to keep reading in order.
const SCAN_READS_MIN: u32 = 3;

/// How long after a download of a whole blob a range starts no further one.
const WHOLE_DOWNLOAD_INTERVAL: Duration = times::BACKOFF_MAX;

/// How long reads reuse the result of a search, counted from the search's start.
const SEARCH_TTL: Duration = times::STALE;

/// The number of files, among those read in parts, whose length and received bytes are remembered.
/// The oldest is forgotten.
const LARGE_FILES_MAX: usize = 64;

/// The number of blobs for which this node remembers whether only container runtimes have read
/// them. A runtime does not ask for a layer twice, so such a blob need not be written to the cache
/// if enough other nodes have it (see the module `redundant`). A blob without an entry is cached as
/// usual. Once an entry is forgotten, only later requests for its blob count.
const RUNTIMES_ONLY_ENTRIES_MAX: usize = 4096;

/// The recent reads of this node's clients.
pub(super) struct Reads {
    recent: LruTable<TaskId, RecentReads, TASKS_MAX>,
    cached_searches: LruTable<TaskId, Arc<CachedSearch>, TASKS_MAX>,
    /// The last `LARGE_FILES_MAX` files that were read in parts, oldest first.
    large_files: Mutex<Vec<LargeFile>>,
    /// Each [`PartInUse`] holds a clone, so the reference count is their number plus one.
    parts_in_use: Arc<()>,
    /// Whether only container runtimes have requested each blob.
    runtimes_only: LruTable<TaskId, bool, RUNTIMES_ONLY_ENTRIES_MAX>,
    split_tasks: SplitTasks,
    unknown_length_upstream_reads: UpstreamReads,
}

/// The recent reads of one blob or file.
#[derive(Clone, Default)]
struct RecentReads {
    /// The latest scan: consecutive ranges, joined into one.
    scan: Range<u64>,
    /// The number of ranges in `scan`.
    scan_reads: u32,
    was_stream_only: bool,
    /// What the last client that has left a stream-only blob before its end has got of it.
    unverified_start: Option<Delivered>,
    /// Runs for as long as a client waits for it.
    whole_download: Option<WeakShared<WholeDownload>>,
    whole_download_ended_at: Option<Instant>,
}

type WholeDownload = BoxFuture<'static, Result<(), PullError>>;

/// One query by this node, which asks all members which pieces of a task they have. The reads of
/// that task share the result.
pub(super) struct CachedSearch {
    started_at: Instant,
    /// The holders that gossip had announced when the search started. The number is how much of the
    /// task each one had, in quarters from 0 to 4.
    announced_holders: Vec<(NodeId, u8)>,
    pub(super) found: OnceCell<MembersPieces>,
}

/// What the other members have of a task.
#[derive(Clone)]
pub(super) struct MembersPieces {
    pub(super) of_any: Bitmap,
    pub(super) is_complete_on_one: bool,
}

struct LargeFile {
    task: TaskId,
    length: u64,
    /// The state that the pulls of all the file's parts share. It counts their received bytes.
    download: Arc<Download>,
}

/// A guard that counts one part as in use: a client is reading the part or is about to read it.
pub(super) struct PartInUse {
    _counted: Arc<()>,
}

impl Reads {
    /// Starts with empty records, except for the list of split tasks (see `Self::split_tasks`),
    /// which an earlier agent may have saved in `directory`.
    pub(super) fn load(directory: &Path) -> Self {
        Self {
            recent: LruTable::default(),
            cached_searches: LruTable::default(),
            large_files: Mutex::default(),
            parts_in_use: Arc::default(),
            runtimes_only: LruTable::default(),
            split_tasks: SplitTasks::open(directory),
            unknown_length_upstream_reads: UpstreamReads::default(),
        }
    }

    /// Returns the tasks that this node has read in parts.
    pub(super) fn split_tasks(&self) -> &SplitTasks {
        &self.split_tasks
    }

    /// Returns the files of unknown length that this node is reading from their upstreams.
    pub(super) fn unknown_length_upstream_reads(&self) -> &UpstreamReads {
        &self.unknown_length_upstream_reads
    }

    fn with_recent<T>(&self, task: TaskId, access: impl FnOnce(&mut RecentReads) -> T) -> T {
        let mut recent = self.recent.lock();
        access(recent.get_or_insert_mut(task, RecentReads::default))
    }

    /// Records the read of a range. Returns the number of bytes that the scan (the series of
    /// consecutive ranges) has covered before this range, or 0 if fewer than `SCAN_READS_MIN` of
    /// its ranges precede this one.
    pub(super) fn record_range_and_measure_scan(&self, task: TaskId, range: &Range<u64>) -> u64 {
        self.with_recent(task, |reads| {
            if reads.scan.end != range.start {
                reads.scan.start = range.start;
                reads.scan_reads = 0;
            }
            reads.scan.end = range.end;
            reads.scan_reads = reads.scan_reads.saturating_add(1);
            if reads.scan_reads > SCAN_READS_MIN {
                range.start - reads.scan.start
            } else {
                0
            }
        })
    }

    /// Returns whether the task has been streamed to a reader without being stored, because the
    /// disk was too slow.
    pub(super) fn was_stream_only(&self, task: TaskId) -> bool {
        self.with_recent(task, |reads| reads.was_stream_only)
    }

    pub(super) fn record_stream_only(&self, task: TaskId) {
        self.with_recent(task, |reads| reads.was_stream_only = true);
    }

    /// Records that a client has left a blob before its end. Only a stream-only blob needs that
    /// record, because the cache has no copy of what the client has got.
    pub(super) fn record_unverified_start(&self, task: TaskId, delivered: Delivered) {
        if let Some(reads) = self.recent.lock().peek_mut(&task)
            && reads.was_stream_only
            && reads
                .unverified_start
                .is_none_or(|earlier| earlier.length < delivered.length)
        {
            reads.unverified_start = Some(delivered);
        }
    }

    pub(super) fn unverified_start(&self, task: TaskId) -> Option<Delivered> {
        self.with_recent(task, |reads| reads.unverified_start)
    }

    pub(super) fn forget_unverified_start(&self, task: TaskId) {
        self.with_recent(task, |reads| reads.unverified_start = None);
    }

    /// Returns the running download of a whole blob, or else the one that `start` returns.
    pub(super) fn shared_whole_download(
        &self,
        task: TaskId,
        start: impl FnOnce() -> WholeDownload,
    ) -> Shared<WholeDownload> {
        self.with_recent(task, |reads| {
            let running = reads.whole_download.as_ref().and_then(WeakShared::upgrade);
            let running = running.filter(|download| download.peek().is_none());
            let download = running.unwrap_or_else(|| start().shared());
            reads.whole_download = download.downgrade();
            download
        })
    }

    pub(super) fn record_end_of_whole_download(&self, task: TaskId) {
        let now = clock::now();
        self.with_recent(task, |reads| reads.whole_download_ended_at = Some(now));
    }

    pub(super) fn has_recent_whole_download(&self, task: TaskId) -> bool {
        let ended_at = self.with_recent(task, |reads| reads.whole_download_ended_at);
        ended_at.is_some_and(|ended_at| clock::since(ended_at) < WHOLE_DOWNLOAD_INTERVAL)
    }

    /// Returns the shared search for a task's pieces. A new search replaces it after
    /// [`SEARCH_TTL`], or when the current `announced_holders` differ from those at its start.
    pub(super) fn cached_search(
        &self,
        task: TaskId,
        announced_holders: Vec<(NodeId, u8)>,
    ) -> Arc<CachedSearch> {
        let mut cached_searches = self.cached_searches.lock();
        if let Some(cached_search) = cached_searches.get(&task)
            && clock::since(cached_search.started_at) < SEARCH_TTL
            && cached_search.announced_holders == announced_holders
        {
            return cached_search.clone();
        }
        let cached_search = Arc::new(CachedSearch {
            started_at: clock::now(),
            announced_holders,
            found: OnceCell::new(),
        });
        cached_searches.put(task, cached_search.clone());
        cached_search
    }

    /// Records that a client has started to read a file in parts.
    pub(super) fn record_read_in_parts(&self, task: TaskId, length: u64, download: Arc<Download>) {
        let mut files = lock(&self.large_files);
        files.retain(|file| file.task != task);
        if files.len() >= LARGE_FILES_MAX {
            files.remove(0);
        }
        files.push(LargeFile {
            task,
            length,
            download,
        });
    }

    /// Returns the length and the received bytes of a file, if it is among the last
    /// `LARGE_FILES_MAX` that were read in parts.
    pub(super) fn recent_read_in_parts(&self, task: &TaskId) -> Option<(u64, ReceivedBytes)> {
        let files = lock(&self.large_files);
        let file = files.iter().find(|file| file.task == *task)?;
        Some((file.length, file.download.stats.received()))
    }

    pub(super) fn forget_reads_in_parts(&self, tasks: &[TaskId]) {
        lock(&self.large_files).retain(|file| !tasks.contains(&file.task));
    }

    pub(super) fn count_part_in_use(&self) -> PartInUse {
        PartInUse {
            _counted: self.parts_in_use.clone(),
        }
    }

    /// Returns the number of parts that all clients together are reading or are about to read.
    pub(super) fn parts_in_use(&self) -> u64 {
        Arc::strong_count(&self.parts_in_use) as u64 - 1
    }

    /// Records whether a request comes from a container runtime. Tasks without a digest are
    /// ignored. A request without a client, such as one of `darter preheat`, counts as one that is
    /// not from a container runtime.
    pub(super) fn record_whether_client_is_runtime(
        &self,
        task: TaskId,
        client: Option<&ClientIdentity>,
    ) {
        let content_digest = task.content();
        if content_digest.is_none() {
            return;
        }
        let is_runtime = client.is_some_and(|client| client.quirks.has(Quirk::StoresLayers));
        *self.runtimes_only.lock().get_or_insert_mut(task, || true) &= is_runtime;
    }

    pub(super) fn is_read_by_runtimes_only(&self, task: &TaskId) -> bool {
        self.runtimes_only.lock().peek(task) == Some(&true)
    }
}
