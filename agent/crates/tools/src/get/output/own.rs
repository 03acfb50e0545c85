//! Opens the user's own files safely in a directory that others can write to, such as `/tmp`. It
//! does not rely on the kernel's optional protections against links that another user has put
//! there.

use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

/// Every open uses `NOFOLLOW`, because a symlink could point to any of the user's files. It uses
/// `NONBLOCK`, because a FIFO would block the open for ever.
const SAFE_OPEN_FLAGS: OFlags = OFlags::NOFOLLOW
    .union(OFlags::NONBLOCK)
    .union(OFlags::CLOEXEC);

/// What `open_existing` has found at a path.
#[derive(Debug)]
pub(super) enum ExistingFile {
    /// The path does not exist.
    Missing,
    /// A regular file of this user, with no other hard link.
    Own(File),
    /// Anything else, which must not be written or trusted.
    Untrusted,
}

/// Opens a path with the given `access` if it is the user's own file.
pub(super) fn open_existing(path: &Path, access: OFlags) -> io::Result<ExistingFile> {
    let file = match rustix::fs::open(path, access | SAFE_OPEN_FLAGS, Mode::empty()) {
        Ok(file) => File::from(file),
        Err(Errno::NOENT) => return Ok(ExistingFile::Missing),
        // A symlink, an inaccessible file, a directory or a socket.
        Err(Errno::LOOP | Errno::ACCESS | Errno::PERM | Errno::ISDIR | Errno::NXIO) => {
            return Ok(ExistingFile::Untrusted);
        }
        Err(errno) => return Err(errno.into()),
    };
    let metadata = file.metadata()?;
    // With a second hard link, another user may have linked this path to any of the user's files.
    let is_own_file =
        metadata.is_file() && metadata.nlink() <= 1 && is_current_user(metadata.uid(), path);
    Ok(if is_own_file {
        ExistingFile::Own(file)
    } else {
        ExistingFile::Untrusted
    })
}

/// The permissions of a new file, before the umask applies.
pub(super) const DEFAULT_MODE: u32 = 0o666;

/// Creates a new file, failing if the path exists.
pub(super) fn create_new(path: &Path, mode: u32) -> io::Result<File> {
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | SAFE_OPEN_FLAGS;
    Ok(rustix::fs::open(path, flags, Mode::from_raw_mode(mode))?.into())
}

/// Gives `file` the owner, the group and the permissions of the file at `replaced`, if there is one.
/// Another user may have planted that file, so it never widens access in a sticky directory.
pub(super) fn copy_access(replaced: &Path, file: &File) -> io::Result<()> {
    let Ok(old) = std::fs::metadata(replaced) else {
        return Ok(());
    };
    let directory = std::fs::metadata(super::parent_directory(replaced))?;
    let is_shared_directory = Mode::from_raw_mode(directory.mode()).contains(Mode::SVTX);
    if is_shared_directory && std::fs::symlink_metadata(replaced)?.uid() != file.metadata()?.uid() {
        return Ok(());
    }
    let mut mode = old.mode() & 0o777;
    // Only root may give a file away.
    let _ = fchown(file, Some(old.uid()), None);
    if file.metadata()?.gid() != old.gid() && fchown(file, None, Some(old.gid())).is_err() {
        // The permissions were meant for another group.
        mode &= !0o070;
    }
    // A file system without permissions, such as FAT, refuses this. The file then stays private.
    let _ = file.set_permissions(Permissions::from_mode(mode));
    Ok(())
}

/// Returns whether the user ID `owner` stands for this user on the file system of `path`. Some
/// network file systems map root, or every user, to another ID. So if `owner` is not the process's
/// user ID, this creates a temporary file beside `path`, and compares `owner` with that file's
/// owner.
fn is_current_user(owner: u32, path: &Path) -> bool {
    let temporary_file_metadata =
        || tempfile::tempfile_in(super::parent_directory(path))?.metadata();
    owner == rustix::process::geteuid().as_raw()
        || temporary_file_metadata().is_ok_and(|metadata| metadata.uid() == owner)
}
