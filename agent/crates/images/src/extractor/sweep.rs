//! Deletes the extractor's leases once they are no longer needed, also those of an earlier process.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use darter_common::lock::lock;
use tokio::time::{sleep, timeout};

use super::leases::LeaseView;
use super::space;
use super::state::Extractor;
use crate::containerd::RuntimeClient;

const INTERVAL: Duration = Duration::from_secs(2);

/// How long containerd has to delete the leases, and to collect their snapshots.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(60);

/// Never returns.
pub(super) async fn run(extractor: Arc<Extractor>) {
    let mut logged_reason = None;
    loop {
        sleep(INTERVAL).await;
        let (runtime, folder) = match extractor.connect().await {
            Ok(connected) => connected,
            Err(reason) => {
                if logged_reason.replace(reason.clone()).as_ref() != Some(&reason) {
                    tracing::warn!(reason, "nothing can be extracted");
                }
                continue;
            }
        };
        logged_reason = None;
        while let Ok(Ok(())) = timeout(SWEEP_TIMEOUT, sweep(&extractor, &runtime, &folder)).await {
            sleep(INTERVAL).await;
        }
    }
}

/// Deletes leases in the order of [`LeaseView::next_to_delete`].
pub(super) async fn sweep(
    extractor: &Extractor,
    runtime: &RuntimeClient,
    snapshots_folder: &Path,
) -> io::Result<()> {
    let mut leases = unused_leases(extractor, runtime).await?;
    let pulled_top_snapshots = if leases.image_lease_ids(Duration::ZERO).is_empty() {
        BTreeSet::new()
    } else {
        runtime.top_snapshots_of_pulled_images().await?
    };
    let limits = *lock(&extractor.ahead_limits);
    // Until a job has told the limits, an image lease ends by its own expiry.
    let ttl = limits.map_or(Duration::MAX, |limits| limits.ttl);
    loop {
        let is_full = match limits {
            Some(limits) => !space::has_room(snapshots_folder, &[], limits.min_free)?,
            None => false,
        };
        let Some(id) = leases.next_to_delete(ttl, &pulled_top_snapshots, is_full) else {
            return Ok(());
        };
        runtime.delete_lease(id).await?;
        if is_full {
            space::count_freed_space(snapshots_folder).await?;
        }
        leases = unused_leases(extractor, runtime).await?;
    }
}

/// Lists the leases that have an expiry, without those of running jobs.
pub(super) async fn unused_leases(
    extractor: &Extractor,
    runtime: &RuntimeClient,
) -> io::Result<LeaseView> {
    let mut leases = runtime.expiring_leases().await?;
    let in_use = lock(&extractor.leases_in_use);
    leases.retain(|lease| !in_use.contains(&lease.id));
    Ok(LeaseView::new(leases, SystemTime::now()))
}
