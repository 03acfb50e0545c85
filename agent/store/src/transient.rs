//! Blobs that the cache gives up, so that their one reader need not wait for the disk.
//!
//! A *transient* blob frees each piece once that is read and hashed. It is verified like any other,
//! but serves no peer and no further reader, and is dropped after its use.

use std::sync::atomic::Ordering;

use darter_common::clock;
use darter_common::lock::lock;
use darter_tracker::TaskId;

use crate::blob::Blob;
use crate::context::Store;
use crate::partial::BlobFiles;
use crate::state::BlobStatus;

/// Limit on the bytes that should arrive ahead of the reader.
const WINDOW_BYTES_MAX: u64 = 256 << 20;

/// The write buffer has room for this many windows. Runtimes pull three layers at once.
const WINDOWS: u64 = 4;

impl Blob {
    /// Returns whether the cache has given this blob up.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        self.with_state(|state| state.is_transient)
    }

    /// Makes the blob transient if the disk sets its reader's pace. Returns how many pieces should
    /// arrive ahead of the reader from then on.
    pub fn give_up_if_held_up(&self) -> Option<u32> {
        let is_due = self.with_state(|state| state.reader_waits.are_excessive())
            && self.context.pace.is_behind(clock::now())
            && !self.context.settings.verify_before_stream
            && !self.context.keeps_everything()
            && !self.context.store.upgrade()?.is_pinned(self.task())
            && self.files_if_open()?.takes_pieces();
        let bytes = WINDOW_BYTES_MAX.min(self.context.buffer_usage.bytes_max() / WINDOWS);
        let window = bytes / u64::from(self.geometry.piece_size().bytes());
        self.with_state(|state| {
            let gives_up = is_due
                && !state.is_transient
                && !state.keeps_copy
                && state.awaits_writeback
                && state.reader_at.is_some()
                && state.outcome() == BlobStatus::Incomplete;
            state.is_transient |= gives_up;
            self.context
                .given_up
                .fetch_add(gives_up.into(), Ordering::Relaxed);
            gives_up.then_some(window as u32)
        })
    }

    /// Frees the pieces of a transient blob that have served their purpose. Blocking.
    pub(super) fn free_read_pieces(&self, files: &BlobFiles) {
        // The state comes first, so that no reader takes the gap in the data file for a piece.
        if let Some(end) = self.with_state(|state| state.advance_freed()) {
            files.free_before(end);
        }
    }
}

impl Store {
    /// Returns whether a task's blob is transient.
    #[must_use]
    pub fn is_transient(&self, task: &TaskId) -> bool {
        lock(&self.index)
            .get(task)
            .is_some_and(|it| it.is_transient())
    }

    /// Waits while a task's blob is transient, for a caller that cannot do without the cache.
    pub async fn wait_while_transient(&self, task: &TaskId) {
        let progress = lock(&self.index)
            .get(task)
            .filter(|it| it.is_transient())
            .map(|it| it.state());
        if let Some(mut progress) = progress {
            drop(progress.wait_for(|it| it.outcome == BlobStatus::Gone).await);
        }
    }
}
