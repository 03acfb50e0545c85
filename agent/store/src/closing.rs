//! Counts the disk space of removed blobs whose files are about to be closed.
//!
//! The file system frees it only at the end of the close, which takes seconds on a slow disk. The
//! cache counts it as free at once, so that it neither refuses nor evicts a blob meanwhile.

use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// The space of all such files.
#[derive(Clone, Debug, Default)]
pub(super) struct ClosingSpace(Arc<AtomicU64>);

/// The share of one file, which counts until it is dropped.
pub(super) struct ClosingShare {
    space: ClosingSpace,
    bytes: u64,
}

impl ClosingSpace {
    pub(super) fn bytes(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Counts a file. One that still has a name, such as a runtime's, frees nothing.
    pub(super) fn add(&self, file: &File) -> ClosingShare {
        let unlinked = file.metadata().ok().filter(|it| it.nlink() == 0);
        let bytes = unlinked.map_or(0, |it| it.blocks() * BLOCK_BYTES);
        self.0.fetch_add(bytes, Ordering::Relaxed);
        let space = self.clone();
        ClosingShare { space, bytes }
    }
}

impl Drop for ClosingShare {
    fn drop(&mut self) {
        self.space.0.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
