//! Holds a revision of a model, or a single file, as a folder of plain files.
//!
//! An *entry* is one item of the configuration's list `hold`, and a *revision* is one version of
//! its content. Pods mount the folder. Its files are stored outside the cache, in
//! `.darter/files`, and the folder has hard links to them. Entries that have the same file share
//! one copy.

use std::collections::BTreeMap;

use bytes::Bytes;
use darter_proxy::fetch::{Item, Listing};
use darter_tracker::TaskId;

use super::context::HoldContext;
use super::download::{self, Download, HashCheck};
use super::record::{HoldRecord, hex_digits};
use super::resume::Resumption;
use crate::error::OrderError;
use crate::sink::{Placed, PlacedFile, Sink};

/// An entry's next revision, which becomes visible to pods in one step.
pub(super) struct FolderSink<'a> {
    pub(super) download: Download<'a>,
    pub(super) resumption: Resumption<'a>,
}

impl Sink for FolderSink<'_> {
    async fn prepare(&mut self, listing: &Listing) -> Result<(), OrderError> {
        let context = self.download.context;
        let stored =
            context.run_disk_work(|disk| Ok((disk.complete_file_sha256s()?, disk.keys_by_hash()?)));
        let (sha256s_of_all_entries, keys_by_hash) = stored.await?;
        self.download.keys_by_hash = keys_by_hash;
        let lacking_files = listing.items.iter().filter(|file| {
            let is_stored = file
                .digest
                .is_some_and(|digest| sha256s_of_all_entries.contains(&hex_digits(digest)));
            !is_stored && !self.resumption.was_complete_outside_cache(file)
        });
        let lacking_bytes = lacking_files
            .filter_map(|file| file.size)
            .fold(0, u64::saturating_add);
        let entry_name = self.download.entry_name.to_owned();
        // This also reserves the disk space for `lacking_bytes`.
        let begun =
            context.run_disk_work(move |disk| disk.begin_revision(&entry_name, lacking_bytes));
        Ok(begun.await?)
    }

    async fn store(&self, listing: &Listing, item: &Item) -> Result<PlacedFile, OrderError> {
        if let Some(earlier) = self.resumption.earlier_file(item)
            && self.download.reuse(earlier).await?
        {
            return Ok(self.resumption.reuse(earlier));
        }
        let file = self
            .download
            .fetch(item, listing.small_files.as_ref())
            .await?;
        self.resumption.record(file).await
    }

    async fn complete(
        &self,
        listing: &Listing,
        files: Vec<PlacedFile>,
    ) -> Result<Placed, OrderError> {
        let Download {
            context,
            entry_name,
            ..
        } = self.download;
        let name = entry_name.to_owned();
        let is_unchanged = self.download.matches_previous_revision(&files);
        let publish = context.run_disk_work(move |disk| {
            if !is_unchanged || !disk.has_complete_folder(&name, &files) {
                disk.publish(&name, &files)?;
            }
            Ok(files)
        });
        let files = publish.await?;
        let documents = store_hub_documents(context, entry_name, &listing.documents).await?;
        // In the background, the hub's adapter has also cached each file that is too short for the
        // swarm. The folder serves those files instead, and the cache drops its copies.
        for file in &files {
            download::start_serving_from_file(context, file, HashCheck::Needed).await?;
        }
        Ok(Placed {
            files,
            documents,
            ..Placed::default()
        })
    }
}

/// Stores the hub's documents beside an entry's folder, where the cache cannot evict them. The
/// *documents* are the responses of the model hub's API that list the revision's files and describe
/// the revision. Each is given with the task under which the swarm shares it.
async fn store_hub_documents(
    context: &HoldContext,
    entry_name: &str,
    documents: &BTreeMap<TaskId, Bytes>,
) -> Result<Vec<PlacedFile>, OrderError> {
    let entry_name = entry_name.to_owned();
    let contents = Vec::from_iter(documents.values().cloned());
    let keys = context
        .run_disk_work(move |disk| Ok(disk.replace_documents(&entry_name, &contents)?))
        .await?;
    let mut stored = Vec::new();
    for ((task, bytes), key) in documents.iter().zip(keys) {
        // A document has no path, because pods do not see it. Its key is its name on the disk.
        let document = PlacedFile {
            path: String::new(),
            key,
            length: bytes.len() as u64,
            sha256: None,
            task: Some(*task),
            // `false` would mean that the upstream does not identify the file's version, so that
            // only another download could reveal a change.
            has_version: true,
        };
        // `replace_documents` has saved a hash beside the document's file. The call below checks
        // the file against that hash, and then lets the swarm serve the document from the file.
        download::start_serving_from_file(context, &document, HashCheck::Needed).await?;
        stored.push(document);
    }
    Ok(stored)
}

/// Returns whether the folder has all its files, and no file is known to be damaged.
///
/// Peers can download the files and documents that have a task. If this node does not serve one of
/// those from its file at the moment, this function hashes that file and then serves it again.
/// Fails if the hash shows that the file is damaged.
pub(super) async fn check_and_resume_sharing(
    context: &HoldContext,
    entry_name: &str,
    record: &HoldRecord,
) -> Result<bool, OrderError> {
    for file in record.files_and_documents_outside_cache() {
        // This does nothing for a file that has no task, or is being served already.
        download::start_serving_from_file(context, file, HashCheck::Needed).await?;
    }
    let entry_name = entry_name.to_owned();
    let record = record.clone();
    let is_folder_usable = context.run_disk_work(move |disk| {
        let is_complete = record
            .files_and_documents_outside_cache()
            .all(|file| disk.is_marked_complete(&file.key));
        Ok(is_complete && disk.has_complete_folder(&entry_name, &record.files))
    });
    Ok(is_folder_usable.await?)
}
