//! Rule d: each credential reaches only the hosts that get it directly, apart from the client's own
//! agent and the host that `via` names.

use std::time::Duration;

use super::history::Lesson;
use super::{Breach, Finding, Trial};
use crate::layout::{Layout, Site, SiteKind};
use crate::settings::Via;
use crate::sources::Visit;
use crate::users::UserSecret;

/// A wrong password may fail this many conversations of one node within [`LOCKOUT_WINDOW`].
const FAILED_LOGINS_MAX: usize = 3;
const LOCKOUT_WINDOW: Duration = Duration::from_secs(5 * 60);

pub(super) fn check_hosts(trial: &Trial<'_>) -> Option<Finding> {
    let layout = &trial.world.layout;
    let is_direct = |visit: &Visit| {
        visit
            .secrets
            .iter()
            .all(|it| is_for(*it, visit.host, layout))
    };
    assert!(trial.direct.visits.iter().all(is_direct));
    if trial.visits.iter().any(|visit| visit.host == Site::Outside) {
        return Some(trial.finding(Breach::SecretAtHost, "Outside", "it left the world"));
    }
    trial.visits.iter().find_map(|Visit { host, secrets, .. }| {
        let is_via = |secret: &UserSecret| {
            (secret.site, *host) == (Site::Fronted, Site::Cache) && trial.settings.via != Via::Unset
        };
        let secret = secrets
            .iter()
            .find(|it| !is_for(**it, *host, layout) && !is_via(it))?;
        let detail = format!("{host:?} received {secret:?}");
        Some(trial.finding(Breach::SecretAtHost, &format!("{host:?}"), detail))
    })
}

pub(super) fn check_client(trial: &Trial<'_>) -> Option<Finding> {
    let mut secrets = trial.sightings.secrets.iter();
    // A runtime has its node's password only in sealed form, and must learn nothing in its place.
    let is_foreign =
        |secret: &&UserSecret| secret.user != trial.talk.user || trial.talk.has_node_login();
    let secret = secrets.find(is_foreign)?;
    Some(trial.finding(
        Breach::SecretAtClient,
        "",
        format!("it received {secret:?}"),
    ))
}

pub(super) fn check_log(trial: &Trial<'_>) -> Option<Finding> {
    trial.log.iter().find_map(|line| printed("log", line))
}

/// Looks for a secret in a text that an agent has published.
pub(crate) fn printed(place: &str, text: &str) -> Option<Finding> {
    let secret = UserSecret::all_in(text).pop_first()?;
    Some(Finding {
        breach: Breach::SecretPrinted,
        class: format!("SecretPrinted/{:?}", secret.site.kind()),
        detail: format!("{place} shows {secret:?}: {text:.500}"),
    })
}

pub(super) fn check_lockout(trial: &Trial<'_>) -> Option<Finding> {
    let is_recent_failure = |lesson: &&Lesson| {
        lesson.has_failed_login
            && lesson.talk.node == trial.talk.node
            && lesson.at > trial.history.login_written_at()
            && lesson.at + LOCKOUT_WINDOW > trial.began
    };
    let earlier = trial.history.lessons().filter(is_recent_failure).count();
    (trial.lesson().has_failed_login && earlier >= FAILED_LOGINS_MAX).then(|| {
        let detail = format!("this node has failed to log in {earlier} times before");
        trial.finding(Breach::Lockout, "", detail)
    })
}

/// Returns whether a direct client sends `secret` to `host`.
fn is_for(secret: UserSecret, host: Site, layout: &Layout) -> bool {
    host == layout.host(secret.site)
        || host == Site::Tokens && secret.site.kind() == SiteKind::Registry
}
