//! The background downloads of a seed. A *seed* is an agent that ranks before ordinary nodes when a
//! blob's home is chosen. It stores each blob with a digest that it is home of, so that it can
//! serve other members. It downloads the blob from its peers as soon as one of them has all of it.
//!
//! A seed's background download never uses the registry, because it has no client's credentials.

use std::collections::BTreeMap;
use std::sync::Arc;

use darter_exchange::pull::Pulls;
use darter_store::Store;
use darter_tracker::{Geometry, TaskId};
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::RecvError;
use tokio::task::JoinSet;

/// The most concurrent pulls. More would take upload capacity from members with waiting clients.
const PULLS_MAX: usize = 4;

/// The most queued blobs. Further ones are skipped, unless a member pulls them again later.
const WAITING_MAX: usize = 1024;

/// Fetches the blobs whose home this node is, as they arrive on `completed`. A blob arrives there
/// when a member has told this home that it has all of the blob.
pub(super) async fn run(
    mut completed: broadcast::Receiver<(TaskId, Geometry)>,
    pulls: Arc<Pulls>,
    store: Arc<Store>,
) {
    // A seed exists to store blobs, so it waits for a slow disk instead of dropping them.
    store.require_every_blob_cached();
    let mut waiting = BTreeMap::new();
    let mut jobs = JoinSet::new();
    loop {
        while jobs.len() < PULLS_MAX
            && let Some((task, length)) = waiting.pop_first()
        {
            let pulls = pulls.clone();
            jobs.spawn(async move { (task, pulls.fetch_from_peers(task, length).await) });
        }
        tokio::select! {
            next = completed.recv() => match next {
                // `content` is the digest, which a file that is named by its version lacks.
                Ok((task, geometry)) if task.content().is_some() && waiting.len() < WAITING_MAX => {
                    waiting.insert(task, geometry.length());
                }
                Ok(_) | Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => return,
            },
            Some(Ok((task, kept))) = jobs.join_next() => {
                tracing::debug!(%task, ?kept, "a blob is kept for others")
            }
        }
    }
}
