//! The attempts of one request on one route, and what they and the probes say about that route.
//!
//! A *route* is one way to the upstream: directly, or through a pull-through cache. "Cache" always
//! means such a server here. A client's *fallback* is the registry behind the cache, to which the
//! client turns by itself after an error.
//!
//! A `RouteInfo` describes a route. Its `needed_upstreams` are the route's server and, if the agent
//! signs in, the token service. Its `upstreams_to_probe` include a known token service even if the
//! agent does not sign in. Its `client_fallback_registry` is the fallback's *root* (`/v2/`), and
//! its `fallback_tag` is the requested tag at the fallback. `fallback_root_and_tag` yields these
//! two, or nothing if either is missing. Its `mutable_ref` is the requested tag or branch.
//!
//! The state machine in `failover` builds on this module, which does no IO and reads no clock.

use std::sync::Arc;
use std::time::{Duration, Instant};

use darter_config::WhenRegistryDown;
use darter_swarm::verdict::{Attempts, UpstreamHealth, Verdict};
use darter_upstream::UpstreamError;

use super::probe::ProbeTarget;
use super::status::UpstreamStatus;
use super::{Cause, RouteInfo};

/// Read access to what this node knows about upstreams, apart from the current request.
pub(crate) trait UpstreamView {
    /// Returns what the probes have shown of an upstream.
    fn status(&self, upstream: &ProbeTarget) -> UpstreamStatus;
}

/// One of a request's routes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RouteId {
    /// The route to the server that the client has asked for.
    Own,
    /// The route through a pull-through cache that the operator has configured.
    Via,
}

/// What the decision to fail over needs to know about a request on one route.
#[derive(Clone)]
pub(crate) struct RouteConfig {
    pub(crate) info: RouteInfo,
    /// The operator's `when_registry_down`.
    pub(crate) policy: WhenRegistryDown,
    /// Whether the client gets the grants of the node identity while the upstream is down. That
    /// identity is the cloud role behind the node's credential providers.
    pub(crate) has_node_identity: bool,
    /// Whether the request is for a registry's `/v2/`.
    pub(crate) is_for_api_root: bool,
    /// Whether the client uses the agent as a mirror, and so has other hosts to try after an error.
    pub(crate) uses_agent_as_mirror: bool,
    /// See `ClientRequest::asks_again_as_last_resort`.
    pub(crate) asks_again_as_last_resort: bool,
    /// Whether the route leads to a pull-through cache that gets none of the client's credentials.
    pub(crate) client_credentials_were_removed: bool,
    /// Whether the route is used only if the other one cannot be reached at all: its attempt has
    /// failed to connect, or hangs while its verdict is `Down`.
    pub(crate) is_last_resort_route: bool,
}

/// What the decision to fail over needs to know about a failed attempt.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AttemptFailure {
    /// The pause that the upstream has asked for, or zero.
    pub(crate) retry_after: Duration,
    /// Whether the status was 429.
    pub(crate) is_rate_limited: bool,
    /// Whether the attempt has failed to connect.
    pub(crate) is_unreachable: bool,
}

/// An instruction to the module `monitor` to probe a suspect upstream until it responds.
#[derive(Debug)]
pub(crate) struct Suspicion {
    pub(crate) upstream: ProbeTarget,
    /// Whether the operator is told if the upstream turns out to be down.
    pub(crate) is_shown_to_operator: bool,
    /// Whether other members must confirm the outage before `when_registry_down: allow` or the node
    /// identity applies. Both serve clients that have no grant of their own.
    pub(crate) asks_members_to_probe: bool,
}

/// A route on which the request has been started.
pub(super) struct Route {
    pub(super) id: RouteId,
    pub(super) config: RouteConfig,
    attempts: Attempts,
    last_failure: Option<AttemptFailure>,
    verdict: Verdict,
    /// See `Attempts::have_failed_while_up`.
    has_failed_while_up: bool,
    /// Whether `take_suspicions` has decided if the route's upstreams need probes. Each retry and
    /// each failure resets this.
    has_raised_suspicion: bool,
}

impl Route {
    /// Creates a route whose first attempt is sent at `now`.
    pub(super) fn new(id: RouteId, config: RouteConfig, now: Instant) -> Self {
        let info = &config.info;
        // A stale response may be outdated if it is for a tag or branch. So may one for `/v2/`,
        // because the cluster can only guess which challenge the registry would send.
        let may_be_outdated = info.mutable_ref.is_some() || config.is_for_api_root;
        Self {
            id,
            attempts: Attempts::new(info.silence_timeout, may_be_outdated, now),
            config,
            last_failure: None,
            verdict: Verdict::Healthy,
            has_failed_while_up: false,
            has_raised_suspicion: false,
        }
    }

    pub(super) fn on_failure(&mut self, failure: AttemptFailure, now: Instant) {
        self.attempts
            .on_failure(failure.retry_after, failure.is_rate_limited, now);
        self.last_failure = Some(failure);
        self.has_raised_suspicion = false;
    }

    pub(super) fn update_verdict(&mut self, upstreams: &impl UpstreamView, now: Instant) {
        let health = health_of(self.config.info.needed_upstreams(), upstreams);
        self.verdict = self.attempts.verdict(&health, now);
        self.has_failed_while_up = self.attempts.have_failed_while_up(&health, now);
    }

    /// Records a retry if one is due, and returns whether the caller must send it.
    pub(super) fn retry_if_due(&mut self, now: Instant) -> bool {
        let is_due = self.attempts.is_due(now) && !self.is_over();
        if is_due {
            self.attempts.on_attempt(now);
            self.has_raised_suspicion = false;
        }
        is_due
    }

    /// Gives an upstream that [may have recovered](Self::may_have_recovered) more time to respond.
    /// Returns whether the caller must send another attempt, because the last one has ended.
    pub(super) fn reattempt_if_may_have_recovered(
        &mut self,
        upstreams: &impl UpstreamView,
        now: Instant,
    ) -> bool {
        if !self.may_have_recovered(upstreams, now) {
            return false;
        }
        let needs_attempt = self.has_little_evidence() && self.has_failed_attempt();
        if needs_attempt {
            let timeout = self.config.info.silence_timeout;
            let may_be_outdated = true;
            self.attempts = Attempts::new(timeout, may_be_outdated, now);
        }
        self.attempts.extend_wait_if_hanging();
        needs_attempt
    }

    /// Returns a suspicion for each of the route's upstreams that was suspect before this request.
    /// Returns nothing unless one of the `needed_upstreams` is among them. Probes become rarer
    /// while no client needs an upstream, so the last probe may be old, and a new one is needed.
    /// The flags of these suspicions are `false`, which does not cancel what an earlier suspicion
    /// has asked for.
    pub(super) fn earlier_suspicions(&self, upstreams: &impl UpstreamView) -> Vec<Suspicion> {
        let info = &self.config.info;
        let is_suspect =
            |upstream: &ProbeTarget| upstreams.status(upstream).health.suspected_at().is_some();
        if !info.needed_upstreams().any(is_suspect) {
            return Vec::new();
        }
        let suspects = info
            .upstreams_to_probe()
            .filter(|upstream| is_suspect(upstream));
        let suspicion = |upstream: &ProbeTarget| Suspicion {
            upstream: upstream.clone(),
            is_shown_to_operator: false,
            asks_members_to_probe: false,
        };
        suspects.map(suspicion).collect()
    }

    /// Makes the next [`Self::take_suspicions`] return the route's upstreams again.
    pub(super) fn repeat_suspicion(&mut self) {
        self.has_raised_suspicion = false;
    }

    /// Returns the upstreams that have to be probed now. `may_serve_stale` is true while a stale
    /// response has been found, and the request may yet get it.
    pub(super) fn take_suspicions(
        &mut self,
        may_serve_stale: bool,
        upstreams: &impl UpstreamView,
    ) -> Vec<Suspicion> {
        let info = &self.config.info;
        let outage_widens_access =
            self.config.policy == WhenRegistryDown::Allow || self.config.has_node_identity;
        let mut suspicions = Vec::new();

        if self.verdict != Verdict::Healthy && !self.has_raised_suspicion {
            self.has_raised_suspicion = true;
            // An upstream that sends 429 is up, and needs no probe.
            if !self.attempts.was_last_failure_429() {
                for upstream in info.upstreams_to_probe() {
                    let is_needed = info.needed_upstreams().any(|needed| needed == upstream);
                    suspicions.push(Suspicion {
                        upstream: upstream.clone(),
                        // The name of an untrusted upstream may be a typing mistake, unless the
                        // cluster has a stale response for it.
                        is_shown_to_operator: is_needed && (info.is_trusted || may_serve_stale),
                        asks_members_to_probe: outage_widens_access,
                    });
                }
            }
        }

        // The client's fallback matters in two cases: it may have a newer tag than the stale
        // response, or the client may be better off there than waiting for a cache that hangs.
        let is_route_hanging = self.verdict == Verdict::Down && !self.has_failed_attempt();
        let for_newer_tag = info.fallback_root_and_tag().filter(|_| may_serve_stale);
        let for_hanging_cache = info
            .client_fallback_registry
            .iter()
            .filter(|_| is_route_hanging);
        let started_at = self.attempts.started_at();
        for fallback in for_newer_tag.chain(for_hanging_cache) {
            let health = upstreams.status(fallback).health;
            // No probe is requested if the fallback has responded, or has been found suspect, after
            // this route's start.
            if !health.has_responded_since(started_at) && health.suspected_at() < Some(started_at) {
                suspicions.push(Suspicion {
                    upstream: fallback.clone(),
                    // Many networks never let their nodes reach the registry behind a cache.
                    is_shown_to_operator: false,
                    asks_members_to_probe: outage_widens_access
                        && info.client_fallback_registry.as_ref() == Some(fallback),
                });
            }
        }
        suspicions
    }

    pub(super) fn is_healthy(&self) -> bool {
        self.verdict == Verdict::Healthy
    }

    /// Returns whether any attempt has failed, as opposed to still being under way.
    pub(super) fn has_failed_attempt(&self) -> bool {
        self.last_failure.is_some()
    }

    /// Returns whether retries are over, because the upstream is down or is known not to be.
    fn is_over(&self) -> bool {
        self.verdict == Verdict::Down || self.has_failed_while_up
    }

    /// Returns whether the retries are over. If there is a `fallback_tag`, probes must also show
    /// that the fallback would fail to resolve that tag for the client.
    pub(super) fn has_failed_conclusively(
        &self,
        upstreams: &impl UpstreamView,
        now: Instant,
    ) -> bool {
        let info = &self.config.info;
        if !self.is_over() {
            return false;
        }
        if info.fallback_tag.is_none() {
            return true;
        }
        // Unlike `probes_show_outage`, this also requires that the probes are recent enough to rule
        // out a recovery.
        let is_down = |upstream| {
            self.attempts
                .probes_show_ongoing_outage(&upstreams.status(upstream).health, now)
        };
        // Only a probe of the fallback's root tells whether more than the tag fails there, which
        // `when_registry_down: allow` requires.
        let has_probe_result = |root| is_down(root) || self.has_responded(root, upstreams);
        info.fallback_root_and_tag().any(is_down)
            && info.client_fallback_registry.iter().all(has_probe_result)
    }

    /// Returns whether the client can resolve its tag by itself, at the registry behind a cache.
    pub(super) fn has_working_fallback(&self, upstreams: &impl UpstreamView) -> bool {
        let info = &self.config.info;
        let mut root_and_tag = info.fallback_root_and_tag();
        info.fallback_tag.is_some()
            && root_and_tag.all(|target| self.has_responded(target, upstreams))
    }

    /// Returns whether an outage on this route has yet to be confirmed by the probes of other
    /// members.
    pub(super) fn awaits_members(&self, upstreams: &impl UpstreamView, now: Instant) -> bool {
        let info = &self.config.info;
        // The members probe only the root of the fallback, and not the tag there.
        let fallback_root = info.fallback_root_and_tag().take(1);
        self.verdict == Verdict::Down
            && info
                .needed_upstreams()
                .chain(fallback_root)
                .any(|upstream| {
                    let status = upstreams.status(upstream);
                    self.probes_show_outage(&status, now) && status.awaits_members()
                })
    }

    /// Returns why the route fails. While that is still open, it is assumed to be an outage.
    pub(super) fn cause(&self, upstreams: &impl UpstreamView, now: Instant) -> Cause {
        if self.verdict == Verdict::Down {
            return if self.may_be_down_for_this_node_only(upstreams, now) {
                Cause::LocalOutage
            } else {
                Cause::Outage
            };
        }
        match self.last_failure {
            _ if !self.has_failed_while_up => Cause::Outage,
            Some(failure) if !failure.is_rate_limited => Cause::ServerError,
            Some(_) => Cause::Limited,
            None => Cause::Slow,
        }
    }

    fn may_be_down_for_this_node_only(&self, upstreams: &impl UpstreamView, now: Instant) -> bool {
        let info = &self.config.info;
        let is_down_for_all_nodes = |upstream| {
            let status = upstreams.status(upstream);
            self.probes_show_outage(&status, now) && !status.may_rate_limit_this_node()
        };
        let may_be_up = |fallback| {
            let status = upstreams.status(fallback);
            self.has_responded(fallback, upstreams)
                || (self.probes_show_outage(&status, now) && status.may_rate_limit_this_node())
        };
        // For a tag or branch, a cache that is down does not count as an outage while the fallback
        // may be up.
        !info.needed_upstreams().any(is_down_for_all_nodes)
            || (info.mutable_ref.is_some() && info.client_fallback_registry.iter().any(may_be_up))
    }

    /// Returns whether the upstream, or the registry behind a cache, may be about to respond with a
    /// newer tag or branch. That is so if the verdict rests only on silence or on a single failure,
    /// or if a probe of the fallback is hanging.
    pub(super) fn may_have_recovered(&self, upstreams: &impl UpstreamView, now: Instant) -> bool {
        let mut root_and_tag = self.config.info.fallback_root_and_tag();
        self.has_little_evidence()
            || root_and_tag.any(|target| upstreams.status(target).health.are_probes_hanging(now))
    }

    /// Returns whether this route is failing badly enough for the `next` one to be started too.
    pub(super) fn should_start_next(
        &self,
        next: &RouteConfig,
        upstreams: &impl UpstreamView,
        now: Instant,
    ) -> bool {
        if next.is_last_resort_route {
            // This route leads to the registry, and `next` to a cache. The client might delete or
            // retag the digest that its tag resolves to, and a cache may give it an outdated
            // digest. A registry that still responds might then change the wrong image, so the
            // cache is asked only if the registry is unreachable.
            return match self.last_failure {
                Some(failure) => failure.is_unreachable,
                None => self.verdict == Verdict::Down,
            };
        }
        // A slow cache that responds to probes is probably fetching the content. So a slow attempt
        // alone starts the next route only if the probes hang too.
        let do_probes_hang = upstreams
            .status(&self.config.info.upstream)
            .health
            .are_probes_hanging(now);
        self.has_failed_attempt()
            || self.is_over()
            || (self.verdict == Verdict::Suspect && do_probes_hang)
    }

    /// Returns the error to send at once, if the client should not wait for the attempt on this
    /// route. That applies only to a client that uses the agent as a mirror, and so tries the
    /// registry next. The client may succeed there in two cases. If the agent cannot connect, the
    /// client may have a network path that the agent lacks. If this route leads to a cache, the
    /// registry behind that cache may still respond. A client that asks again as a last resort
    /// gains nothing by waiting either.
    pub(super) fn reason_to_abandon(
        &self,
        upstreams: &impl UpstreamView,
    ) -> Option<Arc<UpstreamError>> {
        if self.verdict != Verdict::Down || !self.config.uses_agent_as_mirror {
            return None;
        }
        let info = &self.config.info;
        if let Some(error) = upstreams.status(&info.upstream).dial_error() {
            return Some(error);
        }
        let mut fallback = info.client_fallback_registry.iter();
        let can_fall_back = fallback.any(|root| self.has_responded(root, upstreams));
        (can_fall_back || self.config.asks_again_as_last_resort)
            .then(|| Arc::new(UpstreamError::Stalled))
    }

    /// Returns whether a request with two routes need not wait any longer for this one.
    pub(super) fn is_exhausted(&self) -> bool {
        if self.config.client_credentials_were_removed {
            // The credentials are withheld because the agent has chosen this cache, and the client
            // has asked for the registry. So a cache that is down must not keep the client waiting,
            // even if the attempt there still hangs.
            self.verdict == Verdict::Down
        } else {
            self.has_failed_attempt()
        }
    }

    /// Returns the first time after `now` at which a retry is due or the verdict may change.
    pub(super) fn deadline(&self, upstreams: &impl UpstreamView, now: Instant) -> Option<Instant> {
        let info = &self.config.info;
        let health = health_of(
            info.needed_upstreams().chain(info.fallback_root_and_tag()),
            upstreams,
        );
        self.attempts.deadline(&health, now)
    }

    /// Returns whether the request is for a tag or branch, and the verdict `Down` rests only on
    /// silence or on a single failure.
    fn has_little_evidence(&self) -> bool {
        self.config.info.mutable_ref.is_some()
            && self.verdict == Verdict::Down
            && (!self.has_failed_attempt() || self.attempts.has_single_failure())
    }

    /// Returns whether an upstream has responded to anybody since this route was started.
    fn has_responded(&self, upstream: &ProbeTarget, upstreams: &impl UpstreamView) -> bool {
        let health = upstreams.status(upstream).health;
        health.has_responded_since(self.attempts.started_at())
    }

    /// Returns whether the probes alone show an outage, judged by this route's `silence_timeout`.
    fn probes_show_outage(&self, status: &UpstreamStatus, now: Instant) -> bool {
        let timeout = self.config.info.silence_timeout;
        status.health.down_since(timeout, now).is_some()
    }
}

fn health_of<'a>(
    targets: impl Iterator<Item = &'a ProbeTarget>,
    upstreams: &impl UpstreamView,
) -> Vec<UpstreamHealth> {
    let statuses = targets.map(|target| upstreams.status(target));
    statuses.map(|status| status.health).collect()
}
