//! A registry that records exactly which bytes it has sent. docker-registry logs no ranges and its
//! sockets buffer megabytes, so it cannot distinguish bytes requested twice from bytes sent twice.

mod ledger;
mod serve;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};

pub(crate) use ledger::{Coverage, Response};
pub(crate) use serve::serve;

use super::image::{LabBlob, LabImage};
use super::netns::Host;
use super::runtime::RegistryRoute;
use super::world::World;
use chaos_support::command::wait_for;
use chaos_support::daemon::Daemon;

/// The origin's port.
const PORT: u16 = 5080;

/// Time limit for the origin to start listening.
const START_DEADLINE: Duration = Duration::from_secs(10);

/// A running origin.
#[derive(Debug)]
pub(crate) struct OriginServer {
    pub(crate) host: Host,
    /// Its name in image names.
    pub(crate) name: String,
    daemon: Daemon,
}

impl OriginServer {
    /// Serves one image's layout over plain HTTP on a new host, under every repository name.
    pub(crate) async fn start(world: &mut World, image: &LabImage) -> Result<Self> {
        let host = world.host("origin").await?;
        Self::on(host, world, image).await
    }

    /// Serves the files that the image's layout has now.
    pub(crate) async fn reload(self, world: &World, image: &LabImage) -> Result<Self> {
        self.daemon.kill().await?;
        Self::on(self.host, world, image).await
    }

    async fn on(host: Host, world: &World, image: &LabImage) -> Result<Self> {
        let address = SocketAddr::from((host.address, PORT));
        let run = host
            .run_inside("origin")?
            .arg(address.to_string())
            .arg(&image.layout);
        let daemon = Daemon::start("origin", run, &world.log("origin"))?;
        let origin = Self {
            host,
            name: address.to_string(),
            daemon,
        };
        wait_for("the origin to answer", START_DEADLINE, || async {
            origin.sent().await.is_ok()
        })
        .await?;
        Ok(origin)
    }

    /// Returns the route that agents use to reach it.
    pub(crate) fn route(&self) -> RegistryRoute<'_> {
        RegistryRoute {
            name: &self.name,
            ca: None,
            proxy: None,
        }
    }

    /// Returns all responses by digest, including those in progress.
    pub(crate) async fn sent(&self) -> Result<BTreeMap<String, Vec<Response>>> {
        let url = format!("http://{}{}", self.name, serve::LEDGER_PATH);
        let text = self
            .host
            .run("curl")
            .args(["-sS", "--fail", "--max-time", "5", &url])
            .output()
            .await?;
        serde_json::from_str(&text).context("not a ledger")
    }

    /// Returns the combined coverage of these blobs.
    pub(crate) async fn covered(&self, blobs: &[LabBlob]) -> Result<Coverage> {
        let sent = self.sent().await?;
        let each = blobs
            .iter()
            .filter_map(|blob| sent.get(&blob.digest))
            .map(|responses| Coverage::of(responses));
        Ok(each.fold(Coverage::default(), |all, one| Coverage {
            sent_bytes: all.sent_bytes + one.sent_bytes,
            distinct_bytes: all.distinct_bytes + one.distinct_bytes,
            responses: all.responses + one.responses,
        }))
    }
}
