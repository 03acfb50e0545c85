//! Maintains one entry of `hold`: fetches it while its label selector selects this node,
//! and removes it when it does not.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use darter_config::hold::{HoldEntry, HoldSource};
use tokio::time::{Instant, sleep, timeout};

use super::context::{HoldContext, HoldError};
use super::disk::DiskError;
use super::download::Download;
use super::labels::LABELS_TTL;
use super::list::remove;
use super::record::HoldRecord;
use super::status::{EntryState, REFUSED_RETRY_MIN, content_id, entry_id};
use super::{cached, folder};
use crate::preheat::PREHEAT_TIMEOUT;
use crate::preheat::client::PreheatProgress;
use crate::preheat::model::ModelRevision;

/// The pause after the first failure. It doubles with each further one, up to [`RETRY_MAX`].
const RETRY_MIN: Duration = Duration::from_secs(2);
const RETRY_MAX: Duration = Duration::from_secs(300);

/// How often a node checks that it still has an entry.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The advice for a private image whose entry has no credentials.
const IMAGE_CREDENTIALS_REMEDY: &str = " (it needs login_file, or a credential_provider with \
    access; in the chart, secret or credentialProvider)";

/// One entry of `hold`, with what this node has of it.
pub(super) struct HeldEntry {
    context: Arc<HoldContext>,
    entry: HoldEntry,
    record: HoldRecord,
    state: EntryState,
}

impl HeldEntry {
    /// Reads what an earlier run has fetched, and pins it before the cache can evict it. Blocking.
    pub(super) fn restore(context: Arc<HoldContext>, entry: HoldEntry) -> Self {
        let record = context.disk.record(&entry.name).unwrap_or_default();
        let is_cached = cached::pin(&context, &entry.name, &record.cached);
        let has_folder = !entry.folder || context.disk.has_folder(&entry.name, &record.files);
        let state = EntryState {
            is_ready: record.entry == entry_id(&entry) && is_cached && has_folder,
            commit: record.commit.clone(),
            ..EntryState::default()
        };
        Self {
            context,
            entry,
            record,
            state,
        }
    }

    /// Maintains the entry for ever. While it is unknown whether the entry selects this node, its
    /// files stay as they are.
    pub(super) async fn maintain(mut self) {
        let context = self.context.clone();
        let entry = self.entry.clone();
        let is_selected = async || context.status.labels.is_selected(&entry.selector()?).await;
        let deselected = async || {
            while is_selected().await != Ok(false) {
                sleep(LABELS_TTL).await;
            }
        };
        // If the entry does not select this node, its files are removed at this time. `None` means
        // that they are gone.
        let mut remove_at = Some(Instant::now() + context.status.labels.grace());
        loop {
            match is_selected().await {
                Ok(true) => {
                    tokio::select! {
                        () = self.hold() => {}
                        () = deselected() => {}
                    }
                    self.state.progress = None;
                    remove_at = Some(Instant::now() + context.status.labels.grace());
                    continue;
                }
                Ok(false) => {
                    context.status.set(&entry.name, None);
                    if remove_at.is_some_and(|at| at <= Instant::now()) {
                        let is_removed = remove(&context, &entry.name).await;
                        if is_removed {
                            remove_at = None;
                        }
                        self.record = HoldRecord::default();
                        self.state = EntryState::default();
                    }
                }
                Err(problem) => self.update_state(|state| state.problem = Some(problem)),
            }
            sleep(LABELS_TTL).await;
        }
    }

    /// Fetches the entry, and again whenever a refresh is due or something is missing. Never
    /// returns.
    async fn hold(&mut self) {
        self.update_state(|state| state.problem = None);
        // Before the agent has joined the cluster, it would fetch from the upstream what its peers
        // have.
        self.context.preheats.ready.cancelled().await;
        let mut due = Instant::now();
        let mut retry = RETRY_MIN;
        loop {
            let was_ready = self.state.is_ready;
            let is_ready = was_ready && self.check().await;
            self.update_state(|state| state.is_ready = is_ready);
            if Instant::now() >= due || was_ready && !is_ready {
                let pause = match self.attempt().await {
                    Ok(()) => {
                        retry = RETRY_MIN;
                        self.entry.refresh
                    }
                    Err(error) => {
                        let pause = if error.is_refusal() {
                            retry.max(REFUSED_RETRY_MIN)
                        } else {
                            retry
                        };
                        retry = RETRY_MAX.min(pause * 2);
                        pause
                    }
                };
                // The nodes of a cluster start together, so jitter spreads their requests.
                due = Instant::now() + pause.mul_f64(rand::random_range(0.9..=1.0));
            }
            self.remove_old().await;
            let pause = CHECK_INTERVAL.min(due.saturating_duration_since(Instant::now()));
            if timeout(pause, self.state.wake.notified()).await.is_ok() {
                due = Instant::now();
            }
        }
    }

    /// Returns whether the node still has all of the recorded revision.
    async fn check(&self) -> bool {
        let context = &self.context;
        let name = &self.entry.name;
        if !self.entry.folder {
            return cached::pin(context, name, &self.record.cached);
        }
        let checked = folder::check(context, name, &self.record.files).await;
        let warn =
            |error: &HoldError| tracing::warn!(entry = name, %error, "a folder fails its check");
        checked.inspect_err(warn).unwrap_or(false)
    }

    /// Fetches the current revision once, and publishes the outcome in the entry's state.
    async fn attempt(&mut self) -> Result<(), HoldError> {
        let progress = Arc::<PreheatProgress>::default();
        let began = Instant::now();
        self.update_state(|state| state.progress = Some(progress.clone()));
        let mut record = HoldRecord {
            entry: entry_id(&self.entry),
            subject: content_id(&self.entry),
            ..HoldRecord::default()
        };
        let got_stale_response = Arc::<AtomicBool>::default();
        let fetch = self.fetch(&mut record, &progress, got_stale_response.clone());
        let fetched = timeout(PREHEAT_TIMEOUT, fetch).await;
        let fetched = fetched.unwrap_or_else(|_| Err("it has timed out".to_owned().into()));
        // Whether the upstream has shown a revision that differs from the one on this node.
        let is_new = match &record.commit {
            Some(_) => record.commit != self.record.commit,
            // A file without a task is never served from the cache, so its download does not
            // show that it has changed.
            None => {
                progress.total.load(Ordering::Relaxed) > 0
                    && self.record.files.iter().all(|file| file.task.is_some())
            }
        };
        let outcome = match fetched {
            Ok(()) => self.finish_revision(record).await,
            Err(error) => Err(error),
        };
        self.free_staged(outcome.as_ref().err()).await;
        let problem = outcome.as_ref().err().map(|error| self.explain(error));
        if problem.is_some() && problem != self.state.problem {
            tracing::warn!(
                entry = self.entry.name,
                problem,
                "an entry cannot be fetched"
            );
        }
        self.update_state(|state| {
            state.problem = problem;
            state.progress = None;
            state.last_attempt_at = Some(began);
            state.is_refused = outcome.as_ref().is_err_and(HoldError::is_refusal);
            state.is_behind = outcome
                .as_ref()
                .is_err_and(|error| is_new || !error.is_outage() || state.is_behind);
            state.got_stale_response = got_stale_response.load(Ordering::Relaxed);
        });
        outcome
    }

    /// Returns the text for a failure. The remedy comes first, because the text may be truncated.
    fn explain(&self, error: &HoldError) -> String {
        if !error.is_refusal() {
            return error.to_string();
        }
        let is_image = matches!(self.entry.parsed_source(), Ok(HoldSource::Image(_)));
        let remedy = if is_image && self.entry.login_file.is_none() && error.is_access_denied() {
            IMAGE_CREDENTIALS_REMEDY
        } else {
            ""
        };
        format!("the name is wrong, or the login has no access{remedy}: {error}")
    }

    /// Frees the space of an attempt. After a failure, the staged files stay for the next attempt,
    /// unless the failure was a lack of space.
    async fn free_staged(&self, error: Option<&HoldError>) {
        let will_resume =
            error.is_some_and(|error| !matches!(error, HoldError::Disk(DiskError::Space { .. })));
        let name = self.entry.name.clone();
        let freed = self.context.on_disk(move |disk| {
            if will_resume {
                Ok(disk.release_reservation(&name)?)
            } else {
                Ok(disk.unstage(&name)?)
            }
        });
        if let Err(error) = freed.await {
            tracing::debug!(entry = self.entry.name, %error, "staged files stay");
        }
    }

    /// Fetches the revision that the upstream has now, and describes it in `record`.
    async fn fetch(
        &self,
        record: &mut HoldRecord,
        progress: &PreheatProgress,
        got_stale_response: Arc<AtomicBool>,
    ) -> Result<(), HoldError> {
        let context = &*self.context;
        let name = &self.entry.name;
        let source = self.entry.parsed_source()?;
        let (job, digest) = context
            .job(&self.entry, &source, &got_stale_response)
            .await?;
        let is_held = |commit: &Option<String>| {
            self.state.is_ready && commit.is_some() && *commit == self.record.commit
        };
        let listed = match (&source, &context.preheats.hub) {
            (HoldSource::Model(model), Some(hub)) => {
                let revision = ModelRevision::list(&job.client, hub, model).await?;
                record.commit.clone_from(&revision.commit);
                revision.authorize(&job.client).await?;
                if is_held(&record.commit) {
                    record.clone_from(&self.record);
                    return Ok(());
                }
                if self.entry.folder {
                    revision.prepare_for_outage(&job.client).await;
                }
                revision.files
            }
            (HoldSource::File(_), _)
                if self.state.is_ready && self.record.has_large_unversioned_file() =>
            {
                // Only a new download could show a change, and the file is too long to repeat that
                // at each refresh.
                record.clone_from(&self.record);
                return Ok(());
            }
            (HoldSource::File(url), _) => folder::file_at(url),
            _ => {
                let digest = digest.map(|digest| digest.to_string());
                record.commit = digest.and_then(|digest| {
                    let (_algorithm, hex) = digest.split_once(':')?;
                    Some(hex.to_owned())
                });
                // An unpacked image is preheated again, because that renews the lease that protects
                // it from containerd's garbage collection.
                if is_held(&record.commit) && !self.entry.unpack {
                    record.clone_from(&self.record);
                    return Ok(());
                }
                Vec::new()
            }
        };
        if self.entry.folder {
            let download = Download {
                context,
                name,
                client: &job.client,
                progress,
            };
            record.files = folder::fetch(&download, &listed).await?;
        } else {
            record.cached =
                cached::fetch(context, name, job, &source, &self.record.cached, progress).await?;
        }
        Ok(())
    }

    /// Saves the record of a fetched revision, and marks the entry as ready.
    async fn finish_revision(&mut self, record: HoldRecord) -> Result<(), HoldError> {
        if record != self.record {
            let name = self.entry.name.clone();
            let saved = record.clone();
            let is_folder = self.entry.folder;
            self.context
                .on_disk(move |disk| {
                    if !is_folder {
                        // The entry may have been a folder before.
                        disk.remove(&name)?;
                    }
                    Ok(disk.save(&name, &saved)?)
                })
                .await?;
            tracing::info!(
                entry = self.entry.name,
                commit = record.commit,
                "an entry is ready"
            );
        }
        let entry = self.entry.clone();
        self.context
            .on_disk(move |disk| Ok(disk.link_volumes(&entry)?))
            .await?;
        cached::pin(&self.context, &self.entry.name, &record.cached);
        self.update_state(|state| {
            state.is_ready = true;
            state.commit.clone_from(&record.commit);
        });
        self.record = record;
        Ok(())
    }

    /// Removes the folder's replaced revisions whose time `keep_old` has passed.
    async fn remove_old(&self) {
        let name = self.entry.name.clone();
        let keep_old = self.entry.keep_old;
        if self.entry.folder
            && let Err(error) = self
                .context
                .on_disk(move |disk| disk.remove_old(&name, keep_old))
                .await
        {
            tracing::debug!(entry = self.entry.name, %error, "old revisions stay");
        }
    }

    /// Changes the entry's state, and publishes it in the node's status.
    fn update_state(&mut self, change: impl FnOnce(&mut EntryState)) {
        change(&mut self.state);
        self.context
            .status
            .set(&self.entry.name, Some(self.state.clone()));
    }
}
