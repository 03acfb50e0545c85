//! Finds or starts the one pull of a digest on this node, and lets any number of clients read from
//! it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use darter_common::lock::lock;
use darter_common::metrics::{FallbackReason, Metrics};
use darter_common::rate::RateLimits;
use darter_store::{Blob, Outcome, Reader, Store, StoreError};
use darter_swarm::identity::{ClusterKeys, NodeKey};
use darter_swarm::task::ReaderId;
use darter_swarm::times;
use darter_swarm::upload::Unshared;
use darter_swarm::wire::Offer;
use darter_tracker::{Geometry, NodeId, PieceIndex, PieceProof, PieceRange, PieceSizeRule, TaskId};
use darter_transport::{Receiver, Sender, Transport};
use darter_upstream::Upstream;
use futures_util::future::join_all;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::account::{Ended, Inflow, Received, Statement};
use super::admitted::Admitted;
use super::arriving::Arriving;
use super::fetching::Fetching;
use super::live::{Live, Trail};
use super::names::Names;
use super::origins::Asker;
use super::parts::Known;
use super::past::Past;
use super::place::Places;
use super::prefetch::{AskedSeat, Prefetch};
use super::segments::Sources;
use super::task::{Driver, Event, readers};
use super::{BlobRequest, PullError};
use crate::gossip::Gossip;
use crate::gossip::tracker::GossipTracker;
use crate::tally::Tally;
use crate::traces::Traces;

/// Events queued for a pull's loop. Further senders wait. Each piece is one event, which the loop
/// handles in microseconds.
const EVENTS_MAX: usize = 256;

/// Concurrent pulls on one node, at roughly 100 KiB each. Further clients are passed through to the
/// registry.
pub(super) const FLIGHTS_MAX: usize = 512;

/// How often a client tries to join a pull that ends at the same moment.
const JOIN_ATTEMPTS: usize = 3;

/// Pulls in progress that are displayed at a time.
const LIVE_MAX: usize = 50;

/// Blobs that failed verification and are fetched only from the registry for now.
const DISTRUSTED_MAX: usize = 1024;

/// The services that all pulls of this node share.
pub struct Context {
    /// Verifies and stores bytes.
    pub store: Arc<Store>,
    /// The client for registries.
    pub upstream: Arc<Upstream>,
    /// The client for homes.
    pub tracker: Arc<GossipTracker>,
    /// Connections to peers; `None` without a secret.
    pub transport: Option<Transport>,
    /// Membership and events; `None` without a secret.
    pub gossip: Option<Arc<Gossip>>,
    /// The cluster's keys.
    pub keys: Arc<ClusterKeys>,
    /// This node's key, which signs the pieces that it fetches.
    pub node: Arc<NodeKey>,
    /// This node's download and upload rate limits.
    pub limits: Arc<RateLimits>,
    /// Chooses the piece size of blobs that have no layout yet.
    pub piece_size: PieceSizeRule,
    /// Counters.
    pub metrics: Arc<Metrics>,
    /// Bytes received per source.
    pub tally: Arc<Tally>,
    /// Spans for a trace collector.
    pub traces: Traces,
}

/// The pulls of this node.
pub struct Flights {
    pub(super) context: Context,
    /// Permits for pieces in transit from peers.
    pub(super) places: Arc<Places>,
    pub(super) fetching: Fetching,
    flights: Mutex<BTreeMap<TaskId, Arc<Flight>>>,
    beginning: tokio::sync::Mutex<()>,
    /// Blobs that failed verification, with the proofs of their pieces.
    distrusted: Mutex<BTreeMap<TaskId, Vec<(PieceIndex, PieceProof)>>>,
    /// Recently authorized clients, by repository.
    pub(super) admitted: Admitted,
    pub(super) loops: TaskTracker,
    pub(super) stopping: CancellationToken,
    next_reader: AtomicU64,
    /// Layers that are fetched before a client requests them.
    pub(super) prefetch: Prefetch,
    pub(super) past: Past,
    pub(super) files: Known,
    names: Names,
    /// Files of unknown length that this node is reading from their sources.
    pub(super) sources: Sources,
}

/// A client's position and range in a blob.
#[derive(Clone, Copy, Debug)]
pub(super) struct Wants {
    /// The piece that the client is waiting for.
    pub(super) at: PieceIndex,
    /// The pieces that it wants, or `None` for all.
    pub(super) part: Option<PieceRange>,
}

/// The state of one pull that its clients and peers share.
pub(super) struct Flight {
    pub(super) blob: Arc<Blob>,
    pub(super) readers: Mutex<BTreeMap<ReaderId, Wants>>,
    pub(super) readers_changed: Notify,
    /// The pieces that are arriving from the registry.
    pub(super) arriving: Arriving,
    pub(super) inflow: Arc<Inflow>,
    /// Whether this is a segment or part of a file. The file then reports the outcome.
    pub(super) is_segment: bool,
    /// The origin and recipients of each piece.
    pub(super) trail: Trail,
    /// Whether a client has received bytes before their piece was stored. Its response can then no
    /// longer be replaced.
    pub(super) given: AtomicBool,
    /// The number of clients for which the blob is being prefetched.
    pub(super) ahead: AtomicUsize,
    /// The pieces that only this node has.
    pub(super) unshared: Mutex<Unshared>,
    pub(super) events: mpsc::Sender<Event>,
    failed: watch::Receiver<Option<PullError>>,
}

impl Flight {
    pub(super) fn reading(&self) -> BTreeMap<ReaderId, Wants> {
        lock(&self.readers).clone()
    }

    /// Waits for the pull to end. Returns its error if it failed.
    pub(super) async fn end(&self) -> Option<PullError> {
        let mut failed = self.failed.clone();
        failed
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|error| error.clone())
    }
}

impl Flights {
    /// Creates an empty set of pulls.
    #[must_use]
    pub fn new(context: Context) -> Arc<Self> {
        Arc::new(Self {
            context,
            places: Arc::default(),
            fetching: Fetching::default(),
            flights: Mutex::default(),
            beginning: tokio::sync::Mutex::default(),
            distrusted: Mutex::default(),
            admitted: Admitted::default(),
            loops: TaskTracker::new(),
            stopping: CancellationToken::new(),
            next_reader: AtomicU64::new(1),
            prefetch: Prefetch::default(),
            past: Past::default(),
            files: Known::default(),
            names: Names::default(),
            sources: Sources::default(),
        })
    }

    /// Opens a blob for reading, and pulls it if it is not cached. The stream reports failures that
    /// occur before the first bytes.
    ///
    /// # Errors
    /// See [`PullError`]. The client has received nothing yet, so its request can be passed through
    /// to the registry.
    pub async fn open(self: &Arc<Self>, request: BlobRequest) -> Result<BlobStream, PullError> {
        match self.open_for(request.clone(), None).await {
            Err(PullError::Full { .. }) if self.may_go_in_parts(&request) => {
                self.open_parts(request, Duration::ZERO).await
            }
            opened => opened,
        }
    }

    /// Opens a blob, or a part whose bytes are counted towards `file`.
    pub(super) async fn open_for(
        self: &Arc<Self>,
        request: BlobRequest,
        file: Option<Arc<Inflow>>,
    ) -> Result<BlobStream, PullError> {
        if request.length == 0 || request.range.is_empty() {
            return Err(PullError::Unsuited {
                reason: "it is empty".to_owned(),
            });
        }
        if let Some(client) = &request.client {
            self.admitted.note(client, Instant::now());
        }
        let asked = self.note_asked(&request);
        if let Some(blob) = self.whole(&request.task) {
            if blob.geometry().length() != request.length {
                return Err(PullError::Unsuited {
                    reason: "its length differs from the expected length".to_owned(),
                });
            }
            let reader = blob.reader(request.range);
            return Ok(Reading {
                reader,
                seat: None,
                asked,
            }
            .stream());
        }
        for _ in 0..JOIN_ATTEMPTS {
            let (wanted, asker) = ((request.task, request.length), Asker::of(&request));
            let flight = self
                .join(
                    wanted,
                    &request.range,
                    Some(asker),
                    file.clone(),
                    FLIGHTS_MAX,
                )
                .await?;
            let id = ReaderId(self.next_reader.fetch_add(1, Ordering::Relaxed));
            if flight
                .events
                .send(Event::Client(Box::new(Asker::of(&request))))
                .await
                .is_ok()
            {
                let reader = flight.blob.reader(request.range.clone());
                let seat = Some(Seat::take(flight, id, &request.range));
                return Ok(Reading {
                    reader,
                    seat,
                    asked,
                }
                .stream());
            }
            self.forget(&request.task, &flight);
        }
        Err(PullError::Unavailable {
            reason: "the pull ended repeatedly before the client could join".to_owned(),
        })
    }

    /// Opens a blob without contacting a registry.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub async fn open_from_peers(
        self: &Arc<Self>,
        task: TaskId,
        length: u64,
        range: Range<u64>,
    ) -> Result<BlobStream, PullError> {
        if let Some(blob) = self
            .whole(&task)
            .filter(|blob| blob.geometry().length() == length)
        {
            return Ok(Reading {
                reader: blob.reader(range),
                seat: None,
                asked: None,
            }
            .stream());
        }
        let flight = self
            .join((task, length), &range, None, None, FLIGHTS_MAX)
            .await?;
        let id = ReaderId(self.next_reader.fetch_add(1, Ordering::Relaxed));
        let reader = flight.blob.reader(range.clone());
        Ok(Reading {
            reader,
            seat: Some(Seat::take(flight, id, &range)),
            asked: None,
        }
        .stream())
    }

    /// Returns the pull of a blob, starting one unless `flights_max` are running. Without an
    /// `asker`, only peers are used. A segment's bytes are counted towards `file`.
    pub(super) async fn join(
        self: &Arc<Self>,
        (task, length): (TaskId, u64),
        range: &Range<u64>,
        asker: Option<Asker>,
        file: Option<Arc<Inflow>>,
        flights_max: usize,
    ) -> Result<Arc<Flight>, PullError> {
        if self.stopping.is_cancelled() {
            return Err(PullError::Stopping);
        }
        // Start one pull at a time, so that a task cannot get a second pull during eviction.
        let _beginning = self.beginning.lock().await;
        // A pull that is shutting down accepts no new clients.
        if let Some(flight) = lock(&self.flights)
            .get(&task)
            .filter(|flight| !flight.events.is_closed())
        {
            if flight.blob.geometry().length() != length {
                return Err(PullError::Unsuited {
                    reason: "its length differs from the expected length".to_owned(),
                });
            }
            return Ok(flight.clone());
        }
        if lock(&self.flights).len() >= flights_max {
            return Err(PullError::Unsuited {
                reason: "too many pulls at a time".to_owned(),
            });
        }
        let geometry = self.geometry(&task, length)?;
        let blob = self.create(task, geometry).await?;
        let (events, receiver) = mpsc::channel(EVENTS_MAX);
        let (failed, failure) = watch::channel(None);
        let flight = Arc::new(Flight {
            blob,
            readers: Mutex::default(),
            readers_changed: Notify::new(),
            arriving: Arriving::default(),
            is_segment: file.is_some(),
            inflow: file.unwrap_or_else(|| Inflow::new(&self.context.limits)),
            trail: Trail::default(),
            given: AtomicBool::new(false),
            ahead: AtomicUsize::new(0),
            unshared: Mutex::default(),
            events,
            failed: failure,
        });
        let alone = lock(&self.distrusted).contains_key(&task);
        let driver = Driver::new(
            self.clone(),
            flight.clone(),
            (range, asker),
            receiver,
            failed,
            alone,
        );
        let stopping = self.stopping.clone();
        let (flights_again, ended) = (self.clone(), flight.clone());
        lock(&self.flights).insert(task, flight.clone());
        self.loops.spawn(async move {
            driver.run(stopping).await;
            flights_again.forget(&task, &ended);
        });
        Ok(flight)
    }

    /// Returns the blob if it is complete in the cache.
    pub(super) fn whole(&self, task: &TaskId) -> Option<Arc<Blob>> {
        self.context
            .store
            .find(task)
            .filter(|blob| blob.state().borrow().outcome == Outcome::Complete)
    }

    /// Reserves space for a blob. Prefetched blobs that are still unread are released if necessary.
    pub(super) async fn create(
        &self,
        task: TaskId,
        geometry: Geometry,
    ) -> Result<Arc<Blob>, PullError> {
        let create = async || {
            let store = self.context.store.clone();
            let created = tokio::task::spawn_blocking(move || store.create(&task, geometry)).await;
            created.map_err(|_| PullError::Stopping)
        };
        match create().await? {
            Err(StoreError::Full { .. }) if self.prefetch.let_go() => Ok(create().await??),
            created => Ok(created?),
        }
    }

    /// Returns the blob's piece layout: the stored one, else the cluster's, else a new one by the
    /// rule.
    pub(super) fn geometry(&self, task: &TaskId, length: u64) -> Result<Geometry, PullError> {
        let known = self
            .context
            .gossip
            .as_ref()
            .and_then(|gossip| gossip.geometry(task));
        let stored = self.context.store.find(task).map(|blob| *blob.geometry());
        if let Some(geometry) = stored
            .or(known)
            .filter(|geometry| geometry.length() == length)
        {
            return Ok(geometry);
        }
        Geometry::new(length, self.context.piece_size.piece_size(length)).map_err(|error| {
            PullError::Unsuited {
                reason: error.to_string(),
            }
        })
    }

    /// Hands an incoming session to the pull of its task. Returns the stream if there is no such
    /// pull.
    pub(crate) async fn session(
        &self,
        peer: NodeId,
        offer: Offer,
        sender: Sender,
        receiver: Receiver,
    ) -> Result<(), (Sender, Receiver)> {
        let Some(flight) = lock(&self.flights).get(&offer.task).cloned() else {
            return Err((sender, receiver));
        };
        let event = Event::Session(Box::new((peer, offer, sender, receiver)));
        match flight.events.send(event).await {
            Ok(()) => Ok(()),
            Err(mpsc::error::SendError(Event::Session(session))) => {
                let (_, _, sender, receiver) = *session;
                Err((sender, receiver))
            }
            Err(_) => Ok(()),
        }
    }

    /// Records that a piece was uploaded to `peer`, so that its fetcher may request more.
    pub(crate) fn uploaded(&self, task: &TaskId, peer: NodeId, piece: PieceIndex) {
        if let Some(flight) = lock(&self.flights).get(task) {
            flight
                .trail
                .gave(peer, piece, flight.blob.geometry().pieces());
            // If the queue is full, the piece counts as uploaded some time later.
            let _ = flight.events.try_send(Event::Uploaded(piece));
        }
    }

    /// Returns the piece to suggest with the next turn. During a pull, this is a piece that no
    /// other member has. Otherwise `stored` chooses.
    pub(crate) fn name_piece(
        &self,
        task: &TaskId,
        stored: impl FnOnce() -> Option<PieceIndex>,
    ) -> Option<PieceIndex> {
        let flight = lock(&self.flights).get(task).cloned();
        flight.map_or_else(stored, |flight| lock(&flight.unshared).name())
    }

    /// Returns the download rate from peers in bytes per second, if known.
    pub(crate) fn rate(&self) -> Option<u64> {
        self.places.rate()
    }

    /// Returns the missing bytes of a blob, rounded to whole pieces, or `None` if it is not being
    /// pulled.
    pub(super) fn lacks(&self, task: &TaskId) -> Option<u64> {
        let flight = lock(&self.flights).get(task).cloned()?;
        let (geometry, held) = (flight.blob.geometry(), flight.blob.held());
        Some(u64::from(geometry.pieces() - held.count()) * u64::from(geometry.piece_size().bytes()))
    }

    /// Allows more pieces in transit when peers are slow to respond.
    pub(crate) fn widen(&self, answer: Duration) {
        self.places.widen(answer);
    }

    /// Returns the bytes by source of a task's current or last pull.
    #[must_use]
    pub fn received(&self, task: &TaskId) -> Option<Received> {
        let flight = lock(&self.flights).get(task).cloned();
        flight
            .map(|flight| flight.inflow.account.received())
            .or_else(|| self.past.received(task))
    }

    /// Returns the map from blobs to images.
    #[must_use]
    pub fn names(&self) -> &Names {
        &self.names
    }

    /// Returns a task's readable name: its image, or its file if that was pulled recently.
    #[must_use]
    pub fn name(&self, task: &TaskId) -> Option<String> {
        task.content()
            .and_then(|digest| self.names.of(&digest))
            .or_else(|| self.past.name(task))
    }

    /// Returns this node's download and upload rate limits.
    #[must_use]
    pub fn limits(&self) -> Arc<RateLimits> {
        self.context.limits.clone()
    }

    /// Returns the sink for trace spans, which uploads also use.
    #[must_use]
    pub fn traces(&self) -> Traces {
        self.context.traces.clone()
    }

    /// Returns snapshots of a limited number of pulls in progress. Single-piece pulls have no
    /// useful map and are skipped.
    pub async fn live(&self) -> Vec<Live> {
        let cut = |flight: &&Arc<Flight>| flight.blob.geometry().pieces() > 1;
        let flights: Vec<_> = lock(&self.flights)
            .values()
            .filter(cut)
            .take(LIVE_MAX)
            .cloned()
            .collect();
        let looks = flights.iter().map(|flight| async {
            let (answer, look) = oneshot::channel();
            flight.events.try_send(Event::Look(answer)).ok()?;
            tokio::time::timeout(times::PULSE, look).await.ok()?.ok()
        });
        join_all(looks).await.into_iter().flatten().collect()
    }

    /// Returns the final snapshots of recent pulls, newest first.
    #[must_use]
    pub fn last_looks(&self) -> Vec<Live> {
        self.past.shown()
    }

    /// Returns the records of recent pulls, newest first.
    #[must_use]
    pub fn ended(&self) -> Vec<Ended> {
        self.past.ended()
    }

    /// Reports the outcome of a file, whose parts do not report their own.
    pub(super) fn tell_of_file(
        &self,
        task: &TaskId,
        name: String,
        statement: &Statement,
        outcome: &Result<(), PullError>,
    ) {
        statement.log(task, outcome);
        self.context
            .traces
            .pull(task, self.context.node.id(), || statement.step(outcome));
        self.past.note(statement.ended(task, name, outcome), None);
    }

    /// Returns the tasks that are being pulled.
    #[must_use]
    pub fn active(&self) -> BTreeSet<TaskId> {
        lock(&self.flights).keys().copied().collect()
    }

    /// Stops every pull and waits for the loops. Responses to clients are aborted.
    pub async fn stop(&self) {
        self.stopping.cancel();
        self.loops.close();
        self.loops.wait().await;
    }

    fn forget(&self, task: &TaskId, flight: &Arc<Flight>) {
        let mut flights = lock(&self.flights);
        if flights
            .get(task)
            .is_some_and(|current| Arc::ptr_eq(current, flight))
        {
            flights.remove(task);
            self.past.account(*task, flight.inflow.account.received());
        }
    }

    /// Discards a blob that does not match its digest. Its next pull uses only the registry.
    pub(super) fn distrust(&self, blob: &Blob) {
        let task = *blob.task();
        tracing::error!(
            %task,
            "the bytes do not match the digest: discarded; the next pull uses only the registry"
        );
        self.context.metrics.fallback(FallbackReason::Poisoned);
        let mut distrusted = lock(&self.distrusted);
        if distrusted.len() >= DISTRUSTED_MAX {
            distrusted.pop_first();
        }
        distrusted.entry(task).or_insert_with(|| blob.proofs());
        drop(distrusted);
        self.context.store.discard(&task);
    }

    /// Clears the distrust of a blob that has now been verified. Returns the earlier proofs that
    /// vouched for different bytes.
    pub(super) fn settled(&self, blob: &Blob) -> Vec<(PieceIndex, PieceProof)> {
        let Some(before) = lock(&self.distrusted).remove(blob.task()) else {
            return Vec::new();
        };
        let right: BTreeMap<PieceIndex, PieceProof> = blob.proofs().into_iter().collect();
        let wrong = |(piece, proof): &(PieceIndex, PieceProof)| {
            right
                .get(piece)
                .is_some_and(|right| right.digest != proof.digest)
        };
        before.into_iter().filter(wrong).collect()
    }
}

impl std::fmt::Debug for Flights {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Flights")
            .field("active", &lock(&self.flights).len())
            .finish_non_exhaustive()
    }
}

/// A client's registration as a reader of a pull. Dropping it removes the reader.
struct Seat {
    flight: Arc<Flight>,
    id: ReaderId,
    part: Option<PieceRange>,
    at: Option<PieceIndex>,
}

impl Seat {
    fn take(flight: Arc<Flight>, id: ReaderId, bytes: &Range<u64>) -> Self {
        let part = readers::part(flight.blob.geometry(), bytes);
        Self {
            flight,
            id,
            part,
            at: None,
        }
    }

    fn waits_for(&mut self, piece: PieceIndex) {
        if self.at.replace(piece) != Some(piece) {
            lock(&self.flight.readers).insert(
                self.id,
                Wants {
                    at: piece,
                    part: self.part,
                },
            );
            self.flight.readers_changed.notify_one();
        }
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        lock(&self.flight.readers).remove(&self.id);
        self.flight.readers_changed.notify_one();
    }
}

/// The requested bytes in order, each released once it has passed its checks.
pub type BlobStream = BoxStream<'static, Result<Bytes, PullError>>;

struct Reading {
    reader: Reader,
    seat: Option<Seat>,
    /// Keeps the request active for prefetching until the response ends.
    asked: Option<AskedSeat>,
}

impl Reading {
    fn stream(self) -> BlobStream {
        stream::unfold(Some(self), |reading| async {
            let mut reading = reading?;
            let piece = reading.reader.position();
            match reading.next().await {
                Ok(Some(bytes)) => {
                    if reading.reader.position() != piece
                        && let Some(asked) = &mut reading.asked
                    {
                        asked.given();
                    }
                    Some((Ok(bytes), Some(reading)))
                }
                Ok(None) => None,
                Err(error) => Some((Err(error), None)),
            }
        })
        .boxed()
    }

    async fn next(&mut self) -> Result<Option<Bytes>, PullError> {
        let Some(seat) = &mut self.seat else {
            return Ok(self.reader.next().await?);
        };
        seat.waits_for(self.reader.position());
        let (flight, next, at) = (
            seat.flight.clone(),
            self.reader.position(),
            self.reader.offset(),
        );
        let arrives = self.reader.may_run_ahead();
        let ended = tokio::select! {
            // Stored bytes are served even if the pull has failed since.
            biased;
            bytes = self.reader.next() => match bytes {
                // The pull that discarded the blob has the actual error.
                Err(StoreError::Gone) => flight.end().await.or(Some(StoreError::Gone.into())),
                bytes => return Ok(bytes?),
            },
            bytes = flight.arriving.after(next, at - flight.blob.geometry().offset(next)),
                if arrives =>
            {
                flight.given.store(true, Ordering::Release);
                return Ok(Some(self.reader.run_ahead(bytes)));
            }
            ended = flight.end() => ended,
        };
        match ended {
            Some(error) => Err(error),
            // The loop ended without an error, and everything is stored.
            None if self.reader.blob().state().borrow().outcome == Outcome::Complete => {
                Ok(self.reader.next().await?)
            }
            // The loop failed unexpectedly, so no more bytes will arrive.
            None => Err(PullError::Unavailable {
                reason: "the pull ended unexpectedly".to_owned(),
            }),
        }
    }
}
