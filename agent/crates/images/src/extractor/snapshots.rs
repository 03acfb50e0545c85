//! Turns an image's layers into snapshots.
//!
//! containerd prepares a snapshot only once its parent is committed. To extract all layers at once,
//! a job gives each a folder in one *scratch* snapshot, and later renames that folder into place.
//! The scratch snapshot is under the job's lease, so containerd collects what a crash leaves.

use std::fs;
use std::io::{self, ErrorKind, Read};
use std::net::Shutdown;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use darter_extract::{ExtractError, Extracted, Position};
use futures_util::future::try_join_all;
use tokio::sync::{OnceCell, Semaphore, watch};
use tokio_util::task::TaskTracker;

use super::agent::Agent;
use super::error::JobError;
use super::state::Extractor;
use crate::containerd::{RuntimeClient, SnapshotFolders};
use crate::plan::{UnpackState, UnpackStep};

/// Writes the snapshots of one job.
pub(super) struct SnapshotWriter<'a> {
    extractor: &'a Extractor,
    agent: &'a Agent<'a>,
    runtime: &'a RuntimeClient,
    /// The beginning of the names of the job's uncommitted snapshots.
    key_prefix: &'a str,
    steps: &'a [UnpackStep<'a>],
    scratch_folder: OnceCell<PathBuf>,
    /// The number of layers, from the lowest up, whose snapshots exist.
    committed_count: watch::Sender<usize>,
    /// The threads that write into the scratch folder.
    threads: TaskTracker,
}

impl<'a> SnapshotWriter<'a> {
    pub(super) fn new(
        extractor: &'a Extractor,
        agent: &'a Agent<'a>,
        runtime: &'a RuntimeClient,
        key_prefix: &'a str,
        steps: &'a [UnpackStep<'a>],
    ) -> Self {
        Self {
            extractor,
            agent,
            runtime,
            key_prefix,
            steps,
            scratch_folder: OnceCell::new(),
            committed_count: watch::Sender::new(0),
            threads: TaskTracker::new(),
        }
    }

    /// Writes the snapshots from the layer with the index `first` on. Those below it must exist.
    pub(super) async fn write_from(&self, first: usize, at_once: usize) -> Result<(), JobError> {
        self.set_committed_count(first);
        if let Some(parent) = self.steps.get(first).and_then(|step| step.parent) {
            self.runtime.lease_snapshot(parent).await?;
        }
        let permits = Semaphore::new(at_once);
        let layers = (first..self.steps.len()).map(|index| self.write(index, &permits));
        try_join_all(layers).await.map(drop)
    }

    /// Waits for the job's threads, which end once [`Self::write_from`] is dropped, and frees the
    /// space of the layers that they have not finished.
    pub(super) async fn delete_uncommitted_files(self) {
        self.threads.close();
        self.threads.wait().await;
        if let Some(scratch) = self.scratch_folder.into_inner() {
            let layers = (0..self.steps.len()).map(move |index| scratch.join(index.to_string()));
            // A committed layer has no folder here. containerd collects what cannot be deleted.
            let delete = move || layers.for_each(|folder| _ = fs::remove_dir_all(folder));
            let _ = tokio::task::spawn_blocking(delete).await;
        }
    }

    async fn write(&self, index: usize, permits: &Semaphore) -> Result<(), JobError> {
        let step = &self.steps[index];
        let permit = permits.acquire().await.map_err(io::Error::other)?;
        let _lock = self.extractor.snapshot_locks.lock(step.chain_id).await;
        if self.runtime.has_snapshot(step.chain_id).await? {
            drop(permit);
            self.runtime.lease_snapshot(step.chain_id).await?;
            self.wait_for_parent(index).await;
        } else {
            let key = format!("{}-{index}", self.key_prefix);
            let extract = async {
                let _permit = permit;
                self.extract(index).await
            };
            let prepare = async {
                self.wait_for_parent(index).await;
                Ok(self.runtime.prepare_snapshot(&key, step.parent).await?)
            };
            let ((folder, extracted), snapshot) = tokio::try_join!(extract, prepare)?;
            let finish = move || move_into_snapshot(&folder, &extracted, &snapshot);
            self.on_thread(step, finish).await?;
            self.runtime.commit_snapshot(step.chain_id, &key).await?;
        }
        self.set_committed_count(index + 1);
        Ok(())
    }

    /// Extracts a layer into the scratch snapshot, checks it, and returns its folder.
    async fn extract(&self, index: usize) -> Result<(PathBuf, Extracted), JobError> {
        let step = &self.steps[index];
        let scratch_folder = self.scratch_folder.get_or_try_init(async || {
            let key = format!("{}-scratch", self.key_prefix);
            let snapshot = self.runtime.prepare_snapshot(&key, None).await?;
            Ok(snapshot.own)
        });
        let (connection, scratch_folder) =
            tokio::try_join!(self.agent.request_layer(index), scratch_folder)?;
        let connection = connection.into_std()?;
        connection.set_nonblocking(false)?;
        let is_cancelled = Arc::<AtomicBool>::default();
        let _interrupt = InterruptOnDrop {
            connection: connection.try_clone()?,
            is_cancelled: is_cancelled.clone(),
        };
        let blob = WholeBlob(connection.take(step.layer.length));
        let compression = step.compression;
        let position = step.parent.map_or(Position::Bottom, |_| Position::Upper);
        let folder = scratch_folder.join(index.to_string());
        let extract = move || {
            fs::create_dir(&folder)?;
            let extracted =
                darter_extract::extract(blob, compression, position, &folder, &is_cancelled)?;
            Ok((folder, extracted))
        };
        let (folder, extracted) = self.on_thread(step, extract).await?;
        if !step.matches_extracted_archive(extracted.diff_id, extracted.archive_bytes) {
            return Err(JobError::DiffIdMismatch(step.blob_digest));
        }
        Ok((folder, extracted))
    }

    async fn on_thread<T: Send + 'static>(
        &self,
        step: &UnpackStep<'_>,
        work: impl FnOnce() -> Result<T, ExtractError> + Send + 'static,
    ) -> Result<T, JobError> {
        let result = self.threads.spawn_blocking(work).await;
        let result = result.map_err(io::Error::other)?;
        result.map_err(|error| JobError::Layer(step.blob_digest, error))
    }

    async fn wait_for_parent(&self, index: usize) {
        let mut count = self.committed_count.subscribe();
        // `self` has the sender, so the wait cannot fail.
        let _ = count.wait_for(|count| *count >= index).await;
    }

    fn set_committed_count(&self, done: usize) {
        self.committed_count.send_replace(done);
        let layers = self.steps.len();
        self.agent.report(UnpackState::Working { done, layers });
    }
}

/// Replaces the empty folder of a prepared snapshot by the extracted one.
fn move_into_snapshot(
    folder: &Path,
    extracted: &Extracted,
    snapshot: &SnapshotFolders,
) -> Result<(), ExtractError> {
    extracted.inherit_from(folder, &snapshot.lower)?;
    let empty = fs::metadata(&snapshot.own)?;
    chown(folder, Some(empty.uid()), Some(empty.gid()))?;
    fs::set_permissions(folder, empty.permissions())?;
    Ok(fs::rename(folder, &snapshot.own)?)
}

/// Stops a layer's threads when its job is cancelled, whether they wait or work.
struct InterruptOnDrop {
    connection: UnixStream,
    is_cancelled: Arc<AtomicBool>,
}

impl Drop for InterruptOnDrop {
    fn drop(&mut self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
        let _ = self.connection.shutdown(Shutdown::Both);
    }
}

/// Fails if the blob ends early. Only its last byte shows that the agent has matched its digest.
struct WholeBlob(io::Take<UnixStream>);

impl Read for WholeBlob {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.0.read(buffer)? {
            0 if self.0.limit() > 0 && !buffer.is_empty() => Err(io::Error::new(
                ErrorKind::ConnectionAborted,
                "its download broke off",
            )),
            count => Ok(count),
        }
    }
}
