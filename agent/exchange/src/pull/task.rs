//! The loop of one pull. It feeds events to a [`Pull`], starts the resulting actions, and sleeps
//! until the next deadline.
//!
//! `exchange`, `sessions` and `turns` deal with peers, `registry` with the registry, and `readers`
//! with clients. `homes` tracks which members to use and whether they respond. `verdict` decides
//! when the pull is over. `farewell` reports progress to the cluster, and the outcome to clients
//! and the home.

mod exchange;
mod farewell;
mod homes;
pub(super) mod readers;
mod registry;
mod sessions;
mod turns;
mod verdict;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use darter_common::lock::lock;
use darter_common::metrics::FallbackReason;
use darter_store::StoreError;
use darter_swarm::liveness::PacketCounts;
use darter_swarm::pull::Pull;
use darter_swarm::task::{Action, Downloader, Fallback, OriginFailure, RunId};
use darter_swarm::times;
use darter_swarm::wire::{Offer, Reply, SessionFrame};
use darter_tracker::{
    ErrorKind, LeaseId, NodeId, PieceIndex, PieceRange, PullPieceResponse, Tracker as _,
    TrackerError,
};
use darter_transport::{FrameReceiver, FrameSender};
use darter_upstream::OriginError;
use rand::RngExt as _;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use self::readers::PullReaders;
use self::registry::OpenRun;
use self::sessions::{SessionId, Sessions};
use self::turns::PendingTurns;
use self::verdict::PullStatus;
use super::PullError;
use super::account::RegistryReason;
use super::execute;
use super::fetching::RunShare;
use super::handle::{PullContext, PullHandle, Pulls};
use super::live::PullSnapshot;
use super::origins::{PullClient, PullClients};
use super::permit::{DownloadPermit, PermitWaiter};
use crate::gossip::Roster;
use crate::peer::OfferedTurn;

/// Events applied in one batch before the resulting actions start.
const EVENT_BATCH_MAX: usize = 32;

/// An input to a pull's loop.
pub(super) enum PullEvent {
    /// A client has joined, with a URL and headers to fetch with.
    Client(Box<PullClient>),
    /// A peer opened a session.
    Session(Box<(NodeId, Offer, FrameSender, FrameReceiver)>),
    /// An outgoing session is open.
    Connected(Box<(NodeId, Offer, FrameSender, FrameReceiver)>),
    /// The peer declined the session.
    Declined(NodeId),
    /// A session could not be opened.
    Unreachable(NodeId),
    Have(NodeId, Vec<PieceRange>),
    /// A session has ended. The flag is whether the peer keeps serving pieces.
    SessionEnded(NodeId, SessionId, bool),
    /// A call to a home has succeeded or failed. The lease is the one named in the call.
    Replied(NodeId, Option<LeaseId>, Reply),
    /// A neighbour offers a turn. The download permit is present if one was free.
    Turn(NodeId, Box<OfferedTurn>, Option<DownloadPermit>),
    /// A neighbour offers no turn. `None` means that it is busy.
    NoTurn(NodeId, Option<ErrorKind>),
    Piece(NodeId, PieceIndex),
    PieceFailed(NodeId, PieceIndex, Option<ErrorKind>),
    OriginPiece(RunId, PieceIndex),
    OriginProgress(RunId),
    /// The registry has not yet responded to the request for a run.
    OriginWorks(RunId),
    OriginFailed(RunId, OriginFailure, OriginError),
    Uploaded(PieceIndex),
    /// A request for a snapshot.
    Look(oneshot::Sender<PullSnapshot>),
    Store(StoreError),
    Nothing,
}

/// The state of a pull's loop.
pub(super) struct PullLoop {
    pulls: Arc<Pulls>,
    handle: Arc<PullHandle>,
    pull: Pull,
    events: mpsc::Receiver<PullEvent>,
    failed: watch::Sender<Option<PullError>>,
    jobs: JoinSet<()>,
    sessions: Sessions,
    turns: PendingTurns,
    runs: BTreeMap<RunId, OpenRun>,
    /// This pull's entry in the queue for download permits.
    waiter: PermitWaiter,
    /// The open registry runs of this pull and of the others.
    fetching: RunShare,
    /// Packet counts of the members that owe a response.
    packets: PacketCounts,
    origins: PullClients,
    readers: PullReaders,
    status: PullStatus,
}

impl PullLoop {
    pub(super) fn new(
        pulls: Arc<Pulls>,
        handle: Arc<PullHandle>,
        (range, pull_client): (&Range<u64>, Option<PullClient>),
        events: mpsc::Receiver<PullEvent>,
        failed: watch::Sender<Option<PullError>>,
        alone: bool,
    ) -> Self {
        let now = Instant::now();
        let mut origins = PullClients::default();
        let repository_names = pull_client.as_ref().map(PullClient::names);
        pull_client
            .into_iter()
            .for_each(|pull_client| origins.offer(pull_client));
        let blob = &handle.blob;
        // Without a home, the pull uses only the registry.
        let homes = if alone {
            Vec::new()
        } else {
            pulls.context.tracker.homes(blob.task())
        };
        let mut task = Downloader::new(
            *blob.task(),
            *blob.geometry(),
            blob.held(),
            homes,
            rand::rng().random(),
            now,
        );
        task.handle_parts(
            readers::union(
                blob.geometry().pieces(),
                [readers::part(blob.geometry(), range)],
            ),
            now,
        );
        pulls.context.metrics.active_tasks.inc();
        let mut status = PullStatus::new(repository_names, blob.held().count(), now);
        if alone {
            status.record_reason(RegistryReason::Distrusted);
        } else if pulls.context.tracker.is_isolated() {
            status.isolated = true;
            status.record_reason(RegistryReason::Isolated);
            pulls.context.metrics.fallback(FallbackReason::Isolated);
        }
        Self {
            pull: Pull::new(task, alone),
            waiter: pulls
                .download_queue
                .waiter(blob.geometry().piece_size().bytes()),
            fetching: pulls.fetching.share(),
            status,
            pulls,
            handle,
            events,
            failed,
            jobs: JoinSet::new(),
            sessions: Sessions::default(),
            turns: PendingTurns::default(),
            runs: BTreeMap::new(),
            packets: PacketCounts::default(),
            origins,
            readers: PullReaders::new(now),
        }
    }

    fn context(&self) -> &PullContext {
        &self.pulls.context
    }

    /// Runs until the blob is complete, the pull fails or has no reader, or the agent stops.
    pub(super) async fn run(mut self, stopping: CancellationToken) {
        let mut state = self.handle.blob.state();
        let mut roster = self.context().tracker.roster();
        let mut pulse = tokio::time::interval(times::PULSE);
        pulse.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let outcome = loop {
            self.pull
                .task
                .handle_fetching_elsewhere(self.fetching.other_runs(), Instant::now());
            self.run_actions();
            self.fetching.set(self.pull.task.fetching());
            lock(&self.handle.unshared).set(self.pull.task.unshared());
            if let Some(outcome) = self.outcome(&mut state) {
                break outcome;
            }
            let deadline = self.next_deadline();
            let handle = self.handle.clone();
            if !self.pull.task.is_starved() {
                self.waiter.leave();
            }
            tokio::select! {
                () = stopping.cancelled() => break Err(PullError::Stopping),
                Some(event) = self.events.recv() => {
                    if let Err(error) = self.apply_all(event) {
                        break Err(error)
                    }
                }
                () = handle.readers_changed.notified() => self.sync_readers(),
                Ok(()) = state.changed() => {}
                true = changed(&mut roster) => {
                    self.update_homes();
                }
                _ = pulse.tick() => {
                    self.check_liveness();
                    self.turns.drop_idle_streams();
                    self.update_isolation();
                    self.renew_credentials();
                    // Catch deadlines that passed while other events were handled.
                    self.pull.task.handle_timeout(Instant::now());
                }
                () = self.fetching.changed() => {}
                () = self.waiter.ready(), if self.pull.task.is_starved() => self.handle_permit(),
                Some(_) = self.jobs.join_next(), if !self.jobs.is_empty() => {}
                () = self.sessions.sender_finished() => {}
                () = tokio::time::sleep_until(deadline.into()) => {
                    self.pull.task.handle_timeout(Instant::now())
                }
            }
        };
        self.finish(outcome).await;
    }

    /// Applies an event and those queued behind it, so that the loop's checks run once per batch.
    fn apply_all(&mut self, event: PullEvent) -> Result<(), PullError> {
        self.apply(event)?;
        for _ in 1..EVENT_BATCH_MAX {
            let Ok(event) = self.events.try_recv() else {
                break;
            };
            self.apply(event)?;
        }
        // Finished jobs have already sent their events.
        while self.jobs.try_join_next().is_some() {}
        Ok(())
    }

    fn apply(&mut self, event: PullEvent) -> Result<(), PullError> {
        let now = Instant::now();
        self.record_reachability(&event);
        match event {
            PullEvent::Client(pull_client) => {
                self.status
                    .repository_names
                    .get_or_insert_with(|| pull_client.names());
                self.origins.offer(*pull_client);
                self.readers.expect(now);
                self.pull.task.handle_origin_offered(now);
            }
            PullEvent::Session(session) => {
                let (peer, offer, sender, receiver) = *session;
                if self.pull.handle_offer(peer, offer, now) {
                    self.start_session(
                        peer,
                        sender,
                        receiver,
                        SessionFrame::Offer(execute::own_offer(&self.handle.blob)),
                    );
                }
            }
            PullEvent::Connected(session) => {
                let (peer, offer, sender, receiver) = *session;
                if self.pull.handle_offered(peer, offer, now) {
                    // Pieces that arrived after the offer was built were announced only to the
                    // sessions open at the time.
                    let held = PieceRange::gather(self.pull.task.have().iter());
                    self.start_session(peer, sender, receiver, SessionFrame::Have(held));
                }
            }
            PullEvent::Declined(peer) => self.pull.handle_declined(peer, now),
            PullEvent::Unreachable(peer) => self.pull.task.handle_unreachable(peer, now),
            PullEvent::Have(peer, pieces) => self.pull.task.handle_have(peer, &pieces, now),
            PullEvent::SessionEnded(peer, session, serving) => {
                self.sessions.end(peer, session);
                self.pull.handle_session_ended(peer, serving, now);
            }
            PullEvent::Replied(home, lease, reply) => self.handle_reply(home, lease, reply, now),
            PullEvent::Turn(peer, turn, permit) => self.handle_turn(peer, *turn, permit),
            PullEvent::NoTurn(peer, kind) => {
                self.turns.request_finished(peer);
                self.pull.task.handle_turn_failed(peer, kind, now);
            }
            PullEvent::Piece(peer, piece) => {
                self.turns.piece_received(peer, piece);
                self.pull.task.handle_piece(peer, piece, now);
            }
            PullEvent::PieceFailed(peer, piece, kind) => {
                self.turns.piece_failed(peer, piece);
                self.pull.task.handle_piece_failed(peer, piece, kind, now);
            }
            PullEvent::OriginPiece(run, piece) => {
                self.pull.task.handle_origin_piece(run, piece, now)
            }
            PullEvent::OriginProgress(run) => self.pull.task.handle_origin_progress(run, now),
            PullEvent::OriginWorks(run) => self.pull.task.handle_origin_preparing(run, now),
            PullEvent::OriginFailed(run, failure, error) => {
                self.origin_failed(run, failure, &error, now)?
            }
            PullEvent::Uploaded(piece) => self.pull.task.handle_uploaded(piece, now),
            // The requester may be gone.
            PullEvent::Look(reply) => drop(reply.send(self.snapshot(None))),
            PullEvent::Store(error) => return Err(execute::store_failed(&error)),
            PullEvent::Nothing => {}
        }
        Ok(())
    }

    fn handle_reply(
        &mut self,
        home: NodeId,
        lease: Option<LeaseId>,
        mut reply: Reply,
        now: Instant,
    ) {
        match &mut reply {
            Reply::Pulled(PullPieceResponse::Lease(lease))
                if self.pull.task.is_offered(lease.pieces.first) =>
            {
                self.status.record_reason(RegistryReason::PeersSlow);
            }
            Reply::Pulled(response) => self.drop_foreign_pause(response),
            Reply::Failed(error) => {
                tracing::debug!(task = %self.handle.blob.task(), %home, %error, "a home failed");
            }
            _ => {}
        }
        self.pull.handle_reply(home, lease, reply, now);
        if self.pull.is_alone() {
            self.status.record_reason(RegistryReason::CutDifferently);
        }
    }

    /// Starts the actions that the core requests.
    fn run_actions(&mut self) {
        while let Some(action) = self.pull.task.poll_action() {
            let tracker = self.context().tracker.clone();
            match action {
                Action::Register { home, request } => {
                    self.call(home, None, async move {
                        tracker.register(home, request).await.map(Reply::Registered)
                    });
                }
                Action::Pull { home, mut request } => {
                    self.fill_request(&mut request);
                    self.call(home, None, async move {
                        tracker.pull_piece(home, request).await.map(Reply::Pulled)
                    });
                }
                Action::Report { home, mut request } => {
                    if let (Some(pause), Some(registry)) = (&mut request.pause.0, self.registry()) {
                        pause.registry = registry;
                    }
                    let lease = request.lease;
                    self.call(home, lease, async move {
                        tracker
                            .report_piece(home, request)
                            .await
                            .map(Reply::Reported)
                    });
                }
                Action::Blame { home, request } => self.blame(home, request),
                Action::Connect { peer } => self.connect(peer),
                Action::Ask { peer } => self.request_turn(peer),
                Action::Decline { peer } => self.turns.decline(peer),
                Action::Cancel { peer, piece } => self.turns.cancel(peer, piece),
                Action::Have { peers, pieces } => {
                    self.sessions.announce(&pieces, |peer| peers.contains(peer))
                }
                Action::Fetch { run, pieces } => self.fetch(run, pieces),
                Action::ReadOn { run } => {
                    if let Some(open) = self.runs.get(&run) {
                        // The core never has more credits outstanding than the queue holds.
                        let _ = open.credits.try_send(());
                    }
                }
                Action::Stop { run } => {
                    if let Some(open) = self.runs.remove(&run) {
                        open.job.abort();
                    }
                }
                Action::CountFallback(why) => {
                    let (metric_reason, reason) = match why {
                        Fallback::HomeSilent => {
                            (FallbackReason::HomeSilent, RegistryReason::HomeSilent)
                        }
                        Fallback::PeersSlow => {
                            (FallbackReason::PeersSlow, RegistryReason::PeersSlow)
                        }
                    };
                    self.context().metrics.fallback(metric_reason);
                    self.status.record_reason(reason);
                }
            }
        }
        self.announce();
    }

    /// Calls a home.
    fn call(
        &mut self,
        home: NodeId,
        lease: Option<LeaseId>,
        call: impl Future<Output = Result<Reply, TrackerError>> + Send + 'static,
    ) {
        self.spawn(async move {
            PullEvent::Replied(home, lease, call.await.unwrap_or_else(Reply::Failed))
        });
    }

    /// Spawns a job that ends in an event. The job is aborted when the loop ends.
    fn spawn(&mut self, job: impl Future<Output = PullEvent> + Send + 'static) -> AbortHandle {
        let handle = self.handle.clone();
        self.jobs.spawn(async move {
            let event = job.await;
            // An error means that the loop has ended.
            let _ = handle.events.send(event).await;
        })
    }
}

/// Resolves to `true` when the membership changes. Never resolves without peers.
async fn changed(roster: &mut Option<watch::Receiver<Arc<Roster>>>) -> bool {
    if let Some(receiver) = roster
        && receiver.changed().await.is_ok()
    {
        return true;
    }
    std::future::pending().await
}
