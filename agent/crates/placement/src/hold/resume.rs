//! Completes a revision of an entry of the `hold` list file by file, and requests only the files
//! that the node lacks.
//!
//! A file is skipped if an earlier attempt at the same revision has completed it. A repository that
//! needs more requests than one window of the hub's rate limit allows thus arrives over several
//! attempts. A file is not skipped if the node no longer has it, or if the revision has no commit.
//! If an earlier attempt has completed the whole revision, the files that peers cannot get from
//! this node are requested again too.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use darter_hub::revision::{Revision, RevisionFile};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::context::{HoldContext, HoldError};
use super::record::{HeldFile, HoldRecord};
use crate::preheat::client::{CONCURRENT_DOWNLOADS, PreheatProgress};

/// The place where an entry's files are stored: a held folder, or the cache.
pub(super) trait Destination: Sync {
    /// Adds `file`, which was complete before this attempt, to the new revision. Returns `false` if
    /// this destination does not have the file.
    fn reuse(&self, file: &HeldFile) -> impl Future<Output = Result<bool, HoldError>> + Send;

    /// Downloads a file.
    fn fetch(
        &self,
        file: &RevisionFile,
    ) -> impl Future<Output = Result<HeldFile, HoldError>> + Send;
}

/// The files of a revision that were complete before this attempt.
pub(super) struct Resumption<'a> {
    context: &'a HoldContext,
    entry_name: &'a str,
    progress: &'a PreheatProgress,
    /// The files by their paths. It is `None` if the revision has no commit. A file may then change
    /// between two attempts, so none is reused and no progress is recorded.
    earlier_files: Option<BTreeMap<String, HeldFile>>,
}

impl<'a> Resumption<'a> {
    /// Finds the complete files of the revision that is about to be fetched. `next` is the record
    /// of that revision, and `previous` that of the entry's last complete one. Two records are of
    /// the same revision if they have the same content ID and commit. The *content ID* identifies
    /// what the entry holds, such as a model, whatever its revision. An image's digest counts as
    /// its commit.
    pub(super) async fn load(
        context: &'a HoldContext,
        entry_name: &'a str,
        progress: &'a PreheatProgress,
        previous: &HoldRecord,
        next: &HoldRecord,
    ) -> Result<Self, HoldError> {
        let mut resumption = Self {
            context,
            entry_name,
            progress,
            earlier_files: None,
        };
        let Some(commit) = &next.commit else {
            return Ok(resumption);
        };
        let revision_id = blake3::keyed_hash(&next.content_id, commit.as_bytes()).to_string();
        let entry_name = entry_name.to_owned();
        // The entry has one progress file, to which `record_progress` appends. `resume` reads that
        // file, or starts a new one if the file belongs to another revision.
        let files_of_earlier_attempts =
            context.run_disk_work(move |disk| Ok(disk.resume(&entry_name, &revision_id)?));
        let is_same_revision =
            previous.content_id == next.content_id && previous.commit == next.commit;
        let files_of_previous = previous.files.iter().filter(|_| is_same_revision).cloned();
        // A file has no task if the response that delivered it could not be shared, for example
        // because it stated no length. Peers cannot get such a file from this node. If `previous`
        // lists one, it is requested again, because the new response may give it a task. An empty
        // file needs no task, and is reused.
        let files = files_of_previous
            .filter(|file| file.task.is_some() || file.length == 0)
            .chain(files_of_earlier_attempts.await?);
        resumption.earlier_files = Some(files.map(|file| (file.path.clone(), file)).collect());
        Ok(resumption)
    }

    fn earlier_file(&self, file: &RevisionFile) -> Option<&HeldFile> {
        self.earlier_files.as_ref()?.get(&file.path)
    }

    /// Returns whether a file was complete before this attempt, and was stored in `.darter/files`
    /// for a held folder, rather than in the cache.
    pub(super) fn was_complete_outside_cache(&self, file: &RevisionFile) -> bool {
        self.earlier_file(file)
            .is_some_and(HeldFile::is_stored_for_folder)
    }

    /// Brings all files of `revision` to `destination`, and returns them in the order of their
    /// paths.
    pub(super) async fn reuse_or_fetch_all(
        &self,
        revision: &Revision,
        destination: &impl Destination,
    ) -> Result<Vec<HeldFile>, HoldError> {
        let files = revision.files();
        let downloads = stream::iter(0..files.len())
            .map(|index| self.reuse_or_fetch(&files[index], destination));
        let mut held_files: Vec<_> = downloads
            .buffer_unordered(CONCURRENT_DOWNLOADS)
            .try_collect()
            .await?;
        held_files.sort_by(|one, other| one.path.cmp(&other.path));
        Ok(held_files)
    }

    async fn reuse_or_fetch(
        &self,
        file: &RevisionFile,
        destination: &impl Destination,
    ) -> Result<HeldFile, HoldError> {
        if let Some(earlier) = self.earlier_file(file)
            && destination.reuse(earlier).await?
        {
            self.progress
                .received_bytes
                .fetch_add(earlier.length, Ordering::Relaxed);
            return Ok(earlier.clone());
        }
        let held_file = destination.fetch(file).await?;
        if self.earlier_files.is_some() {
            let entry_name = self.entry_name.to_owned();
            let held_file = held_file.clone();
            let recording = self
                .context
                .run_disk_work(move |disk| Ok(disk.record_progress(&entry_name, &held_file)?));
            recording.await?;
        }
        Ok(held_file)
    }
}
