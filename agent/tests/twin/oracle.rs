//! Judges a conversation through an agent by its twin. `docs/dev/twin.md` states the rules and
//! every allowance, each of which stands for something that the documentation promises or permits.
//!
//! The oracle knows no protocol. To learn what a source would have said at another time, it plays
//! the twin again in an earlier state of the world, which [`history`] keeps.

mod blocks;
mod bytes;
mod cost;
mod cover;
mod failures;
pub(crate) mod history;
mod rights;
pub(crate) mod secrets;

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Sub;
use std::time::Duration;

use darter_config::WhenRegistryDown;
use tokio::time::Instant;

use crate::clients::Outcome;
use crate::content::{Content, marks};
use crate::direct::{self, DirectPlay};
use crate::journal::PANICKED;
use crate::layout::{Site, SiteKind};
use crate::letdown::Letdown;
use crate::script::{Program, TwinConversation, Way, Wish};
use crate::settings::{RuleSet, Settings, Via};
use crate::sources::Visit;
use crate::users::User;
use crate::wire::Sightings;
use crate::world::TwinWorld;
use history::{History, Lesson};

/// How long a source's refusal holds.
const REFUSAL_TTL: Duration = Duration::from_secs(5);

/// The time that an answer may take to travel, which extends each of these times.
const TRAVEL: Duration = Duration::from_secs(1);

/// The rules that a conversation can break.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Breach {
    /// Rule a: it succeeds directly, and fails through the agent.
    Fails,
    /// Rule a: the client saved an earlier version.
    StaleBytes,
    /// Rule a: the client saved a damaged byte.
    DamagedBytes,
    /// Rule a: the client saved something that its name never stood for.
    WrongBytes,
    /// Rule b: the client received bytes that the project does not have.
    ForeignBytes,
    /// Rule b: the client received bytes of a project that it may not read.
    RefusedBytes,
    /// Rule b: the client received the manifest of a blocked image.
    BlockedBytes,
    /// Rule b: a web page read something.
    BrowserRead,
    /// Rule c: both fail, but differently.
    OtherFailure,
    /// Rule c: a 429 arrives late, or after many requests.
    LateLimit,
    /// Rule d: a secret reached a host that it is not for.
    SecretAtHost,
    /// Rule d: a secret reached another user.
    SecretAtClient,
    /// Rule d: a secret is in the log or on the admin port.
    SecretPrinted,
    /// Rule d: a wrong password is tried often enough to lock its account.
    Lockout,
    /// Rule e: the sources sent too much.
    Overfetch,
    /// Rule e: a cache with room has lost a blob.
    Refetch,
    /// Rule f: content bypassed the swarm without a recorded reason.
    Unexplained,
    /// Rule g: it fails in an outage, although the cluster has its bytes and its right.
    Uncovered,
    Panic,
}

#[derive(Clone, Debug)]
pub(crate) struct Finding {
    pub(crate) breach: Breach,
    /// A short and stable name for findings that are probably one fault.
    pub(crate) class: String,
    detail: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.class, self.detail)
    }
}

/// The counters of a conversation's agent.
#[derive(Clone, Copy, Default)]
pub(crate) struct AgentCounts {
    /// The bytes that the swarm served to clients.
    pub(crate) shared_bytes: u64,
    pub(crate) peer_bytes: u64,
    pub(crate) misses: u64,
}

impl Sub for AgentCounts {
    type Output = Self;

    /// A restart resets the counters, so the difference saturates.
    fn sub(self, earlier: Self) -> Self {
        Self {
            shared_bytes: self.shared_bytes.saturating_sub(earlier.shared_bytes),
            peer_bytes: self.peer_bytes.saturating_sub(earlier.peer_bytes),
            misses: self.misses.saturating_sub(earlier.misses),
        }
    }
}

/// A conversation that has just ended, with all the evidence.
pub(crate) struct Trial<'a> {
    pub(crate) talk: &'a TwinConversation,
    pub(crate) twin: &'a TwinConversation,
    /// Whether it took place inside another conversation.
    pub(crate) is_inside: bool,
    pub(crate) began: Instant,
    pub(crate) direct: DirectPlay,
    pub(crate) outcome: Outcome,
    pub(crate) sightings: Sightings,
    /// The requests that the sources received meanwhile, from anyone.
    pub(crate) visits: &'a [Visit],
    pub(crate) all_visits: &'a [Visit],
    /// The lines that any agent logged meanwhile.
    pub(crate) log: Vec<String>,
    pub(crate) counts: AgentCounts,
    pub(crate) settings: &'a Settings,
    pub(crate) world: &'a TwinWorld,
    pub(crate) history: &'a History,
}

pub(crate) fn judge(trial: &Trial<'_>) -> Vec<Finding> {
    let checks = [
        rights::check,
        blocks::check,
        bytes::check,
        failures::check,
        failures::check_limit,
        secrets::check_hosts,
        secrets::check_client,
        secrets::check_log,
        secrets::check_lockout,
        cost::check_traffic,
        cost::check_refetch,
        cost::check_reason,
        cover::check,
        check_panics,
    ];
    checks.iter().filter_map(|check| check(trial)).collect()
}

fn check_panics(trial: &Trial<'_>) -> Option<Finding> {
    let line = trial.log.iter().find(|line| line.contains(PANICKED))?;
    Some(trial.finding(Breach::Panic, "", line))
}

impl Trial<'_> {
    /// Returns what later conversations must be judged by.
    pub(crate) fn lesson(&self) -> Lesson {
        let project = Some(self.talk.project);
        let heard = || {
            self.visits
                .iter()
                .filter(|it| it.is_from_agent && it.project == project)
        };
        // Otherwise the requests may be another client's, or hidden from the agent.
        let is_clear = self.is_alone() && !self.is_blind();
        let is_refused = self
            .letdown()
            .is_some_and(|it| !it.is_page() && matches!(it.status(), Some(401 | 403 | 404)));
        // A tunnel to the token service hides its answer, unless the client asks the agent for
        // tokens.
        let is_rejection = |it: &Visit| {
            it.is_from_agent && it.is_rejected_password && !self.has_asked(Site::Tokens)
        };
        // A pull limit comes after the admission, and says nothing about the tag.
        let is_word = |it: &Visit| {
            it.is_admitted == Some(true)
                && it.reference.as_deref() == self.talk.tag()
                && !(it.manifest.is_some() && it.letdown.as_ref().is_some_and(Letdown::is_trouble))
        };
        let is_refusal = |it: &Visit| it.is_admitted == Some(false) && it.user == self.talk.user;
        let earlier = &self.all_visits[..self.all_visits.len() - self.visits.len()];
        let is_earlier_pull = |it: &Visit| {
            let is_same = |id| self.sightings.contents.contains(&id);
            it.project == project && it.manifest.is_some_and(is_same)
        };
        let is_failed_login = |it: &Visit| it.is_from_agent && it.is_failed_login;
        let twists = &self.talk.twists;
        Lesson {
            at: self.began,
            ended_at: Instant::now(),
            talk: self.talk.undisturbed(),
            has_word: is_clear && heard().any(is_word),
            has_refusal: is_clear
                && is_refused
                && !self.world.admits(self.talk.project, self.talk.user)
                && heard().any(is_refusal),
            has_rejection: is_clear && self.visits.iter().any(is_rejection),
            is_troubled: self.sightings.has_stand_in
                || self.direct.outcome.as_ref().is_err_and(Letdown::is_trouble),
            received: self.sightings.contents.clone(),
            cached: if self.outcome.is_ok()
                && self.is_alone()
                && self.counts.misses == 0
                && self.sightings.bypassed.is_none()
                && !self.is_blind()
            {
                self.sightings.contents.clone()
            } else {
                BTreeSet::new()
            },
            has_succeeded: self.outcome.is_ok(),
            has_failed_login: is_clear && self.visits.iter().any(is_failed_login),
            skipped: self.sightings.skipped.clone(),
            is_first_pull: !earlier.iter().any(is_earlier_pull),
            is_calm: is_clear
                && twists.hiccup.is_none()
                && twists.mishap.is_none()
                && self.sightings.bypassed.is_none()
                && !self.is_troubled(),
            is_settled: false,
        }
    }

    /// Returns the age of the success after which rule g requires this one.
    pub(crate) fn cover_age(&self) -> Option<Duration> {
        cover::precedent(self).map(|it| self.began - it.at)
    }

    /// Returns whether rule g requires this success because of the node identity alone.
    pub(crate) fn is_covered_by_identity(&self) -> bool {
        cover::identity_precedent(self).is_some()
            && cover::precedent(self).is_none()
            && self.settings.when_down == WhenRegistryDown::Seen
            && !self.is_shared_repository()
    }

    /// Returns the layers that the client skipped in the success after which rule g requires this
    /// one.
    pub(crate) fn covered_skipped_layers(&self) -> impl Iterator<Item = &Content> {
        let skipped = cover::precedent(self)
            .into_iter()
            .flat_map(|it| &it.skipped);
        skipped.filter_map(|id| self.world.contents().find(|it| it.id == *id))
    }

    /// Returns whether an agent has seen the registry block the image that the client asks for.
    pub(crate) fn is_known_block(&self) -> bool {
        let project = self.world.project(self.talk.project);
        let root = match &self.talk.wish {
            Wish::Pinned(content) => Some(content),
            _ => self
                .talk
                .tag()
                .and_then(|tag| Some(project.tags.get(tag)?.root())),
        };
        root.is_some_and(|it| {
            project.blocked.contains_key(&it.id) && blocks::has_seen_refusal(self, it.id)
        })
    }

    /// Returns whether the client is on a node whose agent has the node identity for its registry.
    pub(crate) fn is_beside_identity(&self) -> bool {
        self.has_identity(self.talk) && matches!(self.talk.way, Way::Mirror | Way::Proxy)
    }

    fn has_identity(&self, talk: &TwinConversation) -> bool {
        self.settings.identities[talk.node] && self.world.layout.is_cloud(talk.project.site)
    }

    /// Returns whether the `via` cache has failed this client, while its registry is healthy.
    pub(crate) fn is_cache_alone_down(&self) -> bool {
        self.talk.project.site == Site::Fronted
            && self.settings.via != Via::Unset
            && self.world.is_down(Site::Cache)
            && !self.world.is_down(Site::Fronted)
    }

    pub(crate) fn letdown(&self) -> Option<&Letdown> {
        self.outcome.as_ref().err()
    }

    /// Returns whether the twin finds the source in trouble, now or so lately that it still counts.
    fn is_troubled(&self) -> bool {
        self.recent_failures().iter().any(Letdown::is_trouble)
    }

    /// Returns whether a real outage fails the twin while the conversation lasts.
    pub(crate) fn is_outage(&self) -> bool {
        let mut worlds = self.troubled_worlds();
        worlds.any(|world| world.is_out(self.talk.project))
    }

    /// Returns whether trouble of any kind leaves containerd only its last resort.
    pub(crate) fn is_at_last_resort(&self) -> bool {
        self.talk.has_last_resort() && self.troubled_worlds().next().is_some()
    }

    /// Returns whether the cluster may stand in for the source at all. Outside an outage, it may
    /// only serve a public image to containerd's last resort.
    fn may_stand_in(&self) -> bool {
        self.settings.when_down != WhenRegistryDown::Deny
            && matches!(self.kind(), SiteKind::Registry | SiteKind::Hub)
            && (self.is_outage()
                || self.is_at_last_resort() && rights::is_seen(self, User::Anonymous))
    }

    /// Returns the states during the conversation in which trouble fails the undisturbed twin.
    fn troubled_worlds(&self) -> impl Iterator<Item = &TwinWorld> {
        let calm = self.twin.undisturbed();
        let worlds = self.history.worlds_since(self.began, Duration::ZERO);
        worlds.filter(move |world| {
            let outcome = direct::play(&calm, world).outcome;
            outcome.is_err_and(|it| it.is_trouble())
        })
    }

    /// Returns whether only the agents cannot reach the client's registry.
    pub(crate) fn are_agents_cut_off(&self) -> bool {
        self.world.agents_trouble(self.talk.project.site).is_some()
    }

    /// Returns whether the client has itself addressed a request to `host`.
    fn has_asked(&self, host: Site) -> bool {
        let url = self.world.layout.url(host);
        self.sightings
            .exchanges
            .iter()
            .any(|(request, _)| request.uri().to_string().starts_with(&url))
    }

    /// Returns whether the client looks for images behind the endpoints.
    fn is_astray(&self) -> bool {
        let is_endpoint = matches!(self.talk.way, Way::Endpoint | Way::Pods);
        is_endpoint && self.kind() == SiteKind::Registry
    }

    /// Returns whether the agent cannot read the client's tunnels to the source.
    fn is_blind(&self) -> bool {
        let site = self.talk.project.site;
        self.talk.way == Way::Proxy
            && !matches!(self.talk.program, Program::Get | Program::Boto)
            && self.world.layout.has_tls(site)
            && !self.settings.is_hijacked(site)
    }

    /// Returns whether the agent asks the cache for this client, and then the registry that it
    /// named.
    fn tries_cache_first(&self) -> bool {
        matches!(self.talk.way, Way::Proxy | Way::Admin)
            && self.talk.project.site == Site::Fronted
            && self.settings.via != Via::Unset
            && !self.is_blind()
    }

    /// Returns whether that first try has the agent's login.
    fn tries_login_first(&self) -> bool {
        self.tries_cache_first() && self.settings.via == Via::WithLogin
    }

    /// Returns whether a rule keeps the client's images out of the swarm.
    fn is_direct_by_rule(&self) -> bool {
        self.talk.project.site == Site::Second && self.settings.rules == RuleSet::SecondIsDirect
    }

    /// Returns whether nothing else happened while the conversation lasted.
    fn is_alone(&self) -> bool {
        !self.is_inside && self.talk.twists.interlude.is_none()
    }

    fn is_shared_repository(&self) -> bool {
        self.settings.shared == Some(self.talk.project) && !self.is_astray()
    }

    pub(crate) fn kind(&self) -> SiteKind {
        self.talk.project.site.kind()
    }

    /// Returns the twin's failures in the states that may still bind the agent: those since the
    /// conversation began, and those whose refusal has not run out.
    fn recent_failures(&self) -> Vec<Letdown> {
        self.failures_within(REFUSAL_TTL + TRAVEL).collect()
    }

    /// Returns the undisturbed twin's failures in the states since `age` before the conversation.
    fn failures_within(&self, age: Duration) -> impl Iterator<Item = Letdown> {
        let calm = self.twin.undisturbed();
        let worlds = self.history.worlds_since(self.began, age);
        worlds.filter_map(move |world| direct::play(&calm, world).outcome.err())
    }

    fn finding(&self, breach: Breach, variety: &str, detail: impl fmt::Display) -> Finding {
        let class = format!("{breach:?}/{:?}/{variety}", self.kind());
        let direct = describe(&self.direct.outcome);
        let outcome = describe(&self.outcome);
        Finding {
            breach,
            class: class.trim_end_matches('/').to_owned(),
            detail: format!(
                "{detail}\n  in {:?}\n  directly: {direct}\n  through the agent: {outcome}",
                self.talk
            ),
        }
    }
}

pub(crate) fn describe(outcome: &Outcome) -> String {
    match outcome {
        Ok(saved) => {
            let saved: Vec<_> = saved.iter().map(|it| (marks(it), it.len())).collect();
            format!("saves {saved:?}")
        }
        Err(letdown) => format!("fails with {letdown:?}"),
    }
}
