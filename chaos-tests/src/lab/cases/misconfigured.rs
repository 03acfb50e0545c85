//! Sets docker and containerd up in ways that make their pulls bypass the agent. Each time, the
//! status must fail before any pull has happened. With a right set-up, it must pass.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use chaos_support::command::wait_for;
use serde_json::{Value, json};

use crate::lab::agent::LabAgent;
use crate::lab::cluster::LabCluster;
use crate::lab::containerd::{CONFIG, Containerd, HOSTS};
use crate::lab::docker::Docker;
use crate::lab::etc::Etc;
use crate::lab::image::LabImage;
use crate::lab::ports::PROXY;
use crate::lab::registry::{LabRegistry, RegistryAccess};
use crate::lab::runtime::Runtime as _;
use crate::lab::skopeo::{self, LoginKind};
use crate::lab::world::World;

const LAYER_BYTES: usize = 300 << 10;

const CRI_DEADLINE: Duration = Duration::from_secs(60);

/// The operator's own drop-in for docker, relative to /etc.
const DOCKER_DROP_IN: &str = "systemd/system/docker.service.d/proxy.conf";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DockerSetup {
    Right,
    NotRestarted,
    NoProxy,
    /// The running agent does not intercept the registry yet.
    AgentNotReloaded,
}

/// darter has no code that looks for the last three.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ContainerdSetup {
    Right,
    NoConfigPath,
    MirrorsTable,
    /// `hosts.toml` lists the agent after the registry.
    AgentSecond,
    /// containerd runs with another `config_path` than its file has now.
    NotRestarted,
    /// containerd ignores the whole `hosts.toml`.
    UnknownCapability,
}

struct Site {
    registry: LabRegistry,
    /// The first agent's node is set up. The second keeps it from being alone.
    cluster: LabCluster,
    etc: Etc,
    images: usize,
}

pub(super) async fn misconfigured(world: &mut World) -> Result<String> {
    let registry = LabRegistry::start(world, RegistryAccess::Open).await?;
    let cluster = LabCluster::start(world, registry.route(), 2, &Value::Null).await?;
    let etc = Etc::new(world, &cluster.agents[0].host).await?;
    etc.trust(registry.ca.as_deref().context("no CA")?)?;
    let mut site = Site {
        registry,
        cluster,
        etc,
        images: 0,
    };
    let dockers = [
        (DockerSetup::NotRestarted, "systemctl restart docker"),
        (DockerSetup::NoProxy, "NO_PROXY in /etc/systemd"),
        (DockerSetup::AgentNotReloaded, "systemctl reload darter"),
        (DockerSetup::Right, ""),
    ];
    for (setup, cause) in dockers {
        let tried = site.try_docker(world, setup, cause).await;
        tried.with_context(|| format!("docker, {setup:?}"))?;
    }
    let unexplained = "containerd is not connected yet";
    let containerds = [
        (ContainerdSetup::NoConfigPath, "leaves config_path empty"),
        (ContainerdSetup::MirrorsTable, "has registry.mirrors"),
        (ContainerdSetup::NotRestarted, unexplained),
        (ContainerdSetup::AgentSecond, "before the agent"),
        (ContainerdSetup::UnknownCapability, unexplained),
        (ContainerdSetup::Right, ""),
    ];
    for (setup, cause) in containerds {
        let tried = site.try_containerd(world, setup, cause).await;
        tried.with_context(|| format!("containerd, {setup:?}"))?;
    }
    Ok(format!("{} set-ups judged rightly", site.images))
}

impl Site {
    fn agent(&self) -> &LabAgent {
        &self.cluster.agents[0]
    }

    async fn try_docker(&mut self, world: &World, setup: DockerSetup, cause: &str) -> Result<()> {
        let host = self.agent().host.clone();
        let no_proxy = match setup {
            DockerSetup::NoProxy => {
                format!("Environment=\"NO_PROXY={}/24\"", self.registry.host.address)
            }
            _ => String::new(),
        };
        self.etc
            .write(DOCKER_DROP_IN, &format!("[Service]\n{no_proxy}\n"))?;
        if setup != DockerSetup::NotRestarted {
            self.etc
                .node_configure(self.agent(), "docker", &[])
                .output()
                .await?;
        }
        let config = fs::read_to_string(&self.agent().config)?;
        if setup == DockerSetup::AgentNotReloaded {
            self.agent().configure("hijack", &json!({"hosts": []}))?;
            self.restart_agent().await?;
        }
        let running_config = fs::read_to_string(&self.agent().config)?;
        fs::write(&self.agent().config, &config)?;

        let docker = Docker::start_configured(world, &host, &self.etc).await?;
        let configure = self.etc.node_configure(self.agent(), "docker", &[]);
        configure
            .env("DOCKER_HOST", docker.address())
            .output()
            .await?;
        fs::write(&self.agent().config, running_config)?;
        self.judge(world, cause, async |name| docker.pull(name).await)
            .await?;

        docker.stop().await?;
        fs::write(&self.agent().config, config)?;
        self.undo("docker").await
    }

    async fn try_containerd(
        &mut self,
        world: &World,
        setup: ContainerdSetup,
        cause: &str,
    ) -> Result<()> {
        let host = self.agent().host.clone();
        let right =
            Containerd::config(world, &host)?.replace("[\"io.containerd.grpc.v1.cri\"]", "[]");
        let (without_path, _) = right.split_once("config_path").context(CONFIG)?;
        let config = match setup {
            ContainerdSetup::NoConfigPath => without_path.to_owned(),
            ContainerdSetup::MirrorsTable => {
                format!("{without_path}mirrors.\"docker.io\".endpoint = [\"https://hub.lab\"]\n")
            }
            ContainerdSetup::NotRestarted => right.replace(HOSTS, "containerd/earlier"),
            _ => right.clone(),
        };
        self.etc.write(CONFIG, &config)?;
        let name = &self.registry.name;
        let hosts = match setup {
            ContainerdSetup::AgentSecond => {
                format!("[host.\"https://{name}\"]\n[host.\"{PROXY}\"]\n")
            }
            ContainerdSetup::UnknownCapability => {
                format!("[host.\"{PROXY}\"]\ncapabilities = [\"pull\", \"fetch\"]\n")
            }
            _ => String::new(),
        };
        self.etc
            .write(&format!("{HOSTS}/{name}/hosts.toml"), &hosts)?;
        let containerd = Containerd::start_configured(world, &host, &self.etc).await?;
        if setup == ContainerdSetup::NotRestarted {
            self.etc.write(CONFIG, &right)?;
        }

        // The command may refuse.
        self.etc
            .node_configure(self.agent(), "containerd", &[])
            .finish()
            .await?;
        wait_for("the CRI", CRI_DEADLINE, || containerd.serves_kubernetes()).await?;
        self.judge(world, cause, async |name| {
            containerd.pull_as_kubernetes(name).await
        })
        .await?;
        containerd.stop().await?;
        self.undo("containerd").await
    }

    /// Checks the status before and after a pull. It must name `cause`, and the pull must bypass
    /// the agent. If `cause` is empty, the status must pass, and the pull must use the agent.
    async fn judge(
        &mut self,
        world: &World,
        cause: &str,
        pull: impl AsyncFnOnce(&str) -> Result<()>,
    ) -> Result<()> {
        // A new agent reads the result of the test at once, and its counters are zero.
        self.restart_agent().await?;
        self.check_status(cause).await?;
        pull(&self.push(world).await?).await?;
        let metrics = self.agent().metrics().await?;
        let served = metrics.total("darter_client_sent_bytes_total");
        ensure!(
            (served > 0) == cause.is_empty(),
            "the agent served {served} bytes"
        );
        self.check_status(cause).await
    }

    async fn check_status(&self, cause: &str) -> Result<()> {
        let agent = self.agent();
        agent
            .wait_for_status(&[], |is_well, _| is_well == cause.is_empty())
            .await?;
        let checks = agent.checks().await?;
        let is_named = checks.contains("[-]runtime") && checks.contains(cause);
        ensure!(is_named || cause.is_empty(), "{checks}");
        Ok(())
    }

    /// Pushes a new image, and returns its name.
    async fn push(&mut self, world: &World) -> Result<String> {
        self.images += 1;
        let repository = format!("image-{}", self.images);
        let image = LabImage::build(&world.directory(&repository)?, &repository, &[LAYER_BYTES])?;
        let registry = &self.registry;
        let name = registry.image(&repository);
        skopeo::push(
            world,
            &registry.host,
            registry.route(),
            LoginKind::None,
            &image,
            &name,
        )
        .await?;
        Ok(name)
    }

    async fn restart_agent(&mut self) -> Result<()> {
        self.cluster.agents[0].stop().await?;
        self.cluster.agents[0].resume().await?;
        self.cluster.wait_for_members(2).await
    }

    async fn undo(&mut self, runtime: &str) -> Result<()> {
        self.etc
            .node_configure(self.agent(), runtime, &["--undo"])
            .output()
            .await?;
        self.restart_agent().await
    }
}
