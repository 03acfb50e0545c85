//! Completes a revision, which is one version of the content of an entry of `hold`, file by file,
//! and requests only the files that the node lacks. `hold` is the configuration's list of the
//! content that a node must always have.
//!
//! A file is skipped if an earlier attempt has completed it, or if the entry has it from the same
//! commit. A repository that needs more requests than one window of the hub's rate limit allows
//! thus arrives over several attempts.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use darter_tools::revision::{Revision, RevisionFile};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::context::{HoldContext, HoldError};
use super::record::{HeldFile, HoldRecord};
use crate::preheat::client::{CONCURRENT_DOWNLOADS, PreheatProgress};

/// The place where an entry keeps its files: a folder, or the cache.
pub(super) trait Destination: Sync {
    /// Adds a file that was complete earlier to the new revision. Returns `false` if this
    /// destination does not have the file.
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
    /// The entry's name.
    name: &'a str,
    progress: &'a PreheatProgress,
    /// The files by their paths. It is `None` if the revision has no commit. A file may then change
    /// between two attempts, so none is reused and no progress is recorded.
    earlier: Option<BTreeMap<String, HeldFile>>,
}

impl<'a> Resumption<'a> {
    /// Finds the complete files of the revision that is about to be fetched. Only the content ID
    /// and the commit of its record `next` are used. The *content ID* identifies the entry's
    /// source, without a model's revision. An image's digest counts as its commit. `previous` is
    /// the entry's last complete revision.
    pub(super) async fn load(
        context: &'a HoldContext,
        name: &'a str,
        progress: &'a PreheatProgress,
        previous: &HoldRecord,
        next: &HoldRecord,
    ) -> Result<Self, HoldError> {
        let mut resumption = Self {
            context,
            name,
            progress,
            earlier: None,
        };
        let Some(commit) = &next.commit else {
            return Ok(resumption);
        };
        let revision_id = blake3::keyed_hash(&next.content_id, commit.as_bytes()).to_string();
        let name = name.to_owned();
        let resumed = context.run_disk_work(move |disk| Ok(disk.resume(&name, &revision_id)?));
        let is_same_revision =
            previous.content_id == next.content_id && previous.commit == next.commit;
        let held = previous.files.iter().filter(|_| is_same_revision).cloned();
        // A file's task is the ID under which the swarm shares it. Peers cannot get a file without
        // a task from this node, so it is requested again. The new download may give it a task.
        let files = held
            .filter(|file| file.task.is_some() || file.length == 0)
            .chain(resumed.await?);
        resumption.earlier = Some(files.map(|file| (file.path.clone(), file)).collect());
        Ok(resumption)
    }

    fn earlier(&self, file: &RevisionFile) -> Option<&HeldFile> {
        self.earlier.as_ref()?.get(&file.path)
    }

    /// Returns whether a file was complete in a folder before this attempt.
    pub(super) fn was_complete_in_folder(&self, file: &RevisionFile) -> bool {
        self.earlier(file)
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
        let mut held: Vec<_> = downloads
            .buffer_unordered(CONCURRENT_DOWNLOADS)
            .try_collect()
            .await?;
        held.sort_by(|one, other| one.path.cmp(&other.path));
        Ok(held)
    }

    async fn reuse_or_fetch(
        &self,
        file: &RevisionFile,
        destination: &impl Destination,
    ) -> Result<HeldFile, HoldError> {
        if let Some(earlier) = self.earlier(file)
            && destination.reuse(earlier).await?
        {
            self.progress
                .received_bytes
                .fetch_add(earlier.length, Ordering::Relaxed);
            return Ok(earlier.clone());
        }
        let held = destination.fetch(file).await?;
        if self.earlier.is_some() {
            let name = self.name.to_owned();
            let held = held.clone();
            let record = self
                .context
                .run_disk_work(move |disk| Ok(disk.record_progress(&name, &held)?));
            record.await?;
        }
        Ok(held)
    }
}
