//! Extracts an image's layer into a folder of overlayfs, while the layer arrives.
//!
//! `stream` inflates and hashes the layer on a thread each, `archive` parses it, and `tree` writes
//! the files. `inherit` finishes the folders that depend on lower layers, so all layers of an image
//! can be extracted at once. `files` reads the plain files of an artifact's archive instead.
//!
//! The result is the one of containerd's
//! [applier](https://github.com/containerd/containerd/blob/v2.2.1/pkg/archive/tar.go), or an error.
//! Whatever image builders do not write is refused, and left to containerd.
//!
//! > An archive is hostile until its diff ID has matched, and may be afterwards. Only `path` opens
//! > a folder. Every other call takes that folder and one name, and follows no symbolic link.
//!
//! This crate is internal: its items may change in any release.

mod archive;
mod error;
mod files;
mod inherit;
mod path;
mod pax;
mod stream;
#[cfg(test)]
mod tests;
mod tree;

use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;

use darter_tracker::Digest;

use self::archive::Archive;
pub use self::error::ExtractError;
pub use self::files::{ArchivedFile, read_files};
use self::inherit::ImplicitFolders;
use self::path::Root;
use self::stream::ArchiveStream;
pub use self::stream::Compression;
pub use self::tree::Position;
use self::tree::Tree;

/// The limit on a layer's files, folders and links.
const ENTRIES_MAX: u64 = 4_000_000;

/// A layer whose files are written.
#[derive(Debug)]
pub struct Extracted {
    /// The SHA-256 of the uncompressed archive.
    pub diff_id: Digest,
    /// The length of the uncompressed archive.
    pub archive_bytes: u64,
    implicit_folders: ImplicitFolders,
}

/// Extracts `blob` into the empty `folder`, which nobody else may change meanwhile. Blocks until it
/// has read all of `blob`, or `is_cancelled` is set. The caller must compare the diff ID, and then
/// call [`Extracted::inherit_from`].
///
/// # Errors
/// See [`ExtractError`].
pub fn extract(
    blob: impl Read + Send,
    compression: Compression,
    position: Position,
    folder: &Path,
    is_cancelled: &AtomicBool,
) -> Result<Extracted, ExtractError> {
    let mut tree = Tree::new(Root::open(folder)?, position);
    let write_entries = |stream: &mut ArchiveStream| {
        let mut archive = Archive::new(stream);
        for _ in 0..=ENTRIES_MAX {
            match archive.next_entry()? {
                Some(entry) => tree.add(&entry, &mut archive)?,
                None => return Ok(()),
            }
        }
        Err(ExtractError::TooLarge(ENTRIES_MAX, "entries"))
    };
    let (diff_id, archive_bytes) =
        stream::inflate_and_hash(blob, compression, is_cancelled, write_entries)?;
    Ok(Extracted {
        diff_id,
        archive_bytes,
        implicit_folders: tree.finish()?,
    })
}

impl Extracted {
    /// Gives the folders that have no entry in the archive the attributes that they have in
    /// `lower_layers`. Those are the layers' folders, from the nearest down.
    ///
    /// # Errors
    /// See [`ExtractError`].
    pub fn inherit_from(
        &self,
        folder: &Path,
        lower_layers: &[PathBuf],
    ) -> Result<(), ExtractError> {
        self.implicit_folders.inherit(folder, lower_layers)
    }
}
