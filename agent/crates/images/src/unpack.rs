//! Has the extractor, a process of its own, unpack images into containerd's snapshots
//! (`docs/unpack.md`).
//!
//! containerd skips each layer whose snapshot exists. Nobody registers the image with containerd,
//! so a pod still needs credentials of its own to get the manifest.
//!
//! An image's *plan* has its name, its platform and its layers. This file unpacks a plan *ahead* of
//! its pull, and `rollout` finds the plans of rolling updates. `pull` unpacks one *during* its
//! pull. Both use `client`, which speaks the `protocol`.

mod client;
pub(crate) mod protocol;
mod pull;
mod rollout;

use std::io;
use std::path::Path;
use std::sync::Arc;

use darter_common::readable::sanitized;
use darter_common::table::LruTable;
use darter_config::{Config, UnpackConfig};
use darter_exchange::pull::Pulls;
use darter_tracker::TaskId;
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use tokio::time::Instant;

pub use self::client::LayerStream;
use self::client::{ClientError, run_job};
use self::protocol::{AheadLimits, Purpose};
pub use self::pull::{PullLayers, WaitingPull};
pub(crate) use self::rollout::Rollouts;
use crate::content;
use crate::image::ImageName;
use crate::plan::{PlannedLayer, UnpackPlan, UnpackState};

/// The number of images whose latest pull `darter why` can explain.
const RECENT_PULLS_MAX: usize = 256;

/// The agent's access to the extractor.
pub struct Unpacker {
    config: UnpackConfig,
    pulls: Arc<Pulls>,
    /// By image name: the reason that containerd has had to unpack it, if it has.
    recent_pulls: LruTable<String, Option<String>, RECENT_PULLS_MAX>,
}

impl Unpacker {
    pub(crate) fn new(config: &Config, pulls: Arc<Pulls>) -> Self {
        Self {
            config: config.unpack.clone(),
            pulls,
            recent_pulls: LruTable::default(),
        }
    }

    /// Unpacks an image, and returns the final state. `report` gets the intermediate states.
    pub(crate) async fn unpack(
        &self,
        plan: &UnpackPlan,
        report: impl Fn(UnpackState),
    ) -> UnpackState {
        let purpose = Purpose::Preheat(self.limits());
        self.unpack_ahead(plan, purpose, report).await
    }

    /// Unpacks the images of rolling updates, which members announce when their containerd pulls
    /// them. Never returns.
    pub(crate) async fn run(&self, rollouts: &Rollouts) {
        while let Some(plan) = rollouts.next_announced_plan().await {
            let purpose = Purpose::Rollout(self.limits());
            self.unpack_ahead(&plan, purpose, |_progress| {}).await;
        }
    }

    async fn unpack_ahead(
        &self,
        plan: &UnpackPlan,
        purpose: Purpose,
        report: impl Fn(UnpackState),
    ) -> UnpackState {
        let began = Instant::now();
        let open = |layer: &PlannedLayer| self.open_from_cluster(layer.task, layer.length).boxed();
        let report = |state: &UnpackState| {
            if !state.has_ended() {
                report(state.clone());
            }
        };
        let ended = match self.socket() {
            Err(reason) => UnpackState::Skipped(reason.to_owned()),
            Ok(socket) => match run_job(socket, plan, purpose, &open, report).await {
                Ok(state) => state,
                Err(error @ ClientError::Absent(..)) => UnpackState::Skipped(error.to_string()),
                Err(error) => UnpackState::Failed(error.to_string()).with_sanitized_reason(),
            },
        };
        let image = &plan.name;
        match &ended {
            UnpackState::Done => tracing::info!(%image, took = ?began.elapsed(), "unpacked"),
            UnpackState::Skipped(reason) => log_skipped(image, reason),
            UnpackState::Failed(reason) => tracing::warn!(%image, reason, "unpacking failed"),
            _ => {}
        }
        ended
    }

    /// Opens a layer from the cache or from peers.
    async fn open_from_cluster(&self, task: TaskId, length: u64) -> io::Result<LayerStream> {
        let chunks = content::open_without_upstream(&self.pulls, task, length, 0..length).await;
        let chunks = chunks.map_err(io::Error::other)?;
        Ok(chunks.map_err(io::Error::other).boxed())
    }

    fn socket(&self) -> Result<&Path, &'static str> {
        let socket = self.config.enabled.then_some(&*self.config.socket);
        socket.ok_or("unpack.enabled is false")
    }

    fn limits(&self) -> AheadLimits {
        AheadLimits {
            ttl: self.config.ttl,
            min_free: self.config.min_free,
        }
    }
}

fn log_skipped(image: &ImageName, reason: &str) {
    tracing::info!(%image, reason = &*sanitized(reason), "not unpacked");
}
