//! The state machine that decides, for one request, when to retry and when to serve a stale
//! response.
//!
//! It does no IO and reads no clock. `fetch::answer::driver` carries out its [`Action`]s and
//! reports the results as [`Event`]s. An *authoritative response* is a response of the upstream
//! itself, including a refusal. It is not an event: the driver returns it at once, in any phase,
//! and drops the machine. A request to a healthy upstream therefore never leaves the first phase.
//!
//! ```text
//! AwaitingFirstAttempt
//!    | no started route is healthy
//! LookingUpStale ------------------ the cluster has nothing ------------+
//!    |                                                                  |
//! Retrying                                                              |
//!    | every route has failed, or a fallback can resolve the tag        |
//! LookingUpGranted -> AskingMembers     only under `allow`              |
//!    |                                                                  |
//! LookingUpStaleKind -> Revalidating    only for a tag or a branch      |
//!    |                                                                  |
//! ServingStale -------------------- nothing can be served ---> AwaitingLastAttempts
//! ```
//!
//! The diagram shows the main paths. A request skips `LookingUpStale` if all started routes have
//! failed by then, as in an outage that the probes have already shown. A request for a tag gets no
//! stale response if the client's fallback responds, because the client can get the current digest
//! there. Such a request ends in `AwaitingLastAttempts`.
//!
//! `allow` is the value of `when_registry_down` that serves clients without a grant. The *node
//! identity* is the cloud role behind the node's credential providers. That role's grants also
//! serve clients without a grant of their own. A request that may use the role's grants therefore
//! takes the same phases as under `allow`.
//!
//! A client that uses the agent as its mirror asks the registry directly if the agent returns an
//! error. If the agent sends that client's request to a pull-through cache, the registry is the
//! client's *fallback*. The agent only probes a fallback, and sends it no request of the client.
//! A *branch* is a git branch of a model on a hub. Like a tag, it can move.
//!
//! A *route* is one way to the upstream: directly, or through a pull-through cache. The client's
//! *own* route leads to the server that it has asked for. Its *via* route leads through a cache
//! that the operator has configured. [`Route`] has the rules for a single route, and
//! `darter_swarm::verdict` those for its verdict.

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Instant;

use darter_upstream::UpstreamError;

use super::Cause;
use super::route::{AttemptFailure, Route, RouteConfig, RouteId, Suspicion, UpstreamView};

/// The stage that a request has reached. Phases follow each other in this order, but most can be
/// skipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// A route's first attempt is under way, and nothing suggests an outage on that route.
    AwaitingFirstAttempt,
    /// The upstream is suspect. Retries would only delay the client's error unless the cluster has
    /// a stale response, so the machine first looks for one.
    LookingUpStale,
    /// Failed attempts are repeated until every route has failed (`Failover::have_all_failed`), or
    /// until a fallback responds at which the client can resolve its tag.
    Retrying,
    /// The upstream is down for this node, but other members have not confirmed that yet. A client
    /// that has a grant of its own need not wait for them, so the machine looks for a stale
    /// response that such a grant allows.
    LookingUpGranted,
    /// Only the policy `allow` or the node identity would serve the client, so the request waits
    /// until other members have probed the upstream.
    AskingMembers,
    /// A verdict rests only on silence or on a single failure, so the upstream may be working.
    /// Asking it again is worthwhile only if the stale response can be outdated. The machine finds
    /// that out from the response's [`StaleKind`].
    LookingUpStaleKind,
    /// The upstream gets one more chance to say where a tag or branch points now.
    Revalidating,
    /// The stale response is being opened.
    ServingStale,
    /// There will be no stale response. The client waits for the attempts that are under way.
    AwaitingLastAttempts,
}

/// An input of the state machine.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Event {
    /// The request has arrived. This is the first event.
    Started,
    /// An attempt has failed in a way that may be an outage.
    AttemptFailed(RouteId, AttemptFailure),
    /// The time of [`Action::Wait`] has come, or the status of an upstream has changed.
    Woken,
    /// The reply to [`Action::DecideAgain`].
    DecideAgain,
    /// The result of [`Action::LookUpStale`]: `None` if no candidate has a stale response.
    LookedUp(Option<StaleKind>),
    /// [`Action::ServeStale`] has produced no response.
    StaleUnavailable,
}

/// An output of the state machine. Each list of actions ends with exactly one of `DecideAgain`,
/// `Wait` and `Fail`.
#[derive(Debug)]
pub(crate) enum Action {
    /// Sends the request on this route, in addition to any attempts under way.
    Send(RouteId),
    /// Asks the monitor (`outage::monitor`) to probe an upstream until it responds. The `Suspicion`
    /// names the upstream, and says whether other members must confirm its outage and whether the
    /// operator is told.
    Probe(Suspicion),
    /// Finds out whether any candidate has a stale response, without serving it.
    LookUpStale(Vec<Candidate>),
    /// Serves the stale response of the first candidate that has one. Success ends the request.
    ServeStale(Vec<Candidate>),
    /// Reports [`Event::DecideAgain`] at once. The next decision depends on the upstreams' status
    /// after the preceding `Probe`s.
    DecideAgain,
    /// Waits for the next event, and reports [`Event::Woken`] at this time at the latest. `None`
    /// sets no deadline.
    Wait(Option<Instant>),
    /// Ends the request with an error.
    Fail(FinalError),
}

/// The kind of a stale response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StaleKind {
    /// Content or a description of it, which may be out of date.
    Content,
    /// A challenge, or a substitute token that the agent issues now. Unlike content, these gain
    /// nothing from asking the upstream again.
    SignIn,
}

/// A route whose facts may yield a stale response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Candidate {
    pub(crate) route: RouteId,
    pub(crate) cause: Cause,
}

/// The error for a client that gets neither an authoritative nor a stale response. It is always
/// about the client's own route, because the client does not know of any other.
#[derive(Debug)]
pub(crate) enum FinalError {
    /// The failure of the last attempt that has ended.
    LastFailure,
    /// No attempt has ended, but the probes show that the route is down, and the client may succeed
    /// by asking the registry itself. The error says why the route is down.
    Abandoned(Arc<UpstreamError>),
    /// The route [`RouteId::Own`] has no result: it has not been started, or no attempt on it has
    /// ended.
    NoResult,
}

/// The failover of one request.
pub(crate) struct Failover {
    phase: Phase,
    /// The routes that have been started, in the order of their start.
    routes: Vec<Route>,
    /// The route that has not been started yet. `Route::should_start_next` decides when the started
    /// one is failing badly enough for that.
    next_route: Option<(RouteId, RouteConfig)>,
    attempts_under_way: usize,
    /// When the routes' verdicts were last computed.
    updated_at: Instant,
}

impl Failover {
    /// Creates the failover of a request that may also be sent `via` a pull-through cache. That
    /// route starts first, unless it has `is_last_resort_route`. In that case it starts only if the
    /// client's own route is unreachable.
    pub(crate) fn new(own: RouteConfig, via: Option<RouteConfig>, now: Instant) -> Self {
        let own = (RouteId::Own, own);
        let ((first_id, first), next_route) = match via {
            None => (own, None),
            Some(via) if via.is_last_resort_route => (own, Some((RouteId::Via, via))),
            Some(via) => ((RouteId::Via, via), Some(own)),
        };
        Self {
            phase: Phase::AwaitingFirstAttempt,
            routes: vec![Route::new(first_id, first, now)],
            next_route,
            attempts_under_way: 0,
            updated_at: now,
        }
    }

    /// Handles an event, and returns the actions to carry out in order.
    pub(crate) fn handle(
        &mut self,
        event: Event,
        upstreams: &impl UpstreamView,
        now: Instant,
    ) -> Vec<Action> {
        let mut actions = Vec::new();
        match event {
            Event::Started => self.start_newest_route(upstreams, &mut actions),
            Event::AttemptFailed(id, failure) => {
                self.attempts_under_way -= 1;
                if let Some(route) = self.routes.iter_mut().find(|route| route.id == id) {
                    route.on_failure(failure, now);
                }
            }
            Event::LookedUp(stale_kind) => {
                let next = self.phase_after_lookup(stale_kind, upstreams, now);
                self.enter(next, upstreams, now, &mut actions);
            }
            Event::StaleUnavailable => {
                self.enter(Phase::AwaitingLastAttempts, upstreams, now, &mut actions)
            }
            Event::Woken | Event::DecideAgain => {}
        }
        // `DecideAgain` directly follows an update of the routes, which need not be repeated.
        let mut needs_update = !matches!(event, Event::DecideAgain);
        // This loop ends because a phase only ever leads to a later one.
        loop {
            if needs_update {
                self.update_routes(upstreams, now, &mut actions);
            }
            // A `Probe` may demand that other members confirm the outage. The upstream's status
            // shows that demand only once the driver has carried out the action. A decision before
            // then could apply `allow` to an outage that no member has confirmed.
            if actions
                .iter()
                .any(|action| matches!(action, Action::Probe(_)))
            {
                actions.push(Action::DecideAgain);
                return actions;
            }
            let Some(next) = self.next_phase(upstreams, now) else {
                break;
            };
            self.enter(next, upstreams, now, &mut actions);
            needs_update = true;
        }
        if self.phase == Phase::AwaitingLastAttempts && self.is_waiting_useless(upstreams) {
            actions.push(Action::Fail(self.final_error(upstreams)));
        } else {
            actions.push(Action::Wait(self.deadline(upstreams)));
        }
        actions
    }

    /// Returns the phase that follows the current one, if the current one is over.
    fn next_phase(&self, upstreams: &impl UpstreamView, now: Instant) -> Option<Phase> {
        let is_done_waiting =
            || self.have_all_failed(upstreams, now) || self.has_working_fallback(upstreams);
        match self.phase {
            Phase::AwaitingFirstAttempt if self.routes.iter().any(Route::is_healthy) => None,
            // The phase `LookingUpStale` only serves to avoid useless retries, and routes that have
            // all failed get no retries anyway.
            Phase::AwaitingFirstAttempt if self.have_all_failed(upstreams, now) => {
                Some(Phase::Retrying)
            }
            Phase::AwaitingFirstAttempt => Some(Phase::LookingUpStale),

            Phase::Retrying if !is_done_waiting() => None,
            Phase::Retrying if self.awaits_members(upstreams, now) => Some(Phase::LookingUpGranted),
            Phase::Retrying => Some(self.phase_after_retries(upstreams, now)),

            Phase::AskingMembers if self.awaits_members(upstreams, now) => None,
            Phase::AskingMembers => Some(self.phase_after_retries(upstreams, now)),

            Phase::Revalidating if !is_done_waiting() => None,
            Phase::Revalidating => Some(self.final_phase(upstreams, now)),

            // These phases end with the result of their action.
            Phase::LookingUpStale
            | Phase::LookingUpGranted
            | Phase::LookingUpStaleKind
            | Phase::ServingStale => None,

            Phase::AwaitingLastAttempts => None,
        }
    }

    /// Returns the phase that follows the result of the current phase's lookup.
    fn phase_after_lookup(
        &self,
        stale_kind: Option<StaleKind>,
        upstreams: &impl UpstreamView,
        now: Instant,
    ) -> Phase {
        match (self.phase, stale_kind) {
            (Phase::LookingUpStale, Some(_)) => Phase::Retrying,
            (Phase::LookingUpGranted, Some(_)) => self.phase_after_retries(upstreams, now),
            (Phase::LookingUpGranted, None) => Phase::AskingMembers,
            (Phase::LookingUpStaleKind, Some(StaleKind::Content)) => Phase::Revalidating,
            (Phase::LookingUpStaleKind, _) => self.final_phase(upstreams, now),
            _ => Phase::AwaitingLastAttempts,
        }
    }

    fn phase_after_retries(&self, upstreams: &impl UpstreamView, now: Instant) -> Phase {
        let may_have_recovered = |route: &Route| route.may_have_recovered(upstreams, now);
        if self.have_all_failed(upstreams, now) && self.routes.iter().any(may_have_recovered) {
            Phase::LookingUpStaleKind
        } else {
            self.final_phase(upstreams, now)
        }
    }

    fn final_phase(&self, upstreams: &impl UpstreamView, now: Instant) -> Phase {
        if self.have_all_failed(upstreams, now) {
            Phase::ServingStale
        } else {
            Phase::AwaitingLastAttempts
        }
    }

    /// Makes `phase` the current one, and emits the actions with which it begins.
    fn enter(
        &mut self,
        phase: Phase,
        upstreams: &impl UpstreamView,
        now: Instant,
        actions: &mut Vec<Action>,
    ) {
        self.phase = phase;
        match phase {
            Phase::LookingUpStale | Phase::LookingUpGranted | Phase::LookingUpStaleKind => {
                actions.push(Action::LookUpStale(self.candidates(upstreams, now)));
            }
            Phase::ServingStale => {
                actions.push(Action::ServeStale(self.candidates(upstreams, now)));
            }
            Phase::Retrying => {
                // An upstream that the operator has not listed may be a typing mistake, so its
                // outage is shown to the operator only once a request may get a stale response in
                // its place. From this phase on, this request may get one. So the routes repeat
                // their `Probe` actions, which now ask for the outage to be shown.
                self.routes.iter_mut().for_each(Route::repeat_suspicion);
            }
            Phase::Revalidating => {
                for route in &mut self.routes {
                    if route.reattempt_if_may_have_recovered(upstreams, now) {
                        self.attempts_under_way += 1;
                        actions.push(Action::Send(route.id));
                    }
                }
            }
            Phase::AwaitingFirstAttempt | Phase::AskingMembers | Phase::AwaitingLastAttempts => {}
        }
    }

    /// Updates the verdicts, and emits the probes and attempts that are due.
    fn update_routes(
        &mut self,
        upstreams: &impl UpstreamView,
        now: Instant,
        actions: &mut Vec<Action>,
    ) {
        self.updated_at = now;
        let may_serve_stale = !matches!(
            self.phase,
            Phase::AwaitingFirstAttempt | Phase::LookingUpStale | Phase::AwaitingLastAttempts
        );
        for route in &mut self.routes {
            route.update_verdict(upstreams, now);
            // A route can depend on several servers, such as a registry and its token service.
            let suspicions = route.take_suspicions(may_serve_stale, upstreams);
            actions.extend(suspicions.into_iter().map(Action::Probe));
            if may_serve_stale && route.retry_if_due(now) {
                self.attempts_under_way += 1;
                actions.push(Action::Send(route.id));
            }
        }
        let is_due = |(_, next): &mut (RouteId, RouteConfig)| {
            let mut started = self.routes.iter();
            started.all(|route| route.should_start_next(next, upstreams, now))
        };
        if let Some((id, config)) = self.next_route.take_if(is_due) {
            self.routes.push(Route::new(id, config, now));
            self.start_newest_route(upstreams, actions);
        }
    }

    fn start_newest_route(&mut self, upstreams: &impl UpstreamView, actions: &mut Vec<Action>) {
        if let Some(route) = self.routes.last() {
            // Upstreams that were suspect before this request are probed again, because their last
            // probe may be old.
            let suspicions = route.earlier_suspicions(upstreams);
            actions.extend(suspicions.into_iter().map(Action::Probe));
            self.attempts_under_way += 1;
            actions.push(Action::Send(route.id));
        }
    }

    /// Returns whether each started route's retries are over. If the request is for a tag, and the
    /// client has a fallback, that fallback must have failed too.
    fn have_all_failed(&self, upstreams: &impl UpstreamView, now: Instant) -> bool {
        let mut routes = self.routes.iter();
        routes.all(|route| route.has_failed_conclusively(upstreams, now))
    }

    /// Returns whether the client asks for a tag, and has a fallback that responds and so can
    /// resolve it.
    fn has_working_fallback(&self, upstreams: &impl UpstreamView) -> bool {
        let mut routes = self.routes.iter();
        routes.any(|route| route.has_working_fallback(upstreams))
    }

    fn awaits_members(&self, upstreams: &impl UpstreamView, now: Instant) -> bool {
        let mut routes = self.routes.iter();
        routes.any(|route| route.awaits_members(upstreams, now))
    }

    fn candidates(&self, upstreams: &impl UpstreamView, now: Instant) -> Vec<Candidate> {
        // Without the agent, the client would meet what its own route meets. So the failure of a
        // pull-through cache is no outage unless that route has one.
        let own = self.routes.iter().find(|route| route.id == RouteId::Own);
        let own_cause = own.map_or(Cause::Outage, |own| own.cause(upstreams, now));
        let mut candidates = Vec::new();
        for route in &self.routes {
            let cause = match (own_cause, route.cause(upstreams, now)) {
                (Cause::Outage, Cause::Outage | Cause::ServerError) => Cause::Outage,
                (Cause::Outage, _) => Cause::LocalOutage,
                (own_cause, _) => own_cause,
            };
            let route = route.id;
            candidates.push(Candidate { route, cause });
        }
        // A route that has not been started may yet start and fail, so lookups include its stale
        // response. That response must not be served, though, because the route's upstream has not
        // been asked. `ServingStale` begins only when all started routes have failed, so
        // `!have_all_failed` keeps the route out of `Action::ServeStale`.
        if let Some((route, _)) = self.next_route
            && !self.have_all_failed(upstreams, now)
        {
            let cause = own_cause;
            candidates.push(Candidate { route, cause });
        }
        candidates
    }

    /// Returns whether the attempts that are under way, if any, are not worth waiting for.
    ///
    /// A client that uses the agent as a mirror tries the registry by itself after an error. A
    /// route that is down is *abandoned* if such a client may succeed that way.
    ///
    /// A request with two routes also stops waiting once both are *exhausted*, which usually means
    /// that an attempt on each has failed. A route to a pull-through cache that gets none of the
    /// client's credentials is instead exhausted when its verdict is `Down`, even if its attempt
    /// still hangs.
    fn is_waiting_useless(&self, upstreams: &impl UpstreamView) -> bool {
        let is_abandoned = |route: &Route| route.reason_to_abandon(upstreams).is_some();
        self.attempts_under_way == 0
            || self.routes.iter().all(is_abandoned)
            || (self.routes.len() > 1 && self.routes.iter().all(Route::is_exhausted))
    }

    fn final_error(&self, upstreams: &impl UpstreamView) -> FinalError {
        let Some(own) = self.routes.iter().find(|route| route.id == RouteId::Own) else {
            return FinalError::NoResult;
        };
        if own.has_failed_attempt() {
            return FinalError::LastFailure;
        }
        match own.reason_to_abandon(upstreams) {
            Some(error) => FinalError::Abandoned(error),
            None => FinalError::NoResult,
        }
    }

    /// Returns the next time at which a retry is due or a verdict may change. It is the first such
    /// time after `updated_at`, and so may have passed already. [`Event::DecideAgain`] does not
    /// update the verdicts, so counting from the current time would miss a change between
    /// `updated_at` and now.
    fn deadline(&self, upstreams: &impl UpstreamView) -> Option<Instant> {
        let deadline = |route: &Route| route.deadline(upstreams, self.updated_at);
        self.routes.iter().filter_map(deadline).min()
    }
}
