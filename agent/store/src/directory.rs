//! The cache directory: where files are, that nobody else can have put them there, and the system calls on names.
//!
//! ```text
//! partial/<algorithm>/<hex>            bytes, at their offsets, preallocated
//! partial/<algorithm>/<hex>.journal    piece map
//! blobs/<algorithm>/<2 hex>/<hex>      bytes that match their digest
//! blobs/<algorithm>/<2 hex>/<hex>.pieces
//! borrowed/<algorithm>/<hex>.pieces    piece map of a blob that a container runtime keeps
//! ```
//!
//! Names are computed from digests and from nothing else (S11). Every directory is opened step by step without following
//! links, and must be ours and closed to other writers (S5). One process at a time holds the lock on the top one, which alone stays
//! open: those below are made again where somebody emptied it.
//!
//! Not here: which files there are ([`super::listing`]), and what is in them ([`super::journal`], [`super::partial`]).

use std::fs::{DirBuilder, File};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use darter_common::lock::lock;
use darter_tracker::Digest;
use rustix::fs::{AtFlags, FileType, FlockOperation, Mode, OFlags, Stat};
use rustix::io::Errno;

use super::error::StoreError;

/// Directories are for us alone: a cached private blob is as private as the credentials it was fetched with.
const DIRECTORY_MODE: Mode = Mode::RWXU;

/// And so are files.
const FILE_MODE: Mode = Mode::RUSR.union(Mode::WUSR);

/// Without a reader of its own a FIFO under one of our names would block the open for ever.
const FILE_FLAGS: OFlags = OFlags::NOFOLLOW
    .union(OFlags::CLOEXEC)
    .union(OFlags::NONBLOCK);

const DIRECTORY_FLAGS: OFlags = OFlags::RDONLY
    .union(OFlags::DIRECTORY)
    .union(OFlags::NOFOLLOW)
    .union(OFlags::CLOEXEC);

/// The algorithms of digests, each with a directory of its own in both places.
pub(super) const ALGORITHMS: [&str; 2] = ["sha256", "sha512"];

/// What is said of a link or a file in a directory's place.
const NO_DIRECTORY: &str =
    "is a symbolic link or not a directory: name the directory itself in cache.dir";

/// What is said where another process has the lock.
const IN_USE: &str =
    "is in use by another process: end that one, or give this one a cache.dir of its own";

/// A file that is made and removed to see whether the disk takes anything.
const PROBE: &str = "probe";

/// Which part of the directory a blob's files are in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// Not all there, or not yet found to match.
    Partial,
    /// Published.
    Blobs,
    /// The bytes are a container runtime's, and only the journal is here.
    Borrowed,
}

impl Place {
    fn name(self) -> &'static str {
        match self {
            Self::Partial => "partial",
            Self::Blobs => "blobs",
            Self::Borrowed => "borrowed",
        }
    }
}

/// The cache directory, locked while it is open.
pub(super) struct Directory {
    path: PathBuf,
    /// Where a container runtime keeps blobs, as `<algorithm>/<hex>`.
    runtime: Option<PathBuf>,
    /// `None` until the disk has let it be opened.
    root: Mutex<Option<Arc<OwnedFd>>>,
}

/// The directories that a move changed.
#[must_use = "a move is durable only after its directories were synced"]
pub(super) struct Moved {
    changed: Vec<OwnedFd>,
}

impl Moved {
    /// Makes the move durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        for folder in &self.changed {
            rustix::fs::fsync(folder)?;
        }
        Ok(())
    }
}

impl Directory {
    /// The directory at `path`, not opened yet, and that of a runtime's blobs.
    pub(super) fn new(path: &Path, runtime: Option<&Path>) -> Self {
        // A trailing slash would make the system follow a link in the last place.
        Self {
            path: path.components().collect(),
            runtime: runtime.map(Path::to_owned),
            root: Mutex::default(),
        }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Opens what the path leads to now, and makes what is missing of it. After an error that is open which was before.
    pub(super) fn open(&self) -> Result<(), StoreError> {
        let path = &self.path;
        DirBuilder::new()
            .recursive(true)
            .mode(DIRECTORY_MODE.bits())
            .create(path)
            .map_err(|error| {
                match error.kind() {
                    // A dangling link or a file in the place of the directory.
                    io::ErrorKind::AlreadyExists => refused(path, NO_DIRECTORY),
                    _ => StoreError::writing(path, "making the directory", 0, error),
                }
            })?;
        let root = checked(rustix::fs::open(path, DIRECTORY_FLAGS, Mode::empty()), path)?;
        match rustix::fs::flock(&root, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::WOULDBLOCK) => return Err(refused(path, IN_USE)),
            // A file system without locks is no reason to go without a cache.
            Err(errno) => tracing::debug!(%errno, "the cache directory cannot be locked"),
            Ok(()) => {}
        }
        self.make_folders(root.as_fd())?;
        *lock(&self.root) = Some(Arc::new(root));
        Ok(())
    }

    /// As if it had never been opened.
    pub(super) fn close(&self) {
        *lock(&self.root) = None;
    }

    /// Whether the path leads to what is open.
    pub(super) fn is_there(&self) -> bool {
        let Ok(root) = self.root() else { return false };
        let stats = (rustix::fs::fstat(&root), rustix::fs::lstat(&self.path));
        matches!(stats, (Ok(open), Ok(there)) if (open.st_dev, open.st_ino) == (there.st_dev, there.st_ino))
    }

    /// Makes folders that are missing again, and sees whether the disk takes a file with something in it.
    pub(super) fn probe(&self) -> Result<(), StoreError> {
        let failed = |error| StoreError::writing(&self.path, "trying to write", 1, error);
        let root = self.root().map_err(failed)?;
        self.make_folders(root.as_fd())?;
        let flags = OFlags::RDWR | OFlags::CREATE | FILE_FLAGS;
        let file = regular(rustix::fs::openat(&root, PROBE, flags, FILE_MODE)).map_err(failed)?;
        let written = file.write_all_at(b"\n", 0);
        let removed = rustix::fs::unlinkat(&root, PROBE, AtFlags::empty());
        written
            .and(removed.map_err(io::Error::from))
            .map_err(failed)
    }

    /// What is the same for all blobs.
    fn make_folders(&self, root: BorrowedFd<'_>) -> Result<(), StoreError> {
        for place in [Place::Partial, Place::Blobs] {
            let path = self.path.join(place.name());
            let folder = made(root, &path)?;
            for algorithm in ALGORITHMS {
                drop(made(folder.as_fd(), &path.join(algorithm))?);
            }
        }
        Ok(())
    }

    fn root(&self) -> io::Result<Arc<OwnedFd>> {
        let closed = || io::Error::new(io::ErrorKind::NotFound, "the directory is not open");
        lock(&self.root).clone().ok_or_else(closed)
    }

    /// The directory of a blob's files. With `made` it is made where it is missing, and those go there in which something was made.
    fn folder(
        &self,
        place: Place,
        digest: &Digest,
        mut made: Option<&mut Vec<OwnedFd>>,
    ) -> io::Result<OwnedFd> {
        let hex = digest.hex();
        let names = [place.name(), digest.algorithm(), &hex[..2]];
        let depth = if place == Place::Blobs { 3 } else { 2 };
        let mut folder = self.root()?.try_clone()?;
        for name in &names[..depth] {
            if let Some(made) = &mut made {
                match rustix::fs::mkdirat(&folder, *name, DIRECTORY_MODE) {
                    Ok(()) => made.push(folder.try_clone()?),
                    Err(Errno::EXIST) => {}
                    Err(errno) => return Err(errno.into()),
                }
            }
            folder = rustix::fs::openat(&folder, *name, DIRECTORY_FLAGS, Mode::empty())?;
        }
        Ok(folder)
    }

    /// Where the runtime keeps its blobs, if there is one.
    pub(super) fn runtime(&self) -> Option<&Path> {
        self.runtime.as_deref()
    }

    /// Opens the runtime's file of a blob.
    pub(super) fn open_lent(&self, digest: &Digest) -> io::Result<File> {
        regular(rustix::fs::open(
            self.lent(digest)?,
            OFlags::RDONLY | FILE_FLAGS,
            Mode::empty(),
        ))
    }

    fn lent(&self, digest: &Digest) -> io::Result<PathBuf> {
        let nobody = || io::Error::new(io::ErrorKind::NotFound, "no runtime lends its blobs");
        Ok(self
            .runtime()
            .ok_or_else(nobody)?
            .join(digest.algorithm())
            .join(digest.hex()))
    }

    /// Whether a blob's files have their names still. A disk that does not say counts as if they had.
    pub(super) fn has(&self, place: Place, digest: &Digest) -> bool {
        let [bytes, journal] = names(place, digest);
        let looked = self.folder(place, digest, None).and_then(|folder| {
            match place {
                Place::Borrowed => rustix::fs::lstat(self.lent(digest)?)?,
                Place::Partial | Place::Blobs => {
                    rustix::fs::statat(&folder, &bytes, AtFlags::SYMLINK_NOFOLLOW)?
                }
            };
            Ok(rustix::fs::statat(
                &folder,
                &journal,
                AtFlags::SYMLINK_NOFOLLOW,
            )?)
        });
        !looked.is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
    }

    /// Opens a blob's bytes and journal; read-only where the disk is.
    pub(super) fn open_pair(&self, place: Place, digest: &Digest) -> io::Result<(File, File)> {
        let (folder, [bytes, journal]) = (self.folder(place, digest, None)?, names(place, digest));
        let pair = |flags: OFlags| -> io::Result<(File, File)> {
            let open = |name: &str| {
                regular(rustix::fs::openat(
                    &folder,
                    name,
                    flags | FILE_FLAGS,
                    Mode::empty(),
                ))
            };
            let bytes = if place == Place::Borrowed {
                self.open_lent(digest)
            } else {
                open(&bytes)
            };
            Ok((bytes?, open(&journal)?))
        };
        match pair(OFlags::RDWR) {
            Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => pair(OFlags::RDONLY),
            outcome => outcome,
        }
    }

    /// Makes empty files for a partial, in the place of whatever had their names.
    pub(super) fn create_pair(&self, digest: &Digest) -> io::Result<(File, File)> {
        let (folder, [bytes, journal]) = (
            self.cleared(Place::Partial, digest)?,
            names(Place::Partial, digest),
        );
        Ok((create(&folder, &bytes)?, create(&folder, &journal)?))
    }

    /// The same for a blob whose bytes are the runtime's.
    pub(super) fn create_journal(&self, digest: &Digest) -> io::Result<File> {
        let (folder, [_, journal]) = (
            self.cleared(Place::Borrowed, digest)?,
            names(Place::Borrowed, digest),
        );
        create(&folder, &journal)
    }

    /// The directory of a blob's files, which are not there.
    fn cleared(&self, place: Place, digest: &Digest) -> io::Result<OwnedFd> {
        self.remove(place, digest)?;
        self.folder(place, digest, Some(&mut Vec::new()))
    }

    /// Removes a blob's files; missing ones are no error.
    pub(super) fn remove(&self, place: Place, digest: &Digest) -> io::Result<()> {
        let folder = match self.folder(place, digest, None) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            folder => folder?,
        };
        let [bytes, journal] = names(place, digest);
        // The journal goes first: bytes without one are never believed.
        for name in [journal, bytes] {
            match rustix::fs::unlinkat(&folder, &name, AtFlags::empty()) {
                Ok(()) | Err(Errno::NOENT) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        Ok(())
    }

    /// Moves those of a blob's files that are at `from`. A move that a crash cut in two is completed by calling this
    /// again. It is durable once the directories that are returned have been synced, which the caller does without a
    /// lock: that may take seconds.
    pub(super) fn relocate(&self, from: Place, to: Place, digest: &Digest) -> io::Result<Moved> {
        let mut changed = Vec::new();
        let source = self.folder(from, digest, None)?;
        let target = self.folder(to, digest, Some(&mut changed))?;
        let ([bytes, journal], [new_bytes, new_journal]) = (names(from, digest), names(to, digest));
        for (old, new) in [(&journal, &new_journal), (&bytes, &new_bytes)] {
            match rustix::fs::renameat(&source, old, &target, new) {
                Ok(()) => {}
                // Moved before a crash, if it is where it should be.
                Err(Errno::NOENT) => {
                    rustix::fs::statat(&target, new, AtFlags::SYMLINK_NOFOLLOW)?;
                }
                Err(errno) => return Err(errno.into()),
            }
        }
        changed.extend([target, source]);
        Ok(Moved { changed })
    }

    /// Bytes of the whole file system, and of these the ones that an ordinary process may still write.
    pub(super) fn size(&self) -> io::Result<(u64, u64)> {
        let stat = rustix::fs::fstatvfs(self.root()?)?;
        Ok((
            stat.f_blocks.saturating_mul(stat.f_frsize),
            stat.f_bavail.saturating_mul(stat.f_frsize),
        ))
    }
}

/// The names of a blob's bytes and journal.
fn names(place: Place, digest: &Digest) -> [String; 2] {
    let suffix = if place == Place::Partial {
        "journal"
    } else {
        "pieces"
    };
    [digest.hex(), format!("{}.{suffix}", digest.hex())]
}

fn create(folder: &OwnedFd, name: &str) -> io::Result<File> {
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | FILE_FLAGS;
    regular(rustix::fs::openat(folder, name, flags, FILE_MODE))
}

/// Opens the directory that is named like the end of `path` in `parent`, and makes it if it is missing.
fn made(parent: BorrowedFd<'_>, path: &Path) -> Result<OwnedFd, StoreError> {
    let name = path.file_name().unwrap_or_default();
    match rustix::fs::mkdirat(parent, name, DIRECTORY_MODE) {
        Ok(()) | Err(Errno::EXIST) => {}
        Err(errno) => {
            return Err(StoreError::writing(
                path,
                "making the directory",
                0,
                errno.into(),
            ));
        }
    }
    checked(
        rustix::fs::openat(parent, name, DIRECTORY_FLAGS, Mode::empty()),
        path,
    )
}

/// Refuses a directory like [`checked`]; one that is not there is all right.
pub(super) fn check(path: &Path) -> Result<(), StoreError> {
    match rustix::fs::open(path, DIRECTORY_FLAGS, Mode::empty()) {
        Err(Errno::NOENT) => Ok(()),
        opened => checked(opened, path).map(drop),
    }
}

/// Refuses a directory that is a link, somebody else's, or writable by somebody else.
fn checked(opened: rustix::io::Result<OwnedFd>, path: &Path) -> Result<OwnedFd, StoreError> {
    let unusable = |errno: Errno| StoreError::unreadable(path, errno.into());
    let folder = match opened {
        Err(Errno::LOOP | Errno::NOTDIR) => return Err(refused(path, NO_DIRECTORY)),
        opened => opened.map_err(unusable)?,
    };
    let stat = rustix::fs::fstat(&folder).map_err(unusable)?;
    let us = rustix::process::geteuid().as_raw();
    if stat.st_uid != us {
        let reason = format!(
            "belongs to another user ({}, and the agent runs as {us}): chown -R {us} it, or remove it, since it holds nothing but a cache",
            stat.st_uid
        );
        return Err(refused(path, reason));
    }
    match open_to_others(&stat) {
        Some(reason) => Err(refused(path, reason)),
        None => Ok(folder),
    }
}

fn refused(path: &Path, reason: impl Into<String>) -> StoreError {
    StoreError::Refused {
        path: path.into(),
        reason: reason.into(),
    }
}

fn open_to_others(stat: &Stat) -> Option<String> {
    let mode = Mode::from_raw_mode(stat.st_mode);
    let mode = mode
        .intersects(Mode::WGRP | Mode::WOTH)
        .then_some(stat.st_mode & 0o7777)?;
    Some(format!(
        "is writable by its group or by everybody (mode {mode:04o}): chmod 0700 it"
    ))
}

/// Why an agent would refuse the directory whoever it runs as, as the end of a sentence. Nothing is said of one that is not there.
pub fn objection(path: &Path) -> Option<String> {
    let path: PathBuf = path.components().collect();
    let stat = rustix::fs::lstat(&path).ok()?;
    if FileType::from_raw_mode(stat.st_mode).is_dir() {
        open_to_others(&stat)
    } else {
        Some(NO_DIRECTORY.to_owned())
    }
}

/// Something else in a file's place, a link first of all, is as good as no file.
fn regular(opened: rustix::io::Result<OwnedFd>) -> io::Result<File> {
    let other = || {
        io::Error::new(
            io::ErrorKind::NotFound,
            "there is something else in the file's place",
        )
    };
    let file = match opened {
        Err(Errno::LOOP) => return Err(other()),
        opened => File::from(opened?),
    };
    if file.metadata()?.is_file() {
        Ok(file)
    } else {
        Err(other())
    }
}
