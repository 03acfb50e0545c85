//! Confines an archive's paths to the layer's folder. The kernel enforces it, with `openat2`.

use std::ffi::OsStr;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{Mode, OFlags, ResolveFlags, open, openat2};
use rustix::io::Errno;

use crate::error::ExtractError::{self, TooLarge, Unsupported};

/// The limit on a path. containerd adds the snapshot's folder to it, within Linux's 4,096 bytes.
const PATH_BYTES_MAX: usize = 3072;

const FOLDER: OFlags = OFlags::DIRECTORY.union(OFlags::CLOEXEC);

/// A layer's folder.
pub(crate) struct Root(OwnedFd);

impl Root {
    pub(crate) fn open(folder: &Path) -> Result<Self, Errno> {
        open(folder, FOLDER, Mode::empty()).map(Self)
    }

    /// Opens a folder of the layer. The empty path is the layer's own folder. Fails with `LOOP` if
    /// the path has a symbolic link.
    pub(crate) fn folder(&self, path: &Path) -> Result<OwnedFd, Errno> {
        self.resolve(path, ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS)
    }

    /// Like [`Self::folder`], but follows symbolic links as if the layer were the whole file system.
    pub(crate) fn folder_through_links(&self, path: &Path) -> Result<OwnedFd, Errno> {
        self.resolve(path, ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS)
    }

    fn resolve(&self, path: &Path, how: ResolveFlags) -> Result<OwnedFd, Errno> {
        let path = Path::new(".").join(path);
        let how = how | ResolveFlags::NO_XDEV;
        openat2(&self.0, path, FOLDER, Mode::empty(), how)
    }
}

/// Returns an archive's path as one of plain names, relative to the layer's folder.
pub(crate) fn clean(path: &[u8]) -> Result<PathBuf, ExtractError> {
    if path.len() > PATH_BYTES_MAX {
        return Err(TooLarge(PATH_BYTES_MAX as u64, "bytes in a path"));
    }
    let mut cleaned = PathBuf::with_capacity(path.len());
    for component in Path::new(OsStr::from_bytes(path)).components() {
        match component {
            Component::Normal(name) => cleaned.push(name),
            Component::RootDir | Component::CurDir => {}
            _ => return Err(Unsupported("a path with `..`")),
        }
    }
    Ok(cleaned)
}

/// Splits a clean path into its folder and its name. Returns `None` for the layer's own folder.
pub(crate) fn split(path: &Path) -> Option<(&Path, &OsStr)> {
    path.parent().zip(path.file_name())
}
