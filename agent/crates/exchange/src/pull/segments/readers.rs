//! The files of unknown length that this node is reading from their upstreams. Each is stored as it
//! arrives in *segments*, which are slices that are shared as tasks of their own.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, Weak};

use darter_common::lock::lock;
use darter_store::Blob;
use darter_tracker::{NodeId, TaskId};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use crate::pull::error::PullError;

/// The number of recently read segments that stay registered with their homes, because peers may
/// still be fetching them from this node.
const RECENT_SEGMENTS_MAX: usize = 32;

/// The files that this node is reading for itself and its peers.
#[derive(Default)]
pub(crate) struct UpstreamReads {
    pub(super) reading: Mutex<BTreeMap<TaskId, Weak<UpstreamRead>>>,
    /// The most recently stored segments, newest first. Each has the home that it is registered
    /// with, or `None` until a registration has succeeded.
    pub(super) recent_segments: Mutex<VecDeque<(TaskId, Option<NodeId>)>>,
}

/// Segments that this node's clients have not received yet, by offset. These references keep them
/// from being evicted.
pub(super) type UndeliveredSegments = Mutex<BTreeMap<u64, Arc<Blob>>>;

/// The read of one file. It continues as long as one of its clients is connected.
pub(super) struct UpstreamRead {
    /// The offset in the file up to which this read has stored segments, or the error that has
    /// ended the read.
    pub(super) stored_up_to: watch::Receiver<Result<u64, PullError>>,
    pub(super) undelivered: Arc<UndeliveredSegments>,
    pub(super) _job: AbortOnDropHandle<()>,
}

impl UpstreamRead {
    /// Returns whether the read is in progress.
    pub(super) fn is_open(&self) -> bool {
        // The sender is dropped when the read ends.
        self.stored_up_to.has_changed().is_ok() && self.stored_up_to.borrow().is_ok()
    }

    /// Returns whether this read has yet to store the segment at `offset`.
    pub(super) fn will_store(&self, offset: u64) -> bool {
        self.is_open() && matches!(*self.stored_up_to.borrow(), Ok(stored) if stored <= offset)
    }

    /// Releases the segments before `offset`, which a client has received.
    pub(super) fn release_segments_before(&self, offset: u64) {
        lock(&self.undelivered).retain(|at, _| *at >= offset);
    }

    /// Waits until the segment at `offset` is stored. Returns `false` if the read is already past
    /// it, or ends before it.
    pub(super) async fn wait_for_new_segment(&self, offset: u64) -> Result<bool, PullError> {
        let mut stored = self.stored_up_to.clone();
        let stored_end = stored.borrow().clone()?;
        if stored_end > offset {
            return Ok(false);
        }
        let is_decided = |stored: &Result<u64, PullError>| match stored {
            Ok(stored_end) => *stored_end > offset,
            Err(_) => true,
        };
        match stored.wait_for(is_decided).await {
            Ok(stored) => stored.clone().map(|_| true),
            // The file has ended before the offset.
            Err(_) => Ok(false),
        }
    }
}

impl UpstreamReads {
    pub(super) fn record_stored(&self, segment: TaskId) {
        let mut recent = lock(&self.recent_segments);
        recent.truncate(RECENT_SEGMENTS_MAX - 1);
        recent.push_front((segment, None));
    }

    /// Returns the read in progress for `task`.
    pub(super) fn find(&self, task: &TaskId) -> Option<Arc<UpstreamRead>> {
        lock(&self.reading)
            .get(task)?
            .upgrade()
            .filter(|read| read.is_open())
    }
}
