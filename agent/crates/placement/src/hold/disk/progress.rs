//! Records which files of an unfinished revision are complete, so that the next attempt requests
//! only the others, also after a restart. A *revision* is one version of the files of an entry of
//! `hold`, the configuration's list of the content that a node must always have.
//!
//! The entry NAME has the file `.darter/entries/NAME/progress`, below the setting `cache.folders`.
//! The file's first line identifies the revision. Each further line is a `PlacedFile` in JSON. The
//! file is not synced, because a lost line only makes the next attempt request that line's file
//! again.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::PathBuf;

use super::{FolderDisk, PUBLIC_DIRECTORY_MODE, ignore_not_found, make_directory};
use crate::sink::PlacedFile;

impl FolderDisk {
    fn progress_file(&self, entry_name: &str) -> PathBuf {
        self.entry_directory(entry_name).join("progress")
    }

    /// Returns those files of the revision `revision_id` that earlier attempts have completed. The
    /// progress of any other revision is discarded.
    pub(in crate::hold) fn resume(
        &self,
        entry_name: &str,
        revision_id: &str,
    ) -> io::Result<Vec<PlacedFile>> {
        let text = fs::read_to_string(self.progress_file(entry_name)).unwrap_or_default();
        let mut lines = text.lines();
        if lines.next() == Some(revision_id) {
            return Ok(lines
                .filter_map(|line| serde_json::from_str(line).ok())
                .collect());
        }
        make_directory(&self.entry_directory(entry_name), PUBLIC_DIRECTORY_MODE)?;
        fs::write(self.progress_file(entry_name), revision_id)?;
        Ok(Vec::new())
    }

    /// Records a complete file of the revision that [`Self::resume`] was called for.
    pub(in crate::hold) fn record_progress(
        &self,
        entry_name: &str,
        file: &PlacedFile,
    ) -> io::Result<()> {
        // The line break comes first, so that it ends a line which a crash has cut short.
        let line = format!("\n{}", serde_json::to_string(file)?);
        let mut progress = File::options()
            .append(true)
            .open(self.progress_file(entry_name))?;
        progress.write_all(line.as_bytes())
    }

    pub(super) fn clear_progress(&self, entry_name: &str) -> io::Result<()> {
        ignore_not_found(fs::remove_file(self.progress_file(entry_name)))
    }
}
