//! Handles the entries of the configuration's `hold` whose content is stored in the cache, and not
//! in a held folder. Such an entry is preheated on this node, and its blobs are then pinned.
//!
//! A *download* is one blob or file of the entry, given as a pair of its task and its length in
//! bytes.

use std::collections::BTreeSet;

use darter_common::lock::lock;
use darter_config::hold::HoldSource;
use darter_images::UnpackState;
use darter_tracker::TaskId;

use super::context::{HoldContext, HoldError};
use crate::preheat::NodeUnpack;
use crate::preheat::client::{PreheatClient, PreheatProgress};
use crate::preheat::error::FetchError;
use crate::preheat::job::{PreheatJob, PreheatLocks};

/// Prepares the preheat's HTTP client for an entry's downloads. `previous_downloads` are those of
/// the entry's previous revision. If one of them is still cached, the client sends its request so
/// that the upstream authorizes it, but does not read the response's body.
pub(super) fn configure_client(
    context: &HoldContext,
    entry_name: &str,
    client: &mut PreheatClient,
    previous_downloads: &[(TaskId, u64)],
) {
    let preheats = &context.preheat_context;
    let is_cached = |(task, length): &&(TaskId, u64)| {
        preheats
            .pulls
            .tasks_if_fully_cached(*task, *length)
            .is_some()
    };
    client.cached_tasks = previous_downloads
        .iter()
        .filter(is_cached)
        .map(|(task, _)| *task)
        .collect();
    client.download_bytes_max = preheats.store.pin_quota_bytes(entry_name);
    // The downloads must end up in the cache, so they wait for a slow disk and do not become
    // stream-only.
    client.waits_for_slow_disk = true;
}

/// Returns the error for an entry of which the cache has stored nothing, because its files are too
/// short for the swarm (under 64 KiB) or their upstream reports no length.
pub(super) fn uncacheable_error() -> HoldError {
    "the files of this entry are too short for the cache, or their server reports no length: set \
     folder: true"
        .to_owned()
        .into()
}

/// Runs the preheat of an image or a file, pins its downloads, and returns them with their lengths.
pub(super) async fn preheat_and_pin(
    context: &HoldContext,
    entry_name: &str,
    job: PreheatJob,
    source: &HoldSource,
    progress: &PreheatProgress,
) -> Result<Vec<(TaskId, u64)>, HoldError> {
    let preheats = &context.preheat_context;
    // Preheats of the same content share locks, so that they send their commands to other nodes one
    // at a time. This preheat is only for this node, so it need not share its locks.
    let unshared_locks = PreheatLocks::default();
    let mut downloads = job.run(preheats, &unshared_locks, progress).await?;
    // `downloads` omits what is too short for the swarm or has no known length, and so may be
    // empty. An image then still has something to pin, because its manifests are added below.
    if downloads.is_empty() && !matches!(source, HoldSource::Image(_)) {
        return Err(uncacheable_error());
    }
    // This list has one item, for this node, if the entry's image is to be unpacked. Otherwise it
    // is empty.
    let unpack_states = lock(&progress.unpack).clone();
    if unpack_states
        .iter()
        .any(|node| node.state != UnpackState::Done)
    {
        // The summary has the form `NODES: REASON`. Only this node unpacks, so the error needs only
        // the reason.
        let summary = NodeUnpack::summary(&unpack_states).join("; ");
        let reason = summary
            .split_once(": ")
            .map_or(&*summary, |(_node, reason)| reason);
        return Err(reason.to_owned().into());
    }
    if let HoldSource::Image(image) = source {
        let image = image.full_name();
        downloads.extend(
            preheats
                .images
                .manifest_tasks_and_lengths(&image, &*preheats.proxy)
                .await,
        );
    }
    pin_and_write_to_disk(context, entry_name, downloads).await
}

/// Pins those of an entry's downloads that are cached, and writes them to the disk. Returns all the
/// downloads, without duplicates.
pub(super) async fn pin_and_write_to_disk(
    context: &HoldContext,
    entry_name: &str,
    downloads: Vec<(TaskId, u64)>,
) -> Result<Vec<(TaskId, u64)>, HoldError> {
    let store = &context.preheat_context.store;
    let downloads = BTreeSet::from_iter(downloads);
    // `configure_client` has limited the downloads to the entry's quota, the bytes that it may pin.
    // But all entries share the space for pins, so the quota may have shrunk since then.
    let bytes = downloads.iter().map(|(_, length)| length).sum();
    let quota_bytes = store.pin_quota_bytes(entry_name);
    if bytes > quota_bytes {
        return Err(FetchError::TooLargeForCache {
            bytes,
            room: quota_bytes,
        }
        .into());
    }
    let downloads = Vec::from_iter(downloads);
    replace_pins_and_check_cached(context, entry_name, &downloads);
    for task in stored_tasks_of(context, &downloads) {
        store.persist(&task).await?;
    }
    Ok(downloads)
}

/// Pins those of `downloads` that are cached, and replaces the entry's earlier pins. Returns
/// whether all of them are cached.
pub(super) fn replace_pins_and_check_cached(
    context: &HoldContext,
    entry_name: &str,
    downloads: &[(TaskId, u64)],
) -> bool {
    let store = &context.preheat_context.store;
    let pulls = &context.preheat_context.pulls;
    store.replace_pins_of(entry_name, stored_tasks_of(context, downloads));
    downloads
        .iter()
        .all(|(task, length)| pulls.tasks_if_fully_cached(*task, *length).is_some())
}

/// Unpins an entry, and evicts its downloads unless they are in use, or something else has pinned
/// them too.
pub(super) async fn unpin_and_evict(
    context: &HoldContext,
    entry_name: &str,
    downloads: &[(TaskId, u64)],
) {
    let store = context.preheat_context.store.clone();
    let tasks = stored_tasks_of(context, downloads);
    store.replace_pins_of(entry_name, BTreeSet::new());
    let evict = context.run_disk_work(move |_| {
        for task in &tasks {
            if !store.is_pinned(task) {
                _ = store.remove_unless_in_use(task);
            }
        }
        Ok(())
    });
    // This fails only when tokio is shutting down.
    let _ = evict.await;
}

/// Returns the tasks under which the cache has `downloads`. A large file may be cached as its
/// parts, which have a task each. A download that is not fully cached is left out.
fn stored_tasks_of(context: &HoldContext, downloads: &[(TaskId, u64)]) -> BTreeSet<TaskId> {
    let cached = |(task, length): &(TaskId, u64)| {
        context
            .preheat_context
            .pulls
            .tasks_if_fully_cached(*task, *length)
    };
    downloads.iter().filter_map(cached).flatten().collect()
}
