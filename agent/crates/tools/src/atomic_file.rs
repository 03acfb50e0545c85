//! Atomic file writes.

use std::fs::{File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Context as _, bail};
use tempfile::NamedTempFile;

/// The mode of files without secrets.
pub const PUBLIC_MODE: u32 = 0o644;

/// Writes to a temporary file, syncs it and renames it to `path`. The file is never more widely
/// readable than `mode` allows.
///
/// # Errors
/// Returns [`io::ErrorKind::AlreadyExists`] if the file exists and `overwrite` is false, or any
/// other I/O error. An existing file is then left intact, unless only the final sync of the
/// directory has failed.
pub fn write(path: &Path, text: &str, mode: u32, overwrite: bool) -> io::Result<()> {
    persist(stage(path, text, mode)?, path, overwrite)
}

/// Writes the contents for `path` to a temporary file beside it.
pub(crate) fn stage(path: &Path, text: &str, mode: u32) -> io::Result<NamedTempFile> {
    // `tempfile` creates the file with mode 0600, so no other user can read it before it gets
    // `mode`.
    let mut file = NamedTempFile::new_in(parent_directory(path))?;
    file.write_all(text.as_bytes())?;
    file.as_file()
        .set_permissions(Permissions::from_mode(mode))?;
    file.as_file().sync_all()?;
    Ok(file)
}

/// Moves `file`, a result of [`stage`], to `path`.
pub(crate) fn persist(file: NamedTempFile, path: &Path, overwrite: bool) -> io::Result<()> {
    if overwrite {
        file.persist(path)
    } else {
        file.persist_noclobber(path)
    }
    .map_err(|error| error.error)?;
    // The rename is only durable once the directory is synced.
    File::open(parent_directory(path))?.sync_all()
}

fn parent_directory(path: &Path) -> &Path {
    let parent = path
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty());
    parent.unwrap_or(Path::new("."))
}

/// Writes a file that the user requested. If it exists and `overwrite` is false, the error suggests
/// `--overwrite`.
pub fn write_or_suggest_overwrite_flag(
    path: &Path,
    text: &str,
    mode: u32,
    overwrite: bool,
) -> anyhow::Result<()> {
    match write(path, text, mode, overwrite) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            bail!("{} exists already; --overwrite replaces it", path.display())
        }
        written => written.with_context(|| format!("cannot write {}", path.display())),
    }
}
