//! Downloads one file of a *held folder*, which is the directory of plain files that an entry of
//! the configuration's section `hold` keeps on this node. The swarm then serves the file from the
//! folder, so the cache needs no copy.
//!
//! A *revision* is one version of the folder's files. A file's *key* is its name among the stored
//! files of all folders (`HeldFile::key`). A model's file is *small* if it is too short for the
//! swarm (`HubDocuments::is_small_file`). The cluster saves such a file under a task that its
//! SHA-256 names.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use darter_common::hash::DigestHasher;
use darter_common::metrics::MissReason;
use darter_common::url::redact;
use darter_exchange::pull::HeldDownload;
use darter_proxy::{HubDocuments, ServedFrom};
use darter_tools::revision::RevisionFile;
use darter_tracker::TaskId;
use http::Uri;

use super::context::{HoldContext, HoldError};
use super::record::{HeldFile, HoldRecord, hex_digits};
use super::resume::Destination;
use crate::preheat::client::{PreheatClient, PreheatProgress};
use crate::preheat::file_body::FileBody;

/// The bytes that are collected for one write to the disk.
const WRITE_BYTES: usize = 2 << 20;

/// The download of one revision's files.
pub(super) struct Download<'a> {
    pub(super) context: &'a HoldContext,
    /// The entry's name.
    pub(super) entry_name: &'a str,
    client: &'a PreheatClient,
    pub(super) progress: &'a PreheatProgress,
    /// Computes the tasks of a model's small files. It is `None` for an entry that is a single URL,
    /// and if the cluster saves no small files of the hub.
    pub(super) document_tasks: Option<&'a HubDocuments>,
    /// The files of the entry's last revision, by their paths.
    previous: BTreeMap<&'a str, &'a HeldFile>,
    /// The keys of the node's files, by the hashes of their contents.
    keys_by_hash: BTreeMap<Vec<u8>, String>,
}

/// Whether a file must still be compared with its saved hash before the swarm serves it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum HashCheck {
    Needed,
    /// The file has been hashed just now, while it was written.
    Done,
}

/// A file that is being written.
struct FileWriter {
    file: File,
    written: u64,
    /// The disk space that is already allocated for the file.
    reserved: u64,
    /// The hash with which the file is checked later.
    hash: blake3::Hasher,
    /// Computes the file's SHA-256. It is set in two cases: for a small file, and for a file with a
    /// listed digest but no task, because the proxy does not check the digest of such a file.
    sha256: Option<DigestHasher>,
    /// Whether the swarm serves the written bytes from this file.
    is_served: bool,
}

impl Destination for Download<'_> {
    /// Adds a stored file to the next revision if it is complete, and returns whether it is.
    async fn reuse(&self, file: &HeldFile) -> Result<bool, HoldError> {
        let name = self.entry_name.to_owned();
        let file = file.clone();
        let staged = self
            .context
            .run_disk_work(move |disk| Ok(disk.stage_if_complete(&name, &file.path, &file.key)?));
        Ok(staged.await?)
    }

    /// Downloads a file, and stages it, which adds it to the folder's next revision. The request is
    /// sent even if another entry has the file, so that the upstream authorizes this entry for it.
    async fn fetch(&self, listed: &RevisionFile) -> Result<HeldFile, HoldError> {
        let body = self.client.open_file(&listed.url, listed.size).await?;
        let mut held = self.describe(listed, &body)?;
        if listed.size.is_none() {
            self.progress
                .total_bytes
                .fetch_add(held.length, Ordering::Relaxed);
        }
        // A response with neither a task nor the length that the hub lists may be a sign-in page.
        // It does not show that this entry may have the file, so the entry must not get a copy that
        // the node has stored already.
        let is_the_file =
            held.task.is_some() || body.length.is_some() && body.length == listed.size;
        // The proxy saves a small file for outages only if all of it is read. So a small file is
        // downloaded even if this node has stored it already.
        let is_small = listed.size.is_some_and(HubDocuments::is_small_file);
        let known_key = known_key(&listed.url, &held).filter(|_| !is_small);
        let key = known_key.clone().filter(|_| is_the_file);
        // A random key is temporary, until `sync_and_mark_complete` gives the file its final one.
        held.key = key.unwrap_or_else(|| format!("{:x}", rand::random::<u128>()));
        let _writing = self
            .context
            .lock_file(known_key.as_ref().unwrap_or(&held.key))
            .await;

        let file = match self.unchanged(&held).filter(|_| is_the_file && !is_small) {
            Some(previous) if self.reuse(previous).await? => {
                held.key.clone_from(&previous.key);
                None
            }
            _ => self.stage(&held).await?,
        };
        let Some(file) = file else {
            // The node has the complete file already.
            drop(body);
            self.progress
                .received_bytes
                .fetch_add(held.length, Ordering::Relaxed);
            start_serving_from_file(self.context, &held, HashCheck::Needed).await?;
            return Ok(held);
        };
        // A hub's file without a digest has a different task in each commit, even if it is
        // unchanged. Its key is therefore the hash of its contents. A file without a listed size is
        // taken for an entry that is a single URL, which has no commits.
        let has_lasting_task = listed.digest.is_some() || listed.size.is_none();
        let needs_digest = is_small || listed.digest.is_some() && held.task.is_none();
        let task = held.task.filter(|_| has_lasting_task);
        let writer = FileWriter {
            file,
            is_served: task.is_some(),
            written: 0,
            reserved: held.length,
            hash: blake3::Hasher::new(),
            sha256: needs_digest.then(DigestHasher::sha256),
        };
        let mut writer = self.write(body, listed, &held, task, writer).await?;
        let digest = writer.sha256.take().map(DigestHasher::finish);
        listed.verify(Some(writer.written), digest)?;
        held.length = writer.written;
        if let (true, Some(names), Some(digest)) = (is_small, self.document_tasks, digest) {
            held.task = names.task(digest, held.length);
        }
        self.finish(held, writer, known_key.filter(|_| has_lasting_task))
            .await
    }
}

impl<'a> Download<'a> {
    pub(super) async fn new(
        context: &'a HoldContext,
        entry_name: &'a str,
        client: &'a PreheatClient,
        progress: &'a PreheatProgress,
    ) -> Result<Self, HoldError> {
        Ok(Self {
            context,
            entry_name,
            client,
            progress,
            document_tasks: None,
            previous: BTreeMap::new(),
            keys_by_hash: context
                .run_disk_work(|disk| Ok(disk.keys_by_hash()?))
                .await?,
        })
    }

    /// Notes the entry's last revision, unless it is of a different model or URL than `next`, the
    /// revision that is being fetched.
    pub(super) fn set_previous_if_same_source(
        &mut self,
        previous: &'a HoldRecord,
        next: &HoldRecord,
    ) {
        let files = previous
            .files
            .iter()
            .filter(|_| previous.content_id == next.content_id);
        self.previous = files.map(|file| (file.path.as_str(), file)).collect();
    }

    /// Returns whether the entry's last revision consists of the same stored files.
    pub(super) fn matches_previous_revision(&self, files: &[HeldFile]) -> bool {
        let had = |file: &HeldFile| {
            let previous = self.previous.get(file.path.as_str());
            previous.is_some_and(|previous| previous.key == file.key)
        };
        files.len() == self.previous.len() && files.iter().all(had)
    }

    /// Describes a file by its response, without a key yet. Fails if the response cannot be the
    /// file.
    fn describe(&self, listed: &RevisionFile, body: &FileBody) -> Result<HeldFile, HoldError> {
        listed.verify(body.length, None)?;
        // `has_version` says that the upstream identifies the version of the file, so that a change
        // shows without a download. `Swarm(None)` is a file of unknown length.
        let (task, has_version) = match body.served_from {
            ServedFrom::Swarm(task) => (task, task.is_some()),
            // `Uncached` means that the proxy knew the file's version, and only the pull through
            // the swarm has failed.
            ServedFrom::Missed(reason, _) => (None, reason == MissReason::Uncached),
            ServedFrom::NotSwarmContent => (None, false),
        };
        let previous = self.previous.get(listed.path.as_str());
        let had_version = previous.is_some_and(|previous| previous.has_version);
        if listed.size.is_none() && had_version && !has_version && !body.has_validator {
            return Err(format!(
                "{} no longer has an ETag or a date, so the response may be a gateway's and not the \
                 file. If it is the file, remove the entry and add it again",
                redact(&listed.url)
            )
            .into());
        }
        // The task is only used if it has a known length, and matches the digest that the hub
        // lists.
        let is_usable = |task: &TaskId| {
            body.length.is_some()
                && listed
                    .digest
                    .is_none_or(|digest| task.content() == Some(digest))
        };
        Ok(HeldFile {
            path: listed.path.clone(),
            key: String::new(),
            length: body.length.or(listed.size).unwrap_or(0),
            sha256: listed.digest.map(hex_digits),
            task: task.filter(is_usable),
            has_version,
        })
    }

    /// Returns the last revision's file at the same path, if its digest or task shows that it is
    /// the same.
    fn unchanged(&self, file: &HeldFile) -> Option<&'a HeldFile> {
        let previous = *self.previous.get(file.path.as_str())?;
        let has_same_digest = file.sha256.is_some() && file.sha256 == previous.sha256;
        let has_same_task = file.task.is_some() && file.task == previous.task;
        (has_same_digest || has_same_task).then_some(previous)
    }

    /// Makes a written file durable under its final key, and lets the swarm serve it. If the node
    /// has the same bytes already, whichever credentials have fetched them, only that copy stays.
    /// Otherwise the final key is `known_key`, or without one the hash of the contents.
    async fn finish(
        &self,
        mut held: HeldFile,
        writer: FileWriter,
        known_key: Option<String>,
    ) -> Result<HeldFile, HoldError> {
        let hash = writer.hash.finalize();
        let existing = self.keys_by_hash.get(hash.as_bytes().as_slice()).cloned();
        let key = existing.or(known_key).unwrap_or_else(|| hash.to_string());
        let written_as = std::mem::replace(&mut held.key, key);
        let name = self.entry_name.to_owned();
        let renamed = held.clone();
        let pulls = self.context.preheats.pulls.clone();
        let finished = self.context.run_disk_work(move |disk| {
            disk.sync_and_mark_complete(&written_as, &writer.file, renamed.length, &hash)?;
            // The swarm may be serving the file from the path of its temporary key, which the
            // rename removes.
            if let Some(task) = renamed
                .task
                .filter(|_| written_as != renamed.key && writer.is_served)
            {
                pulls.stop_serving_from_file(task, renamed.length);
            }
            disk.assign_final_key(&name, &renamed.path, &written_as, &renamed.key)
        });
        finished.await?;
        start_serving_from_file(self.context, &held, HashCheck::Done).await?;
        Ok(held)
    }

    /// Adds a file to the next revision. Returns it for writing, or `None` if it is complete
    /// already.
    async fn stage(&self, held: &HeldFile) -> Result<Option<File>, HoldError> {
        let name = self.entry_name.to_owned();
        let held = held.clone();
        let staged = self
            .context
            .run_disk_work(move |disk| disk.stage(&name, &held.path, &held.key, held.length));
        Ok(staged.await?)
    }

    /// Writes a body to its file. A large file is shared in *parts*, which are slices with tasks of
    /// their own. The cache drops its copy of `task`, or of each part, as soon as the file has all
    /// of those bytes.
    async fn write(
        &self,
        mut body: FileBody,
        listed: &RevisionFile,
        held: &HeldFile,
        task: Option<TaskId>,
        mut writer: FileWriter,
    ) -> Result<FileWriter, HoldError> {
        let path = self.context.disk.stored_file_path(&held.key);
        loop {
            let mut batch: Vec<Bytes> = Vec::new();
            let mut length = 0;
            let from = writer.written;
            while length < WRITE_BYTES
                && let Some(chunk) = body.next(&self.progress.received_bytes).await?
            {
                length += chunk.len();
                batch.push(chunk);
            }
            if length == 0 {
                return Ok(writer);
            }
            let end = from + length as u64;
            // A response without a length must not fill the disk, so `verify` fails it as soon as
            // it exceeds the listed size.
            if listed.size.is_some_and(|size| end > size) {
                listed.verify(Some(end), None)?;
            }
            writer = self
                .context
                .run_disk_work(move |disk| {
                    if end > writer.reserved {
                        disk.ensure_room(length as u64)?;
                    }
                    batch.iter().try_for_each(|chunk| writer.append(chunk))?;
                    Ok(writer)
                })
                .await?;
            if let Some(task) = task {
                let file = HeldDownload {
                    task,
                    length: held.length,
                    path: &path,
                };
                let pulls = &self.context.preheats.pulls;
                pulls
                    .replace_cached_copies_with_file(file, from, writer.written)
                    .await?;
            }
        }
    }
}

impl FileWriter {
    fn append(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        self.file.write_all_at(bytes, self.written)?;
        self.written += bytes.len() as u64;
        self.hash.update(bytes);
        if let Some(sha256) = &mut self.sha256 {
            sha256.update(bytes);
        }
        Ok(())
    }
}

/// Returns the key of a file whose contents are identified before they are read, by a listed digest
/// or by a task.
fn known_key(url: &Uri, file: &HeldFile) -> Option<String> {
    let name = match &file.sha256 {
        // A digest that a hub lists is trusted only within that repository.
        Some(sha256) => {
            let repository = url.path().split("/resolve/").next().unwrap_or_default();
            let hub = url.authority().map_or("", |authority| authority.as_str());
            format!("{hub}{repository} {sha256}")
        }
        None => file.task?.to_string(),
    };
    Some(blake3::hash(name.as_bytes()).to_string())
}

/// Lets the swarm serve a complete file from the folder, and drops the cache's copy. If `check`
/// asks for it, the file is hashed first, because this node will sign the hashes of its pieces, and
/// peers rely on those signatures. Does nothing if the file has no task, or is served already.
pub(super) async fn start_serving_from_file(
    context: &HoldContext,
    held: &HeldFile,
    check: HashCheck,
) -> Result<(), HoldError> {
    let pulls = &context.preheats.pulls;
    let path = context.disk.stored_file_path(&held.key);
    let length = held.length;
    let Some(task) = held
        .task
        .filter(|task| !pulls.is_served_from_file(*task, length))
    else {
        return Ok(());
    };
    let key = held.key.clone();
    let shared_pulls = pulls.clone();
    let is_intact = check == HashCheck::Done
        || context
            .run_disk_work(move |disk| {
                let is_intact = disk.is_intact(&key);
                if !is_intact {
                    shared_pulls.stop_serving_from_file(task, length);
                    disk.discard_damaged(&key)?;
                }
                Ok(is_intact)
            })
            .await?;
    if !is_intact {
        return Err(format!("{} is damaged on the disk, and is fetched again", held.path).into());
    }
    let file = HeldDownload {
        task,
        length,
        path: &path,
    };
    pulls
        .replace_cached_copies_with_file(file, 0, length)
        .await?;
    Ok(pulls.start_serving_from_file(file).await?)
}
