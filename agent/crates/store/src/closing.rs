//! Counts the disk space of removed blobs whose files are about to be closed.
//!
//! The file system frees the space of a deleted file only when its last close ends, which takes
//! seconds on a slow disk. Meanwhile, that space may already count as free when the store admits a
//! new blob. `evict::expected_free_bytes` decides whether it does.

use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// The total disk space of the files that are deleted but not yet closed.
#[derive(Clone, Debug, Default)]
pub(super) struct DeletedOpenFileSpace {
    total: Arc<AtomicU64>,
}

/// One file's part of a [`DeletedOpenFileSpace`]. It counts until it is dropped.
pub(super) struct DeletedOpenFileShare {
    space: DeletedOpenFileSpace,
    bytes: u64,
}

impl DeletedOpenFileSpace {
    pub(super) fn bytes(&self) -> u64 {
        self.total.load(Ordering::Relaxed)
    }

    /// Adds the disk space of `file` to the total, until the result is dropped.
    pub(super) fn add(&self, file: &File) -> DeletedOpenFileShare {
        let bytes = file
            .metadata()
            .map_or(0, |metadata| metadata.blocks() * BLOCK_BYTES);
        self.total.fetch_add(bytes, Ordering::Relaxed);
        let space = self.clone();
        DeletedOpenFileShare { space, bytes }
    }
}

impl Drop for DeletedOpenFileShare {
    fn drop(&mut self) {
        self.space.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
