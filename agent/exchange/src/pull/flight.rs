//! One pull per digest per node: finds the one in progress or begins it, and lets any number of clients read from it.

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

/// Events that wait for a pull's loop; whoever sends more waits. A piece is an event, and the loop takes microseconds.
const EVENTS_MAX: usize = 256;

/// Pulls at a time on one node; a client beyond that is passed on to the registry. Each costs some 100 KiB.
pub(super) const FLIGHTS_MAX: usize = 512;

/// How often a client is let into a pull that ends at the same moment.
const JOIN_ATTEMPTS: usize = 3;

/// Pulls in progress that are shown at a time.
const LIVE_MAX: usize = 50;

/// Blobs that failed their digest and are fetched from the registry alone for now.
const DISTRUSTED_MAX: usize = 1024;

/// What every pull of this node works with.
pub struct Context {
    /// Where bytes are checked and kept.
    pub store: Arc<Store>,
    /// Registries.
    pub upstream: Arc<Upstream>,
    /// The homes.
    pub tracker: Arc<GossipTracker>,
    /// Peers; `None` without a secret.
    pub transport: Option<Transport>,
    /// Membership and events; `None` without a secret.
    pub gossip: Option<Arc<Gossip>>,
    /// The cluster's keys.
    pub keys: Arc<ClusterKeys>,
    /// This node's key, which vouches for what it fetches.
    pub node: Arc<NodeKey>,
    /// The limits on how fast this node receives and sends.
    pub limits: Arc<RateLimits>,
    /// How blobs are cut where nobody has cut them yet.
    pub piece_size: PieceSizeRule,
    /// Counters.
    pub metrics: Arc<Metrics>,
    /// What came from where.
    pub tally: Arc<Tally>,
    /// What is told to a collector.
    pub traces: Traces,
}

/// The pulls of this node.
pub struct Flights {
    pub(super) context: Context,
    /// For pieces on their way from peers.
    pub(super) places: Arc<Places>,
    pub(super) fetching: Fetching,
    flights: Mutex<BTreeMap<TaskId, Arc<Flight>>>,
    beginning: tokio::sync::Mutex<()>,
    /// Blobs whose bytes did not match, with the proofs of those who vouched for them.
    distrusted: Mutex<BTreeMap<TaskId, Vec<(PieceIndex, PieceProof)>>>,
    /// Who was let into which repositories lately.
    pub(super) admitted: Admitted,
    pub(super) loops: TaskTracker,
    pub(super) stopping: CancellationToken,
    next_reader: AtomicU64,
    /// What is started before it is asked for.
    pub(super) prefetch: Prefetch,
    pub(super) past: Past,
    pub(super) files: Known,
    names: Names,
    /// Files of unknown length that are read from their sources.
    pub(super) sources: Sources,
}

/// What a client reads of a blob.
#[derive(Clone, Copy, Debug)]
pub(super) struct Wants {
    /// The piece that it waits for.
    pub(super) at: PieceIndex,
    /// What it wants; `None` is everything.
    pub(super) part: Option<PieceRange>,
}

/// One pull, as its clients and peers see it.
pub(super) struct Flight {
    pub(super) blob: Arc<Blob>,
    pub(super) readers: Mutex<BTreeMap<ReaderId, Wants>>,
    pub(super) readers_changed: Notify,
    /// What comes from the registry at this moment.
    pub(super) arriving: Arriving,
    pub(super) inflow: Arc<Inflow>,
    /// Whether it is a segment or a part of a file, which says what became of it.
    pub(super) is_segment: bool,
    /// Which piece went which way.
    pub(super) trail: Trail,
    /// Whether a client was given bytes before their piece was stored: no other answer can be given to it any more.
    pub(super) given: AtomicBool,
    /// For how many clients it is fetched ahead of their asking.
    pub(super) ahead: AtomicUsize,
    /// What this node alone has of it.
    pub(super) unshared: Mutex<Unshared>,
    pub(super) events: mpsc::Sender<Event>,
    failed: watch::Receiver<Option<PullError>>,
}

impl Flight {
    pub(super) fn reading(&self) -> BTreeMap<ReaderId, Wants> {
        lock(&self.readers).clone()
    }

    /// Waits for the end of the pull: why it failed, or nothing if it did not.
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
    /// No pulls yet.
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

    /// Opens a blob for reading, and pulls it if it is not here. Failures before the first bytes come from the stream.
    ///
    /// # Errors
    /// See [`PullError`]; nothing was given to the client yet, so its request may be passed on to the registry.
    pub async fn open(self: &Arc<Self>, request: BlobRequest) -> Result<BlobStream, PullError> {
        match self.open_for(request.clone(), None).await {
            Err(PullError::Full { .. }) if self.may_go_in_parts(&request) => {
                self.open_parts(request, Duration::ZERO).await
            }
            opened => opened,
        }
    }

    /// The same for a part, which counts for its `file`.
    pub(super) async fn open_for(
        self: &Arc<Self>,
        request: BlobRequest,
        file: Option<Arc<Inflow>>,
    ) -> Result<BlobStream, PullError> {
        if request.length == 0 || request.range.is_empty() {
            return Err(PullError::Unsuited {
                reason: "it has no bytes".to_owned(),
            });
        }
        if let Some(client) = &request.client {
            self.admitted.note(client, Instant::now());
        }
        let asked = self.note_asked(&request);
        if let Some(blob) = self.whole(&request.task) {
            if blob.geometry().length() != request.length {
                return Err(PullError::Unsuited {
                    reason: "its length is another than was said".to_owned(),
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
            reason: "the pull ended again and again".to_owned(),
        })
    }

    /// Opens a blob that no registry is asked for.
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

    /// The pull of a blob, begun if there is none, unless there are `flights_max` already. Without an asker peers alone
    /// are asked. A segment of a `file` counts for that.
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
        // One blob is begun at a time, so that no two are begun for one task while room is made on the disk.
        let _beginning = self.beginning.lock().await;
        // One that says its goodbyes takes nobody in any more.
        if let Some(flight) = lock(&self.flights)
            .get(&task)
            .filter(|flight| !flight.events.is_closed())
        {
            if flight.blob.geometry().length() != length {
                return Err(PullError::Unsuited {
                    reason: "its length is another than was said".to_owned(),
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

    /// A blob that is whole here.
    pub(super) fn whole(&self, task: &TaskId) -> Option<Arc<Blob>> {
        self.context
            .store
            .find(task)
            .filter(|blob| blob.state().borrow().outcome == Outcome::Complete)
    }

    /// Room for a blob. What was fetched ahead and not read yet makes room for what is asked for.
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

    /// How the blob is cut: as the cluster does already, as a former run of this node did, or by the rule.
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

    /// Hands a session that a peer began to the pull of its task; gives it back if there is none.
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

    /// Notes that a piece was uploaded to `peer`, so that its fetcher may ask for more.
    pub(crate) fn uploaded(&self, task: &TaskId, peer: NodeId, piece: PieceIndex) {
        if let Some(flight) = lock(&self.flights).get(task) {
            flight
                .trail
                .gave(peer, piece, flight.blob.geometry().pieces());
            // Where the queue is full the piece counts as uploaded some time later.
            let _ = flight.events.try_send(Event::Uploaded(piece));
        }
    }

    /// The piece to name on the next turn that is offered: one that nobody else has, while this is being pulled, and else what
    /// `stored` says.
    pub(crate) fn name_piece(
        &self,
        task: &TaskId,
        stored: impl FnOnce() -> Option<PieceIndex>,
    ) -> Option<PieceIndex> {
        let flight = lock(&self.flights).get(task).cloned();
        flight.map_or_else(stored, |flight| lock(&flight.unshared).name())
    }

    /// What comes from peers, in bytes per second, as far as that is known.
    pub(crate) fn rate(&self) -> Option<u64> {
        self.places.rate()
    }

    /// How many bytes lack of a blob that is being pulled, to a piece; nothing of one that is not.
    pub(super) fn lacks(&self, task: &TaskId) -> Option<u64> {
        let flight = lock(&self.flights).get(task).cloned()?;
        let (geometry, held) = (flight.blob.geometry(), flight.blob.held());
        Some(u64::from(geometry.pieces() - held.count()) * u64::from(geometry.piece_size().bytes()))
    }

    /// Lets more pieces than usual be on their way here where peers take long to answer.
    pub(crate) fn widen(&self, answer: Duration) {
        self.places.widen(answer);
    }

    /// What a pull has got from where, or the last one of that task.
    #[must_use]
    pub fn received(&self, task: &TaskId) -> Option<Received> {
        let flight = lock(&self.flights).get(task).cloned();
        flight
            .map(|flight| flight.inflow.account.received())
            .or_else(|| self.past.received(task))
    }

    /// Which images blobs are of.
    #[must_use]
    pub fn names(&self) -> &Names {
        &self.names
    }

    /// What a task is called by people: its image, or its file if that was pulled lately.
    #[must_use]
    pub fn name(&self, task: &TaskId) -> Option<String> {
        task.content()
            .and_then(|digest| self.names.of(&digest))
            .or_else(|| self.past.name(task))
    }

    /// The limits on how fast this node receives and sends.
    #[must_use]
    pub fn limits(&self) -> Arc<RateLimits> {
        self.context.limits.clone()
    }

    /// Where it is noted what is given to others.
    #[must_use]
    pub fn traces(&self) -> Traces {
        self.context.traces.clone()
    }

    /// The pulls in progress, up to a number that people can look at, as their loops see them. One piece makes no map.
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

    /// The last pulls as they looked at their end, the last one first.
    #[must_use]
    pub fn last_looks(&self) -> Vec<Live> {
        self.past.shown()
    }

    /// How the last pulls went, the last one first.
    #[must_use]
    pub fn ended(&self) -> Vec<Ended> {
        self.past.ended()
    }

    /// Says how a file went whose parts say nothing of themselves.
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

    /// The tasks that are being pulled.
    #[must_use]
    pub fn active(&self) -> BTreeSet<TaskId> {
        lock(&self.flights).keys().copied().collect()
    }

    /// Ends every pull and waits for their loops. Clients' responses are cut.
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

    /// Throws a blob away that does not match its digest. The next pull of it asks the registry alone.
    pub(super) fn distrust(&self, blob: &Blob) {
        let task = *blob.task();
        tracing::error!(%task, "the bytes do not match the digest: thrown away, the registry alone is asked next");
        self.context.metrics.fallback(FallbackReason::Poisoned);
        let mut distrusted = lock(&self.distrusted);
        if distrusted.len() >= DISTRUSTED_MAX {
            distrusted.pop_first();
        }
        distrusted.entry(task).or_insert_with(|| blob.proofs());
        drop(distrusted);
        self.context.store.discard(&task);
    }

    /// A distrusted blob was fetched again and is right: whoever vouched for other bytes is named.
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

/// A client's place among the readers of a pull, given up when it goes.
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

/// The bytes that a client asked for, in order, as they become known to be right.
pub type BlobStream = BoxStream<'static, Result<Bytes, PullError>>;

struct Reading {
    reader: Reader,
    seat: Option<Seat>,
    /// The client counts as asking until its response ends.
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
            // What is stored is given even if the pull has failed meanwhile.
            biased;
            bytes = self.reader.next() => match bytes {
                // The pull that threw the blob away knows why.
                Err(StoreError::Gone) => flight.end().await.or(Some(StoreError::Gone.into())),
                bytes => return Ok(bytes?),
            },
            bytes = flight.arriving.after(next, at - flight.blob.geometry().offset(next)), if arrives => {
                flight.given.store(true, Ordering::Release);
                return Ok(Some(self.reader.run_ahead(bytes)));
            }
            ended = flight.end() => ended,
        };
        match ended {
            Some(error) => Err(error),
            // The loop has ended without a verdict: everything is stored.
            None if self.reader.blob().state().borrow().outcome == Outcome::Complete => {
                Ok(self.reader.next().await?)
            }
            // It has failed in a way that nobody foresaw, and nothing more would ever come.
            None => Err(PullError::Unavailable {
                reason: "the pull broke off".to_owned(),
            }),
        }
    }
}
