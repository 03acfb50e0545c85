//! Private images with the agent as CRI-O's proxy. Unless the lab is given a real CRI-O, podman
//! takes its place: it pulls with the same library and files, and gets the environment of CRI-O's
//! unit.

use anyhow::{Context as _, Result, ensure};

use super::stage::{LabStage, SMALL_LAYERS_BYTES};
use crate::lab::agent::LabAgent;
use crate::lab::containers::{Containers, Tool};
use crate::lab::cri::PullSecret;
use crate::lab::crio::Crio;
use crate::lab::etc::Etc;
use crate::lab::registry::{PASSWORD, RegistryAccess, USER};
use crate::lab::runtime::{PULL_DEADLINE, Runtime as _};
use crate::lab::world::World;

/// The registry's traffic in copies of the image. Agents read a byte to check a client's grant.
const COPIES_MAX: f64 = 1.01;

const SECRET: PullSecret<'_> = PullSecret {
    user: USER,
    password: PASSWORD,
};

const WRONG_SECRET: PullSecret<'_> = PullSecret {
    user: USER,
    password: "wrong",
};

enum Node {
    Crio(Crio),
    Podman(Etc, Containers),
}

impl Node {
    /// Connects a runtime to `agent` as the guide for CRI-O says.
    async fn connect(world: &World, agent: &LabAgent, etc: Etc) -> Result<Self> {
        etc.write("crio/crio.conf", "")?;
        etc.node_configure(agent, "crio", &[]).output().await?;
        let Some(programs) = Crio::programs() else {
            let podman = Containers::new(world, &agent.host, &etc, Tool::Podman)?;
            return Ok(Self::Podman(etc, podman));
        };
        let crio = Crio::start(world, agent, &etc, &programs).await?;
        let output = crio.test_connection(agent).await?;
        let checks = agent.checks().await?;
        ensure!(!checks.contains("not connected"), "{output}{checks}");
        Ok(Self::Crio(crio))
    }

    async fn pull(&self, image: &str, secret: Option<PullSecret<'_>>) -> Result<()> {
        match self {
            Self::Crio(crio) => crio.pull(image, secret).await,
            Self::Podman(etc, podman) => {
                let podman = etc.with_environment_of("crio", podman.run())?;
                let flag = secret.map(|it| format!("--creds={}:{}", it.user, it.password));
                let pull = podman.args(["pull", "--quiet"]).args(flag).arg(image);
                pull.within(PULL_DEADLINE).output().await.map(drop)
            }
        }
    }

    /// Removes the image, and checks that pods without the right pull secret cannot get it back.
    async fn refuses_strangers(&self, image: &str) -> Result<()> {
        match self {
            Self::Crio(crio) => crio.forget(image).await?,
            Self::Podman(_, podman) => podman.forget(image).await?,
        }
        for secret in [None, Some(WRONG_SECRET)] {
            let is_refused = self.pull(image, secret).await.is_err();
            ensure!(is_refused, "a pod with the secret {secret:?} has pulled");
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
        nodes.push(Node::connect(world, agent, etc).await?);
    }
    let name = &stage.name;

    let before = stage.registry.blob_bytes().await?;
    for node in &nodes[..2] {
        node.pull(name, Some(SECRET)).await?;
        node.refuses_strangers(name).await?;
    }
    let copies = (stage.registry.blob_bytes().await? - before) as f64 / stage.image.bytes() as f64;
    ensure!(copies <= COPIES_MAX, "the registry sent {copies:.3} copies");

    stage.registry.kill().await?;
    let last = &nodes[2];
    last.pull(name, Some(SECRET)).await?;
    if let Node::Podman(_, podman) = last {
        podman.verify(name, &stage.image).await?;
    }
    last.refuses_strangers(name).await?;
    for agent in &stage.cluster.agents {
        let checks = agent.checks().await?;
        let is_calm = checks.contains("[+]clients") && checks.contains("[+]requests");
        ensure!(is_calm, "{}: {checks}", agent.host.name);
    }
    let runtime = match last {
        Node::Crio(_) => "CRI-O",
        Node::Podman(..) => "podman",
    };
    Ok(format!(
        "{runtime}: registry {copies:.3} x, and a pull in an outage"
    ))
}
