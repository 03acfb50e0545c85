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
//! *document*, whose task is derived from the file's hash.

use std::collections::BTreeMap;

use bytes::Bytes;
use darter_common::hash::DigestHasher;
use darter_common::url::redact;
use darter_metrics::MissReason;
use darter_proxy::fetch::{Destination, Fetch, FetchError, Item, ItemBody, Source};
use darter_proxy::{HubDocuments, ServedFrom};
use darter_tracker::TaskId;
use futures_util::StreamExt as _;
use http::Uri;

use super::record::HoldRecord;
use super::staging::{HashCheck, Staging, start_serving_from_file, temporary_key};
use crate::error::OrderError;
use crate::sink::{PlacedFile, hex_digits};

/// The download of one revision's files.
pub(super) struct Download<'a> {
    pub(super) staging: Staging<'a>,
    pub(super) fetch: &'a Fetch,
    /// The files of the entry's previous revision, by their paths.
    previous_files: BTreeMap<&'a str, &'a PlacedFile>,
}

impl<'a> Download<'a> {
    /// The files of `previous` are reused if it is of the same model or URL as `next`, the revision
    /// that is being fetched.
    pub(super) fn new(
        staging: Staging<'a>,
        fetch: &'a Fetch,
        previous: &'a HoldRecord,
        next: &HoldRecord,
    ) -> Self {
        let files = previous
            .files
            .iter()
            .filter(|_| previous.content_id == next.content_id);
        Self {
            staging,
            fetch,
            previous_files: files.map(|file| (file.path.as_str(), file)).collect(),
        }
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
            self.staging.progress.add_total(held_file.length);
        }
        // A response with neither a task nor the length that the hub lists may be a gateway's HTML
        // page that asks for a password. It does not show that this entry may have the file, so the
        // entry must not get a copy that the node has stored already.
        let has_listed_length = body.length.is_some() && body.length == listed.size;
        let is_access_proven = held_file.task.is_some() || has_listed_length;
        // The proxy saves a small file for outages only if all of it is read. So a small file is
        // downloaded even if this node has stored it already.
        let is_of_hub = matches!(self.fetch.source(), Source::Model(..));
        let is_small = listed
            .size
            .is_some_and(HubDocuments::is_too_short_for_swarm);
        let known_key = key_from_digest_or_task(&listed.url, &held_file).filter(|_| !is_small);
        let key = known_key.clone().filter(|_| is_access_proven);
        held_file.key = key.unwrap_or_else(temporary_key);
        let _file_lock = self
            .staging
            .context
            .lock_file(known_key.as_ref().unwrap_or(&held_file.key))
            .await;

        let reusable = self
            .find_unchanged(&held_file)
            .filter(|_| is_access_proven && !is_small);
        let file_to_write = match reusable {
            Some(previous) if self.staging.reuse(previous).await? => {
                held_file.key.clone_from(&previous.key);
                None
            }
            _ => self.staging.stage(&held_file).await?,
        };
        let Some(file) = file_to_write else {
            // The node has the complete file already.
            drop(body);
            self.staging.progress.add_present(held_file.length);
            start_serving_from_file(self.staging.context, &held_file, HashCheck::Needed).await?;
            return Ok(held_file);
        };
        // A hub's file without a digest may have a different task in each commit, even if it is
        // unchanged. So its key is the hash of its contents, and is not derived from its task.
        let is_task_stable = !is_small && (listed.digest.is_some() || !is_of_hub);
        // The proxy does not check the digest of a file without a task.
        let needs_digest = listed.digest.is_some() && held_file.task.is_none();
        let mut sha256 = needs_digest.then(DigestHasher::sha256);
        let mut small_file = Vec::new();
        let mut length = 0;
        let check_chunk = |chunk: Result<Bytes, FetchError>| {
            let chunk = chunk?;
            length += chunk.len() as u64;
            // A response without a length must not fill the disk.
            if listed.size.is_some_and(|size| length > size) {
                listed.verify(Some(length), None)?;
            }
            if let Some(sha256) = &mut sha256 {
                sha256.update(&chunk);
            }
            if is_small {
                small_file.extend_from_slice(&chunk);
            }
            Ok(chunk)
        };
        let chunks = body.into_chunks().map(check_chunk);
        let task = held_file.task.filter(|_| is_task_stable);
        let written = self.staging.write(chunks, &held_file, task, file).await?;
        listed.verify(Some(length), sha256.map(DigestHasher::finish))?;
        held_file.length = length;
        if let Some(small_files) = small_files.filter(|_| is_small) {
            held_file.task = small_files.task_of_small_file(listed, &small_file);
        }
        let known_key = known_key.filter(|_| is_task_stable);
        self.staging.finish(held_file, written, known_key).await
    }

    /// Returns the previous revision's file if the listing shows that it is unchanged. A file that
    /// should have a task and has none is requested again, so that peers can get it.
    pub(super) fn unchanged_file(&self, listed: &Item) -> Option<&'a PlacedFile> {
        let previous = *self.previous_files.get(listed.path.as_str())?;
        let is_shared =
            previous.task.is_some() || HubDocuments::is_too_short_for_swarm(previous.length);
        (is_shared && previous.is_listed_as(listed)).then_some(previous)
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
            has_version: has_version || listed.tag.is_some(),
            tag: listed.tag.clone(),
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
