//! The cases of failing over, played in virtual time against scripted upstreams, without IO.
//!
//! Each case states how the request ends, after how many milliseconds, and through which phases.

#![allow(clippy::unwrap_used, clippy::panic)]

use std::collections::HashMap;
use std::time::Duration;

use darter_common::server::Server;
use darter_config::WhenRegistryDown::{self, Allow, Seen};
use darter_upstream::dial::DialError;
use http::StatusCode;

use super::Phase::*;
use super::*;
use crate::authorize::{OutageIdentity, Repository};
use crate::outage::RouteInfo;
use crate::outage::probe::{ProbeError, ProbeRole, ProbeTarget};
use crate::outage::status::UpstreamStatus;

/// The time that other members take to report on an upstream.
const MEMBERS_DELAY: Duration = Duration::from_secs(6);

/// The reaction of a server to one attempt or probe.
#[derive(Clone, Copy, PartialEq)]
enum Reaction {
    /// It responds after so many milliseconds.
    Responds(u64),
    /// It sends a 503.
    Fails,
    /// It sends a 429, and asks for a pause of a minute.
    RateLimits,
    /// It sends a 429, and names no pause.
    Throttles,
    Unreachable,
    Hangs,
}
use Reaction::{Fails, Hangs, RateLimits, Responds, Throttles, Unreachable};

/// The reactions of a server to attempts, of which the last is repeated, and to all probes.
#[derive(Clone, Copy)]
struct Script(&'static [Reaction], Reaction);

const HEALTHY: Script = Script(&[Responds(0)], Responds(0));
const FAILING: Script = Script(&[Fails], Fails);
const LIMITING: Script = Script(&[Fails], Responds(0));
const HANGING: Script = Script(&[Hangs], Hangs);
const UNREACHABLE: Script = Script(&[Unreachable], Unreachable);

/// The stale response that the cluster has.
#[derive(Clone, Copy)]
enum Stale {
    Nothing,
    /// Content for which the client has a grant.
    Granted,
    /// Content that the client gets only under `allow`.
    Private,
    /// Content for which only the node identity has a grant.
    GrantedToNode,
    Token,
}

#[derive(Clone, Copy)]
struct Case {
    own: Script,
    via: Option<Script>,
    is_last_resort: bool,
    /// The registry to which a mirror's client turns if `own` is a cache.
    fallback: Option<Reaction>,
    is_mirrored: bool,
    is_tag: bool,
    is_root: bool,
    has_node_identity: bool,
    asks_again: bool,
    /// Whether probes have shown an outage before the request begins.
    was_down: bool,
    policy: WhenRegistryDown,
    stale: Stale,
    is_up_for_members: bool,
}

/// A request for a blob that the cluster has and the client may read.
const BLOB: Case = Case {
    own: HEALTHY,
    via: None,
    is_last_resort: false,
    fallback: None,
    is_mirrored: false,
    is_tag: false,
    is_root: false,
    has_node_identity: false,
    asks_again: false,
    was_down: false,
    policy: Seen,
    stale: Stale::Granted,
    is_up_for_members: false,
};
const TAG: Case = Case {
    is_tag: true,
    ..BLOB
};
const UNCACHED: Case = Case {
    stale: Stale::Nothing,
    ..BLOB
};
const PRIVATE: Case = Case {
    policy: Allow,
    stale: Stale::Private,
    ..BLOB
};

#[derive(Debug, PartialEq)]
enum End {
    Authoritative(RouteId),
    /// The cluster is asked to serve for this cause. `fetch::answer::stale` decides the terms.
    ServedStale(Cause),
    LastFailure,
    Abandoned,
}
use Cause::{Limited, LocalOutage, Outage, ServerError, Slow};
use End::{Abandoned, Authoritative, LastFailure, ServedStale};
use RouteId::{Own, Via};

/// The upstreams, with a simple version of the monitor that probes them.
struct World {
    case: Case,
    now: Instant,
    statuses: HashMap<ProbeTarget, UpstreamStatus>,
    /// When the members were first asked.
    members_asked_at: Option<Instant>,
    /// The attempts under way that will end, each with its time.
    attempts: Vec<(Instant, RouteId, Reaction)>,
    sent: Vec<RouteId>,
}

impl UpstreamView for World {
    fn status(&self, upstream: &ProbeTarget) -> UpstreamStatus {
        self.statuses.get(upstream).cloned().unwrap_or_default()
    }
}

fn server(name: &str) -> Server {
    format!("https://{name}.example").parse().unwrap()
}

fn target(name: &str, role: ProbeRole) -> ProbeTarget {
    ProbeTarget::new(&server(name), "/v2/", role).unwrap()
}

impl Case {
    fn route(&self, id: RouteId) -> RouteConfig {
        let name = if id == Own { "own" } else { "via" };
        let repository = Repository {
            registry: server(name),
            name: "app".to_owned(),
            when_registry_down: self.policy,
        };
        let upstream = target(name, ProbeRole::ContactedServer);
        let mut info = RouteInfo::new(upstream, repository, OutageIdentity::NoCredentials);
        info.mutable_ref = self.is_tag.then(|| "latest".to_owned());
        if self.fallback.is_some() {
            info.client_fallback_registry = Some(target("fallback", ProbeRole::ClientFallback));
            info.fallback_tag = self
                .is_tag
                .then(|| target("fallback", ProbeRole::ClientFallbackTag));
        }
        RouteConfig {
            info,
            policy: self.policy,
            has_node_identity: self.has_node_identity,
            is_for_api_root: self.is_root,
            uses_agent_as_mirror: self.is_mirrored || self.fallback.is_some(),
            asks_again_as_last_resort: self.asks_again,
            client_credentials_were_removed: id == Via,
            is_last_resort_route: id == Via && self.is_last_resort,
        }
    }

    fn probe_result(&self, upstream: &ProbeTarget) -> Option<Result<(), ProbeError>> {
        let reaction = match (self.own, self.via) {
            (Script(_, probes), _) if upstream.server == server("own") => probes,
            (_, Some(Script(_, probes))) if upstream.server == server("via") => probes,
            _ => self.fallback.unwrap(),
        };
        match reaction {
            Responds(_) | RateLimits | Throttles => Some(Ok(())),
            Fails => Some(Err(ProbeError::Status(StatusCode::SERVICE_UNAVAILABLE))),
            Unreachable => {
                let error = UpstreamError::Dial(DialError::Connect {
                    host: upstream.name(),
                    source: Arc::new(std::io::ErrorKind::ConnectionRefused.into()),
                });
                Some(Err(ProbeError::Failed(error.into())))
            }
            Hangs => None,
        }
    }

    fn stale_kind(&self, candidate: &Candidate) -> Option<StaleKind> {
        match self.stale {
            Stale::Granted => Some(StaleKind::Content),
            Stale::Private if self.policy == Allow && candidate.cause == Outage => {
                Some(StaleKind::Content)
            }
            Stale::GrantedToNode if candidate.cause == Outage => Some(StaleKind::Content),
            Stale::Token => Some(StaleKind::SignIn),
            Stale::Private | Stale::GrantedToNode | Stale::Nothing => None,
        }
    }
}

impl World {
    fn send(&mut self, route: RouteId) {
        let Script(reactions, _) = match route {
            Own => self.case.own,
            Via => self.case.via.unwrap(),
        };
        let earlier = self.sent.iter().filter(|sent| **sent == route).count();
        self.sent.push(route);
        let reaction = reactions[earlier.min(reactions.len() - 1)];
        let delay = match reaction {
            Hangs => return,
            Responds(millis) => Duration::from_millis(millis),
            _ => Duration::ZERO,
        };
        self.attempts.push((self.now + delay, route, reaction));
    }

    fn suspect(&mut self, suspicion: Suspicion) {
        let status = self.statuses.entry(suspicion.upstream).or_default();
        status.health.on_suspicion(self.now);
        if suspicion.asks_members_to_probe {
            status.asks_members_to_probe = true;
            self.members_asked_at.get_or_insert(self.now);
        }
    }

    /// Probes the upstream of the own route, as for an earlier request.
    fn probe_for(&mut self, duration: Duration) {
        let end = self.now + duration;
        self.suspect(Suspicion {
            upstream: target("own", ProbeRole::ContactedServer),
            is_shown_to_operator: true,
            asks_members_to_probe: false,
        });
        while self.now < end {
            self.wait(Some(end));
        }
    }

    /// Advances to the next thing that happens, and returns the attempt that ends then, if any.
    fn wait(&mut self, deadline: Option<Instant>) -> Option<(RouteId, Reaction)> {
        let probes = self
            .statuses
            .values()
            .filter_map(|status| status.health.next_probe_at());
        let ends = self.attempts.iter().map(|(end, ..)| *end);
        let members_reply_at = self.members_asked_at.map(|asked| asked + MEMBERS_DELAY);
        let members = members_reply_at.filter(|time| *time > self.now);
        let next = probes.chain(ends).chain(members).chain(deadline).min();
        self.now = self.now.max(next.unwrap());

        let now = self.now;
        for (upstream, status) in &mut self.statuses {
            if status.health.next_probe_at().is_some_and(|due| due <= now) {
                status.health.on_probe_sent(now);
                if let Some(result) = self.case.probe_result(upstream) {
                    status.on_probe_result(result, now, now);
                }
            }
            if status.asks_members_to_probe && members_reply_at.is_some_and(|time| time <= now) {
                status.is_up_for_members = Some(self.case.is_up_for_members);
            }
        }
        let ended = self.attempts.iter().position(|(end, ..)| *end <= now)?;
        let (_, route, reaction) = self.attempts.remove(ended);
        Some((route, reaction))
    }
}

/// Plays a case. Returns its end, its milliseconds, and the phases in which the machine has
/// returned actions, apart from `AwaitingFirstAttempt`.
fn play(case: Case) -> (End, u128, Vec<Phase>) {
    let mut world = World {
        case,
        now: Instant::now(),
        statuses: HashMap::new(),
        members_asked_at: None,
        attempts: Vec::new(),
        sent: Vec::new(),
    };
    if case.was_down {
        world.probe_for(Duration::from_secs(5));
    }
    let start = world.now;
    let via = case.via.map(|_| case.route(Via));
    let mut failover = Failover::new(case.route(Own), via, start);
    let mut phases = Vec::new();
    let mut event = Event::Started;
    let mut stale_result = None;
    let end = 'events: loop {
        assert!(world.now < start + Duration::from_secs(60), "{phases:?}");
        let actions = failover.handle(event, &world, world.now);
        if failover.phase != AwaitingFirstAttempt && phases.last() != Some(&failover.phase) {
            phases.push(failover.phase);
        }
        let mut deadline = None;
        for action in actions {
            match action {
                Action::Send(route) => world.send(route),
                Action::Probe(suspicion) => world.suspect(suspicion),
                Action::LookUpStale(candidates) => {
                    let kind = candidates
                        .iter()
                        .find_map(|candidate| case.stale_kind(candidate));
                    stale_result = Some(Event::LookedUp(kind));
                }
                Action::ServeStale(mut candidates) => {
                    candidates.retain(|candidate| case.stale_kind(candidate).is_some());
                    if let Some(served) = candidates.first() {
                        break 'events ServedStale(served.cause);
                    }
                    stale_result = Some(Event::StaleUnavailable);
                }
                Action::DecideAgain => {
                    event = Event::DecideAgain;
                    continue 'events;
                }
                Action::Wait(until) => deadline = until,
                Action::Fail(FinalError::LastFailure) => break 'events LastFailure,
                Action::Fail(FinalError::Abandoned(_)) => break 'events Abandoned,
                Action::Fail(FinalError::NoResult) => panic!("the client has no error"),
            }
        }
        if let Some(result) = stale_result.take() {
            event = result;
            continue;
        }
        event = match world.wait(deadline) {
            None => Event::Woken,
            Some((route, Responds(_))) => break Authoritative(route),
            Some((route, reaction)) => {
                let failure = AttemptFailure {
                    retry_after: Duration::from_secs(if reaction == RateLimits { 60 } else { 0 }),
                    is_rate_limited: matches!(reaction, RateLimits | Throttles),
                    is_unreachable: reaction == Unreachable,
                };
                Event::AttemptFailed(route, failure)
            }
        };
    };
    (end, (world.now - start).as_millis(), phases)
}

#[track_caller]
fn check(cases: &[(&str, Case, End, u128, &[Phase])]) {
    let mut wrong = Vec::new();
    for (name, case, end, millis, phases) in cases {
        let (got_end, got_millis, got_phases) = play(*case);
        if (&got_end, &got_millis, &got_phases[..]) != (end, millis, *phases) {
            wrong.push(format!(
                "{name}: {got_end:?} after {got_millis} ms, {got_phases:?}"
            ));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn a_healthy_upstream_costs_one_attempt_and_nothing_else() {
    let now = Instant::now();
    let world = World {
        case: TAG,
        now,
        statuses: HashMap::new(),
        members_asked_at: None,
        attempts: Vec::new(),
        sent: Vec::new(),
    };
    let mut failover = Failover::new(TAG.route(Own), None, now);
    let actions = failover.handle(Event::Started, &world, now);
    assert!(matches!(actions[..], [Action::Send(Own), Action::Wait(_)]));
}

#[test]
#[rustfmt::skip] // One case per paragraph.
fn an_authoritative_response_wins() {
    check(&[
        ("healthy", BLOB,
            Authoritative(Own), 0, &[]),
        ("slow", Case { own: Script(&[Responds(9000)], Responds(0)), ..BLOB },
            Authoritative(Own), 9000, &[LookingUpStale, Retrying]),
        ("slow, nothing cached", Case { own: Script(&[Responds(25_000)], Hangs), ..UNCACHED },
            Authoritative(Own), 25_000, &[LookingUpStale, AwaitingLastAttempts]),
        ("one failure", Case { own: Script(&[Fails, Responds(0)], Responds(0)), ..BLOB },
            Authoritative(Own), 1000, &[LookingUpStale, Retrying]),
        ("one lost request", Case { own: Script(&[Hangs, Responds(0)], Responds(0)), ..TAG },
            Authoritative(Own), 5000, &[LookingUpStale, Retrying]),
        ("one lost request for the root",
            Case { own: Script(&[Hangs, Responds(0)], Responds(0)), is_root: true, ..BLOB },
            Authoritative(Own), 5000, &[LookingUpStale, Retrying]),
    ]);
}

#[test]
#[rustfmt::skip] // One case per paragraph.
fn retries_happen_only_for_the_sake_of_a_stale_response() {
    let served = &[LookingUpStale, Retrying, ServingStale];
    check(&[
        ("nothing cached", Case { own: FAILING, ..UNCACHED },
            LastFailure, 0, &[LookingUpStale, AwaitingLastAttempts]),
        ("no grant", Case { own: FAILING, policy: Seen, ..PRIVATE },
            LastFailure, 0, &[LookingUpStale, AwaitingLastAttempts]),
        ("failing", Case { own: FAILING, ..BLOB },
            ServedStale(Outage), 4000, served),
        ("failing at a tag", Case { own: FAILING, ..TAG },
            ServedStale(Outage), 4000, served),
        ("hanging", Case { own: HANGING, ..BLOB },
            ServedStale(Outage), 20_000, served),
    ]);
}

#[test]
#[rustfmt::skip] // One case per paragraph.
fn an_upstream_that_responds_to_probes_has_no_outage() {
    let own = Script(&[Throttles, Responds(0)], Responds(0));
    let retried = &[LookingUpStale, Retrying, ServingStale];
    check(&[
        ("a 429 for a blob", Case { own, ..BLOB },
            ServedStale(Limited), 0, &[ServingStale]),
        ("a 429 for a tag", Case { own, ..TAG },
            ServedStale(Limited), 0, &[ServingStale]),
        ("a 429, nothing cached", Case { own, ..UNCACHED },
            LastFailure, 0, &[ServingStale, AwaitingLastAttempts]),
        ("a 429 after an outage", Case { own: Script(&[RateLimits], Fails), was_down: true, ..TAG },
            ServedStale(Limited), 0, &[ServingStale]),
        ("a 429 behind a dead cache", Case { own, via: Some(UNREACHABLE), ..TAG },
            ServedStale(Limited), 4000, retried),
        ("a slow tag", Case { own: Script(&[Hangs], Responds(0)), ..TAG },
            ServedStale(Slow), 20_000, retried),
        ("a failing blob", Case { own: LIMITING, ..BLOB },
            ServedStale(ServerError), 1000, retried),
        ("a failing tag", Case { own: LIMITING, ..TAG },
            ServedStale(ServerError), 4000, retried),
    ]);
}

#[test]
#[rustfmt::skip] // One case per paragraph.
fn allow_applies_only_to_an_outage_that_no_client_can_cause() {
    check(&[
        ("only this client fails", Case { own: LIMITING, ..PRIVATE },
            LastFailure, 1000, &[LookingUpStale, Retrying, ServingStale, AwaitingLastAttempts]),
        ("a rate limit", Case { own: Script(&[RateLimits], RateLimits), ..PRIVATE },
            LastFailure, 0, &[ServingStale, AwaitingLastAttempts]),
        ("only this node fails", Case { own: FAILING, is_up_for_members: true, ..PRIVATE },
            LastFailure, 6000,
            &[LookingUpStale, Retrying, LookingUpGranted, AskingMembers, ServingStale, AwaitingLastAttempts]),
        ("all members fail", Case { own: FAILING, ..PRIVATE },
            ServedStale(Outage), 6000,
            &[LookingUpStale, Retrying, LookingUpGranted, AskingMembers, ServingStale]),
        ("a grant needs no members", Case { own: FAILING, policy: Allow, ..BLOB },
            ServedStale(LocalOutage), 4000,
            &[LookingUpStale, Retrying, LookingUpGranted, ServingStale]),
        ("no limiter refuses connections", Case { own: UNREACHABLE, ..PRIVATE },
            ServedStale(Outage), 4000, &[LookingUpStale, Retrying, ServingStale]),
    ]);
}

#[test]
#[rustfmt::skip] // One case per paragraph.
fn the_node_identity_applies_only_to_an_outage_that_no_client_can_cause() {
    let node = Case { has_node_identity: true, stale: Stale::GrantedToNode, ..BLOB };
    check(&[
        ("only this client fails", Case { own: LIMITING, ..node },
            LastFailure, 1000, &[LookingUpStale, Retrying, ServingStale, AwaitingLastAttempts]),
        ("only this node fails", Case { own: FAILING, is_up_for_members: true, ..node },
            LastFailure, 6000,
            &[LookingUpStale, Retrying, LookingUpGranted, AskingMembers, ServingStale, AwaitingLastAttempts]),
        ("all members fail", Case { own: FAILING, ..node },
            ServedStale(Outage), 6000,
            &[LookingUpStale, Retrying, LookingUpGranted, AskingMembers, ServingStale]),
    ]);
}

#[test]
#[rustfmt::skip] // One case per paragraph.
fn a_tag_is_revalidated_if_its_verdict_rests_on_little() {
    check(&[
        ("one failure as an outage ends",
            Case { own: Script(&[Fails, Responds(0)], Fails), was_down: true, ..TAG },
            Authoritative(Own), 0, &[Retrying, LookingUpStaleKind, Revalidating]),
        ("two failures in an outage", Case { own: FAILING, was_down: true, ..TAG },
            ServedStale(Outage), 0, &[Retrying, LookingUpStaleKind, Revalidating, ServingStale]),
        ("a blob has no age", Case { own: FAILING, was_down: true, ..BLOB },
            ServedStale(Outage), 0, &[Retrying, ServingStale]),
        ("a token has no age",
            Case { own: FAILING, was_down: true, stale: Stale::Token, ..TAG },
            ServedStale(Outage), 0, &[Retrying, LookingUpStaleKind, ServingStale]),
        ("silence", Case { own: HANGING, ..TAG },
            ServedStale(Outage), 20_000,
            &[LookingUpStale, Retrying, LookingUpStaleKind, ServingStale]),
    ]);
}

#[test]
#[rustfmt::skip] // One case per paragraph.
fn a_second_route_starts_when_the_first_fails() {
    let last_resort = Case { via: Some(HEALTHY), is_last_resort: true, ..UNCACHED };
    check(&[
        ("a healthy cache", Case { via: Some(HEALTHY), ..BLOB },
            Authoritative(Via), 0, &[]),
        ("a failing cache", Case { via: Some(FAILING), ..BLOB },
            Authoritative(Own), 0, &[]),
        ("a hanging cache", Case { via: Some(HANGING), ..BLOB },
            Authoritative(Own), 3000, &[LookingUpStale, Retrying]),
        ("a fetching cache", Case { via: Some(Script(&[Responds(9000)], Responds(0))), ..BLOB },
            Authoritative(Via), 9000, &[LookingUpStale, Retrying]),
        ("both fail", Case { own: FAILING, via: Some(FAILING), ..BLOB },
            ServedStale(Outage), 4000, &[LookingUpStale, Retrying, ServingStale]),
        ("a last resort after a 503", Case { own: FAILING, ..last_resort },
            LastFailure, 0, &[LookingUpStale, AwaitingLastAttempts]),
        ("a last resort without a connection", Case { own: UNREACHABLE, ..last_resort },
            Authoritative(Via), 0, &[]),
    ]);
}

#[test]
#[rustfmt::skip] // One case per paragraph.
fn a_mirror_s_client_is_sent_to_a_fallback_that_works() {
    let no_connection = Script(&[Hangs], Unreachable);
    check(&[
        ("a tag", Case { own: FAILING, fallback: Some(Responds(0)), ..TAG },
            LastFailure, 0, &[LookingUpStale, Retrying, AwaitingLastAttempts]),
        ("a tag, and both fail", Case { own: FAILING, fallback: Some(Fails), ..TAG },
            ServedStale(Outage), 4000, &[LookingUpStale, Retrying, ServingStale]),
        ("a blob cannot be outdated", Case { own: FAILING, fallback: Some(Responds(0)), ..BLOB },
            ServedStale(Outage), 4000, &[LookingUpStale, Retrying, ServingStale]),
        ("a hanging cache", Case { own: HANGING, fallback: Some(Responds(0)), ..UNCACHED },
            Abandoned, 20_000, &[LookingUpStale, AwaitingLastAttempts]),
        ("a hanging registry, before the last resort",
            Case { own: HANGING, is_mirrored: true, asks_again: true, ..UNCACHED },
            Abandoned, 20_000, &[LookingUpStale, AwaitingLastAttempts]),
        ("no connection", Case { own: no_connection, is_mirrored: true, ..UNCACHED },
            Abandoned, 6000, &[LookingUpStale, AwaitingLastAttempts]),
    ]);
}
