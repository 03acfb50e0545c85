//! The state that all entries of `hold` on a node share.

use std::io;
use std::sync::Arc;

use darter_common::lock::lock;
use darter_common::table::LruTable;
use darter_config::hold::{HoldEntry, HoldSource};
use darter_exchange::questions::MemberClient;
use darter_proxy::fetch::{Credentials, Fetch, FileIdentity, PlatformFilter, Source};
use darter_sources::bucket::{BucketAccess, BucketSource};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

use super::credentials::EntryCredentials;
use super::disk::FolderDisk;
use super::status::HoldStatus;
use crate::error::{DiskError, OrderError};
use crate::order::{Destination, Lifetime, Nodes, Order, UNPACK_WAIT, manifest_url};
use crate::queue::Queue;
use crate::reconciler::Reconciler;

/// The most locks in the table `file_locks`. All entries together write far fewer files at a time,
/// so the least recently used lock that the table drops is normally free.
const FILE_LOCKS_MAX: usize = 4096;

/// The state that all entries of a node share.
pub(super) struct HoldContext {
    pub(super) reconciler: Arc<Reconciler>,
    pub(super) queue: Queue,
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
        reconciler: Arc<Reconciler>,
        status: Arc<HoldStatus>,
        disk: FolderDisk,
        disk_jobs: TaskTracker,
    ) -> Self {
        Self {
            reconciler,
            queue: Queue::default(),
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

    /// Returns the client for other members, or `None` for an agent without a secret.
    pub(super) fn members(&self) -> Option<&MemberClient> {
        Some(&self.reconciler.commander.as_ref()?.members)
    }

    /// Returns the order of an entry that selects this node.
    pub(super) fn order(&self, entry: &HoldEntry) -> Result<Order, OrderError> {
        let fetcher = self.reconciler.proxy.fetcher();
        let source = match entry.parsed_source()? {
            HoldSource::Image(name) => Source::Image(
                manifest_url(fetcher, &name)?,
                PlatformFilter::of_this_node(),
            ),
            HoldSource::Artifact(name) => {
                Source::Artifact(manifest_url(fetcher, &name)?, entry.patterns.clone())
            }
            HoldSource::Bucket(name) => Source::Bucket(BucketSource {
                name,
                patterns: entry.patterns.clone(),
                access: BucketAccess {
                    endpoint: entry.endpoint.clone(),
                    metadata_service: entry.metadata_service,
                },
            }),
            HoldSource::Model(model) => Source::Model(model, entry.patterns.clone()),
            HoldSource::File(url) => Source::File(url, FileIdentity::default()),
        };
        let destination = if entry.wants_held_folder {
            Destination::Folder
        } else if entry.unpack {
            Destination::Snapshots {
                deadline: Instant::now() + UNPACK_WAIT,
            }
        } else {
            Destination::Cache
        };
        Ok(Order {
            source,
            nodes: Nodes::This,
            lifetime: Lifetime::Held,
            destination,
        })
    }

    /// Reads an entry's `login_file` again. A pull Secret may have several passwords.
    pub(super) async fn credentials(
        &self,
        entry: &HoldEntry,
    ) -> Result<Vec<Credentials>, OrderError> {
        let source = entry.parsed_source()?;
        let mut candidates = match &entry.login_file {
            Some(file) => {
                let read = self.credentials.read(file, &source).await;
                read.map_err(OrderError::Login)?
            }
            None => vec![Credentials::default()],
        };
        if let (HoldSource::Bucket(name), [only]) = (source, &mut candidates[..]) {
            only.bucket = only.bucket.clone().or_environment(name.cloud);
        }
        Ok(candidates)
    }

    /// Asks a source for its current version, and returns the fetch that has succeeded. Like the
    /// kubelet, this tries each of `candidates` until one works.
    pub(super) async fn sign_in(
        &self,
        candidates: Vec<Credentials>,
        source: &Source,
        known_item: Option<&str>,
    ) -> Result<(Fetch, Option<String>), OrderError> {
        let mut failures = Vec::new();
        for credentials in candidates {
            let fetcher = self.reconciler.proxy.fetcher().clone();
            let fetch = Fetch::new(fetcher, source.clone(), credentials);
            match fetch.current_version(known_item).await {
                Ok(version) => return Ok((fetch, version)),
                Err(error) => failures.push(OrderError::from(error)),
            }
        }
        // The entry counts as refused only if all of its passwords are, so any other failure is
        // returned in preference to a refusal (`false` sorts first).
        let failure = failures.into_iter().min_by_key(OrderError::is_refusal);
        let no_password = "the entry's login_file has no password for this source";
        Err(failure.unwrap_or_else(|| OrderError::Login(no_password.to_owned())))
    }
}
