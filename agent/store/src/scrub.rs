//! Compares what lies in the cache with its proofs now and then: a bit that the disk has flipped is found before somebody wants it.
//!
//! Not here: where the right piece comes from (see `pull::repair`), and what a container runtime keeps, which is compared when it
//! is read.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use darter_common::lock::lock;
use darter_common::rate::RateLimit;

use darter_tracker::{PieceIndex, TaskId};

use super::blob::Blob;
use super::state::{Outcome, State};
use super::{Store, in_use, publish, verify};

/// How often is looked whether a pull is over.
const LOOK_EVERY: Duration = Duration::from_secs(5);

impl Store {
    /// Compares the blob whose turn came longest ago, if that is `every` or more; tells whether there was one. What is read counts
    /// towards `limit`.
    pub async fn scrub(&self, every: Duration, limit: &RateLimit) -> bool {
        let Some(blob) = self.stale(every) else {
            return false;
        };
        let mut piece = PieceIndex(0);
        loop {
            limit.clear().await;
            // Those who wait for a pull have the disk.
            while self.is_fetching() {
                tokio::time::sleep(LOOK_EVERY).await;
            }
            // Between two pieces it may be evicted.
            let Some(blob) = blob
                .upgrade()
                .filter(|blob| blob.geometry().contains(piece))
            else {
                return true;
            };
            limit.count(u64::from(blob.geometry().piece_length(piece)));
            // It fails only when the runtime is shutting down.
            if blob.scrub(piece).await.is_ok_and(|is_right| !is_right) {
                // The rest is compared when it is whole again.
                return true;
            }
            piece.0 += 1;
        }
    }

    /// Takes the next whole blob that nobody uses, and notes that its turn has come.
    fn stale(&self, every: Duration) -> Option<Weak<Blob>> {
        let now = Instant::now();
        let index = lock(&self.index);
        let idle = index
            .values()
            .filter(|blob| !in_use(blob) && !blob.is_borrowed());
        let due = idle.filter_map(|blob| {
            let compared = blob
                .look(|state| (state.outcome() == Outcome::Complete).then_some(state.compared))?;
            (now.saturating_duration_since(compared) >= every).then_some((compared, blob))
        });
        let (_, blob) = due.min_by_key(|(compared, _)| *compared)?;
        blob.look(|state| state.compared = now);
        Some(Arc::downgrade(blob))
    }

    /// The blobs that have lost pieces to the disk since this was last asked and that nobody is pulling, with their lengths.
    pub fn take_damaged(&self) -> Vec<(TaskId, u64)> {
        let index = lock(&self.index);
        let damaged = index
            .values()
            .filter(|blob| !in_use(blob) && blob.look(State::take_damaged));
        damaged
            .map(|blob| (*blob.task(), blob.geometry().length()))
            .collect()
    }
}

impl Blob {
    /// Compares a piece on the disk with its proof, and drops it if it is another; tells whether it was right.
    async fn scrub(self: &Arc<Self>, piece: PieceIndex) -> Result<bool, super::StoreError> {
        let blob = Arc::clone(self);
        let compared = self.context.blocking(move || {
            let Ok(files) = blob.files() else { return true };
            let is_right = verify::compare(&files, piece, |_| {}).is_ok();
            if !is_right {
                publish::lose(&blob, &files, piece);
            }
            files.let_go(piece);
            is_right
        });
        compared.await
    }
}
