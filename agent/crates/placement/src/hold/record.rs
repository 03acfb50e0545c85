//! The record of what this node has fetched for an entry of the setting `hold`. The record is
//! saved, so that a restarted agent can go on holding the entry without contacting the upstream.
//!
//! An *entry* is an image, a model or a file that the node must always have, and a *revision* is
//! one version of its content. An entry is stored either in the cache or as a *held folder* of
//! plain files. The directory `.darter/files`, below the setting `cache.folders`, stores the files
//! of all held folders, each only once (see `disk`). A *refresh* checks an entry's upstream for a
//! new revision.

use darter_store::SavedFile;
use darter_tracker::TaskId;
use serde::{Deserialize, Serialize};

use crate::sink::PlacedFile;

/// The file `.darter/entries/NAME/record` of the entry NAME. Its body is a [`HoldRecord`] in JSON.
pub(super) const RECORD_FILE: SavedFile = SavedFile {
    name: "record",
    version: 1,
};

/// A file whose upstream does not identify its version is downloaded again at each refresh, but
/// only if it has at most this many bytes. For a larger file, the node goes on holding the copy
/// that it has.
const REDOWNLOAD_BYTES_MAX: u64 = 64 << 10;

/// The last complete revision of an entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct HoldRecord {
    /// The hash of the entry's name, source and options when it was fetched; see
    /// `ids::entry_id`.
    #[serde(rename = "entry")]
    pub(super) entry_id: [u8; 32],
    /// A hash that identifies the image, model or file. It stays the same if the entry is renamed,
    /// or names another branch, tag or commit of the same model; see `ids::content_id`.
    #[serde(rename = "subject")]
    pub(super) content_id: [u8; 32],
    /// A hash of `content_id` and the entry's patterns. With `commit`, it determines the files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) selection_id: Option<[u8; 32]>,
    /// A model's commit, or the hex digits of a manifest's digest or of a bucket's version. It is
    /// `None` for an entry that is a single file, and if the upstream reports no commit or digest.
    pub(super) commit: Option<String>,
    /// The tasks that the entry pins in the cache, with their lengths in bytes.
    #[serde(rename = "cached")]
    pub(super) pinned_tasks: Vec<(TaskId, u64)>,
    /// The files of the entry's held folder, or those of a model that stays in the cache.
    pub(super) files: Vec<PlacedFile>,
    /// For a held folder, the responses of the model hub's API that describe the commit and list
    /// its files. Clients need these *documents* in an outage. A document's `path` is empty,
    /// because pods do not see it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) documents: Vec<PlacedFile>,
}

impl HoldRecord {
    /// Returns the size of the revision.
    pub(super) fn bytes(&self) -> u64 {
        if self.pinned_tasks.is_empty() {
            return self.files.iter().map(|file| file.length).sum();
        }
        self.pinned_tasks.iter().map(|(_, length)| length).sum()
    }

    /// Returns the files and documents that lie in `.darter/files`.
    pub(super) fn files_and_documents_outside_cache(&self) -> impl Iterator<Item = &PlacedFile> {
        self.files
            .iter()
            .chain(&self.documents)
            .filter(|file| file.is_stored_for_folder())
    }

    /// Returns whether the entry has a file that is too large to download again at each refresh,
    /// and whose upstream does not identify its version.
    pub(super) fn has_large_unversioned_file(&self) -> bool {
        self.files
            .iter()
            .any(|file| !file.has_version && file.length > REDOWNLOAD_BYTES_MAX)
    }
}
