//! Stores the items of an order in the cache.

use std::collections::BTreeSet;
use std::sync::Arc;

use darter_common::hash::sha256;
use darter_common::url::redact;
use darter_exchange::pull::Pulls;
use darter_metrics::MissReason;
use darter_proxy::fetch::{Destination, Fetch, Item, Listing, Source};
use darter_proxy::{HubDocuments, ServedFrom};
use darter_store::Store;
use darter_tracker::TaskId;

use crate::error::OrderError;
use crate::progress::Progress;
use crate::sink::{Placed, PlacedFile, Sink};

pub(crate) struct CacheSink<'a> {
    pub(crate) pulls: &'a Arc<Pulls>,
    pub(crate) store: &'a Store,
    pub(crate) fetch: &'a Fetch,
    pub(crate) progress: &'a Progress,
    /// The room for all items together. Content of a known size beyond it is refused unread.
    pub(crate) bytes_max: u64,
    /// The tasks that are known to be cached. Their request is still sent, so that the upstream
    /// authorizes it, but the body is not read.
    pub(crate) cached_tasks: BTreeSet<TaskId>,
}

impl Sink for CacheSink<'_> {
    async fn prepare(&mut self, _: &Listing) -> Result<(), OrderError> {
        self.check_room(self.progress.report().total_bytes)
    }

    async fn store(&self, listing: &Listing, item: &Item) -> Result<PlacedFile, OrderError> {
        let is_model = matches!(self.fetch.source(), Source::Model(..));
        let cached = if is_model && item.size.is_some_and(HubDocuments::is_too_short_for_swarm) {
            self.store_small_file(listing, item).await?
        } else {
            let cached = self.pull(item).await?;
            if is_model || matches!(self.fetch.source(), Source::Bucket(_)) && cached.is_some() {
                // Without a task, the length counts as 0, and so differs from a listed size.
                let length = cached.map_or(0, |(_, length)| length);
                item.verify(Some(length), cached.and_then(|(task, _)| task.content()))?;
            }
            cached
        };
        let (task, length) = cached.unzip();
        Ok(PlacedFile {
            path: item.path.clone(),
            length: length.or(item.size).unwrap_or(0),
            task,
            has_version: true,
            tag: item.tag.clone(),
            ..PlacedFile::default()
        })
    }

    async fn complete(
        &self,
        listing: &Listing,
        files: Vec<PlacedFile>,
    ) -> Result<Placed, OrderError> {
        let file_tasks = files
            .iter()
            .filter_map(|file| Some((file.task?, file.length)));
        let mut cached = Vec::from_iter(file_tasks);
        for (task, bytes) in &listing.documents {
            self.pulls.store_and_register(*task, bytes.clone()).await?;
            cached.push((*task, bytes.len() as u64));
        }
        self.check_still_cached(&cached).await?;
        Ok(Placed {
            files,
            cached,
            ..Placed::default()
        })
    }
}

impl CacheSink<'_> {
    fn check_room(&self, bytes: u64) -> Result<(), OrderError> {
        if bytes > self.bytes_max {
            let room = self.bytes_max;
            return Err(OrderError::TooLargeForCache { bytes, room });
        }
        Ok(())
    }

    /// Pulls an item through the swarm, and returns its task and length. Returns `None` if it is
    /// empty, too short for the swarm, or of unknown length.
    async fn pull(&self, item: &Item) -> Result<Option<(TaskId, u64)>, OrderError> {
        let mut body = self.fetch.open(item, Destination::Cache).await?;
        let bypassed = |reason| OrderError::Bypassed {
            path: redact(&item.url),
            reason,
        };
        let task = match &body.served_from {
            ServedFrom::Swarm(task) => *task,
            ServedFrom::Missed(MissReason::Small, _) => None,
            _ if body.length.or(item.size) == Some(0) => None,
            ServedFrom::Missed(reason, detail) => {
                return Err(bypassed(reason.message_with_detail(detail)));
            }
            ServedFrom::NotSwarmContent => return Err(bypassed(MissReason::Unusual.to_string())),
        };
        if let (None, Some(length)) = (item.size, body.length) {
            self.check_room(self.progress.add_total(length))?;
        }
        let cached = task.zip(body.length);
        match cached {
            Some((task, length)) if self.cached_tasks.contains(&task) => {
                self.progress.add_present(length);
            }
            _ => {
                while let Some(chunk) = body.next_chunk().await? {
                    self.progress.add_received(chunk.len() as u64);
                }
            }
        }
        Ok(cached)
    }

    /// Stores a model's file that is too short for the swarm as a document, if the cluster saves
    /// the model's documents.
    async fn store_small_file(
        &self,
        listing: &Listing,
        item: &Item,
    ) -> Result<Option<(TaskId, u64)>, OrderError> {
        let mut body = self.fetch.open(item, Destination::Cache).await?;
        let mut bytes = Vec::new();
        // The first condition bounds the memory if the hub sends more bytes than it has listed.
        while HubDocuments::is_too_short_for_swarm(bytes.len() as u64)
            && let Some(chunk) = body.next_chunk().await?
        {
            self.progress.add_received(chunk.len() as u64);
            bytes.extend_from_slice(&chunk);
        }
        let length = bytes.len() as u64;
        item.verify(Some(length), Some(sha256(&bytes)))?;
        let small_files = listing.small_files.as_ref();
        let Some(task) = small_files.and_then(|names| names.task_of_small_file(item, &bytes))
        else {
            return Ok(None);
        };
        self.pulls.store_and_register(task, bytes.into()).await?;
        Ok(Some((task, length)))
    }

    /// Fails if the cache has evicted an order's early items to make room for its later ones.
    async fn check_still_cached(&self, tasks: &[(TaskId, u64)]) -> Result<(), OrderError> {
        let mut cached = 0;
        let mut all = 0;
        for &(task, length) in BTreeSet::from_iter(tasks) {
            all += length;
            if self.pulls.is_cached_after_pulls_end(task, length).await {
                cached += length;
            }
        }
        // Content beyond the cache's size limit counts as evicted, even while it is still there.
        let cached = cached.min(self.store.max_bytes());
        if cached < all {
            return Err(OrderError::Evicted { cached, all });
        }
        Ok(())
    }
}
