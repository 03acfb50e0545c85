//! Downloads one file of a held folder. The swarm then serves the file from the folder, so the
//! cache needs no copy.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use darter_common::hash::DigestHasher;
use darter_common::metrics::MissReason;
use darter_common::model::ModelFile;
use darter_common::url::redact;
use darter_exchange::pull::HeldDownload;
use darter_proxy::{ResponseBody, ServedFrom};
use darter_tracker::{Digest, TaskId};
use futures_util::TryStreamExt as _;
use http::Uri;
use http_body_util::BodyExt as _;
use hyper::body::Body as _;

use super::context::{HoldContext, HoldError};
use super::record::HeldFile;
use crate::preheat::client::{FetchError, PreheatClient, PreheatProgress};

/// The bytes that are collected for one write to the disk.
const WRITE_BYTES: usize = 2 << 20;

/// The download of one revision's files.
pub(super) struct Download<'a> {
    pub(super) context: &'a HoldContext,
    /// The entry's name.
    pub(super) name: &'a str,
    pub(super) client: &'a PreheatClient,
    pub(super) progress: &'a PreheatProgress,
}

/// A file that is being written.
struct FileWriter {
    file: File,
    written: u64,
    /// The disk space that is already allocated for the file.
    reserved: u64,
    /// The hash with which the file is checked later.
    hash: blake3::Hasher,
    /// Computes the digest that the hub lists. It is only set if the proxy does not check that
    /// digest.
    sha256: Option<DigestHasher>,
}

impl Download<'_> {
    /// Downloads a file, and stages it, which adds it to the folder's next revision. The request is
    /// sent even if the node has the file already, so that the upstream authorizes this entry for
    /// it.
    ///
    /// `listed` is the hub's description of the file. For an entry that is a plain URL, it has
    /// neither a size nor a digest.
    pub(super) async fn file(&self, url: &Uri, listed: &ModelFile) -> Result<HeldFile, HoldError> {
        let (body, served_from) = self.client.open_file(url).await?;
        let (task, has_version) = match served_from {
            ServedFrom::Swarm(task) => (task, task.is_some()),
            // `Uncached` means that the proxy knew the file's version, and only the pull has
            // failed.
            ServedFrom::Missed(reason, _) => (None, reason == MissReason::Uncached),
            ServedFrom::Other => (None, false),
        };
        let length = body.size_hint().exact();
        let mismatch = || format!("{} differs from what its hub lists", redact(url));
        let sha256 = listed.lfs.as_ref().map(|lfs| lfs.sha256.clone());
        let digest = sha256
            .as_ref()
            .map(|hex| format!("sha256:{hex}").parse::<Digest>());
        let digest = digest.transpose().map_err(|_| mismatch())?;
        if listed
            .size
            .zip(length)
            .is_some_and(|(listed, sent)| listed != sent)
        {
            return Err(mismatch().into());
        }
        if listed.size.is_none() {
            self.progress
                .total
                .fetch_add(length.unwrap_or(0), Ordering::Relaxed);
        }
        // The task is only used if it has a known length, and matches the digest that the hub
        // lists.
        let task =
            task.filter(|task| length.is_some() && digest.is_none_or(|_| task.content() == digest));
        let known_key = known_key(url, sha256.as_deref(), task);
        // A response with neither a task nor the listed length may be a sign-in page, which must
        // not give access to the stored file.
        let is_the_file = task.is_some() || length.is_some() && length == listed.size;
        let key = known_key.clone().filter(|_| is_the_file);
        // A hub's file without a digest has another task in each commit, even if it is unchanged.
        // Its key is therefore the hash of its contents.
        let stable_task = task.filter(|_| digest.is_some() || listed.size.is_none());
        let mut held = HeldFile {
            path: listed.path.clone(),
            key: key.unwrap_or_else(|| format!("{:x}", rand::random::<u128>())),
            length: length.or(listed.size).unwrap_or(0),
            sha256,
            task,
            has_version,
        };
        let _writing = self
            .context
            .lock_file(known_key.as_ref().unwrap_or(&held.key))
            .await;
        let Some(file) = self.stage(&held).await? else {
            // The node has the complete file already.
            drop(body);
            self.progress.done.fetch_add(held.length, Ordering::Relaxed);
            serve_from_file(self.context, &held, false).await?;
            return Ok(held);
        };
        let writer = FileWriter {
            file,
            written: 0,
            reserved: held.length,
            hash: blake3::Hasher::new(),
            sha256: digest
                .filter(|_| task.is_none())
                .map(|_| DigestHasher::sha256()),
        };
        let FileWriter {
            file,
            written,
            hash,
            sha256,
            ..
        } = self.write(url, body, &held, stable_task, writer).await?;
        if listed
            .size
            .or(length)
            .is_some_and(|expected| expected != written)
            || sha256.is_some_and(|hasher| Some(hasher.finish()) != digest)
        {
            return Err(mismatch().into());
        }
        let key = held.key.clone();
        let hash = hash.finalize();
        held.length = written;
        let stable_key = known_key.filter(|_| digest.is_some() || stable_task.is_some());
        held.key = stable_key.unwrap_or_else(|| hash.to_string());
        let name = self.name.to_owned();
        let whole = held.clone();
        self.context
            .on_disk(move |disk| {
                disk.finish(&key, &file, written, &hash)?;
                disk.rename(&name, &whole.path, &key, &whole.key)
            })
            .await?;
        serve_from_file(self.context, &held, true).await?;
        Ok(held)
    }

    /// Adds a file to the next revision. Returns it for writing, or `None` if it is complete
    /// already.
    async fn stage(&self, held: &HeldFile) -> Result<Option<File>, HoldError> {
        let name = self.name.to_owned();
        let held = held.clone();
        let staged = self
            .context
            .on_disk(move |disk| disk.stage(&name, &held.path, &held.key, held.length));
        Ok(staged.await?)
    }

    /// Writes a body to its file. The cache drops its copy of each part of `task` as soon as the
    /// file has that part.
    async fn write(
        &self,
        url: &Uri,
        body: ResponseBody,
        held: &HeldFile,
        task: Option<TaskId>,
        mut writer: FileWriter,
    ) -> Result<FileWriter, HoldError> {
        let mut chunks = body.into_data_stream();
        let path = self.context.disk.file(&held.key);
        let broken = |_| FetchError::Broken { path: redact(url) };
        loop {
            let mut batch: Vec<Bytes> = Vec::new();
            let mut length = 0;
            let from = writer.written;
            while length < WRITE_BYTES
                && let Some(chunk) = chunks.try_next().await.map_err(broken)?
            {
                length += chunk.len();
                self.progress
                    .done
                    .fetch_add(chunk.len() as u64, Ordering::Relaxed);
                batch.push(chunk);
            }
            if length == 0 {
                return Ok(writer);
            }
            writer = self
                .context
                .on_disk(move |disk| {
                    if from + length as u64 > writer.reserved {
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
                pulls.replace_copies(file, from, writer.written).await?;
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
fn known_key(url: &Uri, sha256: Option<&str>, task: Option<TaskId>) -> Option<String> {
    let name = match sha256 {
        // A digest that a hub lists is trusted only within that repository.
        Some(sha256) => {
            let repository = url.path().split("/resolve/").next().unwrap_or_default();
            let hub = url.authority().map_or("", |authority| authority.as_str());
            format!("{hub}{repository} {sha256}")
        }
        None => task?.to_string(),
    };
    Some(blake3::hash(name.as_bytes()).to_string())
}

/// Lets the swarm serve a complete file from the folder, and drops the cache's copy. Unless the
/// file `is_verified`, it is hashed first, because this node will sign proofs for its pieces.
pub(super) async fn serve_from_file(
    context: &HoldContext,
    held: &HeldFile,
    is_verified: bool,
) -> Result<(), HoldError> {
    let pulls = &context.preheats.pulls;
    let path = context.disk.file(&held.key);
    let length = held.length;
    let Some(task) = held
        .task
        .filter(|task| !pulls.is_served_from_file(*task, length))
    else {
        return Ok(());
    };
    let key = held.key.clone();
    let shared_pulls = pulls.clone();
    let is_intact = is_verified
        || context
            .on_disk(move |disk| {
                let is_intact = disk.is_intact(&key);
                if !is_intact {
                    shared_pulls.stop_serving_from_file(task, length);
                    disk.forget(&key)?;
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
    pulls.replace_copies(file, 0, length).await?;
    Ok(pulls.serve_from_file(file).await?)
}
