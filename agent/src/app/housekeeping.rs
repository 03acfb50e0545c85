//! Keeps the cache within its limits and announces evictions to the cluster.

use std::sync::Arc;
use std::time::Duration;

use darter_exchange::gossip::Gossip;
use darter_exchange::gossip::tracker::GossipTracker;
use darter_store::Store;
use darter_tracker::{ServiceDownRequest, TaskId, Tracker as _};
use tokio::sync::broadcast::error::RecvError;
use tokio::task::JoinSet;
use tokio::time::{Interval, MissedTickBehavior};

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
    let mut removed = store.subscribe_to_removals();
    let mut reports = JoinSet::new();
    let mut sweep = interval_without_bursts(SWEEP_INTERVAL);
    let mut free_space = interval_without_bursts(FREE_SPACE_INTERVAL);
    let mut summary = interval_without_bursts(SUMMARY_INTERVAL);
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
                        gossip.withdraw_announcement(task).await;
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

/// Returns a timer that does not make up for missed ticks. After the process or its disk has been
/// frozen, tokio's default would run all missed sweeps in a row, each under the cache's disk lock.
fn interval_without_bursts(period: Duration) -> Interval {
    let mut interval = tokio::time::interval(period);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    interval
}

/// Notifies a task's home that this node no longer holds it, so that it stops sending peers here.
async fn report_eviction(tracker: Arc<GossipTracker>, task: TaskId) {
    let Some(home) = tracker.home(&task) else {
        return;
    };
    // Despite its name, this call withdraws the node from only this one task.
    if let Err(error) = tracker
        .service_down(home, ServiceDownRequest { task })
        .await
    {
        tracing::debug!(%task, %home, %error, "cannot report an eviction to its home");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn one_sweep_follows_a_freeze() {
        let mut sweep = interval_without_bursts(SWEEP_INTERVAL);
        tokio::time::advance(100 * SWEEP_INTERVAL).await;
        let thawed_at = tokio::time::Instant::now();
        sweep.tick().await;
        sweep.tick().await;
        assert_eq!(thawed_at.elapsed(), SWEEP_INTERVAL);
    }
}
