//! The reasons why a node's pulls bypass its agent. The agent cannot see the runtime's files, so
//! `darter node configure` saves the reasons in the cache directory, where the agent's health
//! checks read them.
//!
//! A registry is *connected* if the runtime pulls its images through the agent. *The test* is the
//! connection test in `crate::connection`. It makes the runtime request an image, and checks that
//! the request arrives at the agent.

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fmt, fs, io};

use anyhow::Context as _;
use darter_common::readable::abbreviated_list;
use darter_common::runtime::Runtime;
use darter_config::HostPort;
use darter_metrics::RuntimeRequest;
use darter_tools::atomic_file;
use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};

/// The file in the cache directory. It holds a JSON list, which is empty if all is well.
pub(crate) const PROBLEMS_FILE: &str = "node-problems.json";

/// The size limit for `PROBLEMS_FILE`. A longer file is ignored.
const FILE_BYTES_MAX: u64 = 64 * 1024;

/// The registry name with which the test stands in for all registries that the agent's
/// configuration does not name. No host has this name (RFC 6761, section 6.4).
pub(crate) const UNNAMED_TEST_REGISTRY: &str = "unnamed.darter.invalid";

/// A reason why pulls bypass the agent. It contains no secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    pub(crate) cause: String,
    /// An instruction. It may end in lines for the operator to copy into a configuration.
    #[serde(rename = "cure")]
    pub(crate) remedy: String,
    /// The circumstances in which the agent reports the problem.
    #[serde(default, skip_serializing_if = "Condition::is_always")]
    pub condition: Condition,
}

/// The circumstances in which a saved problem applies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    /// The problem applies until the node is configured again.
    #[default]
    Always,
    /// The problem applies to each registry until there is evidence that it is connected.
    NotConnected {
        /// The runtime that was configured.
        runtime: Runtime,
        /// The registries, as image names spell them, such as `docker.io`.
        registries: Vec<String>,
        /// What shows that a registry is connected.
        #[serde(default)]
        #[serde(rename = "proof")]
        evidence: ConnectionEvidence,
    },
    /// The problem applies while the agent has no outbound HTTP proxy and a registry does not
    /// respond to the agent.
    AgentLacksProxy,
}

/// The evidence that a registry is connected. Passing the test always suffices.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ConnectionEvidence {
    /// Any request for that registry that the runtime sends to the agent.
    #[default]
    Request,
    /// A request after containerd's next start. containerd's CRI plugin reads its settings only at
    /// the start. An earlier request may come from `ctr` or nerdctl, which the agent cannot tell
    /// from that plugin.
    RequestAfterRestart {
        /// containerd's socket, which each start creates anew. If the agent cannot see it, any
        /// request counts.
        socket: PathBuf,
        /// The socket's modification time when the test failed. Another time shows that containerd
        /// has restarted since.
        created_at: SystemTime,
    },
    /// Only passing the test counts. The runtime tries another host first, and the agent only after
    /// that. So a request may reach the agent only because it has failed at that host.
    Test,
}

/// A problem that the runtime's settings suggest. It is reported only for the registries that do
/// not pass the test.
#[derive(Clone, Debug)]
pub(crate) struct LikelyCause {
    /// The affected registries as image names spell them, or `None` for all.
    registries: Option<Vec<String>>,
    pub(crate) problem: Problem,
}

/// The contents of `PROBLEMS_FILE`.
#[derive(Clone, Debug)]
pub struct SavedProblems {
    /// The problems, most important first.
    pub problems: Vec<Problem>,
    /// When the file was written.
    pub saved_at: SystemTime,
}

impl Condition {
    fn is_always(&self) -> bool {
        *self == Self::Always
    }
}

impl ConnectionEvidence {
    /// Returns `RequestAfterRestart` for the containerd that now listens at `socket`. Returns
    /// `Request` if the socket cannot be seen.
    pub(crate) fn after_restart(socket: PathBuf) -> Self {
        match modified_at(&socket) {
            Some(created_at) => Self::RequestAfterRestart { socket, created_at },
            None => Self::Request,
        }
    }

    /// Returns whether `request` shows that its registry is connected.
    fn accepts(&self, request: &RuntimeRequest) -> bool {
        match self {
            Self::Request => true,
            Self::RequestAfterRestart { socket, created_at } => {
                modified_at(socket).is_none_or(|started_at| {
                    started_at != *created_at && request.has_arrived_since(started_at)
                })
            }
            Self::Test => false,
        }
    }
}

fn modified_at(path: &Path) -> Option<SystemTime> {
    fs::metadata(path).ok()?.modified().ok()
}

impl LikelyCause {
    pub(crate) fn for_all_registries(problem: Problem) -> Self {
        Self {
            registries: None,
            problem,
        }
    }

    pub(crate) fn for_registries(hosts: &[HostPort], problem: Problem) -> Self {
        Self {
            registries: Some(hosts.iter().map(HostPort::image_name_host).collect()),
            problem,
        }
    }

    /// Returns whether this may be why `registry` is not connected.
    pub(crate) fn explains(&self, registry: &str) -> bool {
        let registries = self.registries.as_ref();
        registries.is_none_or(|registries| registries.iter().any(|name| name == registry))
    }
}

impl SavedProblems {
    /// Removes from the problems each registry that has turned out to be connected, and returns
    /// whether it has removed any. A registry is connected if the runtime has sent a request for it
    /// since the file was written, and the problem's `ConnectionEvidence` accepts that request.
    /// `requests` has the latest request that the agent has got from each runtime for each
    /// registry. `trusted_registries` are those that the agent's configuration names.
    pub fn drop_connected_registries(
        &mut self,
        requests: &[RuntimeRequest],
        trusted_registries: &[HostPort],
    ) -> bool {
        let saved_at = self.saved_at;
        let is_unnamed = |name: &str| {
            trusted_registries
                .iter()
                .all(|host| host.image_name_host() != name)
        };
        self.drop_registries(|runtime, registry, evidence| {
            requests.iter().any(|request| {
                let is_for_registry = request.registry == registry
                    || registry == UNNAMED_TEST_REGISTRY && is_unnamed(&request.registry);
                is_for_registry
                    && request.runtime == runtime
                    && request.has_arrived_since(saved_at)
                    && evidence.accepts(request)
            })
        })
    }

    /// Removes the matching registries from each `NotConnected` problem, and drops a problem that
    /// is left without registries. Returns whether any registry has matched.
    pub(crate) fn drop_registries(
        &mut self,
        is_match: impl Fn(Runtime, &str, &ConnectionEvidence) -> bool,
    ) -> bool {
        let mut has_matched = false;
        self.problems.retain_mut(|problem| {
            let Condition::NotConnected {
                runtime,
                registries,
                evidence,
            } = &mut problem.condition
            else {
                return true;
            };
            let count_before = registries.len();
            registries.retain(|registry| !is_match(*runtime, registry, evidence));
            has_matched |= registries.len() < count_before;
            !registries.is_empty()
        });
        has_matched
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Condition::NotConnected {
            runtime,
            registries,
            ..
        } = &self.condition
        {
            let names = abbreviated_list(registries.iter().map(|name| registry_label(name)));
            write!(f, "{runtime} is not connected yet for {names}: ")?;
        }
        write!(f, "{}. To fix it, {}", self.cause, self.remedy)
    }
}

impl std::error::Error for Problem {}

impl Problem {
    pub(crate) fn new(cause: String, remedy: String) -> Self {
        Self {
            cause,
            remedy,
            condition: Condition::Always,
        }
    }

    /// Converts an error into a problem. `registries` is a phrase for the message, which names the
    /// registries whose pulls bypass the agent because of the error.
    pub(crate) fn from_error(error: &anyhow::Error, registries: &str) -> Self {
        let bypass = format!("images of {registries} bypass this node's agent");
        if let Some(problem) = error.downcast_ref::<Self>() {
            return Self {
                cause: format!("{bypass}: {}", problem.cause),
                ..problem.clone()
            };
        }
        // A parser's error quotes the file, which may hold a password. So only an I/O error is
        // shown with its causes.
        let reason = match error.downcast_ref::<io::Error>() {
            Some(_) => format!("{error:#}"),
            None => error.to_string(),
        };
        Self::new(
            format!("{bypass}, because the runtime could not be configured"),
            format!("correct this: {reason}"),
        )
    }

    /// Appends a step to the remedy. Callers append the instruction to configure the node again,
    /// because configuring it clears a saved problem.
    pub(crate) fn with_remedy_step(mut self, step: &str) -> Self {
        // This problem needs no such step, because it stops applying once the agent has an outbound
        // HTTP proxy.
        if self.condition == Condition::AgentLacksProxy {
            return self;
        }
        let separator = if self.remedy.contains('\n') {
            "\n"
        } else {
            ", "
        };
        self.remedy = format!("{}{separator}then {step}", self.remedy.trim_end());
        self
    }
}

/// Returns [`UNNAMED_TEST_REGISTRY`] as a host.
pub(crate) fn unnamed_test_host() -> HostPort {
    HostPort {
        host: UNNAMED_TEST_REGISTRY.to_owned(),
        port: None,
    }
}

/// Returns the name by which messages call a registry.
#[must_use]
pub fn registry_label(registry: &str) -> &str {
    match registry {
        UNNAMED_TEST_REGISTRY => "the registries that the configuration does not name",
        named => named,
    }
}

/// Reads the saved problems in `cache_dir`. Returns `None` if the file is missing or invalid.
/// Blocking.
#[must_use]
pub fn load(cache_dir: &Path) -> Option<SavedProblems> {
    let path = cache_dir.join(PROBLEMS_FILE);
    // `darter node configure` reads this file as root. The directory belongs to the agent's user,
    // who could put a link or a pipe in the file's place.
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = fs::File::from(rustix::fs::open(path, flags, Mode::empty()).ok()?);
    let metadata = file.metadata().ok().filter(fs::Metadata::is_file)?;
    let mut bytes = Vec::new();
    file.take(FILE_BYTES_MAX).read_to_end(&mut bytes).ok()?;
    Some(SavedProblems {
        problems: serde_json::from_slice(&bytes).ok()?,
        saved_at: metadata.modified().ok()?,
    })
}

/// Replaces the saved problems in `cache_dir`, if that directory exists. Blocking.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn save(cache_dir: &Path, problems: &[Problem]) -> anyhow::Result<()> {
    if !cache_dir.is_dir() {
        return Ok(());
    }
    let path = cache_dir.join(PROBLEMS_FILE);
    let text = serde_json::to_string(problems)?;
    let overwrite = true;
    atomic_file::write(&path, &text, atomic_file::PUBLIC_MODE, overwrite)
        .with_context(|| path.display().to_string())
}

/// Removes the saved problems from `cache_dir`.
///
/// # Errors
/// Fails if the file exists and cannot be removed.
pub fn remove_saved_problems(cache_dir: &Path) -> io::Result<()> {
    match fs::remove_file(cache_dir.join(PROBLEMS_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
