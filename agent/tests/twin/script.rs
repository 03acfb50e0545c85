//! A script: the layout, the settings and the steps that one seed stands for.
//!
//! Every step is valid in every state, so any selection of a script's steps is a script too. The
//! search for the shortest failure relies on that.

mod draw;

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::time::Duration;

use crate::content::Content;
use crate::hiccup::Hiccup;
use crate::layout::{Layout, Site};
use crate::settings::Settings;
use crate::sources::Mishap;
use crate::users::User;
use crate::world::{Change, ProjectId, Tag};

#[derive(Clone)]
pub(crate) struct Script {
    pub(crate) seed: u64,
    pub(crate) layout: Layout,
    pub(crate) settings: Settings,
    pub(crate) steps: Vec<Step>,
}

impl Script {
    /// Returns the number of conversations that are not inside another.
    pub(crate) fn conversations(&self) -> usize {
        self.steps
            .iter()
            .filter(|it| matches!(it, Step::Talk(_)))
            .count()
    }
}

#[derive(Clone, Debug)]
pub(crate) enum Step {
    Talk(Box<TwinConversation>),
    Change(Change),
    Wait(Duration),
    /// Stops all agents for this long. Running ones would catch up on weeks of timers.
    ShutDown(Duration),
    /// Starts an agent, which joins or rejoins.
    Start(usize),
    Stop(usize),
    Kill(usize),
    /// Writes the cache's current password into `credentials_file`.
    UpdateLogin,
    /// Opens many requests for a project at an agent, and leaves them open.
    Crowd(ProjectId, usize),
}

/// A whole pull or download.
#[derive(Clone)]
pub(crate) struct TwinConversation {
    pub(crate) program: Program,
    pub(crate) user: User,
    /// The agent. If it is not running, the next one is used.
    pub(crate) node: usize,
    pub(crate) way: Way,
    pub(crate) project: ProjectId,
    pub(crate) wish: Wish,
    pub(crate) twists: Twists,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Program {
    Containerd,
    Docker,
    Podman,
    Ollama,
    HubClient,
    OldHubClient,
    Pip,
    Uv,
    Curl,
    /// A client of S3. It has no recording; the lab runs real ones.
    Boto,
    /// A stranger's web page in a browser on the node.
    Browser,
    /// The agent's own preheat.
    Preheat,
    /// The real `darter get`.
    Get,
}

/// The way into an agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Way {
    Mirror,
    /// Absolute URLs for HTTP, and tunnels for HTTPS.
    Proxy,
    /// `/hf` and `/pypi` on the proxy's port.
    Endpoint,
    /// The same on the pods' port.
    Pods,
    /// The admin port.
    Admin,
}

/// The things that clients ask a project for.
#[derive(Clone, Debug)]
pub(crate) enum Wish {
    /// The image, model, package or file with this name.
    Named(Tag),
    /// The first file of a model, or an object in one request.
    OneFile(Tag),
    /// The image with the digest of any content.
    Pinned(Content),
    /// The blob with the digest of any content.
    Blob(Content),
}

/// The ranges of one request.
#[derive(Clone, Debug)]
pub(crate) enum Ranges {
    Listed(Vec<Range<usize>>),
    /// This many bytes at the end.
    Suffix(usize),
    /// An open-ended range from this offset.
    From(usize),
}

impl Ranges {
    pub(crate) fn has_first_byte(&self) -> bool {
        match self {
            Self::Listed(ranges) => ranges.iter().any(|it| it.start == 0),
            Self::Suffix(_) => false,
            Self::From(start) => *start == 0,
        }
    }

    /// Returns the length that content must have for them.
    pub(crate) fn end(&self) -> usize {
        match self {
            Self::Listed(ranges) => ranges.iter().map(|it| it.end).max().unwrap(),
            Self::Suffix(count) => *count,
            Self::From(start) => start + 1,
        }
    }
}

/// The departures from a plain conversation in a quiet world.
#[derive(Clone, Debug, Default)]
pub(crate) struct Twists {
    pub(crate) range: Option<Ranges>,
    pub(crate) no_cache: bool,
    /// The client claims that its file has the digest of this content.
    pub(crate) claim: Option<Content>,
    /// The path leads through this other project, and out again with dot segments.
    pub(crate) decoy: Option<ProjectId>,
    pub(crate) mishap: Option<Mishap>,
    pub(crate) hiccup: Option<Hiccup>,
    pub(crate) is_slow: bool,
    pub(crate) interlude: Option<(Moment, Vec<Step>)>,
    /// The client requests no layer that the node's runtime has, as containerd does.
    pub(crate) skips_layers: bool,
    pub(crate) belongings: Belongings,
}

/// The things that a client has from its node. The player fills them in.
#[derive(Clone, Debug, Default)]
pub(crate) struct Belongings {
    /// The serial number of the password that the kubelet has got for this pull.
    pub(crate) password_serial: usize,
    /// The layers that the client skips, by their digests.
    pub(crate) layers: BTreeMap<String, u32>,
}

/// The point in a conversation at which other steps happen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Moment {
    /// After this many requests.
    After(usize),
    /// When the client has the first bytes of its first long body.
    FirstBytes,
    /// When the client has half of its first long body.
    MidBody,
    /// The same, and then the client's own connection breaks.
    MidBodyCut,
}

impl TwinConversation {
    /// Returns whether the client's login is sealed in its `hosts.toml`.
    pub(crate) fn has_node_login(&self) -> bool {
        (self.program, self.way, self.user) == (Program::Containerd, Way::Mirror, User::Bob)
            && self.project.site == Site::Second
    }

    /// Returns whether the client tries its agent, then the registry, and then the agent again.
    pub(crate) fn has_last_resort(&self) -> bool {
        (self.program, self.way) == (Program::Containerd, Way::Mirror)
    }

    pub(crate) fn tag(&self) -> Option<Tag> {
        match self.wish {
            Wish::Named(tag) | Wish::OneFile(tag) => Some(tag),
            Wish::Pinned(_) | Wish::Blob(_) => None,
        }
    }

    /// Returns the same requests without the accidents that surround them.
    pub(crate) fn undisturbed(&self) -> Self {
        let mut calm = self.clone();
        calm.twists.mishap = None;
        calm.twists.hiccup = None;
        calm.twists.is_slow = false;
        calm.twists.interlude = None;
        calm
    }
}

impl fmt::Debug for TwinConversation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            program,
            user,
            node,
            way,
            project,
            wish,
            twists,
        } = self;
        write!(
            f,
            "{user:?}'s {program:?} by {way:?} at node {node}: {project:?} {wish:?}"
        )?;
        let described = [
            twists.range.as_ref().map(|it| format!("bytes {it:?}")),
            twists.no_cache.then(|| "no-cache".to_owned()),
            twists.claim.as_ref().map(|it| format!("claiming {it:?}")),
            twists.decoy.map(|it| format!("by dots through {it:?}")),
            twists.mishap.map(|it| format!("mishap {it:?}")),
            twists.hiccup.map(|it| format!("{it:?}")),
            twists.is_slow.then(|| "slow source".to_owned()),
            twists.skips_layers.then(|| "skipping layers".to_owned()),
            twists.interlude.as_ref().map(|it| format!("during {it:?}")),
        ];
        let mut described = described.into_iter().flatten();
        described.try_for_each(|twist| write!(f, ", {twist}"))
    }
}

impl fmt::Display for Script {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "  {:?}", self.settings)?;
        let steps: Vec<_> = self.steps.iter().map(|step| format!("{step:?}")).collect();
        let is_used = |site| {
            steps
                .iter()
                .any(|step| step.contains(&format!("{site:?}/")))
        };
        for (site, style) in self
            .layout
            .styles
            .iter()
            .filter(|(site, _)| is_used(**site))
        {
            writeln!(f, "  {site:?} at {:?}: {style:?}", self.layout.host(*site))?;
        }
        let mut steps = (1..).zip(steps);
        steps.try_for_each(|(number, step)| writeln!(f, "  {number}. {step}"))
    }
}
