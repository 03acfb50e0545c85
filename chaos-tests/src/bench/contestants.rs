//! Who runs: the agents, clients without any, and two BitTorrent programs. Each is a team of daemons that are up before the
//! start, and a client per node that begins when it is told.

mod swarm;

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context as _, Result};
use clap::ValueEnum;
use rustix::process::Pid;
use serde_json::Value;

use super::course::Course;
use super::join::Api;
use crate::lab::agent::Agent;
use crate::lab::client::Order;
use crate::lab::cluster::Cluster;
use crate::lab::command::{Run, installed};
use crate::lab::world::World;
use swarm::Swarm;

/// Who runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Contestant {
    /// An agent on each node.
    Darter,
    /// Nothing: clients ask the registry.
    Direct,
    /// aria2 on each node, with the registry as web seed.
    Aria2,
    /// rqbit on each node and, since it knows no web seeds, on the registry's host.
    Rqbit,
}

impl Contestant {
    /// Where its program is, if it has one; or how to get it.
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
                "rqbit is not installed: cargo install rqbit --version 9.1.0 --locked --no-default-features \
                 --features rust-tls --root {}",
                tools.parent().unwrap_or(tools).display()
            )),
        }
    }
}

/// A contestant's daemons, up and running: agents, those of a BitTorrent program, or none.
#[derive(Debug)]
pub(crate) struct Team {
    /// Of nobody where it is not agents.
    pub(crate) cluster: Cluster,
    pub(crate) swarm: Option<Swarm>,
}

impl Team {
    /// Starts what has to be there before the start. Links have no limit yet.
    pub(crate) async fn ready(
        contestant: Contestant,
        program: &Path,
        world: &World,
        course: &Course,
    ) -> Result<Self> {
        let (mut cluster, mut swarm) = (Cluster { agents: Vec::new() }, None);
        match contestant {
            Contestant::Darter => {
                cluster = Cluster::on(world, &course.hosts, course.registry.route(), &Value::Null)
                    .await?;
            }
            Contestant::Direct => {}
            Contestant::Aria2 => {
                swarm = Some(Swarm::start(Api::Aria2, program, world, course).await?)
            }
            Contestant::Rqbit => {
                swarm = Some(Swarm::start(Api::Rqbit, program, world, course).await?)
            }
        }
        Ok(Self { cluster, swarm })
    }

    /// A client of a node that begins at a given moment, or at once. BitTorrent programs get all layers in any case.
    pub(crate) fn client(
        &self,
        course: &Course,
        node: usize,
        at: Option<SystemTime>,
        last_layer_only: bool,
    ) -> Result<Run> {
        let host = course.hosts.get(node).context("no such node")?;
        if let Some(swarm) = &self.swarm {
            return swarm.client(host, at);
        }
        let direct = self.cluster.agents.is_empty();
        let order = Order::new(&course.registry.name, &course.image.manifest);
        Order {
            direct,
            at,
            last_layer_only,
            ..order
        }
        .client(host)
    }

    /// Processes of the nodes' daemons.
    pub(crate) fn pids(&self) -> Result<Vec<Pid>> {
        let agents = self.cluster.agents.iter().map(Agent::pid);
        agents
            .chain(self.swarm.iter().flat_map(Swarm::pids).map(Ok))
            .collect()
    }
}
