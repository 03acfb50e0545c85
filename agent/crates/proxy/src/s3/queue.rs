//! The queues for the ranges of the S3 client in the AWS Common Runtime, which may request 200 at
//! once.
//!
//! If all were pulled side by side, each would take as long as all together, and a busy node would
//! give up on its peers. The client can wait, because it gets heartbeats, which are interim
//! responses that keep it from timing out (`listener::heartbeat`). Each *signer*, the access key in
//! a request's signature, has its own queue, so that one user cannot block another.

use std::sync::Arc;
use std::time::Duration;

use darter_common::table::LruTable;
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;

/// The limit on the queues. Beyond it, the queue of the least recently seen signer is forgotten,
/// and that signer's next range starts a new one.
const SIGNERS_MAX: usize = 256;

/// The ranges of one signer that are pulled at a time: 128 MiB at the client's default size.
const SIGNER_SLOTS: usize = 16;

/// The ranges of all signers that are pulled at a time, not counting one range per signer. The
/// limit per signer is not enough, because with temporary credentials every process is a signer of
/// its own.
const NODE_SLOTS: usize = 3 * SIGNER_SLOTS;

/// The longest time that a range keeps its slot, so that a client that stops reading blocks nobody
/// for long. The range itself goes on without the slot. If one signer has all 256 ranges that a
/// node serves at a time (`s3::RANGES_MAX`), the last one waits 150 s at most, which the heartbeats
/// cover.
const SLOT_TTL: Duration = Duration::from_secs(10);

pub(super) struct RangeQueues {
    signers: LruTable<String, Arc<Semaphore>, SIGNERS_MAX>,
    node: Arc<Semaphore>,
}

impl RangeQueues {
    pub(super) fn new() -> Self {
        Self {
            signers: LruTable::default(),
            node: Arc::new(Semaphore::new(NODE_SLOTS)),
        }
    }

    /// Waits for a slot, which is held until the result is dropped or [`SLOT_TTL`] has passed.
    pub(super) async fn wait_for_slot(&self, signer: &str) -> AbortOnDropHandle<()> {
        let empty = || Arc::new(Semaphore::new(SIGNER_SLOTS));
        let queue = self.signers.get_or_insert(signer.to_owned(), empty);
        let signer_slot = queue.clone().acquire_owned().await;
        // A signer's only range needs no slot of the node, so other signers cannot block it.
        let is_only_range = queue.available_permits() == SIGNER_SLOTS - 1;
        let node_slot = if is_only_range {
            None
        } else {
            Some(self.node.clone().acquire_owned().await)
        };
        AbortOnDropHandle::new(tokio::spawn(async move {
            tokio::time::sleep(SLOT_TTL).await;
            drop((signer_slot, node_slot));
        }))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::task::coop::unconstrained;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slot_is_free_when_its_range_ends_or_stalls() {
        let queue = RangeQueues::new();
        let start = Instant::now();
        let mut slots = join_all((0..SIGNER_SLOTS).map(|_| queue.wait_for_slot("a"))).await;
        slots.pop();
        slots.push(queue.wait_for_slot("a").await);
        slots.push(queue.wait_for_slot("another signer").await);
        assert_eq!(start.elapsed(), Duration::ZERO);
        slots.push(queue.wait_for_slot("a").await);
        assert_eq!(start.elapsed(), SLOT_TTL);
    }

    #[tokio::test(start_paused = true)]
    async fn many_signers_share_the_slots_of_the_node() {
        let queue = RangeQueues::new();
        let start = Instant::now();
        let signers = Vec::from_iter((0..2 * NODE_SLOTS).map(|it| (it / 2).to_string()));
        // A task that yields for fairness would advance the paused clock.
        let _slots =
            unconstrained(join_all(signers.iter().map(|it| queue.wait_for_slot(it)))).await;
        let _first = queue.wait_for_slot("one more").await;
        assert_eq!(start.elapsed(), Duration::ZERO);
        drop(queue.wait_for_slot("one more").await);
        assert_eq!(start.elapsed(), SLOT_TTL);
    }
}
