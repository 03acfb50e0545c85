//! Rule a for a conversation that succeeds: the client has saved what its name stands for.

use std::time::Duration;

use bytes::Bytes;

use super::{Breach, Finding, TRAVEL, Trial};
use crate::content::{DAMAGE, marks};
use crate::direct;
use crate::layout::SiteKind;
use crate::script::{Program, Wish};
use crate::sources::{Mishap, Visit};
use crate::users::User;

/// The length of each end by which an agent revalidates a file without a digest.
pub(super) const FILE_END_BYTES: usize = 16 << 10;

/// Longer than any world lasts.
const FOR_EVER: Duration = Duration::from_secs(1 << 30);

pub(super) fn check(trial: &Trial<'_>) -> Option<Finding> {
    let saved = trial.outcome.as_ref().ok()?;
    if matches!(trial.talk.program, Program::Preheat | Program::Browser) {
        return None;
    }
    let is_damaged = saved.iter().any(|bytes| bytes.contains(&DAMAGE));
    if is_damaged && !may_be_damaged(trial, saved) {
        let variety = if trial.talk.twists.no_cache {
            "no-cache"
        } else {
            ""
        };
        return Some(trial.finding(Breach::DamagedBytes, variety, "it saved a damaged byte"));
    }
    let is_twin = trial
        .direct
        .outcome
        .iter()
        .any(|direct| are_alike(saved, direct));
    if is_twin || was_right_within(trial, saved, age_max(trial)) {
        return None;
    }
    Some(if was_right_within(trial, saved, FOR_EVER) {
        let variety = match () {
            () if trial.talk.twists.hiccup.is_some() => "hiccup",
            () if trial.direct.outcome.is_err() => "outage",
            () => "",
        };
        trial.finding(Breach::StaleBytes, variety, "it saved an earlier version")
    } else {
        trial.finding(Breach::WrongBytes, "", "the name never stood for this")
    })
}

/// Returns how long before the conversation the source may have given the answer that it got.
fn age_max(trial: &Trial<'_>) -> Duration {
    let talk = trial.talk;
    let ttl = match trial.kind() {
        SiteKind::Registry => trial.settings.tag_age_max(talk.project.site),
        _ => Duration::ZERO,
    };
    // Neither a hiccup nor trouble that has ended excuses an old version.
    let fails = trial.direct.outcome.is_err();
    if fails
        && trial.is_shared_repository()
        && trial.failures_within(Duration::ZERO).next().is_some()
    {
        return FOR_EVER;
    }
    if !fails || !trial.may_stand_in() {
        return if ttl.is_zero() { ttl } else { ttl + TRAVEL };
    }
    // The source's newest word wins.
    let newest_word = trial.history.binding_lessons().find(|lesson| {
        lesson.has_word && (lesson.talk.project, lesson.talk.tag()) == (talk.project, talk.tag())
    });
    ttl + newest_word.map_or(FOR_EVER, |word| trial.began - word.at)
}

/// Returns whether the client's name stood for `saved` within `age`, whatever its rights.
fn was_right_within(trial: &Trial<'_>, saved: &[Bytes], age: Duration) -> bool {
    let mut calm = trial.twin.undisturbed();
    let sign_in = trial.world.layout.style(calm.project.site).sign_in;
    if calm.user == User::Anonymous && sign_in.needs_login() {
        calm.user = User::Alice;
    }
    // Directly, ollama cannot pull from a registry that redirects nothing.
    if calm.program == Program::Ollama {
        calm.program = Program::Podman;
    }
    trial.history.worlds_since(trial.began, age).any(|world| {
        let outcome = direct::play(&calm, &world.opened(calm.project)).outcome;
        outcome.is_ok_and(|right| are_alike(saved, &right))
    })
}

/// Returns whether each damaged byte came straight from the source, or nobody could know better.
fn may_be_damaged(trial: &Trial<'_>, saved: &[Bytes]) -> bool {
    let twists = &trial.talk.twists;
    let has_digest = match trial.kind() {
        SiteKind::Files => twists.claim.is_some(),
        // A store sends a checksum with a whole object only.
        SiteKind::Bucket => matches!(trial.talk.wish, Wish::OneFile(_)),
        _ => true,
    };
    // The counter includes the bytes of other conversations.
    let is_forwarded = trial.counts.shared_bytes == 0 || !trial.is_alone();
    let is_own = twists.mishap == Some(Mishap::Damage) && is_forwarded;
    let present = if is_own || !has_digest {
        trial.visits
    } else {
        &[]
    };
    let is_compared = twists.no_cache && trial.is_alone();
    let is_believed = !has_digest && !is_compared;
    let earlier = trial.all_visits.iter();
    let earlier = earlier.filter(|it| is_believed && has_right_ends(trial, it));
    let damages = present.iter().chain(earlier);
    let damaged: Vec<_> = damages
        .filter_map(|it| it.damaged_at.and(it.content))
        .collect();
    let mut saved = saved.iter().filter(|bytes| bytes.contains(&DAMAGE));
    saved.all(|bytes| marks(bytes).iter().any(|id| damaged.contains(id)))
}

/// Returns whether a response was damaged where no revalidation looks. The signature of an S3
/// request lets the agent read no other range.
fn has_right_ends(trial: &Trial<'_>, visit: &Visit) -> bool {
    visit.damaged_at.is_some_and(|offset| {
        let mut contents = trial.world.contents();
        let content = contents.find(|it| Some(it.id) == visit.content).unwrap();
        let middle = FILE_END_BYTES..content.bytes.len().saturating_sub(FILE_END_BYTES);
        middle.contains(&offset) || trial.kind() == SiteKind::Bucket
    })
}

/// Compares two results, apart from damaged bytes.
fn are_alike(one: &[Bytes], other: &[Bytes]) -> bool {
    let is_same = |(a, b): (&u8, &u8)| a == b || *a == DAMAGE || *b == DAMAGE;
    let is_alike = |(one, other): (&Bytes, &Bytes)| {
        one == other || one.len() == other.len() && one.iter().zip(other.iter()).all(is_same)
    };
    one.len() == other.len() && one.iter().zip(other).all(is_alike)
}
