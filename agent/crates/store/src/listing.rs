//! Lists the blob files in the cache directory and in a container runtime's directory.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::SystemTime;

use darter_tracker::Digest;

use super::directory::{ALGORITHMS, CacheDirectory, require_private_or_missing};
use super::error::StoreError;

/// Records which of a blob's two files exist in one subdirectory: the data file, and the journal
/// that lists its pieces.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct FilePresence {
    pub(super) data_file: bool,
    pub(super) journal: bool,
}

impl FilePresence {
    fn add(&mut self, is_journal: bool) {
        if is_journal {
            self.journal = true
        } else {
            self.data_file = true
        }
    }
}

/// The files on disk for one digest. In the cache directory, that digest is a task's ID, which is
/// not always the digest of the task's bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct DiskEntry {
    /// The files under `partial/`, which has the blobs that are not complete yet.
    pub(super) in_partial_directory: FilePresence,
    /// The files under `blobs/`, which has the blobs that are complete and verified.
    pub(super) in_blobs_directory: FilePresence,
}

/// Returns the files that the cache directory has for each digest. It ignores anything but regular
/// files that are named after a digest.
///
/// `directory` must have just been opened. Opening it ensures that the subdirectories for the
/// digest algorithms exist and that no other user can write to them, and this function does not
/// check that again.
pub(super) fn scan(directory: &CacheDirectory) -> Result<BTreeMap<Digest, DiskEntry>, StoreError> {
    let mut found: BTreeMap<Digest, DiskEntry> = BTreeMap::new();
    let list = |dir: &Path, algorithm, journal_suffix| {
        files_named_by_digest(dir, algorithm, journal_suffix)
            .map_err(|error| StoreError::unreadable(dir, error))
    };
    // A journal's name ends in `.journal` under `partial/`, and in `.pieces` everywhere else.
    for algorithm in ALGORITHMS {
        for (digest, is_journal) in list(
            &directory.path().join("partial").join(algorithm),
            algorithm,
            ".journal",
        )? {
            found
                .entry(digest)
                .or_default()
                .in_partial_directory
                .add(is_journal);
        }
        // `blobs/` is sharded by the first two hex digits of the digest. Opening the cache
        // directory does not check that other users cannot write to the shards, so that is done
        // here.
        for prefix in (0..=u8::MAX).map(|byte| format!("{byte:02x}")) {
            let dir = directory.path().join("blobs").join(algorithm).join(&prefix);
            require_private_or_missing(&dir)?;
            for (digest, is_journal) in list(&dir, algorithm, ".pieces")? {
                if digest.hex().starts_with(&prefix) {
                    found
                        .entry(digest)
                        .or_default()
                        .in_blobs_directory
                        .add(is_journal);
                }
            }
        }
    }
    Ok(found)
}

/// Returns the blobs whose bytes are outside the cache, such as runtime blobs. It finds them by
/// their journals, which are under `borrowed/`.
pub(super) fn external_blobs(directory: &CacheDirectory) -> io::Result<Vec<Digest>> {
    digests(&directory.path().join("borrowed"), ".pieces")
}

/// Returns the blobs in a directory whose files are named `<algorithm>/<hex>`, which is the layout
/// of container runtimes and OCI images.
pub(super) fn runtime_blobs(runtime_directory: &Path) -> io::Result<Vec<Digest>> {
    digests(runtime_directory, "")
}

/// Whether such a directory has gained or lost a blob at or after `time`.
pub(super) fn has_changed_since(runtime_directory: &Path, time: SystemTime) -> bool {
    ALGORITHMS.iter().any(|algorithm| {
        let metadata = std::fs::metadata(runtime_directory.join(algorithm));
        metadata
            .and_then(|metadata| metadata.modified())
            .is_ok_and(|at| at >= time)
    })
}

/// Returns the digests of the files `<algorithm>/<hex><suffix>` below `root`.
fn digests(root: &Path, suffix: &str) -> io::Result<Vec<Digest>> {
    let mut found = Vec::new();
    for algorithm in ALGORITHMS {
        let files = files_named_by_digest(&root.join(algorithm), algorithm, suffix)?;
        found.extend(
            files
                .into_iter()
                .filter(|(_, has_suffix)| *has_suffix)
                .map(|(digest, _)| digest),
        );
    }
    Ok(found)
}

/// Returns the digest of each regular file in `dir` that is named `<hex>` or `<hex><suffix>`, and
/// whether the name ends with `suffix`. Every name ends with an empty `suffix`.
fn files_named_by_digest(
    dir: &Path,
    algorithm: &str,
    suffix: &str,
) -> io::Result<Vec<(Digest, bool)>> {
    let mut found = Vec::new();
    let entries = match std::fs::read_dir(dir) {
        // Nothing has been stored there yet.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(found),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        let (hex, has_suffix) = name
            .strip_suffix(suffix)
            .map_or((&*name, false), |hex| (hex, true));
        match format!("{algorithm}:{hex}").parse() {
            Ok(digest) if entry.file_type()?.is_file() => found.push((digest, has_suffix)),
            _ => tracing::debug!(path = %entry.path().display(), "ignoring an unknown file"),
        }
    }
    Ok(found)
}
