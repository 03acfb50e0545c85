//! Rule g: a pull or a download that has succeeded on one node succeeds on every node in an outage,
//! also after restarts, joins and weeks.

use darter_config::WhenRegistryDown;

use super::history::{Lesson, SETTLING};
use super::rights::{GRANT_TTL, LOGIN_TTL};
use super::{Breach, Finding, Trial};
use crate::layout::{SignIn, Site};
use crate::script::{Program, TwinConversation};
use crate::users::User;

pub(super) fn check(trial: &Trial<'_>) -> Option<Finding> {
    let letdown = trial.letdown()?;
    let variety = match precedent(trial) {
        Some(lesson) if !lesson.skipped.is_empty() => "skipped".to_owned(),
        Some(_) => letdown.name(),
        None => identity_precedent(trial).map(|_| "identity".to_owned())?,
    };
    Some(trial.finding(Breach::Uncovered, &variety, "it has succeeded before"))
}

/// Returns the client's own earlier success after which this conversation must succeed.
pub(super) fn precedent<'a>(trial: &Trial<'a>) -> Option<&'a Lesson> {
    let Trial { talk, history, .. } = trial;
    let has_lasting_password = talk.user != User::Kubelet
        && trial.world.layout.style(talk.project.site).sign_in != SignIn::NodePassword;
    if !has_lasting_password || !is_coverable(trial) {
        return None;
    }
    let is_news = |it: &&Lesson| {
        it.talk.project == talk.project
            && (it.talk.user == talk.user && !it.is_troubled || !it.has_succeeded && it.has_refusal)
    };
    let last = history.stored_lessons().find(is_news);
    let ttl = trial.settings.login_ttl;
    let ttl = ttl.or(is_hub_client(talk).then_some(LOGIN_TTL));
    let ttl = ttl.filter(|_| talk.user != User::Anonymous);
    last.filter(|it| {
        it.talk.user == talk.user
            && is_repeated(trial, it)
            && ttl.is_none_or(|ttl| it.at.elapsed() < ttl)
    })
}

/// Returns anybody's earlier success after which the node identity must get this client its image.
pub(super) fn identity_precedent<'a>(trial: &Trial<'a>) -> Option<&'a Lesson> {
    let project = trial.talk.project;
    let letdown = trial.direct.outcome.as_ref().err()?;
    let applies = trial.is_beside_identity()
        && trial.world.is_down(project.site)
        && letdown.status() != Some(429)
        && trial.world.admits(project, User::Identity)
        && is_coverable(trial);
    // The cluster checks a manifest only once an hour.
    let is_checked = |it: &&Lesson| {
        it.is_first_pull && it.is_settled && trial.has_identity(&it.talk) && is_repeated(trial, it)
    };
    let mut lessons = trial.history.stored_lessons().filter(|_| applies);
    let ttl = trial.settings.login_ttl;
    lessons
        .find(is_checked)
        .filter(|it| ttl.is_none_or(|ttl| it.at.elapsed() < ttl))
}

/// Returns whether the conversation is in an outage that the cluster could cover.
fn is_coverable(trial: &Trial<'_>) -> bool {
    let Trial { talk, settings, .. } = trial;
    let is_runtime = matches!(
        talk.program,
        Program::Containerd | Program::Docker | Program::Podman
    );
    // These have a second source with a word of its own.
    let has_cache = [Site::Fronted, Site::Cache].contains(&talk.project.site);
    let Err(letdown) = &trial.direct.outcome else {
        return false;
    };
    let is_down = trial.world.is_down(talk.project.site);
    let is_out = is_down || trial.world.has_dead_back_end(talk.project);
    let is_expected = match letdown.status() {
        Some(429) => talk.has_last_resort() && talk.user == User::Anonymous,
        _ => is_out,
    };
    letdown.is_trouble()
        && is_expected
        && (is_runtime || is_hub_client(talk))
        && settings.when_down != WhenRegistryDown::Deny
        && !has_cache
        && !trial.world.is_disabled(talk.project.site, talk.user)
        && !settings.has_small_cache
        && trial.is_alone()
        && talk.twists.hiccup.is_none()
        && !talk.twists.no_cache
        && !trial.history.has_membership_changed(trial.began, SETTLING)
}

fn is_hub_client(talk: &TwinConversation) -> bool {
    matches!(talk.program, Program::HubClient | Program::OldHubClient)
}

/// Returns whether the conversation asks for what an earlier one has left in the cluster, whoever
/// its user is.
fn is_repeated(trial: &Trial<'_>, lesson: &Lesson) -> bool {
    let Trial { talk, history, .. } = trial;
    let project = trial.world.project(talk.project);
    let text = |talk: &TwinConversation| {
        let mut plain = talk.undisturbed();
        plain.node = 0;
        plain.user = User::Anonymous;
        plain.twists.skips_layers = false;
        format!("{plain:?}")
    };
    // While a public repository's grant lasts, a client need not show its login to the source.
    let has_used_old_grant = || {
        let mut earlier = history.worlds_since(lesson.at, GRANT_TTL);
        !lesson.has_word
            && !project.is_public
            && earlier.any(|it| it.project(talk.project).is_public)
    };
    lesson.has_succeeded
        && !lesson.cached.is_empty()
        && history.is_unedited_since(lesson.at)
        && text(&lesson.talk) == text(talk)
        && !has_used_old_grant()
        && !lesson
            .cached
            .iter()
            .any(|id| project.blocked.contains_key(id))
        && lesson
            .skipped
            .iter()
            .all(|id| is_proved(trial, lesson, *id))
}

/// Returns whether the repository has had the chance to prove a layer that the client has skipped.
fn is_proved(trial: &Trial<'_>, pull: &Lesson, layer: u32) -> bool {
    let project = pull.talk.project;
    let lessons = || {
        let stored = trial.history.stored_lessons();
        stored.filter(|it| it.talk.node == pull.talk.node)
    };
    let is_proof =
        |it: &Lesson| it.talk.project == project && it.skipped.contains(&layer) && it.is_settled;
    trial.world.project(project).holds(layer)
        && lessons().any(|it| it.cached.contains(&layer))
        && lessons().any(is_proof)
}
