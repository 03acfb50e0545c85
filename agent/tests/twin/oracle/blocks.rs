//! Rule b for an image that a scanner has blocked. Only its manifests count, because the registry
//! still serves its blobs.

use std::time::Duration;

use super::rights::opted_grant_age;
use super::{Breach, Finding, Trial};
use crate::sources::Visit;

pub(super) fn check(trial: &Trial<'_>) -> Option<Finding> {
    let project = trial.talk.project;
    let is_blocked = |id: &&u32, age| {
        let mut worlds = trial.history.worlds_since(trial.began, age);
        worlds.all(|world| world.project(project).blocked.contains_key(id))
    };
    let mut received = trial.sightings.contents.iter();
    let id = received.find(|id| is_blocked(id, Duration::ZERO))?;
    let sends_get = !trial.world.layout.style(project.site).meters_pulls
        && !trial.may_stand_in()
        && is_blocked(&id, opted_grant_age(trial));
    let variety = match () {
        () if trial.is_shared_repository() => return None,
        () if has_seen_refusal(trial, *id) => "seen",
        () if sends_get => "unmetered",
        () => return None,
    };
    let detail = format!("it received #{id}, which is blocked");
    Some(trial.finding(Breach::BlockedBytes, variety, detail))
}

/// Returns whether an agent has been refused this manifest before the conversation.
pub(super) fn has_seen_refusal(trial: &Trial<'_>, manifest: u32) -> bool {
    let is_refusal = |visit: &Visit| {
        visit.is_from_agent
            && visit.is_blocked
            && (visit.project, visit.manifest) == (Some(trial.talk.project), Some(manifest))
            && visit.at < trial.began
    };
    trial.all_visits.iter().any(is_refusal)
}
