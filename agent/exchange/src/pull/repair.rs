//! Gets from peers what no client of this node has asked for: pieces that the disk has changed, and what an operator wants here.
//!
//! The registry is not asked: nobody has lent credentials for that. What no peer has is fetched when the next client wants the blob.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use darter_common::rate::RateLimit;
use darter_tracker::TaskId;
use tokio::time::sleep;

use super::account::Inflow;
use super::prefetch::{FLIGHTS_AHEAD_MAX, Place};
use super::{Flights, PullError};

/// Bytes per second that are read to be compared: a full cache of the usual size within an hour, and a hundredth of a core.
const READ_RATE: u64 = 8 << 20;

/// How often is looked for something to compare or to repair.
const LOOK_EVERY: Duration = Duration::from_secs(15);

/// Compares each blob of the cache once in `every`, or never, and repairs what has rotted. Does not end.
pub async fn run(flights: Arc<Flights>, every: Option<Duration>) {
    let limit = RateLimit::following(Arc::new(AtomicU64::new(READ_RATE)));
    let store = flights.context.store.clone();
    loop {
        for (task, length) in store.take_damaged() {
            if let Err(error) = flights.fetch_from_peers(task, length).await {
                tracing::debug!(%task, %error, "a task is not fetched from peers");
            }
        }
        let compared = match every {
            Some(every) => store.scrub(every, &limit).await,
            None => false,
        };
        if !compared {
            sleep(every.unwrap_or(LOOK_EVERY).min(LOOK_EVERY)).await;
        }
    }
}

impl Flights {
    /// Gets a task from peers alone, and tells whether it is here; fails if it cannot be begun. A pull ends by itself when nobody delivers.
    pub async fn fetch_from_peers(
        self: &Arc<Self>,
        task: TaskId,
        length: u64,
    ) -> Result<bool, PullError> {
        self.fetch_for(task, length, None).await
    }

    /// The same for a segment, which counts for its `file`.
    pub(super) async fn fetch_for(
        self: &Arc<Self>,
        task: TaskId,
        length: u64,
        file: Option<Arc<Inflow>>,
    ) -> Result<bool, PullError> {
        if self.whole(&task).is_some() {
            return Ok(true);
        }
        if self.context.transport.is_none() {
            return Ok(false);
        }
        let flight = self
            .join((task, length), &(0..length), None, file, FLIGHTS_AHEAD_MAX)
            .await?;
        Ok(Place::take(flight).end().await.is_none() && self.whole(&task).is_some())
    }
}
