//! A client that notices how it is served: it pulls an image through its agent as a mirror, or from the registry itself,
//! like docker with three blobs at a time, checks every digest, tries nothing twice, and tells how long it waited for bytes.
//!
//! Curl says what came and not when; real clients try again by themselves, which hides what they were put through.

mod fetch;
pub(crate) mod http;

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, bail, ensure};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

pub(crate) use fetch::{REPOSITORY, pull};

use super::command::Run;
use super::cpu::Ticks;
use super::image::Image;
use super::netns::Host;

/// How long a pull may take. Over the links of the lab it takes some seconds; what disturbs it adds up to half a minute,
/// and a machine that is busy otherwise slows all of it.
const PULL_DEADLINE: Duration = Duration::from_secs(150);

/// What a client is told.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Order {
    /// The registry's name in image names.
    pub(crate) registry: String,
    pub(crate) manifest: String,
    /// Whether the registry is asked, over plain HTTP, and not the local agent.
    pub(crate) direct: bool,
    /// Whether only config and last layer are asked for: a node may hold the others.
    pub(crate) last_layer_only: bool,
    /// When to begin, so that clients on many hosts do it together; None for at once.
    pub(crate) at: Option<SystemTime>,
}

/// One blob as the client got it, with the digest that it should have.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Received {
    pub(crate) digest: String,
    pub(crate) bytes: u64,
    /// From the request to the first byte of the body.
    pub(crate) first_byte: Duration,
    /// The longest wait for a further byte of the body.
    pub(crate) longest_gap: Duration,
}

/// A whole pull.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Pulled {
    /// Config and layers, in the manifest's order, of those that were asked for.
    pub(crate) blobs: Vec<Received>,
    /// When the manifest was asked for.
    pub(crate) began: SystemTime,
    /// From the manifest's request to the last byte.
    pub(crate) took: Duration,
}

/// Clients on several nodes, under way or done.
#[derive(Debug)]
pub(crate) struct Pulls {
    running: JoinSet<(usize, Result<Pulled>)>,
    /// By node; None where the client is under way.
    ended: BTreeMap<usize, Option<Result<Pulled>>>,
    pub(crate) began: Ticks,
}

impl Order {
    /// A whole pull through the local agent, at once.
    pub(crate) fn new(registry: &str, manifest: &str) -> Self {
        let (registry, manifest) = (registry.to_owned(), manifest.to_owned());
        Self {
            registry,
            manifest,
            direct: false,
            last_layer_only: false,
            at: None,
        }
    }

    /// The client on `host` that does it.
    pub(crate) fn client(&self, host: &Host) -> Result<Run> {
        Ok(host
            .run_inside("client")?
            .arg(serde_json::to_string(self)?)
            .within(PULL_DEADLINE))
    }
}

impl Pulled {
    /// Waits for a client; any error of any blob is one of the pull.
    pub(crate) async fn by(client: Run) -> Result<Self> {
        serde_json::from_str(&client.output().await?).context("not what a client prints")
    }

    /// Checks that all of `image` came.
    pub(crate) fn check(&self, image: &Image) -> Result<()> {
        let got = self.blobs.iter().map(|blob| (&blob.digest, blob.bytes));
        ensure!(
            got.eq(image.blobs.iter().map(|blob| (&blob.digest, blob.bytes))),
            "another image came: {self:?}"
        );
        Ok(())
    }
}

impl Pulls {
    /// Starts clients, by node. With `image`, each has to name all blobs of it in the end.
    pub(crate) fn begin(clients: BTreeMap<usize, Run>, image: Option<&Image>) -> Result<Self> {
        let ended = clients.keys().map(|node| (*node, None)).collect();
        let pulls = clients.into_iter().map(|(node, client)| {
            let image = image.cloned();
            async move {
                let pulled = Pulled::by(client).await;
                let checked = pulled.and_then(|pulled| {
                    image
                        .map_or(Ok(()), |image| pulled.check(&image))
                        .map(|()| pulled)
                });
                (node, checked)
            }
        });
        Ok(Self {
            running: pulls.collect(),
            ended,
            began: Ticks::now()?,
        })
    }

    /// Waits for the clients of `whose`. An error names every one of them that failed.
    pub(crate) async fn finish(&mut self, whose: impl Fn(usize) -> bool) -> Result<()> {
        while self
            .ended
            .iter()
            .any(|(node, pulled)| pulled.is_none() && whose(*node))
        {
            let (node, pulled) = self
                .running
                .join_next()
                .await
                .context("a client without an end")??;
            self.ended.insert(node, Some(pulled));
        }
        let of_these = self.ended.iter().filter(|(node, _)| whose(**node));
        let failures = of_these.filter_map(|(node, pulled)| match pulled {
            Some(Err(error)) => Some(format!("h{}: {error:#}", node + 1)),
            _ => None,
        });
        let failures: Vec<String> = failures.collect();
        if !failures.is_empty() {
            bail!("{} clients failed: {}", failures.len(), failures.join("; "));
        }
        Ok(())
    }

    /// What the clients of `whose` got that have finished.
    pub(crate) fn finished(&self, whose: impl Fn(usize) -> bool) -> Vec<Pulled> {
        let of_these = self.ended.iter().filter(|(node, _)| whose(**node));
        of_these
            .filter_map(|(_, pulled)| pulled.as_ref()?.as_ref().ok().cloned())
            .collect()
    }
}

/// Everybody but these.
pub(crate) fn all_but(these: &[usize]) -> impl Fn(usize) -> bool + use<'_> {
    |node| !these.contains(&node)
}

/// Waits until the clock shows `at`; not at all where that is past.
pub(crate) async fn wait_until(at: SystemTime) {
    tokio::time::sleep(at.duration_since(SystemTime::now()).unwrap_or_default()).await;
}
