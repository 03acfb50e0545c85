//! The state of all sources, and the changes that happen to it.
//!
//! Images, models, packages and files have one shape here: a project has readers and releases, and
//! tags that name releases. `sources` turns that into each kind's protocol. A world is a cheap
//! value, so the oracle can keep every state and play a conversation in any of them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::content::{Content, Release};
use crate::layout::{Layout, Site};
use crate::users::User;

/// The projects of each site. Their first readers are Alice with the node identity, Bob alone, and
/// everyone.
pub(crate) const PROJECT_NAMES: [&str; 3] = ["alice/app", "bob/app", PUBLIC_NAME];
pub(crate) const PUBLIC_NAME: &str = "team/app";

/// The pause that a source asks for.
pub(crate) const RETRY_AFTER: Duration = Duration::from_secs(15);
pub(crate) const SHORT_RETRY_AFTER: Duration = Duration::from_secs(1);

/// A tag, a branch, a package's version or a file's name.
pub(crate) type Tag = &'static str;

pub(crate) const TAGS: [Tag; 2] = ["main", "next"];

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ProjectId {
    pub(crate) site: Site,
    pub(crate) name: &'static str,
}

impl ProjectId {
    pub(crate) fn find(site: Site, name: &str) -> Option<Self> {
        let name = PROJECT_NAMES.into_iter().find(|known| *known == name)?;
        Some(Self { site, name })
    }

    pub(crate) fn owner(self) -> User {
        match self.name {
            "bob/app" => User::Bob,
            _ => User::Alice,
        }
    }
}

impl fmt::Debug for ProjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}/{}", self.site, self.name)
    }
}

#[derive(Clone, Default)]
pub(crate) struct Project {
    pub(crate) is_public: bool,
    readers: BTreeSet<User>,
    pub(crate) tags: BTreeMap<Tag, Arc<Release>>,
    /// Every release that was ever pushed, oldest first. Deleting a tag removes no content.
    pub(crate) releases: Vec<Arc<Release>>,
    /// The manifests that a scanner has blocked, with the status for their GET.
    pub(crate) blocked: BTreeMap<u32, u16>,
}

impl Project {
    pub(crate) fn contents(&self) -> impl Iterator<Item = &Content> {
        self.releases.iter().flat_map(|release| release.contents())
    }

    pub(crate) fn holds(&self, id: u32) -> bool {
        self.contents().any(|content| content.id == id)
    }

    pub(crate) fn is_honest(&self) -> bool {
        self.releases.iter().all(|release| release.is_honest())
    }
}

/// The requests that a trouble hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TroubleScope {
    Site(Site),
    Project(ProjectId),
    /// A repository's blobs, but not its manifests.
    Blobs(ProjectId),
    /// The GETs of a registry's manifests, but not their HEADs.
    Pulls(Site),
    User(Site, User),
    /// Only the site's token service.
    Tokens(Site),
    /// One user's requests to that service.
    SignIns(Site, User),
    /// The cache, but not the registry behind it.
    CacheAlone,
    /// The agents' requests to a site, but not those of the runtimes.
    Agents(Site),
}

/// The way in which a troubled source fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trouble {
    Status(u16),
    /// This status, with [`RETRY_AFTER`].
    Pause(u16),
    /// This status, with [`SHORT_RETRY_AFTER`].
    ShortPause(u16),
    /// A gateway sends a page with this status, whatever the path.
    Gateway(u16),
    /// It closes the connection without a response.
    Disconnect,
    Hang,
}

impl Trouble {
    fn is_limit(self) -> bool {
        matches!(self, Self::Status(429) | Self::Pause(429))
    }
}

#[derive(Clone, Debug)]
pub(crate) enum Change {
    /// Pushes a release, or moves the tag back to an earlier one.
    Push(ProjectId, Tag, Arc<Release>),
    DeleteTag(ProjectId, Tag),
    Grant(ProjectId, User),
    Revoke(ProjectId, User),
    /// The site rejects all credentials of this user.
    Disable(Site, User),
    /// Enables all accounts.
    Enable,
    MakePublic(ProjectId),
    MakePrivate(ProjectId),
    /// The registry refuses the GET of this image's manifests with this status.
    Block(ProjectId, Arc<Release>, u16),
    /// Lifts all blocks of the project.
    Unblock(ProjectId),
    Begin(TroubleScope, Trouble),
    /// Ends all trouble.
    Recover,
    /// Changes the password of [`User::Robot`] at the cache.
    RotateLogin,
}

#[derive(Clone)]
pub(crate) struct TwinWorld {
    pub(crate) layout: Arc<Layout>,
    projects: BTreeMap<ProjectId, Arc<Project>>,
    troubles: Vec<(TroubleScope, Trouble)>,
    disabled: BTreeSet<(Site, User)>,
    /// The serial number of the password that the cache accepts for [`User::Robot`].
    pub(crate) login_serial: usize,
}

impl TwinWorld {
    /// Returns a world without releases.
    pub(crate) fn new(layout: Arc<Layout>) -> Self {
        let ids = Site::ALL
            .into_iter()
            .flat_map(|site| PROJECT_NAMES.map(|name| ProjectId { site, name }));
        let project = |id: ProjectId| Project {
            is_public: id.name == PUBLIC_NAME,
            readers: match id.owner() {
                User::Bob => [User::Bob].into(),
                owner => [owner, User::Kubelet].into(),
            },
            ..Project::default()
        };
        Self {
            layout,
            projects: ids.map(|id| (id, Arc::new(project(id)))).collect(),
            troubles: Vec::new(),
            disabled: BTreeSet::new(),
            login_serial: 0,
        }
    }

    pub(crate) fn apply(&mut self, change: &Change) {
        match *change {
            Change::Push(id, tag, ref release) => {
                let project = self.project_mut(id);
                project.tags.insert(tag, release.clone());
                project.releases.push(release.clone());
            }
            Change::DeleteTag(id, tag) => _ = self.project_mut(id).tags.remove(tag),
            Change::Grant(id, user) => _ = self.project_mut(id).readers.insert(user),
            Change::Revoke(id, user) => _ = self.project_mut(id).readers.remove(&user),
            Change::Disable(site, user) => _ = self.disabled.insert((site, user)),
            Change::Enable => self.disabled.clear(),
            Change::MakePublic(id) => self.project_mut(id).is_public = true,
            Change::MakePrivate(id) => self.project_mut(id).is_public = false,
            Change::Block(id, ref release, status) => {
                let manifests = release.manifests().map(|manifest| (manifest.id, status));
                self.project_mut(id).blocked.extend(manifests);
            }
            Change::Unblock(id) => self.project_mut(id).blocked.clear(),
            Change::Begin(scope, trouble) => self.troubles.push((scope, trouble)),
            Change::Recover => self.troubles.clear(),
            Change::RotateLogin => self.login_serial += 1,
        }
    }

    /// Returns this world without trouble, and with a project that anyone who signs in may read. A
    /// conversation in it shows what a name stands for, whatever the client's rights.
    pub(crate) fn opened(&self, id: ProjectId) -> Self {
        let mut opened = self.clone();
        opened.apply(&Change::Recover);
        opened.apply(&Change::Enable);
        opened.apply(&Change::Unblock(id));
        opened.apply(&Change::MakePublic(id));
        opened
    }

    pub(crate) fn project(&self, id: ProjectId) -> &Project {
        &self.projects[&id]
    }

    pub(crate) fn releases(&self) -> impl Iterator<Item = &Arc<Release>> {
        self.projects.values().flat_map(|it| &it.releases)
    }

    pub(crate) fn contents(&self) -> impl Iterator<Item = &Content> {
        self.releases().flat_map(|release| release.contents())
    }

    /// Returns whether the user may read the project.
    pub(crate) fn admits(&self, id: ProjectId, user: User) -> bool {
        let project = self.project(id);
        match user.account() {
            User::Robot => id.site == Site::Fronted,
            User::Anonymous => {
                project.is_public && !self.layout.style(id.site).sign_in.needs_login()
            }
            user if self.is_disabled(id.site, user) => self.admits(id, User::Anonymous),
            user => project.is_public || project.readers.contains(&user),
        }
    }

    pub(crate) fn is_disabled(&self, site: Site, user: User) -> bool {
        self.disabled.contains(&(site, user))
    }

    /// Returns whether the site or its token service fails for everybody, in a way that no client
    /// can cause.
    pub(crate) fn is_down(&self, site: Site) -> bool {
        let has_tokens = self.layout.style(site).sign_in.has_token_service();
        // No trouble is ever for this account alone.
        let tokens = self.token_trouble(site, User::Robot).filter(|_| has_tokens);
        let troubles = [self.trouble(site, None, User::Robot), tokens];
        troubles.into_iter().flatten().any(|it| !it.is_limit())
    }

    /// Returns whether a project is in a real outage: its site is down, or fails everybody who
    /// needs the project's storage.
    pub(crate) fn is_out(&self, project: ProjectId) -> bool {
        let storage = [self.project_trouble(project), self.blob_trouble(project)];
        self.is_down(project.site) || storage.into_iter().flatten().any(|it| !it.is_limit())
    }

    /// Returns whether a project fails for everybody, with a status that no limiter sends.
    pub(crate) fn has_dead_back_end(&self, project: ProjectId) -> bool {
        let troubles = [self.project_trouble(project), self.blob_trouble(project)];
        let trouble = troubles.into_iter().flatten().next();
        matches!(trouble, Some(Trouble::Status(500 | 502 | 504)))
    }

    /// Returns the trouble that a request to `site` meets.
    pub(crate) fn trouble(
        &self,
        site: Site,
        project: Option<ProjectId>,
        user: User,
    ) -> Option<Trouble> {
        self.latest_trouble(|scope| match scope {
            TroubleScope::Site(down) => self.layout.fail_together(down, site),
            TroubleScope::Project(down) => Some(down) == project,
            TroubleScope::User(down, limited) => {
                self.layout.fail_together(down, site) && limited == user.account()
            }
            TroubleScope::CacheAlone => self.layout.host(site) == Site::Cache,
            TroubleScope::Agents(_)
            | TroubleScope::Blobs(_)
            | TroubleScope::Pulls(_)
            | TroubleScope::Tokens(_)
            | TroubleScope::SignIns(..) => false,
        })
    }

    /// Returns the trouble that only an agent's request to `site` meets.
    pub(crate) fn agents_trouble(&self, site: Site) -> Option<Trouble> {
        self.latest_trouble(|scope| scope == TroubleScope::Agents(site))
    }

    /// Returns the trouble that an admitted request for a blob meets.
    pub(crate) fn blob_trouble(&self, project: ProjectId) -> Option<Trouble> {
        self.latest_trouble(|scope| scope == TroubleScope::Blobs(project))
    }

    /// Returns the trouble that an admitted GET of a manifest meets.
    pub(crate) fn pull_trouble(&self, site: Site) -> Option<Trouble> {
        self.latest_trouble(|scope| scope == TroubleScope::Pulls(site))
    }

    /// Returns the trouble that a request to the token service of `site` meets.
    pub(crate) fn token_trouble(&self, site: Site, user: User) -> Option<Trouble> {
        self.latest_trouble(|scope| match scope {
            TroubleScope::Tokens(down) => self.layout.fail_together(down, site),
            TroubleScope::SignIns(down, limited) => {
                self.layout.fail_together(down, site) && limited == user.account()
            }
            _ => false,
        })
    }

    fn project_trouble(&self, project: ProjectId) -> Option<Trouble> {
        self.latest_trouble(|scope| scope == TroubleScope::Project(project))
    }

    fn latest_trouble(&self, hits: impl Fn(TroubleScope) -> bool) -> Option<Trouble> {
        let latest = self.troubles.iter().rfind(|(scope, _)| hits(*scope));
        latest.map(|(_, trouble)| *trouble)
    }

    fn project_mut(&mut self, id: ProjectId) -> &mut Project {
        Arc::make_mut(self.projects.get_mut(&id).unwrap())
    }
}
