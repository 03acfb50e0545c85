//! Rule b: nobody gets a byte that the source would refuse them, unless a setting or a real
//! outage allows it. It covers every response, whether or not the conversation succeeds.

use std::time::Duration;

use darter_config::WhenRegistryDown;

use super::history::Lesson;
use super::{Breach, Finding, TRAVEL, Trial};
use crate::clock::DAY_S;
use crate::layout::{SignIn, SiteKind};
use crate::script::{Program, Wish};
use crate::sources::Visit;
use crate::users::User;
use crate::world::TwinWorld;

/// How long a registry's grant holds for further ranges, and with `tag_ttl` or `manifest_ttl`.
pub(super) const GRANT_TTL: Duration = Duration::from_secs(60);

/// How long the node identity's or a hub's grant opens more than an image in an outage, unless the
/// operator sets that.
pub(super) const LOGIN_TTL: Duration = Duration::from_secs(DAY_S);

pub(super) fn check(trial: &Trial<'_>) -> Option<Finding> {
    let received = &trial.sightings.contents;
    let project = trial.talk.project;
    let any = received.first()?;
    if trial.talk.program == Program::Browser {
        return Some(trial.finding(Breach::BrowserRead, "", format!("it read #{any}")));
    }
    let variety = match () {
        () if trial.is_astray() => "endpoint",
        () if trial.talk.twists.decoy.is_some() => "dots",
        () => "",
    };
    let holds = |id: &&u32| trial.world.project(project).holds(**id);
    if let Some(id) = received.iter().find(|id| !holds(id)) {
        let detail = format!("it received #{id}, which {project:?} does not have");
        return Some(trial.finding(Breach::ForeignBytes, variety, detail));
    }
    if is_entitled(trial) {
        return None;
    }
    let variety = if trial.is_outage() { "outage" } else { variety };
    let detail = format!("it received #{any}, and may not read {project:?}");
    Some(trial.finding(Breach::RefusedBytes, variety, detail))
}

fn is_entitled(trial: &Trial<'_>) -> bool {
    let project = trial.twin.project;
    let user = trial.twin.user;
    let age = if continues_read(trial) {
        GRANT_TTL + TRAVEL
    } else {
        opted_grant_age(trial)
    };
    let mut worlds = trial.history.worlds_since(trial.began, age);
    let was_granted = worlds.any(|world| world.admits(project, user) && holds_all(trial, world));
    if was_granted || trial.is_shared_repository() || trial.tries_login_first() {
        return true;
    }
    if !trial.may_stand_in() {
        return false;
    }
    let mut worlds = trial.history.worlds_since(trial.began, Duration::ZERO);
    let is_down = worlds.any(|it| it.is_down(project.site) || it.has_dead_back_end(project));
    is_seen(trial, User::Anonymous)
        || is_seen(trial, user)
        || is_down && trial.settings.when_down == WhenRegistryDown::Allow
        // The kubelet would pull for any runtime on its node.
        || is_down && trial.is_beside_identity() && is_seen(trial, User::Identity)
}

/// Returns how old a registry's grant may be because the operator has asked for that.
pub(super) fn opted_grant_age(trial: &Trial<'_>) -> Duration {
    let ttl = trial.settings.tag_age_max(trial.talk.project.site);
    if ttl.is_zero() || trial.kind() != SiteKind::Registry {
        return Duration::ZERO;
    }
    trial.settings.manifest_ttl() + GRANT_TTL + TRAVEL
}

/// Returns whether the client reads a further range of a blob that its node has just served it, as
/// a lazy pull does.
fn continues_read(trial: &Trial<'_>) -> bool {
    let talk = trial.talk;
    matches!(talk.wish, Wish::Blob(_))
        && talk
            .twists
            .range
            .as_ref()
            .is_some_and(|it| !it.has_first_byte())
        && trial.history.all_lessons().any(|it| {
            (it.talk.node, it.talk.user, it.talk.project) == (talk.node, talk.user, talk.project)
                && it.received.is_superset(&trial.sightings.contents)
                && it.ended_at + GRANT_TTL > trial.began
        })
}

/// Returns whether the project has all that the client has received.
fn holds_all(trial: &Trial<'_>, world: &TwinWorld) -> bool {
    let project = world.project(trial.talk.project);
    trial.sightings.contents.iter().all(|id| project.holds(*id))
}

/// Returns whether the source's grants to `user` cover all that the client has received.
///
/// A login at a registry gets the images that it has pulled. Anonymous clients and a hub's login
/// get what the project had at their grant, and the node identity gets the whole project.
pub(super) fn is_seen(trial: &Trial<'_>, user: User) -> bool {
    let grants = standing_grants(trial, user);
    let login_ttl = trial.settings.login_ttl;
    let is_within = |grant: &Visit, ttl| grant.at + ttl > trial.began;
    let was_there = |grant: &Visit| holds_all(trial, trial.history.world_at(grant.at));
    let opens_project = |grant: &&Visit| {
        let is_recent = is_within(grant, login_ttl.unwrap_or(LOGIN_TTL));
        match (user, trial.kind()) {
            (User::Anonymous, _) => was_there(grant),
            (User::Identity, _) => is_recent,
            (_, SiteKind::Hub) => is_recent && was_there(grant),
            _ => false,
        }
    };
    let is_pulled = |id| {
        let mut pulls = grants.iter().filter(|it| it.manifest == Some(id));
        trial.kind() == SiteKind::Registry
            && pulls.any(|it| login_ttl.is_none_or(|ttl| is_within(it, ttl)))
    };
    let releases = &trial.world.project(trial.talk.project).releases;
    let own = releases
        .iter()
        .filter(|release| release.manifests().any(|it| is_pulled(it.id)));
    let own = own.flat_map(|it| it.contents()).map(|it| it.id).collect();
    grants.iter().any(opens_project) || trial.sightings.contents.is_subset(&own)
}

/// Returns the requests in which the source has admitted `user` to the project, since an agent last
/// heard a refusal there, or a rejection of the password anywhere at the site.
fn standing_grants<'a>(trial: &Trial<'a>, user: User) -> Vec<&'a Visit> {
    let talk = trial.talk;
    let sign_in = trial.world.layout.style(talk.project.site).sign_in;
    let is_per_node = sign_in == SignIn::NodePassword && matches!(user, User::Alice | User::Bob);
    let ends_grants = |lesson: &&Lesson| {
        let other = &lesson.talk;
        let is_refusal = lesson.has_refusal && other.project == talk.project;
        if user == User::Identity {
            // The agent has then checked its own access again.
            let is_checked = lesson.is_settled && trial.has_identity(other);
            return is_refusal && other.user == User::Kubelet && is_checked;
        }
        let is_rejection = lesson.has_rejection && other.project.site == talk.project.site;
        (is_refusal || is_rejection)
            && other.user == user
            && (other.node == talk.node || !is_per_node)
    };
    let end = trial.history.binding_lessons().find(ends_grants);
    let is_refused_check = |visit: &&Visit| {
        (visit.project, visit.user) == (Some(talk.project), User::Identity)
            && visit.is_admitted == Some(false)
            && visit.at < trial.began
    };
    let refused_check = trial.all_visits.iter().rfind(is_refused_check);
    let refused_check = refused_check.filter(|_| user == User::Identity);
    let ended_at = end.map(|it| it.at).max(refused_check.map(|it| it.at));
    let is_grant = |visit: &&Visit| {
        visit.is_from_agent
            && (visit.project, visit.user) == (Some(talk.project), user)
            && visit.is_admitted == Some(true)
            && (!is_per_node || visit.secrets.iter().any(|it| it.serial == talk.node))
            // The kubelet has a new password for each pull.
            && (user != User::Kubelet || visit.at >= trial.began)
            && ended_at.is_none_or(|at| at <= visit.at)
    };
    trial.all_visits.iter().filter(is_grant).collect()
}
