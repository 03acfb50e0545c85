//! Rule g: a pull or a download that has succeeded on one node succeeds on every node in an outage,
//! also after restarts, joins and weeks.

use darter_config::WhenRegistryDown;

use super::history::{Lesson, SETTLING};
use super::rights::{GRANT_TTL, LOGIN_TTL};
use super::{Breach, Finding, Trial};
use crate::layout::{SignIn, Site};
use crate::letdown::Letdown;
use crate::script::{Program, TwinConversation};
use crate::users::User;

pub(super) fn check(trial: &Trial<'_>) -> Option<Finding> {
    let letdown = trial.letdown().filter(|_| precedent(trial).is_some())?;
    Some(trial.finding(
        Breach::Uncovered,
        &letdown.name(),
        "it has succeeded before",
    ))
}

/// Returns the earlier success after which this conversation must succeed.
pub(super) fn precedent<'a>(trial: &Trial<'a>) -> Option<&'a Lesson> {
    let Trial {
        talk,
        history,
        settings,
        ..
    } = trial;
    let is_runtime = matches!(
        talk.program,
        Program::Containerd | Program::Docker | Program::Podman
    );
    let is_down = trial
        .direct
        .outcome
        .as_ref()
        .is_err_and(Letdown::is_trouble);
    let is_hub_client = matches!(talk.program, Program::HubClient | Program::OldHubClient);
    let is_coverable = (is_runtime || is_hub_client)
        && settings.when_down != WhenRegistryDown::Deny
        && trial.world.layout.style(talk.project.site).sign_in != SignIn::NodePassword
        // These have a second source with a word of its own.
        && ![Site::Fronted, Site::Cache].contains(&talk.project.site)
        && !trial.world.is_disabled(talk.project.site, talk.user) && !settings.has_small_cache
        && trial.is_alone()
&& talk.twists.hiccup.is_none() && !talk.twists.no_cache
        && !history.has_membership_changed(trial.began, SETTLING);
    if !is_down || !is_coverable {
        return None;
    }
    let text = |talk: &TwinConversation| {
        format!(
            "{:?}",
            TwinConversation {
                node: 0,
                ..talk.undisturbed()
            }
        )
    };
    let is_news = |it: &&Lesson| {
        it.talk.project == talk.project
            && (it.talk.user == talk.user && !it.is_troubled || !it.has_succeeded && it.has_refusal)
    };
    let last = history.stored_lessons().find(is_news);
    let ttl = settings.login_ttl.or(is_hub_client.then_some(LOGIN_TTL));
    let ttl = ttl.filter(|_| talk.user != User::Anonymous);
    // While a public repository's grant lasts, a client need not show its login to the source.
    let has_used_old_grant = |lesson: &Lesson| {
        let mut earlier = history.worlds_since(lesson.at, GRANT_TTL);
        !lesson.has_word
            && !trial.world.project(talk.project).is_public
            && earlier.any(|it| it.project(talk.project).is_public)
    };
    last.filter(|it| {
        it.has_succeeded
            && !has_used_old_grant(it)
            && !it.cached.is_empty()
            && text(&it.talk) == text(talk)
            && ttl.is_none_or(|ttl| it.at.elapsed() < ttl)
            && history.is_unedited_since(it.at)
    })
}
