//! The contestants: agents, direct clients, other image distributors and BitTorrent programs. Each
//! consists of daemons that start before the run and one client per node that starts at a given
//! time.

mod containerd;
pub(super) mod dragonfly;
mod extractor;
mod kraken;
mod rival;
mod sandbox;
pub(super) mod spegel;
mod swarm;

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context as _, Result};
use futures_util::future::try_join_all;
use rustix::process::Pid;
use serde_json::{Value, json};

use super::args::{Contestant, RuntimeStore};
use super::course::RolloutCourse;
use super::join::Api;
use crate::lab::agent::LabAgent;
use crate::lab::client::{PullOrder, REPOSITORY};
use crate::lab::cluster::LabCluster;
use crate::lab::image::LabImage;
use crate::lab::ports::PROXY_PORT;
use crate::lab::world::World;
use chaos_support::command::{Invocation, installed, is_executable};
pub(super) use containerd::{ContainerdSettings, MULTIPART_RANGES, NodeContainerd, containerd_var};
pub(super) use extractor::NodeExtractor;
use rival::{RivalDaemons, RivalNeeds};
use swarm::TorrentSwarm;

impl Contestant {
    /// Returns the contestant with which the others are compared.
    pub(crate) fn first(unpacks: bool) -> Self {
        if unpacks { Self::Unpack } else { Self::Darter }
    }

    /// Returns the contestant's program or folder, or says what is missing. `path` is the one from
    /// the command line, which only the contestants with agents or a folder use.
    pub(crate) fn program(self, path: &Path, tools: &Path) -> Result<PathBuf, String> {
        let beside = tools.join("rqbit");
        let folder = |name: &str, needs: RivalNeeds| match needs.check(path) {
            Ok(()) => Ok(path.to_owned()),
            Err(problem) => Err(format!("{name}={}: {problem}", path.display())),
        };
        match self {
            Self::Darter | Self::Unpack if is_executable(path) => Ok(path.to_owned()),
            Self::Darter | Self::Unpack => Err(format!("{} is not an executable", path.display())),
            Self::Direct | Self::Multipart | Self::Tuned | Self::Peer => Ok(PathBuf::new()),
            Self::Dragonfly => folder("dragonfly", dragonfly::NEEDS),
            Self::Kraken => folder("kraken", kraken::NEEDS),
            Self::Spegel => folder("spegel", spegel::NEEDS),
            Self::Aria2 if installed("aria2c") => Ok("aria2c".into()),
            Self::Aria2 => Err("aria2 is not installed: apt-get install aria2".to_owned()),
            Self::Rqbit if beside.is_file() => Ok(beside),
            Self::Rqbit if installed("rqbit") => Ok("rqbit".into()),
            Self::Rqbit => Err(format!(
                "rqbit is not installed: put version 9.1 in {} or on the system's PATH",
                tools.display()
            )),
        }
    }

    /// Returns whether the command line must name the contestant's folder.
    pub(crate) fn has_folder(self) -> bool {
        matches!(self, Self::Dragonfly | Self::Kraken | Self::Spegel)
    }

    /// Returns whether the contestant downloads files instead of serving a registry's API.
    pub(crate) fn is_torrent(self) -> bool {
        matches!(self, Self::Aria2 | Self::Rqbit)
    }

    /// Returns whether the contestant runs a daemon on each node.
    pub(crate) fn has_daemons(self) -> bool {
        !matches!(
            self,
            Self::Direct | Self::Multipart | Self::Tuned | Self::Peer
        )
    }

    /// Returns whether those daemons are darter's agents.
    pub(crate) fn has_agents(self) -> bool {
        matches!(self, Self::Darter | Self::Unpack)
    }

    /// Returns whether the contestant is of no use for a model.
    pub(crate) fn is_for_images_only(self) -> bool {
        matches!(self, Self::Unpack | Self::Tuned | Self::Peer | Self::Spegel)
    }

    /// Returns the further sections of its agents' configuration.
    pub(crate) fn agent_sections(self) -> Value {
        match self {
            Self::Unpack => json!({"unpack": {}}),
            _ => json!({}),
        }
    }

    /// Returns the address at which a node's client requests the image.
    pub(super) fn server(self, registry: &str) -> String {
        let port = match self {
            Self::Darter | Self::Unpack => PROXY_PORT,
            Self::Dragonfly => dragonfly::PROXY_PORT,
            Self::Kraken => kraken::REGISTRY_PORT,
            Self::Spegel => spegel::REGISTRY_PORT,
            Self::Direct
            | Self::Multipart
            | Self::Tuned
            | Self::Peer
            | Self::Aria2
            | Self::Rqbit => {
                return registry.to_owned();
            }
        };
        format!("127.0.0.1:{port}")
    }
}

/// A contestant's running daemons, and the nodes' containerds if those are the clients.
#[derive(Debug)]
pub(crate) struct Team {
    contestant: Contestant,
    /// Empty for contestants without agents.
    pub(crate) cluster: LabCluster,
    swarm: Option<TorrentSwarm>,
    rival: RivalDaemons,
    containerds: Vec<NodeContainerd>,
    extractors: Vec<NodeExtractor>,
}

/// The process IDs of a team's daemons, without their children.
#[derive(Debug)]
pub(crate) struct TeamPids {
    pub(crate) nodes: Vec<Pid>,
    pub(crate) hub: Vec<Pid>,
    pub(crate) containerds: Vec<Pid>,
}

impl Team {
    /// Starts the daemons, and the program `containerd` on every node if one is given. The links
    /// are not limited yet.
    pub(crate) async fn ready(
        contestant: Contestant,
        program: &Path,
        containerd: Option<&Path>,
        world: &World,
        course: &RolloutCourse,
    ) -> Result<Self> {
        let mut team = Self {
            contestant,
            cluster: LabCluster { agents: Vec::new() },
            swarm: None,
            rival: RivalDaemons::default(),
            containerds: Vec::new(),
            extractors: Vec::new(),
        };
        let registry = &course.registry;
        let hosts = &course.hosts;
        if let Some(containerd) = containerd {
            let settings = ContainerdSettings {
                discards: course.store == Some(RuntimeStore::Discarded),
                ..ContainerdSettings::default()
            };
            let start = |host| NodeContainerd::start(world, host, containerd, settings);
            team.containerds = try_join_all(hosts.iter().map(start)).await?;
        }
        // Spegel writes this setting itself.
        if contestant != Contestant::Spegel {
            let mirror = contestant.server(&registry.name);
            let header =
                (contestant == Contestant::Dragonfly).then_some(dragonfly::REGISTRY_HEADER);
            for containerd in &team.containerds {
                containerd.route(registry.route(), &mirror, header)?;
            }
        }
        match contestant {
            Contestant::Darter | Contestant::Unpack => {
                let extra = contestant.agent_sections();
                team.cluster = LabCluster::install(world, hosts, registry.route(), &extra).await?;
                for (agent, containerd) in team.cluster.agents.iter().zip(&team.containerds) {
                    if let Some(store) = course.store {
                        agent.configure("cache", &containerd.cache_beside(store))?;
                    }
                    if contestant == Contestant::Unpack {
                        let extractor = NodeExtractor::start(world, agent, containerd).await?;
                        team.extractors.push(extractor);
                    }
                }
                if let Some(zones) = course.zones {
                    for (node, agent) in team.cluster.agents.iter().enumerate() {
                        agent.configure("node", &json!({"zone": format!("z{}", node % zones)}))?;
                    }
                }
                try_join_all(team.cluster.agents.iter_mut().map(LabAgent::resume)).await?;
                team.cluster.wait_for_members(hosts.len()).await?;
            }
            Contestant::Direct | Contestant::Multipart | Contestant::Tuned | Contestant::Peer => {}
            Contestant::Dragonfly => {
                team.rival =
                    dragonfly::start(program, world, &course.hub, hosts, &registry.name).await?;
            }
            Contestant::Kraken => team.rival = kraken::start(program, world, course).await?,
            Contestant::Spegel => {
                team.rival =
                    spegel::start(program, world, registry.route(), &team.containerds).await?;
            }
            Contestant::Aria2 => {
                team.swarm = Some(TorrentSwarm::start(Api::Aria2, program, world, course).await?);
            }
            Contestant::Rqbit => {
                team.swarm = Some(TorrentSwarm::start(Api::Rqbit, program, world, course).await?);
            }
        }
        Ok(team)
    }

    /// Builds a node's client, which starts at `at` or immediately. Only the simple client can
    /// leave out layers.
    pub(crate) fn client(
        &self,
        course: &RolloutCourse,
        node: usize,
        at: Option<SystemTime>,
        last_layer_only: bool,
    ) -> Result<Invocation> {
        let host = course.hosts.get(node).context("no such node")?;
        if let Some(swarm) = &self.swarm {
            return swarm.client(host, at);
        }
        if let Some(containerd) = self.containerds.get(node) {
            return containerd.client(&course.registry.image(REPOSITORY), at);
        }
        PullOrder {
            server: self.contestant.server(&course.registry.name),
            names_registry: self.contestant == Contestant::Darter,
            by_tag: true,
            at,
            last_layer_only,
            ..PullOrder::new(&course.registry.name, &course.image.manifest)
        }
        .client(host)
    }

    /// See [`NodeExtractor::finish`]. Does nothing without extractors.
    pub(crate) async fn finish_extraction(&self, node: usize, image: &LabImage) -> Result<()> {
        match self.extractors.get(node) {
            Some(extractor) => extractor.finish(&self.containerds[node], image).await,
            None => Ok(()),
        }
    }

    /// Returns whether any node's containerd has a blob.
    pub(crate) fn stores(&self, digest: &str) -> bool {
        self.containerds.iter().any(|it| it.has(digest))
    }

    /// Returns whether the clients report the blobs that they received.
    pub(crate) fn reports_blobs(&self) -> bool {
        self.swarm.is_none() && self.containerds.is_empty()
    }

    pub(crate) fn pids(&self) -> Result<TeamPids> {
        let agents = self.cluster.agents.iter().map(LabAgent::pid);
        let mut nodes = agents.collect::<Result<Vec<_>>>()?;
        nodes.extend(self.swarm.iter().flat_map(TorrentSwarm::pids));
        nodes.extend(self.rival.nodes.iter().map(|daemon| daemon.pid));
        Ok(TeamPids {
            nodes,
            hub: self.rival.hub.iter().map(|daemon| daemon.pid).collect(),
            containerds: self.containerds.iter().map(|it| it.daemon.pid).collect(),
        })
    }
}
