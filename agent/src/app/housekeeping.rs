//! Keeps the cache within its limits and announces evictions to the cluster.

use std::sync::Arc;
use std::time::Duration;

use darter_exchange::gossip::Gossip;
use darter_exchange::gossip::tracker::GossipTracker;
use darter_store::Store;
use darter_tracker::{ServiceDownRequest, TaskId, Tracker as _};
use tokio::sync::broadcast::error::RecvError;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

/// The interval between sweeps for idle or excess blobs.
const SWEEP_INTERVAL: Duration = Duration::from_secs(15);

/// The interval between checks of the free space. It is well below the ten seconds at which the
/// kubelet checks for disk pressure.
const FREE_SPACE_INTERVAL: Duration = Duration::from_secs(1);

/// The shortest interval between log lines about evictions. The debug log names each blob.
const SUMMARY_INTERVAL: Duration = Duration::from_secs(300);

/// The most evictions that are reported to homes at once. Further ones wait for a report to finish.
const REPORTS_MAX: usize = 32;

/// Sweeps the cache periodically and announces evictions.
pub(super) async fn run(
    store: Arc<Store>,
    gossip: Option<Arc<Gossip>>,
    tracker: Arc<GossipTracker>,
) {
    let mut removed = store.removed();
    let mut reports = JoinSet::new();
    let mut sweep = tokio::time::interval(SWEEP_INTERVAL);
    let mut free_space = tokio::time::interval(FREE_SPACE_INTERVAL);
    free_space.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut summary = tokio::time::interval(SUMMARY_INTERVAL);
    let mut evicted = 0;
    loop {
        tokio::select! {
            _ = summary.tick(), if evicted > 0 => {
                tracing::info!(blobs = std::mem::take(&mut evicted), "evicted from the cache");
                summary.reset();
            }
            _ = sweep.tick() => store.sweep().await,
            _ = free_space.tick() => store.sweep_if_disk_fills().await,
            task = removed.recv() => match task {
                Ok(task) => {
                    evicted += 1;
                    if let Some(gossip) = &gossip {
                        gossip.withdraw(task).await;
                    }
                    if reports.len() >= REPORTS_MAX {
                        reports.join_next().await;
                    }
                    reports.spawn(report_eviction(tracker.clone(), task));
                }
                // These evictions go unreported. If a home sends a peer here for such a blob, that
                // peer reports the error to the home.
                Err(RecvError::Lagged(missed)) => evicted += missed,
                Err(RecvError::Closed) => return,
            },
            Some(_) = reports.join_next(), if !reports.is_empty() => {}
        }
    }
}

/// Notifies a task's home that this node no longer holds it, so that it stops sending peers here.
async fn report_eviction(tracker: Arc<GossipTracker>, task: TaskId) {
    let Some(home) = tracker.home(&task) else {
        return;
    };
    if let Err(error) = tracker
        .service_down(home, ServiceDownRequest { task })
        .await
    {
        tracing::debug!(%task, %home, %error, "cannot report an eviction to its home");
    }
}
