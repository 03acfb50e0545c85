//! The setup that all contestants share: a registry with an image, hosts and links.

use anyhow::Result;
use futures_util::future::try_join_all;

use super::args::RolloutSettings;
use crate::lab::client::REPOSITORY;
use crate::lab::image::LabImage;
use crate::lab::netns::{Host, limit_all};
use crate::lab::registry::{LabRegistry, RegistryAccess, RegistryTraffic};
use crate::lab::skopeo::{self, LoginKind};
use crate::lab::world::World;

/// A slow uplink has the normal rate divided by this.
const SLOW_DIVISOR: u32 = 4;

/// A registry with an image, and the hosts that pull it.
#[derive(Debug)]
pub(crate) struct RolloutCourse {
    /// Uses plain HTTP, because each contestant has a different TLS stack.
    pub(crate) registry: LabRegistry,
    pub(crate) hosts: Vec<Host>,
    pub(crate) image: LabImage,
}

impl RolloutCourse {
    /// Starts the registry, connects the hosts and pushes the image. The links are not limited yet.
    pub(crate) async fn set(world: &mut World, settings: &RolloutSettings) -> Result<Self> {
        let registry = LabRegistry::start(world, RegistryAccess::Plain).await?;
        let hosts = world.hosts(settings.nodes).await?;
        let image = LabImage::of_noise(
            &world.directory("image")?,
            &format!("bench {}", settings.seed),
            &settings.image,
        )?;
        let name = registry.image(REPOSITORY);
        skopeo::push(
            world,
            &registry.host,
            registry.route(),
            LoginKind::None,
            &image,
            &name,
        )
        .await?;
        Ok(Self {
            registry,
            hosts,
            image,
        })
    }

    /// Limits all links, and gives the nodes in `slow` a slower uplink.
    pub(crate) async fn shape(&self, settings: &RolloutSettings, slow: &[usize]) -> Result<()> {
        self.registry.host.limit(settings.registry_rate).await?;
        limit_all(&self.hosts, settings.rate).await?;
        let slow = slow
            .iter()
            .map(|node| self.hosts[*node].limit_egress(slow_rate(settings)));
        try_join_all(slow).await.map(drop)
    }

    /// Waits until the registry is idle and returns its traffic according to its log and its host's
    /// interface.
    pub(crate) async fn count(&mut self) -> Result<(RegistryTraffic, u64)> {
        Ok((
            self.registry.sent().await?,
            self.registry.host.left_bytes().await?,
        ))
    }
}

pub(crate) fn slow_rate(settings: &RolloutSettings) -> u32 {
    (settings.rate / SLOW_DIVISOR).max(1)
}
