//! The extractor is killed at twenty points of its work on a pull.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use super::node::{DEADLINE, NodeKind, UnpackNode};
use super::site::{Pushed, push, start_nodes};
use crate::lab::cri;
use crate::lab::image::{LabImage, LayerFormat};
use crate::lab::registry::{LabRegistry, RegistryAccess};
use crate::lab::world::World;
use chaos_support::command::{wait_every, wait_for};

const KILLS: usize = 20;

/// A snapshot is committed within a few milliseconds of its parent.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// What containerd stores before the extractor begins: the manifest and the configuration.
const STORED_AT_START: usize = 2;

/// Each pull must succeed with the right files and all layers, and nothing may outlast the image.
pub(crate) async fn killed(world: &mut World) -> Result<String> {
    let registry = LabRegistry::start(world, RegistryAccess::Open).await?;
    let hosts = world.hosts(1).await?;
    let kinds = [NodeKind::Extracting];
    let (_agent, [mut node]) = start_nodes(world, &hosts, &registry, kinds, &json!({})).await?;
    let image = LabImage::build(&world.directory("image")?, "killed", &[16 << 20; 4])?;
    let image = image.compressed(LayerFormat::Gzip)?;
    let layers = image.chain_ids()?.len();
    let pushed = push(world, &registry, "team/app", image).await?;

    let mut extracted = 0;
    for round in 0..KILLS {
        // Each layer becomes a snapshot, and then a blob.
        let stored = STORED_AT_START + 1 + round * 2 * layers / KILLS;
        let was_extracted = pull_and_kill(&mut node, &pushed, stored).await;
        extracted += usize::from(was_extracted.with_context(|| format!("round {round}"))?);
    }
    let fallbacks = KILLS - extracted;
    let kills = format!("{fallbacks} kills before the last snapshot and {extracted} after it");
    ensure!(extracted > 0 && fallbacks > 0, "{kills}");
    Ok(format!("{kills}; all files right, and nothing left"))
}

/// Kills the extractor when containerd has `stored` items. Returns whether the pull was extracted.
async fn pull_and_kill(node: &mut UnpackNode, pushed: &Pushed, stored: usize) -> Result<bool> {
    let Pushed { name, image } = pushed;
    let pull = node.pull(name, None);
    let kill = async {
        let is_due = || async { node.count_stored() >= stored };
        wait_every(POLL_INTERVAL, "the time to kill", DEADLINE, is_due).await?;
        node.kill_extractor().await?;
        node.start_extractor().await
    };
    tokio::try_join!(pull, kill)?;
    node.verify(name, image).await?;
    node.export(name, image).await?;
    node.wait_until_tidy().await?;
    cri::remove(&node.containerd.socket(), name).await?;
    let is_empty = || async { node.count_stored() == 0 };
    wait_for("an empty containerd", DEADLINE, is_empty).await?;
    Ok(node.reason_for_fallback(name).await?.is_none())
}
