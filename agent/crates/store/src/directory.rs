//! The cache directory: its layout, its ownership checks, and the system calls on its paths.
//!
//! ```text
//! partial/<algorithm>/<hex>            bytes, at their offsets, preallocated
//! partial/<algorithm>/<hex>.journal    its journal
//! blobs/<algorithm>/<2 hex>/<hex>      bytes of a complete, verified blob
//! blobs/<algorithm>/<2 hex>/<hex>.pieces   its journal
//! borrowed/<algorithm>/<hex>.pieces    journal of a blob that lies outside the cache
//! borrowed/<algorithm>/<hex>           "<offset> <path>" of its bytes, if they are in a held file
//! ```
//!
//! A *held file* is a file in a held folder. A blob outside the cache is in such a file, or in the
//! container runtime's store.
//!
//! File names are derived only from digests (rule S11 in docs/dev/requirements.md). In this module,
//! `digest` is a task's ID, `TaskId::digest`, which is not always the digest of the task's bytes.
//!
//! Each directory below the top one is opened one component at a time without following links. The
//! top directory, and the directories in the trees `partial/` and `blobs/`, must belong to the
//! agent's user and must not be writable by others (S5). One process at a time holds the lock on
//! the top directory. Only the top directory stays open. Subdirectories are opened for each use, so
//! they can be recreated if someone empties the cache while the agent runs.
//!
//! [`super::listing`] lists the files. [`super::journal`] and [`super::partial`] handle their
//! contents.

use std::ffi::OsStr;
use std::fs::{DirBuilder, File};
use std::io::{self, Read as _};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use darter_common::lock::lock;
use darter_tracker::{Digest, TaskId};
use rustix::fs::{AtFlags, FileType, FlockOperation, Mode, OFlags, Stat};
use rustix::io::Errno;

use super::error::StoreError;
use super::foreign::DirectoryContents;

/// Directories are private: a cached blob is as sensitive as the credentials that it was fetched
/// with.
const DIRECTORY_MODE: Mode = Mode::RWXU;

/// Files are private too.
pub(super) const FILE_MODE: Mode = Mode::RUSR.union(Mode::WUSR);

/// The flags with which every file is opened. Without `NONBLOCK`, a FIFO in a file's place would
/// block the open forever.
const FILE_FLAGS: OFlags = OFlags::NOFOLLOW
    .union(OFlags::CLOEXEC)
    .union(OFlags::NONBLOCK);

const DIRECTORY_FLAGS: OFlags = OFlags::RDONLY
    .union(OFlags::DIRECTORY)
    .union(OFlags::NOFOLLOW)
    .union(OFlags::CLOEXEC);

/// The digest algorithms. Each has a subdirectory in both `partial/` and `blobs/`.
pub(super) const ALGORITHMS: [&str; 2] = ["sha256", "sha512"];

/// The message for a link or file where a directory is expected.
const NOT_A_DIRECTORY_MESSAGE: &str =
    "is a symbolic link or not a directory: set cache.dir to the directory itself";

/// The message for a directory that another process has locked.
const IN_USE_MESSAGE: &str =
    "is in use by another process: stop that process, or use a different cache.dir";

/// A file that is created and removed to test whether the disk is writable.
const WRITE_TEST_FILE: &str = "probe";

/// The file name under which the last unreadable journal is saved in the top directory. Saving more
/// than one would use disk space that the cache does not count.
pub(super) const QUARANTINED_JOURNAL_FILE: &str = "journal.unreadable";

/// The subdirectory that contains a blob's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CacheArea {
    /// Incomplete, not yet verified, or verified but not yet synced.
    Partial,
    /// Complete, synced, and verified against the digest of its content if the task has one. Such a
    /// blob is called *published*.
    Blobs,
    /// The bytes are outside the cache, in the runtime's store or in a held file (see
    /// `held_files`). The journal is in the cache, under `borrowed/`. If the bytes are in a held
    /// file, their path and offset are saved beside the journal.
    External,
}

impl CacheArea {
    fn name(self) -> &'static str {
        match self {
            Self::Partial => "partial",
            Self::Blobs => "blobs",
            Self::External => "borrowed",
        }
    }
}

/// Where a blob's bytes begin, in a file outside the cache.
#[derive(Clone, Debug)]
pub struct FileLocation {
    /// The file's absolute path.
    pub path: PathBuf,
    /// The offset in that file, in bytes.
    pub offset: u64,
}

/// The cache directory, locked while it is open.
pub(super) struct CacheDirectory {
    path: PathBuf,
    /// The directory in which a container runtime stores blobs, as `<algorithm>/<hex>`.
    runtime_blob_dir: Option<PathBuf>,
    /// `None` until the directory has been opened.
    root: Mutex<Option<Arc<OwnedFd>>>,
}

/// The directories that `CacheDirectory::relocate` has changed by moving a blob's files.
#[must_use = "a move is durable only after its directories were synced"]
pub(super) struct ChangedDirectories {
    changed: Vec<OwnedFd>,
}

impl ChangedDirectories {
    /// Makes the move durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        for dir in &self.changed {
            rustix::fs::fsync(dir)?;
        }
        Ok(())
    }
}

impl CacheDirectory {
    /// Creates an unopened handle for the cache at `path`.
    pub(super) fn new(path: &Path, runtime_blob_dir: Option<&Path>) -> Self {
        // Collecting the components removes a trailing slash, which would make the kernel follow a
        // link in the last component.
        Self {
            path: path.components().collect(),
            runtime_blob_dir: runtime_blob_dir.map(Path::to_owned),
            root: Mutex::default(),
        }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Opens the directory that is now at the path, and creates it and its subdirectories if they
    /// are missing. On error, the previously open directory stays open.
    pub(super) fn open(&self) -> Result<(), StoreError> {
        let path = &self.path;
        DirBuilder::new()
            .recursive(true)
            .mode(DIRECTORY_MODE.bits())
            .create(path)
            .map_err(|error| {
                match error.kind() {
                    // The path is a dangling link or a file.
                    io::ErrorKind::AlreadyExists => {
                        unusable_directory(path, NOT_A_DIRECTORY_MESSAGE)
                    }
                    _ => mkdir_error(path, error),
                }
            })?;
        let contents = DirectoryContents::of(path).ok();
        if let Some(problem) = contents.as_ref().and_then(DirectoryContents::problem) {
            return Err(unusable_directory(path, problem));
        }
        let root =
            require_private_dir(rustix::fs::open(path, DIRECTORY_FLAGS, Mode::empty()), path)?;
        match rustix::fs::flock(&root, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::WOULDBLOCK) => return Err(unusable_directory(path, IN_USE_MESSAGE)),
            // The cache is still usable on a file system without locks.
            Err(errno) => tracing::debug!(%errno, "the cache directory cannot be locked"),
            Ok(()) => {}
        }
        if contents == Some(DirectoryContents::Own) {
            remove_access_for_others(&root, path);
        }
        self.create_subdirs(root.as_fd())?;
        *lock(&self.root) = Some(Arc::new(root));
        Ok(())
    }

    /// Returns to the unopened state, which releases the lock on the directory.
    pub(super) fn close(&self) {
        *lock(&self.root) = None;
    }

    /// Returns whether the path still refers to the open directory.
    pub(super) fn is_open_at_path(&self) -> bool {
        let Ok(root) = self.root() else { return false };
        match (rustix::fs::fstat(&root), rustix::fs::lstat(&self.path)) {
            (Ok(open), Ok(at_path)) => {
                open.st_dev == at_path.st_dev && open.st_ino == at_path.st_ino
            }
            _ => false,
        }
    }

    /// Recreates missing subdirectories and checks that a non-empty file can be written.
    pub(super) fn ensure_writable(&self) -> Result<(), StoreError> {
        let bytes_to_write = 1;
        let failed =
            |error| StoreError::from_write(&self.path, "trying to write", bytes_to_write, error);
        let root = self.root().map_err(failed)?;
        self.create_subdirs(root.as_fd())?;
        let flags = OFlags::RDWR | OFlags::CREATE | FILE_FLAGS;
        let file =
            require_regular_file(rustix::fs::openat(&root, WRITE_TEST_FILE, flags, FILE_MODE))
                .map_err(failed)?;
        let written = file.write_all_at(b"\n", 0);
        let removed = rustix::fs::unlinkat(&root, WRITE_TEST_FILE, AtFlags::empty());
        written
            .and(removed.map_err(io::Error::from))
            .map_err(failed)
    }

    /// Creates the subdirectories that all blobs share.
    fn create_subdirs(&self, root: BorrowedFd<'_>) -> Result<(), StoreError> {
        for area in [CacheArea::Partial, CacheArea::Blobs] {
            let path = self.path.join(area.name());
            let dir = open_or_create_dir(root, &path)?;
            for algorithm in ALGORITHMS {
                drop(open_or_create_dir(dir.as_fd(), &path.join(algorithm))?);
            }
        }
        Ok(())
    }

    fn root(&self) -> io::Result<Arc<OwnedFd>> {
        let closed = || io::Error::new(io::ErrorKind::NotFound, "the directory is not open");
        lock(&self.root).clone().ok_or_else(closed)
    }

    /// Opens the directory of a blob's files, and fails if it is missing.
    fn existing_blob_dir(&self, area: CacheArea, digest: &Digest) -> io::Result<OwnedFd> {
        let changed_parents = None;
        self.open_blob_dir(area, digest, changed_parents)
    }

    /// Opens the directory of a blob's files. If `changed_parents` is given, this creates missing
    /// directories, and adds their parents to that list so that the caller can sync them.
    fn open_blob_dir(
        &self,
        area: CacheArea,
        digest: &Digest,
        mut changed_parents: Option<&mut Vec<OwnedFd>>,
    ) -> io::Result<OwnedFd> {
        let hex = digest.hex();
        let components = [area.name(), digest.algorithm(), &hex[..2]];
        let depth = if area == CacheArea::Blobs { 3 } else { 2 };
        let mut dir = self.root()?.try_clone()?;
        for name in &components[..depth] {
            if let Some(changed_parents) = &mut changed_parents {
                match rustix::fs::mkdirat(&dir, *name, DIRECTORY_MODE) {
                    Ok(()) => changed_parents.push(dir.try_clone()?),
                    Err(Errno::EXIST) => {}
                    Err(errno) => return Err(errno.into()),
                }
            }
            dir = rustix::fs::openat(&dir, *name, DIRECTORY_FLAGS, Mode::empty())?;
        }
        Ok(dir)
    }

    pub(super) fn runtime_blob_dir(&self) -> Option<&Path> {
        self.runtime_blob_dir.as_deref()
    }

    /// Opens the runtime's file of a blob.
    pub(super) fn open_runtime_blob(&self, digest: &Digest) -> io::Result<File> {
        open_external_file(&self.runtime_blob_path(digest)?)
    }

    /// Returns whether the runtime's file of a blob has the blob's full `length`. A shorter file
    /// may still be growing.
    pub(super) fn runtime_has_whole_blob(&self, digest: &Digest, length: u64) -> bool {
        let path = self.runtime_blob_path(digest);
        path.is_ok_and(|path| {
            path.symlink_metadata()
                .is_ok_and(|metadata| metadata.len() == length)
        })
    }

    /// Returns the path of a task's blob in the runtime's store. The runtime names a file by the
    /// digest of its content. A task's ID may differ from that digest, because it may also contain
    /// a hash of the upstream that claims to serve this content (see `TaskId::claimed`).
    fn runtime_blob_path(&self, task_id: &Digest) -> io::Result<PathBuf> {
        let no_runtime = || io::Error::new(io::ErrorKind::NotFound, "no runtime has this blob");
        let content_digest = TaskId::blob(*task_id).content().ok_or_else(no_runtime)?;
        Ok(self
            .runtime_blob_dir()
            .ok_or_else(no_runtime)?
            .join(content_digest.algorithm())
            .join(content_digest.hex()))
    }

    /// Records in which held file an external blob's bytes are. The blob's journal must exist
    /// already.
    pub(super) fn set_held_file_location(
        &self,
        digest: &Digest,
        location: &FileLocation,
    ) -> io::Result<()> {
        let offset = format!("{} ", location.offset);
        let text = [offset.as_bytes(), location.path.as_os_str().as_bytes()].concat();
        create_private_file(
            &self.existing_blob_dir(CacheArea::External, digest)?,
            &digest.hex(),
        )?
        .write_all_at(&text, 0)
    }

    /// Returns in which held file an external blob's bytes are, or `None` for a runtime blob. A
    /// location that cannot be parsed gives `None` too.
    pub(super) fn held_file_location(&self, digest: &Digest) -> io::Result<Option<FileLocation>> {
        let dir = self.existing_blob_dir(CacheArea::External, digest)?;
        let flags = OFlags::RDONLY | FILE_FLAGS;
        let mut file = match rustix::fs::openat(dir, digest.hex(), flags, Mode::empty()) {
            Err(Errno::NOENT) => return Ok(None),
            opened => require_regular_file(opened)?,
        };
        let mut text = Vec::new();
        file.read_to_end(&mut text)?;
        let mut fields = text.splitn(2, |byte| *byte == b' ');
        let offset = fields
            .next()
            .and_then(|field| str::from_utf8(field).ok()?.parse().ok());
        let path = fields.next().map(|field| OsStr::from_bytes(field).into());
        Ok(path
            .zip(offset)
            .map(|(path, offset)| FileLocation { path, offset }))
    }

    /// Returns the path of the file that has an external blob's bytes.
    fn external_path(&self, digest: &Digest) -> io::Result<PathBuf> {
        match self.held_file_location(digest)? {
            Some(location) => Ok(location.path),
            None => self.runtime_blob_path(digest),
        }
    }

    /// Returns whether a blob's files still exist. Any error other than a missing file gives
    /// `true`.
    pub(super) fn has_blob_files(&self, area: CacheArea, digest: &Digest) -> bool {
        let [data, journal] = file_names(area, digest);
        let result = self.existing_blob_dir(area, digest).and_then(|dir| {
            match area {
                CacheArea::External => rustix::fs::lstat(self.external_path(digest)?)?,
                CacheArea::Partial | CacheArea::Blobs => {
                    rustix::fs::statat(&dir, &data, AtFlags::SYMLINK_NOFOLLOW)?
                }
            };
            Ok(rustix::fs::statat(
                &dir,
                &journal,
                AtFlags::SYMLINK_NOFOLLOW,
            )?)
        });
        !result.is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
    }

    /// Opens a blob's data file and journal, read-only if the disk is read-only. The data file of
    /// an external blob is always opened read-only.
    pub(super) fn open_data_and_journal(
        &self,
        area: CacheArea,
        digest: &Digest,
    ) -> io::Result<(File, File)> {
        let dir = self.existing_blob_dir(area, digest)?;
        let [data, journal] = file_names(area, digest);
        let open_both = |flags: OFlags| -> io::Result<(File, File)> {
            let open = |name: &str| {
                require_regular_file(rustix::fs::openat(
                    &dir,
                    name,
                    flags | FILE_FLAGS,
                    Mode::empty(),
                ))
            };
            let data = if area == CacheArea::External {
                open_external_file(&self.external_path(digest)?)
            } else {
                open(&data)
            };
            Ok((data?, open(&journal)?))
        };
        match open_both(OFlags::RDWR) {
            Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {
                open_both(OFlags::RDONLY)
            }
            outcome => outcome,
        }
    }

    /// Creates empty files for a partial blob, replacing any existing ones.
    pub(super) fn create_data_and_journal(&self, digest: &Digest) -> io::Result<(File, File)> {
        let dir = self.clear_files(CacheArea::Partial, digest)?;
        let [data, journal] = file_names(CacheArea::Partial, digest);
        Ok((
            create_private_file(&dir, &data)?,
            create_private_file(&dir, &journal)?,
        ))
    }

    /// Creates an empty journal for an external blob, replacing any existing one.
    pub(super) fn create_external_journal(&self, digest: &Digest) -> io::Result<File> {
        let dir = self.clear_files(CacheArea::External, digest)?;
        let [_, journal] = file_names(CacheArea::External, digest);
        create_private_file(&dir, &journal)
    }

    /// Removes a blob's files and returns their directory, which is created if it is missing.
    fn clear_files(&self, area: CacheArea, digest: &Digest) -> io::Result<OwnedFd> {
        self.remove(area, digest)?;
        let mut changed_parents = Vec::new();
        self.open_blob_dir(area, digest, Some(&mut changed_parents))
    }

    /// Removes a blob's files from the cache directory. Missing files are not an error. The file
    /// that has an external blob's bytes stays.
    pub(super) fn remove(&self, area: CacheArea, digest: &Digest) -> io::Result<()> {
        let dir = match self.existing_blob_dir(area, digest) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            dir => dir?,
        };
        let [data, journal] = file_names(area, digest);
        // Remove the journal first: a data file without one is never trusted.
        for name in [journal, data] {
            match rustix::fs::unlinkat(&dir, &name, AtFlags::empty()) {
                Ok(()) | Err(Errno::NOENT) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        Ok(())
    }

    /// Moves a blob's journal to [`QUARANTINED_JOURNAL_FILE`], replacing the previous one.
    pub(super) fn quarantine_journal(&self, area: CacheArea, digest: &Digest) -> io::Result<()> {
        let dir = self.existing_blob_dir(area, digest)?;
        let [_, journal] = file_names(area, digest);
        Ok(rustix::fs::renameat(
            dir,
            journal,
            self.root()?,
            QUARANTINED_JOURNAL_FILE,
        )?)
    }

    /// Moves a blob's files from the area `from` to the area `to`. Calling it again completes a
    /// move that a crash interrupted. The move is durable once the returned directories are synced.
    /// Syncing may take seconds, so the caller does it without holding a lock.
    pub(super) fn relocate(
        &self,
        from: CacheArea,
        to: CacheArea,
        digest: &Digest,
    ) -> io::Result<ChangedDirectories> {
        let mut changed = Vec::new();
        let source = self.existing_blob_dir(from, digest)?;
        let target = self.open_blob_dir(to, digest, Some(&mut changed))?;
        let [data, journal] = file_names(from, digest);
        let [new_data, new_journal] = file_names(to, digest);
        for (old, new) in [(&journal, &new_journal), (&data, &new_data)] {
            match rustix::fs::renameat(&source, old, &target, new) {
                Ok(()) => {}
                // If the file is in `target` already, it was moved before a crash.
                Err(Errno::NOENT) => {
                    rustix::fs::statat(&target, new, AtFlags::SYMLINK_NOFOLLOW)?;
                }
                Err(errno) => return Err(errno.into()),
            }
        }
        changed.extend([target, source]);
        Ok(ChangedDirectories { changed })
    }

    /// Returns the size of the file system and the bytes available to an unprivileged process.
    pub(super) fn disk_total_and_free_bytes(&self) -> io::Result<(u64, u64)> {
        let stat = rustix::fs::fstatvfs(self.root()?)?;
        Ok((
            stat.f_blocks.saturating_mul(stat.f_frsize),
            stat.f_bavail.saturating_mul(stat.f_frsize),
        ))
    }
}

/// Returns the names of a blob's data file and journal.
fn file_names(area: CacheArea, digest: &Digest) -> [String; 2] {
    let suffix = if area == CacheArea::Partial {
        "journal"
    } else {
        "pieces"
    };
    [digest.hex(), format!("{}.{suffix}", digest.hex())]
}

/// Opens a regular file outside the cache, read-only.
fn open_external_file(path: &Path) -> io::Result<File> {
    require_regular_file(rustix::fs::open(
        path,
        OFlags::RDONLY | FILE_FLAGS,
        Mode::empty(),
    ))
}

/// Creates a file that only the agent's user can access. Fails if the name exists.
fn create_private_file(dir: &OwnedFd, name: &str) -> io::Result<File> {
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | FILE_FLAGS;
    require_regular_file(rustix::fs::openat(dir, name, flags, FILE_MODE))
}

/// Opens the last component of `path` in `parent`, creating it if it is missing.
fn open_or_create_dir(parent: BorrowedFd<'_>, path: &Path) -> Result<OwnedFd, StoreError> {
    let name = path.file_name().unwrap_or_default();
    match rustix::fs::mkdirat(parent, name, DIRECTORY_MODE) {
        Ok(()) | Err(Errno::EXIST) => {}
        Err(errno) => return Err(mkdir_error(path, errno.into())),
    }
    require_private_dir(
        rustix::fs::openat(parent, name, DIRECTORY_FLAGS, Mode::empty()),
        path,
    )
}

/// Checks a directory like [`require_private_dir`], but accepts a missing one.
pub(super) fn require_private_or_missing(path: &Path) -> Result<(), StoreError> {
    match rustix::fs::open(path, DIRECTORY_FLAGS, Mode::empty()) {
        Err(Errno::NOENT) => Ok(()),
        opened => require_private_dir(opened, path).map(drop),
    }
}

/// Rejects a directory that is a link, belongs to another user, or is writable by others.
fn require_private_dir(
    opened: rustix::io::Result<OwnedFd>,
    path: &Path,
) -> Result<OwnedFd, StoreError> {
    let unreadable = |errno: Errno| StoreError::unreadable(path, errno.into());
    let dir = match opened {
        Err(Errno::LOOP | Errno::NOTDIR) => {
            return Err(unusable_directory(path, NOT_A_DIRECTORY_MESSAGE));
        }
        opened => opened.map_err(unreadable)?,
    };
    let stat = rustix::fs::fstat(&dir).map_err(unreadable)?;
    let own_uid = rustix::process::geteuid().as_raw();
    if stat.st_uid != own_uid {
        let reason = format!(
            "belongs to another user ({}, and the agent runs as {own_uid}): if it has only a \
             cache, chown -R {own_uid} it",
            stat.st_uid
        );
        return Err(unusable_directory(path, reason));
    }
    match writable_by_others(&stat) {
        Some(reason) => Err(unusable_directory(path, reason)),
        None => Ok(dir),
    }
}

/// Hides every file below the directory from other users, whatever that file's own mode is.
fn remove_access_for_others(dir: &OwnedFd, path: &Path) {
    let others = Mode::RWXG | Mode::RWXO;
    let mode = rustix::fs::fstat(dir).map(|stat| Mode::from_raw_mode(stat.st_mode));
    if let Ok(mode) = mode
        && mode.intersects(others)
        && let Err(errno) = rustix::fs::fchmod(dir, mode - others)
    {
        tracing::warn!(%errno, "other users can look into {}: chmod 0700 it", path.display());
    }
}

fn mkdir_error(path: &Path, error: io::Error) -> StoreError {
    let bytes_to_write = 0;
    StoreError::from_write(path, "making the directory", bytes_to_write, error)
}

fn unusable_directory(path: &Path, reason: impl Into<String>) -> StoreError {
    StoreError::UnusableDirectory {
        path: path.into(),
        reason: reason.into(),
    }
}

/// If other users can write to a directory, returns the problem and its remedy. The text continues
/// a sentence that begins with the directory's path.
fn writable_by_others(stat: &Stat) -> Option<String> {
    let mode = Mode::from_raw_mode(stat.st_mode);
    if !mode.intersects(Mode::WGRP | Mode::WOTH) {
        return None;
    }
    let mode = stat.st_mode & 0o7777;
    Some(format!(
        "is writable by its group or by everybody (mode {mode:04o}): chmod 0700 it"
    ))
}

/// Returns why an agent would reject the directory, whichever user the agent runs as. The text
/// continues a sentence that begins with the directory's path. Returns `None` if there is no such
/// reason, or if the directory is missing.
pub fn directory_problem(path: &Path) -> Option<String> {
    let path: PathBuf = path.components().collect();
    let stat = rustix::fs::lstat(&path).ok()?;
    if FileType::from_raw_mode(stat.st_mode).is_dir() {
        let contents = DirectoryContents::of(&path).ok();
        let foreign_files = contents.and_then(|contents| contents.problem());
        foreign_files.or_else(|| writable_by_others(&stat))
    } else {
        Some(NOT_A_DIRECTORY_MESSAGE.to_owned())
    }
}

/// Fails for anything but a regular file. A link, and any other kind of file that has been opened,
/// gives the error `NotFound`.
fn require_regular_file(opened: rustix::io::Result<OwnedFd>) -> io::Result<File> {
    let not_regular = || io::Error::new(io::ErrorKind::NotFound, "the path is not a regular file");
    let file = match opened {
        Err(Errno::LOOP) => return Err(not_regular()),
        opened => File::from(opened?),
    };
    if file.metadata()?.is_file() {
        Ok(file)
    } else {
        Err(not_regular())
    }
}
