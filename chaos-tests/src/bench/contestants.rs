//! The contestants: agents, direct clients and two BitTorrent programs. Each consists of daemons
//! that start before the run and one client per node that starts at a given time.

mod swarm;

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context as _, Result};
use clap::ValueEnum;
use rustix::process::Pid;
use serde_json::Value;

use super::course::RolloutCourse;
use super::join::Api;
use crate::lab::agent::LabAgent;
use crate::lab::client::PullOrder;
use crate::lab::cluster::LabCluster;
use crate::lab::command::{Invocation, installed};
use crate::lab::world::World;
use swarm::TorrentSwarm;

/// A way to distribute the image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Contestant {
    /// An agent on each node.
    Darter,
    /// No daemons; clients pull from the registry.
    Direct,
    /// aria2 on each node, with the registry as web seed.
    Aria2,
    /// rqbit on each node, and on the registry's host because it lacks web seeds.
    Rqbit,
}

impl Contestant {
    /// Returns the path of the contestant's program, or instructions to install it.
    pub(crate) fn program(self, darter: &Path, tools: &Path) -> Result<PathBuf, String> {
        let beside = tools.join("rqbit");
        match self {
            Self::Darter if darter.is_file() => Ok(darter.to_owned()),
            Self::Darter => Err(format!("there is no {}", darter.display())),
            Self::Direct => Ok(PathBuf::new()),
            Self::Aria2 if installed("aria2c") => Ok("aria2c".into()),
            Self::Aria2 => Err("aria2 is not installed: apt-get install aria2".to_owned()),
            Self::Rqbit if beside.is_file() => Ok(beside),
            Self::Rqbit if installed("rqbit") => Ok("rqbit".into()),
            Self::Rqbit => Err(format!(
                "rqbit is not installed: cargo install rqbit --version 9.1.0 --locked \
                 --no-default-features --features rust-tls --root {}",
                tools.parent().unwrap_or(tools).display()
            )),
        }
    }
}

/// A contestant's running daemons: agents, BitTorrent daemons or none.
#[derive(Debug)]
pub(crate) struct Team {
    /// Empty for contestants other than darter.
    pub(crate) cluster: LabCluster,
    pub(crate) swarm: Option<TorrentSwarm>,
}

impl Team {
    /// Starts the daemons. The links are not limited yet.
    pub(crate) async fn ready(
        contestant: Contestant,
        program: &Path,
        world: &World,
        course: &RolloutCourse,
    ) -> Result<Self> {
        let (mut cluster, mut swarm) = (LabCluster { agents: Vec::new() }, None);
        match contestant {
            Contestant::Darter => {
                cluster =
                    LabCluster::on(world, &course.hosts, course.registry.route(), &Value::Null)
                        .await?;
            }
            Contestant::Direct => {}
            Contestant::Aria2 => {
                swarm = Some(TorrentSwarm::start(Api::Aria2, program, world, course).await?)
            }
            Contestant::Rqbit => {
                swarm = Some(TorrentSwarm::start(Api::Rqbit, program, world, course).await?)
            }
        }
        Ok(Self { cluster, swarm })
    }

    /// Builds a node's client, which starts at `at` or immediately. BitTorrent programs always
    /// download all layers.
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
        let direct = self.cluster.agents.is_empty();
        let order = PullOrder::new(&course.registry.name, &course.image.manifest);
        PullOrder {
            direct,
            at,
            last_layer_only,
            ..order
        }
        .client(host)
    }

    /// Returns the process IDs of the nodes' daemons.
    pub(crate) fn pids(&self) -> Result<Vec<Pid>> {
        let agents = self.cluster.agents.iter().map(LabAgent::pid);
        agents
            .chain(self.swarm.iter().flat_map(TorrentSwarm::pids).map(Ok))
            .collect()
    }
}
