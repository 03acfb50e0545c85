//! Holds a revision of a model, a bucket or an artifact, or a single file, as a folder of plain files.
//!
//! An *entry* is one item of the configuration's list `hold`, and a *revision* is one version of
//! its content. Pods mount the folder. Its files are stored outside the cache, in
//! `.darter/files`, and the folder has hard links to them. Entries that have the same file share
//! one copy.

use std::collections::BTreeMap;

use bytes::Bytes;
use darter_proxy::fetch::{Item, Listing, Source};
use darter_tracker::TaskId;

use super::archive;
use super::context::HoldContext;
use super::download::Download;
use super::pool::PoolMove;
use super::record::HoldRecord;
use super::resume::Resumption;
use super::staging::{self, HashCheck};
use crate::error::OrderError;
use crate::sink::{Placed, PlacedFile, Sink, hex_digits};

/// An entry's next revision, which becomes visible to pods in one step.
pub(super) struct FolderSink<'a> {
    pub(super) download: Download<'a>,
    pub(super) resumption: Resumption<'a>,
    pub(super) pool_move: &'a PoolMove,
    /// The files that need no request, by their paths. [`Sink::prepare`] stages them.
    pub(super) present: BTreeMap<String, PlacedFile>,
}

impl Sink for FolderSink<'_> {
    async fn prepare(&mut self, listing: &Listing) -> Result<(), OrderError> {
        let staging = &self.download.staging;
        let known = listing.items.iter().filter_map(|item| {
            let earlier = self.resumption.earlier_file(item);
            earlier.or_else(|| self.download.unchanged_file(item))
        });
        let present = staging.begin(known.cloned().collect()).await?.into_iter();
        self.present = present.map(|file| (file.path.clone(), file)).collect();
        let sha256s = staging.on_disk(|disk, _| Ok(disk.complete_file_sha256s()?));
        let sha256s_of_all_entries = sha256s.await?;
        let lacking_files = listing.items.iter().filter(|file| {
            let is_stored = file
                .digest
                .is_some_and(|digest| sha256s_of_all_entries.contains(&hex_digits(digest)));
            !is_stored && !self.present.contains_key(&file.path)
        });
        // An archive stays until its files are published. Weights hardly compress.
        let archives = listing.items.iter().filter(|file| file.archive.is_some());
        let unpacked_sizes =
            archives.filter_map(|file| Some(file.size?.saturating_add(file.size? / 4)));
        let lacking_sizes = lacking_files
            .filter_map(|file| file.size)
            .chain(unpacked_sizes);
        staging
            .reserve(lacking_sizes.fold(0, u64::saturating_add))
            .await?;
        staging.read_stored_keys().await
    }

    async fn store(&self, listing: &Listing, item: &Item) -> Result<PlacedFile, OrderError> {
        if let Some(file) = self.present.get(&item.path) {
            return Ok(self.resumption.reuse(file));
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
        mut files: Vec<PlacedFile>,
    ) -> Result<Placed, OrderError> {
        let staging = &self.download.staging;
        let archives = listing
            .items
            .iter()
            .zip(&files)
            .filter(|(item, _)| item.archive.is_some());
        let archive_tasks =
            Vec::from_iter(archives.filter_map(|(_, file)| Some((file.task?, file.length))));
        if let Source::Artifact(_, patterns) = self.download.fetch.source() {
            files = archive::expand(staging, &listing.items, files, patterns).await?;
        }
        self.pool_move
            .wait_for_other_nodes(staging.progress)
            .await?;
        let is_unchanged = self.download.matches_previous_revision(&files);
        let pulls = staging.context.reconciler.pulls.clone();
        let publish = staging.on_disk(move |disk, name| {
            if !is_unchanged || !disk.has_complete_folder(name, &files) {
                disk.publish(name, &files)?;
            }
            // The archives are deleted with the attempt's other staged files.
            for (task, length) in archive_tasks {
                pulls.stop_serving_from_file(task, length);
            }
            Ok(files)
        });
        let files = publish.await?;
        let context = staging.context;
        let documents =
            store_hub_documents(context, staging.entry_name, &listing.documents).await?;
        // In the background, the hub's adapter has also cached each file that is too short for the
        // swarm. The folder serves those files instead, and the cache drops its copies.
        for file in &files {
            staging::start_serving_from_file(context, file, HashCheck::Needed).await?;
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
            tag: None,
        };
        // `replace_documents` has saved a hash beside the document's file. The call below checks
        // the file against that hash, and then lets the swarm serve the document from the file.
        staging::start_serving_from_file(context, &document, HashCheck::Needed).await?;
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
        staging::start_serving_from_file(context, file, HashCheck::Needed).await?;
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
