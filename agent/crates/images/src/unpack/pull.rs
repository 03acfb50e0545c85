//! Has the extractor unpack an image while containerd waits for its configuration.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use darter_tracker::{Digest, TaskId};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::Unpacker;
use super::client::{ClientError, LayerStream, run_job};
use super::protocol::Purpose;
use crate::plan::{PlanError, PlannedLayer, UnpackPlan, UnpackState};

/// How long the agent waits for a stopped extractor, to give containerd the layers that a pull has
/// skipped. Kubernetes restarts a crashing container within five minutes.
const RESTART_TIMEOUT: Duration = Duration::from_secs(6 * 60);

/// How often it tries in that time.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A pull of containerd that has got an image's manifest, and waits for its configuration.
pub struct WaitingPull {
    /// The image's name in reports.
    pub name: String,
    /// The digest of the manifest.
    pub manifest: Digest,
    /// The digest of the configuration.
    pub config: Digest,
    /// What the two describe.
    pub plan: UnpackPlan,
}

/// The layers of a [`WaitingPull`].
pub trait PullLayers: Sync {
    /// Opens a layer with the pull's own credentials.
    fn open(&self, digest: Digest) -> BoxFuture<'_, io::Result<LayerStream>>;

    /// Returns the task as which the swarm has served an opened layer, if it has.
    fn task(&self, digest: Digest) -> Option<TaskId>;
}

impl Unpacker {
    /// Returns whether an extractor has been started on this node.
    #[must_use]
    pub fn has_extractor(&self) -> bool {
        self.socket().is_ok_and(Path::exists)
    }

    /// Returns the latest pull of each image, newest first: its name, and the reason if containerd
    /// has had to unpack it.
    #[must_use]
    pub fn recent_pulls(&self) -> Vec<(String, Option<String>)> {
        // Later pulls have gone unrecorded.
        if !self.has_extractor() {
            return Vec::new();
        }
        let pulls = self.recent_pulls.lock();
        Vec::from_iter(pulls.iter().map(|(name, why)| (name.clone(), why.clone())))
    }

    /// Forgets how an image's previous pull went, because another one begins.
    pub fn forget_pull(&self, image: &str) {
        self.recent_pulls.lock().pop(image);
    }

    /// Extracts the image, and sets `may_go_on` once the snapshots exist or the extractor has
    /// stepped aside. If its receiver goes first, the work is cancelled. Afterwards containerd gets
    /// the layers that it has skipped.
    pub async fn extract_during(
        &self,
        pull: &WaitingPull,
        layers: &dyn PullLayers,
        may_go_on: watch::Sender<bool>,
    ) {
        let Ok(socket) = self.socket() else { return };
        let has_begun = AtomicBool::new(false);
        let finish = |state: &UnpackState| {
            let was_unpacked = *state == UnpackState::Done && !has_begun.load(Ordering::Relaxed);
            if !may_go_on.send_replace(true) && !was_unpacked {
                self.record(&pull.name, state);
            }
        };
        let report = |state: &UnpackState| match state {
            UnpackState::Working { .. } => has_begun.store(true, Ordering::Relaxed),
            UnpackState::Waiting => {}
            _ => finish(state),
        };
        let open = |layer: &PlannedLayer| layers.open(*layer.task.digest());
        let purpose = Purpose::Pull {
            config: pull.config,
        };
        let abandoned = may_go_on.closed().map(|()| !*may_go_on.borrow());
        let mut is_done = false;
        tokio::select! {
            result = run_job(socket, &pull.plan, purpose, &open, report) => match result {
                Ok(state) => is_done = state == UnpackState::Done,
                Err(error) => {
                    finish(&UnpackState::Failed(error.to_string()).with_sanitized_reason());
                }
            },
            true = abandoned => tracing::info!(image = pull.name, "the pull has stopped waiting"),
        }
        // A pull also skips the snapshots that a failed job, or an earlier pull's, has committed.
        if is_done || has_begun.into_inner() {
            self.store_layers(socket, pull, layers).await;
        }
    }

    /// Records a pull that containerd must unpack itself, because its image has no plan.
    pub fn record_unsuited(&self, image: &str, error: &PlanError) {
        self.record(image, &UnpackState::Skipped(error.to_string()));
    }

    fn record(&self, image: &str, state: &UnpackState) {
        let reason = match state {
            UnpackState::Skipped(reason) | UnpackState::Failed(reason) => Some(reason.clone()),
            UnpackState::OtherPlatform => Some("it is for another platform".to_owned()),
            _ => None,
        };
        match &reason {
            None => tracing::info!(%image, "extracted during the pull"),
            Some(reason) => tracing::info!(%image, reason, "left to containerd"),
        }
        self.recent_pulls.insert(image.to_owned(), reason);
    }

    /// Without its layers, containerd cannot export an image, and peers cannot read them there.
    async fn store_layers(&self, socket: &Path, pull: &WaitingPull, layers: &dyn PullLayers) {
        let open = |layer: &PlannedLayer| {
            let digest = *layer.task.digest();
            let length = layer.length;
            async move {
                // The cluster's copy spares the registry a second request.
                if let Some(task) = layers.task(digest)
                    && let Ok(chunks) = self.open_from_cluster(task, length).await
                {
                    return Ok(chunks);
                }
                layers.open(digest).await
            }
            .boxed()
        };
        let manifest = pull.manifest;
        let purpose = Purpose::StoreLayers { manifest };
        let deadline = Instant::now() + RESTART_TIMEOUT;
        let reason = loop {
            let absence = match run_job(socket, &pull.plan, purpose, &open, |_| {}).await {
                Ok(UnpackState::Failed(reason)) => break reason,
                Err(error @ ClientError::Layer(_)) => break error.to_string(),
                // containerd is away.
                Ok(UnpackState::Skipped(reason)) => reason,
                Err(error) => error.to_string(),
                Ok(_) => return,
            };
            if Instant::now() > deadline {
                break absence;
            }
            sleep(RETRY_DELAY).await;
        };
        let image = &pull.name;
        tracing::warn!(%image, reason, "containerd may lack layers, and then cannot export it");
    }
}
