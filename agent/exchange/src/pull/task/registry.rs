//! A pull's requests to the registry: the choice of headers, and the handling of failures.

use std::time::{Instant, SystemTime};

use darter_swarm::task::{OriginFailure, RunId};
use darter_swarm::times;
use darter_tracker::{Added, Mark, PieceRange, PullPieceRequest};
use darter_upstream::{BlobOrigin, OriginError};
use http::StatusCode;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;

use super::verdict::FAILURES_MAX;
use super::{PullError, PullLoop};
use crate::pull::execute;

/// The capacity of a run's credit queue. The core issues two credits.
const CREDITS_MAX: usize = 4;

/// A response that is being read.
pub(super) struct OpenRun {
    pub(super) credits: mpsc::Sender<()>,
    pub(super) job: AbortHandle,
    /// The URL and headers of the request.
    origin: BlobOrigin,
    pieces: PieceRange,
}

impl PullLoop {
    pub(super) fn fetch(&mut self, run: RunId, pieces: PieceRange) {
        let Some(origin) = self.origins.best().cloned() else {
            // No client has supplied credentials, or all were rejected.
            return self.pull.task.handle_origin_failed(
                run,
                OriginFailure::Refused,
                Instant::now(),
            );
        };
        let request = execute::RunRequest {
            origin: origin.clone(),
            run,
            pieces,
            awaited: self.readers.awaits_any(pieces),
        };
        let (credits, granted) = mpsc::channel(CREDITS_MAX);
        let (pulls, handle) = (self.pulls.clone(), self.handle.clone());
        let job = self
            .spawn(async move { execute::fetch(&pulls.context, &handle, request, granted).await });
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

    pub(super) fn origin_failed(
        &mut self,
        run: RunId,
        mut failure: OriginFailure,
        error: &OriginError,
        now: Instant,
    ) -> Result<(), PullError> {
        let open_run = self.runs.remove(&run);
        self.status.last_error = error.to_string();
        self.status.limited_since = matches!(error, OriginError::Busy { .. })
            .then(|| self.status.limited_since.unwrap_or_else(Instant::now));
        if matches!(error, OriginError::NoRange) {
            let whole = PieceRange {
                first: darter_tracker::PieceIndex(0),
                count: self.pull.task.geometry().pieces(),
            };
            match open_run {
                Some(open_run) if open_run.pieces == whole => return Err(PullError::NoRange),
                Some(_) => {}
                // The run was cancelled before it failed.
                None => return Ok(()),
            }
            // Most likely a cache that does not have the blob yet and only serves it whole.
            self.pull
                .task
                .handle_origin_failed(run, OriginFailure::WholeOnly, now);
            return Ok(());
        }
        if error.is_for_client() {
            return Err(PullError::Unsuited {
                reason: error.to_string(),
            });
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
            if has_other_client || self.origins.renew(&self.pulls.admitted, now) {
                failure = OriginFailure::Transient;
            }
        }
        self.pull.task.handle_origin_failed(run, failure, now);
        Ok(())
    }

    /// Resumes fetching if the registry has authorized a client for the repository since it
    /// rejected this pull's clients.
    pub(super) fn renew_credentials(&mut self) {
        let now = Instant::now();
        if self.pull.task.origin_refused() && self.origins.renew(&self.pulls.admitted, now) {
            self.pull.task.handle_origin_offered(now);
        }
    }

    /// Adds the facts that the core lacks to a request: the registry in use, and whether the
    /// credentials expire soon.
    pub(super) fn fill_request(&self, request: &mut PullPieceRequest) {
        request.registry = Added(
            self.origins
                .has_foreign_pause
                .then(|| self.registry())
                .flatten(),
        );
        if request.can_fetch && self.origins.credentials_expire_soon(SystemTime::now()) {
            Mark::Last.put(&mut request.lacking);
        }
    }
}
