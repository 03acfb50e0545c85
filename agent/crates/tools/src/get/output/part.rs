//! The partial file into which `darter get` downloads, and the *state file* beside it, which lets a
//! later invocation resume. The *target* is the file's final path. The *version* of a download is
//! the upstream's entity tag or modification date.
//!
//! Other users may be able to write to the directory, so the two files are opened through the
//! module `own`, which accepts only this user's own files.

use std::fs::{self, File, TryLockError};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use darter_upstream::FileVersion;
use http::HeaderValue;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use super::own::{self, ExistingFile};
use super::{OutputError, OutputPath, parent_directory};
use crate::get::check::ChecksumVerifier;

/// The number of *slots*: the alternative names that a target's partial file can have. Concurrent
/// invocations for the same file each use their own slot, and the file of the last to finish
/// becomes the target. A slot whose files belong to another user is skipped.
const SLOTS_MAX: usize = 16;

/// The longest file name that file systems accept. If the name of a partial file would be longer, a
/// hash replaces the target's name in it.
const NAME_BYTES_MAX: usize = 255;

/// The size of the buffer through which an earlier invocation's bytes are read for hashing.
const READ_BUFFER_BYTES: usize = 1024 * 1024;

/// A shorter file of a staged folder is not worth a state file.
const RESUMED_STAGED_BYTES_MIN: u64 = 1 << 20;

/// The permissions of a file that only its owner may use.
const PRIVATE_MODE: u32 = 0o600;

/// The size limit for a state file. Only the entity tag can be long.
const STATE_BYTES_MAX: u64 = 64 * 1024;

/// The number of the current format of [`ResumeState`]. A state file without a `format` has the
/// same fields.
const STATE_FORMAT: u32 = 1;

/// The content of a state file, which says what the partial file is a download of. If the state
/// file is unreadable, the download starts over.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ResumeState {
    #[serde(default)]
    format: u32,
    /// A hash of the resume key (see `PartialFile::open`). The key itself is a URL, which may
    /// contain a secret.
    #[serde(rename = "url")]
    resume_key_hash: String,
    /// The upstream's validator: an entity tag or a modification date.
    version: String,
    /// The length of the complete file, if the upstream has declared it.
    length: Option<u64>,
    /// The kernel's boot ID. After a power cut, data that was written before may be missing from
    /// the disk, so a file from another boot is not resumed.
    boot: String,
}

/// How far a download has come. At first, it describes what an earlier invocation has left.
#[derive(Debug, Default)]
pub(super) struct ResumePoint {
    pub(super) written_bytes: u64,
    pub(super) total_length: Option<u64>,
    pub(super) version: Option<FileVersion>,
}

/// A partial file that only this invocation writes.
pub(super) struct PartialFile {
    target: PathBuf,
    /// The path of the partial file.
    path: PathBuf,
    state_path: PathBuf,
    file: File,
    resume_key_hash: String,
    /// Whether dropping this value leaves the partial file and the state file alone, because the
    /// download can be resumed or is already at its target.
    keep_on_drop: bool,
    is_staged: bool,
}

impl PartialFile {
    /// Locks the partial file in the first free slot of `target`. Returns it with the point from
    /// which a download with this `resume_key` can resume. That key identifies the upstream's file.
    /// It is the URL without the query parameters that `--filter` says to ignore, followed by the
    /// value of `--identifier`, which distinguishes files with the same URL.
    pub(super) fn open(
        target: &OutputPath,
        resume_key: &str,
    ) -> Result<(Self, ResumePoint), OutputError> {
        let resume_key_hash = blake3::hash(resume_key.as_bytes()).to_hex().to_string();
        // A file that replaces another is private until it gets that file's permissions.
        let mode = if target.path().exists() {
            PRIVATE_MODE
        } else {
            own::DEFAULT_MODE
        };
        for slot in 1..=SLOTS_MAX {
            let path = sibling_path(target.path(), slot, "part");
            let state_path = sibling_path(target.path(), slot, "state");
            let existing_state = own::open_existing(&state_path, OFlags::RDONLY)
                .map_err(|source| OutputError::write_failed(&state_path, source))?;
            if matches!(existing_state, ExistingFile::Untrusted) {
                continue;
            }
            let locked = open_and_lock(&path, mode)
                .map_err(|source| OutputError::write_failed(&path, source));
            if let Some(file) = locked? {
                let resume_point =
                    read_resume_point(&file, &state_path, &resume_key_hash).unwrap_or_default();
                // An earlier invocation's data must stay on disk if this one ends before the
                // upstream has responded.
                let keep_on_drop = file.metadata().is_ok_and(|metadata| metadata.len() > 0);
                return Ok((
                    Self {
                        target: target.path().to_owned(),
                        path,
                        state_path,
                        file,
                        resume_key_hash,
                        keep_on_drop,
                        is_staged: target.is_staged,
                    },
                    resume_point,
                ));
            }
        }
        let first = sibling_path(target.path(), 1, "part");
        let source = io::Error::other(format!(
            "{} and {} more names for the partial file are taken by running downloads or by files \
             that are not yours: write to another directory, or have them removed",
            first.display(),
            SLOTS_MAX - 1
        ));
        Err(OutputError::write_failed(target.path(), source))
    }

    /// Empties the partial file, and writes the version that it is about to receive to the state
    /// file. Without a version, the download cannot be resumed. Fails if the disk has no room for
    /// `length` bytes.
    pub(super) fn truncate_and_begin(
        &mut self,
        version: Option<&FileVersion>,
        length: Option<u64>,
    ) -> Result<(), OutputError> {
        // The old state is removed, then the file is emptied, and then the new state is written.
        // This order never pairs old bytes with a new state or the reverse, even after a crash.
        self.keep_on_drop = false;
        self.remove_state()
            .and_then(|()| self.file.set_len(0))
            .and_then(|()| self.file.rewind())
            .map_err(|error| self.write_error(error))?;
        self.check_free_space(length.unwrap_or(0))?;
        if self.is_staged && length.is_some_and(|length| length < RESUMED_STAGED_BYTES_MIN) {
            return Ok(());
        }
        let Some(version) = version.and_then(|version| version.value().to_str().ok()) else {
            return Ok(());
        };
        let state = ResumeState {
            format: STATE_FORMAT,
            resume_key_hash: self.resume_key_hash.clone(),
            version: version.to_owned(),
            length,
            boot: boot_id(),
        };
        let text = serde_json::to_vec(&state).map_err(|error| self.write_error(error.into()))?;
        let written = own::create_new(&self.state_path, own::DEFAULT_MODE)
            .and_then(|mut state| state.write_all(&text));
        written.map_err(|source| OutputError::write_failed(&self.state_path, source))?;
        self.keep_on_drop = true;
        Ok(())
    }

    /// Truncates the file to `position`, and moves the cursor there.
    pub(super) fn resume(&mut self, position: u64) -> Result<(), OutputError> {
        self.file
            .set_len(position)
            .map_err(|error| self.write_error(error))?;
        self.file
            .seek(SeekFrom::Start(position))
            .map_err(|error| self.write_error(error))?;
        Ok(())
    }

    /// Passes the first `position` bytes to `on_chunk`, and leaves the cursor after them.
    pub(super) fn read_prefix(
        &mut self,
        position: u64,
        mut on_chunk: impl FnMut(&[u8]),
    ) -> Result<(), OutputError> {
        let mut read = || -> io::Result<()> {
            self.file.rewind()?;
            let mut buffer = vec![0; READ_BUFFER_BYTES];
            let mut remaining = position;
            while remaining > 0 {
                let length = buffer
                    .len()
                    .min(usize::try_from(remaining).unwrap_or(usize::MAX));
                self.file.read_exact(&mut buffer[..length])?;
                on_chunk(&buffer[..length]);
                remaining -= length as u64;
            }
            Ok(())
        };
        read().map_err(|error| self.write_error(error))
    }

    pub(super) fn write(&mut self, bytes: &[u8]) -> Result<(), OutputError> {
        self.file.write_all(bytes).map_err(|error| {
            // The disk may be full, which affects other programs too. So the partial file is
            // deleted, even if the download could be resumed from it.
            self.keep_on_drop = false;
            self.write_error(error)
        })
    }

    /// Renames the partial file to its target if `verifier` finds the expected checksums, and
    /// deletes the file otherwise. `verifier` must already have been given all of the file's bytes.
    pub(super) fn verify_and_publish(
        mut self,
        verifier: &ChecksumVerifier,
    ) -> Result<(), OutputError> {
        self.keep_on_drop = false;
        verifier.verify()?;
        let synced = if self.is_staged {
            Ok(())
        } else {
            self.file.sync_all()
        };
        let renamed = synced.and_then(|()| {
            self.remove_state()?;
            own::copy_access(&self.target, &self.file)?;
            fs::rename(&self.path, &self.target)
        });
        renamed.map_err(|source| OutputError::write_failed(&self.target, source))?;
        self.keep_on_drop = true;
        if self.is_staged {
            return Ok(());
        }
        remove_abandoned(&self.target);
        // The rename is only durable once the directory is synced.
        let synced =
            File::open(parent_directory(&self.target)).and_then(|folder| folder.sync_all());
        synced.map_err(|source| OutputError::write_failed(&self.target, source))
    }

    /// Removes the state file. Fails if `self.path` now leads to another invocation's partial file,
    /// because the state file then belongs to that invocation. Call this before renaming or
    /// removing the partial file, after which another invocation may take the slot.
    fn remove_state(&self) -> io::Result<()> {
        if fs::symlink_metadata(&self.path).is_ok() && !is_same_file(&self.file, &self.path)? {
            return Err(io::Error::other(
                "the partial file was replaced by another process",
            ));
        }
        let _ = fs::remove_file(&self.state_path);
        Ok(())
    }

    fn check_free_space(&self, wanted_bytes: u64) -> Result<(), OutputError> {
        let space =
            rustix::fs::fstatvfs(&self.file).map_err(|error| self.write_error(error.into()))?;
        let free_bytes = space.f_bavail.saturating_mul(space.f_frsize);
        // A FUSE file system without `statfs` reports no blocks at all, however much it can store.
        let is_size_known = space.f_blocks > 0;
        if wanted_bytes <= free_bytes || !is_size_known {
            return Ok(());
        }
        Err(OutputError::NoSpace {
            path: self.target.display().to_string(),
            wanted: wanted_bytes,
            free: free_bytes,
        })
    }

    fn write_error(&self, source: io::Error) -> OutputError {
        OutputError::write_failed(&self.path, source)
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        if !self.keep_on_drop && self.remove_state().is_ok() {
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Removes the partial files that interrupted invocations have left for a target that is now
/// complete.
fn remove_abandoned(target: &Path) {
    for slot in 1..=SLOTS_MAX {
        let path = sibling_path(target, slot, "part");
        let state_path = sibling_path(target, slot, "state");
        if let Ok(ExistingFile::Own(file)) = own::open_existing(&path, OFlags::RDWR)
            && let Ok(ExistingFile::Own(_) | ExistingFile::Missing) =
                own::open_existing(&state_path, OFlags::RDONLY)
            && file.try_lock().is_ok()
            && is_same_file(&file, &path).unwrap_or(false)
        {
            let _ = fs::remove_file(&state_path);
            let _ = fs::remove_file(&path);
        }
    }
}

/// Returns the path of one of a slot's files, next to the target. `kind` is `part` for the partial
/// file, and `state` for the state file.
fn sibling_path(target: &Path, slot: usize, kind: &str) -> PathBuf {
    let number = if slot == 1 {
        String::new()
    } else {
        format!(".{slot}")
    };
    let suffix = format!("{number}.darter-{kind}");
    let mut name = target.file_name().unwrap_or_default().to_owned();
    if name.len() + suffix.len() > NAME_BYTES_MAX {
        name = blake3::hash(name.as_encoded_bytes())
            .to_hex()
            .as_str()
            .into();
    }
    name.push(suffix);
    target.with_file_name(name)
}

/// Creates the partial file if it is missing. Returns `None` if another invocation has locked it,
/// or if the path is not this user's own file.
fn open_and_lock(path: &Path, mode: u32) -> io::Result<Option<File>> {
    loop {
        let file = match own::open_existing(path, OFlags::RDWR)? {
            ExistingFile::Own(file) => file,
            ExistingFile::Untrusted => return Ok(None),
            ExistingFile::Missing => match own::create_new(path, mode) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => continue,
                created => created?,
            },
        };
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Ok(None),
            // Some network file systems have no locks. The user must then avoid concurrent
            // invocations.
            Err(TryLockError::Error(_)) => return Ok(Some(file)),
        }
        // The invocation that had the lock before may have renamed or deleted the file meanwhile.
        if is_same_file(&file, path)? {
            return Ok(Some(file));
        }
    }
}

/// Returns whether `path` still refers to `file`.
fn is_same_file(file: &File, path: &Path) -> io::Result<bool> {
    let opened = file.metadata()?;
    Ok(fs::symlink_metadata(path)
        .is_ok_and(|at_path| (at_path.dev(), at_path.ino()) == (opened.dev(), opened.ino())))
}

/// Returns the resume point of `partial_file`, if the state file at `path` shows that it is a
/// resumable download whose resume key has this hash.
fn read_resume_point(
    partial_file: &File,
    path: &Path,
    resume_key_hash: &str,
) -> Option<ResumePoint> {
    let mut text = Vec::new();
    let ExistingFile::Own(state) = own::open_existing(path, OFlags::RDONLY).ok()? else {
        return None;
    };
    state.take(STATE_BYTES_MAX).read_to_end(&mut text).ok()?;
    let state = serde_json::from_slice::<ResumeState>(&text).ok();
    let Some(state) = state.filter(|state| state.format <= STATE_FORMAT) else {
        let path = path.display();
        let reason = "is damaged or from a later release, so the download starts over";
        let _ = writeln!(io::stderr(), "{path} {reason}");
        return None;
    };
    let written_bytes = partial_file.metadata().ok()?.len();
    let is_same_boot = !state.boot.is_empty() && state.boot == boot_id();
    let has_valid_length =
        written_bytes > 0 && state.length.is_none_or(|length| written_bytes <= length);
    if state.resume_key_hash != resume_key_hash || !is_same_boot || !has_valid_length {
        return None;
    }
    let value = HeaderValue::try_from(state.version).ok()?;
    // An entity tag is quoted, and a date is not.
    let version = if value.as_bytes().starts_with(b"\"") {
        FileVersion::ETag(value)
    } else {
        FileVersion::LastModified(value)
    };
    Some(ResumePoint {
        written_bytes,
        total_length: state.length,
        version: Some(version),
    })
}

/// Returns the kernel's boot ID, or an empty string if it is unavailable.
pub(in crate::get) fn boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id")
        .unwrap_or_default()
        .trim()
        .to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invocation_removes_only_its_own_partial_file() {
        let folder = tempfile::tempdir().unwrap();
        let target = OutputPath::new(&folder.path().join("f")).unwrap();
        let (first, _) = PartialFile::open(&target, "u").unwrap();
        let path = first.path.clone();
        fs::remove_file(&path).unwrap();
        let second = PartialFile::open(&target, "u").unwrap();
        drop(first);
        assert!(path.exists());
        drop(second);
        assert!(!path.exists());
    }

    #[test]
    fn an_invocation_whose_partial_file_was_replaced_leaves_the_new_one_resumable() {
        let folder = tempfile::tempdir().unwrap();
        let target = OutputPath::new(&folder.path().join("f")).unwrap();
        let version = FileVersion::ETag(HeaderValue::from_static("\"1\""));
        let (mut first, _) = PartialFile::open(&target, "first").unwrap();
        fs::remove_file(&first.path).unwrap();
        let (mut second, _) = PartialFile::open(&target, "second").unwrap();
        second.truncate_and_begin(Some(&version), Some(9)).unwrap();
        second.write(b"abc").unwrap();
        drop(second);

        assert!(first.truncate_and_begin(Some(&version), Some(9)).is_err());
        assert!(
            first
                .verify_and_publish(&ChecksumVerifier::new([]))
                .is_err()
        );
        let (_, resume_point) = PartialFile::open(&target, "second").unwrap();
        assert_eq!(resume_point.written_bytes, 3);
    }

    #[test]
    fn an_invocation_whose_partial_file_was_deleted_leaves_no_state() {
        let folder = tempfile::tempdir().unwrap();
        let target = OutputPath::new(&folder.path().join("f")).unwrap();
        let version = FileVersion::ETag(HeaderValue::from_static("\"1\""));
        let (mut partial_file, _) = PartialFile::open(&target, "u").unwrap();
        partial_file
            .truncate_and_begin(Some(&version), Some(9))
            .unwrap();
        fs::remove_file(&partial_file.path).unwrap();
        partial_file.keep_on_drop = false;
        drop(partial_file);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
    }
}
