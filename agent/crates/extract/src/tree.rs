//! Writes an archive's entries into the layer's folder.

use std::ffi::OsStr;
use std::fs::File;
use std::io::BufRead;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{self, AtFlags, FileType, Mode, OFlags, Timestamps, XattrFlags};
use rustix::io::Errno;

use crate::archive::{Archive, Entry, Kind};
use crate::error::ExtractError::{self, TooLarge, Unsupported};
use crate::inherit::{ImplicitFolders, PRIVILEGED_ATTRIBUTE_PREFIX};
use crate::path::{self, Root};

/// A file with this prefix hides the lower layers' file whose name follows.
const WHITEOUT_PREFIX: &[u8] = b".wh.";

/// A file of this name hides all that the lower layers have in its folder.
const OPAQUE_MARKER: &[u8] = b".wh..wh..opq";

/// The mode of a folder that has no entry, unless a lower layer has that folder.
const IMPLICIT_FOLDER_MODE: Mode = Mode::from_raw_mode(0o755);

/// The limit on the memory in which a layer's folders are remembered. Files need none. It suffices
/// for about 400,000 folders.
const FOLDER_BYTES_MAX: usize = 64 << 20;

/// The memory for a remembered folder, besides its path.
const FOLDER_OVERHEAD_BYTES: usize = 80;

const NO_FOLLOW: AtFlags = AtFlags::SYMLINK_NOFOLLOW;

/// A layer's place in its image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Position {
    /// The first layer, whose whiteouts have nothing to hide and leave no trace.
    Bottom,
    /// Any other layer.
    Upper,
}

/// The files of a layer that is being extracted.
pub(crate) struct Tree {
    root: Root,
    position: Position,
    /// The previous entry's folder, which is usually that of the next one. No folder is ever
    /// removed, so it stays valid.
    last_parent: Option<(PathBuf, OwnedFd)>,
    /// Each new file changes its folder's times, so those are set at the end.
    folder_times: Vec<(PathBuf, Timestamps)>,
    implicit_folders: ImplicitFolders,
    folder_bytes: usize,
}

impl Tree {
    pub(crate) fn new(root: Root, position: Position) -> Self {
        Self {
            root,
            position,
            last_parent: None,
            folder_times: Vec::new(),
            implicit_folders: ImplicitFolders::default(),
            folder_bytes: 0,
        }
    }

    /// Creates the latest entry of `archive`.
    pub(crate) fn add(
        &mut self,
        entry: &Entry,
        archive: &mut Archive<impl BufRead>,
    ) -> Result<(), ExtractError> {
        let path = path::clean(&entry.path)?;
        // containerd ignores an entry for the layer's own folder.
        let Some((parent_path, name)) = path::split(&path) else {
            return Ok(());
        };
        let (parent_path, parent) = match self.last_parent.take() {
            Some(last) if last.0 == parent_path => last,
            _ => (parent_path.to_owned(), self.open_or_create(parent_path)?),
        };
        if name.as_bytes() == OPAQUE_MARKER {
            self.make_opaque(&parent)?;
        } else if let Some(hidden) = name.as_bytes().strip_prefix(WHITEOUT_PREFIX) {
            self.white_out(&parent, hidden, entry)?;
        } else {
            let file_type = self.create_or_replace(&parent, name, entry, archive)?;
            set_metadata(&parent, name, file_type, entry)?;
            if file_type == FileType::Directory {
                self.count_folder(&path)?;
                self.implicit_folders.record_late_entry(&path);
                self.folder_times.push((path, entry.times.clone()));
            }
        }
        self.last_parent = Some((parent_path, parent));
        Ok(())
    }

    /// Sets the times of the folders that have an entry, and returns the others.
    pub(crate) fn finish(self) -> Result<ImplicitFolders, ExtractError> {
        for (path, times) in &self.folder_times {
            fs::futimens(self.root.folder(path)?, times)?;
        }
        Ok(self.implicit_folders)
    }

    fn open_or_create(&mut self, path: &Path) -> Result<OwnedFd, ExtractError> {
        match (self.root.folder(path), path::split(path)) {
            (Err(Errno::NOENT), Some((parent, name))) => {
                self.count_folder(path)?;
                fs::mkdirat(self.open_or_create(parent)?, name, IMPLICIT_FOLDER_MODE)?;
                let folder = self.root.folder(path)?;
                fs::fchmod(&folder, IMPLICIT_FOLDER_MODE)?;
                self.implicit_folders.insert(path);
                Ok(folder)
            }
            (Err(Errno::LOOP), _) => Err(Unsupported("a path through a symbolic link")),
            (opened, _) => Ok(opened?),
        }
    }

    fn count_folder(&mut self, path: &Path) -> Result<(), ExtractError> {
        self.folder_bytes += path.as_os_str().len() + FOLDER_OVERHEAD_BYTES;
        if self.folder_bytes > FOLDER_BYTES_MAX {
            return Err(TooLarge(FOLDER_BYTES_MAX as u64, "bytes of folders' names"));
        }
        Ok(())
    }

    fn make_opaque(&self, folder: &OwnedFd) -> Result<(), ExtractError> {
        match self.position {
            Position::Upper => {
                let name = "trusted.overlay.opaque";
                Ok(fs::fsetxattr(folder, name, b"y", XattrFlags::empty())?)
            }
            Position::Bottom if self.implicit_folders.is_empty() => Ok(()),
            // containerd would delete those that lie in this folder.
            Position::Bottom => Err(Unsupported("an opaque folder after one without an entry")),
        }
    }

    fn white_out(&self, parent: &OwnedFd, name: &[u8], entry: &Entry) -> Result<(), ExtractError> {
        if matches!(name, b"" | b"." | b"..") {
            return Err(Unsupported("a whiteout without a name"));
        }
        if fs::statat(parent, name, NO_FOLLOW).err() != Some(Errno::NOENT) {
            return Err(Unsupported("a whiteout for one of its own files"));
        }
        if self.position == Position::Upper {
            fs::mknodat(parent, name, FileType::CharacterDevice, Mode::empty(), 0)?;
            fs::chownat(parent, name, Some(entry.user), Some(entry.group), NO_FOLLOW)?;
        }
        Ok(())
    }

    /// A later entry replaces an earlier one of the same name, but two folders merge.
    fn create_or_replace(
        &self,
        parent: &OwnedFd,
        name: &OsStr,
        entry: &Entry,
        archive: &mut Archive<impl BufRead>,
    ) -> Result<FileType, ExtractError> {
        match self.create(parent, name, entry, archive) {
            Err(ExtractError::Io(error)) if Errno::from_io_error(&error) == Some(Errno::EXIST) => {}
            created => return created,
        }
        match (file_type(parent, name)?, &entry.kind) {
            (FileType::Directory, Kind::Folder) => Ok(FileType::Directory),
            (FileType::Directory, _) => Err(Unsupported("a file that replaces its own folder")),
            _ => {
                fs::unlinkat(parent, name, AtFlags::empty())?;
                self.create(parent, name, entry, archive)
            }
        }
    }

    /// Creates a file that does not exist yet, and returns its type.
    fn create(
        &self,
        parent: &OwnedFd,
        name: &OsStr,
        entry: &Entry,
        archive: &mut Archive<impl BufRead>,
    ) -> Result<FileType, ExtractError> {
        match &entry.kind {
            Kind::File => {
                let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
                let mut file =
                    File::from(fs::openat(parent, name, flags, Mode::RUSR | Mode::WUSR)?);
                archive.copy_content(&mut file)?;
                Ok(FileType::RegularFile)
            }
            Kind::Folder => {
                fs::mkdirat(parent, name, Mode::RWXU)?;
                Ok(FileType::Directory)
            }
            Kind::SymbolicLink(target) => {
                fs::symlinkat(target, parent, name)?;
                Ok(FileType::Symlink)
            }
            Kind::Special(file_type, device) => {
                fs::mknodat(parent, name, *file_type, Mode::empty(), *device)?;
                Ok(*file_type)
            }
            Kind::HardLink(target) => {
                let target = path::clean(target)?;
                let (target_parent, target_name) =
                    path::split(&target).ok_or(Unsupported("a hard link without a target"))?;
                let target_parent = self.root.folder(target_parent)?;
                fs::linkat(target_parent, target_name, parent, name, AtFlags::empty())?;
                Ok(file_type(parent, name)?)
            }
        }
    }
}

fn file_type(parent: &OwnedFd, name: &OsStr) -> Result<FileType, Errno> {
    let status = fs::statat(parent, name, NO_FOLLOW)?;
    Ok(FileType::from_raw_mode(status.st_mode))
}

/// The order matters, because a change of owner clears the setuid bit and the capabilities.
fn set_metadata(
    parent: &OwnedFd,
    name: &OsStr,
    file_type: FileType,
    entry: &Entry,
) -> Result<(), Errno> {
    fs::chownat(parent, name, Some(entry.user), Some(entry.group), NO_FOLLOW)?;
    for (key, value) in &entry.attributes {
        if key.starts_with(PRIVILEGED_ATTRIBUTE_PREFIX) {
            continue;
        }
        // Before Linux 6.13, no call sets an attribute by a folder's descriptor and a name.
        let path = Path::new(&format!("/proc/self/fd/{}", parent.as_raw_fd())).join(name);
        let is_special = !matches!(file_type, FileType::RegularFile | FileType::Directory);
        match fs::lsetxattr(path, key, value, XattrFlags::empty()) {
            Err(Errno::PERM) if is_special && key.starts_with(b"user.") => {}
            Err(Errno::NOTSUP) => {}
            result => result?,
        }
    }
    // chmod always follows a symbolic link, which has no mode of its own.
    if file_type != FileType::Symlink {
        fs::chmodat(parent, name, entry.mode, AtFlags::empty())?;
    }
    fs::utimensat(parent, name, &entry.times, NO_FOLLOW)
}
