//! Fetches a model: the files that its hub lists.

use darter_common::model::{LIST_BYTES_MAX, Model, ModelListing};
use darter_tracker::TaskId;
use http::Uri;

use super::client::{FetchError, PreheatClient, PreheatProgress};

/// The pages of a listing that are saved for an outage. The public hub has 1,000 entries on each.
const PAGES_MAX: usize = 100;

/// Fetches a model, or a file or folder of it, through the proxy, and returns the tasks. Small files have
/// none.
pub(super) async fn fetch(
    client: &PreheatClient,
    hub: &Uri,
    model: &Model,
    progress: &PreheatProgress,
) -> Result<Vec<(TaskId, u64)>, FetchError> {
    let hub = hub.to_string();
    let unknown = || FetchError::Model {
        model: model.to_string(),
    };
    let url = model.list(&hub).ok_or_else(unknown)?;
    let list = client
        .read(&url, "application/json".to_owned(), LIST_BYTES_MAX)
        .await?;
    let list: ModelListing = serde_json::from_slice(&list).map_err(|_| unknown())?;
    // The hub's own clients make these calls. They are saved for an outage as they pass.
    let revision = url.to_string();
    let revision = revision.split('?').next().unwrap_or_default();
    let tree = revision.rsplit_once("/revision/").zip(list.sha.as_ref());
    let tree = tree.map(|((model, _), commit)| format!("{model}/tree/{commit}?recursive=true"));
    // The refs name the newest commit of `main`, which only its own preheat brings into the cluster.
    let refs = revision.strip_suffix("/revision/main");
    let refs = refs.map(|model| format!("{model}/refs"));
    for call in refs.into_iter().chain(tree).chain([revision.to_owned()]) {
        let mut next = call.parse().ok();
        for _ in 0..PAGES_MAX {
            let Some(page) = next else { break };
            next = client.read_page(&page, LIST_BYTES_MAX).await;
        }
    }
    let files = list
        .siblings
        .iter()
        .filter(|file| model.includes(&file.path));
    let files = files.map(|it| Some((model.url(&hub, list.sha.as_deref(), &it.path)?, it.size)));
    let files = files
        .collect::<Option<Vec<_>>>()
        .filter(|it| !it.is_empty());
    client.drain_all(files.ok_or_else(unknown)?, progress).await
}
