//! Counts what the conversations of a run were like. An oracle that sees only failures, or no
//! outage, passes without having checked anything.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use darter_config::WhenRegistryDown;

use crate::clock::DAY_S;
use crate::hiccup::{Fault, RequestKind};
use crate::known::{KNOWN_FAILURES, KnownFailure};
use crate::layout::Site;
use crate::letdown::Letdown;
use crate::oracle::Trial;
use crate::script::Way;
use crate::sizes::LARGE_CASES;
use crate::sources::Visit;
use crate::users::User;

/// A kind of conversation, the share of it that a full run must have in thousandths, and its test.
/// A run must have at least one of each kind.
type ConversationKind = (&'static str, usize, fn(&Trial<'_>) -> bool);

const KINDS: [ConversationKind; 29] = [
    ("succeeded", 350, |it| it.outcome.is_ok()),
    ("failed on both sides", 150, |it| {
        it.outcome.is_err() && it.direct.outcome.is_err()
    }),
    ("read from a peer", 20, |it| it.counts.peer_bytes > 0),
    ("were served in an outage", 5, |it| {
        it.outcome.is_ok() && it.direct.outcome.is_err() && it.is_outage()
    }),
    (
        "were served by containerd's last resort at a limit",
        0,
        |it| it.outcome.is_ok() && it.is_at_last_resort() && !it.is_outage(),
    ),
    (
        "got a moved tag while only the agents were cut off",
        0,
        |it| it.outcome.is_ok() && it.are_agents_cut_off(),
    ),
    ("passed on a 429", 5, |it| {
        it.letdown().and_then(Letdown::status) == Some(429)
    }),
    ("had to be served", 5, |it| it.cover_age().is_some()),
    ("had to be behind a gateway", 1, |it| {
        it.cover_age().is_some() && it.direct.outcome.as_ref().is_err_and(Letdown::is_page)
    }),
    ("had to be for a login after weeks", 0, |it| {
        it.cover_age().is_some_and(|age| age.as_secs() > 14 * DAY_S)
            && !it.world.admits(it.talk.project, User::Anonymous)
    }),
    ("were a disabled account's in an outage", 3, |it| {
        it.world.is_disabled(it.talk.project.site, it.talk.user) && it.is_outage()
    }),
    ("were a limited stranger's under allow", 0, |it| {
        it.settings.when_down == WhenRegistryDown::Allow
            && !it.world.admits(it.talk.project, it.talk.user)
            && it.letdown().and_then(Letdown::status) == Some(429)
    }),
    ("found only the cache down", 2, |it| {
        it.is_cache_alone_down()
    }),
    ("were inside another", 30, |it| it.is_inside),
    ("met a mishap", 10, |it| {
        it.visits.iter().any(|visit| visit.mishap.is_some())
    }),
    ("were preheats that succeeded", 3, |it| {
        it.talk.way == Way::Admin && it.outcome.is_ok()
    }),
    ("had to be served by the node identity", 0, |it| {
        it.is_covered_by_identity()
    }),
    ("were kept from a pod secret's image beside it", 1, |it| {
        is_kept_out(it)
            && it.is_beside_identity()
            && !it.world.admits(it.talk.project, User::Identity)
    }),
    ("were a kubelet's in an outage without it", 0, |it| {
        it.talk.user == User::Kubelet && !it.is_beside_identity() && it.is_outage()
    }),
    ("were refused what it may read", 1, |it| {
        it.is_beside_identity()
            && it.world.admits(it.talk.project, User::Identity)
            && !it.world.admits(it.talk.project, it.talk.user)
            && it.outcome.is_err()
            && !it.is_outage()
    }),
    ("skipped a layer", 5, |it| !it.sightings.skipped.is_empty()),
    ("had to get a skipped layer of a named registry", 0, |it| {
        it.talk.project.site.is_named() && it.covered_skipped_layers().next().is_some()
    }),
    ("had to get one of an unnamed registry", 0, |it| {
        !it.talk.project.site.is_named() && it.covered_skipped_layers().next().is_some()
    }),
    ("skipped a layer that the repository only lists", 1, |it| {
        let project = it.world.project(it.talk.project);
        it.sightings.skipped.iter().any(|id| !project.holds(*id))
    }),
    ("met a block where GETs are free", 1, |it| {
        meets_block(&it.direct.visits) && !is_metered(it)
    }),
    ("met a known block where GETs are metered", 0, |it| {
        it.is_known_block() && is_metered(it) && !it.is_outage()
    }),
    ("met a known block in an outage", 0, |it| {
        it.is_known_block() && it.is_outage()
    }),
    ("failed at a pull limit with Retry-After", 0, |it| {
        pull_limit(it).is_some_and(Letdown::is_pause)
    }),
    ("failed at a pull limit without it", 0, |it| {
        pull_limit(it).is_some_and(|limit| !limit.is_pause())
    }),
];

fn is_kept_out(trial: &Trial<'_>) -> bool {
    trial.world.is_down(trial.talk.project.site)
        && !trial.world.admits(trial.talk.project, trial.talk.user)
        && trial.outcome.is_err()
}

fn meets_block(visits: &[Visit]) -> bool {
    visits.iter().any(|visit| visit.is_blocked)
}

fn is_metered(trial: &Trial<'_>) -> bool {
    let site = trial.talk.project.site;
    trial.world.layout.style(site).meters_pulls
}

/// Returns the 429 with which a conversation has failed at an exhausted quota.
fn pull_limit<'a>(trial: &'a Trial<'_>) -> Option<&'a Letdown> {
    trial.world.pull_trouble(trial.talk.project.site)?;
    trial.letdown().filter(|it| it.status() == Some(429))
}

#[derive(Clone, Default)]
pub(crate) struct Tally {
    pub(crate) conversations: usize,
    counts: BTreeMap<String, usize>,
    /// The seeds in which each known failure has occurred.
    known: BTreeMap<&'static str, BTreeSet<u64>>,
}

impl Tally {
    pub(crate) fn count(&mut self, trial: &Trial<'_>) {
        self.conversations += 1;
        for (kind, _, applies) in KINDS {
            *self.counts.entry(kind.to_owned()).or_default() += usize::from(applies(trial));
        }
        for visit in trial.visits.iter().filter(|it| it.is_from_agent) {
            let Some(hiccup) = visit.hiccup else { continue };
            let is_via = (visit.host, trial.talk.project.site) == (Site::Cache, Site::Fronted);
            let request = (!is_via).then_some(hiccup.request);
            let kind = hiccup_kind(request, matches!(hiccup.fault, Fault::Slow(_)));
            *self.counts.entry(kind).or_default() += 1;
        }
    }

    pub(crate) fn count_large_cases(&mut self, journal: &str) {
        for case in LARGE_CASES {
            *self.counts.entry(case.to_owned()).or_default() += journal.matches(case).count();
        }
    }

    pub(crate) fn count_known(&mut self, known: &KnownFailure, seed: u64) {
        self.known
            .entry(known.description)
            .or_default()
            .insert(seed);
    }

    pub(crate) fn add(&mut self, other: &Self) {
        self.conversations += other.conversations;
        for (kind, count) in &other.counts {
            *self.counts.entry(kind.clone()).or_default() += count;
        }
        for (description, seeds) in &other.known {
            self.known.entry(description).or_default().extend(seeds);
        }
    }

    /// Returns what a full run should have met, and this one has not.
    pub(crate) fn gaps(&self) -> Vec<String> {
        let rare = shares()
            .filter(|(kind, share)| self.of(kind) * 1000 <= share * self.conversations)
            .map(|(kind, ..)| format!("too few conversations {kind}"));
        let mended = KNOWN_FAILURES
            .iter()
            .filter(|known| !self.known.contains_key(known.description))
            .map(|known| {
                format!(
                    "remove this known failure, or renew its seed: {}",
                    known.description
                )
            });
        rare.chain(mended).collect()
    }

    /// Returns the large cases that have not occurred.
    pub(crate) fn missed_large_cases(&self) -> Vec<&str> {
        LARGE_CASES
            .into_iter()
            .filter(|it| self.of(it) == 0)
            .collect()
    }

    fn of(&self, kind: &str) -> usize {
        self.counts.get(kind).copied().unwrap_or(0)
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (kind, _) in shares() {
            writeln!(f, "{:7} {kind}", self.of(&kind))?;
        }
        for case in LARGE_CASES {
            writeln!(f, "{:7} times: {case}", self.of(case))?;
        }
        for (description, seeds) in &self.known {
            let first: Vec<_> = seeds.iter().take(5).collect();
            writeln!(
                f,
                "known: {description}; {} seeds, first {first:?}",
                seeds.len()
            )?;
        }
        Ok(())
    }
}

/// Returns each kind with its share: those of [`KINDS`], and each hiccup of each request.
fn shares() -> impl Iterator<Item = (String, usize)> {
    let requests = RequestKind::OF_REGISTRY
        .into_iter()
        .chain(RequestKind::OF_HUB);
    let requests = requests.map(Some).chain([None]);
    let hiccups =
        requests.flat_map(|it| [false, true].map(|is_slow| (hiccup_kind(it, is_slow), 0)));
    let listed = KINDS.map(|(kind, share, _)| (kind.to_owned(), share));
    listed.into_iter().chain(hiccups)
}

/// Names a hiccup. `None` is any request to the `via` cache.
fn hiccup_kind(request: Option<RequestKind>, is_slow: bool) -> String {
    let fault = if is_slow { "slow answer" } else { "failure" };
    match request {
        Some(request) => format!("met one {fault} for a {request:?}"),
        None => format!("met one {fault} of the via cache"),
    }
}
