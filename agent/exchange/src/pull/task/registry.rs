//! A pull's requests to the registry: the choice of headers, and the handling of failures.

use std::time::{Duration, Instant, SystemTime};

use darter_common::metrics::FallbackReason;
use darter_swarm::node::Node;
use darter_swarm::task::{Action, Fallback, OriginFailure, RunId};
use darter_swarm::times;
use darter_swarm::wire::{Call, Reply};
use darter_tracker::{Added, Mark, PieceRange, PullPieceResponse, RegistryTag};
use darter_upstream::{BlobOrigin, OriginError};
use http::StatusCode;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;

use super::verdict::FAILURES_MAX;
use super::{NodeStep, PullError, PullIo};
use crate::pull::account::RegistryReason;
use crate::pull::execute;

/// The capacity of a run's credit queue. The core issues two credits.
const CREDITS_MAX: usize = 4;

/// A response that is being read.
pub(super) struct OpenRun {
    credits: mpsc::Sender<()>,
    pub(super) job: AbortHandle,
    /// The URL and headers of the request.
    origin: BlobOrigin,
    pieces: PieceRange,
}

impl PullIo {
    /// Carries out an action that concerns the registry.
    pub(crate) fn use_registry(&mut self, action: Action, step: NodeStep<'_>) {
        match action {
            Action::Fetch { run, pieces } => self.fetch(run, pieces, step),
            Action::ReadOn { run } => {
                if let Some(open) = self.runs.get(&run) {
                    // The downloader never has more credits outstanding than the queue holds.
                    let _ = open.credits.try_send(());
                }
            }
            Action::Stop { run } => {
                if let Some(open) = self.runs.remove(&run) {
                    open.job.abort();
                }
            }
            Action::CountFallback(why) => {
                let (counted, reported) = match why {
                    Fallback::HomeSilent => {
                        (FallbackReason::HomeSilent, RegistryReason::HomeSilent)
                    }
                    Fallback::PeersSlow => (FallbackReason::PeersSlow, RegistryReason::PeersSlow),
                    Fallback::Isolated => (FallbackReason::Isolated, RegistryReason::Isolated),
                };
                self.context().metrics.fallback(counted);
                self.status.record_reason(reported);
            }
            // The node turns all other actions into messages.
            _ => {}
        }
    }

    fn fetch(&mut self, run: RunId, pieces: PieceRange, NodeStep { node, now, .. }: NodeStep<'_>) {
        let Some(origin) = self.origins.best().cloned() else {
            // No client has supplied credentials, or all were rejected.
            return node.tell(&self.id().task, now, |task| {
                task.handle_origin_failed(run, OriginFailure::Refused, now);
            });
        };
        let request = execute::RunRequest {
            origin: origin.clone(),
            run,
            pieces,
            awaited: self.shared().is_awaited(pieces),
        };
        let (credits, granted) = mpsc::channel(CREDITS_MAX);
        let job = self.spawn(|pulls, handle| async move {
            execute::fetch(&pulls.context, &handle, request, granted).await
        });
        self.runs.insert(
            run,
            OpenRun {
                credits,
                job,
                origin,
                pieces,
            },
        );
    }

    /// Records a failed run, and returns the failure to report to the downloader.
    pub(super) fn origin_failed(
        &mut self,
        run: RunId,
        mut failure: OriginFailure,
        error: &OriginError,
        now: Instant,
    ) -> Option<OriginFailure> {
        let open_run = self.runs.remove(&run);
        self.status.last_error = error.to_string();
        self.status.limited_since = matches!(error, OriginError::Busy { .. })
            .then(|| self.status.limited_since.unwrap_or_else(Instant::now));
        if matches!(error, OriginError::NoRange) {
            // The run may have been cancelled before it failed.
            if open_run?.pieces.count == self.shared().blob.geometry().pieces() {
                self.status.fail(PullError::NoRange);
                return None;
            }
            // Most likely a cache that does not have the blob yet and only serves it whole.
            return Some(OriginFailure::WholeOnly);
        }
        if error.is_for_client() {
            let reason = error.to_string();
            self.status.fail(PullError::Unsuited { reason });
            return None;
        }
        self.status.failures += match error {
            // The registry is up but cannot serve. If that persists, the client should see it.
            OriginError::Busy {
                answer: Some(_),
                status: StatusCode::SERVICE_UNAVAILABLE,
                retry_after,
            } if *retry_after <= times::STALE => 1,
            // The whole cluster waits, and the client waits too.
            OriginError::Busy { retry_after, .. } if *retry_after <= times::STALE => 0,
            // For a longer backoff, the client should get the registry's own response.
            OriginError::Busy { .. } => FAILURES_MAX,
            _ => 1,
        };
        if failure == OriginFailure::Refused {
            // Another client's credentials may work: those of a later client, or of one that reads
            // another blob.
            let has_other_client =
                open_run.is_none_or(|open_run| self.origins.refused(&open_run.origin));
            if has_other_client || self.origins.renew(&self.entry.pulls.admitted, now) {
                failure = OriginFailure::Transient;
            }
        }
        Some(failure)
    }

    /// Resumes fetching if the registry has authorized a client for the repository since it
    /// rejected this pull's clients.
    pub(super) fn renew_credentials(&mut self, node: &mut Node, now: Instant) {
        let task = self.id().task;
        let is_refused = node.pull(&task).is_some_and(|it| it.task.origin_refused());
        if is_refused && self.origins.renew(&self.entry.pulls.admitted, now) {
            node.tell(&task, now, |task| task.handle_origin_offered(now));
        }
    }

    /// Adds the facts that the node lacks to a call: the registry in use, and whether the
    /// credentials expire soon.
    pub(crate) fn complete_call(&self, call: &mut Call) {
        match call {
            Call::PullPiece(request) => {
                let registry = self.origins.has_foreign_pause.then(|| self.registry());
                request.registry = Added(registry.flatten());
                if request.can_fetch && self.origins.credentials_expire_soon(SystemTime::now()) {
                    Mark::Last.put(&mut request.lacking);
                }
            }
            Call::ReportPiece(request) => {
                if let Some(pause) = &mut request.pause.0 {
                    pause.registry = self.registry().unwrap_or(pause.registry);
                }
            }
            _ => {}
        }
    }

    /// Notes why a home's reply leads to the registry, and removes a pause that applies to a
    /// different registry than this pull's.
    pub(crate) fn inspect_reply(&mut self, reply: &mut Reply, node: &Node) {
        let Some(pull) = node.pull(&self.id().task) else {
            return;
        };
        match reply {
            Reply::Registered(response) if !pull.fits(response.geometry) => {
                self.status.record_reason(RegistryReason::CutDifferently);
            }
            Reply::Pulled(PullPieceResponse::Lease(lease))
                if pull.task.is_offered(lease.pieces.first) =>
            {
                self.status.record_reason(RegistryReason::PeersSlow);
            }
            Reply::Pulled(PullPieceResponse::Wait {
                retry_after,
                paused,
                ..
            }) => {
                let is_foreign = |theirs| self.registry().is_some_and(|ours| ours != theirs);
                if paused.0.is_some_and(|pause| is_foreign(pause.registry)) {
                    self.origins.has_foreign_pause = true;
                    // Retry as soon as possible. The next call names the registry.
                    (*paused, *retry_after) = (Added::default(), Duration::ZERO);
                }
            }
            _ => {}
        }
    }

    /// Returns the registry that this pull would use now.
    fn registry(&self) -> Option<RegistryTag> {
        let origin = self.context().upstream.origin_of(&self.origins.best()?.url);
        Some(RegistryTag::of(&origin.ok()?))
    }
}
