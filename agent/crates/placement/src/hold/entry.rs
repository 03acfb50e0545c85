//! Maintains one entry of `hold`: fetches its content while its label selector matches this node,
//! and removes the content when the selector no longer matches.
//!
//! An *entry* is an image, a model or a file that the configuration's section `hold` lists, and a
//! *revision* is one version of its content. An entry's *record* (`HoldRecord`) describes the
//! revision that this node has. The record's `commit` identifies that revision, and for an image is
//! its digest. An entry is stored either in the cache, or as a held *folder* of plain files.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use darter_common::model::Model;
use darter_config::hold::{HoldEntry, HoldSource};
use darter_hub::revision::{RateLimited as _, Revision};
use http::Uri;
use tokio::time::{Instant, sleep, timeout};

use super::context::{HoldContext, HoldError};
use super::disk::DiskError;
use super::download::Download;
use super::labels::LABELS_TTL;
use super::list::remove;
use super::model::ModelFetch;
use super::record::{HoldRecord, hex_digits};
use super::resume::Resumption;
use super::status::{EntryState, REFUSAL_RETRY_DELAY_MIN, content_id, entry_id};
use super::{cached, folder, upkeep};
use crate::preheat::PREHEAT_TIMEOUT;
use crate::preheat::client::{PreheatClient, PreheatProgress, StaleResponseFlags};
use crate::preheat::model::HubModel;

/// The delay after the first failure. It doubles with each further one, up to [`RETRY_DELAY_MAX`].
const RETRY_DELAY_MIN: Duration = Duration::from_secs(2);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(300);

/// The nodes of a cluster share a rate limit, so they spread their requests over this time after
/// the limit has ended.
const RATE_LIMIT_JITTER: Duration = Duration::from_secs(10);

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
    /// Whether the agent has, since its start, listed the files of the commit in `record`, and
    /// missed none of that commit's documents through an outage or a rate limit. The *documents*
    /// are the model hub's listing and descriptions, which clients need in an outage. The saved
    /// record alone is not enough: one from an earlier release may lack files and documents.
    has_checked_listing: bool,
}

impl HeldEntry {
    /// Reads the record that an earlier agent has saved on the disk for the entry, and pins the
    /// recorded content before the cache can evict it. Blocking.
    pub(super) fn restore(context: Arc<HoldContext>, entry: HoldEntry) -> Self {
        let record = context.disk.read_record(&entry.name).unwrap_or_default();
        let is_cached =
            cached::replace_pins_and_check_cached(&context, &entry.name, &record.pinned_tasks);
        let has_folder_if_wanted = !entry.wants_held_folder
            || context.disk.has_complete_folder(&entry.name, &record.files);
        let state = EntryState {
            is_ready: record.entry_id == entry_id(&entry) && is_cached && has_folder_if_wanted,
            commit_or_digest: record.commit.clone(),
            ..EntryState::default()
        };
        Self {
            context,
            entry,
            record,
            state,
            has_checked_listing: false,
        }
    }

    /// Maintains the entry for ever. While it is unknown whether the entry selects this node, its
    /// files stay as they are.
    pub(super) async fn maintain(mut self) {
        let context = self.context.clone();
        let entry = self.entry.clone();
        let is_selected = async || {
            context
                .status
                .labels
                .is_node_selected(&entry.selector()?)
                .await
        };
        let wait_until_deselected = async || {
            // The node's labels are cached for `LABELS_TTL`, so a faster poll would learn nothing.
            while is_selected().await != Ok(false) {
                sleep(LABELS_TTL).await;
            }
        };
        // If the entry does not select this node, its files are removed at this time. `None` means
        // that they are gone.
        let mut remove_at = Some(Instant::now() + context.status.labels.removal_delay());
        loop {
            match is_selected().await {
                Ok(true) => {
                    tokio::select! {
                        () = self.fetch_and_check_forever() => {}
                        () = wait_until_deselected() => {}
                    }
                    self.state.progress = None;
                    remove_at = Some(Instant::now() + context.status.labels.removal_delay());
                    continue;
                }
                Ok(false) => {
                    let no_state = None;
                    context.status.set_entry_state(&entry.name, no_state);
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

    /// Fetches the entry now, and again whenever a refresh is due or something is missing.
    async fn fetch_and_check_forever(&mut self) {
        self.update_state(|state| state.problem = None);
        // Before it has joined the cluster, the agent would fetch from the upstream what its peers
        // have.
        let agent_is_ready = self.context.preheat_context.agent_ready_signal.cancelled();
        agent_is_ready.await;
        let mut next_attempt_at = Instant::now();
        let mut retry_delay = RETRY_DELAY_MIN;
        loop {
            let was_ready = self.state.is_ready;
            let is_ready = was_ready && self.check_and_renew().await;
            self.update_state(|state| state.is_ready = is_ready);
            if Instant::now() >= next_attempt_at || was_ready && !is_ready {
                let outcome = self.attempt_fetch().await;
                let delay = match &outcome {
                    Ok(()) => {
                        retry_delay = RETRY_DELAY_MIN;
                        self.entry.refresh_interval
                    }
                    Err(error) => {
                        let delay = if error.is_refusal() {
                            retry_delay.max(REFUSAL_RETRY_DELAY_MIN)
                        } else {
                            retry_delay
                        };
                        retry_delay = RETRY_DELAY_MAX.min(delay * 2);
                        delay
                    }
                };
                // The nodes of a cluster start together, so jitter spreads their requests.
                next_attempt_at = Instant::now() + delay.mul_f64(rand::random_range(0.9..=1.0));
                // An error has a pause if it is a rate limit, and the upstream has said how long
                // that lasts.
                if let Some(pause) = outcome.err().and_then(|error| error.pause()) {
                    let jitter = RATE_LIMIT_JITTER.min(pause).mul_f64(rand::random());
                    next_attempt_at = Instant::now() + pause + jitter;
                    self.update_state(|state| state.rate_limited_until = Some(next_attempt_at));
                }
            }
            let delay =
                CHECK_INTERVAL.min(next_attempt_at.saturating_duration_since(Instant::now()));
            // `darter hold --wait` wakes the entry if the last check of the upstream is older than
            // the command accepts, or if a rate limit has prevented that check.
            if timeout(delay, self.state.wake.notified()).await.is_ok() {
                next_attempt_at = Instant::now();
            }
        }
    }

    /// Returns whether the node still has all of the recorded revision. It also renews the
    /// revision's pins if the entry is stored in the cache. For a held folder, it resumes sharing
    /// those files that peers cannot download from this node at the moment.
    async fn check_and_renew(&self) -> bool {
        let context = &self.context;
        let name = &self.entry.name;
        if !self.entry.wants_held_folder {
            return cached::replace_pins_and_check_cached(context, name, &self.record.pinned_tasks);
        }
        let checked = folder::check_and_resume_sharing(context, name, &self.record).await;
        let warn =
            |error: &HoldError| tracing::warn!(entry = name, %error, "a folder fails its check");
        checked.inspect_err(warn).unwrap_or(false)
    }

    /// Fetches the current revision once, and publishes the outcome in the entry's state.
    async fn attempt_fetch(&mut self) -> Result<(), HoldError> {
        let progress = Arc::<PreheatProgress>::default();
        let began_at = Instant::now();
        self.update_state(|state| state.progress = Some(progress.clone()));
        // `entry_id` changes with the entry's name, source and options, such as its file patterns.
        // `content_id` identifies the image, model or file. It stays the same if the entry is
        // renamed, or names another branch, tag or commit of the same model.
        let mut record = HoldRecord {
            entry_id: entry_id(&self.entry),
            content_id: content_id(&self.entry),
            ..HoldRecord::default()
        };
        let stale_responses = Arc::<StaleResponseFlags>::default();
        let fetch = self.fetch(&mut record, &progress, stale_responses.clone());
        let fetched = timeout(PREHEAT_TIMEOUT, Box::pin(fetch)).await;
        let fetched = fetched.unwrap_or_else(|_| Err("it has timed out".to_owned().into()));
        let has_new_upstream_revision = match &record.commit {
            Some(_) => record.commit != self.record.commit,
            // Without a commit, a download that has begun is taken as the sign of a new revision.
            // The exception is a file that the swarm does not share, whose `task` is `None`. It is
            // downloaded even if it is unchanged.
            None => {
                progress.total_bytes.load(Ordering::Relaxed) > 0
                    && self.record.files.iter().all(|file| file.task.is_some())
            }
        };
        let outcome = match fetched {
            Ok(()) => self.finish_revision(record).await,
            Err(error) => Err(error),
        };
        self.free_attempt_space(outcome.as_ref().err()).await;
        if self.entry.wants_held_folder {
            upkeep::sweep_old_revisions(&self.context).await;
        }
        let met_rate_limit = outcome.as_ref().is_err_and(|error| error.pause().is_some());
        // Whether a rate limit has kept this attempt from learning the commit of a model's branch.
        let is_check_rate_limited =
            met_rate_limit && !has_new_upstream_revision && self.follows_branch();
        let problem = outcome
            .as_ref()
            .err()
            .map(|error| self.describe_failure(error));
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
            state.last_attempt_at = Some(began_at);
            state.is_refused = outcome.as_ref().is_err_and(HoldError::is_refusal);
            // After a failure, the node's revision may be outdated. An outage or a rate limit alone
            // does not suggest that, so `may_be_outdated` then stays as it was, unless the upstream
            // has shown a new revision.
            state.may_be_outdated = outcome.as_ref().is_err_and(|error| {
                has_new_upstream_revision
                    || !error.is_outage_or_rate_limit()
                    || state.may_be_outdated
            });
            state.got_stale_response = stale_responses.has_any.load(Ordering::Relaxed);
            state.is_check_rate_limited = is_check_rate_limited;
        });
        outcome
    }

    /// Returns whether the entry names a model by anything but the recorded commit, such as a
    /// branch or tag, which may have moved.
    fn follows_branch(&self) -> bool {
        let Ok(HoldSource::Model(model)) = self.entry.parsed_source() else {
            return false;
        };
        // `Model::revision` is the branch, tag or commit as the entry writes it. Only a commit can
        // equal the recorded commit.
        self.record.commit.as_deref() != Some(model.revision())
    }

    /// Returns the message for the operator. For a rate limit or a refusal, the explanation
    /// precedes the upstream's error, because the message may be truncated.
    fn describe_failure(&self, error: &HoldError) -> String {
        if let Some(pause) = error.pause() {
            let minutes = pause.as_secs().div_ceil(60);
            return format!(
                "it waits for the end of its source's rate limit, at most {minutes} min: {error}"
            );
        }
        if matches!(error, HoldError::Disk(DiskError::Space { .. })) {
            let old_revisions_text = self.context.status.space_used_by_folders().describe_old();
            let advice = self
                .state
                .weight_format_advice
                .as_ref()
                .map(|advice| format!("Also, {advice}"));
            let sentences = [Some(format!("{error}.")), old_revisions_text, advice];
            return Vec::from_iter(sentences.into_iter().flatten()).join(" ");
        }
        if !error.is_refusal() {
            return error.to_string();
        }
        // A refusal may also be a 404, for example. Only a 401 or 403 (`is_access_denied`) gets the
        // advice to add credentials.
        let is_image = matches!(self.entry.parsed_source(), Ok(HoldSource::Image(_)));
        let remedy = if is_image && self.entry.login_file.is_none() && error.is_access_denied() {
            IMAGE_CREDENTIALS_REMEDY
        } else {
            ""
        };
        format!("the name is wrong, or the login has no access{remedy}: {error}")
    }

    /// Frees the disk space that an attempt has reserved, and its *staged* files, which it has
    /// collected for the folder's next revision. After any `error` other than a lack of space, the
    /// staged files stay for the next attempt.
    async fn free_attempt_space(&self, error: Option<&HoldError>) {
        let will_resume =
            error.is_some_and(|error| !matches!(error, HoldError::Disk(DiskError::Space { .. })));
        let name = self.entry.name.clone();
        let freed = self.context.run_disk_work(move |disk| {
            if will_resume {
                Ok(disk.release_reservation(&name)?)
            } else {
                Ok(disk.discard_staged_files(&name)?)
            }
        });
        if let Err(error) = freed.await {
            tracing::debug!(
                entry = self.entry.name,
                %error,
                "cannot free the disk space of an unfinished download"
            );
        }
    }

    /// Fetches the revision that the upstream has now, and describes it in `record`.
    async fn fetch(
        &mut self,
        record: &mut HoldRecord,
        progress: &PreheatProgress,
        stale_responses: Arc<StaleResponseFlags>,
    ) -> Result<(), HoldError> {
        let context = &*self.context.clone();
        self.mark_held_on_disk().await?;
        let name = &self.entry.name;
        let source = self.entry.parsed_source()?;
        let (mut job, image_digest) = context
            .build_preheat_job(&self.entry, &source, &stale_responses)
            .await?;
        if !self.entry.wants_held_folder {
            // This limits the job's HTTP client to the bytes that the entry may pin in the cache.
            // The client also skips the bodies that are still cached from the last revision. It
            // sends their requests only so that the upstream checks the credentials.
            cached::configure_client(context, name, &mut job.client, &self.record.pinned_tasks);
        }
        record.commit = image_digest.map(hex_digits);
        // A model always has a hub here, because `build_preheat_job` fails without one.
        match (&source, &context.preheat_context.hub) {
            (HoldSource::Model(model), Some(hub)) => {
                return self
                    .fetch_model(&job.client, hub, model, record, progress)
                    .await;
            }
            // The upstream does not identify the file's version, so only a new download could show
            // a change. The file is larger than `record::REDOWNLOAD_BYTES_MAX`, so it is not
            // downloaded again at each refresh.
            (HoldSource::File(_), _)
                if self.state.is_ready && self.record.has_large_unversioned_file() =>
            {
                record.clone_from(&self.record);
            }
            (HoldSource::File(url), _) if self.entry.wants_held_folder => {
                // A resumption lets a fetch skip the files of its commit that are complete already.
                // `folder::fetch` needs one, although this file has no commit.
                let resumption =
                    Resumption::load(context, name, progress, &self.record, record).await?;
                let mut download = Download::new(context, name, &job.client, progress).await?;
                // This tells the download which files the node has from the previous revision.
                download.set_previous_if_same_source(&self.record, record);
                record.files =
                    folder::fetch(&download, &Revision::from_url(url), &resumption).await?;
            }
            // An unchanged image is preheated again too. A registry that blocks an image may still
            // answer the HEAD for its tag, and an unpacked image needs its lease renewed.
            _ => {
                record.pinned_tasks =
                    cached::preheat_and_pin(context, name, job, &source, progress).await?
            }
        }
        Ok(())
    }

    /// Returns whether the node already has the commit of `next`, the record of the revision that
    /// is being fetched.
    fn has_commit_of(&self, next: &HoldRecord) -> bool {
        self.state.is_ready && next.commit.is_some() && next.commit == self.record.commit
    }

    async fn fetch_model(
        &mut self,
        client: &PreheatClient,
        hub: &Uri,
        model: &Model,
        record: &mut HoldRecord,
        progress: &PreheatProgress,
    ) -> Result<(), HoldError> {
        let context = &*self.context.clone();
        let patterns = self.entry.patterns.clone();
        let model = HubModel::new(
            client,
            &context.preheat_context.pulls,
            hub,
            model,
            &patterns,
        );
        let held_files = self
            .record
            .files
            .iter()
            .filter(|_| self.record.content_id == record.content_id);
        let largest_held_file = held_files.max_by_key(|file| file.length);
        // The hub's response for any file names the current commit. The agent asks about a file
        // that this node already has, if there is one.
        record.commit = model
            .resolve_commit(largest_held_file.map(|file| file.path.as_str()))
            .await?;
        // If the node has this commit already, `authorize` requests one byte of the largest file.
        // The hub then checks the credentials, which it may not do for a small file. The request
        // also renews the grant that lets the agent serve the model in an outage.
        if let Some(file) =
            largest_held_file.filter(|_| self.has_checked_listing && self.has_commit_of(record))
        {
            model
                .authorize(record.commit.as_deref(), &file.path, Some(file.length))
                .await?;
            record.clone_from(&self.record);
            return Ok(());
        }
        let revision = model.list_and_authorize(record.commit.clone()).await?;
        // There is advice if the files have the weights in several formats, or have no weights.
        let advice = model.weight_format_advice(&revision);
        if let Some(advice) = advice
            .as_ref()
            .filter(|_| advice != self.state.weight_format_advice)
        {
            tracing::warn!(entry = self.entry.name, "{advice}");
        }
        self.update_state(|state| state.weight_format_advice = advice);
        let fetch = ModelFetch {
            context,
            entry_name: &self.entry.name,
            client,
            model: &model,
            previous: &self.record,
            progress,
        };
        if self.entry.wants_held_folder {
            fetch.fetch_into_folder(&revision, record).await?;
        } else {
            fetch.fetch_into_cache(&revision, record).await?;
        }
        self.has_checked_listing = !model.lacks_documents_temporarily();
        Ok(())
    }

    /// Marks the entry on the disk as one that this node holds, and saves its settings for how long
    /// old revisions stay. Without the mark, the deletion of old revisions
    /// (`upkeep::sweep_old_revisions`) could mistake the entry for one that has been removed.
    async fn mark_held_on_disk(&self) -> Result<(), DiskError> {
        let entry = self.entry.clone();
        self.context
            .run_disk_work(move |disk| Ok(disk.mark_entry_held(&entry)?))
            .await
    }

    /// Saves the record of a fetched revision, and marks the entry as ready.
    async fn finish_revision(&mut self, record: HoldRecord) -> Result<(), HoldError> {
        if record != self.record {
            let name = self.entry.name.clone();
            let record_to_save = record.clone();
            let is_folder = self.entry.wants_held_folder;
            self.context
                .run_disk_work(move |disk| {
                    if !is_folder {
                        // The entry may have been a folder before. So the link through which pods
                        // get the folder is removed, as are the hub's documents beside it.
                        disk.unlink_current_revision(&name)?;
                        disk.replace_documents(&name, &[] as &[&[u8]])?;
                    }
                    Ok(disk.save_record(&name, &record_to_save)?)
                })
                .await?;
            tracing::info!(
                entry = self.entry.name,
                commit = record.commit,
                "an entry is ready"
            );
        }
        // `mark_held_on_disk` saves the settings for old revisions only if the entry's directory,
        // `.darter/entries/NAME`, exists. A new entry had none at the call in `fetch`.
        self.mark_held_on_disk().await?;
        let entry = self.entry.clone();
        // Each Kubernetes namespace that the entry lists gets a link, through which its pods mount
        // the folder.
        self.context
            .run_disk_work(move |disk| Ok(disk.link_volumes(&entry)?))
            .await?;
        cached::replace_pins_and_check_cached(
            &self.context,
            &self.entry.name,
            &record.pinned_tasks,
        );
        self.update_state(|state| {
            state.is_ready = true;
            state.commit_or_digest.clone_from(&record.commit);
        });
        self.record = record;
        Ok(())
    }

    /// Changes the entry's state, and publishes it in the node's status.
    fn update_state(&mut self, change: impl FnOnce(&mut EntryState)) {
        change(&mut self.state);
        self.context
            .status
            .set_entry_state(&self.entry.name, Some(self.state.clone()));
    }
}
