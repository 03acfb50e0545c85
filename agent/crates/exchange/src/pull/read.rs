//! The entry points of reads. Each range of a request is planned, given to a [`RangeReader`], and
//! then checked as its plan demands.

use std::iter::once;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use darter_common::CONTENT_BYTES_MAX;
use darter_tracker::TaskId;
use darter_upstream::UpstreamRequest;
use futures_util::{FutureExt as _, StreamExt as _, TryFutureExt as _, TryStreamExt as _, stream};

use super::clients::PullClient;
use super::error::PullError;
use super::forms::{PlannedRange, RequestedBlob};
use super::integrity::wrong_bytes::{self, CorruptionEvidence};
use super::migration;
use super::plan::{Check, Form, RangeRead, Resumption};
use super::pull_reader::PullReader;
use super::pulls::Pulls;
use super::range_reader::{Consumer, RangeReader};
use super::remainder;
use super::request::{BlobRequest, BlobStream};
use super::running::{self, Demand, PULLS_MAX};
use super::task_read::{Delivered, TaskRead};
use super::whole_download;
use super::withhold::withhold_end;

/// The most ranges of one request that are planned at a time. Planning a range of a large file may
/// ask the members, for each of its parts, whether they have that part.
const CONCURRENT_PLANS_MAX: usize = 32;

/// Opens the ranges of a request, whose bytes then follow each other in one stream. Most failures
/// appear only as an error in that stream, even if they happen before its first bytes.
///
/// # Errors
/// See [`PullError`]. The client has received nothing yet, so the proxy can forward the request to
/// the upstream instead.
pub async fn open(pulls: Arc<Pulls>, request: BlobRequest) -> Result<BlobStream, PullError> {
    if request.length > CONTENT_BYTES_MAX {
        return Err(PullError::declined("it is too long"));
    }
    let blob = RequestedBlob::new(pulls, request);
    if let Some(earlier) = unverified_start(&blob) {
        return open_after_unverified_start(blob, earlier).boxed().await;
    }
    migration::adopt_excerpt(&blob).await;
    let mut ranges = match plan_ranges(&blob).await {
        Ok(ranges) => ranges,
        Err(error) => {
            if !blob.request.is_file {
                whole_download::start_in_background(&blob);
            }
            return Err(error);
        }
    };
    if ranges.len() > 1 {
        return open_several(&blob, ranges).boxed().await;
    }
    let range = ranges.remove(0);
    // Without its parts, the rest of a blob that the disk was too slow for would be stored whole.
    // A client that verifies nothing would also wait for the whole blob's check.
    if range.known.is_rest_of_truncated_blob
        && (range.read.intent.may_resume || range.form != Form::Parts)
    {
        return Err(PullError::declined("the cache's disk was too slow"));
    }
    open_checked(range).boxed().await
}

/// Returns what the client may have got of a stream-only blob, if it resumes that download. The
/// cache has dropped those bytes, so the digest of a new copy would say nothing about them.
fn unverified_start(blob: &RequestedBlob) -> Option<Delivered> {
    let RequestedBlob { pulls, request } = blob;
    let read = RangeRead::new(request, request.range.clone());
    let resumption = read.resumption(blob.built_in_limits())?;
    let earlier = pulls.reads.unverified_start(request.task)?;
    (read.has_digest && resumption != Resumption::ShortFinal).then_some(earlier)
}

async fn open_after_unverified_start(
    blob: RequestedBlob,
    earlier: Delivered,
) -> Result<BlobStream, PullError> {
    let bytes = remainder::resumed_at_upstream(&blob.pulls, &blob.request, earlier).await?;
    // The client keeps the bytes of an aborted response, and may resume again on any node.
    let report = move |error| {
        let RequestedBlob { pulls, request } = blob.clone();
        async move {
            if matches!(error, PullError::UnsafeResume | PullError::Poisoned) {
                let evidence = CorruptionEvidence::wrong_bytes_sent_up_to(request.length);
                wrong_bytes::report_wrong_bytes(&pulls, request.task, evidence).await;
                pulls.reads.forget_unverified_start(request.task);
            }
            Err(error)
        }
    };
    Ok(bytes.or_else(report).boxed())
}

/// Plans all ranges of a request. Fails if the upstream must serve any of them.
async fn plan_ranges(blob: &RequestedBlob) -> Result<Vec<PlannedRange>, PullError> {
    let RequestedBlob { pulls, request } = blob;
    let first = request.range.clone();
    if request.further_ranges.is_empty() {
        let scanned_bytes = if request.is_whole() {
            0
        } else {
            pulls
                .reads
                .record_range_and_measure_scan(request.task, &first)
        };
        let planned = PlannedRange::new(blob.clone(), first, scanned_bytes).await?;
        return Ok(vec![planned]);
    }
    // The response has begun by the time that any range but the first is read. Those reads are
    // therefore *committed*: the client can no longer be sent an error status.
    let mut committed = blob.clone();
    Arc::make_mut(&mut committed.request).is_response_committed = true;
    let blobs = once(blob.clone()).chain(std::iter::repeat(committed));
    let plans: Vec<_> = blobs
        .zip(once(first).chain(request.further_ranges.clone()))
        .map(|(blob, range)| PlannedRange::new(blob, range, 0))
        .collect();
    let plans = stream::iter(plans).buffered(CONCURRENT_PLANS_MAX);
    plans.try_collect().boxed().await
}

impl Pulls {
    /// Opens a range of a blob of `length` bytes, without contacting an upstream.
    ///
    /// # Errors
    /// See [`PullError`].
    pub async fn open_from_peers(
        self: &Arc<Self>,
        task: TaskId,
        length: u64,
        range: Range<u64>,
    ) -> Result<BlobStream, PullError> {
        let read = TaskRead::FromPeers(task, length, range);
        // With `ExactTaskReader`, a read that fails does not continue in another form.
        RangeReader::open(self.clone(), read, Consumer::ExactTaskReader).await
    }

    /// Opens an upstream's file of unknown length. `task` identifies the file's version that
    /// `request` refers to.
    pub fn open_unknown_length(
        self: &Arc<Self>,
        task: TaskId,
        request: UpstreamRequest,
    ) -> BlobStream {
        let read = TaskRead::UnknownLength(task, Box::new(request));
        RangeReader::open(self.clone(), read, Consumer::ExactTaskReader)
            .try_flatten_stream()
            .boxed()
    }
}

/// Opens several ranges. Where possible, the fetching of all of them begins at once.
async fn open_several(
    blob: &RequestedBlob,
    mut ranges: Vec<PlannedRange>,
) -> Result<BlobStream, PullError> {
    let fetch = fetch_ahead(blob, &ranges).await;
    let first = open_checked(ranges.remove(0)).await?;
    let further = stream::iter(ranges).flat_map(move |range| {
        let _kept_until_the_end = &fetch;
        open_checked(range).try_flatten_stream()
    });
    Ok(first.chain(further).boxed())
}

/// Makes a pull fetch the `ranges` of an unsplit blob, until the result is dropped. A failure is
/// ignored here, because it shows when the range is opened.
async fn fetch_ahead(blob: &RequestedBlob, ranges: &[PlannedRange]) -> Option<impl Send + use<>> {
    let RequestedBlob { pulls, request } = blob;
    // If the client has sent `no-cache`, the cached pieces of a range are fetched again when the
    // range is opened, to compare them with the upstream. Pieces that were fetched ahead would
    // count as cached, and so be fetched twice.
    if request.intent.has_sent_no_cache {
        return None;
    }
    let missing: Vec<_> = ranges
        .iter()
        .filter(|range| range.form == Form::Whole)
        .map(|range| range.read.range.clone())
        .filter(|range| !blob.is_cached(Form::Whole, range))
        .collect();
    let first_request = blob.request_for(missing.first()?.clone());
    let demand = Demand {
        task: first_request.task,
        length: first_request.length,
        ranges: &missing,
        client: Some(PullClient::new(request.upstream_request.clone())),
        // Only a part or a segment counts its bytes towards the download of a larger file.
        enclosing_file_download: None,
        pulls_max: PULLS_MAX,
    };
    let handle = running::join_or_start(pulls, demand).await.ok()?;
    // This reader reads nothing, but while it exists, the pull fetches the `missing` ranges.
    let mut idle_reader =
        PullReader::of_running_pull(handle.clone(), first_request.range, &missing);
    idle_reader.request_pieces();
    Some((idle_reader, handle.blob.keep_files_open().await))
}

/// Opens a range, and withholds its end until the check of its plan has passed.
async fn open_checked(mut range: PlannedRange) -> Result<BlobStream, PullError> {
    let check = range.check;
    if check == Check::None {
        return RangeReader::open_range(range).await;
    }
    let length = range.read.range.end - range.read.range.start;
    let withheld_bytes = range.blob.built_in_limits().withheld_bytes;
    if length <= withheld_bytes {
        // The client gets no byte before the check, so any read of this range can still fail with
        // an error status.
        Arc::make_mut(&mut range.blob.request).is_withheld_entirely = true;
    }
    let blob = range.blob.clone();
    let bytes = RangeReader::open_range(range).await?;
    // The check adds no bytes, but its error ends the stream before the end is released.
    let check = stream::once(run_check(blob, check)).map_ok(|()| Bytes::new());
    let bytes = bytes.chain(check).boxed();
    Ok(withhold_end(bytes, Some(length), withheld_bytes))
}

async fn run_check(blob: RequestedBlob, check: Check) -> Result<(), PullError> {
    if check == Check::WholeDownload {
        whole_download::verify(&blob).await?;
    }
    let RequestedBlob { pulls, request } = &blob;
    let BlobRequest {
        task,
        length,
        intent,
        ..
    } = **request;
    wrong_bytes::check_resumption(pulls, task, length, intent, &request.range).await
}
