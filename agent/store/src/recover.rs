//! Recovers the cache from disk at startup.
//!
//! Published blobs are trusted by name and size, and their pieces are verified on use. Pieces of
//! partial blobs are verified here for up to [`CHECKING_MAX`], and the rest on use. All of them are
//! intact after `kill -9`. After a power cut, the corrupt ones are dropped.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use darter_common::metrics::PieceOrigin;

use darter_tracker::{Bitmap, Digest, TaskId};

use super::blob::Blob;
use super::directory::{CacheArea, CacheDirectory};
use super::error::StoreError;
use super::listing::{self, DiskEntry, FilePresence};
use super::partial::BlobFiles;
use super::{StoreContext, verify};

/// How long pieces are verified at startup. This covers several GiB at 2 GiB/s from the page cache,
/// without delaying a restart too much.
const CHECKING_MAX: Duration = Duration::from_secs(2);

/// The classification of one digest's files.
#[derive(Debug, PartialEq, Eq)]
enum RecoveryVerdict {
    Published,
    Partial,
    /// A crash occurred between the two renames of a move. Both files are complete and were synced
    /// before it.
    HalfMoved,
    Rubbish,
}

fn judge(found: &DiskEntry) -> RecoveryVerdict {
    const BOTH: FilePresence = FilePresence {
        bytes: true,
        journal: true,
    };
    let other = |pair: FilePresence| FilePresence {
        bytes: !pair.bytes,
        journal: !pair.journal,
    };
    match found {
        DiskEntry { blobs: BOTH, .. } => RecoveryVerdict::Published,
        DiskEntry { partial: BOTH, .. } => RecoveryVerdict::Partial,
        DiskEntry { partial, blobs } if *partial == other(*blobs) => RecoveryVerdict::HalfMoved,
        DiskEntry { .. } => RecoveryVerdict::Rubbish,
    }
}

/// A recovered blob and the time of its last use.
struct RecoveredBlob {
    files: BlobFiles,
    held: Bitmap,
    place: CacheArea,
    used: SystemTime,
}

/// Reads the directory. Blocking.
pub(super) fn recover(
    context: &Arc<StoreContext>,
) -> Result<BTreeMap<TaskId, Arc<Blob>>, StoreError> {
    let deadline = Instant::now() + CHECKING_MAX;
    let directory = &context.directory;
    let mut kept = Vec::new();
    for (digest, found) in listing::scan(directory)? {
        match inspect(directory, digest, &found, deadline) {
            Ok(Some(blob)) => kept.push(blob),
            Ok(None) => {}
            // One unreadable blob does not affect the others.
            Err(error) => tracing::warn!(%digest, %error, "skipping a cached blob"),
        }
    }
    // Measure idle time from the newest use of any blob, so that neither downtime nor a clock jump
    // ages the cache.
    let newest = kept
        .iter()
        .map(|blob| blob.used)
        .max()
        .unwrap_or(SystemTime::UNIX_EPOCH);
    let mut index = BTreeMap::new();
    for RecoveredBlob {
        files,
        held,
        place,
        used,
    } in kept
    {
        if place == CacheArea::Partial {
            for _ in held.iter() {
                context.metrics.piece(PieceOrigin::Disk);
            }
        }
        let idle = newest.duration_since(used).unwrap_or_default();
        let blob = Blob::new(context, files.task, files.geometry, held, place, idle);
        index.insert(files.task, Arc::new(blob));
    }
    Ok(index)
}

fn inspect(
    directory: &CacheDirectory,
    digest: Digest,
    found: &DiskEntry,
    deadline: Instant,
) -> io::Result<Option<RecoveredBlob>> {
    let verdict = judge(found);
    if verdict == RecoveryVerdict::HalfMoved {
        directory
            .relocate(CacheArea::Partial, CacheArea::Blobs, &digest)?
            .sync()?;
    }
    let (place, other) = match verdict {
        RecoveryVerdict::Published | RecoveryVerdict::HalfMoved => {
            (CacheArea::Blobs, CacheArea::Partial)
        }
        RecoveryVerdict::Partial => (CacheArea::Partial, CacheArea::Blobs),
        RecoveryVerdict::Rubbish => {
            directory.remove(CacheArea::Partial, &digest)?;
            directory.remove(CacheArea::Blobs, &digest)?;
            return Ok(None);
        }
    };
    let rest = if other == CacheArea::Partial {
        found.partial
    } else {
        found.blobs
    };
    // Nothing can be removed from a read-only disk, but its published blobs are still readable.
    if verdict != RecoveryVerdict::HalfMoved && rest != FilePresence::default() {
        directory.remove(other, &digest)?;
    }
    let kept = if place == CacheArea::Partial {
        partial(directory, digest, deadline)
    } else {
        published(directory, digest)
    };
    let kept = kept?;
    if kept.is_none() {
        directory.remove(place, &digest)?;
    }
    Ok(kept)
}

fn published(directory: &CacheDirectory, digest: Digest) -> io::Result<Option<RecoveredBlob>> {
    let Some(files) = BlobFiles::found(directory, CacheArea::Blobs, digest)? else {
        return Ok(None);
    };
    if files.length()? != files.geometry.length() {
        return Ok(None);
    }
    let (held, used) = (Bitmap::full(files.geometry.pieces()), files.used()?);
    Ok(Some(RecoveredBlob {
        files,
        held,
        place: CacheArea::Blobs,
        used,
    }))
}

fn partial(
    directory: &CacheDirectory,
    digest: Digest,
    deadline: Instant,
) -> io::Result<Option<RecoveredBlob>> {
    let Some(files) = BlobFiles::found(directory, CacheArea::Partial, digest)? else {
        return Ok(None);
    };
    let used = files.used()?;
    if let Err(error) = files.allocate() {
        tracing::warn!(%digest, %error, "no disk space for the rest of a partial blob");
    }
    let mut held = Bitmap::new(files.geometry.pieces());
    let mut dropped = 0_u32;
    for (piece, _) in files.proofs()? {
        if Instant::now() >= deadline || verify::compare(&files, piece, |_| {}).is_ok() {
            held.insert(piece);
        } else {
            dropped += 1;
            files.forget(piece)?;
        }
    }
    if dropped > 0 {
        tracing::warn!(%digest, pieces = dropped, "dropped pieces that were corrupt on disk");
    }
    if held.is_empty() {
        return Ok(None);
    }
    Ok(Some(RecoveredBlob {
        files,
        held,
        place: CacheArea::Partial,
        used,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_combination_of_files_is_judged() {
        let pair = |bits: u8| FilePresence {
            bytes: bits & 1 != 0,
            journal: bits & 2 != 0,
        };
        for partial in 0..4 {
            for blobs in 0..4 {
                let expected = match (partial, blobs) {
                    (_, 3) => RecoveryVerdict::Published,
                    (3, _) => RecoveryVerdict::Partial,
                    (1, 2) | (2, 1) => RecoveryVerdict::HalfMoved,
                    _ => RecoveryVerdict::Rubbish,
                };
                assert_eq!(
                    judge(&DiskEntry {
                        partial: pair(partial),
                        blobs: pair(blobs)
                    }),
                    expected,
                    "{partial} {blobs}"
                );
            }
        }
    }
}
