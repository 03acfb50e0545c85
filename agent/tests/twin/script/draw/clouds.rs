//! Draws the drills of managed clusters: passwords per node, common base layers, blocked images and
//! pull limits. Every script has each of them.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt as _;

use super::drills::{other_than, step};
use super::{Author, Episode};
use crate::content::{Content, USUAL_BYTES};
use crate::layout::Site::{self, Registry, Second, Stranger};
use crate::script::{Program, Step, TwinConversation, Twists, Way, Wish};
use crate::settings::NODES;
use crate::users::User;
use crate::world::{Change, ProjectId, TAGS, Trouble, TroubleScope};

/// Two named registries, and one that is not.
const REGISTRIES: [Site; 3] = [Registry, Second, Stranger];

/// Longer than the agents' background requests, `manifest_ttl` and a refusal last.
const REST: Step = wait(7);

/// Longer than the members need to notice a change among them.
const SETTLE: Step = wait(11);

/// Longer than a grant and a pause last, and so long that the clock skips most of it.
const OUTLAST_GRANTS: Step = wait(130);

/// Longer than a password of the node identity lasts.
const OUTLAST_PASSWORDS: Step = wait(13 * 3600);

impl Author<'_> {
    pub(super) fn cloud_drills(&mut self) -> Vec<Step> {
        let drills = [
            Self::with_node_passwords,
            Self::on_common_base,
            Self::on_foreign_digest,
            Self::blocked,
            Self::at_pull_limit,
            Self::with_node_passwords,
            Self::on_common_base,
        ];
        let mut steps = Vec::new();
        for drill in drills {
            steps.extend(drill(self));
            steps.extend(self.closing());
            steps.push(SETTLE);
        }
        steps
    }

    /// The kubelet pulls one private image, and a pod's own secret another. The node identity may
    /// lose its access. Then the registry fails, and several clients try both on another node.
    fn with_node_passwords(&mut self) -> Vec<Step> {
        let clouds: Vec<_> = self.layout.clouds().collect();
        let episode = self.stage(&clouds);
        let [ours, theirs] = episode.projects;
        let mut steps = self.opening(&episode);
        let changes = [
            Change::MakePrivate(ours),
            Change::MakePrivate(theirs),
            Change::Grant(ours, User::Kubelet),
            Change::Revoke(theirs, User::Kubelet),
        ];
        steps.extend(changes.map(Step::Change));
        steps.push(self.pick(&[SETTLE, SETTLE, OUTLAST_PASSWORDS]));
        let mut talk = self.pull(&episode, ours);
        let puller = self.pick(&[User::Kubelet, User::Kubelet, ours.owner()]);
        let stranger = self.pick(&[User::Anonymous, other_than(ours.owner())]);
        steps.extend([
            by(puller, ours, &talk),
            REST,
            by(theirs.owner(), theirs, &talk),
            REST,
            by(stranger, ours, &talk),
        ]);
        if self.chance(30) {
            let revocation = Step::Change(Change::Revoke(ours, User::Kubelet));
            steps.extend([revocation, OUTLAST_GRANTS]);
            steps.extend([by(User::Kubelet, ours, &talk), REST]);
        }
        steps.extend(self.move_on(&mut talk));
        steps.push(self.pick(&[OUTLAST_GRANTS, OUTLAST_PASSWORDS]));
        steps.push(if self.chance(70) {
            self.take_down(ours.site)
        } else {
            Step::Change(self.trouble(ours))
        });
        let from_pod = TwinConversation {
            program: Program::Curl,
            way: Way::Pods,
            wish: Wish::Blob(self.latest(ours).unwrap().files[0].clone()),
            ..talk.clone()
        };
        steps.extend([
            by(User::Kubelet, ours, &talk),
            by(stranger, ours, &talk),
            by(User::Anonymous, ours, &from_pod),
            by(User::Kubelet, theirs, &talk),
            by(theirs.owner(), theirs, &talk),
        ]);
        steps
    }

    /// containerd pulls two images, and skips their common base layer in the second. Then the
    /// registry fails, and another node needs the whole second image.
    fn on_common_base(&mut self) -> Vec<Step> {
        let sites = self.pick(&[
            [Stranger, Stranger],
            [Stranger, Stranger],
            [Stranger, Stranger],
            [Registry, Stranger],
            [Stranger, Registry],
            [Registry, Second],
            [Registry, Registry],
        ]);
        let (mut steps, base, mut talk) = self.with_base(sites);
        let release = self.release_of(vec![base], None);
        steps.push(self.record_push(talk.project, TAGS[0], Arc::new(release)));
        steps.extend([step(&talk), REST]);
        if self.chance(30) {
            steps.push(step(&talk));
        }
        steps.extend(self.move_on(&mut talk));
        steps.extend([self.take_down(talk.project.site), step(&talk)]);
        steps
    }

    /// The same, but the second repository only lists the base layer. It has other bytes under that
    /// digest, or none.
    fn on_foreign_digest(&mut self) -> Vec<Step> {
        let first = self.pick(&[Stranger, Stranger, Registry]);
        let (mut steps, base, mut talk) = self.with_base([first, Stranger]);
        let release = if self.chance(50) {
            let impostor = base.impostor(self.id());
            self.release_of(vec![impostor], None)
        } else {
            self.release_of(Vec::new(), Some(base))
        };
        steps.push(self.record_push(talk.project, TAGS[0], Arc::new(release)));
        steps.extend([step(&talk), REST]);
        talk.twists.skips_layers = false;
        if self.chance(50) {
            steps.push(step(&talk));
        }
        talk.node = self.rng.random_range(0..NODES);
        steps.extend([self.take_down(Stranger), step(&talk)]);
        steps
    }

    /// Has containerd pull an image at the first site. Returns the steps, the image's base layer,
    /// and a pull at the second site on the same node.
    fn with_base(&mut self, sites: [Site; 2]) -> (Vec<Step>, Content, TwinConversation) {
        let mut episode = self.stage(&sites[..1]);
        episode.projects[1].site = sites[1];
        let mut steps = self.opening(&episode);
        let base = self.data(USUAL_BYTES);
        let release = self.release_of(vec![base.clone()], None);
        steps.push(self.record_push(episode.projects[0], TAGS[0], Arc::new(release)));
        let [first, second] = episode.projects.map(|project| {
            let mut talk = self.pull(&episode, project);
            talk.program = Program::Containerd;
            talk.way = Way::Mirror;
            talk.twists.skips_layers = true;
            talk
        });
        steps.extend([step(&first), REST]);
        (steps, base, second)
    }

    /// A scanner blocks an image that the cluster has, and clients try it on several nodes, also in
    /// an outage. The repository's other image stays. In the end the block is lifted.
    fn blocked(&mut self) -> Vec<Step> {
        let episode = self.stage(&REGISTRIES);
        let project = episode.projects[0];
        let mut steps = self.opening(&episode);
        let image = self.latest(project).unwrap();
        let mut talk = self.pull(&episode, project);
        let other = TwinConversation {
            wish: Wish::Named(TAGS[1]),
            ..talk.clone()
        };
        let release = self.release_of(Vec::new(), None);
        steps.push(self.record_push(project, TAGS[1], Arc::new(release)));
        let block = Change::Block(project, image.clone(), self.pick(&[403, 412]));
        steps.extend([step(&talk), Step::Change(block)]);
        steps.extend(self.pick(&[None, Some(REST), Some(OUTLAST_GRANTS)]));
        // Only the GET of a tag, which podman sends, reaches a registry that meters them.
        if self.layout.style(project.site).meters_pulls && self.chance(80) {
            let mut fresh = talk.clone();
            fresh.program = Program::Podman;
            fresh.twists.no_cache = true;
            steps.push(step(&fresh));
        }
        let wishes = [
            Wish::Named(TAGS[0]),
            Wish::Pinned(image.root().clone()),
            Wish::Pinned(image.manifest.clone()),
        ];
        for round in 0..3 {
            if round == 2 {
                steps.extend([step(&other), REST, self.take_down(project.site)]);
                steps.push(step(&other));
            }
            talk.node = self.rng.random_range(0..NODES);
            talk.wish = self.pick(&wishes);
            steps.push(step(&talk));
        }
        steps.extend(self.closing());
        steps.extend([Step::Change(Change::Unblock(project)), OUTLAST_GRANTS]);
        steps.push(step(&talk));
        steps
    }

    /// The pull quota runs out. Clients try an image that the cluster has, and a new one.
    fn at_pull_limit(&mut self) -> Vec<Step> {
        let is_metered = |site: &Site| self.layout.style(*site).meters_pulls;
        let metered: Vec<_> = REGISTRIES.into_iter().filter(is_metered).collect();
        if metered.is_empty() {
            return Vec::new();
        }
        let episode = self.stage(&metered);
        let project = episode.projects[0];
        let mut steps = self.opening(&episode);
        let mut talk = self.pull(&episode, project);
        let limit = self.pick(&[Trouble::Status(429), Trouble::Pause(429)]);
        steps.extend([step(&talk), self.pick(&[REST, OUTLAST_GRANTS])]);
        steps.push(self.begin(TroubleScope::Pulls(project.site), limit));
        talk.node = self.rng.random_range(0..NODES);
        let stranger = self.pick(&[User::Anonymous, other_than(talk.user)]);
        steps.extend([step(&talk), by(stranger, project, &talk)]);
        let release = self.release_of(Vec::new(), None);
        let tag = self.pick(&TAGS);
        steps.push(self.record_push(project, tag, Arc::new(release)));
        talk.wish = Wish::Named(tag);
        steps.extend([step(&talk), step(&talk)]);
        steps
    }

    /// Draws a runtime's pull by a user who may read the project.
    fn pull(&mut self, episode: &Episode, project: ProjectId) -> TwinConversation {
        use Program::{Containerd, Docker, Podman};
        TwinConversation {
            program: self.pick(&[Containerd, Containerd, Containerd, Docker, Podman]),
            user: project.owner(),
            node: episode.node,
            way: self.pick(&[Way::Mirror, Way::Mirror, Way::Mirror, Way::Proxy]),
            project,
            wish: Wish::Named(TAGS[0]),
            twists: Twists::default(),
        }
    }

    /// Moves a client to another node, which joins or restarts.
    fn move_on(&mut self, talk: &mut TwinConversation) -> [Step; 2] {
        talk.node = (talk.node + self.rng.random_range(1..NODES)) % NODES;
        [Step::Start(talk.node), SETTLE]
    }

    fn take_down(&mut self, site: Site) -> Step {
        let trouble = self.pick(&[
            Trouble::Status(503),
            Trouble::Disconnect,
            Trouble::Hang,
            Trouble::Gateway(404),
        ]);
        self.begin(TroubleScope::Site(site), trouble)
    }
}

/// Returns the same conversation by another user, for another project.
fn by(user: User, project: ProjectId, talk: &TwinConversation) -> Step {
    step(&TwinConversation {
        user,
        project,
        ..talk.clone()
    })
}

const fn wait(seconds: u64) -> Step {
    Step::Wait(Duration::from_secs(seconds))
}
