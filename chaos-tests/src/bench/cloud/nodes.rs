//! The nodes of one turn: their daemons and their clients.

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use futures_util::future::try_join_all;
use rustix::process::Pid;
use serde_json::json;

use super::content::{CloudContent, ModelFile};
use super::schedule::Turn;
use super::settings::{CloudCase, CloudSettings};
use super::source::{CloudSource, MODEL_PATH, start_peer};
use crate::bench::args::{Contestant, RuntimeStore};
use crate::bench::contestants::{
    ContainerdSettings, MULTIPART_RANGES, NodeContainerd, NodeExtractor, spegel,
};
use crate::bench::fast::nginx::Nginx;
use crate::bench::figures::extend;
use crate::lab::agent::LabAgent;
use crate::lab::cluster::LabCluster;
use crate::lab::netns::Host;
use crate::lab::ports::PROXY;
use crate::lab::world::World;
use chaos_support::command::Invocation;
use chaos_support::daemon::Daemon;

/// The size of the herd and of every cluster. A lone puller has idle members, as in a real cluster.
const NODES: usize = 4;

/// Nodes that are ready to pull.
#[derive(Debug)]
pub(super) struct CloudNodes<'a> {
    turn: &'a Turn<'a>,
    source: &'a CloudSource,
    content: &'a CloudContent,
    hosts: Vec<Host>,
    /// Empty if the nodes pull the model.
    containerds: Vec<NodeContainerd>,
    agents: Vec<LabAgent>,
    extractors: Vec<NodeExtractor>,
    spegels: Vec<Daemon>,
    /// The server on the holder, for the contestant `peer`.
    _peer: Option<Nginx>,
    /// The directory in which curl stores the model.
    downloads: PathBuf,
}

/// Returns the indices of the nodes that pull in a case.
pub(super) fn pullers(case: CloudCase) -> Range<usize> {
    match case {
        CloudCase::Cold => 0..1,
        CloudCase::Holder => 1..2,
        CloudCase::Herd => 0..NODES,
    }
}

impl<'a> CloudNodes<'a> {
    /// Creates the hosts and starts their daemons.
    pub(super) async fn start(
        world: &mut World,
        settings: &CloudSettings,
        turn: &'a Turn<'a>,
        source: &'a CloudSource,
        content: &'a CloudContent,
    ) -> Result<Self> {
        let contestant = turn.entrant.contestant;
        let is_alone = !contestant.has_daemons() && turn.cases == [CloudCase::Cold];
        let mut nodes = Self {
            turn,
            source,
            content,
            hosts: world.hosts(if is_alone { 1 } else { NODES }).await?,
            containerds: Vec::new(),
            agents: Vec::new(),
            extractors: Vec::new(),
            spegels: Vec::new(),
            _peer: None,
            downloads: world.directory("downloads")?,
        };
        if turn.content.is_image() {
            let program = settings.containerd()?;
            let tuning = ContainerdSettings {
                multipart: contestant == Contestant::Multipart,
                tuned: contestant == Contestant::Tuned,
                ca: Some(&source.ca),
                ..ContainerdSettings::default()
            };
            let start = |host| NodeContainerd::start(world, host, program, tuning);
            nodes.containerds = try_join_all(nodes.hosts.iter().map(start)).await?;
        }
        if contestant.has_agents() {
            nodes.start_agents(world).await?;
        }
        if contestant == Contestant::Peer {
            let peer = start_peer(world, &nodes.hosts[0], content.image(turn.content)?).await?;
            for containerd in &nodes.containerds {
                containerd.route(source.route(), &peer.plain, None)?;
            }
            nodes._peer = Some(peer);
        }
        if contestant == Contestant::Spegel {
            let folder = &turn.entrant.program;
            let daemons = spegel::start(folder, world, source.route(), &nodes.containerds).await?;
            nodes.spegels = daemons.nodes;
        }
        Ok(nodes)
    }

    async fn start_agents(&mut self, world: &World) -> Result<()> {
        let contestant = self.turn.entrant.contestant;
        let registry = self.source.route();
        let trust = json!({"ca_file": self.source.ca});
        let mut extra = json!({
            "registries": {registry.name: trust, &self.source.store: trust},
            "endpoints": {"hf": registry.url(), "pypi": null},
        });
        extend(&mut extra, contestant.agent_sections());
        let mut cluster = LabCluster::install(world, &self.hosts, registry, &extra).await?;
        for (agent, containerd) in cluster.agents.iter().zip(&self.containerds) {
            agent.configure("cache", &containerd.cache_beside(RuntimeStore::Shared))?;
            containerd.connect(agent, registry.name).await?;
            if contestant == Contestant::Unpack {
                let extractor = NodeExtractor::start(world, agent, containerd).await?;
                self.extractors.push(extractor);
            }
        }
        // An agent that starts before its seed would wait for its next attempt to join.
        let (seed, others) = cluster.agents.split_at_mut(1);
        seed[0].resume().await?;
        try_join_all(others.iter_mut().map(LabAgent::resume)).await?;
        cluster.wait_for_members(self.hosts.len()).await?;
        self.agents = cluster.agents;
        Ok(())
    }

    /// Returns the process IDs of the agents or the Spegels.
    pub(super) fn daemon_pids(&self) -> Result<Vec<Pid>> {
        let spegels = self.spegels.iter().map(|daemon| Ok(daemon.pid));
        self.agents
            .iter()
            .map(LabAgent::pid)
            .chain(spegels)
            .collect()
    }

    pub(super) fn extractor_pids(&self) -> Vec<Pid> {
        self.extractors.iter().map(|it| it.daemon.pid).collect()
    }

    pub(super) fn containerd_pids(&self) -> Vec<Pid> {
        self.containerds.iter().map(|it| it.daemon.pid).collect()
    }

    /// Has a node pull the turn's content.
    pub(super) async fn pull(&self, node: usize, deadline: Duration) -> Result<()> {
        if self.turn.content.is_image() {
            let name = self.source.image_name();
            return self.containerds[node].pull(&name, deadline).await;
        }
        let curl = self.model_client(node)?.within(deadline);
        curl.output().await.map(drop)
    }

    /// See [`NodeExtractor::finish`]. Does nothing without extractors.
    pub(super) async fn finish_extraction(&self, node: usize) -> Result<()> {
        let Some(extractor) = self.extractors.get(node) else {
            return Ok(());
        };
        let image = self.content.image(self.turn.content)?;
        extractor.finish(&self.containerds[node], image).await
    }

    /// Verifies a node's model, as containerd does with an image. Then deletes the client's files,
    /// so that the next pull does not wait until they are on the disk.
    pub(super) fn verify_and_delete(&self, node: usize) -> Result<()> {
        if self.turn.content.is_image() {
            return self.containerds[node].delete_unpacked();
        }
        let model = self.content.model()?;
        for (range, file) in self.model_parts(model, node) {
            model.verify(range, &file)?;
            fs::remove_file(file)?;
        }
        Ok(())
    }

    /// Builds a curl that downloads all parts of the model at once.
    fn model_client(&self, node: usize) -> Result<Invocation> {
        let contestant = self.turn.entrant.contestant;
        let url = match contestant {
            Contestant::Darter => format!("{PROXY}/hf{MODEL_PATH}"),
            _ => self.source.route().url() + MODEL_PATH,
        };
        let mut curl = self.hosts[node].run("curl");
        curl = curl.args(["--no-progress-meter", "--parallel", "--parallel-immediate"]);
        for (range, file) in self.model_parts(self.content.model()?, node) {
            if range.start > 0 {
                curl = curl.arg("--next");
            }
            if contestant == Contestant::Multipart {
                curl = curl.args(["--range", &format!("{}-{}", range.start, range.end - 1)]);
            }
            curl = curl.args(["--fail", "--location", &url]);
            curl = curl.args([Path::new("--cacert"), &self.source.ca]);
            curl = curl.args([Path::new("--output"), &file]);
        }
        Ok(curl)
    }

    /// Returns the range and the file of each request for the model.
    fn model_parts(&self, model: &ModelFile, node: usize) -> Vec<(Range<u64>, PathBuf)> {
        let count = match self.turn.entrant.contestant {
            Contestant::Multipart => MULTIPART_RANGES,
            _ => 1,
        };
        let with_file = |range: Range<u64>| {
            let file = self.downloads.join(format!("{node}-{}", range.start));
            (range, file)
        };
        model.ranges(count).map(with_file).collect()
    }
}
