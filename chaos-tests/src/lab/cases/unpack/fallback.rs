//! A pull that the extractor cannot serve ends as it would without one, and leaves nothing behind.

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;
use serde_json::json;

use super::node::{DEADLINE, NodeKind, UnpackNode};
use super::site::{FAST_MEGABITS, Pushed, SLOW_MEGABITS, push, push_runnable, start_nodes};
use crate::lab::image::{LabImage, LayerFormat};
use crate::lab::registry::{LabRegistry, RegistryAccess};
use crate::lab::runtime::Runtime as _;
use crate::lab::world::World;
use chaos_support::command::wait_for;

pub(crate) async fn fallback(world: &mut World) -> Result<String> {
    let registry = LabRegistry::start(world, RegistryAccess::Open).await?;
    let hosts = world.hosts(2).await?;
    let world = &*world;
    // Each node is a cluster of its own, so that a slow link hinders no other.
    let start = async |hosts| {
        start_nodes(world, hosts, &registry, [NodeKind::Extracting], &json!({})).await
    };
    let (_agent, [mut node]) = start(&hosts[..1]).await?;
    let (_other_agent, [other_node]) = start(&hosts[1..]).await?;
    let new_image = async |name| push_runnable(world, &registry, name, LayerFormat::Gzip).await;
    let victim = new_image("victim").await?;

    // The agent waits ten seconds for a frozen extractor, so the other faults come meanwhile.
    let other_faults = async {
        let forged = LabImage::build(&world.directory("forged")?, "forged", &[1])?;
        let forged = push(world, &registry, "forged", forged.forged_as(&victim.image)?).await?;
        let refused = with_forged_diff_ids(&node, &forged).await;
        refused.context("a forged image")?;
        let full = on_full_disk(&node, &new_image("full").await?).await;
        full.context("a full disk")?;
        let elsewhere = in_other_namespace(&node, &new_image("elsewhere").await?).await;
        elsewhere.context("another namespace")?;
        let during = new_image("killed").await?;
        let after = new_image("absent").await?;
        let killed = with_killed_extractor(&mut node, &during, &after).await;
        killed.context("a killed extractor")
    };
    let frozen = async {
        let frozen = with_frozen_extractor(&other_node, &victim).await;
        frozen.context("a frozen extractor")
    };
    tokio::try_join!(other_faults, frozen)?;
    Ok("a forged image, a full disk, ctr, and a killed, absent and frozen extractor".to_owned())
}

/// `node` must have no image yet.
async fn with_forged_diff_ids(node: &UnpackNode, forged: &Pushed) -> Result<()> {
    let name = &forged.name;
    check_pull_fails(node, name, "wrong diff id").await?;
    node.check_fallback(name, "does not match its diff ID")
        .await?;
    let snapshots = node.snapshots().await?;
    ensure!(snapshots.is_empty(), "{snapshots:?} were committed");
    node.wait_until_tidy().await
}

/// `node` must have no image yet. Its snapshots stay on a small file system.
async fn on_full_disk(node: &UnpackNode, Pushed { name, image }: &Pushed) -> Result<()> {
    let mount = |options| {
        let mount = node.containerd.run("mount");
        let mount = mount.args(["-t", "tmpfs", "-o", options, "tmpfs"]);
        mount.arg(node.containerd.snapshots()).output()
    };
    mount("size=1m").await?;
    check_pull_fails(node, name, "no space left").await?;
    node.check_fallback(name, "No space left").await?;
    node.wait_until_tidy().await?;
    let list = node.containerd.run("ls").arg(node.containerd.snapshots());
    let folders = list.output().await?;
    ensure!(folders.is_empty(), "the disk still has {folders:?}");
    mount("remount,size=64m").await?;
    node.pull(name, None).await?;
    node.verify(name, image).await
}

async fn in_other_namespace(node: &UnpackNode, Pushed { name, image }: &Pushed) -> Result<()> {
    node.containerd.pull(name).await?;
    node.containerd.verify(name, image).await?;
    node.check_fallback(name, "not one of Kubernetes").await?;
    let has_snapshot = node.snapshots().await?.contains(&image.chain_ids()?[0]);
    ensure!(!has_snapshot, "Kubernetes has got a snapshot of {name}");
    Ok(())
}

/// Kills the extractor `during` one pull, and starts the next one only `after` another.
async fn with_killed_extractor(
    node: &mut UnpackNode,
    during: &Pushed,
    after: &Pushed,
) -> Result<()> {
    node.wait_until_tidy().await?;
    node.host.limit(SLOW_MEGABITS).await?;
    let pull = node.pull(&during.name, None);
    let kill = async {
        let is_extracting = || async {
            let snapshots = node.ctr(["snapshots", "list"]).output().await;
            snapshots.is_ok_and(|snapshots| snapshots.contains("-scratch"))
        };
        wait_for("the extraction to begin", DEADLINE, is_extracting).await?;
        node.kill_extractor().await?;
        node.host.limit(FAST_MEGABITS).await
    };
    tokio::try_join!(pull, kill)?;
    node.check_fallback(&during.name, "has stopped").await?;
    node.pull(&after.name, None).await?;
    node.check_fallback(&after.name, "no extractor answers")
        .await?;
    node.start_extractor().await?;
    for Pushed { name, image } in [during, after] {
        node.verify(name, image).await?;
        node.export(name, image).await?;
    }
    node.wait_until_tidy().await
}

async fn with_frozen_extractor(node: &UnpackNode, Pushed { name, image }: &Pushed) -> Result<()> {
    node.signal_extractor(Signal::STOP)?;
    node.pull(name, None).await?;
    node.signal_extractor(Signal::CONT)?;
    node.check_fallback(name, "has been silent").await?;
    node.verify(name, image).await?;
    node.wait_until_tidy().await
}

/// Checks that containerd itself fails, with the `expected` text.
async fn check_pull_fails(node: &UnpackNode, name: &str, expected: &str) -> Result<()> {
    let error = node.pull(name, None).await.err();
    let error = format!("{:#}", error.context("the pull has succeeded")?);
    ensure!(error.contains(expected), "{error}");
    Ok(())
}
