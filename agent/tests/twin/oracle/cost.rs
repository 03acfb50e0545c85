//! Rules e and f: sharing costs the sources little more than direct reads do, and content that is
//! not shared has a recorded reason.

use std::collections::BTreeMap;
use std::time::Duration;

use super::bytes::FILE_END_BYTES;
use super::history::{Lesson, SETTLING};
use super::{Breach, Finding, Trial};
use crate::content::{Content, SHARED_BYTES_MIN};
use crate::layout::{Site, SiteKind};
use crate::script::{Program, TwinConversation, Way};
use crate::settings::SMALL_CACHE_BYTES;
use crate::sources::{Mishap, Visit};

/// The sources' bytes through agents, in percent of their bytes for the twin.
const WHOLE_PERCENT_MAX: usize = 110;
const RANGE_PERCENT_MAX: usize = 150;

/// A cache evicts a blob that is unused for this long.
const IDLE: Duration = Duration::from_secs(3600);

/// Even a full cache holds the layers of this many conversations, as it evicts the oldest first.
const CONVERSATIONS_CACHED_MIN: usize = 3;

pub(super) fn check_traffic(trial: &Trial<'_>) -> Option<Finding> {
    let project = trial.world.project(trial.talk.project);
    let sent = |visits: &[Visit]| -> usize {
        let is_own = |it: &&Visit| it.content.is_some_and(|id| project.holds(id));
        visits.iter().filter(is_own).map(|it| it.sent_bytes).sum()
    };
    let (variety, percent_max) = match trial.talk.twists.range {
        Some(_) => ("range", RANGE_PERCENT_MAX),
        None => ("whole", WHOLE_PERCENT_MAX),
    };
    let direct = sent(&trial.direct.visits);
    let shared = sent(trial.visits);
    let layers = project.contents();
    let layers: BTreeMap<_, _> = layers.map(|layer| (layer.id, layer)).collect();
    let proofs: usize = layers.values().map(|it| proof_bytes(trial, it)).sum();
    let extra = proofs + revalidation_bytes(trial) + whole_download_bytes(trial);
    // A probe for a file's length costs a byte, even if the twin reads nothing long.
    let is_excessive =
        shared.saturating_sub(extra) * 100 > direct.max(SHARED_BYTES_MIN / 64) * percent_max;
    (is_excessive && is_without_faults(trial)).then(|| {
        let detail = format!("the sources sent {shared} bytes instead of {direct}");
        trial.finding(Breach::Overfetch, variety, detail)
    })
}

/// Returns the bytes of the ends by which a file without a digest is revalidated.
fn revalidation_bytes(trial: &Trial<'_>) -> usize {
    let downloads = trial.sightings.exchanges.len().max(1);
    usize::from(trial.kind() == SiteKind::Files) * downloads * 2 * FILE_END_BYTES
}

/// Returns the length of the download that verifies a range, since a digest covers only the whole.
fn whole_download_bytes(trial: &Trial<'_>) -> usize {
    if trial.talk.twists.range.is_none() || trial.kind() == SiteKind::Files {
        return 0;
    }
    let mut contents = trial.world.contents();
    let content = contents.find(|it| trial.sightings.contents.contains(&it.id));
    content.map_or(0, |it| it.bytes.len())
}

/// Returns the bytes with which the repository may prove that it has a layer that the client has
/// skipped.
fn proof_bytes(trial: &Trial<'_>, layer: &Content) -> usize {
    let talk = trial.talk;
    if !trial.sightings.skipped.contains(&layer.id) {
        return 0;
    }
    let is_kept = |lesson: &&Lesson| {
        !trial.settings.has_small_cache && lesson.talk.node == talk.node && lesson.is_settled
    };
    let lessons = || trial.history.stored_lessons().filter(is_kept);
    let is_proved =
        lessons().any(|it| it.talk.project == talk.project && it.skipped.contains(&layer.id));
    let holders = || {
        let served = lessons().filter(|it| it.cached.contains(&layer.id));
        served.map(|it| it.talk.project.site)
    };
    let site = talk.project.site;
    if is_proved || site.is_named() && holders().any(Site::is_named) {
        0
    } else {
        layer.bytes.len()
    }
}

/// A node that has served a whole layer needs no source for it, while its cache has room.
pub(super) fn check_refetch(trial: &Trial<'_>) -> Option<Finding> {
    let talk = trial.talk;
    let is_image = |talk: &TwinConversation| {
        talk.project.site.kind() == SiteKind::Registry
            && talk.way == Way::Mirror
            && talk.program != Program::Curl
    };
    let all_bytes: usize = trial.all_visits.iter().map(|it| it.sent_bytes).sum();
    let remembered = if all_bytes < SMALL_CACHE_BYTES / 2 {
        usize::MAX
    } else {
        CONVERSATIONS_CACHED_MIN
    };
    let is_cached = |id: &u32| {
        trial.history.lessons().take(remembered).any(|lesson| {
            (lesson.talk.node, lesson.talk.project) == (talk.node, talk.project)
                && is_image(&lesson.talk)
                && lesson.cached.contains(id)
                && lesson.at + IDLE > trial.began
        })
    };
    let sent = trial
        .visits
        .iter()
        .filter(|it| it.is_from_agent && it.sent_bytes > 1);
    let id = sent.filter_map(|visit| visit.content).find(is_cached)?;
    (is_image(talk) && is_without_faults(trial))
        .then(|| trial.finding(Breach::Refetch, "", format!("the source sent #{id} again")))
}

pub(super) fn check_reason(trial: &Trial<'_>) -> Option<Finding> {
    let lengths = trial.outcome.as_ref().ok()?.iter().map(|saved| saved.len());
    let long_bytes: usize = lengths.filter(|length| *length >= SHARED_BYTES_MIN).sum();
    // The admin port reports blind tunnels by host.
    let is_explained = trial.counts.misses > 0 || trial.is_blind();
    let has_left_agent = trial.sightings.bypassed.is_some();
    let is_shared = trial.counts.shared_bytes >= long_bytes as u64;
    (!is_shared
        && !is_explained
        && !has_left_agent
        && trial.is_alone()
        && !trial.is_astray()
        && trial.talk.program != Program::Browser)
        .then(|| {
            trial.finding(
                Breach::Unexplained,
                "",
                "it bypassed the swarm, and no miss is recorded",
            )
        })
}

fn is_without_faults(trial: &Trial<'_>) -> bool {
    let project = trial.world.project(trial.talk.project);
    let is_fault = |visit: &Visit| match visit.mishap {
        Some(Mishap::Damage) => visit.content.is_some_and(|id| project.holds(id)),
        mishap => (mishap.is_some() || visit.hiccup.is_some()) && visit.at + SETTLING > trial.began,
    };
    trial.outcome.is_ok()
        && trial.direct.outcome.is_ok()
        && !trial.is_cache_alone_down()
        && trial.sightings.bypassed.is_none()
        && trial.is_alone()
        && trial.talk.twists.claim.is_none()
        && !trial.is_astray()
        && project.is_honest()
        && !trial.all_visits.iter().any(is_fault)
        && !trial.history.has_membership_changed(trial.began, SETTLING)
        && trial.recent_failures().is_empty()
}
