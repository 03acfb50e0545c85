//! Keeps the record of a revision for as long as its files, so that a rollback needs no source.

use std::cmp::Reverse;
use std::path::PathBuf;

use super::{FolderDisk, PRIVATE_DIRECTORY_MODE, list_directory, make_directory};
use crate::hold::record::{HoldRecord, RECORD_FILE};

impl FolderDisk {
    pub(super) fn old_records_directory(&self, name: &str) -> PathBuf {
        self.entry_directory(name).join("records")
    }

    /// Call this before the current revision is replaced or hidden. A failure is no reason to go on
    /// showing that revision, and only makes a rollback ask the source.
    pub(super) fn keep_record_of_current_revision(&self, name: &str) {
        let keep = || {
            let revision = self.current_revision_path(name).ok()??;
            let directory = self.old_records_directory(name).join(revision.file_name()?);
            make_directory(&directory, PRIVATE_DIRECTORY_MODE).ok()?;
            let record = serde_json::to_vec(&self.read_record(name)?).ok()?;
            RECORD_FILE.write(&directory, &record).ok()
        };
        keep();
    }

    /// Returns the records of an entry's old revisions, the latest first.
    pub(in crate::hold) fn old_records(&self, name: &str) -> Vec<HoldRecord> {
        let mut directories = list_directory(&self.old_records_directory(name)).unwrap_or_default();
        directories.sort_by_cached_key(|path| {
            Reverse(path.metadata().and_then(|stat| stat.modified()).ok())
        });
        let parse = |_format_version, body: &[u8]| serde_json::from_slice(body).ok();
        let read = |directory: &PathBuf| RECORD_FILE.read(directory, parse);
        directories.iter().filter_map(read).collect()
    }
}
