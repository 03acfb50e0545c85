//! The setup that all contestants share: a registry with an image, hosts and links.

use std::path::Path;

use anyhow::Result;
use darter_common::image::DOCKER_MANIFEST;
use futures_util::future::try_join_all;

use super::args::{BenchClient, RolloutMode, RolloutSettings, RuntimeStore};
use crate::lab::client::REPOSITORY;
use crate::lab::image::{LabImage, TAG};
use crate::lab::netns::{Host, limit_all};
use crate::lab::registry::{LabRegistry, RegistryAccess, RegistryTraffic};
use crate::lab::skopeo::{self, LoginKind};
use crate::lab::world::World;

/// A slow uplink has the normal rate divided by this.
const SLOW_DIVISOR: u32 = 4;

/// The burst of the links in `scale`. The usual one would last two seconds at 1 Mb/s.
const SCALE_BURST_KIB: u32 = 32;

/// A registry with an image, and the hosts that pull it.
#[derive(Debug)]
pub(crate) struct RolloutCourse {
    /// Uses plain HTTP, because each contestant has a different TLS stack.
    pub(crate) registry: LabRegistry,
    pub(crate) hosts: Vec<Host>,
    /// The host of a contestant's central services, if it has any.
    pub(crate) hub: Host,
    pub(crate) image: LabImage,
    /// The agents' access to containerd's blobs, if the nodes have slow disks.
    pub(crate) store: Option<RuntimeStore>,
    /// The number of zones, if the agents have any.
    pub(crate) zones: Option<usize>,
}

/// The registry's traffic according to its log, and the bytes that left each host's interface.
#[derive(Clone, Debug)]
pub(crate) struct CourseTraffic {
    pub(crate) logged: RegistryTraffic,
    pub(crate) registry_bytes: u64,
    pub(crate) hub_bytes: u64,
    pub(crate) nodes_bytes: Vec<u64>,
}

/// Builds the image of a series in the directory `layout`.
pub(super) fn build_image(layout: &Path, settings: &RolloutSettings) -> Result<LabImage> {
    let seed = format!("bench {}", settings.seed);
    let layers = &settings.image;
    match settings.client {
        _ if settings.mode == RolloutMode::Disk => {
            LabImage::of_gzip(layout, &seed, layers, settings.disk.unpacked)
        }
        BenchClient::Simple => LabImage::of_noise(layout, &seed, layers),
        BenchClient::Containerd(_) => LabImage::of_packed_noise(layout, &seed, layers),
    }
}

impl RolloutCourse {
    /// Starts the registry, connects the hosts and pushes the image. The links are not limited yet.
    pub(crate) async fn set(
        world: &mut World,
        settings: &RolloutSettings,
        image: &LabImage,
    ) -> Result<Self> {
        let registry = LabRegistry::start(world, RegistryAccess::Plain).await?;
        let hosts = world.hosts(settings.hosts()).await?;
        let hub = world.host("hub").await?;
        let name = registry.image(REPOSITORY);
        skopeo::push(
            world,
            &registry.host,
            registry.route(),
            LoginKind::None,
            image,
            &name,
        )
        .await?;
        Ok(Self {
            registry,
            hosts,
            hub,
            image: image.clone(),
            store: (settings.mode == RolloutMode::Disk).then_some(settings.disk.store),
            zones: settings.zones,
        })
    }

    /// Points the image's tag at a manifest in Docker's format, with the same blobs.
    pub(crate) async fn use_docker_manifest(&mut self) -> Result<()> {
        let file = self.image.write_docker_manifest()?;
        let registry = &self.registry.name;
        let url = format!("http://{registry}/v2/{REPOSITORY}/manifests/{TAG}");
        let content_type = format!("Content-Type: {DOCKER_MANIFEST}");
        let curl = self.registry.host.run("curl");
        let options = [
            "-sS",
            "--fail",
            "--header",
            &content_type,
            &url,
            "--upload-file",
        ];
        curl.args(options).arg(file).output().await.map(drop)
    }

    /// Limits all links, and gives the nodes in `slow` a slower uplink.
    pub(crate) async fn shape(&self, settings: &RolloutSettings, slow: &[usize]) -> Result<()> {
        if settings.mode == RolloutMode::Scale {
            let mut rates = vec![settings.rate; self.hosts.len()];
            rates[settings.nodes - 1] = settings.slow_host.unwrap_or(settings.rate);
            let others = [
                (&self.registry.host, settings.registry_rate),
                (&self.hub, settings.hub_rate()),
            ];
            let links = self.hosts.iter().zip(rates).chain(others);
            let limits = links.map(|(host, rate)| host.limit_with_burst(rate, SCALE_BURST_KIB));
            return try_join_all(limits).await.map(drop);
        }
        self.registry.host.limit(settings.registry_rate).await?;
        self.hub.limit(settings.hub_rate()).await?;
        limit_all(&self.hosts, settings.rate).await?;
        let slow = slow
            .iter()
            .map(|node| self.hosts[*node].limit_egress(slow_rate(settings)));
        try_join_all(slow).await.map(drop)
    }

    /// Waits until the registry is idle, and returns the traffic so far.
    pub(crate) async fn count(&mut self) -> Result<CourseTraffic> {
        Ok(CourseTraffic {
            logged: self.registry.sent().await?,
            registry_bytes: self.registry.host.left_bytes().await?,
            hub_bytes: self.hub.left_bytes().await?,
            nodes_bytes: try_join_all(self.hosts.iter().map(Host::left_bytes)).await?,
        })
    }
}

impl CourseTraffic {
    /// Returns the traffic since `before`, an earlier count of the same course.
    pub(crate) fn since(self, before: &Self) -> Self {
        let nodes = self.nodes_bytes.iter().zip(&before.nodes_bytes);
        Self {
            logged: self.logged.since(&before.logged),
            registry_bytes: self.registry_bytes - before.registry_bytes,
            hub_bytes: self.hub_bytes - before.hub_bytes,
            nodes_bytes: nodes.map(|(now, before)| now - before).collect(),
        }
    }
}

pub(crate) fn slow_rate(settings: &RolloutSettings) -> u32 {
    (settings.rate / SLOW_DIVISOR).max(1)
}
