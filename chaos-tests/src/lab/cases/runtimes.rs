//! Runtimes with the files that `darter node configure` writes, with and without a running agent.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;

use super::stage::{LabStage, SMALL_LAYERS_BYTES, summary};
use crate::lab::containerd::{self, Containerd};
use crate::lab::containers::{Containers, Tool};
use crate::lab::docker::Docker;
use crate::lab::etc::{Etc, EtcFiles};
use crate::lab::ports::PROXY;
use crate::lab::registry::RegistryAccess;
use crate::lab::runtime::Runtime;
use crate::lab::world::World;

/// Nodes that pull at the same time.
const NODES: usize = 2;

/// Limit on the delay that a dead agent adds to a pull. A refused connection needs no timeout, so
/// this only allows a busy machine one second per layer.
const FALLBACK_LATER_MAX: Duration = Duration::from_secs(5);

/// The first host, whose containerd has one trust setting for all registries.
const FOR_ALL: &str = "h1";

/// The shipped example, which names another registry.
const SHIPPED: &str = include_str!("../../../../deploy/node/crio/00-darter.conf");

/// A stage whose hosts each have their own /etc with the operator's existing files.
struct RuntimeNodes {
    stage: LabStage,
    etcs: Vec<Etc>,
    before: Vec<EtcFiles>,
}

impl RuntimeNodes {
    /// Sets up the stage. `prepare` writes the operator's files, given the registry's name and its
    /// CA in PEM.
    async fn set(
        world: &mut World,
        greeting: &str,
        prepare: impl Fn(&World, &Etc, &crate::lab::netns::Host, &str, &str) -> Result<()>,
    ) -> Result<Self> {
        let stage = LabStage::set(
            world,
            RegistryAccess::Open,
            NODES,
            greeting,
            &SMALL_LAYERS_BYTES,
        )
        .await?;
        let ca = stage
            .registry
            .ca
            .as_ref()
            .context("a registry without TLS")?;
        let ca = std::fs::read_to_string(ca)?;
        let mut etcs = Vec::new();
        let mut before = Vec::new();
        for agent in &stage.cluster.agents {
            let etc = Etc::new(world, &agent.host).await?;
            prepare(world, &etc, &agent.host, &stage.registry.name, &ca)?;
            before.push(etc.files()?);
            etcs.push(etc);
        }
        Ok(Self {
            stage,
            etcs,
            before,
        })
    }

    async fn configure(&mut self, runtime: &str) -> Result<()> {
        for (agent, etc) in self.stage.cluster.agents.iter_mut().zip(&self.etcs) {
            etc.configure(agent, runtime, &self.stage.name).await?;
        }
        self.stage.cluster.wait_for_members(NODES).await
    }

    /// Undoes the configuration on the first host.
    async fn undo(&self, runtime: &str) -> Result<()> {
        self.etcs[0]
            .undo(&self.stage.cluster.agents[0], runtime, &self.before[0])
            .await
    }

    /// Starts a docker daemon on each host.
    async fn dockers(&self, world: &World) -> Result<Vec<Docker>> {
        let hosts = self.stage.cluster.hosts().zip(&self.etcs);
        try_join_all(hosts.map(|(host, etc)| Docker::start_configured(world, host, etc))).await
    }

    /// Pulls the image again, checks that it bypassed the agents, and returns the duration.
    async fn direct(&mut self, runtime: &impl Runtime) -> Result<Duration> {
        let (sent, took) = self.stage.pull_again(runtime).await?;
        ensure!(
            sent == self.stage.image.bytes(),
            "{sent} blob bytes came from the registry, the whole image was wanted"
        );
        Ok(took)
    }
}

fn at_once(what: &str, fallback: Duration, direct: Duration) -> Result<()> {
    ensure!(
        fallback <= direct + FALLBACK_LATER_MAX,
        "{what} took {fallback:?} without its agent, and {direct:?} where it was never told of one"
    );
    Ok(())
}

/// containerd: the agent goes before the existing entries of a `hosts.toml` or the default
/// directory. Without the agent, pulls fall back to the registry at once.
pub(super) async fn containerd(world: &mut World) -> Result<String> {
    let mut nodes = RuntimeNodes::set(
        world,
        "configure-containerd",
        |world, etc, host, registry, ca| {
            etc.write(containerd::CONFIG, &Containerd::config(world, host)?)?;
            if host.name == FOR_ALL {
                return etc.write(&format!("{}/_default/lab.crt", containerd::HOSTS), ca);
            }
            etc.write("ssl/lab.crt", ca)?;
            let server = format!("https://{registry}");
            let ours = format!(
                "# ours\nserver = \"{server}\"\n\n[host.\"{server}\"]\n\
             capabilities = [\"pull\", \"resolve\"]\nca = \"/etc/ssl/lab.crt\"\n"
            );
            etc.write(
                &format!("{}/{registry}/hosts.toml", containerd::HOSTS),
                &ours,
            )
        },
    )
    .await?;
    nodes.configure("containerd").await?;
    for (etc, kept) in nodes.etcs.iter().zip(["_default/lab.crt", "# ours\n"]) {
        let hosts = etc.read(&format!(
            "{}/{}/hosts.toml",
            containerd::HOSTS,
            nodes.stage.registry.name
        ))?;
        ensure!(
            hosts.contains(kept) && hosts.contains(PROXY.trim_start_matches("http")),
            "hosts.toml lost something: {hosts}"
        );
    }

    let mut containerds = Vec::new();
    for (agent, etc) in nodes.stage.cluster.agents.iter().zip(&nodes.etcs) {
        containerds.push(Containerd::start_configured(world, &agent.host, etc).await?);
    }
    let cold = nodes.stage.cold_pull_by(&containerds).await?;

    nodes.stage.cluster.agents[0].kill().await?;
    let fallback = nodes.direct(&containerds[0]).await?;
    nodes.undo("containerd").await?;
    let direct = nodes.direct(&containerds[0]).await?;
    at_once("containerd", fallback, direct)?;
    Ok(format!(
        "{}; without its agent {fallback:.1?}, undone {direct:.1?}",
        summary(&cold)
    ))
}

/// docker: the drop-in and the certificate join the existing ones. Without the agent, pulls fail
/// until the change is undone.
pub(super) async fn docker(world: &mut World) -> Result<String> {
    let mut nodes = RuntimeNodes::set(world, "configure-docker", |_, etc, _, registry, ca| {
        etc.write(
            "systemd/system/docker.service.d/ours.conf",
            "[Service]\nEnvironment=\"NO_PROXY=localhost\"\n",
        )?;
        etc.write("docker/daemon.json", r#"{"log-level": "info"}"#)?;
        etc.write(&format!("docker/certs.d/{registry}/ca.crt"), ca)
    })
    .await?;
    nodes.configure("docker").await?;
    let mut dockers = nodes.dockers(world).await?;
    let cold = nodes.stage.cold_pull_by(&dockers).await?;

    nodes.stage.cluster.agents[0].kill().await?;
    dockers[0].forget(&nodes.stage.name).await?;
    ensure!(
        dockers[0].pull(&nodes.stage.name).await.is_err(),
        "docker pulls although its proxy is gone: the documentation is wrong"
    );
    nodes.undo("docker").await?;
    dockers.remove(0).stop().await?;
    let undone =
        Docker::start_configured(world, &nodes.stage.cluster.agents[0].host, &nodes.etcs[0])
            .await?;
    let direct = nodes.direct(&undone).await?;
    Ok(format!(
        "{}; no pull without its agent, undone {direct:.1?}",
        summary(&cold)
    ))
}

/// podman and buildah, which share CRI-O's configuration: a drop-in adds the mirror. Without the
/// agent, pulls fall back to the registry at once.
pub(super) async fn crio(world: &mut World) -> Result<String> {
    let mut nodes = RuntimeNodes::set(world, "configure-crio", |_, etc, _, registry, ca| {
        etc.write(
            "containers/registries.conf",
            "unqualified-search-registries = [\"docker.io\"]\n",
        )?;
        // An unparsable drop-in would fail every pull.
        etc.write("containers/registries.conf.d/50-shipped.conf", SHIPPED)?;
        etc.write(&format!("containers/certs.d/{registry}/ca.crt"), ca)
    })
    .await?;
    let mut podmans = Vec::new();
    let mut buildahs = Vec::new();
    for (agent, etc) in nodes.stage.cluster.agents.iter().zip(&nodes.etcs) {
        podmans.push(Containers::new(world, &agent.host, etc, Tool::Podman)?);
        buildahs.push(Containers::new(world, &agent.host, etc, Tool::Buildah)?);
    }
    for (before, etc) in nodes.before.iter_mut().zip(&nodes.etcs) {
        *before = etc.files()?;
    }
    nodes.configure("crio").await?;

    let cold = nodes.stage.cold_pull_by(&podmans).await?;
    let before = nodes.stage.registry.blob_bytes().await?;
    nodes.stage.pull_by(&buildahs).await?;
    let warm = nodes.stage.registry.blob_bytes().await? - before;
    ensure!(
        warm == 0,
        "buildah took {warm} blob bytes from the registry that podman had taken already"
    );

    nodes.stage.cluster.agents[0].kill().await?;
    let clients = [&podmans[0], &buildahs[0]];
    let mut fallbacks = Vec::new();
    for client in clients {
        fallbacks.push(nodes.direct(client).await?);
    }
    nodes.undo("crio").await?;
    for (client, fallback) in clients.into_iter().zip(&fallbacks) {
        let direct = nodes.direct(client).await?;
        at_once("a client of CRI-O's kind", *fallback, direct)?;
    }
    Ok(format!(
        "{}; without its agent podman {:.1?}, buildah {:.1?}",
        summary(&cold),
        fallbacks[0],
        fallbacks[1]
    ))
}

/// docker with the agent in `registry-mirrors`: unqualified images come from the mirrored registry.
pub(super) async fn registry_mirrors(world: &mut World) -> Result<String> {
    let nodes = RuntimeNodes::set(world, "docker-mirror", |_, etc, _, _, _| {
        etc.write(
            "docker/daemon.json",
            &serde_json::json!({"registry-mirrors": [PROXY]}).to_string(),
        )
    });
    let mut nodes = nodes.await?;
    let dockers = nodes.dockers(world).await?;
    nodes.stage.name = "lab/docker-mirror:latest".to_owned();
    Ok(summary(&nodes.stage.cold_pull_by(&dockers).await?))
}
