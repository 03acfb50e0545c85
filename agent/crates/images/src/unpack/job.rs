//! Unpacks one image, and removes the leases that have ended. Only one job runs at a time.
//!
//! A *lease* here is containerd's: it protects blobs and snapshots from the garbage collector. A
//! *pull* is containerd's pull of an image. A *work lease* protects what the running job uses, and
//! an *image's lease* protects the unpacked image until containerd pulls it (see `leases`).

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use darter_common::hash::sha256;
use darter_exchange::pull::Pulls;
use darter_tracker::Digest;
use futures_util::{TryStreamExt as _, stream};
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, timeout};

use super::JOB_TIMEOUT;
use super::leases::{self, LeaseView};
use super::space::RuntimeDisks;
use crate::containerd::RuntimeClient;
use crate::content;
use crate::plan::{UnpackState, UnpackStep};

/// How often a job checks whether containerd is pulling, and whether the disks are full.
const WATCH_INTERVAL: Duration = Duration::from_millis(100);

/// How long after its planned end a lease expires by itself. A running agent deletes it earlier, at
/// a time when no pull runs, because containerd 1.6 may garbage-collect an existing snapshot that a
/// running pull is about to reuse.
const EXPIRY_DELAY: Duration = Duration::from_secs(10 * 60);

/// The longest wait for pulls to end. The job then goes on, because some nodes never stop pulling.
const WAIT_MAX: Duration = Duration::from_secs(3 * 60);

/// The number of times that pulls may interrupt the work on one layer. After that, the job goes on
/// during pulls.
const RESTARTS_MAX: usize = 3;

/// The number of attempts to copy one layer from peers.
const COPY_ATTEMPTS: usize = 3;

/// The delay between those attempts.
const COPY_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The reason that a job has ended early.
#[derive(Debug, thiserror::Error)]
pub(super) enum JobError {
    #[error("unpacking would leave less than unpack.min_free, or a tenth of the inodes, free")]
    Space,
    #[error(
        "cache.runtime_blobs (the chart's runtimeBlobs) is not this containerd's directory, so \
         its free space is unknown"
    )]
    WrongBlobDirectory,
    #[error("layer {0} does not match its diff ID in the image's configuration")]
    DiffId(Digest),
    #[error("layer {0} was not unpacked: {1}")]
    Layer(Digest, io::Error),
    #[error("a call to containerd failed: {0}")]
    Runtime(#[from] io::Error),
}

/// A connection to containerd, with the settings for unpacking.
pub(super) struct UnpackJob {
    pub(super) runtime: RuntimeClient,
    pub(super) disks: RuntimeDisks,
    /// The agent's own pulls, through which it reads the layers.
    pub(super) pulls: Arc<Pulls>,
    /// How long an unpacked image waits for its pull (`unpack.ttl`).
    pub(super) ttl: Duration,
}

impl UnpackJob {
    /// Unpacks the missing layers, unless the disk gets too full. An unfinished image gets no lease
    /// of its own, so containerd collects its snapshots once the work leases are deleted.
    pub(super) async fn run(
        &self,
        steps: &[UnpackStep<'_>],
        state: &watch::Sender<UnpackState>,
    ) -> Result<(), JobError> {
        self.delete_ended_containerd_leases().await?;
        let ended = tokio::select! {
            ended = self.unpack(steps, state) => ended,
            error = self.wait_until_full() => Err(error),
        };
        ended.and(
            self.delete_ended_containerd_leases()
                .await
                .map_err(JobError::from),
        )
    }

    /// Deletes the agent's leases that are no longer needed, as [`LeaseView::next_to_delete`]
    /// chooses them.
    pub(super) async fn delete_ended_containerd_leases(&self) -> io::Result<()> {
        // `pulled` has the top snapshot of each image that containerd has pulled. It is needed only
        // if some image's lease exists, of whatever age.
        let pulled = if self
            .leases()
            .await?
            .image_lease_ids(Duration::ZERO)
            .is_empty()
        {
            BTreeSet::new()
        } else {
            self.runtime
                .pulled_top_snapshots()
                .await
                .unwrap_or_default()
        };
        loop {
            let leases = self.leases().await?;
            // Without layers, `have_room` says whether the required free space is left now.
            let is_full = matches!(self.disks.have_room(&[]).await, Ok(false));
            let Some(id) = leases.next_to_delete(self.ttl, &pulled, is_full) else {
                return Ok(());
            };
            self.runtime.delete_lease(id).await?;
            if is_full {
                // btrfs reports freed space only after a sync.
                self.disks.sync().await;
            }
        }
    }

    /// Unpacks while containerd is not pulling, and then creates the image's lease. An interrupted
    /// layer starts again from its beginning.
    async fn unpack(
        &self,
        steps: &[UnpackStep<'_>],
        state: &watch::Sender<UnpackState>,
    ) -> Result<(), JobError> {
        let Some(top) = steps.last().map(|step| step.chain_id) else {
            return Ok(());
        };
        self.wait_for_pulls().await?;
        if self.runtime.pulled_top_snapshots().await?.contains(&top) {
            return Ok(());
        }
        let work_lease = self
            .lease_layers(leases::new_work_lease_id(), JOB_TIMEOUT, steps)
            .await?;
        self.check_disk(&work_lease).await?;
        let mut missing = self.missing(steps).await?;
        let mut restarts = 0;
        if !self.disks.have_room(missing).await? {
            return Err(JobError::Space);
        }
        loop {
            let id = leases::new_work_lease_id();
            let pull_begins = self.wait_for_leases(LeaseView::is_runtime_pulling);
            tokio::select! {
                ended = self.attempt(&id, missing, steps.len(), state) => break ended?,
                pulling = pull_begins, if restarts < RESTARTS_MAX => pulling?,
            }
            state.send_replace(UnpackState::Waiting);
            // Deleting the attempt's lease gives the garbage collector work, which slows pulls
            // down. So the lease is deleted only after the pulls.
            self.wait_for_pulls().await?;
            self.runtime.delete_lease(id).await?;
            let left = self.missing(steps).await?;
            let has_advanced = left.len() < missing.len();
            restarts = if has_advanced { 0 } else { restarts + 1 };
            missing = left;
        }
        let superseded = self.leases().await?.of_image(top);
        self.lease_layers(leases::new_image_lease_id(top), self.ttl, steps)
            .await?;
        for id in superseded {
            self.runtime.delete_lease(id).await?;
        }
        Ok(())
    }

    /// Checks that the disk whose free space is measured is containerd's. If the directory of the
    /// snapshots cannot be measured, this has containerd store a small blob, which must then appear
    /// in the configured directory of blobs.
    async fn check_disk(&self, leased_client: &RuntimeClient) -> Result<(), JobError> {
        if self.disks.can_measure_snapshots().await {
            return Ok(());
        }
        // The ID serves only as content that no earlier blob has.
        let test_blob = Bytes::from(leases::new_work_lease_id());
        let digest = sha256(&test_blob);
        let length = test_blob.len() as u64;
        leased_client
            .write_blob(digest, length, stream::iter([Ok(test_blob)]))
            .await?;
        if self.disks.has_blob(digest).await {
            Ok(())
        } else {
            Err(JobError::WrongBlobDirectory)
        }
    }

    /// Copies the `missing` layers into containerd, which extracts each while the next is copied.
    /// `id` names this attempt's lease, and `layers` is the number of all layers of the image.
    async fn attempt(
        &self,
        id: &str,
        missing: &[UnpackStep<'_>],
        layers: usize,
        state: &watch::Sender<UnpackState>,
    ) -> Result<(), JobError> {
        let leased_client = self.lease(id.to_owned(), JOB_TIMEOUT).await?;
        let copied = Semaphore::new(0);
        let copy = async {
            for step in missing {
                let failed = |error| JobError::Layer(step.blob, error);
                self.copy(&leased_client, step).await.map_err(failed)?;
                copied.add_permits(1);
            }
            Ok(())
        };
        let extract = async {
            for (done, step) in (layers - missing.len()..).zip(missing) {
                state.send_replace(UnpackState::Working { done, layers });
                copied.acquire().await.map_err(io::Error::other)?.forget();
                extract(&leased_client, &format!("{id}-{done}"), step).await?;
            }
            Ok(())
        };
        tokio::try_join!(copy, extract).map(drop)
    }

    /// Returns the steps above the highest snapshot that exists.
    async fn missing<'a>(&self, steps: &'a [UnpackStep<'a>]) -> io::Result<&'a [UnpackStep<'a>]> {
        for (at, step) in steps.iter().enumerate().rev() {
            if self.runtime.has_snapshot(step.chain_id).await? {
                return Ok(&steps[at + 1..]);
            }
        }
        Ok(steps)
    }

    /// Copies a layer from the cache or from peers into containerd's content store.
    async fn copy(&self, leased_client: &RuntimeClient, step: &UnpackStep<'_>) -> io::Result<()> {
        let task = step.layer.task;
        let length = step.layer.length;
        let mut attempts = 1;
        while !leased_client.has_blob(step.blob).await? {
            let chunks = content::open_without_upstream(&self.pulls, task, length, 0..length).await;
            let chunks = chunks.map_err(io::Error::other)?.map_err(io::Error::other);
            match leased_client.write_blob(step.blob, length, chunks).await {
                Err(_) if attempts < COPY_ATTEMPTS => sleep(COPY_RETRY_DELAY).await,
                written => return written,
            }
            attempts += 1;
        }
        Ok(())
    }

    /// Waits until containerd has stopped pulling, for at most [`WAIT_MAX`].
    async fn wait_for_pulls(&self) -> io::Result<()> {
        let ended = timeout(
            WAIT_MAX,
            self.wait_for_leases(|leases| !leases.is_runtime_pulling()),
        );
        ended.await.unwrap_or(Ok(()))
    }

    async fn wait_for_leases(&self, condition: impl Fn(&LeaseView) -> bool) -> io::Result<()> {
        while !condition(&self.leases().await?) {
            sleep(WATCH_INTERVAL).await;
        }
        Ok(())
    }

    async fn wait_until_full(&self) -> JobError {
        loop {
            sleep(WATCH_INTERVAL).await;
            match self.disks.have_room(&[]).await {
                Ok(true) => {}
                Ok(false) => return JobError::Space,
                Err(error) => return error.into(),
            }
        }
    }

    async fn leases(&self) -> io::Result<LeaseView> {
        let leases = self.runtime.expiring_leases().await?;
        Ok(LeaseView::new(leases, SystemTime::now()))
    }

    /// Creates a lease that is needed for `time`, and returns a client that works under it.
    async fn lease(&self, id: String, time: Duration) -> io::Result<RuntimeClient> {
        let until = SystemTime::now() + time + EXPIRY_DELAY;
        self.runtime.create_lease(id, until).await
    }

    /// Creates a lease for the layers and snapshots of an image.
    async fn lease_layers(
        &self,
        id: String,
        time: Duration,
        steps: &[UnpackStep<'_>],
    ) -> io::Result<RuntimeClient> {
        let lease = self.lease(id, time).await?;
        for step in steps {
            lease.add_to_lease(step.blob, step.chain_id).await?;
        }
        Ok(lease)
    }
}

/// Extracts a layer into a new snapshot, whose name `key` is used only once. Commits the snapshot
/// if the extracted archive matches the layer's diff ID, and its length is possible for a tar
/// archive.
async fn extract(
    leased_client: &RuntimeClient,
    key: &str,
    step: &UnpackStep<'_>,
) -> Result<(), JobError> {
    let failed = |error| JobError::Layer(step.blob, error);
    let layer = step.layer;
    let extracted = leased_client
        .extract_layer(key, step.parent, &layer.media_type, step.blob, layer.length)
        .await;
    let (archive_digest, archive_length) = extracted.map_err(failed)?;
    if !step.matches_extracted_archive(&archive_digest, archive_length) {
        return Err(JobError::DiffId(step.blob));
    }
    leased_client
        .commit_snapshot(step.chain_id, key)
        .await
        .map_err(failed)
}
