//! Completes a revision of an entry of the `hold` list file by file, and requests only the files
//! that the node lacks.
//!
//! A file is skipped if an earlier attempt at the same revision has completed it. A repository that
//! needs more requests than one window of the hub's rate limit allows thus arrives over several
//! attempts. A file is not skipped if the node no longer has it, or if the revision has no commit.
//! If an earlier attempt has completed the whole revision, the files that peers cannot get from
//! this node are requested again too.

use std::collections::BTreeMap;

use darter_proxy::fetch::Item;

use super::context::HoldContext;
use super::record::HoldRecord;
use crate::error::OrderError;
use crate::progress::Progress;
use crate::reconciler::Attempt;
use crate::sink::PlacedFile;

/// The files of a revision that were complete before this attempt.
pub(super) struct Resumption<'a> {
    context: &'a HoldContext,
    entry_name: &'a str,
    progress: &'a Progress,
    /// The files by their paths. It is `None` if the revision has no commit. A file may then change
    /// between two attempts, so none is reused and no progress is recorded.
    earlier_files: Option<BTreeMap<String, PlacedFile>>,
}

impl<'a> Resumption<'a> {
    /// Finds the complete files of the revision that is about to be fetched. `next` is the record
    /// of that revision, and `previous` that of the entry's last complete one. Two records are of
    /// the same revision if they have the same content ID and commit. The *content ID* identifies
    /// what the entry holds, such as a model, whatever its revision.
    pub(super) async fn load(
        context: &'a HoldContext,
        entry_name: &'a str,
        attempt: &Attempt<'a>,
        previous: &HoldRecord,
        next: &HoldRecord,
    ) -> Result<Self, OrderError> {
        let mut resumption = Self {
            context,
            entry_name,
            progress: attempt.progress,
            earlier_files: None,
        };
        // A registry may block one blob of an image, so each is requested at each attempt.
        let is_folder = attempt.order.source.is_versioned_folder();
        let Some(commit) = next.commit.as_ref().filter(|_| is_folder) else {
            return Ok(resumption);
        };
        let revision_id = blake3::keyed_hash(&next.content_id, commit.as_bytes()).to_string();
        let entry_name = entry_name.to_owned();
        // The entry has one progress file, to which `record` appends. `resume` reads that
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

    pub(super) fn earlier_file(&self, file: &Item) -> Option<&PlacedFile> {
        self.earlier_files.as_ref()?.get(&file.path)
    }

    /// Counts an earlier file as received.
    pub(super) fn reuse(&self, earlier: &PlacedFile) -> PlacedFile {
        self.progress.add_present(earlier.length);
        earlier.clone()
    }

    /// Saves that a file is complete, so that a later attempt can skip it.
    pub(super) async fn record(&self, file: PlacedFile) -> Result<PlacedFile, OrderError> {
        if self.earlier_files.is_none() {
            return Ok(file);
        }
        let entry_name = self.entry_name.to_owned();
        let recorded = self.context.run_disk_work(move |disk| {
            disk.record_progress(&entry_name, &file)?;
            Ok(file)
        });
        Ok(recorded.await?)
    }
}
