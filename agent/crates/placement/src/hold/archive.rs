//! Replaces an artifact's tar archives by their files. Each archive has been downloaded and verified
//! like any file, so the swarm shares it until the revision is published.

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use darter_common::model::FilePatterns;
use darter_extract::{ArchivedFile, Compression, ExtractError, read_files};
use darter_hub::revision::{FILES_MAX, check_paths};
use darter_proxy::HubDocuments;
use darter_proxy::fetch::Item;
use darter_sources::artifact::nothing_selected;
use darter_tracker::TaskId;

use super::disk::FolderDisk;
use super::staging::{FileWriter, Staging, StoredKeys, temporary_key};
use crate::error::{DiskError, OrderError};
use crate::sink::PlacedFile;

/// Stops the work on the disk when the entry is stopped.
#[derive(Default)]
struct CancelOnDrop(Arc<AtomicBool>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Returns the folder's files. `placed` has one file for each of `items`, in the same order.
pub(super) async fn expand(
    staging: &Staging<'_>,
    items: &[Item],
    placed: Vec<PlacedFile>,
    patterns: &FilePatterns,
) -> Result<Vec<PlacedFile>, OrderError> {
    let cancel = CancelOnDrop::default();
    let mut extraction = Extraction {
        patterns: patterns.clone(),
        stored_keys: staging.stored_keys.clone(),
        is_cancelled: cancel.0.clone(),
        files: Vec::new(),
        seen_count: 0,
    };
    let compressions = Vec::from_iter(items.iter().map(|item| item.archive));
    let extract_all = move |disk: &FolderDisk, name: &str| {
        for (file, compression) in placed.into_iter().zip(compressions) {
            match compression {
                Some(compression) => extraction.extract(disk, name, &file.key, compression)?,
                None => extraction.files.push(file),
            }
        }
        Ok::<_, OrderError>(extraction)
    };
    let extracted = staging.on_disk(|disk, name| Ok(extract_all(disk, name)));
    let Extraction {
        mut files,
        seen_count,
        ..
    } = extracted.await??;
    if files.is_empty() {
        return Err(nothing_selected(seen_count).into());
    }
    files.sort_by(|one, other| one.path.cmp(&other.path));
    check_paths(files.iter().map(|file| file.path.as_str()))?;
    Ok(files)
}

struct Extraction {
    patterns: FilePatterns,
    stored_keys: StoredKeys,
    is_cancelled: Arc<AtomicBool>,
    files: Vec<PlacedFile>,
    /// The number of files in the archives so far, whether or not the patterns select them.
    seen_count: usize,
}

impl Extraction {
    fn extract(
        &mut self,
        disk: &FolderDisk,
        entry_name: &str,
        key: &str,
        compression: Compression,
    ) -> Result<(), OrderError> {
        let archive = File::open(disk.stored_file_path(key)).map_err(DiskError::from)?;
        let is_cancelled = self.is_cancelled.clone();
        read_files(archive, compression, &is_cancelled, |file| {
            self.seen_count += 1;
            if self.seen_count > FILES_MAX {
                return Err(ExtractError::TooLarge(FILES_MAX as u64, "files").into());
            }
            if self.patterns.selects(&file.path) {
                self.files.push(self.stage(disk, entry_name, file)?);
            }
            Ok(())
        })?
    }

    fn stage(
        &self,
        disk: &FolderDisk,
        entry_name: &str,
        mut archived: ArchivedFile<'_, '_>,
    ) -> Result<PlacedFile, OrderError> {
        let mut file = PlacedFile {
            path: archived.path.clone(),
            key: temporary_key(),
            length: archived.length,
            has_version: true,
            ..PlacedFile::default()
        };
        let opened = disk.stage(entry_name, &file.path, &file.key, file.length)?;
        let mut writer = FileWriter::new(opened.ok_or_else(|| "a new key is taken".to_owned())?);
        archived.copy_to(&mut writer).map_err(ExtractError::from)?;
        let hash = writer.hash();
        // Later nodes copy the file, because no node keeps the archive.
        if !HubDocuments::is_too_short_for_swarm(file.length) {
            let name = blake3::derive_key("darter: a file of an archive", hash.as_bytes());
            file.task = Some(TaskId::file(name));
        }
        let key = self.stored_keys.final_key(&hash, None);
        writer.finish(disk, entry_name, &mut file, key, &self.stored_keys)?;
        Ok(file)
    }
}
