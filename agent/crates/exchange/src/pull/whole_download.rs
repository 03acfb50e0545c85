//! Downloads all of a blob because a client reads a range of it, since only a whole blob can be
//! checked against its digest.

use std::slice::from_ref;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, TryStreamExt as _};

use super::clients::PullClient;
use super::error::PullError;
use super::forms::{PlannedRange, RequestedBlob};
use super::prefetch::{BackgroundPullGuard, PULLS_MAX_FOR_BACKGROUND};
use super::range_reader::RangeReader;
use super::request::{BlobRequest, ReadIntent};
use super::running::{self, Demand};

/// Starts to pull a layer whose range is forwarded, so that the cluster can serve later ranges.
pub(super) fn start_in_background(blob: &RequestedBlob) {
    let RequestedBlob { pulls, request } = blob.clone();
    let BlobRequest { task, length, .. } = *request;
    if !blob.is_worth_downloading() || pulls.running.is_pulling_whole_blob(&task) {
        return;
    }
    // The client's runtime does not store the layer, so the cache must.
    pulls.reads.record_whether_client_is_runtime(task, None);
    blob.pulls.running.spawn(async move {
        let whole = 0..length;
        let demand = Demand {
            task,
            length,
            ranges: from_ref(&whole),
            client: Some(PullClient::new(request.upstream_request.clone())),
            enclosing_file_download: None,
            pulls_max: PULLS_MAX_FOR_BACKGROUND,
        };
        if let Ok(handle) = running::join_or_start(&pulls, demand).await {
            pulls.context.store.forbid_stream_only(&task);
            let _keeps_running = BackgroundPullGuard::new(handle.clone());
            handle.wait_for_end().await;
            pulls.reads.record_end_of_whole_download(task);
        }
    });
}

/// Reads the whole blob, and fails unless it matches its digest. Concurrent callers share one read.
pub(super) async fn verify(blob: &RequestedBlob) -> Result<(), PullError> {
    let RequestedBlob { pulls, request } = blob;
    if pulls.find_complete(&request.task).is_some() {
        return Ok(());
    }
    let start = || read_all(blob.clone());
    pulls.reads.shared_whole_download(request.task, start).await
}

fn read_all(blob: RequestedBlob) -> BoxFuture<'static, Result<(), PullError>> {
    let BlobRequest { task, length, .. } = *blob.request;
    let mut whole = blob.request_for(0..length);
    // The client's headers, such as `no-cache`, do not apply to the agent's own read.
    whole.intent = ReadIntent::default();
    // The read waits for a failing upstream. If it gave up early, the client's request would be
    // forwarded, and the client could complete its file unchecked.
    whole.is_response_committed = true;
    let whole = RequestedBlob::new(blob.pulls.clone(), whole);
    let read = async move {
        let planned = PlannedRange::new(whole, 0..length, 0).await?;
        let mut bytes = RangeReader::open_range(planned).await?;
        while bytes.try_next().await?.is_some() {}
        Ok(())
    };
    let record_end = move |_: &_| blob.pulls.reads.record_end_of_whole_download(task);
    read.inspect(record_end).boxed()
}
