//! Holds a revision of a model, or a single file, as a folder of plain files.
//!
//! An *entry* is one item of the configuration's list `hold`, and a *revision* is one version of
//! its content. Pods mount the folder. Its files are stored outside the cache, in
//! `.darter/files`, and the folder has hard links to them. Entries that have the same file share
//! one copy.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use darter_hub::revision::Revision;
use darter_tracker::TaskId;

use super::context::{HoldContext, HoldError};
use super::download::{self, Download, HashCheck};
use super::record::{HeldFile, HoldRecord, hex_digits};
use super::resume::Resumption;

/// Fetches the files of a revision that the node lacks, and then makes the whole revision visible
/// to pods in one step. `resumption` knows the files that were complete before this attempt.
pub(super) async fn fetch(
    download: &Download<'_>,
    revision: &Revision,
    resumption: &Resumption<'_>,
) -> Result<Vec<HeldFile>, HoldError> {
    let context = download.context;
    let sha256s_of_all_entries = context
        .run_disk_work(|disk| Ok(disk.complete_file_sha256s()?))
        .await?;
    let lacking_files = revision.files().iter().filter(|file| {
        let is_stored = file
            .digest
            .is_some_and(|digest| sha256s_of_all_entries.contains(&hex_digits(digest)));
        !is_stored && !resumption.was_complete_outside_cache(file)
    });
    let lacking_bytes = lacking_files
        .filter_map(|file| file.size)
        .fold(0, u64::saturating_add);
    download
        .progress
        .total_bytes
        .store(revision.total_known_bytes(), Ordering::Relaxed);
    let entry_name = download.entry_name.to_owned();
    // This also reserves the disk space for `lacking_bytes`.
    context
        .run_disk_work(move |disk| disk.begin_revision(&entry_name, lacking_bytes))
        .await?;

    let files = resumption.reuse_or_fetch_all(revision, download).await?;
    let entry_name = download.entry_name.to_owned();
    let is_unchanged = download.matches_previous_revision(&files);
    let publish = context.run_disk_work(move |disk| {
        if !is_unchanged || !disk.has_complete_folder(&entry_name, &files) {
            disk.publish(&entry_name, &files)?;
        }
        Ok(files)
    });
    Ok(publish.await?)
}

/// Stores the hub's documents beside an entry's folder, where the cache cannot evict them. The
/// *documents* are the responses of the model hub's API that list the revision's files and describe
/// the revision. Each is given with the task under which the swarm shares it.
pub(super) async fn store_hub_documents(
    context: &HoldContext,
    entry_name: &str,
    documents: BTreeMap<TaskId, Bytes>,
) -> Result<Vec<HeldFile>, HoldError> {
    let entry_name = entry_name.to_owned();
    let contents = Vec::from_iter(documents.values().cloned());
    let keys = context
        .run_disk_work(move |disk| Ok(disk.replace_documents(&entry_name, &contents)?))
        .await?;
    let mut stored = Vec::new();
    for ((task, bytes), key) in documents.into_iter().zip(keys) {
        // A document has no path, because pods do not see it. Its key is its name on the disk.
        let document = HeldFile {
            path: String::new(),
            key,
            length: bytes.len() as u64,
            sha256: None,
            task: Some(task),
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
) -> Result<bool, HoldError> {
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
