//! Maintains one entry of `hold`: fetches its content while the entry selects this node, and
//! removes the content when it no longer does.
//!
//! An *entry* is an image, a model or a file that the configuration's section `hold` lists, and a
//! *revision* is one version of its content. An entry's *record* (`HoldRecord`) describes the
//! revision that this node has. The record's `commit` identifies that revision, and for an image is
//! its digest. An entry is stored either in the cache, or as a held *folder* of plain files.

mod fetch;

use std::sync::Arc;
use std::time::Duration;

use darter_config::hold::{HoldEntry, HoldSource};
use darter_hub::revision::RateLimited as _;
use tokio::time::{Instant, sleep, timeout};

use super::context::HoldContext;
use super::ids::{content_id, entry_id, selection_id, source_id};
use super::labels::LABELS_TTL;
use super::list::remove;
use super::offer::Offer;
use super::record::HoldRecord;
use super::status::EntryState;
use super::{cached, folder, selection, upkeep};
use crate::error::{DiskError, OrderError};
use crate::order::ATTEMPT_TIMEOUT;
use crate::progress::Progress;
use crate::retry::{Patience, Retries, with_jitter};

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
    /// The result of [`offer::access_key`] for the credentials that were last read.
    access_key: Option<[u8; 32]>,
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
            bytes: record.bytes(),
            ..EntryState::default()
        };
        Self {
            context,
            entry,
            record,
            state,
            has_checked_listing: false,
            access_key: None,
        }
    }

    /// Maintains the entry for ever. While it is unknown whether the entry selects this node, its
    /// files stay as they are.
    pub(super) async fn maintain(mut self) {
        let context = self.context.clone();
        let entry = self.entry.clone();
        let wait_until_deselected = async || {
            loop {
                // The node's labels are cached for this long, so a faster poll would learn nothing.
                sleep(LABELS_TTL).await;
                let state = context.status.entry_state(&entry.name).unwrap_or_default();
                if selection::is_selected(&context, &entry, &state).await == Ok(false) {
                    return;
                }
            }
        };
        // If the entry does not select this node, its files are removed at this time. `None` means
        // that they are gone.
        let mut remove_at = Some(Instant::now() + context.status.labels.removal_delay());
        loop {
            match selection::is_selected(&context, &entry, &self.state).await {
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
        self.context.reconciler.agent_ready_signal.cancelled().await;
        let mut next_attempt_at = Instant::now();
        let mut retries = Retries::new(Patience::All);
        loop {
            let was_ready = self.state.is_ready;
            let is_ready = was_ready && self.check_and_renew().await;
            self.update_state(|state| state.is_ready = is_ready);
            if Instant::now() >= next_attempt_at || was_ready && !is_ready {
                let outcome = self.attempt_fetch().await;
                let retry_delay = match &outcome {
                    Ok(()) => {
                        retries = Retries::new(Patience::All);
                        None
                    }
                    Err(error) => retries.delay_after(error),
                };
                let refresh_delay = with_jitter(self.entry.refresh_interval);
                next_attempt_at = Instant::now() + retry_delay.unwrap_or(refresh_delay);
                if outcome.is_err_and(|error| error.pause().is_some()) {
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
            |error: &OrderError| tracing::warn!(entry = name, %error, "a folder fails its check");
        checked.inspect_err(warn).unwrap_or(false)
    }

    /// Fetches the current revision once, and publishes the outcome in the entry's state.
    async fn attempt_fetch(&mut self) -> Result<(), OrderError> {
        let progress = Arc::<Progress>::default();
        let began_at = Instant::now();
        self.update_state(|state| state.progress = Some(progress.clone()));
        // `entry_id` changes with the entry's name, source and options, such as its file patterns.
        // `content_id` identifies the image, model or file. It stays the same if the entry is
        // renamed, or names another branch, tag or commit of the same model.
        let mut record = HoldRecord {
            entry_id: entry_id(&self.entry),
            content_id: content_id(&self.entry),
            selection_id: Some(selection_id(&self.entry)),
            ..HoldRecord::default()
        };
        let fetch = self.fetch(&mut record, &progress);
        let fetched = timeout(ATTEMPT_TIMEOUT, Box::pin(fetch)).await;
        let fetched = fetched.unwrap_or_else(|_| Err("it has timed out".to_owned().into()));
        let has_new_upstream_revision = match &record.commit {
            Some(_) => record.commit != self.record.commit,
            // Without a commit, a download that has begun is taken as the sign of a new revision.
            // The exception is a file that the swarm does not share, whose `task` is `None`. It is
            // downloaded even if it is unchanged.
            None => {
                progress.report().total_bytes > 0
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
        let offer = self.offer().map(Arc::new);
        self.update_state(|state| {
            state.offer = offer;
            state.problem = problem;
            state.progress = None;
            state.last_attempt_at = Some(began_at);
            state.is_refused = outcome.as_ref().is_err_and(OrderError::is_refusal);
            // After a failure, the node's revision may be outdated. An outage or a rate limit alone
            // does not suggest that, so `may_be_outdated` then stays as it was, unless the upstream
            // has shown a new revision.
            state.may_be_outdated = outcome.as_ref().is_err_and(|error| {
                has_new_upstream_revision
                    || !error.is_outage_or_rate_limit()
                    || state.may_be_outdated
            });
            state.has_declined = outcome.as_ref().is_err_and(OrderError::is_of_this_node);
            state.is_check_rate_limited = is_check_rate_limited;
        });
        outcome
    }

    fn offer(&self) -> Option<Offer> {
        Some(Offer {
            access_key: self.access_key.filter(|_| self.entry.wants_held_folder)?,
            source_id: source_id(&self.entry),
            record: self.record.clone(),
            disk: self.context.disk.clone(),
        })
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
    fn describe_failure(&self, error: &OrderError) -> String {
        if let Some(pause) = error.pause() {
            let minutes = pause.as_secs().div_ceil(60);
            return format!(
                "it waits for the end of its source's rate limit, at most {minutes} min: {error}"
            );
        }
        if matches!(error, OrderError::Disk(DiskError::Space { .. })) {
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
        let is_image = matches!(
            self.entry.parsed_source(),
            Ok(HoldSource::Image(_) | HoldSource::Artifact(_))
        );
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
    async fn free_attempt_space(&self, error: Option<&OrderError>) {
        let will_resume =
            error.is_some_and(|error| !matches!(error, OrderError::Disk(DiskError::Space { .. })));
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
    async fn finish_revision(&mut self, record: HoldRecord) -> Result<(), OrderError> {
        // A stored record may lack `selection_id`, which alone is no reason to write it again.
        self.record.selection_id = record.selection_id;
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
            state.bytes = record.bytes();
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
