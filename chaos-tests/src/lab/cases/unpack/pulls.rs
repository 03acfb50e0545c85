//! Ordinary pulls of private images are extracted while they download, and cost no other feature.

use anyhow::{Result, ensure};
use serde_json::json;

use super::node::{DEADLINE, NodeKind, UnpackNode};
use super::site::{FAST_MEGABITS, Pushed, SLOW_MEGABITS, push, push_runnable, start_nodes};
use crate::lab::agent::LabAgent;
use crate::lab::cri::PullSecret;
use crate::lab::image::{LabImage, LayerFormat};
use crate::lab::registry::{LabRegistry, PASSWORD, RegistryAccess, USER};
use crate::lab::world::World;
use chaos_support::command::wait_for;

/// The registry's traffic in copies of the images. Agents read a byte to check a client's grant.
const COPIES_MAX: f64 = 1.01;

const SECRET: Option<PullSecret<'_>> = Some(PullSecret {
    user: USER,
    password: PASSWORD,
});

const WRONG_SECRET: Option<PullSecret<'_>> = Some(PullSecret {
    user: USER,
    password: "wrong",
});

pub(crate) async fn pulls(world: &mut World) -> Result<String> {
    let mut registry = LabRegistry::start(world, RegistryAccess::Password).await?;
    let hosts = world.hosts(3).await?;
    let kinds = [
        NodeKind::Extracting,
        NodeKind::Discarding,
        NodeKind::Extracting,
    ];
    let (cluster, nodes) = start_nodes(world, &hosts, &registry, kinds, &json!({})).await?;
    let [first, discarding, late] = &nodes;
    let gzip = push_runnable(world, &registry, "gzip", LayerFormat::Gzip).await?;
    let zstd = push_runnable(world, &registry, "zstd", LayerFormat::Zstd).await?;
    let discarded = push_runnable(world, &registry, "discarded", LayerFormat::Gzip).await?;

    let before = registry.blob_bytes().await?;
    pull_and_run(discarding, &discarded).await?;
    for pushed in [&gzip, &zstd] {
        pull_and_run(first, pushed).await?;
    }
    for Pushed { name, image } in [&gzip, &zstd] {
        first.export(name, image).await?;
    }
    check_strangers_are_refused(late, &gzip).await?;
    pull_and_run(discarding, &gzip).await?;
    pull_and_run(first, &discarded).await?;
    let bytes = gzip.image.bytes() + zstd.image.bytes() + discarded.image.bytes();
    let copies = (registry.blob_bytes().await? - before) as f64 / bytes as f64;
    ensure!(copies <= COPIES_MAX, "the registry sent {copies:.3} copies");

    pull_twins_at_once(world, &registry, first).await?;
    pull_through_hand_over(world, &registry, first, &cluster.agents[0]).await?;

    registry.kill().await?;
    check_strangers_are_refused(late, &zstd).await?;
    pull_and_run(late, &zstd).await?;
    late.export(&zstd.name, &zstd.image).await?;

    for node in &nodes {
        node.wait_until_tidy().await?;
    }
    let mut layers = discarded.image.blobs[1..].iter();
    let has_layer = layers.any(|layer| discarding.has_blob(layer));
    ensure!(!has_layer, "a containerd that discards layers has got one");
    Ok(format!(
        "gzip, zstd, two at once, through a hand-over and in an outage; registry {copies:.3} x"
    ))
}

async fn pull_and_run(node: &UnpackNode, Pushed { name, image }: &Pushed) -> Result<()> {
    node.pull(name, SECRET).await?;
    node.check_extracted(name).await?;
    node.verify(name, image).await
}

/// `node` must have no image yet.
async fn check_strangers_are_refused(node: &UnpackNode, pushed: &Pushed) -> Result<()> {
    for secret in [None, WRONG_SECRET] {
        let is_refused = node.pull(&pushed.name, secret).await.is_err();
        ensure!(is_refused, "a pod with the secret {secret:?} has pulled");
    }
    let snapshots = node.snapshots().await?;
    ensure!(snapshots.is_empty(), "a refused pull left {snapshots:?}");
    Ok(())
}

/// Pulls two images whose lowest two layers are the same.
async fn pull_twins_at_once(
    world: &World,
    registry: &LabRegistry,
    node: &UnpackNode,
) -> Result<()> {
    let push_twin = async |repository, noise_bytes: &[usize]| {
        let image = LabImage::build(&world.directory(repository)?, "twin", noise_bytes)?;
        let image = image.compressed(LayerFormat::Gzip)?;
        push(world, registry, repository, image).await
    };
    let short = push_twin("short", &[4 << 20]).await?;
    let long = push_twin("long", &[4 << 20, 1 << 20]).await?;
    node.wait_until_tidy().await?;
    registry.host.limit_egress(SLOW_MEGABITS).await?;
    let release = async {
        let both_run = || async { matches!(node.count_leases("darter-pull-").await, Ok(2)) };
        wait_for("two extractions at once", DEADLINE, both_run).await?;
        registry.host.limit_egress(FAST_MEGABITS).await
    };
    let short_pull = node.pull(&short.name, SECRET);
    let long_pull = node.pull(&long.name, SECRET);
    tokio::try_join!(short_pull, long_pull, release)?;
    for Pushed { name, image } in [&short, &long] {
        node.check_extracted(name).await?;
        node.verify(name, image).await?;
        node.export(name, image).await?;
    }
    Ok(())
}

/// The agent that has begun a pull must still give containerd the layers.
async fn pull_through_hand_over(
    world: &World,
    registry: &LabRegistry,
    node: &UnpackNode,
    agent: &LabAgent,
) -> Result<()> {
    let image = LabImage::build(&world.directory("handed")?, "handed", &[4 << 20])?;
    let image = image.compressed(LayerFormat::Gzip)?;
    let Pushed { name, image } = push(world, registry, "handed", image).await?;
    node.wait_until_tidy().await?;
    registry.host.limit_egress(SLOW_MEGABITS).await?;
    let hand_over = async {
        let has_begun = || async { matches!(node.count_leases("darter-pull-").await, Ok(1)) };
        wait_for("the extraction to begin", DEADLINE, has_begun).await?;
        agent.hand_over().await?;
        registry.host.limit_egress(FAST_MEGABITS).await
    };
    tokio::try_join!(node.pull(&name, SECRET), hand_over)?;
    node.verify(&name, &image).await?;
    node.export(&name, &image).await
}
