//! Private images with the agent as CRI-O's proxy. podman takes CRI-O's place: it pulls with the
//! same library and files, and gets the environment of CRI-O's unit.

use anyhow::{Context as _, Result, ensure};
use chaos_support::command::Invocation;

use super::stage::{LabStage, SMALL_LAYERS_BYTES};
use crate::lab::containers::{Containers, Tool};
use crate::lab::etc::Etc;
use crate::lab::registry::{PASSWORD, RegistryAccess, USER};
use crate::lab::runtime::{PULL_DEADLINE, Runtime as _};
use crate::lab::world::World;

/// The registry's traffic in copies of the image. Agents read a byte to check a client's grant.
const COPIES_MAX: f64 = 1.01;

struct Node {
    etc: Etc,
    podman: Containers,
}

impl Node {
    /// Builds a pull with the pull secret `USER:PASSWORD`, or without one.
    fn pull(&self, image: &str, secret: Option<&str>) -> Result<Invocation> {
        let podman = self.etc.with_environment_of("crio", self.podman.run())?;
        let secret = secret.map(|secret| format!("--creds={secret}"));
        let pull = podman.args(["pull", "--quiet"]).args(secret).arg(image);
        Ok(pull.within(PULL_DEADLINE))
    }

    /// Checks that pods without the right pull secret are refused.
    async fn refuses_strangers(&self, image: &str) -> Result<()> {
        for secret in [None, Some("anna:wrong")] {
            let pull = self.pull(image, secret)?.finish().await?;
            ensure!(
                pull.code != 0,
                "a pod with the secret {secret:?} has pulled"
            );
        }
        Ok(())
    }
}

/// Two nodes take one copy of a private image, and a third gets it during an outage. On each, only
/// a pod with the pull secret does, and the refusals of others fail no health check.
pub(super) async fn pull_secret(world: &mut World) -> Result<String> {
    let access = RegistryAccess::Password;
    let mut stage = LabStage::set(world, access, 3, "pull-secret", &SMALL_LAYERS_BYTES).await?;
    let mut nodes = Vec::new();
    for agent in &stage.cluster.agents {
        let etc = Etc::new(world, &agent.host).await?;
        etc.trust(stage.registry.ca.as_deref().context("no CA")?)?;
        etc.write("crio/crio.conf", "")?;
        let podman = Containers::new(world, &agent.host, &etc, Tool::Podman)?;
        etc.node_configure(agent, "crio", &[]).output().await?;
        nodes.push(Node { etc, podman });
    }
    let secret = format!("{USER}:{PASSWORD}");
    let name = &stage.name;

    let before = stage.registry.blob_bytes().await?;
    for node in &nodes[..2] {
        node.pull(name, Some(&secret))?.output().await?;
        node.podman.forget(name).await?;
        node.refuses_strangers(name).await?;
    }
    let copies = (stage.registry.blob_bytes().await? - before) as f64 / stage.image.bytes() as f64;
    ensure!(copies <= COPIES_MAX, "the registry sent {copies:.3} copies");

    stage.registry.kill().await?;
    let last = &nodes[2];
    last.pull(name, Some(&secret))?.output().await?;
    last.podman.verify(name, &stage.image).await?;
    last.podman.forget(name).await?;
    last.refuses_strangers(name).await?;
    for agent in &stage.cluster.agents {
        let checks = agent.checks().await?;
        let is_calm = checks.contains("[+]clients") && checks.contains("[+]requests");
        ensure!(is_calm, "{}: {checks}", agent.host.name);
    }
    Ok(format!("registry {copies:.3} x, and a pull in an outage"))
}
