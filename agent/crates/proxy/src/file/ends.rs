//! Compares the first and last bytes of a cached file with the upstream's, for each download.
//!
//! A validator does not show every change: nginx makes its `ETag` from the length and the date,
//! which a reproducible build keeps. If the cluster's copy has other ends, the file gets a task
//! whose name includes the upstream's ends. The download of a file that the cluster lacks needs no
//! comparison, so a link that works only once is left for that download.

use std::ops::Range;

use darter_exchange::pull::BlobRequest;
use darter_swarm::times;
use darter_tracker::TaskId;
use darter_upstream::{FollowedResponse, UpstreamRequest, content_range, has_content_encoding};
use http::StatusCode;
use http_body_util::BodyExt as _;
use tokio::time::timeout;

use super::name;
use crate::adapter::Services;
use crate::open::SWARM_FILE_BYTES_MIN;

/// The length of each end. It reaches past the 10 KiB of zeros with which tar pads an archive.
const END_BYTES: u64 = 16 << 10;

/// How many tasks are tried. The third is needed only if a damaged response has filled the second.
const TASKS_MAX: usize = 3;

/// The first and the last bytes, where they are known.
type Ends = [Option<Vec<u8>>; 2];

#[derive(PartialEq, Eq)]
pub(crate) enum Comparison {
    /// The cluster has neither end.
    NothingCached,
    /// The upstream has sent this client its ends, and nothing in this task contradicts them.
    Current(TaskId),
    /// The upstream must serve the client.
    Failed,
}

/// Finds the task that has the upstream's present bytes, beginning with `task`. `is_download` says
/// that the client reads on to the file's end.
pub(crate) async fn compare(
    services: &Services,
    request: &UpstreamRequest,
    mut task: TaskId,
    length: u64,
    is_download: bool,
) -> Comparison {
    if length < SWARM_FILE_BYTES_MIN {
        return Comparison::NothingCached;
    }
    let mut cached = cached_ends(services, request, task, length).await;
    if cached == Some([None, None]) {
        if is_download {
            return Comparison::NothingCached;
        }
        // A range from the middle stores no end to compare later, so the ends go into the name.
        cached = None;
    }
    let Some(current) = upstream_ends(services, request, length).await else {
        return Comparison::Failed;
    };
    for _ in 0..TASKS_MAX {
        if cached.is_some_and(|cached| agree(&cached, &current)) {
            return Comparison::Current(task);
        }
        task = name::with_ends(task, current.iter().flatten());
        cached = cached_ends(services, request, task, length).await;
    }
    Comparison::Failed
}

fn agree(one: &Ends, other: &Ends) -> bool {
    let mut pairs = one.iter().zip(other);
    pairs.all(|(one, other)| one.is_none() || other.is_none() || one == other)
}

fn ranges(length: u64) -> [Range<u64>; 2] {
    [0..END_BYTES, length - END_BYTES..length]
}

/// Returns `None` if the cluster has an end that cannot be read.
async fn cached_ends(
    services: &Services,
    request: &UpstreamRequest,
    task: TaskId,
    length: u64,
) -> Option<Ends> {
    let [first, last] = ranges(length).map(|range| {
        services.blobs.clone().read_if_cached(BlobRequest {
            range,
            is_file: true,
            ..BlobRequest::whole(task, length, request.clone())
        })
    });
    let (first, last) = tokio::try_join!(first, last).ok()?;
    Some([first, last])
}

/// Returns `None` unless the upstream sends at least the first bytes of the required version.
async fn upstream_ends(
    services: &Services,
    request: &UpstreamRequest,
    length: u64,
) -> Option<Ends> {
    let upstream = &services.upstream;
    let [first, last] = ranges(length);
    let followed = upstream.get_range(request, &first).await.ok()?;
    let ignores_ranges = followed.response.status() == StatusCode::OK;
    let first = read_end(followed, request, &first, length).await?;
    if ignores_ranges {
        return Some([Some(first), None]);
    }
    let followed = upstream.get_ranges_via_cached_redirect(request, std::slice::from_ref(&last));
    let followed = followed.await.ok()?;
    // The first request may have used up the link.
    if matches!(followed.response.status().as_u16(), 403 | 404 | 410) {
        return Some([Some(first), None]);
    }
    let last = read_end(followed, request, &last, length).await?;
    Some([Some(first), Some(last)])
}

async fn read_end(
    followed: FollowedResponse,
    request: &UpstreamRequest,
    range: &Range<u64>,
    length: u64,
) -> Option<Vec<u8>> {
    let headers = followed.response.headers();
    let start = content_range(headers).map_or(0, |(range, _)| range.start);
    if !followed.is_success_for_required_version(request)
        || followed
            .blob_length()
            .is_some_and(|stated| stated != length)
        || start != range.start
        || has_content_encoding(headers)
    {
        return None;
    }
    let mut body = followed.response.into_body();
    let mut bytes = Vec::new();
    while bytes.len() < END_BYTES as usize {
        let frame = timeout(times::STALE, body.frame()).await.ok()??.ok()?;
        bytes.extend_from_slice(frame.data_ref()?);
    }
    bytes.truncate(END_BYTES as usize);
    Some(bytes)
}
