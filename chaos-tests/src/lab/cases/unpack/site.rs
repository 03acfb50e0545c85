//! Sets the stage: a cluster of nodes, and images in their registry.

use anyhow::{Result, anyhow};
use futures_util::future::try_join_all;
use serde_json::{Value, json};

use super::node::{NodeKind, UnpackNode};
use crate::lab::cluster::LabCluster;
use crate::lab::image::{LabImage, LayerFormat, TAG};
use crate::lab::netns::Host;
use crate::lab::registry::LabRegistry;
use crate::lab::skopeo::{self, LoginKind};
use crate::lab::world::World;

/// A rate at which a pull of a few MiB takes long enough to be disturbed.
pub(super) const SLOW_MEGABITS: u32 = 2;

/// A rate that limits nothing.
pub(super) const FAST_MEGABITS: u32 = 10_000;

/// An image in the registry.
pub(super) struct Pushed {
    pub(super) name: String,
    pub(super) image: LabImage,
}

/// Starts a cluster with a node of each kind, on the first of `hosts`.
pub(super) async fn start_nodes<const COUNT: usize>(
    world: &World,
    hosts: &[Host],
    registry: &LabRegistry,
    kinds: [NodeKind; COUNT],
    config: &Value,
) -> Result<(LabCluster, [UnpackNode; COUNT])> {
    // Each node fills this section in.
    let mut config = config.clone();
    config["unpack"] = json!({});
    let mut cluster =
        LabCluster::install(world, &hosts[..COUNT], registry.route(), &config).await?;
    let agents = cluster.agents.iter_mut().zip(kinds);
    let starts = agents.map(|(agent, kind)| UnpackNode::start(world, agent, kind));
    let nodes = try_join_all(starts).await?.try_into();
    cluster.wait_for_members(COUNT).await?;
    Ok((cluster, nodes.map_err(|_| anyhow!("too few nodes"))?))
}

pub(super) async fn push(
    world: &World,
    registry: &LabRegistry,
    repository: &str,
    image: LabImage,
) -> Result<Pushed> {
    push_as(world, registry, repository, TAG, image).await
}

/// Pushes an image with this tag. An open registry ignores the credentials.
pub(super) async fn push_as(
    world: &World,
    registry: &LabRegistry,
    repository: &str,
    tag: &str,
    image: LabImage,
) -> Result<Pushed> {
    let name = format!("{}/{repository}:{tag}", registry.name);
    let host = &registry.host;
    let route = registry.route();
    skopeo::push(world, host, route, LoginKind::Right, &image, &name).await?;
    Ok(Pushed { name, image })
}

/// Pushes an image that checks its own files, and shares no layer with another repository's.
pub(super) async fn push_runnable(
    world: &World,
    registry: &LabRegistry,
    repository: &str,
    format: LayerFormat,
) -> Result<Pushed> {
    let image = LabImage::build(&world.directory(repository)?, repository, &[2 << 20])?;
    push(world, registry, repository, image.compressed(format)?).await
}
