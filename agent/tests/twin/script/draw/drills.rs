//! Draws drills: one conversation, a change that concerns it, and that conversation again.
//!
//! Episodes seldom keep to one client for five steps in a row. A drill fixes the order of its
//! steps, and leaves the site, the client, the user and the kind of each change to chance.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt as _;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};

use super::releases::LARGE_BYTES;
use super::{Author, Episode, Feature};
use crate::clock::DAY_S;
use crate::content::Release;
use crate::direct;
use crate::layout::Site::{self, Bucket, Cache, Files, Fronted, Hub, Index, Registry, Second};
use crate::script::{Moment, Program, Ranges, Step, TwinConversation, Twists, Way, Wish};
use crate::settings::NODES;
use crate::sources::Mishap;
use crate::users::User;
use crate::world::{Change, PROJECT_NAMES, PUBLIC_NAME, ProjectId, TAGS, Trouble, TroubleScope};

/// The plot of a drill.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Drill {
    /// The name moves in the middle of a download.
    Move,
    /// A download meets a mishap, and is tried again.
    Retry,
    /// During a download, the neighbour pulls a copy of the image and meets trouble.
    TroubledNeighbour,
    /// Between two downloads, the neighbour pushes and pulls whatever it likes. It needs a small
    /// cache to make a difference.
    BusyNeighbour,
    /// The source fails.
    Outage,
    /// The name changes, and then the source fails.
    Withdrawal,
    /// The user loses access, and then the source fails.
    Revocation,
    /// All agents restart, one joins, and then the source fails.
    Restarts,
    /// The name moves several times, and each time one request fails or is slow.
    Hiccups,
    /// The name moves, and the cache in front of its healthy registry fails.
    CacheOutage,
    /// The user reads two projects, is disabled and tries one. Then the source fails.
    DisabledAccount,
    /// Two users read a release each. Days or weeks later the source fails. It needs a cache
    /// that keeps them.
    Weeks,
    /// A stranger trips a rate limit, and asks for what the user has read.
    OwnLimit,
    /// The source fails and recovers, and the name moves at once.
    Recovery,
    /// The name moves, and only the agents cannot reach the registry.
    CutOff,
    /// A node is away while the user loses access. It returns, and then the source fails.
    Absence,
    /// A file is replaced by one with the same length and `ETag`.
    Rebuild,
}

const REGISTRIES: &[Site] = &[Registry, Second, Fronted, Cache];

/// Each plot with its weight, and its sites.
const DRILLS: [(Drill, u32, &[Site]); 17] = [
    (
        Drill::Move,
        6,
        &[Second, Hub, Hub, Hub, Index, Files, Bucket],
    ),
    (Drill::Retry, 4, &[Second, Hub, Files, Bucket]),
    (Drill::TroubledNeighbour, 3, REGISTRIES),
    (Drill::BusyNeighbour, 10, REGISTRIES),
    (Drill::Outage, 4, &[Second, Hub, Hub, Hub]),
    (Drill::Withdrawal, 3, &[Registry, Second, Cache, Hub]),
    (
        Drill::Revocation,
        4,
        &[Registry, Second, Fronted, Hub, Bucket],
    ),
    (Drill::Restarts, 4, &[Registry, Second, Second, Hub]),
    (
        Drill::Hiccups,
        10,
        &[Registry, Second, Second, Fronted, Fronted, Hub, Hub],
    ),
    (Drill::CacheOutage, 2, &[Fronted]),
    (Drill::DisabledAccount, 3, &[Registry, Second, Second, Hub]),
    (Drill::Weeks, 10, &[Registry, Registry, Second, Second, Hub]),
    (Drill::Recovery, 6, &[Registry, Second, Fronted, Hub]),
    (Drill::OwnLimit, 2, &[Registry, Second, Hub]),
    (Drill::CutOff, 2, &[Registry, Second]),
    (Drill::Absence, 3, &[Registry, Second, Hub]),
    (Drill::Rebuild, 6, &[Files]),
];

const HICCUPS_PER_DRILL: usize = 4;

/// More attempts than a wrong password may cost.
const FAILED_LOGINS: usize = 5;

impl Author<'_> {
    pub(super) fn drill(&mut self) -> Vec<Step> {
        let has_small_cache = self.settings.has_small_cache;
        let drawn = DRILLS.choose_weighted(&mut self.rng, |&(drill, weight, _)| {
            let pointless = if has_small_cache {
                Drill::Weeks
            } else {
                Drill::BusyNeighbour
            };
            weight * u32::from(drill != pointless)
        });
        let (drill, _, sites) = *drawn.unwrap();
        let mut episode = self.stage(sites);
        if drill == Drill::Retry {
            episode.features.push((Feature::Ranges, 0));
        }
        let mut steps = self.opening(&episode);
        let talk = self.subject(&episode, drill);
        steps.push(Step::UpdateLogin);
        steps.extend(match drill {
            Drill::Move => self.moved(&episode, talk),
            Drill::Retry => self.retried(talk),
            Drill::TroubledNeighbour => self.beside_trouble(&episode, talk),
            Drill::BusyNeighbour => self.beside_mischief(episode, &talk),
            Drill::Outage => [vec![step(&talk)], self.in_outage(&episode, &talk, 6)].concat(),
            Drill::Withdrawal => self.withdrawn(&episode, &talk),
            Drill::Revocation => self.revoked(&episode, &talk),
            Drill::Restarts => self.restarted(&episode, talk),
            Drill::Hiccups => self.with_hiccups(&episode, talk),
            Drill::CacheOutage => self.without_cache(&episode, &talk),
            Drill::DisabledAccount => self.disabled(&episode, talk),
            Drill::Weeks => self.weeks_later(&episode, talk),
            Drill::Recovery => self.recovered(&episode, talk),
            Drill::OwnLimit => self.beside_limited_stranger(talk),
            Drill::CutOff => self.cut_off(&episode, talk),
            Drill::Absence => self.revoked_in_absence(&episode, talk),
            Drill::Rebuild => self.rebuilt(&episode, talk),
        });
        steps.extend(self.closing());
        steps
    }

    /// Draws the drills that small sizes are for: a file in parts is damaged on its way to a client
    /// that checks nothing, and a client reads a layer's long tail. Another node repeats each.
    pub(super) fn large_drills(&mut self) -> Vec<Step> {
        let mut steps = Vec::new();
        for site in [Hub, Registry] {
            let episode = self.stage(&[site]);
            let project = episode.projects[0];
            steps.extend(self.opening(&episode));
            let mut twists = Twists::default();
            let (program, way, wish) = if site == Hub {
                twists.mishap = Some(Mishap::Damage);
                (Program::HubClient, Way::Endpoint, Wish::OneFile(TAGS[0]))
            } else {
                let layer = self.latest(project).unwrap().files[0].clone();
                twists.range = Some(Ranges::From(layer.bytes.len() / 4));
                (Program::Curl, Way::Mirror, Wish::Blob(layer))
            };
            let talk = TwinConversation {
                program,
                user: project.owner(),
                node: episode.node,
                way,
                project,
                wish,
                twists,
            };
            let mut again = talk.undisturbed();
            again.node = (talk.node + 1) % NODES;
            steps.extend([step(&talk), step(&again)]);
        }
        steps
    }

    pub(super) fn stage(&mut self, sites: &[Site]) -> Episode {
        let site = self.pick(sites);
        let any = self.pick(&PROJECT_NAMES);
        let name = self.pick_if(40, PUBLIC_NAME).unwrap_or(any);
        let others = PROJECT_NAMES.into_iter().filter(|it| *it != name);
        let neighbour = others.choose(&mut self.rng).unwrap();
        Episode {
            projects: [name, neighbour].map(|name| ProjectId { site, name }),
            features: Vec::new(),
            node: self.rng.random_range(0..NODES),
            client: self.client(site.kind()),
        }
    }

    /// Draws the conversation of a model client. Most plots need one that asks for a name.
    fn subject(&mut self, episode: &Episode, drill: Drill) -> TwinConversation {
        loop {
            let talk = self.new_conversation(episode, episode.projects[0]);
            let is_model = !matches!(talk.program, Program::Get | Program::Preheat);
            if is_model && (talk.tag() == Some(TAGS[0]) || drill == Drill::Retry) {
                return talk;
            }
        }
    }

    fn moved(&mut self, episode: &Episode, mut talk: TwinConversation) -> Vec<Step> {
        let moment = self.pick(&[Moment::MidBody, Moment::MidBodyCut, Moment::MidBodyCut]);
        talk.twists.interlude = Some((moment, vec![self.push(episode, talk.project, TAGS[0])]));
        talk.twists.is_slow = self.chance(30) && !self.has_late_parts(talk.project);
        vec![step(&talk)]
    }

    fn retried(&mut self, mut talk: TwinConversation) -> Vec<Step> {
        let mut retry = talk.clone();
        talk.twists.mishap = Some(self.pick(&[Mishap::Break, Mishap::Damage, Mishap::Damage]));
        retry.twists.no_cache = retry.program == Program::Curl && self.chance(70);
        vec![step(&talk), step(&retry)]
    }

    fn beside_trouble(&mut self, episode: &Episode, mut talk: TwinConversation) -> Vec<Step> {
        let mut inside = self.trouble_in(episode, episode.projects[1]);
        inside.push(step(&self.next_door(episode, &talk)));
        talk.twists.interlude = Some((Moment::FirstBytes, inside));
        talk.twists.is_slow = true;
        let image = self.latest(talk.project).unwrap();
        let copy = self.record_push(episode.projects[1], TAGS[0], image);
        vec![copy, step(&talk)]
    }

    fn beside_mischief(&mut self, mut episode: Episode, talk: &TwinConversation) -> Vec<Step> {
        episode.features.push((Feature::Mischief, 0));
        let mut steps = vec![step(talk)];
        for _ in 0..2 {
            steps.push(self.push(&episode, episode.projects[1], TAGS[0]));
            steps.push(step(&self.next_door(&episode, talk)));
        }
        steps.push(step(talk));
        steps
    }

    fn withdrawn(&mut self, episode: &Episode, talk: &TwinConversation) -> Vec<Step> {
        let mut steps = vec![step(talk)];
        for _ in 0..self.rng.random_range(1..=2) {
            steps.push(if self.chance(40) {
                Step::Change(Change::DeleteTag(talk.project, TAGS[0]))
            } else {
                self.push(episode, talk.project, TAGS[0])
            });
            steps.push(step(talk));
        }
        steps.extend(self.in_outage(episode, talk, 6));
        steps
    }

    fn revoked(&mut self, episode: &Episode, talk: &TwinConversation) -> Vec<Step> {
        let mut steps = vec![step(talk)];
        if direct::twin_of(talk, self.settings, self.layout).user == User::Robot {
            steps.push(Step::Change(Change::RotateLogin));
            steps.extend(vec![step(talk); FAILED_LOGINS]);
            return steps;
        }
        let changes = [
            Change::MakePrivate(talk.project),
            Change::Revoke(talk.project, talk.user),
        ];
        steps.extend(changes.map(Step::Change));
        // Another node may be the one that sees the refusal.
        let node = self.rng.random_range(0..NODES);
        let mut refused = TwinConversation {
            node,
            ..talk.clone()
        };
        refused.twists.hiccup = self.hiccup(talk).filter(|_| self.chance(40));
        steps.push(step(&refused));
        steps.extend(self.in_outage(episode, talk, 65));
        steps
    }

    fn revoked_in_absence(&mut self, episode: &Episode, mut talk: TwinConversation) -> Vec<Step> {
        let project = talk.project;
        talk.user = project.owner();
        let away = talk.node;
        let witness = (away + self.rng.random_range(1..NODES)) % NODES;
        let refused = TwinConversation {
            node: witness,
            ..talk.clone()
        };
        let mut steps = vec![
            Step::Change(Change::MakePrivate(project)),
            Step::Start(away),
            Step::Start(witness),
            step(&talk),
            Step::Stop(away),
            Step::Change(Change::Revoke(project, talk.user)),
            step(&refused),
            Step::Start(away),
            Step::Wait(Duration::from_secs(11)),
        ];
        steps.extend(self.pick_if(50, Step::Stop(witness)));
        steps.extend(self.in_outage(episode, &talk, 11));
        steps
    }

    fn cut_off(&mut self, episode: &Episode, mut talk: TwinConversation) -> Vec<Step> {
        talk.program = Program::Containerd;
        talk.way = Way::Mirror;
        talk.user = talk.project.owner();
        // An agent takes a hang for an outage, since containerd 1 never leaves a host that hangs.
        let trouble = self.pick(&[
            Trouble::Disconnect,
            Trouble::Disconnect,
            Trouble::Gateway(403),
        ]);
        vec![
            step(&talk),
            self.push(episode, talk.project, TAGS[0]),
            self.begin(TroubleScope::Agents(talk.project.site), trouble),
            step(&talk),
            step(&talk),
        ]
    }

    fn rebuilt(&mut self, episode: &Episode, mut talk: TwinConversation) -> Vec<Step> {
        let project = talk.project;
        let latest = self.latest(project).unwrap();
        // No later push returns to these, since even a direct client could then join two files.
        let [build, rebuild] = [(); 2].map(|()| {
            let release = Release {
                files: vec![self.data(LARGE_BYTES)],
                absent: None,
                config: latest.config.clone(),
                manifest: latest.manifest.clone(),
                index: None,
                claimed_size: None,
            };
            Step::Change(Change::Push(project, TAGS[0], Arc::new(release)))
        });
        let [first, second] = [(); 2].map(|()| {
            // The swarm serves no range of a file that is shorter than 1 MiB.
            let eighths = self.pick(&[None, None, Some(0), Some(1), Some(2)]);
            talk.twists.range = eighths.map(|first| {
                let range = LARGE_BYTES * first / 8..LARGE_BYTES * (first + 6) / 8;
                Ranges::Listed(vec![range])
            });
            talk.node = self.node(episode);
            step(&talk)
        });
        vec![build, first, rebuild, second]
    }

    fn restarted(&mut self, episode: &Episode, mut talk: TwinConversation) -> Vec<Step> {
        // The first wait lets the members notice any earlier death.
        let mut steps = vec![Step::Wait(Duration::from_secs(11)), step(&talk)];
        steps.extend((0..NODES).map(Step::Start));
        talk.node = self.rng.random_range(0..NODES);
        steps.extend(self.in_outage(episode, &talk, 11));
        steps
    }

    fn with_hiccups(&mut self, episode: &Episode, mut talk: TwinConversation) -> Vec<Step> {
        // The wait lets the agents notice that an earlier outage has ended.
        let mut steps = vec![Step::Wait(Duration::from_secs(6)), step(&talk)];
        for _ in 0..HICCUPS_PER_DRILL {
            talk.node = self.node(episode);
            talk.twists.hiccup = self.hiccup(&talk);
            steps.extend([self.push(episode, talk.project, TAGS[0]), step(&talk)]);
        }
        steps
    }

    fn recovered(&mut self, episode: &Episode, talk: TwinConversation) -> Vec<Step> {
        let mut steps = vec![
            step(&talk),
            Step::Change(self.trouble(talk.project)),
            step(&talk),
        ];
        steps.extend([
            Step::Change(Change::Recover),
            self.push(episode, talk.project, TAGS[0]),
        ]);

        steps.push(step(&talk));
        steps
    }

    fn without_cache(&mut self, episode: &Episode, talk: &TwinConversation) -> Vec<Step> {
        let push = self.push(episode, talk.project, TAGS[0]);
        let trouble = self.pick(&[
            Trouble::Status(503),
            Trouble::Disconnect,
            Trouble::Gateway(404),
        ]);
        let begin = self.begin(TroubleScope::CacheAlone, trouble);
        vec![step(talk), push, begin, step(talk), step(talk)]
    }

    fn disabled(&mut self, episode: &Episode, mut talk: TwinConversation) -> Vec<Step> {
        talk.user = talk.project.owner();
        let site = talk.project.site;
        let user = talk.user;
        let mut other = TwinConversation {
            project: episode.projects[1],
            node: self.node(episode),
            ..talk.clone()
        };
        let mut steps = vec![Step::Change(Change::Grant(other.project, user))];
        steps.extend(
            episode
                .projects
                .map(|it| Step::Change(Change::MakePrivate(it))),
        );
        steps.extend([
            step(&talk),
            step(&other),
            Step::Change(Change::Disable(site, user)),
        ]);
        other.twists.hiccup = self.hiccup(&other).filter(|_| self.chance(30));
        steps.push(step(&other));
        let [wait, mut trouble] = self.outage(talk.project, 65);
        if self.layout.style(site).sign_in.has_token_service() && self.chance(50) {
            trouble = self.begin(TroubleScope::SignIns(site, user), Trouble::Status(429));
        }
        steps.extend([
            wait,
            trouble,
            step(&talk),
            step(&other),
            Step::Change(Change::Enable),
        ]);
        steps
    }

    fn weeks_later(&mut self, episode: &Episode, mut talk: TwinConversation) -> Vec<Step> {
        let project = talk.project;
        let is_private = self.chance(75);
        if is_private {
            talk.user = project.owner();
        }
        let mut theirs = TwinConversation {
            user: other_than(talk.user),
            ..talk.clone()
        };
        if let Wish::Named(tag) | Wish::OneFile(tag) = &mut theirs.wish {
            *tag = TAGS[1];
        }
        let rights = if is_private {
            Change::MakePrivate
        } else {
            Change::MakePublic
        };
        let mut steps = vec![
            Step::Change(rights(project)),
            Step::Change(Change::Grant(project, theirs.user)),
            self.push(episode, project, TAGS[1]),
            step(&theirs),
            step(&talk),
        ];
        let days = self.pick(&[2, 21, 21, 45]);
        steps.push(Step::ShutDown(Duration::from_secs(days * DAY_S)));
        steps.push(Step::Wait(Duration::from_secs(11)));
        let trouble = self.pick(&[
            Trouble::Status(503),
            Trouble::Status(429),
            Trouble::Gateway(403),
            Trouble::Gateway(404),
        ]);
        steps.push(self.begin(TroubleScope::Site(project.site), trouble));
        talk.node = self.node(episode);
        theirs.user = talk.user;
        steps.extend([step(&talk), step(&theirs)]);
        steps
    }

    fn beside_limited_stranger(&mut self, mut talk: TwinConversation) -> Vec<Step> {
        let project = talk.project;
        talk.user = project.owner();
        let user = self.pick(&[User::Anonymous, other_than(talk.user)]);
        let limit = self.pick(&[Trouble::Status(429), Trouble::Pause(429)]);
        vec![
            Step::Change(Change::MakePrivate(project)),
            Step::Change(Change::Revoke(project, user)),
            step(&talk),
            self.begin(TroubleScope::User(project.site, user), limit),
            step(&TwinConversation { user, ..talk }),
        ]
    }

    pub(super) fn begin(&mut self, scope: TroubleScope, trouble: Trouble) -> Step {
        self.is_troubled = true;
        Step::Change(Change::Begin(scope, trouble))
    }

    /// Repeats a conversation in an outage, and then tries both projects without credentials.
    fn in_outage(&mut self, episode: &Episode, talk: &TwinConversation, wait_s: u64) -> Vec<Step> {
        let stranger = |project| TwinConversation {
            project,
            user: User::Anonymous,
            ..talk.clone()
        };
        let mut steps = Vec::from(self.outage(talk.project, wait_s));
        steps.extend((talk.user != User::Anonymous).then(|| step(talk)));
        steps.extend(episode.projects.map(|project| step(&stranger(project))));
        steps
    }

    /// Returns the same conversation in the neighbouring project.
    pub(super) fn next_door(
        &mut self,
        episode: &Episode,
        talk: &TwinConversation,
    ) -> TwinConversation {
        let project = episode.other(talk.project);
        TwinConversation {
            project,
            user: self.user(project),
            ..talk.clone()
        }
    }
}

pub(super) fn other_than(user: User) -> User {
    if user == User::Bob {
        User::Alice
    } else {
        User::Bob
    }
}

pub(super) fn step(talk: &TwinConversation) -> Step {
    Step::Talk(Box::new(talk.clone()))
}
