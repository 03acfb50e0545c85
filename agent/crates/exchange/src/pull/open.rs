//! Opens one task in this agent's cache, and joins its pull if bytes are missing.

use std::ops::Range;
use std::sync::Arc;

use darter_common::sizes::LIMIT_REACHED_LOG_TARGET;
use darter_store::TruncatedReadPosition;
use darter_tracker::TaskId;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::clients::PullClient;
use super::download_stats::Download;
use super::error::PullError;
use super::plan::RangeRead;
use super::prefetch;
use super::pull_reader::PullReader;
use super::pulls::Pulls;
use super::request::{BlobRequest, BlobStream};
use super::running::{self, Demand, PULLS_MAX};

/// How many times a client tries to join a pull. An attempt fails if the pull ends at that moment.
const JOIN_ATTEMPTS: usize = 3;

/// Tells whether a stream has ended early because the cache has *truncated* its blob: the disk is
/// too slow, so the cache stores no further pieces (see `pull::task::slow_disk`). Also has what is
/// needed to read the rest in *parts*, which are large slices of the blob with a task each.
pub(super) struct TruncationWatch {
    /// If the stream ends early, receives its last position and the state of the blob's hash there.
    pub(super) early_end: oneshot::Receiver<TruncatedReadPosition>,
    /// The byte counts of the blob's download. The download of the parts continues from them.
    pub(super) download: Arc<Download>,
    /// When the stream was opened, for the duration in the log's summary of the download.
    pub(super) opened_at: Instant,
}

impl TruncationWatch {
    pub(super) fn has_ended_early(&self) -> bool {
        !self.early_end.is_empty()
    }
}

/// Opens a range of a blob or a part. For a part or a segment, `enclosing_file_download` counts the
/// bytes of all parts of its file or layer. A [`TruncationWatch`] is returned if the range is read
/// from a pull.
pub(super) async fn find_or_pull(
    pulls: &Arc<Pulls>,
    request: BlobRequest,
    enclosing_file_download: Option<Arc<Download>>,
) -> Result<(BlobStream, Option<TruncationWatch>), PullError> {
    let BlobRequest { task, length, .. } = request;
    let range = request.range.clone();
    if length == 0 || range.is_empty() {
        return Err(PullError::declined(
            "the blob or the requested range is empty",
        ));
    }
    // If `ADVERTISERS_MAX` peers have all of a layer, the cache may drop the layer instead of
    // writing it to disk. It does so only if no client other than a runtime has read the layer.
    pulls
        .reads
        .record_whether_client_is_runtime(task, request.client.as_ref());
    // The prefetcher counts the request as open for as long as this guard lives, and `into_stream`
    // keeps the guard until the stream ends. A read that the prefetcher ignores has no guard.
    let prefetch_guard = prefetch::record_request(pulls, &request);
    // For a tail of the blob (`bytes=N-`) that is longer than `short_range_bytes_max`, the whole
    // blob is pulled, because only the whole blob can be checked against its digest.
    let needed_range = if RangeRead::new(&request, range.clone())
        .is_long_open_ended_with_digest(pulls.built_in_limits())
    {
        // The log target is for tests, which check that a size threshold was reached.
        tracing::debug!(target: LIMIT_REACHED_LOG_TARGET, %task, "reading a long tail");
        0..length
    } else {
        range.clone()
    };
    let needed_ranges = [needed_range];
    for _ in 0..JOIN_ATTEMPTS {
        if let Some(blob) = pulls.find_complete(&task) {
            PullError::check_length(&blob, length)?;
            return Ok((
                PullReader::stored(&blob, range).into_stream(prefetch_guard),
                None,
            ));
        }
        let demand = Demand {
            task,
            length,
            ranges: &needed_ranges,
            client: Some(PullClient::new(request.upstream_request.clone())),
            enclosing_file_download: enclosing_file_download.clone(),
            pulls_max: PULLS_MAX,
        };
        let handle = match running::join_or_start(pulls, demand).await {
            // The pull has lost its last client, and has ended before this one could join.
            Err(PullError::Abandoned) => continue,
            joined => joined?,
        };
        let download = handle.download.clone();
        let mut reader = PullReader::of_running_pull(handle, range, &needed_ranges);
        // The proxy has a deadline for sending the response's headers. By default, a reader's first
        // read *fails early*, just before that deadline, if no peer offers its piece and the
        // upstream keeps failing. The client can then still get the upstream's error status.
        if request.is_response_committed {
            // The client can no longer be sent an error status.
            reader.disable_early_failure();
        } else if request.is_withheld_entirely {
            // The client gets no byte until the whole range has been read, so it can still get an
            // error status if a later read fails.
            reader.extend_early_failure_to_all_reads();
        }
        // A runtime repeats a request after a 429, but curl and wget do not. So the reader of a
        // file (as opposed to a layer) waits out a rate limit that ends before the response's
        // headers are due, instead of failing. The reader of a part or a segment waits too, even if
        // that belongs to a layer.
        let is_part_or_segment = enclosing_file_download.is_some();
        if request.is_file || is_part_or_segment {
            reader.wait_out_short_rate_limits();
        }
        let truncation_watch = TruncationWatch {
            early_end: reader.allow_early_end_if_truncated(),
            download,
            opened_at: Instant::now(),
        };
        return Ok((reader.into_stream(prefetch_guard), Some(truncation_watch)));
    }
    Err(PullError::unavailable(
        "the pull ended repeatedly before the client could join",
    ))
}

/// Opens a range of a blob without contacting an upstream.
pub(super) async fn find_or_pull_from_peers(
    pulls: &Arc<Pulls>,
    task: TaskId,
    length: u64,
    range: Range<u64>,
) -> Result<BlobStream, PullError> {
    if let Some(blob) = pulls.find_complete(&task)
        && blob.geometry().length() == length
    {
        return Ok(PullReader::stored(&blob, range).into_stream(None));
    }
    let needed_ranges = [range.clone()];
    let demand = Demand {
        task,
        length,
        ranges: &needed_ranges,
        client: None,
        // The task is not a part or a segment of a larger file.
        enclosing_file_download: None,
        pulls_max: PULLS_MAX,
    };
    let handle = running::join_or_start(pulls, demand).await?;
    Ok(PullReader::of_running_pull(handle, range, &needed_ranges).into_stream(None))
}
