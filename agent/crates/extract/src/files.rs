//! Reads the plain files of an artifact's archive. It creates nothing, so it needs no privilege.

use std::io::{self, Read, Write};
use std::sync::atomic::AtomicBool;

use crate::archive::{Archive, Kind};
use crate::error::ExtractError::{self, Cancelled, Unsupported};
use crate::path::clean;
use crate::stream::{self, ArchiveStream, Compression};

/// A file whose content has not been read.
pub struct ArchivedFile<'a, 'stream> {
    /// It is relative, and has no `..`.
    pub path: String,
    pub length: u64,
    archive: &'a mut Archive<&'stream mut ArchiveStream>,
}

impl ArchivedFile<'_, '_> {
    /// # Errors
    /// If the archive ends early, or `target` fails.
    pub fn copy_to(&mut self, target: &mut impl Write) -> io::Result<()> {
        self.archive.copy_content(target)
    }
}

/// Calls `visit` for each file of `blob`. Blocks until the archive ends, or `is_cancelled` is set.
///
/// # Errors
/// The outer error is the archive's, and the inner one the first of `visit`. An archive with a link
/// or a device is refused, so nothing that is made of its files can lead out of their folder.
pub fn read_files<E>(
    blob: impl Read + Send,
    compression: Compression,
    is_cancelled: &AtomicBool,
    mut visit: impl FnMut(ArchivedFile<'_, '_>) -> Result<(), E>,
) -> Result<Result<(), E>, ExtractError> {
    let mut failure = None;
    let visit_all = |stream: &mut ArchiveStream| {
        let mut archive = Archive::new(stream);
        while let Some(entry) = archive.next_entry()? {
            let path = clean(&entry.path)?.into_os_string().into_string();
            let path = path.map_err(|_| Unsupported("a name that is not UTF-8"))?;
            match entry.kind {
                Kind::Folder => continue,
                Kind::File => {}
                _ => return Err(Unsupported("a link or a device, and not only plain files")),
            }
            let file = ArchivedFile {
                path,
                length: archive.content_bytes(),
                archive: &mut archive,
            };
            if let Err(error) = visit(file) {
                failure = Some(error);
                return Err(Cancelled);
            }
        }
        Ok(())
    };
    let read = stream::inflate_and_hash(blob, compression, is_cancelled, visit_all);
    match failure {
        Some(error) => Ok(Err(error)),
        None => read.map(|_| Ok(())),
    }
}
