//! What the operator wants: YAML and environment, read once, checked as a whole, all problems told at once.
//!
//! Read in this order: [`defaults`] (every key and why), [`types`] (what comes out), then how it gets there: `tree` (YAML
//! with places), `env` (overrides), `read` (the walk that collects problems), `scalar` and `quantity` (what values
//! mean), `names` (what this machine is called), `files` and `text` (what they name), `check` and `coverage` (how they fit each other), `build` (all of it),
//! [`problems`], `show` (the way back). [`dfdaemon`] makes a configuration of what Dragonfly v1 had; `dfget` reads v1's own.
//!
//! Not here: starting anything. Sockets are opened for a moment at most, to see whether they could be.

mod build;
mod check;
mod coverage;
pub mod defaults;
pub mod dfdaemon;
pub mod dfget;
mod env;
mod files;
pub mod host;
pub mod log_filter;
mod names;
pub mod problems;
pub mod quantity;
mod read;
mod repositories;
pub mod scalar;
mod show;
mod sources;
mod text;
mod tree;
pub mod types;

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

use darter_discovery::Source;
use darter_swarm::identity::{ClusterKeys, KeyError};
use darter_tracker::PieceSizeRule;

pub use darter_common::host::{HostPattern, HostPort};
pub use files::authorities;
pub use names::Names;
pub use problems::{Place, Problem, Problems};
pub use repositories::{KEEP_MAX, Repositories, RepositoryPolicy};
pub use types::{
    Admin, Cache, Endpoints, Gossip, Hijack, Identity, Limits, MirrorListener, Node, Peer, Proxy,
    Redacted, Registry, RegistryMirror, Rule, Transport, Verify, WhenRegistryDown,
};

use check::{Listeners, Protocol};

/// How long clients that are being served may take when the agent is told to stop: the least that `drain` can say, and what is left
/// of it when the agent takes its leave of the others.
pub const DRAIN: Duration = Duration::from_secs(4);

/// Bound on the configuration file: a hundred times what the longest list of registries needs.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// Everything that can be configured. Whatever is in here has been checked.
#[derive(Clone, Debug)]
pub struct Config {
    /// Who this agent is.
    pub node: Node,
    /// Where the secrets were read; `None`: a proxy only.
    pub secret_file: Option<PathBuf>,
    /// The cluster's secrets, the sending one first; empty exactly if there is no file of them.
    pub secrets: Vec<Redacted<Vec<u8>>>,
    /// The port for container runtimes.
    pub proxy: Proxy,
    /// Pieces and tracker calls.
    pub peer: Peer,
    /// Membership and events.
    pub gossip: Gossip,
    /// Health, metrics, status.
    pub admin: Admin,
    /// Where the first members are found.
    pub discovery: Vec<Source>,
    /// What is kept on disk.
    pub cache: Cache,
    /// Rates.
    pub limits: Limits,
    /// Whom origin-form requests are for.
    pub registry_mirror: RegistryMirror,
    /// What programs are pointed at by a variable of theirs.
    pub endpoints: Endpoints,
    /// What to do with which URL, the first match first.
    pub rules: Vec<Rule>,
    /// Whose TLS is terminated.
    pub hijack: Hijack,
    /// How single registries are spoken to.
    pub registries: BTreeMap<HostPort, Registry>,
    /// Which images need no registry, and which are kept.
    pub repositories: Repositories,
    /// Who is served while a registry is down.
    pub when_registry_down: WhenRegistryDown,
    /// How long a registry's answer for a tag may be used again; zero: every tag is asked for.
    pub tag_ttl: Duration,
    /// How blobs are cut.
    pub piece_size: PieceSizeRule,
    /// When bytes may leave for a client.
    pub verify: Verify,
    /// How long clients may take when the agent is told to stop.
    pub drain: Duration,
    /// How much is logged, as [`crate::log_filter`] reads it.
    pub log: Option<String>,
    /// Where to; `None` is stderr.
    pub log_file: Option<PathBuf>,
    /// Where traces go; `None` is nowhere.
    pub traces: Option<http::Uri>,
    /// What is allowed but probably not meant, to be logged once.
    pub warnings: Vec<String>,
    /// Where it all was written.
    origin: Origin,
}

/// Where a configuration was written, for problems that show only when it is put to use.
#[derive(Clone, Debug, Default)]
struct Origin {
    file: String,
    root: tree::Node,
}

/// What a check without the machine itself has to say of a configuration that it has no objection to. No [`Config`]: nobody
/// has seen what it names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Offline {
    /// As [`Config::warnings`].
    pub warnings: Vec<String>,
    /// Files and addresses that were not looked at.
    pub unseen: Vec<String>,
}

impl Config {
    /// Reads a file, lays the environment over it, and checks all of it, together with the files that it names.
    ///
    /// # Errors
    /// Everything that is wrong, with line and column or the name of the variable. The operator must mend it; trying
    /// again does not help.
    pub fn load(
        path: &Path,
        env: impl Iterator<Item = (String, String)>,
    ) -> Result<Self, Problems> {
        Self::parse(&path.display().to_string(), &text_of(path)?, env)
    }

    /// The same for a text that is called `file` in messages.
    ///
    /// # Errors
    /// As [`Self::load`].
    pub fn parse(
        file: &str,
        text: &str,
        env: impl Iterator<Item = (String, String)>,
    ) -> Result<Self, Problems> {
        read(file, text, env, false).map(|(config, _)| config)
    }

    /// Checks a file on another machine than the one that it is for: whatever can be told without that machine's files and
    /// addresses.
    ///
    /// # Errors
    /// As [`Self::load`].
    pub fn check_offline(
        path: &Path,
        env: impl Iterator<Item = (String, String)>,
    ) -> Result<Offline, Problems> {
        let (config, unseen) = read(&path.display().to_string(), &text_of(path)?, env, true)?;
        Ok(Offline {
            warnings: config.warnings,
            unseen,
        })
    }

    /// The cluster's key ring; `None` without secrets, and then there are no peers.
    ///
    /// # Errors
    /// If a secret cannot be used, which has been checked.
    pub fn cluster_keys(&self) -> Result<Option<ClusterKeys>, KeyError> {
        if self.secrets.is_empty() {
            return Ok(None);
        }
        let secrets: Vec<_> = self
            .secrets
            .iter()
            .map(|secret| secret.expose().as_slice())
            .collect();
        ClusterKeys::new(&self.node.cluster, &secrets).map(Some)
    }

    /// Whether a key was given, in the file or by the environment, rather than left to its default.
    #[must_use]
    pub fn is_given(&self, key: &str) -> bool {
        self.origin.root.at(key).is_some()
    }

    /// Where a key was given.
    fn place(&self, key: &str) -> Place {
        self.origin
            .root
            .at(key)
            .map(|node| node.place.clone())
            .unwrap_or_default()
    }

    /// A problem of a key that shows only in use, at the place where the key was given.
    #[must_use]
    pub fn problem(&self, key: &str, message: impl Into<String>) -> Problem {
        Problem::new(self.place(key), key, message)
    }

    /// Problems of this configuration's file.
    #[must_use]
    pub fn problems(&self, problems: Vec<Problem>) -> Problems {
        Problems::new(self.origin.file.as_str(), problems)
    }

    /// Where clients are served.
    #[must_use]
    pub fn client_listeners(&self) -> Vec<SocketAddr> {
        let mirrors = self
            .registry_mirror
            .listeners
            .iter()
            .map(|mirror| mirror.listen);
        std::iter::once(self.proxy.listen)
            .chain(mirrors)
            .chain(self.endpoints.listen)
            .collect()
    }

    /// Whether all sockets of this configuration could be opened now: all are opened, side by side, and closed again. Those
    /// for clients that are open already are `passed`.
    ///
    /// For the start of an agent, so that every address that is taken is told at once; not for checking a file, as an
    /// agent that runs with it takes them all.
    ///
    /// # Errors
    /// One problem for every key whose address is taken or may not be opened.
    pub fn try_listeners(&self, passed: &[SocketAddr]) -> Result<(), Problems> {
        let peers = !self.secrets.is_empty();
        let listeners = Listeners {
            proxy: Some(self.proxy.listen),
            peer: peers.then_some(self.peer.listen),
            gossip: peers.then_some(self.gossip.listen),
            admin: Some(self.admin.listen),
            mirrors: self
                .registry_mirror
                .listeners
                .iter()
                .map(|mirror| mirror.listen)
                .collect(),
            endpoints: self.endpoints.listen,
        };
        let (mut tcp, mut udp, mut problems) = (Vec::new(), Vec::new(), Vec::new());
        let quic_only = self.peer.transport == Transport::Quic;
        for (key, protocol, listen) in listeners.opened() {
            let is_open = protocol == Protocol::Tcp && passed.contains(&listen);
            if is_open || quic_only && (key, protocol) == ("peer.listen", Protocol::Tcp) {
                continue;
            }
            let opened = match protocol {
                Protocol::Tcp => TcpListener::bind(listen).map(|listener| tcp.push(listener)),
                Protocol::Udp => UdpSocket::bind(listen).map(|socket| udp.push(socket)),
            };
            if let Err(error) = opened {
                problems.push(self.problem(key, format!("{listen} cannot be opened: {error}")));
            }
        }
        if problems.is_empty() {
            Ok(())
        } else {
            Err(self.problems(problems))
        }
    }
}

/// The text of a file that holds a configuration, ours or somebody else's.
fn text_of(path: &Path) -> Result<String, Problems> {
    files::text(path, FILE_BYTES_MAX).map_err(|message| {
        Problems::new(
            path.display().to_string(),
            vec![Problem::new(Place::Whole, "", message)],
        )
    })
}

/// Reads a configuration; `offline` on another machine than its own, and then what it says of files is made up. Gives what was
/// not looked at as well.
fn read(
    file: &str,
    text: &str,
    env: impl Iterator<Item = (String, String)>,
    offline: bool,
) -> Result<(Config, Vec<String>), Problems> {
    let mut problems = Vec::new();
    let mut root = tree::parse(text).map_err(|problem| Problems::new(file, vec![problem]))?;
    let is_empty = matches!(root.value, tree::Value::Null);
    env::overlay(&mut root, env, &mut problems);
    let mut reader = read::Reader::new(&root);
    (reader.problems, reader.offline) = (problems, offline);
    let Some(mut config) = build::config(&mut reader) else {
        return Err(Problems::new(file, reader.problems));
    };
    let unseen = reader.unseen;
    if is_empty {
        config.warnings.push(
            "the file is empty: whatever the environment does not say has its default".to_owned(),
        );
    }
    config.origin = Origin {
        file: file.to_owned(),
        root,
    };
    Ok((config, unseen))
}

#[cfg(test)]
mod tests;
