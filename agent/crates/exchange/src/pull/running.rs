//! The pulls in progress. A task has at most one pull on this node that accepts clients, and any
//! number of clients share it.
//!
//! [`join_or_start`] finds or starts a pull, and returns its [`PullHandle`]. The node's loop drives
//! the pull from then on, through [`PullIo`].

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use darter_common::lock::lock;
use darter_store::Blob;
use darter_swarm::task::ReaderId;
use darter_swarm::times;
use darter_tracker::{Geometry, NodeId, PieceIndex, PieceRange, TaskId};
use futures_util::future::join_all;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::arriving::ArrivingPieces;
use super::clients::PullClient;
use super::download_stats::Download;
use super::error::PullError;
use super::live::{PieceLog, PullSnapshot};
use super::piece_ranges::{WantedPieces, pieces_of};
use super::pulls::Pulls;
use super::task::{PullEvent, PullId, PullInput, PullIo, PullQueue};

/// The limit on a node's concurrent pulls, which take roughly 100 KiB each. Further requests bypass
/// the swarm.
pub(super) const PULLS_MAX: usize = 512;

/// The limit on the pulls that a status page shows at a time.
const SNAPSHOTS_MAX: usize = 50;

/// The pulls in progress, and the *jobs* (tokio tasks that work for pulls) that end with them when
/// the agent stops.
#[derive(Default)]
pub struct RunningPulls {
    by_task: Mutex<BTreeMap<TaskId, Arc<PullHandle>>>,
    /// Held while a pull starts. A start may wait for eviction, and the task must not get a second
    /// pull meanwhile.
    start_lock: tokio::sync::Mutex<()>,
    /// The number of pulls that have started, which gives each pull its serial number.
    started_count: AtomicU64,
    /// The pulls and jobs that [`Self::stop`] waits for.
    jobs: TaskTracker,
    stopping: CancellationToken,
    /// The time at which the agent will stop, once that is known.
    stop_at: OnceLock<Instant>,
}

impl RunningPulls {
    /// Returns the tasks that are being pulled.
    #[must_use]
    pub fn tasks(&self) -> BTreeSet<TaskId> {
        lock(&self.by_task).keys().copied().collect()
    }

    /// Returns the pull of a task, if there is one.
    pub(super) fn get(&self, task: &TaskId) -> Option<Arc<PullHandle>> {
        lock(&self.by_task).get(task).cloned()
    }

    /// Returns the missing bytes of a task, rounded up to whole pieces, if it is being pulled.
    pub(super) fn missing_bytes(&self, task: &TaskId) -> Option<u64> {
        let handle = self.get(task)?;
        let geometry = handle.blob.geometry();
        let missing_pieces = geometry.pieces() - handle.blob.stored_pieces().count();
        Some(u64::from(missing_pieces) * u64::from(geometry.piece_size().bytes()))
    }

    /// Returns whether a reader or a background fetch wants all of a task that is being pulled.
    pub(super) fn is_pulling_whole_blob(&self, task: &TaskId) -> bool {
        let Some(handle) = self.get(task) else {
            return false;
        };
        let wants_all = |reader: &ReadPosition| reader.wanted.is_none();
        handle.has_background_fetch() || lock(&handle.readers).values().any(wants_all)
    }

    /// Returns whether the pull of a task has a reader or a background fetch, such as a prefetch.
    pub(super) fn has_readers_or_background_fetch(&self, task: &TaskId) -> bool {
        self.get(task).is_some_and(|handle| {
            handle.has_background_fetch() || !lock(&handle.readers).is_empty()
        })
    }

    /// Records that a piece was uploaded to `peer`, so that snapshots show it among that peer's
    /// pieces.
    pub(crate) fn record_upload(&self, task: &TaskId, peer: NodeId, piece: PieceIndex) {
        if let Some(handle) = lock(&self.by_task).get(task) {
            let piece_count = handle.blob.geometry().pieces();
            handle.piece_log.record_upload(peer, piece, piece_count);
        }
    }

    /// Returns snapshots of at most `SNAPSHOTS_MAX` pulls. Skips pulls of a single piece, whose map
    /// of pieces shows nothing of interest.
    pub async fn snapshots(&self) -> Vec<PullSnapshot> {
        let handles: Vec<_> = lock(&self.by_task)
            .values()
            .filter(|handle| handle.blob.geometry().pieces() > 1)
            .take(SNAPSHOTS_MAX)
            .cloned()
            .collect();
        let snapshots = handles.iter().map(|handle| async {
            // A status page must not add to the load of the node's loop. If that loop is busy, the
            // pull is omitted.
            let (reply, snapshot) = oneshot::channel();
            handle.events.send_if_room(PullEvent::Snapshot(reply));
            // `PULSE` serves only as a short timeout here.
            timeout(times::PULSE, snapshot).await.ok()?.ok()
        });
        join_all(snapshots).await.into_iter().flatten().collect()
    }

    /// Runs `job` until it ends or the agent stops.
    pub(super) fn spawn(&self, job: impl Future<Output: Send> + Send + 'static) {
        let stopping = self.stopping.clone();
        self.jobs.spawn(stopping.run_until_cancelled_owned(job));
    }

    /// Runs `job` to its end, even if the agent stops. [`Self::stop`] waits for it.
    pub(super) fn spawn_awaited_on_stop<T: Send + 'static>(
        &self,
        job: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.jobs.spawn(job)
    }

    /// Announces the time at which the agent will stop. A run then tries to end before that time,
    /// between two pieces, so that no piece is left half read.
    pub fn announce_stop(&self, at: Instant) {
        self.stop_at.get_or_init(|| at);
    }

    /// Returns whether a stop has been announced for a time before `instant`.
    pub(super) fn stops_before(&self, instant: Instant) -> bool {
        self.stop_at.get().is_some_and(|stop_at| *stop_at < instant)
    }

    /// Returns the token that [`Self::stop`] cancels.
    pub(super) fn stopping(&self) -> &CancellationToken {
        &self.stopping
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.stopping.is_cancelled()
    }

    /// Stops every pull and waits for their ends. Their clients' responses are aborted, unless a
    /// successor continues them after a hot restart.
    pub async fn stop(&self) {
        self.stopping.cancel();
        self.jobs.close();
        self.jobs.wait().await;
    }
}

/// What a caller of [`join_or_start`] needs from a pull.
pub(super) struct Demand<'a> {
    pub(super) task: TaskId,
    pub(super) length: u64,
    /// The bytes to fetch.
    pub(super) ranges: &'a [Range<u64>],
    /// The client's request, with which the pull may contact the upstream. If this is `None`, only
    /// peers are used.
    pub(super) client: Option<PullClient>,
    /// The download of the whole file, if the task is one slice of it: a part (see `parts`) or a
    /// segment (see `segments`).
    pub(super) enclosing_file_download: Option<Arc<Download>>,
    /// This demand starts no new pull if the node already runs this many.
    pub(super) pulls_max: usize,
}

impl Demand<'_> {
    fn wants_whole_blob(&self) -> bool {
        self.ranges.contains(&(0..self.length))
    }
}

/// Returns the pull of a task, and starts it if necessary. Fails with [`PullError::Abandoned`] if
/// the pull ends before it has accepted the client.
pub(super) async fn join_or_start(
    pulls: &Arc<Pulls>,
    demand: Demand<'_>,
) -> Result<Arc<PullHandle>, PullError> {
    let running = &pulls.running;
    let task = demand.task;
    // A demand without a client cannot fall back to the upstream, so it needs the blob to be
    // stored. A transient copy is not enough, since it frees each piece once its one reader has
    // read it.
    if demand.client.is_none() {
        pulls.wait_while_transient(&task).await;
    }
    if running.is_stopping() {
        return Err(PullError::Stopping);
    }
    let start_guard = running.start_lock.lock().await;
    let Some(handle) = running.get(&task).filter(|handle| handle.accepts_clients()) else {
        return start(pulls, demand).await;
    };
    drop(start_guard);
    PullError::check_length(&handle.blob, demand.length)?;
    // The first demand for the whole blob has to make room in the cache for all of it.
    if handle.began_with_ranges
        && demand.wants_whole_blob()
        && !running.is_pulling_whole_blob(&task)
    {
        let geometry = *handle.blob.geometry();
        pulls
            .open_blob_with_room_for(task, geometry, demand.length)
            .await?;
    }
    if let Some(client) = demand.client {
        handle.events.add_client(client).await?;
    }
    Ok(handle)
}

/// Starts a pull. The caller holds [`RunningPulls::start_lock`].
async fn start(pulls: &Arc<Pulls>, demand: Demand<'_>) -> Result<Arc<PullHandle>, PullError> {
    let running = &pulls.running;
    let context = &pulls.context;
    let task = demand.task;
    if lock(&running.by_task).len() >= demand.pulls_max {
        return Err(PullError::declined("too many pulls at a time"));
    }
    let geometry = pulls.known_or_new_geometry(&task, demand.length)?;
    let needed_bytes = bytes_that_must_fit(pulls, &demand, geometry);
    let blob = pulls
        .open_blob_with_room_for(task, geometry, needed_bytes)
        .await?;
    // The place in the queue of the node's loop is reserved before the pull is created, and no
    // await follows. So the caller cannot be cancelled between the creation of the pull and the
    // message that tells the loop about it.
    let PullQueue(queue) = &context.queue;
    let queue_slot = queue.reserve().await.or(Err(PullError::Stopping))?;
    let serial = running.started_count.fetch_add(1, Ordering::Relaxed) + 1;
    let (error_sender, error_receiver) = watch::channel(None);
    let handle = Arc::new(PullHandle {
        blob,
        readers: Mutex::default(),
        readers_changed: Notify::new(),
        next_reader_id: AtomicU64::new(1),
        unavailable_pieces: Mutex::default(),
        rate_limited: Notify::new(),
        arriving: ArrivingPieces::default(),
        began_with_ranges: !demand.wants_whole_blob(),
        is_slice_of_file: demand.enclosing_file_download.is_some(),
        verifies_before_stream: context.store.verifies_before_stream(),
        download: demand
            .enclosing_file_download
            .unwrap_or_else(|| Download::new(&context.limits)),
        piece_log: PieceLog::default(),
        has_client_received_bytes: AtomicBool::new(false),
        background_fetch_count: AtomicUsize::new(0),
        events: PullSender {
            queue: queue.clone(),
            id: PullId { task, serial },
            error: error_receiver,
        },
    });
    // After a download of the task has not matched its digest, the next pull uses only the
    // upstream.
    let avoids_peers = pulls.integrity.avoids_peers(&task);
    lock(&running.by_task).insert(task, handle.clone());
    context.metrics.active_tasks.inc();
    let entry = PullEntry {
        pulls: pulls.clone(),
        handle: handle.clone(),
        _delays_stop: running.jobs.token(),
    };
    queue_slot.send(PullIo::prepare_start_input(
        entry,
        demand.ranges,
        demand.client,
        error_sender,
        avoids_peers,
    ));
    Ok(handle)
}

/// Returns the bytes that must fit into the cache before a pull starts. If the store is set to
/// verify each blob before it streams any of it, even a short range needs the whole blob.
fn bytes_that_must_fit(pulls: &Pulls, demand: &Demand<'_>, geometry: Geometry) -> u64 {
    let store = &pulls.context.store;
    let Demand { task, length, .. } = demand;
    if store.verifies_before_stream() || demand.wants_whole_blob() {
        return *length;
    }
    let stored = store
        .peek(task)
        .filter(|(stored_geometry, _)| *stored_geometry == geometry);
    let mut missing_bytes = 0;
    for range in demand.ranges {
        for piece in pieces_of(&geometry, range).iter() {
            if stored
                .as_ref()
                .is_none_or(|(_, stored_pieces)| !stored_pieces.contains(piece))
            {
                missing_bytes += u64::from(geometry.piece_length(piece));
            }
        }
    }
    // A blob that is longer than two parts and cannot fit into the cache should be read in parts.
    // The caller switches to parts when the bytes do not fit, so the whole length must fit here.
    let built_in_limits = pulls.built_in_limits();
    if missing_bytes > built_in_limits.short_range_bytes_max
        && built_in_limits.is_longer_than_two_parts(*length)
    {
        *length
    } else {
        missing_bytes
    }
}

/// A pull's entry in [`RunningPulls`]. Dropping the entry removes the pull.
pub(super) struct PullEntry {
    pub(super) pulls: Arc<Pulls>,
    pub(super) handle: Arc<PullHandle>,
    _delays_stop: TaskTrackerToken,
}

impl Drop for PullEntry {
    fn drop(&mut self) {
        let Self { pulls, handle, .. } = self;
        let task = handle.blob.task();
        let mut by_task = lock(&pulls.running.by_task);
        // A newer pull of the task may have replaced this one while it was ending.
        if by_task
            .get(task)
            .is_some_and(|current| Arc::ptr_eq(current, handle))
        {
            by_task.remove(task);
            let received = handle.download.stats.received();
            pulls.history.record_received(*task, received);
        }
        pulls.context.metrics.active_tasks.dec();
    }
}

/// A reader's position in a blob, and the pieces that it will read.
#[derive(Clone, Debug)]
pub(super) struct ReadPosition {
    /// The piece that the reader is waiting for.
    pub(super) piece: PieceIndex,
    /// `None` stands for the whole blob.
    pub(super) wanted: WantedPieces,
}

/// The state of one pull that its readers, its jobs and the node's loop share.
pub(super) struct PullHandle {
    pub(super) blob: Arc<Blob>,
    pub(super) readers: Mutex<BTreeMap<ReaderId, ReadPosition>>,
    /// Wakes the node's loop after a change of `readers` or `background_fetch_count`.
    pub(super) readers_changed: Notify,
    pub(super) next_reader_id: AtomicU64,
    /// The pieces that readers wait for and no peer offers. The set is empty unless the upstream
    /// keeps failing.
    pub(super) unavailable_pieces: Mutex<BTreeSet<PieceIndex>>,
    /// Notified periodically while only the upstream's rate limit holds the pull up, and the
    /// clients would meet that limit without the agent too. A reader may then fail early.
    pub(super) rate_limited: Notify,
    /// The pieces that are arriving from the upstream.
    pub(super) arriving: ArrivingPieces,
    /// The byte counts and the bandwidth limit, which the pulls of all slices of one file share.
    pub(super) download: Arc<Download>,
    /// Whether the pull began for some ranges only, and so may not have made room in the cache for
    /// the whole blob.
    began_with_ranges: bool,
    /// Whether the task is a segment or a part of a file. The file's reader then logs and records
    /// the outcome, in place of the pull.
    pub(super) is_slice_of_file: bool,
    /// Whether no byte is served before the whole blob is verified.
    verifies_before_stream: bool,
    /// For each piece, the member that fetched it from the upstream, and the peers that this node
    /// has sent it to.
    pub(super) piece_log: PieceLog,
    /// Whether a client has received bytes. The proxy can then no longer forward that client's
    /// request to the upstream instead.
    pub(super) has_client_received_bytes: AtomicBool,
    /// The number of *background fetches*, which keep the pull running without a reader. Each is a
    /// prefetch, or else a fetch that has no client and so uses only peers, such as the repair of
    /// pieces that are corrupt on disk.
    pub(super) background_fetch_count: AtomicUsize,
    pub(super) events: PullSender,
}

impl PullHandle {
    /// Returns whether the pull is still running, and its blob can serve a further reader.
    fn accepts_clients(&self) -> bool {
        !self.events.has_pull_ended() && !self.blob.is_transient()
    }

    /// Returns whether a background fetch is keeping the pull running.
    pub(super) fn has_background_fetch(&self) -> bool {
        self.background_fetch_count.load(Ordering::Acquire) > 0
    }

    pub(super) fn read_positions(&self) -> BTreeMap<ReaderId, ReadPosition> {
        lock(&self.readers).clone()
    }

    /// Returns the pieces that a read of `ranges` needs, or `None` for the whole blob.
    pub(super) fn pieces_needed_for(&self, ranges: &[Range<u64>]) -> WantedPieces {
        let geometry = self.blob.geometry();
        if self.verifies_before_stream || ranges.contains(&(0..geometry.length())) {
            return None;
        }
        Some(
            ranges
                .iter()
                .map(|range| pieces_of(geometry, range))
                .collect(),
        )
    }

    /// Returns whether a reader waits for one of these pieces.
    pub(super) fn is_awaited(&self, pieces: PieceRange) -> bool {
        lock(&self.readers)
            .values()
            .any(|reader| pieces.contains(reader.piece))
    }

    /// Waits for the pull to end. Returns its error if it has failed.
    pub(super) async fn wait_for_end(&self) -> Option<PullError> {
        let mut error_receiver = self.events.error.clone();
        let error = error_receiver.wait_for(Option::is_some).await.ok()?;
        error.clone()
    }
}

/// Sends the events of one pull's readers and jobs to the node's loop.
pub(super) struct PullSender {
    queue: mpsc::Sender<PullInput>,
    pub(super) id: PullId,
    /// Receives the pull's error. The channel closes when the pull ends.
    error: watch::Receiver<Option<PullError>>,
}

impl PullSender {
    fn has_pull_ended(&self) -> bool {
        self.error.has_changed().is_err() || self.error.borrow().is_some()
    }

    /// Sends an event, and waits if the queue is full.
    pub(super) async fn send(&self, event: PullEvent) -> Result<(), PullError> {
        let input = PullInput::Event(self.id, event);
        self.queue
            .send(input)
            .await
            .map_err(|_| PullError::Abandoned)
    }

    /// Sends an event unless the queue is full.
    pub(super) fn send_if_room(&self, event: PullEvent) {
        let _ = self.queue.try_send(PullInput::Event(self.id, event));
    }

    /// Adds a client to the pull. This restarts the pull's idle timeout, so that the client has
    /// time to start reading.
    async fn add_client(&self, client: PullClient) -> Result<(), PullError> {
        let (confirm, confirmed) = oneshot::channel();
        self.send(PullEvent::ClientJoined(Box::new(client), confirm))
            .await?;
        confirmed.await.map_err(|_| PullError::Abandoned)
    }

    /// Waits for `work`. If that takes longer than `delay`, sends `event` every [`times::PULSE`].
    pub(super) async fn send_periodically_during<T>(
        &self,
        work: impl Future<Output = T>,
        mut delay: Duration,
        event: impl Fn() -> PullEvent,
    ) -> T {
        let mut work = pin!(work);
        loop {
            match timeout(delay, &mut work).await {
                Ok(result) => return result,
                // If the queue is full, the event is dropped, and the next iteration sends another.
                Err(_) => self.send_if_room(event()),
            }
            delay = times::PULSE;
        }
    }
}
