//! A *job* does one thing for one image, as its [`Purpose`] says.

use std::io;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use darter_common::lock::lock;
use darter_store::DiskSpace;
use darter_tracker::Digest;
use tokio::io::AsyncReadExt as _;
use tokio::time::{sleep, timeout};
use tokio_util::io::ReaderStream;

use super::agent::Agent;
use super::error::JobError;
use super::snapshots::SnapshotWriter;
use super::state::{AHEAD_MAX, Extractor, PULLS_MAX};
use super::{leases, space, sweep};
use crate::containerd::{RuntimeClient, WRITE_BYTES_MAX};
use crate::image::ImageName;
use crate::plan::{UnpackPlan, UnpackState, UnpackStep};
use crate::unpack::protocol::{AheadLimits, Purpose};

/// The layers of a pull that are extracted at once, on three threads each.
const PULL_LAYERS_AT_ONCE: usize = 16;

/// The same when nobody waits.
const AHEAD_LAYERS_AT_ONCE: usize = 2;

/// The timeout for a job, including its wait for other jobs.
const JOB_TIMEOUT: Duration = Duration::from_secs(3600);

/// A lease expires by itself this long after it is no longer needed. The delay lets the sweep delete
/// it first, at a time when no pull runs.
const LEASE_EXPIRY_DELAY: Duration = Duration::from_secs(10 * 60);

/// How long a released pull has to take over its snapshots, before its layers are copied.
const PULL_END_TIMEOUT: Duration = Duration::from_secs(60);

/// How often a job checks whether a pull has ended, or whether the disk is full.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

struct Job<'a> {
    extractor: &'a Extractor,
    agent: &'a Agent<'a>,
    /// It works under the job's lease.
    runtime: RuntimeClient,
    snapshots_folder: PathBuf,
    lease_id: String,
    steps: Vec<UnpackStep<'a>>,
}

/// Runs a job, and reports its final state.
pub(super) async fn run(
    extractor: &Extractor,
    agent: Agent<'_>,
    plan: &UnpackPlan,
    purpose: Purpose,
) {
    if !plan.is_for_own_platform() {
        return agent.report(UnpackState::OtherPlatform);
    }
    let lease_id = match purpose {
        Purpose::Pull { .. } => leases::new_pull_lease_id(),
        _ => leases::new_work_lease_id(),
    };
    lock(&extractor.leases_in_use).insert(lease_id.clone());
    let result = execute(extractor, &agent, plan, purpose, lease_id.clone()).await;
    lock(&extractor.leases_in_use).remove(&lease_id);
    agent.report(match result {
        Ok(()) => UnpackState::Done,
        Err(JobError::Skipped(reason)) => UnpackState::Skipped(reason),
        Err(error) => UnpackState::Failed(error.to_string()),
    });
}

async fn execute(
    extractor: &Extractor,
    agent: &Agent<'_>,
    plan: &UnpackPlan,
    purpose: Purpose,
    lease_id: String,
) -> Result<(), JobError> {
    let (runtime, snapshots_folder) = extractor.connect().await.map_err(JobError::Skipped)?;
    let job = Job {
        extractor,
        agent,
        runtime: runtime.under_lease(&lease_id),
        snapshots_folder,
        lease_id,
        // The plan may come from another member, so `steps` also validates it.
        steps: plan.steps().map_err(JobError::skipped)?,
    };
    let writer = SnapshotWriter::new(extractor, agent, &job.runtime, &job.lease_id, &job.steps);
    let work = async {
        match purpose {
            Purpose::Pull { config } => job.extract_for_pull(&writer, config).await,
            Purpose::StoreLayers { manifest } => job.store_skipped(manifest).await,
            Purpose::Preheat(limits) => job.extract_ahead(&writer, limits).await,
            Purpose::Rollout(limits) => {
                job.check_container_uses(&plan.name).await?;
                job.extract_ahead(&writer, limits).await
            }
        }
    };
    let result = tokio::select! {
        result = work => result,
        () = agent.has_gone.cancelled() => Err(JobError::skipped("the agent has gone")),
        () = sleep(JOB_TIMEOUT) => Err(JobError::skipped("not finished within an hour")),
    };
    // containerd's own pull may need the space, so this comes before the final state.
    writer.delete_uncommitted_files().await;
    result
}

impl Job<'_> {
    async fn extract_for_pull(
        &self,
        writer: &SnapshotWriter<'_>,
        config: Digest,
    ) -> Result<(), JobError> {
        // A request does not show containerd's namespace, and docker has a containerd too.
        if !self.runtime.is_fetching_config(config).await? {
            return Err(JobError::skipped("the pull was not one of Kubernetes"));
        }
        let is_busy =
            |_| JobError::Skipped(format!("{PULLS_MAX} other pulls were being extracted"));
        let permit = self.extractor.pull_permits.try_acquire().map_err(is_busy)?;
        let first = self.first_missing_snapshot().await?;
        if first == self.steps.len() {
            return Ok(());
        }
        self.create_lease(&self.lease_id, JOB_TIMEOUT).await?;
        writer.write_from(first, PULL_LAYERS_AT_ONCE).await?;
        self.agent.report(UnpackState::Done);
        drop(permit);
        let _ = timeout(PULL_END_TIMEOUT, self.wait_for_pull_to_end()).await;
        Ok(())
    }

    /// Waits until the image itself keeps its snapshots, so that the job's lease may go.
    async fn wait_for_pull_to_end(&self) -> io::Result<()> {
        loop {
            sleep(POLL_INTERVAL).await;
            let pulled = self.runtime.top_snapshots_of_pulled_images().await?;
            if pulled.contains(&self.top_snapshot()) {
                return Ok(());
            }
        }
    }

    fn top_snapshot(&self) -> Digest {
        // A valid plan has a layer.
        self.steps[self.steps.len() - 1].chain_id
    }

    async fn store_skipped(&self, manifest: Digest) -> Result<(), JobError> {
        // With `discard_unpacked_layers`, the manifest refers to no layer.
        let kept = self.runtime.blobs_kept_by(manifest).await?;
        self.create_lease(&self.lease_id, JOB_TIMEOUT).await?;
        for (index, step) in self.steps.iter().enumerate() {
            // containerd fetches a layer without a snapshot itself.
            if kept.contains(&step.blob_digest) && self.runtime.has_snapshot(step.chain_id).await? {
                self.store_layer(index).await?;
            }
        }
        Ok(())
    }

    /// A rolling update is likely to start an image only where its repository is in use.
    async fn check_container_uses(&self, name: &ImageName) -> Result<(), JobError> {
        let runtime = &self.runtime;
        let images = runtime.images_used_by_containers(name.repository_path());
        let is_of_repository = |image: &String| {
            let image = image.parse::<ImageName>();
            image.is_ok_and(|image| image.qualified_repository() == name.qualified_repository())
        };
        if images.await?.iter().any(is_of_repository) {
            Ok(())
        } else {
            Err(JobError::skipped("no container here uses its repository"))
        }
    }

    /// Unpacks and stores the missing layers, and leases the image until its pull. An unfinished
    /// image gets no such lease, so containerd collects its snapshots.
    async fn extract_ahead(
        &self,
        writer: &SnapshotWriter<'_>,
        limits: AheadLimits,
    ) -> Result<(), JobError> {
        let extractor = self.extractor;
        *lock(&extractor.ahead_limits) = Some(limits);
        let is_busy = |_| JobError::Skipped(format!("{AHEAD_MAX} images are waiting already"));
        let _permit = extractor.ahead_permits.try_acquire().map_err(is_busy)?;
        let _turn = extractor.ahead_turn.lock().await;
        let top = self.top_snapshot();
        let pulled = self.runtime.top_snapshots_of_pulled_images().await?;
        if pulled.contains(&top) {
            return Ok(());
        }
        sweep::sweep(extractor, &self.runtime, &self.snapshots_folder).await?;
        self.create_lease(&self.lease_id, JOB_TIMEOUT).await?;
        self.add_image_to(&self.runtime).await?;
        let first = self.first_missing_snapshot().await?;
        if !space::has_room(
            &self.snapshots_folder,
            &self.steps[first..],
            limits.min_free,
        )? {
            return Err(JobError::too_little_space());
        }
        let work = async {
            writer.write_from(first, AHEAD_LAYERS_AT_ONCE).await?;
            for index in first..self.steps.len() {
                self.store_layer(index).await?;
            }
            Ok(())
        };
        tokio::select! {
            result = work => result,
            result = self.fail_once_disk_is_full(limits.min_free) => result,
        }?;
        self.lease_until_pull(top, limits.ttl).await
    }

    async fn fail_once_disk_is_full(&self, min_free: DiskSpace) -> Result<(), JobError> {
        while space::has_room(&self.snapshots_folder, &[], min_free)? {
            sleep(POLL_INTERVAL).await;
        }
        Err(JobError::too_little_space())
    }

    async fn lease_until_pull(&self, top: Digest, ttl: Duration) -> Result<(), JobError> {
        let leases = sweep::unused_leases(self.extractor, &self.runtime).await?;
        let id = leases::new_image_lease_id(top);
        self.create_lease(&id, ttl).await?;
        self.add_image_to(&self.runtime.under_lease(&id)).await?;
        for superseded in leases.lease_ids_of_image(top) {
            self.runtime.delete_lease(superseded).await?;
        }
        Ok(())
    }

    /// Returns the index that follows the highest layer whose snapshot exists.
    async fn first_missing_snapshot(&self) -> io::Result<usize> {
        for (index, step) in self.steps.iter().enumerate().rev() {
            if self.runtime.has_snapshot(step.chain_id).await? {
                return Ok(index + 1);
            }
        }
        Ok(0)
    }

    /// Copies a layer into containerd's content store, which verifies it.
    async fn store_layer(&self, index: usize) -> Result<(), JobError> {
        let step = &self.steps[index];
        let _lock = self.extractor.blob_locks.lock(step.blob_digest).await;
        if self.runtime.has_blob(step.blob_digest).await? {
            return Ok(());
        }
        let length = step.layer.length;
        let blob = self.agent.request_layer(index).await?.take(length);
        let chunks = ReaderStream::with_capacity(blob, WRITE_BYTES_MAX);
        let written = self.runtime.write_blob(step.blob_digest, length, chunks);
        Ok(written.await?)
    }

    async fn create_lease(&self, id: &str, needed_for: Duration) -> io::Result<()> {
        let until = SystemTime::now() + needed_for + LEASE_EXPIRY_DELAY;
        self.runtime.create_lease(id, until).await
    }

    /// Adds the image's layers and snapshots to the lease of `leased`.
    async fn add_image_to(&self, leased: &RuntimeClient) -> io::Result<()> {
        for step in &self.steps {
            leased.lease_blob(step.blob_digest).await?;
            leased.lease_snapshot(step.chain_id).await?;
        }
        Ok(())
    }
}
