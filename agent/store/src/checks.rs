//! Remembers which pieces on disk have matched their records, so that not every read hashes them.

use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::sync::Mutex;
use std::time::{Duration, Instant, SystemTime};

use darter_common::lock::lock;
use darter_tracker::{Bitmap, PieceIndex};

/// How long a piece stays verified while no reader has its files open.
const CHECK_TTL: Duration = Duration::from_secs(60);

/// Longer than a tick of any kernel's clock.
const CLOCK_TICK: Duration = Duration::from_millis(20);

/// An inode and its modification time, which identify one version of one file.
type FileStamp = (u64, SystemTime);

/// The pieces of one data file that were written, or verified against their record.
#[derive(Clone, Debug)]
pub(super) struct CheckedPieces {
    pieces: Bitmap,
    /// The earliest time at which any of them was verified.
    since: Instant,
    /// The version of the file that they are about, if this agent no longer writes to it.
    watched: Option<FileStamp>,
}

impl CheckedPieces {
    pub(super) fn none_of(count: u32) -> Self {
        Self {
            pieces: Bitmap::new(count),
            since: Instant::now(),
            watched: None,
        }
    }

    pub(super) fn insert(&mut self, piece: PieceIndex) {
        self.pieces.insert(piece);
    }

    pub(super) fn remove(&mut self, piece: PieceIndex) {
        self.pieces.remove(piece);
    }

    pub(super) fn contains(&mut self, file: &File, piece: PieceIndex) -> bool {
        self.clear_if_changed(file);
        self.pieces.contains(piece)
    }

    /// Makes any change of `file` end the checks.
    pub(super) fn watch(&mut self, file: &File) {
        self.watched = self.watched.or_else(|| stamp(file));
    }

    /// Ends the checks if they are old.
    pub(super) fn expire(&mut self) {
        if self.since.elapsed() >= CHECK_TTL {
            self.clear();
        }
    }

    fn clear_if_changed(&mut self, file: &File) {
        let Some(before) = self.watched else {
            return;
        };
        let now = stamp(file);
        if now != Some(before) {
            self.clear();
            self.watched = Some(now.unwrap_or(before));
        }
    }

    fn clear(&mut self) {
        (self.pieces, self.since) = (Bitmap::new(self.pieces.pieces()), Instant::now());
    }
}

/// The pieces that were verified when a blob's files were last open. This avoids verifying them
/// again for each successive client.
#[derive(Debug, Default)]
pub(super) struct CheckMemo(Mutex<Option<CheckedPieces>>);

impl CheckMemo {
    pub(super) fn put(&self, file: &File, mut checked: CheckedPieces) {
        checked.watch(file);
        // File timestamps advance in ticks, so a second change within one tick would go unnoticed.
        let is_stable = |(_, changed): FileStamp| changed.elapsed().is_ok_and(|it| it > CLOCK_TICK);
        *lock(&self.0) = checked.watched.is_some_and(is_stable).then_some(checked);
    }

    /// Returns the checks that are still valid for this file, which is no longer watched.
    pub(super) fn take(&self, file: &File) -> Option<CheckedPieces> {
        let mut checked = lock(&self.0).take()?;
        checked.clear_if_changed(file);
        checked.expire();
        checked.watched = None;
        Some(checked)
    }
}

fn stamp(file: &File) -> Option<FileStamp> {
    let metadata = file.metadata().ok()?;
    Some((metadata.ino(), metadata.modified().ok()?))
}
