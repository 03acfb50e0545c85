//! Reads a range from the upstream without storing it, when the cache cannot deliver it. A client
//! is waiting for these bytes, so they are fetched with `fetch_without_queueing`, which does not
//! queue behind the runs of pulls.

use std::ops::Range;
use std::sync::Arc;

use futures_util::{StreamExt as _, stream};

use super::download_stats::Download;
use super::error::PullError;
use super::pulls::Pulls;
use super::request::{BlobRequest, BlobStream};
use super::run::UPSTREAM_READ_BYTES;
use super::withhold::{verify_digest, withhold_last_chunk};

/// Opens the request's range. The bytes obey the bandwidth limit of `download`, and are added to
/// its byte counts. If the range is a whole blob with a digest, the last chunk is delivered only if
/// the blob matches that digest.
pub(super) async fn open(
    pulls: &Pulls,
    request: &BlobRequest,
    download: Arc<Download>,
) -> Result<BlobStream, PullError> {
    let upstream = &pulls.context.upstream;
    let range = request.range.clone();
    let body = upstream
        .fetch_without_queueing(&request.upstream_request, range, request.length)
        .await?;
    let chunks = stream::try_unfold((body, download), |(mut body, download)| async move {
        download.bandwidth_limit.wait_for_capacity().await;
        let Some(chunk) = body.read(UPSTREAM_READ_BYTES).await? else {
            return Ok(None);
        };
        download.bandwidth_limit.record_bytes(chunk.len() as u64);
        download.stats.add_bytes_from_upstream(chunk.len() as u64);
        Ok(Some((chunk, (body, download))))
    });
    Ok(match request.task.content() {
        Some(digest) if request.is_whole() => {
            verify_digest(chunks.boxed(), digest, || PullError::Poisoned)
        }
        // The upstream may have sent a checksum in its headers. `body` reports a mismatch only
        // after its last chunk. That chunk is held back until then, so that a client never gets a
        // complete response with wrong bytes.
        _ => withhold_last_chunk(chunks.boxed()),
    })
}

/// Opens `range` like a request that bypasses the swarm. Unlike `open`, this applies no bandwidth
/// limit, does not count the bytes in a `Download`, and holds back no chunk.
pub(super) async fn open_without_bandwidth_limit(
    pulls: &Pulls,
    request: &BlobRequest,
    range: Range<u64>,
) -> Result<BlobStream, PullError> {
    let upstream = &pulls.context.upstream;
    let body = upstream
        .fetch_without_queueing(&request.upstream_request, range, request.length)
        .await?;
    let chunks = stream::try_unfold(body, |mut body| async move {
        Ok(body.read(usize::MAX).await?.map(|chunk| (chunk, body)))
    });
    Ok(chunks.boxed())
}
