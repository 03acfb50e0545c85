//! Draws a script from a seed.
//!
//! Faults need several steps that meet in one place, which uniform choices would rarely produce. So
//! a script is a series of episodes. Each stays with two projects, prefers one program and one
//! node, and allows only some kinds of step. No episode knows of any particular fault. Short
//! [`drills`] follow the episodes, and those of [`clouds`] come last.

mod clouds;
mod drills;
mod releases;
mod talks;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::{Program, Script, Step, TwinConversation, Way};
use crate::content::Release;
use crate::layout::{Layout, Site, SiteKind};
use crate::settings::{NODES, Settings, Via};
use crate::sizes;
use crate::users::User;
use crate::world::{
    Change, PROJECT_NAMES, PUBLIC_NAME, ProjectId, TAGS, Tag, Trouble, TroubleScope,
};

const EPISODES: usize = 5;
const EPISODE_STEPS: usize = 18;
const DRILLS_PER_SCRIPT: usize = 24;

/// Longer than a refusal, a pause, `tag_ttl`, a grant and an outage's grant last, in turn.
const WAITS_S: [(u64, u32); 5] = [(6, 40), (17, 12), (37, 4), (65, 8), (90_000, 1)];

/// The sites of episodes, each as often as it is listed.
const SITES: [Site; 11] = [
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
    Site::Bucket,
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
    (Feature::Neighbours, 25, 1),
    (Feature::Outage, 55, 0),
    (Feature::Mishaps, 35, 0),
    (Feature::Interludes, 35, 0),
    (Feature::Ranges, 25, 0),
    (Feature::Mischief, 40, 0),
];

impl Script {
    pub(crate) fn draw(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let layout = Layout::draw(&mut rng);
        let mut settings = Settings::draw(&mut rng);
        if seed.is_multiple_of(2) {
            settings.built_in_limits = sizes::draw_small(&mut rng, settings.has_small_cache);
            // As with the real sizes, a long tail is most of its piece. `auto` makes one of 80 kB.
            if settings.piece_size == "auto" {
                settings.built_in_limits.short_range_bytes_max = 48 << 10;
            }
        }
        let mut author = Author {
            rng,
            layout: &layout,
            settings: &settings,
            next_id: 0,
            pushed: BTreeMap::new(),
            is_troubled: false,
            talks: Vec::new(),
        };
        let mut steps: Vec<_> = (0..EPISODES).flat_map(|_| author.episode()).collect();
        steps.extend((0..DRILLS_PER_SCRIPT).flat_map(|_| author.drill()));
        if settings.has_small_sizes() {
            steps.extend(author.large_drills());
        }
        steps.extend(author.cloud_drills());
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
        let mut steps = self.opening(&episode);
        for number in 0..EPISODE_STEPS {
            // Trouble matters most once the cluster has something to remember.
            if number == EPISODE_STEPS * 2 / 3 && episode.allows(Feature::Outage) {
                let outlasts_grants = self.chance(if episode.allows(Feature::Rights) {
                    75
                } else {
                    15
                });
                let seconds = if outlasts_grants { 65 } else { 6 };
                steps.extend(self.outage(episode.projects[0], seconds));
            }
            steps.extend(self.steps(&episode, 0));
        }
        steps.extend(self.closing());
        steps
    }

    /// Gives both projects a new release and their first readers.
    fn opening(&mut self, episode: &Episode) -> Vec<Step> {
        let mut steps = self.push_both(episode);
        for project in episode.projects {
            steps.push(Step::Change(Change::Grant(project, project.owner())));
            if project.name == PUBLIC_NAME {
                steps.push(Step::Change(Change::MakePublic(project)));
            }
        }
        steps
    }

    /// Ends any trouble, and forgets the conversations.
    fn closing(&mut self) -> Option<Step> {
        self.talks.clear();
        std::mem::take(&mut self.is_troubled).then_some(Step::Change(Change::Recover))
    }

    /// Draws trouble that begins after a wait.
    fn outage(&mut self, project: ProjectId, wait_s: u64) -> [Step; 2] {
        let wait = Step::Wait(Duration::from_secs(wait_s));
        [wait, Step::Change(self.trouble(project))]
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
                let change = if self.chance(15) {
                    Step::Change(Change::DeleteTag(project, tag))
                } else {
                    self.push(episode, project, tag)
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
                let start = Step::Start;
                let other = self.rng.random_range(0..NODES);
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
            Some(Feature::Neighbours) => {
                return self.trouble_in(episode, episode.projects[1]);
            }
            _ => return self.conversation(episode, project, depth),
        };
        vec![step]
    }

    fn trouble_in(&mut self, episode: &Episode, project: ProjectId) -> Vec<Step> {
        let scope = self.pick(&[TroubleScope::Project(project), TroubleScope::Blobs(project)]);
        let trouble = self.pick(&[Trouble::Hang, Trouble::Pause(429), Trouble::Status(502)]);
        self.is_troubled = true;
        let mut steps = vec![Step::Change(Change::Begin(scope, trouble))];
        let is_crowded = trouble == Trouble::Hang && project.site.kind() == SiteKind::Registry;
        steps.extend(is_crowded.then_some(Step::Crowd(project, episode.node)));
        steps
    }

    /// Draws a wait. Inside a conversation, it is shorter than a client's patience.
    fn wait(&mut self, depth: usize) -> Duration {
        let kinds = if depth == 0 { WAITS_S.len() } else { 2 };
        let wait = WAITS_S[..kinds].choose_weighted(&mut self.rng, |it| it.1);
        Duration::from_secs(wait.unwrap().0)
    }

    fn rights(&mut self, project: ProjectId) -> Change {
        if project.name == PUBLIC_NAME && self.chance(60) {
            return Change::MakePrivate(project);
        }
        let user = self.pick(&[User::Alice, User::Bob]);
        let user = self.or_kubelet(project, user);
        self.pick(&[
            Change::Grant(project, user),
            Change::Revoke(project, user),
            Change::Revoke(project, project.owner()),
            Change::MakePublic(project),
            Change::MakePrivate(project),
        ])
    }

    fn trouble(&mut self, project: ProjectId) -> Change {
        use Trouble::{Disconnect, Gateway, Hang, Pause, Status};
        self.is_troubled = true;
        let site = project.site;
        let user = self.user(project);
        let limit = self.pick(&[Status(429), Pause(429)]);
        let failure = self.pick(&[Status(502), Status(503), Pause(503), Disconnect]);
        let gateway = Gateway(self.pick(&[403, 404]));
        let (scope, trouble) = self.pick(&[
            (TroubleScope::Site(site), gateway),
            (TroubleScope::Site(site), gateway),
            (TroubleScope::Site(site), Hang),
            (TroubleScope::SignIns(site, user), limit),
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

    fn user(&mut self, project: ProjectId) -> User {
        let needs_login = self.layout.style(project.site).sign_in.needs_login();
        let user = match self.chance(65) {
            true if project.name == PUBLIC_NAME && !needs_login => User::Anonymous,
            true => project.owner(),
            false => self.pick(&User::PEOPLE),
        };
        self.or_kubelet(project, user)
    }

    /// Sometimes replaces a user of a cloud registry with the node identity.
    fn or_kubelet(&mut self, project: ProjectId, user: User) -> User {
        if self.layout.is_cloud(project.site) && self.chance(15) {
            User::Kubelet
        } else {
            user
        }
    }

    fn node(&mut self, episode: &Episode) -> usize {
        let any = self.rng.random_range(0..NODES);
        self.pick_if(60, episode.node).unwrap_or(any)
    }

    fn tag(&mut self) -> Tag {
        TAGS[usize::from(self.chance(5))]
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
