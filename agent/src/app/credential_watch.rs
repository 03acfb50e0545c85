//! Notices when the certificates, keys and secrets of a configuration have changed.

use std::collections::BTreeSet;
use std::fs::{self, File, Metadata};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The most bytes of a file that are hashed. The agent refuses longer files anyway.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// Two changes within this time may leave a file with the same timestamps.
const TIMESTAMP_STEP_MAX: Duration = Duration::from_secs(5);

/// The hash of each watched file, or `None` for one that is unreadable.
type Contents = Vec<Option<blake3::Hash>>;

/// Polls the files with certificates, keys and secrets for changes.
pub(super) struct CredentialWatch {
    files: Vec<WatchedFile>,
    /// The contents for which `poll_for_change` last returned `true`, or those at the start.
    reported: Contents,
    /// The contents at the last poll.
    seen: Contents,
}

impl CredentialWatch {
    pub(super) async fn new(files: Vec<PathBuf>) -> Self {
        let mut files = Vec::from_iter(
            files
                .into_iter()
                .map(|path| WatchedFile { path, last: None }),
        );
        let seen = read(&mut files).await;
        Self {
            files,
            reported: seen.clone(),
            seen,
        }
    }

    /// Polls the files, and returns `true` once for each change. A change counts only when two
    /// polls in a row agree, because a certificate and its key are not written at the same moment.
    pub(super) async fn poll_for_change(&mut self) -> bool {
        let current = read(&mut self.files).await;
        let is_stable = current == self.seen;
        self.seen = current;
        if !is_stable || self.seen == self.reported {
            return false;
        }
        self.reported.clone_from(&self.seen);
        true
    }
}

/// Hashes the files on a blocking thread. It works on copies, so that `files` stays intact if the
/// future is dropped.
async fn read(files: &mut Vec<WatchedFile>) -> Contents {
    let mut copies = files.clone();
    let now = SystemTime::now();
    let read = move || {
        (
            copies.iter_mut().map(|file| file.hash(now)).collect(),
            copies,
        )
    };
    let Ok((contents, copies)) = tokio::task::spawn_blocking(read).await else {
        return Contents::new();
    };
    *files = copies;
    contents
}

/// A file's inode, length and times of change.
type FileVersion = (u64, u64, [i64; 3]);

#[derive(Clone)]
struct WatchedFile {
    path: PathBuf,
    /// The file's last version and its hash. This saves an idle agent from hashing the system's
    /// large CA bundle at every poll.
    last: Option<(FileVersion, blake3::Hash)>,
}

impl WatchedFile {
    /// Returns the hash of the file. It is read again only if its metadata has changed.
    fn hash(&mut self, now: SystemTime) -> Option<blake3::Hash> {
        let file = fs::metadata(&self.path).ok()?;
        let times = [file.mtime(), file.ctime(), file.ctime_nsec()];
        let version = (file.ino(), file.len(), times);
        let hash = match self.last {
            Some((last, hash)) if last == version => hash,
            _ => hash_content(&self.path, &file).ok()?,
        };
        let changed_at = Duration::from_secs(file.ctime().unsigned_abs());
        let now = now.duration_since(UNIX_EPOCH).unwrap_or_default();
        // A recent change may be followed by another with the same timestamps, so its hash is not
        // cached yet.
        self.last = (now > changed_at + TIMESTAMP_STEP_MAX).then_some((version, hash));
        Some(hash)
    }
}

/// Hashes the permissions, together with a file's bytes or the names in a directory.
fn hash_content(path: &Path, metadata: &Metadata) -> io::Result<blake3::Hash> {
    let mut hasher = blake3::Hasher::new();
    // The agent rejects a key whose mode is too wide, so a new mode counts as a change.
    hasher.update(format!("{:?}", metadata.permissions()).as_bytes());
    if metadata.is_file() {
        hasher.update_reader(File::open(path)?.take(FILE_BYTES_MAX))?;
    } else if metadata.is_dir() {
        let names =
            BTreeSet::from_iter(fs::read_dir(path)?.flatten().map(|entry| entry.file_name()));
        for name in names {
            hasher.update(name.as_encoded_bytes());
        }
    }
    Ok(hasher.finalize())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_change_is_reported_once_when_the_files_have_settled() {
        let dir = tempfile::tempdir().unwrap();
        let [cert, key] = ["cert", "key"].map(|name| dir.path().join(name));
        fs::write(&cert, "old").unwrap();
        let mut watch = CredentialWatch::new(vec![cert.clone(), key.clone()]).await;
        for (file, text, is_reported) in [
            (&cert, "old", false),
            (&cert, "old", false),
            (&cert, "new", false),
            (&key, "new", false),
            (&key, "new", true),
            (&key, "new", false),
        ] {
            fs::write(file, text).unwrap();
            assert_eq!(watch.poll_for_change().await, is_reported);
        }
    }

    #[test]
    fn a_settled_file_is_read_again_only_when_its_version_changes() {
        let dir = tempfile::tempdir().unwrap();
        let [path, next] = ["cert", "next"].map(|name| dir.path().join(name));
        fs::write(&path, "old").unwrap();
        fs::write(&next, "new").unwrap();
        let mut file = WatchedFile { path, last: None };
        let later = SystemTime::now() + 2 * TIMESTAMP_STEP_MAX;
        let old = file.hash(later).unwrap();
        let planted_hash = blake3::hash(b"not read");
        file.last.as_mut().unwrap().1 = planted_hash;
        assert_eq!(file.hash(later), Some(planted_hash));
        fs::rename(next, &file.path).unwrap();
        assert!(![old, planted_hash].contains(&file.hash(later).unwrap()));
    }
}
