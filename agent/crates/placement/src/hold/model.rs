//! Fetches the model of one *entry* of the configuration's section `hold`, which lists what this
//! node must always have. It fetches the files of the current *revision*, which is one commit of
//! the model, and the hub's *documents*. Documents are the hub's small responses that the cluster
//! saves, because clients need them to load the model in an outage: the API responses that describe
//! the revision and list its files, and the files that are too short for the swarm (under 64 KiB).

use darter_hub::revision::{Revision, RevisionFile};

use super::context::{HoldContext, HoldError};
use super::download::{Download, HashCheck};
use super::record::{HeldFile, HoldRecord};
use super::resume::{Destination, Resumption};
use super::{cached, folder};
use crate::preheat::client::{PreheatClient, PreheatProgress};
use crate::preheat::model::HubModel;

/// One attempt to fetch a model.
pub(super) struct ModelFetch<'a> {
    pub(super) context: &'a HoldContext,
    pub(super) entry_name: &'a str,
    pub(super) client: &'a PreheatClient,
    pub(super) model: &'a HubModel<'a>,
    /// The record of the entry's last complete revision.
    pub(super) previous: &'a HoldRecord,
    pub(super) progress: &'a PreheatProgress,
}

impl ModelFetch<'_> {
    /// Writes a revision to the entry's held folder, and adds its files and documents to `record`.
    /// The caller has already set the revision's commit in `record`.
    pub(super) async fn fetch_into_folder(
        self,
        revision: &Revision,
        record: &mut HoldRecord,
    ) -> Result<(), HoldError> {
        let Self {
            context,
            entry_name,
            client,
            previous,
            progress,
            ..
        } = self;
        let completed_earlier =
            Resumption::load(context, entry_name, progress, previous, record).await?;
        let mut download = Download::new(context, entry_name, client, progress).await?;
        // This lets the download compute the task of each file that is too short for the swarm. The
        // cluster saves such files as documents.
        download.document_task_namer = self.model.document_task_namer();
        // The download reuses the files that are unchanged since the previous revision, unless the
        // entry now names another model.
        download.set_previous_if_same_source(previous, record);
        record.files = folder::fetch(&download, revision, &completed_earlier).await?;
        record.documents =
            folder::store_hub_documents(context, entry_name, self.model.take_documents()).await?;
        // In the background, the proxy has also cached each file that is too short for the swarm.
        // This has the agent serve those files from the folder instead, and drop the cache's
        // copies. `HashCheck::Needed` has a file compared with its saved hash before it is served.
        for file in &record.files {
            super::download::start_serving_from_file(context, file, HashCheck::Needed).await?;
        }
        Ok(())
    }

    /// Pins a revision in the cache, and adds its files and pinned tasks to `record`. The caller
    /// has already set the revision's commit in `record`.
    pub(super) async fn fetch_into_cache(
        self,
        revision: &Revision,
        record: &mut HoldRecord,
    ) -> Result<(), HoldError> {
        let Self {
            context,
            entry_name,
            previous,
            progress,
            ..
        } = self;
        // This fails before any download if the revision is larger than the cache can pin.
        self.client
            .add_to_progress_total_within_limit(revision.total_known_bytes(), progress)?;
        let completed_earlier =
            Resumption::load(context, entry_name, progress, previous, record).await?;
        // This fetches only the files that no earlier attempt has left in the cache.
        record.files = completed_earlier
            .reuse_or_fetch_all(revision, &self)
            .await?;
        let file_tasks = record
            .files
            .iter()
            .filter_map(|file| Some((file.task?, file.length)));
        let mut tasks_and_lengths = Vec::from_iter(file_tasks);
        if tasks_and_lengths.is_empty() {
            return Err(cached::uncacheable_error());
        }
        tasks_and_lengths.extend(self.model.cache_documents().await?);
        context
            .preheat_context
            .check_still_cached(&tasks_and_lengths)
            .await?;
        record.pinned_tasks =
            cached::pin_and_write_to_disk(context, entry_name, tasks_and_lengths).await?;
        Ok(())
    }
}

impl Destination for ModelFetch<'_> {
    /// Returns whether `file`, which an earlier attempt or revision has completed, is still in the
    /// cache. A file that was stored for a held folder lies outside the cache, and is not reused.
    async fn reuse(&self, file: &HeldFile) -> Result<bool, HoldError> {
        let pulls = &self.context.preheat_context.pulls;
        let is_cached = |task| pulls.tasks_if_fully_cached(task, file.length).is_some();
        // The cache stores nothing of a file without a task, such as an empty one, so such a file
        // cannot have been evicted.
        Ok(!file.is_stored_for_folder() && file.task.is_none_or(is_cached))
    }

    async fn fetch(&self, file: &RevisionFile) -> Result<HeldFile, HoldError> {
        let (task, length) = self.model.cache_file(file, self.progress).await?.unzip();
        Ok(HeldFile {
            path: file.path.clone(),
            // Only a file of a held folder has a key, which is its name on the disk.
            key: String::new(),
            length: length.or(file.size).unwrap_or(0),
            sha256: None,
            task,
            // The commit identifies the version of a model's file, so a change shows without a
            // download.
            has_version: true,
        })
    }
}
