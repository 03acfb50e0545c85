//! Accepts the streams that peers open, and serves each in its own tokio task.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use darter_common::lock::lock;
use darter_common::metrics::Metrics;
use darter_common::rate::RateLimits;
use darter_store::{Blob, BlobStatus, Store, StoreError};
use darter_swarm::times;
use darter_swarm::tuning::Tuning;
use darter_swarm::upload::{Ticket, UploadStep, Uploads};
use darter_swarm::wire::{Offer, Open, PieceReply, SessionFrame, TurnFrame, TurnReply};
use darter_tracker::{Added, NodeId, PieceIndex, TaskId};
use darter_transport::{
    FrameReceiver, FrameSender, IncomingStream, NetError, PeerStream, Transport,
};
use futures_util::future::BoxFuture;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::command;
use crate::gossip::home::HomeHandle;
use crate::introductions::MemberNames;
use crate::pull::Pulls;
use crate::traces::{FinishedSpan, SpanKind, Traces};

/// Streams served at a time. Further streams wait in the transport. A stream costs a few kilobytes,
/// and piece buffers are bounded by [`Uploads::slots`] and [`LINGERING_MAX`].
const STREAMS_MAX: usize = 4096;

/// An upload is aborted after this long, so that no peer can hold a slot indefinitely.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(30);

/// Uploads to silent peers that continue without a slot. Together with the slots, this bounds the
/// piece bytes in memory.
const LINGERING_MAX: usize = 4 * Tuning::DEFAULT.uploads;

/// Serves a stream that began with [`Open::Images`].
pub type ServeImages =
    Box<dyn Fn(PeerStream) -> BoxFuture<'static, Result<(), NetError>> + Send + Sync>;

/// Serves peers.
pub struct Uploader {
    store: Arc<Store>,
    pulls: Arc<Pulls>,
    home: HomeHandle,
    metrics: Arc<Metrics>,
    limits: Arc<RateLimits>,
    traces: Traces,
    introductions: Arc<MemberNames>,
    images: ServeImages,
    queue: Mutex<UploadQueue>,
    lingering: Semaphore,
}

/// The active and waiting uploads. The lock is held only for look-ups, never across an await.
#[derive(Default)]
struct UploadQueue {
    uploads: Uploads,
    requests: BTreeMap<Ticket, QueuedUpload>,
}

/// A request that is queued, has been offered a turn, or is being served.
struct QueuedUpload {
    peer: NodeId,
    task: TaskId,
    /// Signals that the turn is available.
    offer: Option<oneshot::Sender<()>>,
    /// The time of the offer.
    offered: Option<Instant>,
    /// Signals that the upload may start.
    serve: Option<oneshot::Sender<()>>,
    served: Option<oneshot::Receiver<()>>,
    /// Whether the peer has named a piece. The turn then no longer belongs to the stream on which
    /// it was offered.
    taken: bool,
}

impl UploadQueue {
    /// Queues a request for a turn. The receiver fires when the turn is available. `None` means
    /// busy.
    fn enqueue(
        &mut self,
        peer: NodeId,
        task: TaskId,
        holds: u32,
    ) -> Option<(Ticket, oneshot::Receiver<()>)> {
        let (ticket, steps) = self.uploads.request(task, peer, holds)?;
        let ((offer, offered), (serve, served)) = (oneshot::channel(), oneshot::channel());
        let request = QueuedUpload {
            peer,
            task,
            offer: Some(offer),
            offered: None,
            serve: Some(serve),
            served: Some(served),
            taken: false,
        };
        self.requests.insert(ticket, request);
        self.apply_steps(steps);
        Some((ticket, offered))
    }

    /// Uses a turn for a piece of at most `bytes`. The receiver fires when the upload may start.
    /// Returns `None` if the peer does not hold this turn.
    fn take(
        &mut self,
        ticket: Ticket,
        (peer, task): (NodeId, TaskId),
        (piece, bytes): (PieceIndex, u32),
    ) -> Option<oneshot::Receiver<()>> {
        let own = |request: &&mut QueuedUpload| {
            request.peer == peer && request.task == task && request.offer.is_none()
        };
        let served = self.requests.get_mut(&ticket).filter(own)?.served.take()?;
        let request = self.requests.get_mut(&ticket)?;
        request.taken = true;
        let offer_age = request
            .offered
            .map(|offered| offered.elapsed())
            .unwrap_or_default();
        let steps = self.uploads.take(ticket, piece, bytes, offer_age);
        self.apply_steps(steps);
        Some(served)
    }

    /// Records that the offer is being sent now.
    fn mark_offered(&mut self, ticket: Ticket) {
        if let Some(request) = self.requests.get_mut(&ticket) {
            request.offered = Some(Instant::now());
        }
    }

    fn finish(&mut self, ticket: Ticket) {
        self.requests.remove(&ticket);
        let steps = self.uploads.finish(ticket);
        self.apply_steps(steps);
    }

    /// Signals the requests that `steps` refer to. A request that was cancelled in the meantime
    /// releases its own turn.
    fn apply_steps(&mut self, steps: Vec<UploadStep>) {
        for step in steps {
            let (UploadStep::Offer(ticket) | UploadStep::Serve(ticket)) = step;
            let Some(request) = self.requests.get_mut(&ticket) else {
                continue;
            };
            let signal = match step {
                UploadStep::Offer(_) => {
                    request.offered = Some(Instant::now());
                    request.offer.take()
                }
                UploadStep::Serve(_) => request.serve.take(),
            };
            if let Some(signal) = signal {
                let _ = signal.send(());
            }
        }
    }
}

/// A queue entry or an upload slot, released on drop.
struct UploadPermit {
    uploader: Arc<Uploader>,
    ticket: Ticket,
    /// Whether the peer has named its piece.
    taken: bool,
}

impl Drop for UploadPermit {
    fn drop(&mut self) {
        self.uploader.queue(|queue| {
            // Once the piece is named, the turn belongs to the stream that serves it.
            if queue
                .requests
                .get(&self.ticket)
                .is_some_and(|request| request.taken == self.taken)
            {
                queue.finish(self.ticket);
            }
        });
    }
}

impl Uploader {
    /// Creates an uploader for the blobs in `store` and the pulls in progress. Tracker calls go to
    /// `home`.
    #[must_use]
    pub fn new(
        store: Arc<Store>,
        pulls: Arc<Pulls>,
        home: HomeHandle,
        introductions: Arc<MemberNames>,
        images: ServeImages,
        metrics: Arc<Metrics>,
    ) -> Arc<Self> {
        let (queue, lingering) = (Mutex::default(), Semaphore::new(LINGERING_MAX));
        let (limits, traces) = (pulls.limits(), pulls.traces());
        let uploader = Self {
            store,
            pulls,
            home,
            metrics,
            limits,
            traces,
            introductions,
            images,
            queue,
            lingering,
        };
        uploader.update_slots_metric();
        Arc::new(uploader)
    }

    /// Serves until `stopping`, then gives uploads up to `drain` to finish.
    pub fn run(
        self: Arc<Self>,
        transport: Transport,
        stopping: CancellationToken,
        drain: Duration,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut streams = JoinSet::new();
            let stream_permits = Arc::new(Semaphore::new(STREAMS_MAX));
            loop {
                // The semaphore is never closed.
                let Ok(permit) = stream_permits.clone().acquire_owned().await else {
                    return;
                };
                tokio::select! {
                    () = stopping.cancelled() => break,
                    incoming = transport.accept() => {
                        let Some(incoming) = incoming else { break };
                        let (uploader, transport) = (self.clone(), transport.clone());
                        streams.spawn(async move {
                            let (peer, remote) = (incoming.peer, incoming.remote);
                            if let Err(error) = uploader.serve(incoming, &transport).await {
                                tracing::debug!(%peer, %remote, %error, "a peer's stream failed");
                            }
                            drop(permit);
                        });
                        while streams.try_join_next().is_some() {}
                    }
                }
            }
            // Wait only for uploads, because a peer can keep a session open indefinitely.
            let done = async {
                while self.queue(|queue| queue.uploads.active()) > 0
                    && streams.join_next().await.is_some()
                {}
            };
            let _ = tokio::time::timeout(drain, done).await;
            streams.shutdown().await;
        })
    }

    async fn serve(
        self: Arc<Self>,
        incoming: IncomingStream,
        transport: &Transport,
    ) -> Result<(), NetError> {
        let IncomingStream {
            peer, mut stream, ..
        } = incoming;
        let Ok(open) = tokio::time::timeout(times::TIMEOUT, stream.receive::<Open>()).await else {
            return Ok(());
        };
        match open? {
            None => Ok(()),
            Some(Open::Call(call)) => {
                let reply = self.home.call(peer, call).await;
                stream.send_last(&reply).await?;
                Ok(())
            }
            Some(Open::Session(offer)) => self.session(peer, offer, stream).await,
            Some(Open::Command(command)) => {
                command::serve_command((peer, command), &self.pulls, &self.store, &mut stream).await
            }
            Some(Open::Introduce) => stream.send_last(&self.introductions.own()).await,
            Some(Open::Images) => (self.images)(stream).await,
            Some(Open::Ask { task, holds }) => {
                self.serve_turns(peer, task, holds, stream, transport).await
            }
            Some(Open::Piece {
                task,
                piece,
                ticket,
            }) => {
                let upload =
                    self.clone()
                        .piece(peer, task, piece, Ticket(ticket), stream, transport);
                // A timeout drops the stream, which notifies the peer.
                tokio::time::timeout(UPLOAD_TIMEOUT, upload)
                    .await
                    .unwrap_or(Ok(()))
            }
        }
    }

    async fn session(
        &self,
        peer: NodeId,
        offer: Offer,
        stream: PeerStream,
    ) -> Result<(), NetError> {
        let task = offer.task;
        let (sender, receiver) = stream.split();
        let Err((mut sender, mut receiver)) =
            self.pulls.session(peer, offer, sender, receiver).await
        else {
            return Ok(());
        };
        // This node is not pulling the task, so the offer of the stored pieces is final.
        let ours = match self.store.find(&task) {
            Some(blob)
                if matches!(
                    blob.state().borrow().outcome,
                    BlobStatus::Complete | BlobStatus::Incomplete
                ) =>
            {
                crate::pull::own_offer(&blob)
            }
            _ => Offer {
                task,
                geometry: None,
                have: None,
                home: None,
            },
        };
        let serving = ours.have.is_some();
        sender.send(&SessionFrame::Offer(ours)).await?;
        if serving {
            sender.send(&SessionFrame::Finished).await?;
        }
        sender.finish();
        while let Ok(frame) =
            tokio::time::timeout(times::MEMORY, receiver.receive::<SessionFrame>()).await
        {
            if frame?.is_none_or(|frame| frame == SessionFrame::Finished) {
                break;
            }
        }
        Ok(())
    }

    async fn piece(
        self: Arc<Self>,
        peer: NodeId,
        task: TaskId,
        piece: PieceIndex,
        ticket: Ticket,
        mut stream: PeerStream,
        transport: &Transport,
    ) -> Result<(), NetError> {
        let Some(slot) = self.slot((peer, task), ticket, piece, &mut stream).await? else {
            stream.send_last(&PieceReply::Busy).await?;
            return Ok(());
        };
        let held = match self.store.find(&task) {
            Some(blob) => blob.piece(piece).await.map_err(|error| {
                tracing::debug!(%task, %error, "a piece could not be served");
                // A temporary read error must not make the home drop this node as a holder.
                if matches!(error, StoreError::Unreadable { .. }) {
                    PieceReply::Busy
                } else {
                    PieceReply::NotHeld
                }
            }),
            None => Err(PieceReply::NotHeld),
        };
        let (proof, bytes) = match held {
            Ok(held) => held,
            Err(reply) => {
                stream.send_last(&reply).await?;
                return Ok(());
            }
        };
        let (length, way) = (bytes.len() as u32, stream.way());
        let since = Instant::now();
        // Hold the slot until the bytes are delivered, so that uploads take turns on the link.
        let sending = async {
            stream
                .send_last_with(&PieceReply::Piece { proof, length }, bytes)
                .await?;
            stream.deliver().await?;
            self.limits.upload.count(u64::from(length));
            // Record this before the slot is released.
            self.record_upload(length, since.elapsed());
            Ok::<(), NetError>(())
        };
        // Dropping the stream notifies the peer.
        let Some(sent) =
            hold_while_alive(slot, &self.lingering, || transport.received(peer), sending).await
        else {
            return Ok(());
        };
        sent?;
        tracing::debug!(%task, piece = piece.0, %peer, "a piece was uploaded");
        self.traces.record_step(&task, peer, || FinishedSpan {
            name: "give a piece",
            kind: SpanKind::Gives,
            duration: since.elapsed(),
            attributes: vec![("darter.piece", piece.0.into())],
            error: None,
        });
        self.metrics.sent(way, u64::from(length));
        self.pulls.uploaded(&task, peer, piece);
        Ok(())
    }

    /// Records the speed of an upload, which determines the number of slots.
    fn record_upload(&self, bytes: u32, duration: Duration) {
        let download_rate = self.pulls.rate();
        let response_time = self.queue(|queue| {
            queue.uploads.gave(bytes, duration, download_rate);
            queue.uploads.answer()
        });
        self.pulls.set_response_time(response_time);
        self.update_slots_metric();
    }

    fn update_slots_metric(&self) {
        let slots = self.queue(|queue| queue.uploads.slots());
        self.metrics
            .upload_slots
            .set(i64::try_from(slots).unwrap_or(i64::MAX));
    }

    /// Offers turns to a peer, one at a time, for as long as it requests them.
    async fn serve_turns(
        self: Arc<Self>,
        peer: NodeId,
        task: TaskId,
        mut holds: u32,
        stream: PeerStream,
        transport: &Transport,
    ) -> Result<(), NetError> {
        let (mut sender, mut receiver) = stream.split();
        // Earlier turns of this peer. The request for a turn's piece comes on another stream and
        // may arrive late.
        let mut earlier_turns = VecDeque::new();
        loop {
            release_expired(&mut earlier_turns);
            let slot = match self.enqueue(peer, task, holds) {
                Ok((slot, offered)) => {
                    // At the rate limit, delay the turn instead of the piece. The peer can then use
                    // other members in the meantime.
                    let turn = async {
                        let granted = offered.await.is_ok();
                        self.limits.upload.clear().await;
                        self.queue(|queue| queue.mark_offered(slot.ticket));
                        granted
                    };
                    if !wait_for_turn(
                        turn,
                        (&mut sender, &mut receiver),
                        &mut earlier_turns,
                        || transport.sent(peer),
                    )
                    .await?
                    {
                        return Ok(());
                    }
                    slot
                }
                Err(reply) => {
                    with_send_timeout(sender.send_last(&reply)).await?;
                    // Earlier offers remain valid.
                    if let Some((_, offered)) = earlier_turns.back() {
                        tokio::time::sleep_until(*offered + times::GONE).await;
                    }
                    return Ok(());
                }
            };
            let preferred = Added(self.preferred_piece(slot.ticket, &task));
            with_send_timeout(sender.send(&TurnReply::Turn {
                ticket: slot.ticket.0,
                preferred,
            }))
            .await?;
            earlier_turns.push_back((slot, Instant::now()));
            // A peer may hold as many unused turns as there are slots by default. Beyond that it
            // loses the oldest.
            if earlier_turns.len() > Tuning::DEFAULT.uploads {
                earlier_turns.pop_front();
            }
            holds = loop {
                // Close the stream if the peer sends no further frame in time.
                match tokio::time::timeout(times::GONE, receiver.receive()).await {
                    Ok(Ok(Some(TurnFrame::Again { holds }))) => break holds,
                    Ok(Ok(Some(TurnFrame::Pass))) => drop(earlier_turns.pop_back()),
                    Ok(Ok(None)) | Err(_) => return Ok(()),
                    Ok(Err(error)) => return Err(error),
                }
            };
        }
    }

    /// Returns the piece to suggest with a turn.
    fn preferred_piece(&self, ticket: Ticket, task: &TaskId) -> Option<PieceIndex> {
        self.pulls.preferred_piece(task, || {
            let have = self.store.find(task)?.held();
            self.queue(|queue| queue.uploads.name(ticket, &have))
        })
    }

    /// Queues a peer for a turn, or returns the reply that rejects it.
    fn enqueue(
        self: &Arc<Self>,
        peer: NodeId,
        task: TaskId,
        holds: u32,
    ) -> Result<(UploadPermit, oneshot::Receiver<()>), TurnReply> {
        let held = |blob: Arc<Blob>| {
            matches!(
                blob.state().borrow().outcome,
                BlobStatus::Complete | BlobStatus::Incomplete
            )
        };
        if !self.store.find(&task).is_some_and(held) {
            return Err(TurnReply::NotHeld);
        }
        let (ticket, offered) = self
            .queue(|queue| queue.enqueue(peer, task, holds))
            .ok_or(TurnReply::Busy)?;
        Ok((
            UploadPermit {
                uploader: self.clone(),
                ticket,
                taken: false,
            },
            offered,
        ))
    }

    /// Waits until the upload for a turn may start, sending `Queued` in the meantime. Returns
    /// `None` if the peer does not hold this turn.
    async fn slot(
        self: &Arc<Self>,
        owner: (NodeId, TaskId),
        ticket: Ticket,
        piece: PieceIndex,
        stream: &mut PeerStream,
    ) -> Result<Option<UploadPermit>, NetError> {
        let bytes = self
            .store
            .find(&owner.1)
            .map_or(0, |blob| blob.geometry().piece_size().bytes());
        let Some(mut served) = self.queue(|queue| queue.take(ticket, owner, (piece, bytes))) else {
            return Ok(None);
        };
        let slot = UploadPermit {
            uploader: self.clone(),
            ticket,
            taken: true,
        };
        loop {
            match tokio::time::timeout(times::SIGN_OF_LIFE, &mut served).await {
                Ok(granted) => return Ok(granted.ok().map(|()| slot)),
                Err(_) => stream.send(&PieceReply::Queued).await?,
            }
        }
    }

    fn queue<T>(&self, f: impl FnOnce(&mut UploadQueue) -> T) -> T {
        f(&mut lock(&self.queue))
    }
}

/// Waits for a peer's turn, sending `Queued` periodically. Returns `false` if the peer stops
/// waiting. The turns in `earlier_turns` are released as they expire. `sent` counts the traffic to
/// the peer.
async fn wait_for_turn(
    turn: impl Future<Output = bool>,
    (sender, receiver): (&mut FrameSender, &mut FrameReceiver),
    earlier_turns: &mut VecDeque<(UploadPermit, Instant)>,
    sent: impl Fn() -> u64,
) -> Result<bool, NetError> {
    let (mut count, mut since) = (sent(), Instant::now());
    let mut turn = std::pin::pin!(turn);
    loop {
        tokio::select! {
            granted = &mut turn => return Ok(granted),
            // A waiting peer sends nothing, so any input means that it has left.
            _ = receiver.receive::<TurnFrame>() => return Ok(false),
            () = tokio::time::sleep(times::PULSE) => {
                release_expired(earlier_turns);
                // Any traffic to the peer shows that this node is alive, so one message covers all
                // its requests.
                if std::mem::replace(&mut count, sent()) < count {
                    since = Instant::now();
                } else if since.elapsed() >= times::SIGN_OF_LIFE {
                    with_send_timeout(sender.send(&TurnReply::Queued)).await?;
                    since = Instant::now();
                }
            }
        }
    }
}

/// Releases expired turns.
fn release_expired(earlier_turns: &mut VecDeque<(UploadPermit, Instant)>) {
    earlier_turns.retain(|(_, offered)| offered.elapsed() < times::GONE);
}

/// Limits a send to the lifetime of a turn, so that a peer that does not read loses its turns.
async fn with_send_timeout(
    send_future: impl Future<Output = Result<(), NetError>>,
) -> Result<(), NetError> {
    tokio::time::timeout(times::GONE, send_future)
        .await
        .unwrap_or(Err(NetError::Silent))
}

/// Runs an upload to completion, but releases its slot as soon as the peer is silent. Returns
/// `None` if the upload is aborted because too many linger without a slot. `received` counts the
/// packets from the peer.
async fn hold_while_alive<S, T>(
    slot: S,
    lingering: &Semaphore,
    received: impl Fn() -> u64,
    sending: impl Future<Output = T>,
) -> Option<T> {
    let mut sending = std::pin::pin!(sending);
    let mut slot = Some(slot);
    let mut linger_permit = None;
    let (mut last_count, mut last_heard_at) = (received(), Instant::now());
    loop {
        if let Ok(sent) = tokio::time::timeout(times::PULSE, &mut sending).await {
            drop(linger_permit);
            return Some(sent);
        }
        let packets = received();
        if packets != last_count {
            (last_count, last_heard_at) = (packets, Instant::now());
        } else if slot.is_some() && last_heard_at.elapsed() >= times::SILENCE {
            // Otherwise two dead peers would block pieces that only this node has until their
            // connections time out.
            slot = None;
            // The piece stays in memory, so abort if too many uploads linger.
            linger_permit = Some(lingering.try_acquire().ok()?);
        }
    }
}

impl std::fmt::Debug for Uploader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Uploader")
            .field("active", &self.queue(|queue| queue.uploads.active()))
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn lingering_uploads_are_bounded() {
        let begin = Instant::now();
        let never = std::future::pending::<()>();
        assert_eq!(
            hold_while_alive((), &Semaphore::new(0), || 0, never).await,
            None
        );
        assert!(
            begin.elapsed() <= times::SILENCE + 2 * times::PULSE,
            "it is given up at once"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn silent_peer_loses_its_slot_but_not_its_upload() {
        let slot = Arc::new(());
        let packets = Cell::new(0);
        let begin = Instant::now();
        let sending = tokio::time::sleep(Duration::from_secs(5));
        let lingering = Semaphore::new(1);
        let upload = hold_while_alive(slot.clone(), &lingering, || packets.get(), sending);
        let watch = async {
            // Alive for two seconds, then silent.
            while begin.elapsed() < Duration::from_secs(2) {
                packets.set(packets.get() + 1);
                assert_eq!(Arc::strong_count(&slot), 2, "the slot is held");
                tokio::time::sleep(times::PULSE).await;
            }
            tokio::time::sleep(times::SILENCE + 2 * times::PULSE).await;
            assert_eq!(Arc::strong_count(&slot), 1, "others have the slot");
        };
        let (sent, ()) = tokio::join!(upload, watch);
        assert!(sent.is_some());
        assert_eq!(
            begin.elapsed().as_secs(),
            5,
            "what was being sent was carried through"
        );
    }
}
