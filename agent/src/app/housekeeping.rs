//! Housekeeping: the cache stays within its bounds, and the cluster hears what is gone.

use std::sync::Arc;
use std::time::Duration;

use darter_exchange::gossip::Gossip;
use darter_exchange::gossip::tracker::GossipTracker;
use darter_store::Store;
use darter_tracker::{EventBody, ServiceDownRequest, TaskId, Tracker as _};
use tokio::sync::broadcast::error::RecvError;
use tokio::task::JoinSet;

/// How often the cache is looked through for what is old or too much.
const SWEEP_EVERY: Duration = Duration::from_secs(15);

/// Goodbyes to homes on their way at a time; an eviction of many blobs waits for the first of them.
const GOODBYES_MAX: usize = 32;

/// Keeps the cache within its bounds and tells the cluster what is gone.
pub(super) async fn keep(
    store: Arc<Store>,
    gossip: Option<Arc<Gossip>>,
    tracker: Arc<GossipTracker>,
) {
    let mut removed = store.removed();
    let mut goodbyes = JoinSet::new();
    let mut sweep = tokio::time::interval(SWEEP_EVERY);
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
                Err(RecvError::Lagged(missed)) => tracing::warn!(missed, "evictions were not told to the cluster"),
                Err(RecvError::Closed) => return,
            },
            Some(_) = goodbyes.join_next(), if !goodbyes.is_empty() => {}
        }
    }
}

/// Tells the home of a task that this node does not hold it any more, lest it sends others here for nothing.
async fn leave_task(tracker: Arc<GossipTracker>, task: TaskId) {
    let Some(home) = tracker.homes(&task).first().copied() else {
        return;
    };
    if let Err(error) = tracker
        .service_down(home, ServiceDownRequest { task })
        .await
    {
        tracing::debug!(%task, %home, %error, "a home could not be told what is gone");
    }
}

fn withdraw(gossip: Option<&Gossip>, task: TaskId) {
    tracing::info!(%task, "evicted from the cache");
    // Segments of files are not announced. Of a blob others may know from a former run of this node.
    if let Some(gossip) =
        gossip.filter(|gossip| task.content().is_some() || gossip.geometry(&task).is_some())
    {
        gossip.publish(EventBody::Remove { task });
    }
}
