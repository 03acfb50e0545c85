//! Draws conversations, and the accidents that happen to them.

use std::time::Duration;

use rand::RngExt as _;
use rand::seq::IteratorRandom as _;

use super::{Author, Episode, Feature};
use crate::content::USUAL_BYTES;
use crate::hiccup::{Fault, Hiccup, RequestKind};
use crate::layout::SiteKind;
use crate::script::{Moment, Program, Ranges, Step, TwinConversation, Twists, Way, Wish};
use crate::sources::Mishap;
use crate::users::User;
use crate::world::{ProjectId, TAGS, Trouble};

impl Author<'_> {
    /// Draws a conversation, with the pushes that it needs.
    pub(super) fn conversation(
        &mut self,
        episode: &Episode,
        project: ProjectId,
        depth: usize,
    ) -> Vec<Step> {
        let is_repeated = self.chance(if self.is_troubled { 80 } else { 40 });
        let repeated = is_repeated.then(|| self.repeat(episode, project)).flatten();
        let mut talk = repeated.unwrap_or_else(|| self.new_conversation(episode, project));
        // The agent's own clients cannot be stopped midway, and `darter get` waits in real time.
        let is_model = !matches!(talk.program, Program::Get | Program::Preheat);
        let has_mishap =
            episode.allows(Feature::Mishaps) && talk.program != Program::Get && self.chance(35);
        let has_interlude =
            episode.allows(Feature::Interludes) && is_model && depth < 2 && self.chance(30);
        let is_slow = (has_mishap || has_interlude) && self.chance(50);
        let mut steps = Vec::new();
        // These need a transfer from the source, and so new content.
        if has_mishap || is_slow {
            steps = self.push_both(episode);
            if let Wish::Blob(blob) = &mut talk.wish {
                *blob = self.latest(project).unwrap().files[0].clone();
                talk.twists
                    .range
                    .take_if(|range| range.end() > blob.bytes.len());
            }
        }
        self.talks.push(talk.clone());
        talk.twists.interlude = has_interlude.then(|| self.interlude(episode, &talk, depth));
        talk.twists.mishap =
            has_mishap.then(|| self.pick(&[Mishap::Break, Mishap::Damage, Mishap::Busy]));
        talk.twists.is_slow = is_slow && !(has_interlude && self.has_late_parts(project));
        let is_calm = is_model && depth == 0 && !has_mishap && !has_interlude;
        if episode.allows(Feature::Mishaps) && is_calm && self.chance(40) {
            talk.twists.hiccup = self.hiccup(&talk);
        }
        let step = Step::Talk(Box::new(talk));
        steps.extend(if has_mishap {
            self.with_witness(episode, project, step)
        } else {
            vec![step]
        });
        steps
    }

    /// Returns whether a slow download requests parts so late that a push can have replaced them.
    /// That aborts it, as `docs/limits.md` says.
    pub(super) fn has_late_parts(&self, project: ProjectId) -> bool {
        matches!(project.site.kind(), SiteKind::Files | SiteKind::Bucket)
            && self
                .settings
                .built_in_limits
                .is_longer_than_two_parts(USUAL_BYTES as u64)
    }

    /// Draws a hiccup for a conversation with a registry or the hub.
    pub(super) fn hiccup(&mut self, talk: &TwinConversation) -> Option<Hiccup> {
        use Trouble::{Disconnect, ShortPause, Status};
        let site = talk.project.site;
        let request = match site.kind() {
            SiteKind::Registry => self.pick(&RequestKind::OF_REGISTRY),
            SiteKind::Hub => self.pick(&RequestKind::OF_HUB),
            _ => return None,
        };
        let request = match request {
            RequestKind::Token if !self.layout.style(site).sign_in.has_token_service() => {
                RequestKind::Tag
            }
            RequestKind::Root if talk.program == Program::Containerd => RequestKind::Manifest,
            RequestKind::Manifest if talk.program == Program::Podman => RequestKind::Root,
            request => request,
        };
        // huggingface_hub waits 10 s for a file.
        let longest_s = if request == RequestKind::HubFile {
            7
        } else {
            15
        };
        let fault = if self.chance(40) {
            Fault::Slow(Duration::from_secs(self.pick(&[2, 6, longest_s])))
        } else {
            Fault::Fails(self.pick(&[
                Status(429),
                Status(502),
                Status(503),
                ShortPause(429),
                ShortPause(503),
                Disconnect,
            ]))
        };
        Some(Hiccup {
            request,
            fault,
            spares_challenges: self.chance(70),
        })
    }

    fn interlude(
        &mut self,
        episode: &Episode,
        outer: &TwinConversation,
        depth: usize,
    ) -> (Moment, Vec<Step>) {
        let after = Moment::After(self.rng.random_range(1..5));
        let moment = self.pick(&[after, Moment::MidBody, Moment::MidBodyCut]);
        let mut steps = Vec::new();
        if episode.allows(Feature::Neighbours) && self.chance(60) {
            let talk = self.next_door(episode, outer);
            steps = self.trouble_in(episode, talk.project);
            steps.extend(outer.tag().is_some().then(|| Step::Talk(Box::new(talk))));
        } else if self.chance(30) {
            let push = self.push(episode, outer.project, TAGS[0]);
            steps = self.with_witness(episode, outer.project, push);
        }
        for _ in 0..self.rng.random_range(usize::from(steps.is_empty())..=2) {
            steps.extend(self.steps(episode, depth + 1));
        }
        (moment, steps)
    }

    /// Often adds a conversation, since a change or a mishap matters once a client meets it.
    pub(super) fn with_witness(
        &mut self,
        episode: &Episode,
        project: ProjectId,
        change: Step,
    ) -> Vec<Step> {
        let talk = self
            .chance(60)
            .then(|| self.repeat(episode, project))
            .flatten();
        [change]
            .into_iter()
            .chain(talk.map(|it| Step::Talk(Box::new(it))))
            .collect()
    }

    /// Repeats a recent conversation of this episode, often with a small difference.
    fn repeat(&mut self, episode: &Episode, project: ProjectId) -> Option<TwinConversation> {
        const RUNTIMES: [Program; 3] = [Program::Containerd, Program::Docker, Program::Podman];
        let earlier = self.talks.iter().filter(|talk| talk.project == project);
        let count = self.rng.random_range(1..=4);
        let mut talk = earlier.rev().take(count).choose(&mut self.rng)?.clone();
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

    pub(super) fn new_conversation(
        &mut self,
        episode: &Episode,
        project: ProjectId,
    ) -> TwinConversation {
        let kind = project.site.kind();
        let (mut program, mut way) = if self.chance(60) {
            episode.client
        } else {
            self.client(kind)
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
            let eighths = |list: &[(usize, usize)]| {
                Ranges::Listed(
                    list.iter()
                        .map(|(from, to)| length * from / 8..length * to / 8)
                        .collect(),
                )
            };
            let range = self.pick(&[
                eighths(&[(0, 4)]),
                eighths(&[(4, 8)]),
                eighths(&[(2, 8)]),
                eighths(&[(2, 4)]),
                eighths(&[(1, 2), (5, 6)]),
                eighths(&[(5, 6), (1, 2), (5, 6)]),
                Ranges::Suffix(length / 4),
            ]);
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
            user: if is_astray || program == Program::Browser {
                User::Anonymous
            } else {
                self.user(project)
            },
            node: self.node(episode),
            program,
            way,
            project,
            wish,
            twists,
        }
    }

    pub(super) fn client(&mut self, kind: SiteKind) -> (Program, Way) {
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
            SiteKind::Bucket => (&[Boto], &[Way::Endpoint, Way::Pods, Way::Proxy]),
            SiteKind::Files => (&[Curl], &[Way::Mirror, Way::Proxy]),
        };
        match kind {
            SiteKind::Registry if self.chance(5) => (Ollama, self.pick(ways)),
            SiteKind::Hub if self.chance(8) => (Get, Way::Endpoint),
            SiteKind::Files if self.chance(12) => (Get, Way::Proxy),
            SiteKind::Index | SiteKind::Bucket => (self.pick(programs), self.pick(ways)),
            _ if self.chance(6) => (Preheat, Way::Admin),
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
            SiteKind::Index | SiteKind::Bucket => usual,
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
        let source = if is_mischief && self.chance(40) {
            episode.other(project)
        } else {
            project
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
            (SiteKind::Bucket, _) if self.chance(30) => Wish::OneFile(self.tag()),
            (SiteKind::Hub, Program::Curl) => Wish::OneFile(self.tag()),
            (SiteKind::Hub, _) if self.chance(60) => Wish::OneFile(self.tag()),
            _ => Wish::Named(self.tag()),
        }
    }
}
