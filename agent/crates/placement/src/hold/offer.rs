//! Offers a node's folder to the members whose entry has the same source, patterns and credentials.
//!
//! The source has let those credentials read every file, so a member that copies the folder gets
//! nothing that it could not have had. A node whose last check was refused offers nothing.

use std::fs;
use std::sync::Arc;

use darter_config::hold::HoldEntry;
use darter_exchange::questions::AnswerSender;
use darter_proxy::HubDocuments;
use darter_proxy::fetch::Credentials;
use darter_swarm::hash::add_field;
use tokio::task::spawn_blocking;

use super::disk::FolderDisk;
use super::ids::selection_id;
use super::question::{ListFolder, OfferQuery, OfferedFile, ReadSmallFiles, Wanted};
use super::record::HoldRecord;
use crate::sink::PlacedFile;

/// The number of files that one job on the disk reads.
const BATCH_FILES: usize = 64;

pub(super) struct Offer {
    pub(super) access_key: [u8; 32],
    pub(super) source_id: [u8; 32],
    pub(super) record: HoldRecord,
    pub(super) disk: Arc<FolderDisk>,
}

/// Returns what two entries must have in common to share a folder.
pub(super) fn access_key(entry: &HoldEntry, credentials: &[Credentials]) -> [u8; 32] {
    let mut key = blake3::Hasher::new_keyed(&selection_id(entry));
    key.update(&[entry.metadata_service.into()]);
    for Credentials { headers, bucket } in credentials {
        for value in headers.values() {
            add_field(&mut key, value.as_bytes());
        }
        add_field(&mut key, serde_json::json!(bucket).to_string().as_bytes());
    }
    key.finalize().into()
}

/// Returns whether a file travels in a message, because a pull would cost more than its bytes.
pub(super) fn is_small(length: u64) -> bool {
    HubDocuments::is_too_short_for_swarm(length)
}

impl Offer {
    pub(super) fn matches(&self, query: &OfferQuery) -> bool {
        let is_wanted = match &query.wanted {
            Wanted::Version(version) => self.record.commit.as_ref() == Some(version),
            Wanted::LatestOf(source_id) => self.source_id == *source_id,
        };
        let is_readable = |file: &PlacedFile| file.task.is_some() || is_small(file.length);
        self.access_key == query.access_key
            && is_wanted
            && self.record.files.iter().all(is_readable)
    }

    pub(super) async fn list(&self, answers: AnswerSender<ListFolder>) {
        let describe = |disk: &FolderDisk, file: PlacedFile| {
            Some(OfferedFile {
                hash: disk.saved_hash(&file.key)?,
                path: file.path,
                length: file.length,
                task: file.task,
                sha256: file.sha256,
                tag: file.tag,
            })
        };
        for files in self.record.files.chunks(BATCH_FILES) {
            answers.send_all(self.read(files, describe).await).await;
        }
    }

    pub(super) async fn send_small_files(&self, answers: AnswerSender<ReadSmallFiles>) {
        let read = |disk: &FolderDisk, file: PlacedFile| {
            let path = is_small(file.length).then(|| disk.stored_file_path(&file.key))?;
            fs::read(path).ok()
        };
        for files in self.record.files.chunks(BATCH_FILES) {
            answers.send_all(self.read(files, read).await).await;
        }
    }

    /// Leaves out what cannot be read. The asker notices that by the number of files.
    async fn read<T: Send + 'static>(
        &self,
        files: &[PlacedFile],
        read: fn(&FolderDisk, PlacedFile) -> Option<T>,
    ) -> Vec<T> {
        let disk = self.disk.clone();
        let files = files.to_vec();
        let read_all = move || {
            files
                .into_iter()
                .filter_map(|file| read(&disk, file))
                .collect()
        };
        spawn_blocking(read_all).await.unwrap_or_default()
    }
}
