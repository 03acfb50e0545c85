//! Holds the entries that have no folder, by pinning their content in the cache.
//!
//! A *download* is one blob or file of the entry, given as its task and its length in bytes.

use std::collections::BTreeSet;

use darter_images::UnpackState;
use darter_proxy::fetch::{Item, Listing, Source};
use darter_tracker::TaskId;

use super::context::HoldContext;
use super::record::HoldRecord;
use super::resume::Resumption;
use crate::cache::CacheSink;
use crate::error::OrderError;
use crate::progress::NodeUnpack;
use crate::reconciler::Attempt;
use crate::sink::{Placed, PlacedFile, Sink};

/// The cache, limited to what an entry may pin.
pub(super) struct PinSink<'a> {
    cache: CacheSink<'a>,
    resumption: Resumption<'a>,
}

impl<'a> PinSink<'a> {
    pub(super) fn new(
        context: &'a HoldContext,
        entry_name: &str,
        attempt: &Attempt<'a>,
        previous: &HoldRecord,
        resumption: Resumption<'a>,
    ) -> Self {
        let reconciler = &context.reconciler;
        let still_cached = previous.pinned_tasks.iter().filter(|(task, length)| {
            reconciler
                .pulls
                .tasks_if_fully_cached(*task, *length)
                .is_some()
        });
        let cache = CacheSink {
            bytes_max: reconciler.store.pin_quota_bytes(entry_name),
            cached_tasks: still_cached.map(|(task, _)| *task).collect(),
            ..reconciler.cache_sink(attempt)
        };
        Self { cache, resumption }
    }

    /// A file without a task, such as an empty one, cannot have been evicted.
    fn is_cached(&self, file: &PlacedFile) -> bool {
        let pulls = self.cache.pulls;
        let has_task = |task| pulls.tasks_if_fully_cached(task, file.length).is_some();
        !file.is_stored_for_folder() && file.task.is_none_or(has_task)
    }
}

impl Sink for PinSink<'_> {
    async fn prepare(&mut self, listing: &Listing) -> Result<(), OrderError> {
        self.cache.prepare(listing).await
    }

    async fn store(&self, listing: &Listing, item: &Item) -> Result<PlacedFile, OrderError> {
        match self.resumption.earlier_file(item) {
            Some(earlier) if self.is_cached(earlier) => Ok(self.resumption.reuse(earlier)),
            _ => {
                self.resumption
                    .record(self.cache.store(listing, item).await?)
                    .await
            }
        }
    }

    async fn complete(
        &self,
        listing: &Listing,
        files: Vec<PlacedFile>,
    ) -> Result<Placed, OrderError> {
        // An image always has something to pin: its manifests.
        let is_image = matches!(self.cache.fetch.source(), Source::Image(..));
        if !is_image && files.iter().all(|file| file.task.is_none()) {
            return Err(
                "the files of this entry are too short for the cache, or their server \
                        reports no length: set folder: true"
                    .to_owned()
                    .into(),
            );
        }
        self.cache.complete(listing, files).await
    }
}

/// Pins what an attempt has placed in the cache, with an image's manifests, and returns all of it.
/// Fails if an image was to be unpacked, and is not.
pub(super) async fn pin_placed(
    context: &HoldContext,
    entry_name: &str,
    attempt: &Attempt<'_>,
    mut downloads: Vec<(TaskId, u64)>,
) -> Result<Vec<(TaskId, u64)>, OrderError> {
    // Only this node unpacks.
    if let Some(NodeUnpack { state, .. }) = attempt.progress.report().unpack.first()
        && *state != UnpackState::Done
    {
        return Err(NodeUnpack::describe(state).into());
    }
    downloads.extend(
        context
            .reconciler
            .manifest_tasks(&attempt.order.source)
            .await,
    );
    pin_and_write_to_disk(context, entry_name, downloads).await
}

/// Pins those of an entry's downloads that are cached, and writes them to the disk. Returns all the
/// downloads, without duplicates.
async fn pin_and_write_to_disk(
    context: &HoldContext,
    entry_name: &str,
    downloads: Vec<(TaskId, u64)>,
) -> Result<Vec<(TaskId, u64)>, OrderError> {
    let store = &context.reconciler.store;
    let downloads = BTreeSet::from_iter(downloads);
    // `PinSink` has limited the downloads to the entry's quota, the bytes that it may pin.
    // But all entries share the space for pins, so the quota may have shrunk since then.
    let bytes = downloads.iter().map(|(_, length)| length).sum();
    let quota_bytes = store.pin_quota_bytes(entry_name);
    if bytes > quota_bytes {
        return Err(OrderError::TooLargeForCache {
            bytes,
            room: quota_bytes,
        });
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
    let store = &context.reconciler.store;
    let pulls = &context.reconciler.pulls;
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
    let store = context.reconciler.store.clone();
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
            .reconciler
            .pulls
            .tasks_if_fully_cached(*task, *length)
    };
    downloads.iter().filter_map(cached).flatten().collect()
}
