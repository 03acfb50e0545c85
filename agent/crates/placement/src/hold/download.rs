//! Downloads the files of a *held folder*, which is the directory of plain files that belongs to
//! one *entry* of the configuration's section `hold`. The swarm then serves each file from the
//! folder, so the cache needs no copy.
//!
//! A *revision* is one version of the folder's files. A file is stored once for all folders, in the
//! directory `.darter/files`. Its *key* is its name in that directory (`PlacedFile::key`). To
//! *stage* a file is to link it into the folder's next revision.
//!
//! A model's file is *small* if it is too short to be pulled through the swarm
//! (`HubDocuments::is_too_short_for_swarm`). For outages, the proxy saves such a file as a
//! *document*, whose task is derived from the file's SHA-256.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt as _;

use bytes::Bytes;
use darter_common::hash::DigestHasher;
use darter_common::url::redact;
use darter_exchange::pull::HeldDownload;
use darter_metrics::MissReason;
use darter_proxy::fetch::{Destination, Fetch, Item, ItemBody};
use darter_proxy::{HubDocuments, ServedFrom};
use darter_tracker::TaskId;
use http::Uri;

use super::context::HoldContext;
use super::record::{HoldRecord, hex_digits};
use crate::error::OrderError;
use crate::progress::Progress;
use crate::reconciler::Attempt;
use crate::sink::PlacedFile;

/// The bytes that are collected for one write to the disk.
const WRITE_BYTES: usize = 2 << 20;

/// The download of one revision's files.
pub(super) struct Download<'a> {
    pub(super) context: &'a HoldContext,
    pub(super) entry_name: &'a str,
    fetch: &'a Fetch,
    progress: &'a Progress,
    /// The files of the entry's previous revision, by their paths.
    previous_files: BTreeMap<&'a str, &'a PlacedFile>,
    /// The keys of the complete files of all held folders, by the BLAKE3 hashes of their contents.
    pub(super) keys_by_hash: BTreeMap<Vec<u8>, String>,
}

/// Whether a file must still be compared with the hash that is saved beside it, before the swarm
/// may serve the file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum HashCheck {
    Needed,
    /// The file has been hashed just now, while it was written.
    Done,
}

/// A file that is being written.
struct FileWriter {
    file: File,
    written_bytes: u64,
    /// The disk space that `stage` has allocated for the file.
    allocated_bytes: u64,
    /// Computes the hash that is saved beside the file, to detect damage later.
    blake3: blake3::Hasher,
    /// Computes the file's SHA-256 where it is needed. A small file's task is derived from it. A
    /// file with a listed digest but no task is compared with that digest here, because the proxy
    /// does not check such a file.
    sha256: Option<DigestHasher>,
    /// Whether the swarm may serve bytes from this file before it has its final key.
    is_served_while_written: bool,
}

impl<'a> Download<'a> {
    /// The files of `previous` are reused if it is of the same model or URL as `next`, the revision
    /// that is being fetched.
    pub(super) fn new(
        context: &'a HoldContext,
        entry_name: &'a str,
        attempt: &Attempt<'a>,
        previous: &'a HoldRecord,
        next: &HoldRecord,
    ) -> Self {
        let files = previous
            .files
            .iter()
            .filter(|_| previous.content_id == next.content_id);
        Self {
            context,
            entry_name,
            fetch: attempt.fetch,
            progress: attempt.progress,
            previous_files: files.map(|file| (file.path.as_str(), file)).collect(),
            keys_by_hash: BTreeMap::new(),
        }
    }

    /// Stages a stored file if it is complete, and returns whether it is.
    pub(super) async fn reuse(&self, file: &PlacedFile) -> Result<bool, OrderError> {
        let entry_name = self.entry_name.to_owned();
        let file = file.clone();
        let staged = self.context.run_disk_work(move |disk| {
            Ok(disk.stage_if_complete(&entry_name, &file.path, &file.key)?)
        });
        Ok(staged.await?)
    }

    /// Downloads a file and stages it. The request is sent even if another entry has the file, so
    /// that the upstream checks this entry's credentials. `listed` is what is known before the
    /// request: the hub's listing of a model's file, or an entry's single URL.
    pub(super) async fn fetch(
        &self,
        listed: &Item,
        small_files: Option<&HubDocuments>,
    ) -> Result<PlacedFile, OrderError> {
        let body = self.fetch.open(listed, Destination::Folder).await?;
        let mut held_file = self.describe(listed, &body)?;
        if listed.size.is_none() {
            self.progress.add_total(held_file.length);
        }
        // A response with neither a task nor the length that the hub lists may be a gateway's HTML
        // page that asks for a password. It does not show that this entry may have the file, so the
        // entry must not get a copy that the node has stored already.
        let has_listed_length = body.length.is_some() && body.length == listed.size;
        let is_access_proven = held_file.task.is_some() || has_listed_length;
        // The proxy saves a small file for outages only if all of it is read. So a small file is
        // downloaded even if this node has stored it already.
        let is_small = listed
            .size
            .is_some_and(HubDocuments::is_too_short_for_swarm);
        let known_key = key_from_digest_or_task(&listed.url, &held_file).filter(|_| !is_small);
        let key = known_key.clone().filter(|_| is_access_proven);
        // A random key is temporary, until `finish` gives the file its final one.
        held_file.key = key.unwrap_or_else(|| format!("{:x}", rand::random::<u128>()));
        let _file_lock = self
            .context
            .lock_file(known_key.as_ref().unwrap_or(&held_file.key))
            .await;

        let reusable = self
            .find_unchanged(&held_file)
            .filter(|_| is_access_proven && !is_small);
        let file_to_write = match reusable {
            Some(previous) if self.reuse(previous).await? => {
                held_file.key.clone_from(&previous.key);
                None
            }
            _ => self.stage(&held_file).await?,
        };
        let Some(file) = file_to_write else {
            // The node has the complete file already.
            drop(body);
            self.progress.add_received(held_file.length);
            start_serving_from_file(self.context, &held_file, HashCheck::Needed).await?;
            return Ok(held_file);
        };
        // A hub's file without a digest has a different task in each commit, even if it is
        // unchanged. So its key is the hash of its contents, and is not derived from its task. A
        // file without a listed size is assumed to be an entry's single URL, which has no commits.
        let is_task_stable = listed.digest.is_some() || listed.size.is_none();
        let needs_digest = is_small || listed.digest.is_some() && held_file.task.is_none();
        let task = held_file.task.filter(|_| is_task_stable);
        let writer = FileWriter {
            file,
            is_served_while_written: task.is_some(),
            written_bytes: 0,
            allocated_bytes: held_file.length,
            blake3: blake3::Hasher::new(),
            sha256: needs_digest.then(DigestHasher::sha256),
        };
        let mut writer = self.write(body, listed, &held_file, task, writer).await?;
        let digest = writer.sha256.take().map(DigestHasher::finish);
        listed.verify(Some(writer.written_bytes), digest)?;
        held_file.length = writer.written_bytes;
        if is_small && let Some((small_files, digest)) = small_files.zip(digest) {
            held_file.task = small_files.task(digest, held_file.length);
        }
        self.finish(held_file, writer, known_key.filter(|_| is_task_stable))
            .await
    }

    /// Returns whether the entry's previous revision has exactly the paths and keys of `files`.
    pub(super) fn matches_previous_revision(&self, files: &[PlacedFile]) -> bool {
        let is_unchanged = |file: &PlacedFile| {
            let previous = self.previous_files.get(file.path.as_str());
            previous.is_some_and(|previous| previous.key == file.key)
        };
        files.len() == self.previous_files.len() && files.iter().all(is_unchanged)
    }

    /// Builds a file's record from its listing and its response, without a key yet. Fails if the
    /// length differs from the listed one, or if the response is likely to be a gateway's page.
    fn describe(&self, listed: &Item, body: &ItemBody) -> Result<PlacedFile, OrderError> {
        let unknown_digest = None;
        listed.verify(body.length, unknown_digest)?;
        // `has_version` says that the proxy has identified the version of the file, so that a
        // change shows without a download. It is false for a file of unknown length (`Swarm(None)`)
        // and for most bypasses, even if the response has an ETag or a date (`has_validator`).
        let (task, has_version) = match body.served_from {
            ServedFrom::Swarm(task) => (task, task.is_some()),
            // `Uncached` means that the proxy knew the file's version, and only the pull through
            // the swarm has failed.
            ServedFrom::Missed(reason, _) => (None, reason == MissReason::Uncached),
            ServedFrom::NotSwarmContent => (None, false),
        };
        let previous = self.previous_files.get(listed.path.as_str());
        let had_version = previous.is_some_and(|previous| previous.has_version);
        let is_single_url = listed.size.is_none();
        if is_single_url && had_version && !has_version && !body.has_validator {
            return Err(format!(
                "{} no longer has an ETag or a date, so the response may be a gateway's and not the \
                 file. If it is the file, remove the entry and add it again",
                redact(&listed.url)
            )
            .into());
        }
        // The task is only used if the response states the file's length. If the hub lists a
        // digest, the task must also be named by that digest.
        let is_usable = |task: &TaskId| {
            body.length.is_some()
                && listed
                    .digest
                    .is_none_or(|listed_digest| task.content() == Some(listed_digest))
        };
        Ok(PlacedFile {
            path: listed.path.clone(),
            key: String::new(),
            length: body.length.or(listed.size).unwrap_or(0),
            sha256: listed.digest.map(hex_digits),
            task: task.filter(is_usable),
            has_version,
        })
    }

    /// Returns the previous revision's file at the same path, if its digest or task shows that it
    /// is the same.
    fn find_unchanged(&self, file: &PlacedFile) -> Option<&'a PlacedFile> {
        let previous = *self.previous_files.get(file.path.as_str())?;
        let has_same_digest = file.sha256.is_some() && file.sha256 == previous.sha256;
        let has_same_task = file.task.is_some() && file.task == previous.task;
        (has_same_digest || has_same_task).then_some(previous)
    }

    /// Makes a written file durable under its final key, and lets the swarm serve it. If the node
    /// has a file with the same bytes already, the new file is deleted, and the revision uses the
    /// existing one and its key, even if other credentials have fetched it. Otherwise the final key
    /// is `known_key`, or without one the hash of the contents.
    async fn finish(
        &self,
        mut held_file: PlacedFile,
        writer: FileWriter,
        known_key: Option<String>,
    ) -> Result<PlacedFile, OrderError> {
        let hash = writer.blake3.finalize();
        let duplicate_key = self.keys_by_hash.get(hash.as_bytes().as_slice()).cloned();
        let key = duplicate_key
            .or(known_key)
            .unwrap_or_else(|| hash.to_string());
        let old_key = std::mem::replace(&mut held_file.key, key);
        let entry_name = self.entry_name.to_owned();
        let renamed = held_file.clone();
        let pulls = self.context.reconciler.pulls.clone();
        let finished = self.context.run_disk_work(move |disk| {
            disk.sync_and_mark_complete(&old_key, &writer.file, renamed.length, &hash)?;
            // The swarm may be serving the file from the path of its old key, which the rename
            // removes.
            if let Some(task) = renamed
                .task
                .filter(|_| old_key != renamed.key && writer.is_served_while_written)
            {
                pulls.stop_serving_from_file(task, renamed.length);
            }
            disk.assign_final_key(&entry_name, &renamed.path, &old_key, &renamed.key)
        });
        finished.await?;
        start_serving_from_file(self.context, &held_file, HashCheck::Done).await?;
        Ok(held_file)
    }

    /// Stages a file. Returns it opened for writing, or `None` if it is complete already.
    async fn stage(&self, held_file: &PlacedFile) -> Result<Option<File>, OrderError> {
        let entry_name = self.entry_name.to_owned();
        let held_file = held_file.clone();
        let staged = self.context.run_disk_work(move |disk| {
            disk.stage(
                &entry_name,
                &held_file.path,
                &held_file.key,
                held_file.length,
            )
        });
        Ok(staged.await?)
    }

    /// Writes a body to its file. The cache drops its copy of `task` as soon as the file is written
    /// to its end. If the file is shared in parts, the cache drops each part as soon as that part
    /// is written.
    async fn write(
        &self,
        mut body: ItemBody,
        listed: &Item,
        held_file: &PlacedFile,
        task: Option<TaskId>,
        mut writer: FileWriter,
    ) -> Result<FileWriter, OrderError> {
        let path = self.context.disk.stored_file_path(&held_file.key);
        loop {
            let mut chunks: Vec<Bytes> = Vec::new();
            let mut collected_bytes = 0;
            let previously_written_bytes = writer.written_bytes;
            while collected_bytes < WRITE_BYTES
                && let Some(chunk) = body.next_chunk().await?
            {
                self.progress.add_received(chunk.len() as u64);
                collected_bytes += chunk.len();
                chunks.push(chunk);
            }
            if collected_bytes == 0 {
                return Ok(writer);
            }
            let end = previously_written_bytes + collected_bytes as u64;
            // A response without a length must not fill the disk, so `verify` fails it as soon as
            // it exceeds the listed size.
            if listed.size.is_some_and(|size| end > size) {
                let unknown_digest = None;
                listed.verify(Some(end), unknown_digest)?;
            }
            writer = self
                .context
                .run_disk_work(move |disk| {
                    if end > writer.allocated_bytes {
                        disk.ensure_free_space(collected_bytes as u64)?;
                    }
                    chunks.iter().try_for_each(|chunk| writer.append(chunk))?;
                    Ok(writer)
                })
                .await?;
            if let Some(task) = task {
                let file = HeldDownload {
                    task,
                    length: held_file.length,
                    path: &path,
                };
                let pulls = &self.context.reconciler.pulls;
                pulls
                    .replace_cached_copies_with_file(
                        file,
                        previously_written_bytes,
                        writer.written_bytes,
                    )
                    .await?;
            }
        }
    }
}

impl FileWriter {
    fn append(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        self.file.write_all_at(bytes, self.written_bytes)?;
        self.written_bytes += bytes.len() as u64;
        self.blake3.update(bytes);
        if let Some(sha256) = &mut self.sha256 {
            sha256.update(bytes);
        }
        Ok(())
    }
}

/// Returns the key of a file whose contents are identified before they are read, by a listed digest
/// or by a task.
fn key_from_digest_or_task(url: &Uri, file: &PlacedFile) -> Option<String> {
    let identity = match &file.sha256 {
        // A digest that a hub lists is trusted only for the repository that lists it, so the key
        // includes the hub and the repository.
        Some(sha256) => {
            let repository = url.path().split("/resolve/").next().unwrap_or_default();
            let hub = url.authority().map_or("", |authority| authority.as_str());
            format!("{hub}{repository} {sha256}")
        }
        None => file.task?.to_string(),
    };
    Some(blake3::hash(identity.as_bytes()).to_string())
}

/// Lets the swarm serve a complete file from the folder, and drops the cache's copy. If `check`
/// asks for it, the file is hashed first, because this node will sign the hashes of its pieces, and
/// peers rely on those signatures. Does nothing if the file has no task, or is served already.
pub(super) async fn start_serving_from_file(
    context: &HoldContext,
    held_file: &PlacedFile,
    check: HashCheck,
) -> Result<(), OrderError> {
    let pulls = &context.reconciler.pulls;
    let path = context.disk.stored_file_path(&held_file.key);
    let length = held_file.length;
    let Some(task) = held_file
        .task
        .filter(|task| !pulls.is_served_from_file(*task, length))
    else {
        return Ok(());
    };
    let key = held_file.key.clone();
    let pulls_on_disk_thread = pulls.clone();
    let rehash_matches = check == HashCheck::Done
        || context
            .run_disk_work(move |disk| {
                let rehash_matches = disk.rehash_matches(&key);
                if !rehash_matches {
                    pulls_on_disk_thread.stop_serving_from_file(task, length);
                    disk.discard_damaged(&key)?;
                }
                Ok(rehash_matches)
            })
            .await?;
    if !rehash_matches {
        return Err(format!(
            "{} is damaged on the disk, and is fetched again",
            held_file.path
        )
        .into());
    }
    let file = HeldDownload {
        task,
        length,
        path: &path,
    };
    let previously_written_bytes = 0;
    pulls
        .replace_cached_copies_with_file(file, previously_written_bytes, length)
        .await?;
    Ok(pulls.start_serving_from_file(file).await?)
}
