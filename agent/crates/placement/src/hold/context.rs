//! The state that all entries of `hold` on a node share, and their errors. An *entry* is an image,
//! a model or a file that the node must always have.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use darter_common::lock::lock;
use darter_common::table::LruTable;
use darter_config::hold::{HoldEntry, HoldSource};
use darter_exchange::pull::PullError;
use darter_hub::revision::{RateLimited, WrongFile};
use darter_store::StoreError;
use darter_tracker::Digest;
use http::StatusCode;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio_util::task::TaskTracker;

use super::credentials::EntryCredentials;
use super::disk::{DiskError, FolderDisk};
use super::status::HoldStatus;
use crate::preheat::client::StaleResponseFlags;
use crate::preheat::error::FetchError;
use crate::preheat::job::PreheatJob;
use crate::preheat::{PreheatContext, PreheatKind, PreheatRequest};

/// The most locks in the table `file_locks`. All entries together write far fewer files at a time,
/// so the least recently used lock that the table drops is normally free.
const FILE_LOCKS_MAX: usize = 4096;

/// The reason that an entry's content is missing from the node, or not up to date.
#[derive(Debug, thiserror::Error)]
pub(super) enum HoldError {
    #[error(transparent)]
    Fetch(#[from] FetchError),
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Pull(#[from] PullError),
    #[error("{0}")]
    Other(String),
}

impl HoldError {
    /// Returns whether the upstream has rejected the name of the content or the credentials. Many
    /// upstreams do not say which of the two. A response that is not the requested file counts too,
    /// because it may be a sign-in page.
    pub(super) fn is_refusal(&self) -> bool {
        let refusals = [
            StatusCode::UNAUTHORIZED,
            StatusCode::FORBIDDEN,
            StatusCode::NOT_FOUND,
            StatusCode::UNAVAILABLE_FOR_LEGAL_REASONS,
        ];
        matches!(self, Self::Fetch(FetchError::Status { status, .. }) if refusals.contains(status))
            || matches!(self, Self::Fetch(FetchError::NotTheRequestedFile { .. }))
    }

    /// Returns whether the upstream has answered 401 or 403.
    pub(super) fn is_access_denied(&self) -> bool {
        let denials = [StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN];
        matches!(self, Self::Fetch(FetchError::Status { status, .. }) if denials.contains(status))
    }

    /// Returns whether the upstream is down or rate-limited, which the operator cannot change.
    pub(super) fn is_outage_or_rate_limit(&self) -> bool {
        matches!(self, Self::Fetch(error) if error.is_outage_or_rate_limit())
    }
}

impl RateLimited for HoldError {
    /// Returns the time until a rate limit ends, if this is a 429 that states that time.
    fn time_until_reset(&self) -> Option<Duration> {
        match self {
            Self::Fetch(error) => error.time_until_reset(),
            _ => None,
        }
    }
}

impl From<WrongFile> for HoldError {
    fn from(error: WrongFile) -> Self {
        Self::Fetch(error.into())
    }
}

impl From<String> for HoldError {
    fn from(message: String) -> Self {
        Self::Other(message)
    }
}

/// The state that all entries of a node share.
pub(super) struct HoldContext {
    /// The shared state of preheat jobs. Each entry is downloaded by a preheat job.
    pub(super) preheat_context: PreheatContext,
    pub(super) status: Arc<HoldStatus>,
    /// The held folders on this node's disk.
    pub(super) disk: Arc<FolderDisk>,
    /// All blocking work on the disk. The agent waits for it to end before a successor starts.
    disk_jobs: TaskTracker,
    /// The work on the disk that has begun since the last [`Self::finish_disk_work`].
    recent_disk_jobs: std::sync::Mutex<TaskTracker>,
    credentials: EntryCredentials,
    file_locks: LruTable<String, Arc<Mutex<()>>, FILE_LOCKS_MAX>,
}

impl HoldContext {
    pub(super) fn new(
        preheats: PreheatContext,
        status: Arc<HoldStatus>,
        disk: FolderDisk,
        disk_jobs: TaskTracker,
    ) -> Self {
        Self {
            preheat_context: preheats,
            status,
            disk: disk.into(),
            disk_jobs,
            recent_disk_jobs: std::sync::Mutex::default(),
            credentials: EntryCredentials::default(),
            file_locks: LruTable::default(),
        }
    }

    /// Runs `work` on a blocking thread.
    pub(super) async fn run_disk_work<T: Send + 'static>(
        &self,
        work: impl FnOnce(&FolderDisk) -> Result<T, DiskError> + Send + 'static,
    ) -> Result<T, DiskError> {
        let disk = self.disk.clone();
        let in_progress = lock(&self.recent_disk_jobs).token();
        let job = self.disk_jobs.spawn_blocking(move || {
            let _in_progress = in_progress;
            work(&disk)
        });
        job.await.map_err(io::Error::from)?
    }

    /// Waits for the disk work that has begun so far. Such work continues even if its entry has
    /// been stopped.
    pub(super) async fn finish_disk_work(&self) {
        let jobs = std::mem::take(&mut *lock(&self.recent_disk_jobs));
        jobs.close();
        jobs.wait().await;
    }

    /// Waits until no other download writes the file `key`, and locks it. Held folders share one
    /// stored copy of each file, and `key` is the name of that copy.
    pub(super) async fn lock_file(&self, key: &str) -> OwnedMutexGuard<()> {
        let lock = self.file_locks.get_or_insert(key.to_owned(), Arc::default);
        lock.lock_owned().await
    }

    /// Returns the preheat that fetches an entry to this node. `source` is the parsed form of the
    /// text `entry.source`. For an image, this also returns the digest that its tag has now, if the
    /// registry reports it. The preheat then fetches that digest, even if the tag moves. The
    /// preheat's HTTP client records in `stale_flags` whether it has got a stale response, and
    /// whether a rate limit was the reason.
    ///
    /// Each call reads the credentials from the entry's `login_file` again. For an image, that may
    /// be a pull Secret with several passwords. Like the kubelet, this tries each until one works.
    pub(super) async fn build_preheat_job(
        &self,
        entry: &HoldEntry,
        source: &HoldSource,
        stale_flags: &Arc<StaleResponseFlags>,
    ) -> Result<(PreheatJob, Option<Digest>), HoldError> {
        let mut request = match source {
            HoldSource::Image(image) => {
                PreheatRequest::new(PreheatKind::Image, image.full_name().manifest_url())
            }
            HoldSource::Model(_) => PreheatRequest::new(PreheatKind::Model, entry.source.clone()),
            HoldSource::File(_) => PreheatRequest::new(PreheatKind::File, entry.source.clone()),
        };
        // This is set even if it is false. With `None`, the `unpack` setting of the image's
        // repository would apply in place of the entry's.
        request.unpack = Some(entry.unpack);
        let resolve = async |request: &PreheatRequest| {
            let mut job = PreheatJob::new(request, &self.preheat_context)?;
            job.client.stale_responses = stale_flags.clone();
            let digest = job.resolve_and_use_image_digest().await?;
            Ok::<_, HoldError>((job, digest))
        };
        let Some(login_file) = &entry.login_file else {
            return resolve(&request).await;
        };
        let mut failures = Vec::new();
        for authorization in self
            .credentials
            .read_authorization_headers(login_file, source)
            .await?
        {
            request
                .headers
                .insert("Authorization".to_owned(), authorization.into());
            match resolve(&request).await {
                Ok(resolved) => return Ok(resolved),
                Err(error) => failures.push(error),
            }
        }
        // The entry counts as refused only if all of its passwords are, so any other failure is
        // returned in preference to a refusal (`false` sorts first).
        let failure = failures.into_iter().min_by_key(HoldError::is_refusal);
        Err(failure.unwrap_or_else(|| {
            "the entry's login_file has no password for this \
            source"
                .to_owned()
                .into()
        }))
    }
}
