//! The responses that a pull reads from the registry: with whose headers they are asked for, and what their failures mean.

use std::time::{Instant, SystemTime};

use darter_swarm::task::{OriginFailure, RunId};
use darter_swarm::times;
use darter_tracker::{Added, Mark, PieceRange, PullPieceRequest};
use darter_upstream::{BlobOrigin, OriginError};
use http::StatusCode;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;

use super::verdict::TROUBLES_MAX;
use super::{Driver, PullError};
use crate::pull::execute;

/// Credits of one run that the loop may be ahead by; the core gives two.
const CREDITS_MAX: usize = 4;

/// A response that is being read.
pub(super) struct OpenRun {
    pub(super) credits: mpsc::Sender<()>,
    pub(super) job: AbortHandle,
    /// Whose address and headers it was asked for with.
    origin: BlobOrigin,
    pieces: PieceRange,
}

impl Driver {
    pub(super) fn fetch(&mut self, run: RunId, pieces: PieceRange) {
        let Some(origin) = self.origins.best().cloned() else {
            // Nobody has lent credentials, or all of them were refused.
            return self.pull.task.handle_origin_failed(
                run,
                OriginFailure::Refused,
                Instant::now(),
            );
        };
        let order = execute::Order {
            origin: origin.clone(),
            run,
            pieces,
            awaited: self.readers.await_any(pieces),
        };
        let (credits, granted) = mpsc::channel(CREDITS_MAX);
        let (flights, flight) = (self.flights.clone(), self.flight.clone());
        let job = self
            .spawn(async move { execute::fetch(&flights.context, &flight, order, granted).await });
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
        let asked = self.runs.remove(&run);
        self.standing.last_trouble = error.to_string();
        self.standing.limited_since = matches!(error, OriginError::Busy { .. })
            .then(|| self.standing.limited_since.unwrap_or_else(Instant::now));
        if matches!(error, OriginError::NoRange) {
            let whole = PieceRange {
                first: darter_tracker::PieceIndex(0),
                count: self.pull.task.geometry().pieces(),
            };
            match asked {
                Some(asked) if asked.pieces == whole => return Err(PullError::NoRange),
                Some(_) => {}
                // It was given up before it failed.
                None => return Ok(()),
            }
            // A cache that does not have the blob yet, most likely: what it gives is the whole.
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
        self.standing.troubles += match error {
            // The registry is there but cannot serve: if it goes on like that, the client is to hear it.
            OriginError::Busy {
                answer: Some(_),
                status: StatusCode::SERVICE_UNAVAILABLE,
                retry_after,
            } if *retry_after <= times::STALE => 1,
            // The whole cluster waits, and so does the client.
            OriginError::Busy { retry_after, .. } if *retry_after <= times::STALE => 0,
            // A registry that wants to be left alone for longer says so to the client itself.
            OriginError::Busy { .. } => TROUBLES_MAX,
            _ => 1,
        };
        if failure == OriginFailure::Refused {
            // Another client's credentials may be good, be it one that has come since, or one that reads something else.
            let another = asked.is_none_or(|asked| self.origins.refused(&asked.origin));
            if another || self.origins.renew(&self.flights.admitted, now) {
                failure = OriginFailure::Transient;
            }
        }
        self.pull.task.handle_origin_failed(run, failure, now);
        Ok(())
    }

    /// Goes on with the registry if it has let a client into the repository since it refused those of this pull.
    pub(super) fn renew_credentials(&mut self) {
        let now = Instant::now();
        if self.pull.task.origin_refused() && self.origins.renew(&self.flights.admitted, now) {
            self.pull.task.handle_origin_offered(now);
        }
    }

    /// Says to the home what the core does not know: which registry is asked, and whether it will be for long.
    pub(super) fn complete(&self, request: &mut PullPieceRequest) {
        request.registry = Added(self.origins.is_other.then(|| self.registry()).flatten());
        if request.can_fetch && self.origins.end_soon(SystemTime::now()) {
            Mark::Last.put(&mut request.lacking);
        }
    }
}
