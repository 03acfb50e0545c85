//! The input and output of one pull: its streams, upstream responses and readers. The node's loop
//! owns a `PullIo` for each pull. The loop passes the pull's events to the [`Node`], and has the
//! `PullIo` carry out the node's outputs.
//!
//! | module | purpose |
//! |---|---|
//! | `events` | lists the events |
//! | `peers`, `neighbours` | talk to other members, and own the sessions and requests for turns |
//! | `registry` | sends requests to the upstream |
//! | `readers` | tells the node which pieces clients wait for |
//! | `outcome`, `report` | decide when the pull is over, and report that |
//! | `slow_disk` | stops storing the blob if the disk is too slow |
//! | `waiting` | samples what the pull is waiting for |
//! | `state` | has the types for the pull's readers, open runs and status |
//!
//! A *job* is a tokio task that the pull has spawned. The jobs and the module `report` run in the
//! tracing span `pull`.

mod events;
mod neighbours;
mod outcome;
mod peers;
pub(super) mod readers;
mod registry;
mod report;
mod slow_disk;
mod state;
mod waiting;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use darter_common::clock::{self, WallTime};
use darter_store::BlobProgress;
use darter_swarm::node::{Node, PullStart};
use darter_swarm::task::RunId;
use darter_tracker::TaskId;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio_util::task::TaskTracker;
use tracing::{Instrument as _, Span};

pub(crate) use self::events::PullEvent;
use self::neighbours::{PendingPeerRequests, Sessions};
use self::state::{OpenRun, PullReaders, PullStatus};
use super::clients::{self, PullClient, PullClients};
use super::download_stats::{DownloadStats, UpstreamReason};
use super::error::PullError;
use super::pulls::{PullContext, Pulls};
use super::running::{PullEntry, PullHandle};
use crate::gossip::view::AgentView;

/// Distinguishes a pull from earlier pulls of its task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PullId {
    pub(crate) task: TaskId,
    pub(super) serial: u64,
}

/// An input to the node's loop.
pub(crate) enum PullInput {
    Start(Box<PullStart>, Box<PullIo>),
    Event(PullId, PullEvent),
}

/// The queue from all pulls to the node's loop.
#[derive(Clone, Debug)]
pub struct PullQueue(pub(crate) mpsc::Sender<PullInput>);

/// What a pull needs to handle one event of the node's loop: the node, its view of the members and
/// the cache, and the time.
pub(crate) struct EventContext<'a> {
    pub(crate) node: &'a mut Node,
    pub(crate) node_view: &'a Arc<AgentView>,
    pub(crate) now: Instant,
}

/// The streams and jobs of one pull.
pub(crate) struct PullIo {
    /// This pull's entry in the table of running pulls. Dropping it removes the pull from there.
    entry: PullEntry,
    /// The tracing span of the pull's log lines. It has no parent span, because many requests may
    /// share the pull.
    span: Span,
    /// Sends the pull's error to its clients. Dropping this sender tells them that the pull has
    /// ended.
    error_sender: watch::Sender<Option<PullError>>,
    /// The blob's status in the store, and the number of its pieces that were dropped as corrupt.
    progress: watch::Receiver<BlobProgress>,
    jobs: JoinSet<()>,
    /// The calls to homes that are in transit. An ending pull waits for them for at most
    /// `times::BACKOFF`.
    pub(crate) calls: TaskTracker,
    sessions: Sessions,
    peer_requests: PendingPeerRequests,
    runs: BTreeMap<RunId, OpenRun>,
    /// The clients' URLs and headers, with which the pull may contact the upstream.
    clients: PullClients,
    readers: PullReaders,
    status: PullStatus,
    /// The job that tests whether the upstream serves ranges. When the disk is too slow, the
    /// clients can read the rest of the blob in parts, but only from an upstream that serves ranges
    /// (see `slow_disk`).
    range_support_probe: Option<AbortHandle>,
}

impl PullIo {
    /// Prepares a pull of the byte `ranges`, and returns the input that starts it. `pull_client` is
    /// the first client, if there is one. A pull that `avoids_peers` uses only the upstream.
    pub(super) fn prepare_start_input(
        entry: PullEntry,
        ranges: &[Range<u64>],
        pull_client: Option<PullClient>,
        error_sender: watch::Sender<Option<PullError>>,
        avoids_peers: bool,
    ) -> PullInput {
        let blob = &entry.handle.blob;
        let now = clock::now();
        let geometry = *blob.geometry();
        let client = pull_client.as_ref();
        let start = PullStart {
            task: *blob.task(),
            geometry,
            have: blob.stored_pieces(),
            wanted_pieces: super::piece_ranges::wanted_by_any_reader(
                geometry.pieces(),
                [&entry.handle.pieces_needed_for(ranges)],
            ),
            avoids_peers,
            parent_file_length: client
                .and_then(|client| client.request.part)
                .map(|part| part.file_length),
            upstream: client.map(PullClient::server_key).unwrap_or_default(),
            upstream_and_credentials: client.map(PullClient::account_key).unwrap_or_default(),
            random_seed: rand::random(),
        };
        // The store reserves space only for the wanted pieces.
        blob.mark_wanted(start.wanted_pieces.as_ref());
        // Operators are shown the repository's name without its registry (short) or with it (full).
        let repository_names = client.map(|client| clients::short_and_full_name(&client.request));
        let status = PullStatus::new(repository_names, now);
        if avoids_peers {
            let stats = &entry.handle.download.stats;
            // The peers are avoided because their bytes failed the digest in an earlier pull.
            stats.record_upstream_reason(UpstreamReason::PeerBytesMismatched);
        }
        let mut clients = PullClients::default();
        if let Some(client) = pull_client {
            clients.add(client, now);
        }
        let pull = Self {
            progress: blob.subscribe(),
            span: span_for(blob.task()),
            entry,
            error_sender,
            jobs: JoinSet::new(),
            calls: TaskTracker::new(),
            sessions: Sessions::default(),
            peer_requests: PendingPeerRequests::default(),
            runs: BTreeMap::new(),
            clients,
            readers: PullReaders::new(now),
            status,
            range_support_probe: None,
        };
        PullInput::Start(Box::new(start), Box::new(pull))
    }

    /// Returns the counters of received bytes and waiting times. They belong to the `download`,
    /// which is the state that the pulls of all parts or segments of one file share.
    fn download_stats(&self) -> &DownloadStats {
        &self.pull_handle().download.stats
    }

    pub(crate) fn id(&self) -> PullId {
        self.entry.handle.events.id
    }

    /// Returns the state that this pull shares with its readers and jobs.
    fn pull_handle(&self) -> &PullHandle {
        &self.entry.handle
    }

    fn context(&self) -> &PullContext {
        &self.entry.pulls.context
    }

    /// Returns an event for each change of the readers or of the blob's status, and one when the
    /// agent begins to stop. The stream ends with the pull.
    pub(crate) fn watch_changes(&self) -> BoxStream<'static, PullInput> {
        let reader_changes = stream::unfold(self.entry.handle.clone(), async |handle| {
            handle.readers_changed.notified().await;
            Some((PullEvent::ReadersChanged, handle))
        });
        let initial = (self.progress.clone(), *self.progress.borrow());
        let status_changes = stream::unfold(initial, async |(mut progress, before)| {
            let current = *progress.wait_for(|current| *current != before).await.ok()?;
            Some((PullEvent::BlobStatusChangedOrStopping, (progress, current)))
        });
        let stopping = self
            .entry
            .pulls
            .running
            .stopping()
            .clone()
            .cancelled_owned();
        let stop = stream::once(stopping).map(|()| PullEvent::BlobStatusChangedOrStopping);
        let id = self.id();
        let handle = self.entry.handle.clone();
        stream::select(reader_changes, stream::select(status_changes, stop))
            .map(move |event| PullInput::Event(id, event))
            .take_until(async move { handle.wait_for_end().await })
            .boxed()
    }

    /// Passes an event to the node.
    pub(crate) fn handle_event(&mut self, event: PullEvent, event_context: EventContext<'_>) {
        let EventContext {
            node,
            node_view,
            now,
        } = event_context;
        let task = &self.id().task;
        let node_view = &**node_view;
        // A finished job takes memory until it is joined.
        while self.jobs.try_join_next().is_some() {}
        match event {
            PullEvent::ClientJoined(pull_client, confirmation) => {
                // The client may be gone.
                let _ = confirmation.send(());
                self.status
                    .short_and_full_repository
                    .get_or_insert_with(|| clients::short_and_full_name(&pull_client.request));
                // The pull must not end as idle before this client has started to read.
                self.readers.expect_reader(now);
                self.add_client(*pull_client, node, now);
            }
            PullEvent::ReadersChanged => {
                node.with_downloader(task, now, |downloader| self.sync_readers(downloader, now))
            }
            // `offer` is the peer's list of its pieces.
            PullEvent::SessionOpened(peer, request_number, session) => {
                let (sender, receiver, offer) = *session;
                if node.handle_session_accepted(request_number, offer, now) {
                    // This node has sent its own offer with the request.
                    let own_offer = None;
                    self.start_session(peer, sender, receiver, own_offer);
                }
            }
            PullEvent::SessionDeclined(request_number) => {
                node.handle_session_declined(request_number, now)
            }
            PullEvent::Unreachable(request_number) => {
                // A session could not be opened. `handle_unanswered` also handles failed calls to
                // homes, and only those need a text with the reason.
                let reason = String::new();
                node.handle_unanswered(request_number, reason, node_view, now);
            }
            // The peer has new pieces. Its session sends no further `Have` event until `_permit` is
            // dropped.
            PullEvent::Have(peer, pieces, _permit) => node.handle_have(peer, task, &pieces, now),
            PullEvent::SessionEnded(peer, session, peer_still_serves_pieces) => {
                self.sessions.end(peer, session);
                node.handle_session_ended(peer, task, peer_still_serves_pieces, now);
            }
            PullEvent::Turn(peer, turn) => {
                self.peer_requests.turn_requests.remove(&peer);
                self.peer_requests.keep_stream(peer, turn.turn_stream, now);
                node.handle_turn(peer, task, turn.ticket, turn.suggested_piece, now);
            }
            PullEvent::TurnRequestFailed(peer, fault) => {
                self.peer_requests.turn_requests.remove(&peer);
                node.handle_turn_request_failed(peer, task, fault, node_view, now);
            }
            // Pieces from this peer are waiting for this node's disk.
            PullEvent::PeerBatchAwaitsDisk(peer) => node.with_downloader(task, now, |downloader| {
                downloader.handle_batch_awaiting_disk(peer, now)
            }),
            PullEvent::PeerBatchStored(peer, pieces) => {
                self.peer_requests
                    .batches_in_transit
                    .remove(&(peer, pieces.first));
                node.handle_stored_pieces(peer, task, pieces, now);
            }
            // The pieces are stored, and this node has a download rate limit. `ThrottleOver`
            // follows once that limit allows more.
            PullEvent::ThrottledPeerBatchStored(peer, pieces) => {
                self.peer_requests
                    .batches_in_transit
                    .remove(&(peer, pieces.first));
                node.handle_throttled_pieces(peer, task, pieces, now);
            }
            PullEvent::ThrottleOver(peer, first_piece_of_batch) => {
                node.handle_throttle_over(peer, task, first_piece_of_batch, now);
            }
            PullEvent::PeerBatchFailed(peer, first_piece_of_batch, fault) => {
                self.peer_requests
                    .record_batch_failed(peer, first_piece_of_batch);
                node.handle_batch_failed(peer, task, first_piece_of_batch, fault, node_view, now);
            }
            PullEvent::RunPiecesStored(run, pieces) => {
                self.record_run_progress(run, now);
                node.with_downloader(task, now, |downloader| {
                    downloader.handle_upstream_pieces(run, pieces, now)
                });
            }
            PullEvent::RunProgress(run) => {
                self.record_run_progress(run, now);
                node.with_downloader(task, now, |downloader| {
                    downloader.handle_upstream_progress(run, now)
                });
            }
            PullEvent::RunAwaitsHeaders(run) => {
                // The upstream has not responded to the run's request yet. Once the response is
                // overdue, probes show whether the upstream responds to the URLs and headers of the
                // pull's other clients.
                self.probe_upstream_per_client(run, node, now);
                node.with_downloader(task, now, |downloader| {
                    downloader.handle_upstream_preparing(run, now)
                });
            }
            PullEvent::RunFailed(run, error) => self.handle_run_failure(run, *error, node, now),
            PullEvent::Probed(client, error) => {
                self.handle_probe_result(&client, error.as_deref(), node, now)
            }
            // A status page asks for the pull's current state.
            PullEvent::Snapshot(reply) => {
                let final_error = None;
                // The requester may be gone.
                drop(reply.send(self.snapshot(node, final_error)));
            }
            PullEvent::StoreFailed(error) => self.status.fail(PullError::store(error)),
            // The event only wakes the node's loop, which then checks whether the pull is over (see
            // `outcome`).
            PullEvent::BlobStatusChangedOrStopping => {}
        }
    }

    /// Does the pull's periodic work. The node's loop calls this at most twice per pulse.
    pub(crate) fn maintain(&mut self, node: &mut Node) {
        self.peer_requests.drop_idle_streams();
        self.tell_readers_unavailable_pieces(node);
        self.sample_wait(node, clock::now());
        // The next request may be the last that the upstream serves, for example because a token
        // expires. That request should then cover all missing pieces. A single request is also
        // best if the upstream is slow to begin its responses.
        let may_be_last = self.clients.prefers_single_request(WallTime::now().into());
        let may_start_tail_runs = self.clients.may_fetch_tails();
        let download = &self.pull_handle().download;
        node.with_downloader(&self.id().task, clock::now(), |downloader| {
            downloader.set_prefers_single_request(may_be_last, clock::now());
            downloader.set_may_fetch_tails(may_start_tail_runs);
            // Replacing slow peers or a slow run does not help if this node's own rate limit is
            // what makes them slow.
            downloader.set_has_no_bandwidth_limit(!download.bandwidth_limit.is_set());
            // The reader of a large file may open `runs_ahead_max` runs for parts that its client
            // has not reached yet.
            download
                .runs_ahead_max
                .store(downloader.extra_runs_max(), Ordering::Relaxed);
        });
        self.stop_storing_if_disk_is_slow(node);
    }

    /// Spawns a job. If the job returns an event, that is sent to the node's loop. The job is
    /// aborted when the pull ends.
    fn spawn<F>(&mut self, job: impl FnOnce(Arc<Pulls>, Arc<PullHandle>) -> F) -> AbortHandle
    where
        F: Future<Output: Into<Option<PullEvent>>> + Send + 'static,
    {
        let handle = self.entry.handle.clone();
        let job = job(self.entry.pulls.clone(), handle.clone());
        let job = async move {
            let event = job.await.into();
            if let Some(event) = event {
                // An error means that the agent has stopped.
                let _ = handle.events.send(event).await;
            }
        };
        self.jobs.spawn(job.instrument(self.span.clone()))
    }
}

/// Creates the tracing span of a pull.
fn span_for(task: &TaskId) -> tracing::Span {
    // Many log lines have the whole ID as a field, so the span has only the ID's first characters.
    let short_id = darter_common::readable::short_task_id(task);
    // A span of level `ERROR` is shown with every line, whatever the log filter's level.
    tracing::error_span!(parent: None, "pull", task = %short_id)
}
