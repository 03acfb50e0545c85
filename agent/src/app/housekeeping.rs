//! Keeps the cache within its limits and announces evictions to the cluster.

use std::sync::Arc;
use std::time::Duration;

use darter_exchange::gossip::Gossip;
use darter_exchange::gossip::tracker::GossipTracker;
use darter_store::Store;
use darter_tracker::{EventBody, ServiceDownRequest, TaskId, Tracker as _};
use tokio::sync::broadcast::error::RecvError;
use tokio::task::JoinSet;

/// The interval between sweeps for idle or excess blobs.
const SWEEP_INTERVAL: Duration = Duration::from_secs(15);

/// The most concurrent goodbyes to homes. A larger eviction waits for one to finish.
const GOODBYES_MAX: usize = 32;

/// Sweeps the cache periodically and announces evictions.
pub(super) async fn run(
    store: Arc<Store>,
    gossip: Option<Arc<Gossip>>,
    tracker: Arc<GossipTracker>,
) {
    let mut removed = store.removed();
    let mut goodbyes = JoinSet::new();
    let mut sweep = tokio::time::interval(SWEEP_INTERVAL);
    loop {
        tokio::select! {
            _ = sweep.tick() => store.sweep().await,
            task = removed.recv() => match task {
                Ok(task) => {
                    withdraw(gossip.as_deref(), task);
                    if goodbyes.len() >= GOODBYES_MAX {
                        goodbyes.join_next().await;
                    }
                    goodbyes.spawn(leave_task(tracker.clone(), task));
                }
                Err(RecvError::Lagged(missed)) => tracing::warn!(missed,
                    "some evictions were not announced to the cluster"),
                Err(RecvError::Closed) => return,
            },
            Some(_) = goodbyes.join_next(), if !goodbyes.is_empty() => {}
        }
    }
}

/// Notifies a task's home that this node no longer holds it, so that it stops sending peers here.
async fn leave_task(tracker: Arc<GossipTracker>, task: TaskId) {
    let Some(home) = tracker.homes(&task).first().copied() else {
        return;
    };
    if let Err(error) = tracker
        .service_down(home, ServiceDownRequest { task })
        .await
    {
        tracing::debug!(%task, %home, %error, "cannot report an eviction to its home");
    }
}

fn withdraw(gossip: Option<&Gossip>, task: TaskId) {
    tracing::info!(%task, "evicted from the cache");
    // File segments are not announced. A blob may have been announced by an earlier run of this
    // node.
    if let Some(gossip) =
        gossip.filter(|gossip| task.content().is_some() || gossip.geometry(&task).is_some())
    {
        gossip.publish(EventBody::Remove { task });
    }
}
