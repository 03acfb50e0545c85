//! Spegel 0.7, with the defaults of its chart. It serves the blobs in each node's containerd, and
//! has no central service. The nodes find each other through the first one.

use std::path::Path;

use anyhow::{Context as _, Result};
use futures_util::future::try_join_all;

use super::containerd::{HOSTS, NodeContainerd};
use super::rival::{RivalDaemons, RivalNeeds};
use super::sandbox::{DaemonProbe, serve};
use crate::lab::runtime::RegistryRoute;
use crate::lab::world::World;
use chaos_support::daemon::Daemon;

pub(super) const NEEDS: RivalNeeds = RivalNeeds {
    programs: &["spegel"],
    files: &[],
    tools: &[],
};

/// Spegel's default port for containerd and for peers.
pub(super) const REGISTRY_PORT: u16 = 5000;

/// The port at which the first node tells the others its identity.
const BOOTSTRAP_PORT: u16 = 5002;

/// The chart's memory limit of 128 MiB, which it passes to Go's runtime.
const MEMORY_LIMIT_BYTES: &str = "134217728";

/// Starts Spegel from `folder` beside each containerd, and has it write their `hosts.toml`.
pub(crate) async fn start(
    folder: &Path,
    world: &World,
    registry: RegistryRoute<'_>,
    containerds: &[NodeContainerd],
) -> Result<RivalDaemons> {
    let program = folder.join("spegel");
    let first = containerds.first().context("Spegel needs containerd")?;
    let first = first.sandbox.host.address;
    let node = async |containerd: &NodeContainerd| -> Result<Daemon> {
        let sandbox = &containerd.sandbox;
        let host = &containerd.sandbox.host;
        let mirror = format!("http://{}:{REGISTRY_PORT}", host.address);
        sandbox
            .run(&program)?
            .args(["configuration", "--containerd-registry-config-path", HOSTS])
            .args(["--mirrored-registries", &registry.url()])
            .args(["--mirror-targets", &mirror])
            .output()
            .await?;
        // `--mirrored-registries` would filter out every blob here, because containerd's labels
        // omit the registry's port.
        let bootstrap = format!("--http-bootstrap-addr=:{BOOTSTRAP_PORT}");
        let run = sandbox
            .run(&program)?
            .env("GOMEMLIMIT", MEMORY_LIMIT_BYTES)
            .args(["registry", "--data-dir=/var/lib/spegel"])
            .arg("--bootstrap-kind=http")
            .arg(format!(
                "--http-bootstrap-peer=http://{first}:{BOOTSTRAP_PORT}"
            ))
            .args((host.address == first).then_some(bootstrap));
        let probe = DaemonProbe::Get(REGISTRY_PORT, "/readyz");
        serve(world, host, "spegel", run, probe).await
    };
    Ok(RivalDaemons {
        nodes: try_join_all(containerds.iter().map(node)).await?,
        hub: Vec::new(),
    })
}
