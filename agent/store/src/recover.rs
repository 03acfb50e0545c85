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
use super::directory::{Directory, Place};
use super::error::StoreError;
use super::listing::{self, Found, Pair};
use super::partial::Files;
use super::{Context, verify};

/// How long pieces are verified at startup. This covers several GiB at 2 GiB/s from the page cache,
/// without delaying a restart too much.
const CHECKING_MAX: Duration = Duration::from_secs(2);

/// The classification of one digest's files.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Published,
    Partial,
    /// A crash occurred between the two renames of a move. Both files are complete and were synced
    /// before it.
    HalfMoved,
    Rubbish,
}

fn judge(found: &Found) -> Verdict {
    const BOTH: Pair = Pair {
        bytes: true,
        journal: true,
    };
    let other = |pair: Pair| Pair {
        bytes: !pair.bytes,
        journal: !pair.journal,
    };
    match found {
        Found { blobs: BOTH, .. } => Verdict::Published,
        Found { partial: BOTH, .. } => Verdict::Partial,
        Found { partial, blobs } if *partial == other(*blobs) => Verdict::HalfMoved,
        Found { .. } => Verdict::Rubbish,
    }
}

/// A recovered blob and the time of its last use.
struct Kept {
    files: Files,
    held: Bitmap,
    place: Place,
    used: SystemTime,
}

/// Reads the directory. Blocking.
pub(super) fn recover(context: &Arc<Context>) -> Result<BTreeMap<TaskId, Arc<Blob>>, StoreError> {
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
    for Kept {
        files,
        held,
        place,
        used,
    } in kept
    {
        if place == Place::Partial {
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
    directory: &Directory,
    digest: Digest,
    found: &Found,
    deadline: Instant,
) -> io::Result<Option<Kept>> {
    let verdict = judge(found);
    if verdict == Verdict::HalfMoved {
        directory
            .relocate(Place::Partial, Place::Blobs, &digest)?
            .sync()?;
    }
    let (place, other) = match verdict {
        Verdict::Published | Verdict::HalfMoved => (Place::Blobs, Place::Partial),
        Verdict::Partial => (Place::Partial, Place::Blobs),
        Verdict::Rubbish => {
            directory.remove(Place::Partial, &digest)?;
            directory.remove(Place::Blobs, &digest)?;
            return Ok(None);
        }
    };
    let rest = if other == Place::Partial {
        found.partial
    } else {
        found.blobs
    };
    // Nothing can be removed from a read-only disk, but its published blobs are still readable.
    if verdict != Verdict::HalfMoved && rest != Pair::default() {
        directory.remove(other, &digest)?;
    }
    let kept = if place == Place::Partial {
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

fn published(directory: &Directory, digest: Digest) -> io::Result<Option<Kept>> {
    let Some(files) = Files::found(directory, Place::Blobs, digest)? else {
        return Ok(None);
    };
    if files.length()? != files.geometry.length() {
        return Ok(None);
    }
    let (held, used) = (Bitmap::full(files.geometry.pieces()), files.used()?);
    Ok(Some(Kept {
        files,
        held,
        place: Place::Blobs,
        used,
    }))
}

fn partial(directory: &Directory, digest: Digest, deadline: Instant) -> io::Result<Option<Kept>> {
    let Some(files) = Files::found(directory, Place::Partial, digest)? else {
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
    Ok(Some(Kept {
        files,
        held,
        place: Place::Partial,
        used,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_combination_of_files_is_judged() {
        let pair = |bits: u8| Pair {
            bytes: bits & 1 != 0,
            journal: bits & 2 != 0,
        };
        for partial in 0..4 {
            for blobs in 0..4 {
                let expected = match (partial, blobs) {
                    (_, 3) => Verdict::Published,
                    (3, _) => Verdict::Partial,
                    (1, 2) | (2, 1) => Verdict::HalfMoved,
                    _ => Verdict::Rubbish,
                };
                assert_eq!(
                    judge(&Found {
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
