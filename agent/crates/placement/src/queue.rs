//! Has a node download its held orders one after the other, so that the first is ready early.
//!
//! Orders that end take no place here, because somebody is waiting for each.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use darter_common::lock::lock;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::progress::Progress;

/// An order that receives nothing for this long lets the later ones begin, so that one source that
/// hangs does not hold up the others.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct Queue {
    places: Mutex<Vec<Place>>,
    has_shrunk: Notify,
}

struct Place {
    position: usize,
    progress: Arc<Progress>,
    /// When the order entered the queue, or last waited for its turn.
    seen_at: Instant,
}

/// An order's place in the queue, which it leaves when this is dropped.
pub(crate) struct Ticket<'a> {
    queue: &'a Queue,
    position: usize,
    progress: Arc<Progress>,
}

impl Queue {
    /// Enters an order. Those with a lower `position` come first, whenever they enter.
    pub(crate) fn enter(&self, position: usize, progress: &Arc<Progress>) -> Ticket<'_> {
        lock(&self.places).push(Place {
            position,
            progress: progress.clone(),
            seen_at: Instant::now(),
        });
        Ticket {
            queue: self,
            position,
            progress: progress.clone(),
        }
    }
}

impl Ticket<'_> {
    /// Waits until each earlier order has left the queue or has stalled.
    pub(crate) async fn wait_for_turn(&self) {
        loop {
            let has_shrunk = self.queue.has_shrunk.notified();
            let blocked_until = self.blocked_until();
            self.progress
                .update(|report| report.is_queued = blocked_until.is_some());
            let Some(blocked_until) = blocked_until else {
                return;
            };
            // Looking again early keeps later orders from taking this one for stalled.
            let wake_at = blocked_until.min(Instant::now() + STALL_TIMEOUT / 2);
            let _ = timeout_at(wake_at, has_shrunk).await;
        }
    }

    /// Returns when the last of the active earlier orders will count as stalled.
    fn blocked_until(&self) -> Option<Instant> {
        let now = Instant::now();
        let mut places = lock(&self.queue.places);
        for place in places.iter_mut().filter(|place| self.owns(place)) {
            place.seen_at = now;
        }
        let earlier = places.iter().filter(|place| place.position < self.position);
        let active_times =
            earlier.flat_map(|place| [Some(place.seen_at), place.progress.report().received_at]);
        let stalls_at = active_times.flatten().max()? + STALL_TIMEOUT;
        (now < stalls_at).then_some(stalls_at)
    }

    fn owns(&self, place: &Place) -> bool {
        Arc::ptr_eq(&place.progress, &self.progress)
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        lock(&self.queue.places).retain(|place| !self.owns(place));
        self.queue.has_shrunk.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    /// Receives a byte each second for `seconds`, is then silent for `silent_seconds`, and returns
    /// the second in which its turn came.
    async fn download(queue: &Queue, position: usize, seconds: u64, silent_seconds: u64) -> u64 {
        let began = Instant::now();
        let progress = Arc::default();
        let ticket = queue.enter(position, &progress);
        tokio::task::yield_now().await;
        ticket.wait_for_turn().await;
        let turn = began.elapsed().as_secs();
        for _ in 0..seconds {
            sleep(Duration::from_secs(1)).await;
            progress.add_received(1);
        }
        sleep(Duration::from_secs(silent_seconds)).await;
        turn
    }

    #[tokio::test(start_paused = true)]
    async fn orders_download_in_turn_whenever_they_have_entered() {
        let queue = Queue::default();
        let turns = tokio::join!(
            download(&queue, 2, 5, 0),
            download(&queue, 1, 30, 0),
            download(&queue, 0, 60, 0)
        );
        assert_eq!(turns, (90, 60, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn an_order_that_stalls_lets_only_the_next_one_begin() {
        let queue = Queue::default();
        let turns = tokio::join!(
            download(&queue, 0, 3, 3600),
            download(&queue, 1, 30, 0),
            download(&queue, 2, 1, 0)
        );
        assert_eq!(turns, (0, 13, 43));
    }
}
