//! Recovers the cache from disk at startup.
//!
//! Published blobs, which are the complete ones under `blobs/`, are accepted if their file has the
//! right length, and their pieces are verified when they are read. The pieces of partial blobs,
//! under `partial/`, are verified here for up to [`VERIFY_TIME_MAX`], and the rest when they are
//! read. A blob has two files: the data file with its bytes, and its journal, with a *record*
//! for each stored piece. All pieces that a journal lists are intact after `kill -9`. After a power
//! cut, some may be corrupt, and are dropped when their verification fails.
//!
//! In this module, a `digest` is the ID of a task, after which the blob's files are named. It is
//! not always the digest of the blob's bytes.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use darter_metrics::PieceOrigin;

use darter_tracker::{Bitmap, Digest, Geometry, TaskId};

use super::blob::Blob;
use super::directory::{CacheArea, CacheDirectory};
use super::error::StoreError;
use super::listing::{self, DiskEntry, FilePresence};
use super::partial::BlobFiles;
use super::verify;
use crate::context::StoreContext;

/// How long pieces are verified at startup, for all partial blobs together. The verification delays
/// the start. At 2 GiB/s from the page cache, this time covers several GiB.
const VERIFY_TIME_MAX: Duration = Duration::from_secs(2);

/// Where the data file and the journal of one digest are.
#[derive(Debug, PartialEq, Eq)]
enum FileArrangement {
    /// Both files are in `blobs/`.
    Published,
    /// Both files are in `partial/`.
    Partial,
    /// A crash occurred between the two renames that move a blob from `partial/` to `blobs/`. Both
    /// files are complete and were synced before the move.
    HalfMoved,
    /// The files do not form a pair, and are removed.
    Orphaned,
}

fn classify(found: &DiskEntry) -> FileArrangement {
    const BOTH: FilePresence = FilePresence {
        data_file: true,
        journal: true,
    };
    let missing_files = |present: FilePresence| FilePresence {
        data_file: !present.data_file,
        journal: !present.journal,
    };
    match found {
        DiskEntry {
            in_blobs_directory: BOTH,
            ..
        } => FileArrangement::Published,
        DiskEntry {
            in_partial_directory: BOTH,
            ..
        } => FileArrangement::Partial,
        DiskEntry {
            in_partial_directory,
            in_blobs_directory,
        } if *in_partial_directory == missing_files(*in_blobs_directory) => {
            FileArrangement::HalfMoved
        }
        DiskEntry { .. } => FileArrangement::Orphaned,
    }
}

/// A recovered blob and the time of its last use. Its files are not left open.
struct RecoveredBlob {
    task: TaskId,
    geometry: Geometry,
    stored_pieces: Bitmap,
    area: CacheArea,
    last_used: SystemTime,
}

/// Reads the cache directory, and returns the blobs in it. This blocks the thread.
pub(super) fn recover(
    context: &Arc<StoreContext>,
) -> Result<BTreeMap<TaskId, Arc<Blob>>, StoreError> {
    let deadline = Instant::now() + VERIFY_TIME_MAX;
    let directory = &context.directory;
    let entries = listing::scan(directory)?;
    let mut recovered = Vec::with_capacity(entries.len());
    for (digest, found) in entries {
        match recover_blob(directory, digest, &found, deadline) {
            Ok(Some(blob)) => recovered.push(blob),
            Ok(None) => {}
            // One unreadable blob does not affect the others.
            Err(error) => tracing::warn!(%digest, %error, "skipping a cached blob"),
        }
    }
    // Measure idle time from the newest use of any blob, so that neither downtime nor a clock jump
    // makes all blobs look idle to eviction.
    let newest_use = recovered
        .iter()
        .map(|blob| blob.last_used)
        .max()
        .unwrap_or(SystemTime::UNIX_EPOCH);
    let mut blobs = BTreeMap::new();
    for RecoveredBlob {
        task,
        geometry,
        stored_pieces,
        area,
        last_used,
    } in recovered
    {
        // In the metrics, the origin `Disk` means a piece of an incomplete blob that has survived a
        // restart.
        if area == CacheArea::Partial {
            for _ in stored_pieces.iter() {
                context.metrics.record_piece_stored(PieceOrigin::Disk);
            }
        }
        let idle_time = newest_use.duration_since(last_used).unwrap_or_default();
        let blob = Blob::new(context, task, geometry, stored_pieces, area, idle_time);
        blobs.insert(task, Arc::new(blob));
    }
    Ok(blobs)
}

/// Recovers the blob of one digest, and removes its unusable files. Pieces are verified until
/// `deadline`.
fn recover_blob(
    directory: &CacheDirectory,
    digest: Digest,
    found: &DiskEntry,
    deadline: Instant,
) -> io::Result<Option<RecoveredBlob>> {
    let arrangement = classify(found);
    if arrangement == FileArrangement::HalfMoved {
        let changed_directories =
            directory.relocate(CacheArea::Partial, CacheArea::Blobs, &digest)?;
        changed_directories.sync()?;
    }
    let (area, other_area) = match arrangement {
        FileArrangement::Published | FileArrangement::HalfMoved => {
            (CacheArea::Blobs, CacheArea::Partial)
        }
        FileArrangement::Partial => (CacheArea::Partial, CacheArea::Blobs),
        FileArrangement::Orphaned => {
            directory.remove(CacheArea::Partial, &digest)?;
            directory.remove(CacheArea::Blobs, &digest)?;
            return Ok(None);
        }
    };
    let leftover = if other_area == CacheArea::Partial {
        found.in_partial_directory
    } else {
        found.in_blobs_directory
    };
    // A removal is tried only if a file is left over. On a read-only disk, even the removal of a
    // missing file fails. After that error, `recover` would skip a published blob that is still
    // readable.
    if arrangement != FileArrangement::HalfMoved && leftover != FilePresence::default() {
        directory.remove(other_area, &digest)?;
    }
    let recovered = if area == CacheArea::Partial {
        recover_partial(directory, digest, deadline)?
    } else {
        recover_published(directory, digest)?
    };
    if recovered.is_none() {
        directory.remove(area, &digest)?;
    }
    Ok(recovered)
}

/// Recovers a published blob. Returns `None` if its journal or its length is wrong.
fn recover_published(
    directory: &CacheDirectory,
    digest: Digest,
) -> io::Result<Option<RecoveredBlob>> {
    let Some(files) = BlobFiles::open_existing(directory, CacheArea::Blobs, digest)? else {
        return Ok(None);
    };
    if files.data_file_length()? != files.geometry.length() {
        tracing::warn!(%digest, "a cached blob is dropped: its length has changed on disk");
        return Ok(None);
    }
    let stored_pieces = Bitmap::full(files.geometry.pieces());
    let last_used = files.last_used()?;
    Ok(Some(RecoveredBlob {
        task: files.task,
        geometry: files.geometry,
        stored_pieces,
        area: CacheArea::Blobs,
        last_used,
    }))
}

/// Recovers a partial blob, and drops its corrupt pieces. Returns `None` if its journal is
/// unusable, or if no piece is left.
fn recover_partial(
    directory: &CacheDirectory,
    digest: Digest,
    deadline: Instant,
) -> io::Result<Option<RecoveredBlob>> {
    let Some(files) = BlobFiles::open_existing(directory, CacheArea::Partial, digest)? else {
        return Ok(None);
    };
    let last_used = files.last_used()?;
    if let Err(error) = files.truncate_to_blob_length() {
        tracing::warn!(%digest, %error, "a partial blob cannot be cut to its length");
    }
    let mut stored_pieces = Bitmap::new(files.geometry.pieces());
    let mut dropped = 0_u32;
    for (piece, _) in files.proofs()? {
        let discard_read_bytes = |_: &[u8]| {};
        let defers_verification = Instant::now() >= deadline;
        if defers_verification || verify::check_on_disk(&files, piece, discard_read_bytes).is_ok() {
            stored_pieces.insert(piece);
        } else {
            dropped += 1;
            files.erase_piece_record(piece)?;
        }
    }
    if dropped > 0 {
        tracing::warn!(%digest, pieces = dropped, "dropped pieces that were corrupt on disk");
    }
    if stored_pieces.is_empty() {
        return Ok(None);
    }
    // The cache counts only the space of a recovered blob's stored pieces (see `reservation`), so
    // the space of the missing ones is freed.
    files.punch_holes(stored_pieces.missing());
    Ok(Some(RecoveredBlob {
        task: files.task,
        geometry: files.geometry,
        stored_pieces,
        area: CacheArea::Partial,
        last_used,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classifies_every_combination_of_files() {
        // In `bits`, 1 stands for the data file and 2 for the journal, so 3 is both.
        let presence = |bits: u8| FilePresence {
            data_file: bits & 1 != 0,
            journal: bits & 2 != 0,
        };
        for partial in 0..4 {
            for blobs in 0..4 {
                let expected = match (partial, blobs) {
                    (_, 3) => FileArrangement::Published,
                    (3, _) => FileArrangement::Partial,
                    (1, 2) | (2, 1) => FileArrangement::HalfMoved,
                    _ => FileArrangement::Orphaned,
                };
                assert_eq!(
                    classify(&DiskEntry {
                        in_partial_directory: presence(partial),
                        in_blobs_directory: presence(blobs)
                    }),
                    expected,
                    "{partial} {blobs}"
                );
            }
        }
    }
}
