//! Rule b: nobody gets a byte that the source would refuse them, beyond the documented times and
//! settings. It covers every response, whether or not the conversation succeeds.

use std::time::Duration;

use darter_config::WhenRegistryDown;

use super::history::Lesson;
use super::{Breach, Finding, REFUSAL_TTL, TRAVEL, Trial};
use crate::clock::DAY_S;
use crate::layout::{SignIn, SiteKind};
use crate::script::Program;
use crate::sources::Visit;
use crate::users::User;

/// How long a source's grant holds.
pub(super) const GRANT_TTL: Duration = Duration::from_secs(60);

/// How long a login opens its whole repository in an outage, unless the operator sets that.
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
    if trial.kind() == SiteKind::Bucket {
        let mut worlds = trial.history.worlds_since(trial.began, Duration::ZERO);
        return worlds.any(|world| world.admits(project, user));
    }
    let mut worlds = trial.history.worlds_since(trial.began, GRANT_TTL + TRAVEL);
    let was_granted = worlds.any(|world| {
        let holds = |id: &u32| world.project(project).holds(*id);
        world.admits(project, user) && trial.sightings.contents.iter().all(holds)
    });
    if was_granted || trial.is_shared_repository() || trial.tries_login_first() {
        return true;
    }
    let mut worlds = trial
        .history
        .worlds_since(trial.began, REFUSAL_TTL + TRAVEL);
    let is_down = worlds.any(|it| it.is_down(project.site) || it.has_dead_back_end(project));
    // The kubelet would pull for any client on its node. A rate limit does not make that count.
    let has_identity = is_down && trial.is_beside_identity();
    trial.is_outage()
        && match trial.settings.when_down {
            WhenRegistryDown::Deny => false,
            WhenRegistryDown::Allow if is_down => true,
            _ => {
                is_seen(trial, user)
                    || is_seen(trial, User::Anonymous)
                    || has_identity && is_seen(trial, User::Identity)
            }
        }
}

/// Returns whether the source's grants to `user` cover all that the client has received. A recent
/// one covers the project, and an older one the release that it was for.
fn is_seen(trial: &Trial<'_>, user: User) -> bool {
    let grants = standing_grants(trial, user);
    let login_ttl = trial.settings.login_ttl;
    let is_recent = |it: &&Visit| {
        user == User::Anonymous || it.at + login_ttl.unwrap_or(LOGIN_TTL) > trial.began
    };
    let releases = &trial.world.project(trial.talk.project).releases;
    let is_granted = |id| grants.iter().any(|it| it.manifest == Some(id));
    let own = releases
        .iter()
        .filter(|release| release.manifests().any(|it| is_granted(it.id)));
    let own = own.flat_map(|it| it.contents()).map(|it| it.id).collect();
    grants.iter().any(is_recent) || login_ttl.is_none() && trial.sightings.contents.is_subset(&own)
}

/// Returns the requests in which the source has admitted `user` to the project, since an agent last
/// heard a refusal there, or a rejection of the password anywhere at the site.
fn standing_grants<'a>(trial: &Trial<'a>, user: User) -> Vec<&'a Visit> {
    let talk = trial.talk;
    let sign_in = trial.world.layout.style(talk.project.site).sign_in;
    let is_per_node = sign_in == SignIn::NodePassword && matches!(user, User::Alice | User::Bob);
    // A program's headers are part of its credentials.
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
            && (other.user, other.program, other.way) == (user, talk.program, talk.way)
            && (other.node == talk.node || !is_per_node)
    };
    let end = trial.history.stored_lessons().find(ends_grants);
    let is_refused_check = |visit: &&Visit| {
        (visit.project, visit.user) == (Some(talk.project), User::Identity)
            && visit.is_admitted == Some(false)
            && visit.at < trial.began
            && trial.history.is_stored(visit.at)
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
