//! A pull's requests to the upstream: the choice among its clients' requests, and the handling of
//! failures.
//!
//! A client's *key*, its `pause_key`, is a hash of the host and path of the blob's URL, and of the
//! client's user name (or its token's subject). An anonymous client counts as having an empty user
//! name. The key is random instead if the URL has a secret, or if the client has credentials from
//! which no name can be read. When an upstream asks for a pause, the task's home applies it to the
//! clients with the same key on all members.

use std::time::{Duration, Instant};

use darter_common::clock::{self, WallTime};
use darter_common::readable::error_chain;
use darter_metrics::FallbackReason;
use darter_swarm::node::Node;
use darter_swarm::retry::ErrorClass;
use darter_swarm::task::upstream_runs::READ_AHEAD_BATCHES_MAX;
use darter_swarm::task::{Action, RunId, UpstreamFallbackReason};
use darter_swarm::times;
use darter_swarm::wire::{Call, Reply};
use darter_tracker::{PieceRange, PullPieceResponse};
use darter_upstream::{UpstreamError, VerbatimHeaders};
use tokio::sync::mpsc;

use super::events::PullEvent;
use super::state::OpenRun;
use super::{EventContext, PullIo};
use crate::pull::clients::PullClient;
use crate::pull::download_stats::UpstreamReason;
use crate::pull::integrity::wrong_bytes::{self, CorruptionEvidence, WrongCopy};
use crate::pull::piece_ranges::bytes_of;
use crate::pull::run::{Run, log_failure};

/// If a request gets no response for this long while the pull has neighbours, it is repeated once.
/// A request that hangs holds up the neighbours too. The repetition adds no undue load, because
/// without agents each of the neighbours' clients would have sent a request of its own.
const REPEAT_REQUEST_AFTER: Duration = Duration::from_secs(15);

impl PullIo {
    /// Carries out an action that concerns the upstream.
    pub(crate) fn execute_upstream_action(
        &mut self,
        action: Action,
        event_context: EventContext<'_>,
    ) {
        match action {
            Action::StartRun { run, pieces } => self.start_run(run, pieces, event_context),
            Action::ReadBatch { run, count } => {
                if let Some(open) = self.runs.get(&run) {
                    // A *credit* lets the run's job read one batch of `count` pieces. The
                    // downloader, which is the state machine that decides for this pull, never has
                    // more credits outstanding than this channel holds.
                    let _ = open.credits.try_send(count);
                }
            }
            Action::StopRun { run } => {
                if let Some(open) = self.runs.remove(&run) {
                    open.job.abort();
                    if open.is_next_byte_overdue(event_context.now) {
                        // `ready_at` is the time from which the client's request may be used again.
                        // That time is now, so the client gets no pause, and only moves back in the
                        // pull's queue of clients.
                        let ready_at = event_context.now;
                        self.clients.record_failure(&open.client, ready_at);
                    }
                }
            }
            Action::CountFallback(why) => {
                let (metric_reason, reported_reason) = match why {
                    UpstreamFallbackReason::HomeSilent => {
                        (FallbackReason::HomeSilent, UpstreamReason::HomeSilent)
                    }
                    UpstreamFallbackReason::PeersSlow => {
                        (FallbackReason::PeersSlow, UpstreamReason::PeersSlow)
                    }
                    UpstreamFallbackReason::Isolated => {
                        (FallbackReason::Isolated, UpstreamReason::Isolated)
                    }
                };
                self.context().metrics.record_fallback(metric_reason);
                // The statistics tell the operator where the pull's bytes came from, and why.
                self.download_stats()
                    .record_upstream_reason(reported_reason);
            }
            // The node turns all other actions into messages.
            _ => {}
        }
    }

    /// Starts the job that fetches a run, with the URL and headers of the client that is first in
    /// the pull's queue of clients.
    fn start_run(&mut self, run: RunId, pieces: PieceRange, event_context: EventContext<'_>) {
        let EventContext { node, now, .. } = event_context;
        let Some(client) = self.clients.next_client().cloned() else {
            // No client has supplied credentials, or all were rejected.
            return node.with_downloader(&self.id().task, now, |downloader| {
                downloader.handle_upstream_failed(run, ErrorClass::Refused, now);
            });
        };
        let upstream_request = client.request.clone();
        let has_waiting_reader = self.pull_handle().is_awaited(pieces);
        let (credits, credit_receiver) = mpsc::channel(READ_AHEAD_BATCHES_MAX as usize);
        let job = self.spawn(|pulls, handle| async move {
            let run = Run {
                pulls,
                handle,
                upstream_request,
                id: run,
            };
            let event = run.fetch(pieces, has_waiting_reader, credit_receiver).await;
            // The bytes do not match the checksum that the upstream has sent in its response's
            // headers. No digest protects such a file, so clients and peers may already have wrong
            // bytes, and a client that has them may resume at any offset.
            if let Some(PullEvent::RunFailed(_, error)) = &event
                && matches!(**error, UpstreamError::WrongChecksum)
            {
                let blob = run.handle.blob.clone();
                let wrong_copy = tokio::task::spawn_blocking(move || WrongCopy::of_blob(&blob));
                let evidence = CorruptionEvidence {
                    resume_offset_max: Some(u64::MAX),
                    copies: Vec::from_iter(wrong_copy.await),
                    pull_will_discard_own_copy: true,
                    ..CorruptionEvidence::default()
                };
                wrong_bytes::report_wrong_bytes(&run.pulls, *run.handle.blob.task(), evidence)
                    .await;
            }
            event
        });
        self.runs.insert(
            run,
            OpenRun {
                credits,
                job,
                client,
                pieces,
                started_at: now,
                received_at: None,
                is_request_repeated: false,
            },
        );
    }

    /// Adds a client. A new client need not wait for the backoff that another client has caused.
    pub(super) fn add_client(&mut self, client: PullClient, node: &mut Node, now: Instant) {
        if self.clients.add(client, now) {
            self.reset_backoff(node, now);
        }
    }

    /// Makes the downloader forget the upstream's failures, because they were responses to another
    /// client's requests.
    fn reset_backoff(&self, node: &mut Node, now: Instant) {
        node.with_downloader(&self.id().task, now, |downloader| {
            downloader.handle_new_credentials(now)
        });
    }

    /// Records that bytes of a run have arrived.
    pub(super) fn record_run_progress(&mut self, run: RunId, now: Instant) {
        if let Some(open) = self.runs.get_mut(&run)
            && open.received_at.replace(now).is_none()
        {
            self.clients
                .record_response_latency(now.saturating_duration_since(open.started_at));
        }
    }

    /// If a run has received no byte for `NEXT_BYTE_OVERDUE_AFTER`, *probes* the upstream: requests
    /// one byte with the URL and headers of each other client. After `REPEAT_REQUEST_AFTER`, if the
    /// pull has neighbours, also requests the run's range once more. The run stays open, because
    /// its upstream may only be slow.
    pub(super) fn probe_upstream_per_client(&mut self, run: RunId, node: &Node, now: Instant) {
        let pull = node.pull_of(&self.id().task);
        let has_neighbours = pull.is_some_and(|pull| pull.downloader.neighbours().next().is_some());
        let Some(open) = self
            .runs
            .get_mut(&run)
            .filter(|open| open.is_next_byte_overdue(now))
        else {
            return;
        };
        // If the client has signed its `Range`, that header must be sent verbatim, so the request
        // cannot be changed into a probe. The client is served even without probes, because the
        // proxy forwards a request to the upstream if the swarm delivers no byte in time.
        if open.client.request.verbatim == Some(VerbatimHeaders::WithRange) {
            return;
        }
        let waiting_client = open.client.clone();
        let pieces = open.pieces;
        if has_neighbours
            && !open.is_request_repeated
            && now >= open.started_at + REPEAT_REQUEST_AFTER
        {
            open.is_request_repeated = true;
            // `start_probes` includes the run's own client only if that client has repeated its
            // request to this agent, so this pretends that it has.
            self.clients.record_repeated_request(&waiting_client, now);
        }
        let sent_at = open.started_at;
        for client in self.clients.start_probes(&waiting_client, sent_at, now) {
            let repeats_run = client.has_same_url_and_credentials(&waiting_client);
            self.spawn(move |pulls, handle| async move {
                let upstream = &pulls.context.upstream;
                let geometry = handle.blob.geometry();
                // A probe must not wait behind this node's other fetches from the upstream.
                let probe = |range| {
                    upstream.fetch_without_queueing(&client.request, range, geometry.length())
                };
                let error = if repeats_run {
                    // This is the run's own client, so the probe repeats the run's range. If the
                    // probe gets a response within `times::TIMEOUT`, the run's own request must be
                    // hanging. A probe that fails or is slow proves nothing, because the upstream
                    // may be busy with the run that is still open.
                    let response = probe(bytes_of(pieces, geometry));
                    let response = tokio::time::timeout(times::TIMEOUT, response).await;
                    match response {
                        Ok(Ok(_)) => None,
                        _ => Some(UpstreamError::InvalidResponse("it is still silent")),
                    }
                } else {
                    probe(0..1).await.err()
                };
                PullEvent::Probed(Box::new(client), error.map(Box::new))
            });
        }
    }

    /// Handles the result of a probe. If the upstream has responded to `client`, the runs whose
    /// first byte is overdue are aborted, so that the pull repeats them with that client's request.
    pub(super) fn handle_probe_result(
        &mut self,
        client: &PullClient,
        error: Option<&UpstreamError>,
        node: &mut Node,
        now: Instant,
    ) {
        match error.map(UpstreamError::error_class) {
            None | Some(ErrorClass::IgnoresRanges) => self.clients.record_probe_response(client),
            Some(ErrorClass::Refused) => return self.clients.record_refusal(client),
            Some(error_class) => {
                // The client is not probed again during its pause, and in any case not before
                // `times::GONE` has passed.
                let until = now + error_class.pause().unwrap_or_default().max(times::GONE);
                return self.clients.record_failure(client, until);
            }
        }
        let is_stuck = |(_, open): &(RunId, OpenRun)| {
            open.received_at.is_none() && open.is_next_byte_overdue(now)
        };
        let (stuck, others) = std::mem::take(&mut self.runs)
            .into_iter()
            .partition(is_stuck);
        self.runs = others;
        for (run, open) in stuck {
            open.job.abort();
            let ready_at = now;
            self.clients.record_failure(&open.client, ready_at);
            node.with_downloader(&self.id().task, now, |downloader| {
                downloader.handle_upstream_failed(run, ErrorClass::Down, now);
            });
        }
        self.reset_backoff(node, now);
    }

    /// Handles a failed run. Apart from a wrong checksum, the failure counts against the whole pull
    /// only if no other client is left to try.
    pub(super) fn handle_run_failure(
        &mut self,
        run: RunId,
        error: UpstreamError,
        node: &mut Node,
        now: Instant,
    ) {
        // The run may have been cancelled before it failed.
        let Some(OpenRun { client, pieces, .. }) = self.runs.remove(&run) else {
            return;
        };
        let task = self.id().task;
        let error_class = error.error_class();
        // An optional run only competes with peers or with another run, so the pull can do without
        // it.
        let is_optional_run = node
            .pull_of(&task)
            .is_some_and(|pull| pull.downloader.is_optional_run(run));
        let cause = error_chain(&error);
        let should_warn = !is_optional_run && cause != self.status.last_error;
        self.span
            .in_scope(|| log_failure(task, &client.request, &error, should_warn));
        self.status.last_error = cause;
        // An upstream that ignores the range is most likely a pull-through cache that lacks the
        // blob, and so serves it only whole. The client is not to blame, and the downloader can
        // still request the whole blob.
        let needs_whole_run = matches!(error_class, ErrorClass::IgnoresRanges)
            && pieces.count < self.pull_handle().blob.geometry().pieces();
        match error_class {
            _ if matches!(error, UpstreamError::WrongChecksum) => {
                return self.status.fail(error.into());
            }
            _ if is_optional_run || needs_whole_run => {
                return node.with_downloader(&task, now, |downloader| {
                    downloader.handle_upstream_failed(run, error_class, now)
                });
            }
            // The agent cannot use the responses to this client's request, so a retry is pointless.
            ErrorClass::IgnoresRanges | ErrorClass::UnusableByAgent => {
                self.clients.remove(&client);
                if self.clients.next_client().is_none() {
                    return self.status.fail(error.into());
                }
            }
            ErrorClass::Refused => self.clients.record_refusal(&client),
            _ => {
                let pause = error_class.pause().unwrap_or_default();
                self.clients.record_failure(&client, now + pause);
            }
        }
        // If no other client has moved ahead of this one in the queue, the whole pull has failed
        // this attempt. A pause that is reported to the home then names this client's key.
        if !self.clients.is_next_client_other_than(&client) {
            self.clients.last_paused_key = client.pause_key;
            return node.with_downloader(&task, now, |downloader| {
                downloader.handle_upstream_failed(run, error_class, now)
            });
        }
        node.with_downloader(&task, now, |downloader| {
            downloader.handle_failed_with_credentials_left(run, error_class, now)
        });
        if self.clients.is_next_client_without_failure() {
            self.reset_backoff(node, now);
        }
    }

    /// Completes a call to the home with what `Node` does not know: the key
    /// ([`PullClient::pause_key`]) of the client whose request is used, and whether the next
    /// request to the upstream may be the last that succeeds, for example because a token expires
    /// (`PullClients::prefers_single_request`).
    pub(crate) fn add_client_to_call(&self, call: &mut Call) {
        // The fields named `registry` hold a client's key, not just its upstream's.
        match call {
            Call::PullPiece(request) => {
                request.registry = self.clients.next_client().map(|next| next.pause_key);
                // `can_fetch` says that this node could start a run at the upstream, if it got a
                // lease.
                if request.can_fetch && self.clients.prefers_single_request(WallTime::now().into())
                {
                    request.options.is_final_request = true;
                }
            }
            Call::ReportPiece(request) => {
                if let Some(pause) = &mut request.pause {
                    // In a report that keeps this node's lease, the pause is for a run that still
                    // awaits its response. In a report that releases the lease, the pause is one
                    // that the upstream has asked for.
                    let waiting = self.runs.values().find(|open| open.received_at.is_none());
                    pause.registry = match waiting {
                        Some(open) if !request.release => open.client.pause_key,
                        _ => self.clients.last_paused_key,
                    };
                }
            }
            _ => {}
        }
    }

    /// Records the reason if a home's reply makes this node use the upstream instead of peers. If
    /// the reply pauses one client's requests and the pull has another client to use, removes the
    /// pause from the reply.
    pub(crate) fn record_and_adjust_reply(&mut self, reply: &mut Reply, node: &mut Node) {
        let Some(pull) = node.pull_of(&self.id().task) else {
            return;
        };
        match reply {
            Reply::Registered(response) if !pull.is_geometry_compatible(response.geometry) => {
                self.download_stats()
                    .record_upstream_reason(UpstreamReason::OtherPieceSize);
            }
            // This node is to fetch a piece that a neighbour already has.
            Reply::PullPiece(PullPieceResponse::Lease(lease))
                if pull.downloader.is_offered(lease.pieces.first) =>
            {
                self.context()
                    .metrics
                    .record_fallback(FallbackReason::PeersSlow);
                self.download_stats()
                    .record_upstream_reason(UpstreamReason::PeersSlow);
            }
            Reply::PullPiece(PullPieceResponse::Wait {
                retry_after,
                paused,
                ..
            }) => {
                let Some(pause) = *paused else { return };
                let remaining = pause.left.min(times::BACKOFF_MAX);
                let now = clock::now();
                // `pause.registry` is the key of the clients that the pause applies to.
                self.clients.pause(pause.registry, now + remaining);
                let next_client = self.clients.next_client();
                if next_client.is_some_and(|next| next.pause_key != pause.registry) {
                    // Ask the home again as soon as possible. That call has the key of the other
                    // client, which this pause does not cover.
                    *paused = None;
                    *retry_after = Duration::ZERO;
                } else if next_client.is_some() && remaining > times::GONE {
                    // A pause counts as requested by the upstream only if more than `times::GONE`
                    // of it remains. The home also announces shorter pauses while an upstream is
                    // preparing its response to another member.
                    node.with_downloader(&self.id().task, now, |downloader| {
                        downloader.handle_upstream_paused(remaining, now)
                    });
                }
            }
            _ => {}
        }
    }
}
