//! The recipes of `docs/ranges.md`, each with the real program: one host without an agent, and then
//! four hosts with agents, one after the other. `chaos-tests/recipes/lazy.sh` has the steps.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;

use crate::lab::cluster::LabCluster;
use crate::lab::netns::Host;
use crate::lab::registry::{LabRegistry, RegistryAccess, RegistryTraffic};
use crate::lab::world::World;
use chaos_support::command::wait_for;

/// `recipes/install.sh ranges` installs the first program of each.
pub(super) const PODMAN: &[&str] = &["/opt/darter-lab/podman/bin/podman", "python3"];
pub(super) const STARGZ: &[&str] = &["/opt/darter-lab/stargz/bin/stargz", "python3"];

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/recipes/lazy.sh");

/// Limit on the traffic of all hosts with agents, as a multiple of that of the host without plus
/// one whole layer.
const COST_MAX: f64 = 1.05;

/// The length of a layer: `lazy.sh` writes 3,000 random files of 32 kB on average.
const LAYER_MEGABYTES: f64 = 96.0;

const DEADLINE: Duration = Duration::from_secs(180);

struct LazyScene<'a> {
    world: &'a World,
    registry: LabRegistry,
    cluster: LabCluster,
    direct: Host,
    source: PathBuf,
}

/// Upgrades an image with zstd:chunked layers. podman fetches only the files that have changed.
pub(super) async fn podman(world: &mut World) -> Result<String> {
    let mut scene = LazyScene::start(world, "podman_publish").await?;
    scene.run(&scene.direct, None, "podman_pull 1").await?;
    // The agents must not have the older version either.
    for host in scene.cluster.hosts() {
        scene.run(host, None, "podman_pull 1").await?;
    }
    scene.compare("podman_pull 2").await
}

/// Mounts an eStargz layer, and reads some of its files.
pub(super) async fn stargz(world: &mut World) -> Result<String> {
    let mut scene = LazyScene::start(world, "stargz_publish").await?;
    scene.compare("stargz_read").await
}

impl<'a> LazyScene<'a> {
    async fn start(world: &'a mut World, publish: &str) -> Result<Self> {
        let registry = LabRegistry::start(world, RegistryAccess::Plain).await?;
        let cluster = LabCluster::start(world, registry.route(), 4, &json!({})).await?;
        let direct = world.host("direct").await?;
        let source = world.directory("registry-files")?;
        let scene = Self {
            world,
            registry,
            cluster,
            direct,
            source,
        };
        scene.run(&scene.registry.host, None, publish).await?;
        Ok(scene)
    }

    /// Runs a step in a mount namespace of its own, which ends with it.
    async fn run(&self, host: &Host, mirror: Option<&str>, step: &str) -> Result<()> {
        let folder = self.world.directory(&format!("{}-files", host.name))?;
        let shell = ["--mount", "sh", "-euc", r#"cd; . "$0"; $1"#, SCRIPT, step];
        let run = host.run("unshare").args(shell).within(DEADLINE);
        let run = run.env("HOME", folder).env("SOURCE", &self.source);
        let run = run
            .env("REGISTRY", &self.registry.name)
            .env("MIRROR", mirror.unwrap_or_default());
        run.output().await.map(drop)
    }

    /// Compares the registry's traffic for a step on the direct host with that on all others.
    async fn compare(&mut self, step: &str) -> Result<String> {
        let before = self.registry.sent().await?;
        self.run(&self.direct, None, step).await?;
        let between = self.registry.sent().await?;
        for agent in &self.cluster.agents {
            self.run(&agent.host, Some("127.0.0.1:65001"), step).await?;
            // The next host finds the whole layer in a cache.
            let is_idle = || async {
                agent
                    .metrics()
                    .await
                    .is_ok_and(|it| it.total("darter_active_tasks") == 0)
            };
            wait_for("the pulls to end", DEADLINE, is_idle).await?;
        }
        let shared = self.registry.sent().await?.since(&between);
        let cost =
            |it: &RegistryTraffic| (it.blob_bytes as f64 / 1e6, it.requests["blob_gets"] as f64);
        let direct = cost(&between.since(&before));
        let shared = cost(&shared);
        let figures = format!(
            "one host directly: {:.1} MB in {} GETs of blobs; four with agents: {:.1} MB in {}",
            direct.0, direct.1, shared.0, shared.1
        );
        let megabytes_max = (direct.0 + LAYER_MEGABYTES) * COST_MAX;
        ensure!(shared.0 <= megabytes_max, "{figures}");
        Ok(figures)
    }
}
