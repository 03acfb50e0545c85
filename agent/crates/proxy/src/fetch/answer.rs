//! Gets the outcome of a request: the authoritative response (the upstream's own, including a
//! refusal) if there is one, or else a stale one.
//!
//! `driver` runs the state machine of `outage::failover`. For the driver, `attempt` asks the
//! upstream, and `stale` asks the cluster. An *attempt* is one try to have the upstream describe
//! the requested item. This file opens the content that the upstream has described.

mod attempt;
mod driver;
mod stale;

use std::mem::take;
use std::num::NonZeroUsize;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use darter_common::expiring::Expiring;
use darter_exchange::reports::MemberQueries;
use futures_util::FutureExt as _;
use http_body_util::BodyExt as _;
use tokio::time::timeout;

use self::attempt::{Attempt, PendingAttempt};
use self::driver::{FailoverDriver, FailoverResult};
use self::stale::StaleResponder;
use super::adapters::Adapters;
use crate::adapter::Description;
use crate::background::BackgroundTasks;
use crate::client_request::ClientRequest;
use crate::open;
use crate::outage::gateway;
use crate::outcome::{Failure, Outcome};

/// The limit on *late attempts*: those that go on after their clients have got a stale response.
/// They go on so that a refusal still revokes the client's grant. A late attempt beyond the limit
/// is cancelled.
const LATE_ATTEMPTS_MAX: usize = 1024;

/// How long a late attempt may go on.
const LATE_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(120);

/// The stale responses for one image, model or host are logged at most once in this interval. Those
/// for a tag or branch are always logged, because the tag or branch may have moved.
const STALE_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The number of images, models and hosts that are remembered as recently logged. One that is
/// evicted may be logged again within the interval.
const LOGGED_NAMES_MAX: NonZeroUsize = NonZeroUsize::new(1024).unwrap();

/// An outcome, and the request of the last attempt. That request may differ from the client's own,
/// for example by going to a pull-through cache.
pub(crate) type RequestAndOutcome = (Arc<ClientRequest>, Outcome);

/// Takes requests through the steps "describe" and "open".
pub(crate) struct OutcomeResolver {
    pub(crate) adapters: Arc<Adapters>,
    /// The other members' reports on their state, which tell whether any of them is in a hot
    /// restart. Such a member may be the only one with the facts or the bytes for a stale response,
    /// so a request may wait until the restart has ended.
    pub(crate) member_queries: OnceLock<Arc<MemberQueries>>,
    late_attempts: BackgroundTasks,
    recently_logged_stale: Expiring<String>,
}

impl OutcomeResolver {
    pub(super) fn new(adapters: Adapters) -> Self {
        Self {
            adapters: Arc::new(adapters),
            member_queries: OnceLock::new(),
            late_attempts: BackgroundTasks::new(LATE_ATTEMPTS_MAX),
            recently_logged_stale: Expiring::new(LOGGED_NAMES_MAX, STALE_LOG_INTERVAL),
        }
    }

    /// Answers `direct_request`, which goes to the server that the client has asked for.
    /// `via_cache` is the same request, addressed to a pull-through cache. If that cache refuses or
    /// fails, the client gets the outcome of `direct_request`.
    pub(super) async fn answer(
        &self,
        direct_request: &Arc<ClientRequest>,
        via_cache: Option<Arc<ClientRequest>>,
    ) -> RequestAndOutcome {
        let upstream = &self.adapters.services.upstream;
        let requests = via_cache.iter().chain([direct_request]);
        // If the agent signs in for the client, it uses one token for all of the client's requests
        // for an image. These guards make the agent retain that token until the response has ended.
        let token_guards: Vec<_> = requests
            .filter_map(|request| upstream.retain_token_for_image_pull(&request.upstream_request))
            .collect();

        let (mut request, mut outcome) = self.run_failover(direct_request, via_cache).await;
        // If the upstream has refused a password from a credential provider or from the runtime's
        // configuration, the adapter may try once more with a new password, or without any.
        let alternative = match &outcome {
            Err(failure) => self
                .adapters
                .for_request(&request)
                .alternative_request(failure),
            Ok(_) => None,
        };
        if let Some(alternative) = alternative {
            let retry = attempt::send(self.adapters.clone(), alternative.into()).await;
            request = retry.request;
            match self.open(&request, retry.result).await {
                // The client gets the failure that caused the retry, unless the retry has succeeded
                // or has led to a challenge, which the client can answer.
                Err(failure) if failure.challenge().is_none() => {}
                better => outcome = better,
            }
        }
        // The adapter adjusts the outcome to the client's request. For example, it may make the
        // agent the realm of a challenge.
        self.adapters
            .for_request(&request)
            .finish(direct_request, &mut outcome)
            .await;

        if let Ok(reply) = &mut outcome
            && !token_guards.is_empty()
        {
            // The closure does nothing. It only owns the guards, so that they are dropped with the
            // body.
            let body = take(reply.response.body_mut()).inspect_err(move |_| _ = &token_guards);
            *reply.response.body_mut() = body.boxed_unsync();
        }
        (request, outcome)
    }

    /// Runs the failover, and runs it again without the pull-through cache if that cache has
    /// refused or failed the request.
    async fn run_failover(
        &self,
        direct_request: &Arc<ClientRequest>,
        mut via_cache: Option<Arc<ClientRequest>>,
    ) -> RequestAndOutcome {
        loop {
            let Attempt { request, result } =
                match self.driver(direct_request, via_cache.take()).run().await {
                    FailoverResult::Upstream(attempt) => attempt,
                    FailoverResult::Stale {
                        request,
                        outcome,
                        unfinished,
                    } => {
                        for attempt in unfinished {
                            self.finish_late(attempt);
                        }
                        return (request, *outcome);
                    }
                };
            match self.open(&request, result).await {
                // The direct request has failed, so no route is left. The adapter may still turn
                // the failure into a reply, such as a redirect.
                Err(failure) if Arc::ptr_eq(&request, direct_request) => {
                    let outcome = self
                        .adapters
                        .for_request(direct_request)
                        .recover(direct_request, failure)
                        .await;
                    return (request, outcome);
                }
                // The upstream of this request was the pull-through cache. `via_cache` is now
                // `None`, so the next iteration sends `direct_request`.
                Err(failure) if failure.stems_from_upstream() => {}
                outcome => return (request, outcome),
            }
        }
    }

    fn driver<'a>(
        &'a self,
        direct_route_request: &'a Arc<ClientRequest>,
        via_route_request: Option<Arc<ClientRequest>>,
    ) -> FailoverDriver<'a> {
        let stale = StaleResponder {
            adapters: &self.adapters,
            direct_request: direct_route_request,
            member_queries: &self.member_queries,
            recently_logged_stale: &self.recently_logged_stale,
        };
        FailoverDriver {
            adapters: &self.adapters,
            stale,
            direct_route_request,
            via_route_request,
        }
    }

    /// Lets an attempt finish in the background, after its client has got a stale response.
    fn finish_late(&self, attempt: PendingAttempt) {
        let finished = attempt::finish_in_background(self.adapters.clone(), attempt);
        self.late_attempts
            .spawn(timeout(LATE_ATTEMPT_TIMEOUT, finished).map(drop));
    }

    /// Opens what an upstream has described, unless the description is a complete reply already.
    /// After a failure, the adapter's `learn` updates grants and facts.
    async fn open(
        &self,
        request: &ClientRequest,
        described: Result<Description, Failure>,
    ) -> Outcome {
        let services = &self.adapters.services;
        let mut failure = match described {
            Err(failure) => failure,
            Ok(Description::Reply(reply)) => return Ok(*reply),
            Ok(Description::Content(content)) => {
                let failure = match open::open(services, &content).boxed().await {
                    Ok(reply) => return Ok(reply),
                    Err(failure) => failure,
                };
                // A refusal counts as an outage if it comes from a gateway, such as a load
                // balancer, that has lost the server behind it.
                match self.adapters.for_request(request).route_info() {
                    Some(route) => {
                        gateway::reclassify_refusal_as_outage(&services.monitor, &route, failure)
                            .await
                    }
                    None => failure,
                }
            }
        };
        self.adapters.for_request(request).learn(&mut failure).await;
        Err(failure)
    }
}
