//! Draws a script from a seed.
//!
//! Faults need several steps that meet in one place, which uniform choices would rarely produce. So
//! a script is a series of episodes. Each stays with two projects, prefers one program and one
//! node, and allows only some kinds of step. No episode knows of any particular fault.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, IteratorRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use super::{Moment, Program, Script, Step, TwinConversation, Twists, Way, Wish};
use crate::content::{Content, Release};
use crate::layout::{Layout, Site, SiteKind};
use crate::settings::{NODES, SMALL_CACHE_BYTES, Settings, Via};
use crate::sources::Mishap;
use crate::users::User;
use crate::world::{
    Change, PROJECT_NAMES, PUBLIC_NAME, ProjectId, TAGS, Tag, Trouble, TroubleScope,
};

const EPISODES: usize = 6;
const EPISODE_STEPS: usize = 18;

/// Most contents have one length, because a false claim must match in length to be dangerous.
const SMALL_BYTES: usize = 2_000;
const USUAL_BYTES: usize = 80_000;
const LARGE_BYTES: usize = 1_500_000;

/// Longer than a refusal, a pause, `tag_ttl`, a grant and an outage's grant last, in turn.
const WAITS_S: [(u64, u32); 5] = [(6, 40), (17, 12), (37, 4), (65, 8), (90_000, 1)];

/// The sites of episodes, each as often as it is listed.
const SITES: [Site; 10] = [
    Site::Registry,
    Site::Registry,
    Site::Registry,
    Site::Second,
    Site::Stranger,
    Site::Fronted,
    Site::Hub,
    Site::Hub,
    Site::Index,
    Site::Files,
];

/// The features that an episode may allow. The first seven are kinds of step.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Feature {
    Pushes,
    Rights,
    Trouble,
    Time,
    Nodes,
    Logins,
    /// The neighbouring project is in trouble.
    Neighbours,
    /// The last third of the episode is in trouble.
    Outage,
    Mishaps,
    Interludes,
    Ranges,
    /// Users ask for and claim what is not theirs.
    Mischief,
}

/// Each feature's chance to be allowed in percent, and its weight among the steps.
const FEATURES: [(Feature, u32, u32); 12] = [
    (Feature::Pushes, 55, 6),
    (Feature::Rights, 35, 4),
    (Feature::Trouble, 25, 5),
    (Feature::Time, 50, 3),
    (Feature::Nodes, 15, 2),
    (Feature::Logins, 20, 1),
    (Feature::Neighbours, 25, 2),
    (Feature::Outage, 55, 0),
    (Feature::Mishaps, 35, 0),
    (Feature::Interludes, 35, 0),
    (Feature::Ranges, 25, 0),
    (Feature::Mischief, 40, 0),
];

impl Script {
    pub(crate) fn draw(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let (layout, settings) = (Layout::draw(&mut rng), Settings::draw(&mut rng));
        let mut author = Author {
            rng,
            layout: &layout,
            settings: &settings,
            next_id: 0,
            pushed: BTreeMap::new(),
            is_troubled: false,
            talks: Vec::new(),
        };
        let steps = (0..EPISODES).flat_map(|_| author.episode()).collect();
        Self {
            seed,
            layout,
            settings,
            steps,
        }
    }
}

struct Author<'a> {
    rng: StdRng,
    layout: &'a Layout,
    settings: &'a Settings,
    next_id: u32,
    pushed: BTreeMap<ProjectId, Vec<Arc<Release>>>,
    is_troubled: bool,
    /// The conversations of the current episode.
    talks: Vec<TwinConversation>,
}

struct Episode {
    /// The main project and its neighbour.
    projects: [ProjectId; 2],
    features: Vec<(Feature, u32)>,
    node: usize,
    client: (Program, Way),
}

impl Episode {
    fn allows(&self, feature: Feature) -> bool {
        self.features.iter().any(|(allowed, _)| *allowed == feature)
    }

    fn other(&self, project: ProjectId) -> ProjectId {
        self.projects[usize::from(project == self.projects[0])]
    }
}

impl Author<'_> {
    fn episode(&mut self) -> Vec<Step> {
        let site = match self.settings.via {
            Via::Unset => None,
            _ => self.pick(&[
                Some(Site::Fronted),
                Some(Site::Cache),
                None,
                None,
                None,
                None,
                None,
            ]),
        };
        let site = site.unwrap_or_else(|| self.pick(&SITES));
        let names: Vec<_> = PROJECT_NAMES.sample(&mut self.rng, 2).copied().collect();
        let next_door = match site {
            Site::Fronted if self.chance(30) => Site::Cache,
            Site::Cache | Site::Second | Site::Stranger if self.chance(40) => Site::Registry,
            site => site,
        };
        let features = FEATURES
            .iter()
            .filter(|(_, chance, _)| self.chance(*chance));
        let episode = Episode {
            features: features.map(|(it, _, weight)| (*it, *weight)).collect(),
            projects: [(site, names[0]), (next_door, names[1])]
                .map(|(site, name)| ProjectId { site, name }),
            node: self.rng.random_range(0..NODES),
            client: self.client(site.kind()),
        };
        let mut steps = self.push_both(&episode);
        for project in episode.projects {
            steps.push(Step::Change(Change::Grant(project, project.owner())));
            if project.name == PUBLIC_NAME {
                steps.push(Step::Change(Change::MakePublic(project)));
            }
        }
        for number in 0..EPISODE_STEPS {
            // Trouble matters most once the cluster has something to remember.
            if number == EPISODE_STEPS * 2 / 3 && episode.allows(Feature::Outage) {
                let seconds = self.pick(&[6, 6, 65]);
                steps.push(Step::Wait(Duration::from_secs(seconds)));
                steps.push(Step::Change(self.trouble(episode.projects[0])));
            }
            steps.extend(self.steps(&episode, 0));
        }
        if std::mem::take(&mut self.is_troubled) {
            steps.push(Step::Change(Change::Recover));
        }
        self.talks.clear();
        steps
    }

    /// Draws one step with those that prepare it, inside `depth` conversations.
    fn steps(&mut self, episode: &Episode, depth: usize) -> Vec<Step> {
        let project = episode.projects[usize::from(self.chance(if depth == 0 { 30 } else { 55 }))];
        let feature = episode.features.choose_weighted(&mut self.rng, |it| it.1);
        let feature = feature.ok().filter(|_| self.chance(40));
        let node = self.node(episode);
        let step = match feature.map(|(feature, _)| feature) {
            Some(Feature::Pushes) => {
                let tag = self.tag();
                let change = match self.chance(15) {
                    true => Step::Change(Change::DeleteTag(project, tag)),
                    false => self.push(episode, project, tag),
                };
                return self.with_witness(episode, project, change);
            }
            Some(Feature::Rights) => {
                let change = Step::Change(self.rights(project));
                return self.with_witness(episode, project, change);
            }
            Some(Feature::Trouble) if self.is_troubled && self.chance(70) => {
                self.is_troubled = false;
                Step::Change(Change::Recover)
            }
            Some(Feature::Trouble) => Step::Change(self.trouble(project)),
            Some(Feature::Time) => Step::Wait(self.wait(depth)),
            Some(Feature::Nodes) => {
                let (start, other) = (Step::Start, self.rng.random_range(0..NODES));
                self.pick(&[
                    start(node),
                    start(other),
                    Step::Stop(node),
                    Step::Kill(node),
                ])
            }
            Some(Feature::Logins) => {
                self.pick(&[Step::Change(Change::RotateLogin), Step::UpdateLogin])
            }
            Some(Feature::Neighbours) if project.site.kind() == SiteKind::Registry => {
                return self.trouble_next_door(episode);
            }
            _ => {
                let talk = self.conversation(episode, project, depth);
                return self.cold_or_warm(episode, talk);
            }
        };
        vec![step]
    }

    /// Most changes matter only once a client has made the cluster see them.
    fn with_witness(&mut self, episode: &Episode, project: ProjectId, change: Step) -> Vec<Step> {
        let talk = self
            .chance(60)
            .then(|| self.repeat(episode, project))
            .flatten();
        [change]
            .into_iter()
            .chain(talk.map(|it| Step::Talk(Box::new(it))))
            .collect()
    }

    /// Accidents need a transfer from the source, and so new content.
    fn cold_or_warm(&mut self, episode: &Episode, talk: TwinConversation) -> Vec<Step> {
        let is_cold = talk.twists.mishap.is_some() || talk.twists.is_slow;
        let mut steps = match is_cold && talk.tag().is_some() {
            true => self.push_both(episode),
            false => Vec::new(),
        };
        steps.push(Step::Talk(Box::new(talk)));
        steps
    }

    fn trouble_next_door(&mut self, episode: &Episode) -> Vec<Step> {
        let project = episode.projects[1];
        let scope = self.pick(&[TroubleScope::Project(project), TroubleScope::Blobs(project)]);
        let trouble = self.pick(&[Trouble::Hang, Trouble::Pause(429), Trouble::Status(502)]);
        self.is_troubled = true;
        let mut steps = vec![Step::Change(Change::Begin(scope, trouble))];
        steps.extend((trouble == Trouble::Hang).then_some(Step::Crowd(project, episode.node)));
        steps
    }

    /// Draws a wait. Inside a conversation, it is shorter than a client's patience.
    fn wait(&mut self, depth: usize) -> Duration {
        let kinds = if depth == 0 { WAITS_S.len() } else { 2 };
        let wait = WAITS_S[..kinds].choose_weighted(&mut self.rng, |it| it.1);
        Duration::from_secs(wait.unwrap().0)
    }

    fn push_both(&mut self, episode: &Episode) -> Vec<Step> {
        let mut projects = episode.projects;
        projects.shuffle(&mut self.rng);
        let push = |project| {
            let release = Arc::new(self.release(episode, project));
            self.record_push(project, TAGS[0], release)
        };
        projects.map(push).into()
    }

    fn rights(&mut self, project: ProjectId) -> Change {
        if project.name == PUBLIC_NAME && self.chance(60) {
            return Change::MakePrivate(project);
        }
        let user = self.pick(&[User::Alice, User::Bob]);
        self.pick(&[
            Change::Grant(project, user),
            Change::Revoke(project, user),
            Change::Revoke(project, project.owner()),
            Change::MakePublic(project),
            Change::MakePrivate(project),
        ])
    }

    fn trouble(&mut self, project: ProjectId) -> Change {
        use Trouble::{Disconnect, Hang, Pause, Status};
        self.is_troubled = true;
        let (site, user) = (project.site, self.user(project));
        let (limit, failure) = (
            self.pick(&[Status(429), Pause(429)]),
            self.pick(&[Status(502), Status(503), Pause(503), Disconnect]),
        );
        let (scope, trouble) = self.pick(&[
            (TroubleScope::Site(site), failure),
            (TroubleScope::Site(site), failure),
            (TroubleScope::Site(site), limit),
            (TroubleScope::User(site, user), limit),
            (TroubleScope::User(site, user), limit),
            (TroubleScope::Project(project), failure),
            (TroubleScope::Project(project), Hang),
            (TroubleScope::Tokens(site), failure),
        ]);
        Change::Begin(scope, trouble)
    }

    /// Pushes a new release, or rolls back to an old one.
    fn push(&mut self, episode: &Episode, project: ProjectId, tag: Tag) -> Step {
        let earlier = self.pushed.get(&project).into_iter().flatten();
        let earlier = earlier.rev().skip(1).take(2).choose(&mut self.rng).cloned();
        let release = match earlier.filter(|_| self.chance(35)) {
            Some(earlier) => earlier,
            None => Arc::new(self.release(episode, project)),
        };
        self.record_push(project, tag, release)
    }

    fn record_push(&mut self, project: ProjectId, tag: Tag, release: Arc<Release>) -> Step {
        self.pushed
            .entry(project)
            .or_default()
            .push(release.clone());
        Step::Change(Change::Push(project, tag, release))
    }

    fn release(&mut self, episode: &Episode, project: ProjectId) -> Release {
        let large_chance = if self.settings.has_small_cache { 12 } else { 1 };
        let first = self
            .pick_if(large_chance, LARGE_BYTES)
            .unwrap_or(USUAL_BYTES);
        let mut files = vec![self.data(first)];
        if self.chance(40) {
            let length = self.pick(&[SMALL_BYTES, USUAL_BYTES]);
            files.push(self.data(length));
        }
        let config = self.data(SMALL_BYTES);
        let is_registry = project.site.kind() == SiteKind::Registry;
        let mut claimed_size = None;
        let theirs = self.latest(episode.other(project));
        let theirs = theirs.map(|release| release.files[0].clone());
        if let Some(theirs) = theirs.filter(|theirs| theirs.poses_as.is_none()) {
            if episode.allows(Feature::Mischief) && self.chance(60) {
                // Named registries check the blobs of a manifest, but not its sizes or the content
                // of a blob. Other sites believe any digest.
                match project.site {
                    Site::Stranger | Site::Hub | Site::Index => {
                        files[0] = theirs.impostor(self.id());
                    }
                    _ if !is_registry => {}
                    _ if self.chance(25) => claimed_size = Some(SMALL_CACHE_BYTES - USUAL_BYTES),
                    _ => files.push(Content::manifest(self.id(), &config, &[theirs], None)),
                }
            } else if is_registry && project.site != Site::Stranger && self.chance(50) {
                // A common base layer.
                files[0] = theirs;
            }
        }
        let manifest = Content::manifest(self.id(), &config, &files, claimed_size);
        let has_index = is_registry && self.chance(20);
        Release {
            index: has_index.then(|| Content::index(self.id(), &manifest)),
            files,
            config,
            manifest,
            claimed_size,
        }
    }

    fn conversation(
        &mut self,
        episode: &Episode,
        project: ProjectId,
        depth: usize,
    ) -> TwinConversation {
        let is_repeated = self.chance(if self.is_troubled { 80 } else { 40 });
        let repeated = is_repeated.then(|| self.repeat(episode, project)).flatten();
        let mut talk = repeated.unwrap_or_else(|| self.new_conversation(episode, project));
        self.talks.push(talk.clone());
        self.add_accidents(episode, &mut talk, depth);
        talk
    }

    /// Repeats a conversation of this episode, often with a small difference.
    fn repeat(&mut self, episode: &Episode, project: ProjectId) -> Option<TwinConversation> {
        const RUNTIMES: [Program; 3] = [Program::Containerd, Program::Docker, Program::Podman];
        let earlier = self.talks.iter().filter(|talk| talk.project == project);
        let mut talk = earlier.choose(&mut self.rng)?.clone();
        if self.chance(25) {
            talk.node = self.node(episode);
        }
        if RUNTIMES.contains(&talk.program) && self.chance(20) {
            talk.program = self.pick(&RUNTIMES);
        }
        if RUNTIMES.contains(&talk.program) && episode.allows(Feature::Mischief) && self.chance(30)
        {
            talk.wish = self.wish(episode, project, talk.program, true);
        }
        talk.twists.no_cache = talk.program == Program::Curl && self.chance(40);
        Some(talk)
    }

    fn new_conversation(&mut self, episode: &Episode, project: ProjectId) -> TwinConversation {
        let kind = project.site.kind();
        let (mut program, mut way) = match self.chance(60) {
            true => episode.client,
            false => self.client(kind),
        };
        let is_mischief = episode.allows(Feature::Mischief) && self.chance(40);
        let is_ranged = episode.allows(Feature::Ranges) && self.chance(50);
        if is_ranged || is_mischief && (kind != SiteKind::Registry || self.chance(50)) {
            (program, way) = self.odd_client(kind, is_mischief, (program, way));
        }
        let wish = self.wish(episode, project, program, is_mischief);
        let mut twists = Twists::default();
        if program == Program::Curl {
            // There are few ranges, so that they meet.
            let length = match &wish {
                Wish::Blob(content) => content.bytes.len(),
                _ => USUAL_BYTES,
            };
            let range = self.pick(&[0..length / 2, length / 2..length, length / 4..length]);
            twists.range = is_ranged.then_some(range);
            if is_mischief && kind == SiteKind::Files {
                let claimed = self.pick(&episode.projects);
                twists.claim = self.latest(claimed).map(|it| it.files[0].clone());
            } else if is_mischief && self.chance(50) {
                twists.decoy = Some(episode.other(project));
            }
        }
        // Such a client has no login for the endpoint or the site that it was sent to.
        let is_astray = kind == SiteKind::Registry && matches!(way, Way::Endpoint | Way::Pods);
        TwinConversation {
            user: match is_astray || program == Program::Browser {
                true => User::Anonymous,
                false => self.user(project),
            },
            node: self.node(episode),
            program,
            way,
            project,
            wish,
            twists,
        }
    }

    fn client(&mut self, kind: SiteKind) -> (Program, Way) {
        use Program::*;
        let (programs, ways): (&[_], &[_]) = match kind {
            SiteKind::Registry => (
                &[Containerd, Containerd, Containerd, Docker, Podman, Curl],
                &[Way::Mirror, Way::Mirror, Way::Mirror, Way::Proxy],
            ),
            SiteKind::Hub => (
                &[HubClient, OldHubClient, Curl],
                &[Way::Endpoint, Way::Pods],
            ),
            SiteKind::Index => (&[Pip, Uv], &[Way::Endpoint, Way::Pods]),
            SiteKind::Files => (&[Curl], &[Way::Mirror, Way::Proxy]),
        };
        match kind {
            SiteKind::Registry if self.chance(5) => (Ollama, self.pick(ways)),
            SiteKind::Hub if self.chance(8) => (Get, Way::Endpoint),
            SiteKind::Files if self.chance(12) => (Get, Way::Proxy),
            _ if kind != SiteKind::Index && self.chance(6) => (Preheat, Way::Admin),
            _ => (self.pick(programs), self.pick(ways)),
        }
    }

    /// Returns a client that sends any request that it is told to, or else the usual one.
    fn odd_client(
        &mut self,
        kind: SiteKind,
        is_mischief: bool,
        usual: (Program, Way),
    ) -> (Program, Way) {
        match kind {
            SiteKind::Registry if is_mischief && self.chance(50) => self.pick(&[
                (Program::Browser, Way::Mirror),
                (Program::Browser, Way::Endpoint),
                (Program::Curl, Way::Endpoint),
                (Program::Curl, Way::Pods),
            ]),
            SiteKind::Index => usual,
            _ if matches!(usual.0, Program::Preheat | Program::Get) => usual,
            _ => (Program::Curl, usual.1),
        }
    }

    fn wish(
        &mut self,
        episode: &Episode,
        project: ProjectId,
        program: Program,
        is_mischief: bool,
    ) -> Wish {
        let source = match is_mischief && self.chance(40) {
            true => episode.other(project),
            false => project,
        };
        let release = self.latest(source).unwrap();
        let any_file = self.pick(&release.files);
        match (project.site.kind(), program) {
            (SiteKind::Registry, Program::Curl | Program::Browser) => Wish::Blob(any_file),
            (SiteKind::Registry, Program::Ollama) => Wish::Named(self.tag()),
            (SiteKind::Registry, _) if is_mischief => {
                Wish::Pinned(release.files.last().unwrap().clone())
            }
            (SiteKind::Registry, _) if self.chance(20) => Wish::Pinned(release.root().clone()),
            (SiteKind::Hub, Program::Curl) => Wish::OneFile(self.tag()),
            (SiteKind::Hub, _) if self.chance(60) => Wish::OneFile(self.tag()),
            _ => Wish::Named(self.tag()),
        }
    }

    fn add_accidents(&mut self, episode: &Episode, talk: &mut TwinConversation, depth: usize) {
        let (program, twists) = (talk.program, &mut talk.twists);
        // The agent's own clients cannot be stopped midway, and `darter get` waits in real time.
        let is_model = !matches!(program, Program::Get | Program::Preheat);
        if episode.allows(Feature::Mishaps) && program != Program::Get && self.chance(35) {
            twists.mishap = Some(self.pick(&[Mishap::Break, Mishap::Damage, Mishap::Busy]));
            twists.is_slow = self.chance(50);
        }
        if episode.allows(Feature::Interludes) && is_model && depth < 2 && self.chance(30) {
            let after = Moment::After(self.rng.random_range(1..5));
            let moment = self.pick(&[after, Moment::MidBody, Moment::MidBodyCut]);
            let count = self.rng.random_range(1..=3);
            let steps = (0..count)
                .flat_map(|_| self.steps(episode, depth + 1))
                .collect();
            twists.interlude = Some((moment, steps));
            twists.is_slow = self.chance(50);
        }
    }

    fn user(&mut self, project: ProjectId) -> User {
        let needs_login = self.layout.style(project.site).sign_in.needs_login();
        match self.chance(65) {
            true if project.name == PUBLIC_NAME && !needs_login => User::Anonymous,
            true => project.owner(),
            false => self.pick(&User::PEOPLE),
        }
    }

    fn node(&mut self, episode: &Episode) -> usize {
        let any = self.rng.random_range(0..NODES);
        self.pick_if(60, episode.node).unwrap_or(any)
    }

    fn tag(&mut self) -> Tag {
        TAGS[usize::from(self.chance(5))]
    }

    fn latest(&self, project: ProjectId) -> Option<Arc<Release>> {
        self.pushed.get(&project)?.last().cloned()
    }

    fn data(&mut self, length: usize) -> Content {
        Content::data(self.id(), length)
    }

    fn id(&mut self) -> u32 {
        self.next_id += 1;
        self.next_id
    }

    fn chance(&mut self, percent: u32) -> bool {
        self.rng.random_ratio(percent, 100)
    }

    fn pick<T: Clone>(&mut self, options: &[T]) -> T {
        options.choose(&mut self.rng).unwrap().clone()
    }

    fn pick_if<T>(&mut self, percent: u32, value: T) -> Option<T> {
        self.chance(percent).then_some(value)
    }
}
