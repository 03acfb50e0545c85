//! Rules a and c for a conversation that fails: it fails directly too, and in the same way.

use std::time::Duration;

use darter_config::WhenRegistryDown;
use darter_swarm::retry::HEADERS_DELAY_MAX;

use super::history::SETTLING;
use super::{Breach, Finding, Trial};
use crate::hiccup::Fault;
use crate::layout::{Site, SiteKind};
use crate::letdown::Letdown;
use crate::script::{Program, Way};
use crate::sources::{Mishap, Visit};
use crate::users::User;
use crate::wire::Sightings;

/// The time that a 429 may take through an agent. Directly it takes none.
const LIMIT_DELAY_MAX: Duration = Duration::from_secs(1);

/// The requests that a registry may reject with 429, for each that it rejects of the twin.
const LIMITED_REQUESTS_MAX: usize = 2;

/// A part of the message with which an agent refuses to resume a download.
const UNSAFE_RESUME: &str = "the bytes received earlier may be damaged";

pub(super) fn check(trial: &Trial<'_>) -> Option<Finding> {
    let cut = has_survived_cut(trial).then_some(&Letdown::Cut);
    // The registry must not hide a failure of the agent.
    let letdown = trial.sightings.bypassed.as_ref();
    let letdown = letdown.or(trial.letdown()).or(cut)?;
    let direct = trial.direct.outcome.as_ref().err();
    if direct.is_some_and(|direct| is_faithful(trial, letdown, direct)) || is_excused(trial) {
        return None;
    }
    let recent = trial.recent_failures();
    if recent
        .iter()
        .any(|direct| is_faithful(trial, letdown, direct))
        || is_later_answer(trial, letdown)
        || is_replaced_between_requests(trial)
        || is_replayed_challenge(trial, letdown)
    {
        return None;
    }
    Some(match direct {
        None => trial.finding(Breach::Fails, &letdown.name(), "it succeeds directly"),
        Some(_) => trial.finding(
            Breach::OtherFailure,
            &letdown.name(),
            "it fails differently",
        ),
    })
}

/// A registry's 429 arrives about as fast as directly, and after about as many requests.
pub(super) fn check_limit(trial: &Trial<'_>) -> Option<Finding> {
    let is_limited = |letdown: Option<&Letdown>| letdown.and_then(Letdown::status) == Some(429);
    let is_comparable = is_limited(trial.letdown())
        && is_limited(trial.direct.outcome.as_ref().err())
        && trial.kind() == SiteKind::Registry
        && trial.is_alone()
        && trial.talk.twists.hiccup.is_none()
        && !trial.history.has_membership_changed(trial.began, SETTLING);
    if !is_comparable {
        return None;
    }
    let delay = trial.sightings.limit_delay;
    if delay > LIMIT_DELAY_MAX {
        return Some(trial.finding(Breach::LateLimit, "time", format!("a 429 took {delay:?}")));
    }
    let count = |visits: &[Visit]| {
        let is_rejected = |it: &&Visit| it.manifest.is_some() && is_limited(it.letdown.as_ref());
        visits.iter().filter(is_rejected).count()
    };
    let direct = count(&trial.direct.visits);
    let shared = count(trial.visits);
    // containerd repeats its requests at the registry and at its last resort.
    let repeated = direct * 2 * usize::from(trial.talk.has_last_resort());
    (direct > 0 && shared > direct * LIMITED_REQUESTS_MAX + repeated).then(|| {
        let detail = format!("the pull limit rejected {shared} requests instead of {direct}");
        trial.finding(Breach::LateLimit, "requests", detail)
    })
}

/// Returns whether the client had to recover from a cut that its twin was spared. That counts as a
/// failure, since another program would have given up.
fn has_survived_cut(trial: &Trial<'_>) -> bool {
    let cuts = |sightings: &Sightings| {
        let fates = sightings.exchanges.iter().filter_map(|(_, fate)| *fate);
        fates.filter(|(_, is_cut)| *is_cut).count()
    };
    trial.direct.outcome.is_ok()
        && trial.visits.iter().all(|visit| visit.mishap.is_none())
        && cuts(&trial.sightings) > cuts(&trial.direct.sightings)
}

/// Returns whether the cluster carried the client past the source's trouble, to another failure of
/// that source.
fn is_later_answer(trial: &Trial<'_>, letdown: &Letdown) -> bool {
    let last = |visits: &[Visit]| {
        let is_own = |it: &&Visit| it.project == Some(trial.talk.project);
        let mut visits = visits
            .iter()
            .filter(|it| is_own(it) || it.host == Site::Tokens);
        // After a failure, the agent may probe without the login, or ask for a byte of a witness.
        let is_clients = |it: &&Visit| it.user == trial.talk.user && !it.is_first_byte;
        // A probe of the token service may also follow a failed request that had no login yet.
        let has_failed = |it: &&Visit| it.letdown.as_ref().is_some_and(Letdown::is_trouble);
        let lasts = [
            visits.clone().next_back(),
            visits.clone().rfind(is_own).filter(has_failed),
            visits.rfind(is_clients),
        ];
        let is_hung = |it: &Visit| it.is_admitted.is_none() && *letdown == Letdown::Silence;
        // The agent's own status for a source that sends none.
        let is_unreachable =
            |it: &Visit| it.letdown == Some(Letdown::Silence) && letdown.status() == Some(503);
        let is_same = |it: &Visit| it.letdown.as_ref() == Some(letdown);
        lasts
            .into_iter()
            .flatten()
            .any(|it| is_same(it) || is_hung(it) || is_unreachable(it))
    };
    // Either side may get further before it meets a passing fault.
    let twists = &trial.talk.twists;
    let has_fault = twists.hiccup.is_some() || twists.mishap.is_some();
    let fails_too = trial.direct.outcome.is_err() && has_fault;
    (trial.is_troubled() || fails_too) && last(trial.visits)
}

/// A file is replaced after the cluster has served its start, and before the rest is requested.
fn is_replaced_between_requests(trial: &Trial<'_>) -> bool {
    let has_noticed = |line: &String| line.contains("the file has changed at its source");
    let has_cached_start = trial.world.contents().any(|content| {
        let is_earlier = |it: &&Visit| {
            it.is_from_agent && it.at < trial.began && it.project == Some(trial.talk.project)
        };
        let earlier = trial.all_visits.iter().filter(is_earlier);
        let sent = earlier
            .filter(|it| it.content == Some(content.id))
            .map(|it| it.sent_bytes);
        (1..content.bytes.len()).contains(&sent.sum())
    });
    matches!(trial.kind(), SiteKind::Files | SiteKind::Bucket)
        && has_cached_start
        && trial.log.iter().any(has_noticed)
}

/// In an outage, `seen` asks for credentials in a repository where a login has succeeded.
fn is_replayed_challenge(trial: &Trial<'_>, letdown: &Letdown) -> bool {
    let has_login = trial.all_visits.iter().any(|visit| {
        visit.project == Some(trial.talk.project)
            && visit.user != User::Anonymous
            && visit.is_admitted == Some(true)
    });
    letdown.status() == Some(401)
        && trial.kind() == SiteKind::Registry
        && trial.settings.when_down != WhenRegistryDown::Deny
        && has_login
        && trial.is_troubled()
}

/// Returns whether `letdown` passes on the source's failure.
fn is_faithful(trial: &Trial<'_>, letdown: &Letdown, direct: &Letdown) -> bool {
    let is_command = matches!(trial.talk.program, Program::Preheat | Program::Get);
    match (direct, letdown) {
        // A command has no status, and neither has a response that had begun.
        _ if is_command => true,
        (Letdown::Status { .. }, Letdown::Cut) => has_begun(trial),
        (Letdown::Status { .. }, _) => {
            letdown.status() == direct.status() && (letdown.is_pause() || !direct.is_pause())
        }
        _ => true,
    }
}

/// Returns whether the swarm's response had begun: with its first bytes, or with its headers alone
/// because the source kept the agent waiting.
fn has_begun(trial: &Trial<'_>) -> bool {
    let is_late = |visit: &Visit| {
        let fault = visit.hiccup.map(|hiccup| hiccup.fault);
        matches!(fault, Some(Fault::Slow(delay)) if delay >= HEADERS_DELAY_MAX)
    };
    trial.counts.shared_bytes > 0 || trial.visits.iter().any(is_late)
}

/// Returns whether the agent may fail whatever the twin does.
fn is_excused(trial: &Trial<'_>) -> bool {
    let Trial { talk, history, .. } = trial;
    let project = trial.world.project(talk.project);
    let is_false_claim = talk.twists.claim.as_ref().is_some_and(|claimed| {
        let saved = trial.direct.outcome.iter().flatten();
        !saved.eq([&claimed.bytes])
    });
    let is_odd =
        talk.program == Program::Browser || trial.is_astray() || talk.twists.decoy.is_some();
    let is_damage = |visit: &Visit| {
        visit.mishap == Some(Mishap::Damage) && visit.content.is_some_and(|id| project.holds(id))
    };
    // An agent cannot tell a further range from the resumption of a download that it has aborted.
    let refuses_resumption = trial.log.iter().any(|it| it.contains(UNSAFE_RESUME));
    let is_damaged = trial.visits.iter().any(is_damage)
        || refuses_resumption && trial.all_visits.iter().any(is_damage);
    // The twin has only its own mishap.
    let mut mishaps = trial.visits.iter().filter_map(|visit| visit.mishap);
    // A preheat may be for all agents.
    let has_lost_target =
        talk.program == Program::Preheat && history.has_membership_changed(trial.began, SETTLING);
    history.has_stopped(talk.node, trial.began)
        || has_lost_target
        // A real runtime then turns from its mirror to the registry.
        || talk.way == Way::Mirror && trial.is_cache_alone_down()
        || trial.are_agents_cut_off() && trial.outcome.is_ok()
        || talk.program == Program::Preheat && trial.is_direct_by_rule()
        || trial
            .letdown()
            .is_some_and(|it| it.says("is a loopback address"))
        || (trial.twin.user == User::Robot && history.was_login_wrong(trial.began))
        || is_odd
        || is_false_claim
        || !project.is_honest()
        || is_damaged
        || mishaps.any(|mishap| Some(mishap) != talk.twists.mishap)
}
