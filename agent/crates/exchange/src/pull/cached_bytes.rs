//! Reads a few bytes of the cluster's copy of a file, so that the proxy can compare them with the
//! upstream's.

use std::sync::Arc;

use darter_swarm::times;
use futures_util::TryStreamExt as _;
use tokio::time::timeout;

use super::error::PullError;
use super::forms::RequestedBlob;
use super::open::find_or_pull_from_peers;
use super::parts::TaskRange;
use super::piece_ranges::has_range;
use super::plan::{self, RangeRead};
use super::pull_reader::PullReader;
use super::pulls::Pulls;
use super::request::BlobRequest;

impl Pulls {
    /// Returns the request's range, or `None` if the cluster lacks it. Contacts no upstream.
    ///
    /// # Errors
    /// If a member has the range, but does not deliver it.
    pub async fn read_if_cached(
        self: Arc<Self>,
        request: BlobRequest,
    ) -> Result<Option<Vec<u8>>, PullError> {
        let read = RangeRead::new(&request, request.range.clone());
        let blob = RequestedBlob::new(self.clone(), request);
        let form = plan::form(&read, &blob.local_knowledge(&read), self.built_in_limits());
        if !blob.cluster_has(form, &read.range).await {
            return Ok(None);
        }
        let mut bytes = Vec::new();
        for slice in blob.task_ranges(form, &read.range) {
            // Reading a transient copy would free pieces that its one reader still needs.
            if self.context.store.is_stream_only(&slice.task) {
                return Ok(None);
            }
            let read = timeout(times::STALE, self.read_slice(slice)).await;
            bytes.extend(read.map_err(PullError::unavailable)??);
        }
        Ok(Some(bytes))
    }

    async fn read_slice(self: &Arc<Self>, slice: TaskRange) -> Result<Vec<u8>, PullError> {
        let TaskRange {
            task,
            task_length,
            range,
        } = slice;
        let stored = self.context.store.find(&task);
        let stored = stored
            .filter(|blob| has_range(blob.geometry(), &blob.stored_pieces(), task_length, &range));
        let chunks = match stored {
            Some(blob) => PullReader::stored(&blob, range).into_stream(None),
            None => find_or_pull_from_peers(self, task, task_length, range).await?,
        };
        chunks.map_ok(Vec::from).try_concat().await
    }
}
