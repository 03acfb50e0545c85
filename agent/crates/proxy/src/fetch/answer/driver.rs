//! Does the IO for a [`Failover`], the state machine that takes one request through an upstream's
//! failures. The driver sends the attempts of that request, requests probes and opens stale
//! responses.
//!
//! The driver itself decides only that an authoritative response (the upstream's own, including a
//! refusal) ends the request at once. All other decisions are the state machine's.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::sync::Arc;

use darter_common::clock;
use darter_common::lock::lock;
use darter_common::registry::Resource;
use darter_swarm::retry::ErrorClass;
use darter_upstream::UpstreamError;
use darter_upstream::dial::DialError;
use futures_util::future::{BoxFuture, OptionFuture};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};

use super::attempt::{self, Attempt, PendingAttempt};
use super::stale::{CandidateRequest, StaleResponder};
use crate::client_request::{ClientRequest, Symptom};
use crate::fetch::adapters::Adapters;
use crate::outage::failover::{Action, Candidate, Event, Failover, FinalError, StaleKind};
use crate::outage::route::{AttemptFailure, RouteConfig, RouteId};
use crate::outcome::{Failure, Outcome};

/// The end of a failover.
pub(super) enum FailoverResult {
    /// The client gets the result of this attempt: an authoritative response, or the last failure.
    Upstream(Attempt),
    /// The client gets a stale response.
    Stale {
        request: Arc<ClientRequest>,
        outcome: Box<Outcome>,
        /// The attempts that are still under way.
        unfinished: FuturesUnordered<PendingAttempt>,
    },
}

/// The result of [`Action::LookUpStale`] or [`Action::ServeStale`]. These actions list
/// *candidates*, the routes whose stale responses may be used. `None` means that none has one.
enum StaleResult {
    /// The kind is either content, or a step of signing in: a challenge or a token.
    LookedUp(Option<StaleKind>),
    Served(Option<(Arc<ClientRequest>, Box<Outcome>)>),
}

/// Drives the failover of one request.
pub(super) struct FailoverDriver<'a> {
    pub(super) adapters: &'a Arc<Adapters>,
    pub(super) stale: StaleResponder<'a>,
    /// The request to the server that the client has asked for. Its route is `RouteId::Own`.
    pub(super) direct_route_request: &'a Arc<ClientRequest>,
    /// The same request to a pull-through cache. Its route is `RouteId::Via`.
    pub(super) via_route_request: Option<Arc<ClientRequest>>,
}

impl FailoverDriver<'_> {
    pub(super) async fn run(&self) -> FailoverResult {
        let Some(direct_route) = self.route_config(self.direct_route_request) else {
            return FailoverResult::Upstream(self.send(RouteId::Own).await);
        };
        let via_route = self
            .via_route_request
            .as_ref()
            .and_then(|via| self.route_config(via));
        let monitor = &self.adapters.services.monitor;
        let mut failover = Failover::new(direct_route, via_route, clock::now());
        let mut attempts = FuturesUnordered::new();
        let mut pending_stale_action = None;
        let mut direct_route_failure = None;
        let mut event = Event::Started;
        loop {
            // `status_changed` is created before the state machine reads the upstreams' status, so
            // that no change in between is lost. The same future is kept through an
            // `Action::DecideAgain`. The machine does not update its verdicts on that event, so a
            // change since the machine's last update must still wake the driver.
            let status_changed = monitor.changed.notified();
            let mut deadline = None;
            let mut actions = VecDeque::from(failover.handle(event, monitor, clock::now()));
            while let Some(action) = actions.pop_front() {
                match action {
                    Action::Send(route) => attempts.push(self.send(route)),
                    Action::Probe(suspect) => monitor.probe_until_responsive(&suspect),
                    Action::LookUpStale(candidates) => {
                        pending_stale_action = Some(self.look_up_stale(candidates));
                    }
                    Action::ServeStale(candidates) => {
                        pending_stale_action = Some(self.serve_stale(candidates));
                    }
                    // The machine decides again at once, because a preceding `Action::Probe` may
                    // have changed an upstream's status.
                    Action::DecideAgain => {
                        actions.extend(failover.handle(Event::DecideAgain, monitor, clock::now()));
                    }
                    Action::Wait(until) => deadline = until,
                    Action::Fail(error) => return self.fail(error, direct_route_failure),
                }
            }
            // The order of the branches lets an authoritative response win over a stale one that is
            // ready too.
            event = tokio::select! {
                biased;
                Some(Attempt { request, result }) = attempts.next() => match result {
                    Err(failure) if failure.may_be_outage() => {
                        let summary = summarize_for_failover(&failure);
                        *lock(&request.notes.symptom) = symptom_of(&failure);
                        if Arc::ptr_eq(&request, self.direct_route_request) {
                            direct_route_failure = Some(failure);
                            Event::AttemptFailed(RouteId::Own, summary)
                        } else {
                            Event::AttemptFailed(RouteId::Via, summary)
                        }
                    }
                    result => return FailoverResult::Upstream(Attempt { request, result }),
                },
                () = status_changed => Event::Woken,
                () = clock::wait_until(deadline) => Event::Woken,
                Some(result) = OptionFuture::from(pending_stale_action.as_mut()) => {
                    pending_stale_action = None;
                    match result {
                        StaleResult::LookedUp(kind) => Event::LookedUp(kind),
                        StaleResult::Served(None) => Event::StaleUnavailable,
                        StaleResult::Served(Some((request, outcome))) => {
                            return FailoverResult::Stale { request, outcome, unfinished: attempts };
                        }
                    }
                }
            };
        }
    }

    /// Returns `None` if the request cannot fail over, because it must not be repeated or is of a
    /// kind that never gets a stale response.
    fn route_config(&self, request: &ClientRequest) -> Option<RouteConfig> {
        Some(RouteConfig {
            info: self.adapters.for_request(request).route_info()?,
            policy: request.outage_policy,
            has_node_identity: request.node_identity.is_some(),
            // The API root is a registry's `/v2/`.
            is_for_api_root: request.registry_resource() == Some(&Resource::Root),
            uses_agent_as_mirror: request.uses_agent_as_mirror(),
            asks_again_as_last_resort: request.asks_again_as_last_resort(),
            client_credentials_were_removed: request.client_credentials_were_removed(),
            // A last-resort route leads to a pull-through cache, and is tried only if the registry
            // is unreachable.
            is_last_resort_route: request.is_last_resort_route,
        })
    }

    fn request_on(&self, route: RouteId) -> Arc<ClientRequest> {
        match (route, &self.via_route_request) {
            (RouteId::Via, Some(via)) => via.clone(),
            _ => self.direct_route_request.clone(),
        }
    }

    fn send(&self, route: RouteId) -> PendingAttempt {
        attempt::send(self.adapters.clone(), self.request_on(route))
    }

    fn look_up_stale(&self, candidates: Vec<Candidate>) -> BoxFuture<'_, StaleResult> {
        let candidates = self.with_requests(candidates);
        async move { StaleResult::LookedUp(self.stale.first_stale_kind(&candidates).await) }.boxed()
    }

    fn serve_stale(&self, candidates: Vec<Candidate>) -> BoxFuture<'_, StaleResult> {
        let candidates = self.with_requests(candidates);
        async move { StaleResult::Served(self.stale.serve(&candidates).await) }.boxed()
    }

    fn with_requests(&self, candidates: Vec<Candidate>) -> Vec<CandidateRequest> {
        let with_request = |candidate: Candidate| (candidate, self.request_on(candidate.route));
        candidates.into_iter().map(with_request).collect()
    }

    fn fail(&self, error: FinalError, direct_route_failure: Option<Failure>) -> FailoverResult {
        let failure = match (error, direct_route_failure) {
            (FinalError::LastFailure, Some(failure)) => failure,
            // No attempt on the direct route has ended, but the probes show that the route is down.
            // The client uses the agent as a mirror, and may succeed at the registry itself.
            (FinalError::Abandoned(error), _) => error.into(),
            // The server that the client has asked for has no result. It was either not asked, or
            // its attempt is still under way. The text follows "the registry's reply is wrong:".
            _ => UpstreamError::InvalidResponse(
                "there is none, because the registry was not asked or has not responded yet",
            )
            .into(),
        };
        FailoverResult::Upstream(Attempt {
            request: self.direct_route_request.clone(),
            result: Err(failure),
        })
    }
}

fn symptom_of(failure: &Failure) -> Symptom {
    let error = match failure {
        Failure::NoUsableResponse(error) => error,
        Failure::ErrorResponse { status, .. } if status.is_server_error() => {
            return Symptom::ServerFault;
        }
        _ => return Symptom::Other,
    };
    match &**error {
        UpstreamError::Stalled | UpstreamError::TimedOut { .. } => Symptom::Silence,
        UpstreamError::ServerErrorStatus(_) | UpstreamError::Busy { .. } => Symptom::ServerFault,
        UpstreamError::Dial(error) if error.is_certificate_expired() => Symptom::ServerFault,
        UpstreamError::Dial(DialError::Connect { source, .. })
            if source.kind() == ErrorKind::ConnectionRefused =>
        {
            Symptom::Other
        }
        UpstreamError::Dial(DialError::Connect { .. } | DialError::Resolve { .. }) => {
            Symptom::NoRoute
        }
        _ => Symptom::Other,
    }
}

fn summarize_for_failover(failure: &Failure) -> AttemptFailure {
    let retry_after = failure.error_class().and_then(ErrorClass::pause);
    let is_unreachable = match failure {
        Failure::NoUsableResponse(error) => matches!(**error, UpstreamError::Dial(_)),
        _ => false,
    };
    AttemptFailure {
        retry_after: retry_after.unwrap_or_default(),
        is_rate_limited: failure.is_rate_limit(),
        is_unreachable,
    }
}
