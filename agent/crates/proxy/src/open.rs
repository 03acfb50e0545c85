//! Opens content that an adapter has described: from the swarm if possible, or else from its
//! upstream.
//!
//! If the swarm fails before the response's headers are sent, the upstream serves the request. The
//! client gets an error instead in these cases:
//!
//! - The bytes have failed their digest check.
//! - The client resumes a download that may have wrong bytes.
//!
//! After the headers are sent, a failure from which the read cannot recover closes the connection,
//! so a truncated response never looks like a success.

mod multipart;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use darter_common::http::BoxError;
use darter_common::readable::error_chain;
use darter_exchange::pull::{BlobRequest, CorruptionEvidence, PullError, UpstreamTakeover};
use darter_metrics::{FallbackReason, MissReason};
use darter_swarm::retry::HEADERS_DELAY_MAX;
use darter_tracker::{Digest, TaskId};
use darter_upstream::{Credentials, UpstreamError, content_range, has_content_encoding};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::header::{ACCEPT_RANGES, ETAG, IF_RANGE, LAST_MODIFIED, RANGE, USER_AGENT};
use http::{HeaderMap, Method, Response, StatusCode};
use tokio::time::timeout;

use crate::adapter::{Content, ContentKind, Grant, Services, VersionGuard};
use crate::authorize::headers::{CONTENT_DIGEST_HEADER, is_html_or_xml};
use crate::body::{self, AbortError, ResponseBody};
use crate::outcome::{Failure, Outcome, Refusal, Reply, ServedFrom};
use crate::range::{self, RangeRequest, ranged_response};

/// Shorter files come from their upstream. The swarm would save nothing, because checking access at
/// the upstream costs about as much as the download.
pub(crate) const SWARM_FILE_BYTES_MIN: u64 = 64 * 1024;

/// The reason that the swarm does not serve content.
enum NotServed {
    /// The upstream can serve it instead. The text has details for `darter why`.
    Miss(MissReason, String),
    /// The client gets an error.
    Refused(Refusal),
}

impl From<MissReason> for NotServed {
    fn from(reason: MissReason) -> Self {
        Self::Miss(reason, String::new())
    }
}

impl From<Refusal> for NotServed {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<PullError> for NotServed {
    fn from(error: PullError) -> Self {
        match error {
            // Falling back to the upstream would send the client the wrong bytes unchecked.
            PullError::Poisoned => Refusal::DigestMismatch(error.into()).into(),
            // The client may already have wrong bytes, and must start again from the first byte.
            PullError::UnsafeResume => Refusal::UnsafeResume.into(),
            PullError::RangeNotShared => Self::Miss(MissReason::Small, error.to_string()),
            error => Self::Miss(MissReason::Uncached, error_chain(&error)),
        }
    }
}

/// Opens content for the client whose request is `content.upstream_request`.
pub(crate) async fn open(services: &Services, content: &Content) -> Outcome {
    open_with_upstream_takeover(services, content, None).await
}

/// Like [`open`]. With a `takeover`, the upstream finishes a response that the swarm has begun and
/// cannot finish, because the swarm fails or because the request's signature is about to expire.
pub(crate) async fn open_with_upstream_takeover(
    services: &Services,
    content: &Content,
    takeover: Option<UpstreamTakeover>,
) -> Outcome {
    if let Some(task) = &content.task {
        // The tracing span of the pull has the same field, so one search finds the log lines of
        // both the request and the pull.
        let short_id = darter_common::readable::short_task_id(task);
        tracing::Span::current().record("task", tracing::field::display(short_id));
    }
    if let Some(guard) = &content.version_guard
        && !content.upstream_request.headers.contains_key(RANGE)
    {
        let aborted = &services.authorizer.file_checks.aborted_downloads;
        aborted.lock().pop(&download_key(content, guard));
    }
    let (reason, detail) = match from_swarm(services, content, takeover).await {
        Ok(reply) => return Ok(reply),
        Err(NotServed::Refused(refusal)) => return Err(refusal.into()),
        Err(NotServed::Miss(reason, detail)) => (reason, detail),
    };
    // `Uncached` means that the swarm was asked for the bytes, and has failed to deliver them. The
    // metric of fallbacks has the label `NoCache` for that.
    if let (MissReason::Uncached, Some(task)) = (reason, content.task) {
        let what = match content.kind {
            ContentKind::Blob { .. } => "registry for a blob",
            _ => "source for a file",
        };
        tracing::warn!(%task, error = detail, "falling back to the {what}");
        services.metrics.record_fallback(FallbackReason::NoCache);
    }
    let response = from_upstream(services, content).await?;
    Ok(Reply::new(response, ServedFrom::Missed(reason, detail)))
}

async fn from_swarm(
    services: &Services,
    content: &Content,
    takeover: Option<UpstreamTakeover>,
) -> Result<Reply, NotServed> {
    // In place of a grant, `content` may have the reason that the upstream must serve it.
    let Grant { length, headers } = content.grant.as_ref().map_err(|reason| *reason)?;
    let request_headers = &content.upstream_request.headers;
    let mut requested = range::parse_range_header(request_headers);
    // The swarm can serve neither ranges of a file of unknown length nor content without a task.
    // Both are `Unsuited`.
    let Some(length) = *length else {
        return match (requested, content.task) {
            (RangeRequest::Whole, Some(version_id)) => {
                open_file_of_unknown_length(services, content, version_id, headers).await
            }
            _ => Err(MissReason::Unsuited.into()),
        };
    };
    if matches!(requested, RangeRequest::One(_) | RangeRequest::Several(_))
        && !is_if_range_satisfied(request_headers, headers)
    {
        requested = RangeRequest::Whole;
    }
    // This check comes before the remaining reasons to bypass the swarm, because the upstream knows
    // nothing of the wrong bytes that the client may have, and would serve the rest.
    if let RangeRequest::One(spec) = requested
        && let Some(range) = spec.within(length)
    {
        check_resumption(services, content, &range, length).await?;
    }
    // `client` identifies a client for which the agent may prefetch the image's other layers.
    let (is_file, client) = match &content.kind {
        ContentKind::Blob { is_file: true, .. } => (true, None),
        ContentKind::Blob { client, .. } => (false, client.clone()),
        _ if length < SWARM_FILE_BYTES_MIN => return Err(MissReason::Small.into()),
        _ if requested.is_servable_by_agent() => (true, None),
        // The `Range` header is malformed or unsupported, or has too many ranges.
        _ => return Err(MissReason::Unusual.into()),
    };
    let task = content.task.ok_or(MissReason::Unsuited)?;
    let ranges = resolve_ranges(&requested, length)?;
    let request = BlobRequest {
        range: ranges.first().cloned().unwrap_or(0..length),
        further_ranges: ranges.iter().skip(1).cloned().collect(),
        is_file,
        // This says what the client means by its headers, such as resuming a download.
        intent: content.intent,
        client,
        upstream_takeover: takeover.map(Arc::new),
        ..BlobRequest::whole(task, length, content.upstream_request.clone())
    };
    // This offset plus the number of bytes that have been sent is taken as the position that the
    // response has reached in the file. With several ranges, that is only an estimate.
    let last_range_start = ranges.last().map_or(0, |range| range.start);
    let body = open_ranges(services, request).await?;
    let mut response = if ranges.len() > 1 {
        multipart::response(body, headers.clone(), ranges, length)
    } else {
        ranged_response(body, headers.clone(), ranges.first(), length)
    };
    response = response.map(|body| guarded(services, content, last_range_start, body));
    Ok(Reply::new(response, ServedFrom::Swarm(Some(task))))
}

/// Makes an error in `body` that trips the content's [`VersionGuard`] record how far the download
/// had got. `start` is the body's offset in the file.
fn guarded(services: &Services, content: &Content, start: u64, body: ResponseBody) -> ResponseBody {
    let Some(guard) = content.version_guard else {
        return body;
    };
    let authorizer = services.authorizer.clone();
    let key = download_key(content, &guard);
    body::reporting_errors(body, move |error, sent_bytes| {
        let mismatch = is_digest_mismatch(error).then_some(&PullError::Poisoned);
        let error = error.downcast_ref().or(mismatch);
        if error.is_some_and(guard.risks_version_change) {
            let aborted = &authorizer.file_checks.aborted_downloads;
            aborted.insert(key, start + sent_bytes);
        }
        None
    })
}

/// Identifies a client's download by its URL, its credentials and its program.
fn download_key(content: &Content, guard: &VersionGuard) -> blake3::Hash {
    let mut hasher = blake3::Hasher::new();
    hasher.update(guard.all_versions_key.digest().as_bytes());
    if let Some(program) = content.upstream_request.headers.get(USER_AGENT) {
        hasher.update(program.as_bytes());
    }
    hasher.finalize()
}

/// Opens the ranges of a blob or file, and waits up to `HEADERS_DELAY_MAX` for the first bytes. A
/// failure in that time leaves the caller free to forward the request.
pub(crate) async fn open_ranges(
    services: &Services,
    request: BlobRequest,
) -> Result<ResponseBody, PullError> {
    let task = request.task;
    let takeover = request.upstream_takeover.clone();
    let ranges = std::iter::once(&request.range).chain(&request.further_ranges);
    let length: u64 = ranges.map(|range| range.end - range.start).sum();
    let mut rest = services.blobs.clone().open(request).await?;
    // After a timeout the headers are sent, and the body keeps waiting.
    let first_chunk = match timeout(HEADERS_DELAY_MAX, rest.try_next()).await {
        Ok(first_chunk) => Some(Ok(first_chunk?.ok_or_else(|| {
            let reason = AbortError::MissingBytes(length).to_string();
            PullError::Unavailable { reason }
        })?)),
        Err(_) => None,
    };
    // The caller can no longer forward the request, so from now on the upstream also takes over
    // after a failure.
    if let Some(takeover) = &takeover {
        takeover.allow_after_failure();
    }
    let sent_bytes_metric = services.metrics.client_bytes.clone();
    let chunks = stream::iter(first_chunk).chain(rest);
    let chunks = chunks.inspect_ok(move |chunk| {
        // The metric counts only bytes from the swarm.
        if !takeover
            .as_deref()
            .is_some_and(UpstreamTakeover::has_started)
        {
            sent_bytes_metric.inc_by(chunk.len() as u64);
        }
    });
    Ok(body::streamed_with_abort_log(chunks, Some(length), task))
}

/// Serves a file that is in memory, or the ranges of it that `request_headers` ask for.
pub(crate) fn from_memory(
    bytes: Bytes,
    headers: HeaderMap,
    request_headers: &HeaderMap,
) -> Outcome {
    let length = bytes.len() as u64;
    let ranges = if length > 0 && is_if_range_satisfied(request_headers, &headers) {
        resolve_ranges(&range::parse_range_header(request_headers), length)?
    } else {
        Vec::new()
    };
    let mut selected = Vec::new();
    for range in &ranges {
        selected.extend_from_slice(&bytes[range.start as usize..range.end as usize]);
    }
    let response = match &ranges[..] {
        [] => ranged_response(body::full(bytes), headers, None, length),
        [range] => ranged_response(body::full(selected), headers, Some(range), length),
        _ => multipart::response(body::full(selected), headers, ranges, length),
    };
    // `NotSwarmContent` counts neither as served by the swarm nor as a miss.
    Ok(Reply::new(response, ServedFrom::NotSwarmContent))
}

/// Serves a file of unknown length. `version_id` identifies the version of the file that the
/// upstream has granted.
async fn open_file_of_unknown_length(
    services: &Services,
    content: &Content,
    version_id: TaskId,
    headers: &HeaderMap,
) -> Result<Reply, NotServed> {
    let mut bytes = services
        .blobs
        .clone()
        .open_unknown_length(version_id, content.upstream_request.clone());
    // The headers wait for the first byte. Until then the request can still fall back to the
    // upstream.
    let first_chunk = bytes.next().await.transpose();
    let first_chunk =
        first_chunk.map_err(|error| NotServed::Miss(MissReason::Uncached, error_chain(&error)))?;
    let bytes = stream::iter(first_chunk.map(Ok)).chain(bytes);
    let sent_bytes_metric = services.metrics.client_bytes.clone();
    let unknown_length = None;
    let streamed = body::from_swarm(bytes, unknown_length, version_id, sent_bytes_metric);
    let mut response = Response::new(streamed);
    *response.headers_mut() = headers.clone();
    // Such a file is shared in slices (*segments*), which can only be read in order from the file's
    // start. So the response offers no ranges.
    response.headers_mut().remove(ACCEPT_RANGES);
    // Each segment is a task, so the reply names no single one.
    Ok(Reply::new(response, ServedFrom::Swarm(None)))
}

/// Lets the upstream serve the content. If the content has a digest, a response with status 200 and
/// no `Content-Encoding` is checked against it, so that wrong bytes do not look like a success. The
/// client must verify any other response itself, such as one with a range.
async fn from_upstream(
    services: &Services,
    content: &Content,
) -> Result<Response<ResponseBody>, Failure> {
    let upstream_request = &content.upstream_request;
    let forwarder = &services.forwarder;
    let is_ranged = upstream_request.headers.contains_key(RANGE);
    // The agent removes the client's credentials from a request to a pull-through cache, and
    // `Credentials::Anonymous` marks such a request. A request whose client has sent no credentials
    // does not have that value.
    let is_pull_through_cache = upstream_request.auth.credentials == Credentials::Anonymous;
    // `is_confirmed` says whether the upstream has confirmed that it serves this content. If it has
    // not, wrong bytes may be a sign-in page (see `verify_response`).
    let (follows_redirects, is_confirmed) = match content.kind {
        ContentKind::Blob { is_confirmed, .. } => {
            // A client that reads ranges may have learned that this agent serves the blob without a
            // redirect, and may no longer follow one.
            let expects_no_redirect = is_ranged && content.grant.is_ok();
            // The agent follows a pull-through cache's redirects itself, because the client does
            // not know of that cache, and the redirect may lead to a sign-in page.
            (is_pull_through_cache || expects_no_redirect, is_confirmed)
        }
        ContentKind::File => (false, true),
        // The agent has described a hub's file to the client as if the hub served it without a
        // redirect, so the agent follows the hub's redirects itself.
        ContentKind::HubFile => (true, true),
    };
    let response = forwarder
        .send_without_body(&Method::GET, upstream_request, follows_redirects)
        .await?;
    let mut response = forwarder.fail_on_error_status(response)?;
    let headers = response.headers();
    // A response of a pull-through cache that names no digest, and is HTML, XML or compressed, is
    // taken for a web page, for example one for signing in.
    if is_pull_through_cache
        && !headers.contains_key(CONTENT_DIGEST_HEADER)
        && (is_html_or_xml(headers) || has_content_encoding(headers))
    {
        return Err(UpstreamError::InvalidResponse("it looks like a web page, not a blob").into());
    }
    match (&content.grant, content_range(response.headers())) {
        (Ok(grant), _) if matches!(content.kind, ContentKind::HubFile) => {
            response.headers_mut().extend(grant.headers.clone());
        }
        // Without a grant, `from_swarm` has returned before its check of a resumed download. Only
        // this response has shown that the client is authorised, so the check is made now.
        (Err(_), Some((range, length))) => {
            check_resumption(services, content, &range, length).await?
        }
        _ => {}
    }
    let is_whole = response.status() == StatusCode::OK && !has_content_encoding(response.headers());
    match content.digest {
        Some(digest) if is_whole => {
            // A `Docker-Content-Digest` header with this digest is a confirmation too, unless the
            // URL has a query, which may change the response.
            let names_digest = upstream_request.url.query().is_none()
                && response
                    .headers()
                    .get(CONTENT_DIGEST_HEADER)
                    .is_some_and(|named| *named == digest.to_string());
            verify_response(
                services,
                content,
                response,
                digest,
                is_confirmed || names_digest,
            )
            .await
        }
        _ => Ok(response),
    }
}

/// Checks the upstream's whole response against `digest`. A mismatch after the response has begun
/// is reported as wrong bytes of the task, so that no client can resume a download of that task for
/// up to a day. It is reported only with `is_confirmed`, which says that the upstream has confirmed
/// that it serves this digest. Otherwise the response may be a sign-in page, which anybody can get
/// for any digest, and which must not harm other clients.
async fn verify_response(
    services: &Services,
    content: &Content,
    response: Response<ResponseBody>,
    digest: Digest,
    is_confirmed: bool,
) -> Result<Response<ResponseBody>, Failure> {
    let (head, whole_body) = response.into_parts();
    let (chunks, length) = body::into_chunks(whole_body);
    let mut chunks = body::verified(chunks, digest, length);
    // If the mismatch is found before the first chunk is released, the client gets an error
    // response. After a timeout the headers are sent, and the body keeps waiting.
    let first_chunk = match timeout(HEADERS_DELAY_MAX, chunks.next()).await {
        Ok(Some(Err(error))) if is_digest_mismatch(&error) => {
            return Err(Refusal::DigestMismatch(error).into());
        }
        Ok(Some(Err(_))) => return Err(UpstreamError::InvalidResponse("it broke off").into()),
        first_chunk => first_chunk.ok().flatten(),
    };
    let mut whole_body = body::streamed(stream::iter(first_chunk).chain(chunks), length);
    if let Some(task) = content.task.filter(|_| is_confirmed) {
        let blobs = services.blobs.clone();
        whole_body = body::reporting_errors(whole_body, move |error, sent_bytes| {
            let evidence = CorruptionEvidence::wrong_bytes_sent_up_to(sent_bytes);
            is_digest_mismatch(error).then(|| blobs.clone().report_wrong_bytes(task, evidence))
        });
    }
    let whole_body = guarded(services, content, 0, whole_body);
    Ok(Response::from_parts(head, whole_body))
}

fn is_digest_mismatch(error: &BoxError) -> bool {
    error.downcast_ref() == Some(&AbortError::DigestMismatch)
}

/// Refuses a range that would resume a download whose earlier bytes were wrong, or were of another
/// version of the file.
async fn check_resumption(
    services: &Services,
    content: &Content,
    range: &Range<u64>,
    length: u64,
) -> Result<(), Refusal> {
    let intent = content.intent;
    // A client that sends `If-Range` checks the version itself.
    let resumes_any_version = intent.may_resume
        && (intent.is_open_ended || intent.resumes_with_closed_range)
        && !content.upstream_request.headers.contains_key(IF_RANGE);
    let aborted = &services.authorizer.file_checks.aborted_downloads;
    if let Some(guard) = content.version_guard.filter(|_| resumes_any_version)
        && let Some(reach) = aborted.get(&download_key(content, &guard))
        && (1..=reach).contains(&range.start)
    {
        return Err(Refusal::UnsafeResume);
    }
    let Some(task) = content.task else {
        return Ok(());
    };
    let checked = services.blobs.check_resumption(task, length, intent, range);
    checked.await.map_err(|_| Refusal::UnsafeResume)
}

/// Resolves the requested ranges. An empty list means the whole blob.
pub(crate) fn resolve_ranges(
    requested: &RangeRequest,
    length: u64,
) -> Result<Vec<Range<u64>>, Refusal> {
    let past_end = Refusal::RangePastEnd { length };
    match requested {
        RangeRequest::One(spec) => spec.within(length).map(|range| vec![range]).ok_or(past_end),
        RangeRequest::Several(specs) => range::resolve(specs, length).ok_or(past_end),
        RangeRequest::Invalid => Err(Refusal::RangeSyntax),
        // `Unsupported` is `bytes=-0`, or several `Range` headers.
        RangeRequest::Whole | RangeRequest::Unsupported | RangeRequest::TooMany => Ok(Vec::new()),
    }
}

/// Returns whether the client's `If-Range` is absent or matches the current version (RFC 9110,
/// 13.1.5).
fn is_if_range_satisfied(request_headers: &HeaderMap, response_headers: &HeaderMap) -> bool {
    let Some(validator) = request_headers.get(IF_RANGE) else {
        return true;
    };
    let is_etag = validator.as_bytes().starts_with(b"\"");
    let header_name = if is_etag { ETAG } else { LAST_MODIFIED };
    response_headers.get(header_name) == Some(validator)
}
