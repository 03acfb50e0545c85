//! Writes the files of a folder's next revision, wherever their bytes come from, and lets the swarm
//! serve them.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use darter_common::lock::lock;
use darter_exchange::pull::HeldDownload;
use darter_tracker::TaskId;
use futures_util::{Stream, TryStreamExt as _};

use super::context::HoldContext;
use super::disk::FolderDisk;
use crate::error::{DiskError, OrderError};
use crate::progress::Progress;
use crate::sink::PlacedFile;

/// The bytes that are collected for one write to the disk.
const WRITE_BYTES: usize = 2 << 20;

/// The next revision of one entry.
pub(super) struct Staging<'a> {
    pub(super) context: &'a HoldContext,
    pub(super) entry_name: &'a str,
    pub(super) progress: &'a Progress,
    pub(super) stored_keys: StoredKeys,
}

/// The keys of the complete files of all folders, by the BLAKE3 hashes of their contents.
#[derive(Clone, Default)]
pub(super) struct StoredKeys(Arc<Mutex<BTreeMap<Vec<u8>, String>>>);

/// Whether a file must still be compared with the hash that is saved beside it, before the swarm
/// may serve the file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum HashCheck {
    Needed,
    /// The file has been hashed just now, while it was written.
    Done,
}

/// A file that is being written from its start.
pub(super) struct FileWriter {
    file: File,
    written_bytes: u64,
    /// Computes the hash that is saved beside the file, to detect damage later.
    blake3: blake3::Hasher,
    /// Set if the swarm may serve bytes from this file before it has its final key.
    served_task: Option<TaskId>,
}

impl<'a> Staging<'a> {
    pub(super) fn new(
        context: &'a HoldContext,
        entry_name: &'a str,
        progress: &'a Progress,
    ) -> Self {
        Self {
            context,
            entry_name,
            progress,
            stored_keys: StoredKeys::default(),
        }
    }

    /// Runs `work` with the entry's name on a blocking thread.
    pub(super) async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&FolderDisk, &str) -> Result<T, DiskError> + Send + 'static,
    ) -> Result<T, OrderError> {
        let name = self.entry_name.to_owned();
        let work = move |disk: &FolderDisk| work(disk, &name);
        Ok(self.context.run_disk_work(work).await?)
    }

    /// Begins the revision with those of `files` that are stored and complete, and returns them.
    /// Once staged, they outlast the old revision that [`Self::reserve`] may delete.
    pub(super) async fn begin(
        &self,
        files: Vec<PlacedFile>,
    ) -> Result<Vec<PlacedFile>, OrderError> {
        let pulls = self.context.reconciler.pulls.clone();
        self.on_disk(move |disk, name| {
            disk.begin_revision(name, 0)?;
            let mut staged = Vec::new();
            for file in files {
                if is_damaged(disk, &file) {
                    if let Some(task) = file.task {
                        pulls.stop_serving_from_file(task, file.length);
                    }
                    disk.discard_damaged(&file.key)?;
                }
                if disk.stage_if_complete(name, &file.path, &file.key)? {
                    staged.push(file);
                }
            }
            Ok(staged)
        })
        .await
    }

    /// Reserves the space for the files that the node lacks.
    pub(super) async fn reserve(&self, bytes: u64) -> Result<(), OrderError> {
        self.on_disk(move |disk, name| disk.begin_revision(name, bytes))
            .await
    }

    pub(super) async fn read_stored_keys(&self) -> Result<(), OrderError> {
        let keys = self.on_disk(|disk, _| Ok(disk.keys_by_hash()?)).await?;
        *lock(&self.stored_keys.0) = keys;
        Ok(())
    }

    /// Stages a stored file if it is complete, and returns whether it is.
    pub(super) async fn reuse(&self, file: &PlacedFile) -> Result<bool, OrderError> {
        let file = file.clone();
        self.on_disk(move |disk, name| Ok(disk.stage_if_complete(name, &file.path, &file.key)?))
            .await
    }

    /// Stages a file. Returns it opened for writing, or `None` if it is complete already.
    pub(super) async fn stage(&self, file: &PlacedFile) -> Result<Option<File>, OrderError> {
        let file = file.clone();
        self.on_disk(move |disk, name| disk.stage(name, &file.path, &file.key, file.length))
            .await
    }

    /// Writes `chunks` to the `file` that [`Self::stage`] has returned. The cache drops its copy of
    /// `task`, or of each of its parts, as soon as that is written.
    pub(super) async fn write(
        &self,
        mut chunks: impl Stream<Item = Result<Bytes, OrderError>> + Unpin,
        held_file: &PlacedFile,
        task: Option<TaskId>,
        file: File,
    ) -> Result<FileWriter, OrderError> {
        let path = self.context.disk.stored_file_path(&held_file.key);
        let length = held_file.length;
        let mut writer = FileWriter {
            served_task: task,
            ..FileWriter::new(file)
        };
        let mut has_ended = false;
        while !has_ended {
            let mut batch: Vec<Bytes> = Vec::new();
            let mut batch_bytes = 0;
            while batch_bytes < WRITE_BYTES {
                let Some(chunk) = chunks.try_next().await? else {
                    has_ended = true;
                    break;
                };
                self.progress.add_received(chunk.len() as u64);
                batch_bytes += chunk.len();
                batch.push(chunk);
            }
            let start = writer.written_bytes;
            let write = self.context.run_disk_work(move |disk| {
                // Only `length` has been allocated.
                if start + batch_bytes as u64 > length {
                    disk.ensure_free_space(batch_bytes as u64)?;
                }
                batch.iter().try_for_each(|chunk| writer.write_all(chunk))?;
                Ok(writer)
            });
            writer = write.await?;
            if let Some(task) = task {
                let path = &path;
                let file = HeldDownload { task, length, path };
                let pulls = &self.context.reconciler.pulls;
                pulls
                    .replace_cached_copies_with_file(file, start, writer.written_bytes)
                    .await?;
            }
        }
        Ok(writer)
    }

    /// Makes a written file durable as [`FileWriter::finish`] does, and lets the swarm serve it.
    pub(super) async fn finish(
        &self,
        mut held_file: PlacedFile,
        writer: FileWriter,
        known_key: Option<String>,
    ) -> Result<PlacedFile, OrderError> {
        let stored_keys = self.stored_keys.clone();
        let pulls = self.context.reconciler.pulls.clone();
        let finished = self.on_disk(move |disk, name| {
            let key = stored_keys.final_key(&writer.hash(), known_key);
            // The swarm may be serving the file from the path of its old key.
            if let Some(task) = writer.served_task.filter(|_| key != held_file.key) {
                pulls.stop_serving_from_file(task, held_file.length);
            }
            writer.finish(disk, name, &mut held_file, key, &stored_keys)?;
            Ok(held_file)
        });
        let held_file = finished.await?;
        start_serving_from_file(self.context, &held_file, HashCheck::Done).await?;
        Ok(held_file)
    }
}

impl StoredKeys {
    pub(super) fn get(&self, hash: &[u8; 32]) -> Option<String> {
        lock(&self.0).get(hash.as_slice()).cloned()
    }

    /// Returns the key of a stored file with the same bytes, even if other credentials have fetched
    /// it. Without one, that is `known_key`, or else the hash itself.
    pub(super) fn final_key(&self, hash: &blake3::Hash, known_key: Option<String>) -> String {
        let key = self.get(hash.as_bytes()).or(known_key);
        key.unwrap_or_else(|| hash.to_string())
    }
}

impl FileWriter {
    pub(super) fn new(file: File) -> Self {
        Self {
            file,
            written_bytes: 0,
            blake3: blake3::Hasher::new(),
            served_task: None,
        }
    }

    pub(super) fn hash(&self) -> blake3::Hash {
        self.blake3.finalize()
    }

    /// Syncs the file and gives it its final `key`. If a file has that key, it is used instead.
    pub(super) fn finish(
        self,
        disk: &FolderDisk,
        entry_name: &str,
        file: &mut PlacedFile,
        key: String,
        stored_keys: &StoredKeys,
    ) -> Result<(), DiskError> {
        let hash = self.hash();
        disk.sync_and_mark_complete(&file.key, &self.file, self.written_bytes, &hash)?;
        disk.assign_final_key(entry_name, &file.path, &file.key, &key)?;
        lock(&stored_keys.0).insert(hash.as_bytes().to_vec(), key.clone());
        file.key = key;
        Ok(())
    }
}

impl Write for FileWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.file.write(bytes)?;
        self.blake3.update(&bytes[..count]);
        self.written_bytes += count as u64;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Only a file without a task is read, because any other is hashed before the swarm serves it.
fn is_damaged(disk: &FolderDisk, file: &PlacedFile) -> bool {
    let stored = disk.stored_file_path(&file.key).metadata();
    let has_length = stored.is_ok_and(|stored| stored.len() == file.length);
    let is_intact = || has_length && (file.task.is_some() || disk.rehash_matches(&file.key));
    disk.is_marked_complete(&file.key) && !is_intact()
}

/// Returns a key for a file whose bytes are not known yet.
pub(super) fn temporary_key() -> String {
    format!("{:x}", rand::random::<u128>())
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
