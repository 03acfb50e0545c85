//! Handles the demo registry's requests: the pull side of the OCI distribution specification, v1.1.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use darter_common::lock::lock;
use darter_tracker::Digest;
use http::header::{
    ACCEPT_RANGES, ALLOW, AUTHORIZATION, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, ETAG,
    HeaderMap, IF_RANGE, LOCATION, RANGE, RETRY_AFTER, WWW_AUTHENTICATE,
};
use http::response::Builder;
use http::{Method, Request, Response, StatusCode};
use tokio::time::Instant;

use super::body::{RangeStream, ResponseBody};
use super::{DemoRepository, RegistryState, ServedBlob, token};
use darter_tools::client::MANIFEST_TYPE;

const API_VERSION: &str = "docker-distribution-api-version";
const CONTENT_DIGEST: &str = "docker-content-digest";

/// An error response: its status, code and message.
type ErrorResponse = (StatusCode, &'static str, &'static str);

const BLOB_UNKNOWN: ErrorResponse = (
    StatusCode::NOT_FOUND,
    "BLOB_UNKNOWN",
    "blob unknown to registry",
);
const DIGEST_INVALID: ErrorResponse = (
    StatusCode::BAD_REQUEST,
    "DIGEST_INVALID",
    "the digest is malformed",
);
const MANIFEST_UNKNOWN: ErrorResponse = (
    StatusCode::NOT_FOUND,
    "MANIFEST_UNKNOWN",
    "manifest unknown",
);
const NAME_UNKNOWN: ErrorResponse = (
    StatusCode::NOT_FOUND,
    "NAME_UNKNOWN",
    "repository name not known to registry",
);
const RANGE_INVALID: ErrorResponse = (
    StatusCode::RANGE_NOT_SATISFIABLE,
    "RANGE_INVALID",
    "the blob has no such bytes",
);
const TOO_MANY_REQUESTS: ErrorResponse = (
    StatusCode::TOO_MANY_REQUESTS,
    "TOOMANYREQUESTS",
    "too many requests",
);
const UNAUTHORIZED: ErrorResponse = (
    StatusCode::UNAUTHORIZED,
    "UNAUTHORIZED",
    "authentication required",
);
const UNSUPPORTED: ErrorResponse = (
    StatusCode::METHOD_NOT_ALLOWED,
    "UNSUPPORTED",
    "this registry only serves pulls",
);

/// Whether to send the body (GET) or only the headers (HEAD).
#[derive(Clone, Copy, PartialEq, Eq)]
enum BodyMode {
    WithBody,
    HeadersOnly,
}

pub(super) fn respond<B>(state: &RegistryState, request: &Request<B>) -> Response<ResponseBody> {
    let mode = match *request.method() {
        Method::GET => BodyMode::WithBody,
        Method::HEAD => BodyMode::HeadersOnly,
        _ => {
            return refuse(
                Response::builder().header(ALLOW, "GET, HEAD"),
                UNSUPPORTED,
                BodyMode::WithBody,
            );
        }
    };
    let authorization = request
        .headers()
        .get(AUTHORIZATION)
        .and_then(|authorization| authorization.to_str().ok());
    let accepts_credentials = state
        .authorization
        .as_deref()
        .is_none_or(|expected| authorization == Some(expected));
    // If the registry issues tokens, only its token service accepts the credentials themselves.
    let authorized = match state.options.token_lifetime {
        Some(lifetime) if request.uri().path() != token::PATH => {
            token::is_valid(authorization, lifetime, state.started)
        }
        _ => accepts_credentials,
    };
    if !authorized {
        state.totals.unauthorized.fetch_add(1, Ordering::Relaxed);
        let head = Response::builder().header(WWW_AUTHENTICATE, token::challenge(state, request));
        return refuse(head, UNAUTHORIZED, mode);
    }
    if let Some(lifetime) = state.options.token_lifetime
        && request.uri().path() == token::PATH
    {
        return in_memory(
            Response::builder(),
            "application/json",
            token::new_token_response_body(state.started, lifetime).into(),
            mode,
        );
    }
    let Some(path) = request.uri().path().strip_prefix("/v2") else {
        return refuse(Response::builder(), NAME_UNKNOWN, mode);
    };
    if path.is_empty() || path == "/" {
        return in_memory(Response::builder(), "application/json", "{}".into(), mode);
    }
    // The path is `/<name>/<kind>/<reference>`, and only the repository's name can contain slashes.
    let mut segments = path.rsplitn(3, '/');
    let reference = segments.next();
    let kind = segments.next();
    let name = segments.next();
    let repository = name.and_then(|name| state.repositories.get(name.trim_start_matches('/')));
    let (Some(reference), Some(kind), Some(repository)) = (reference, kind, repository) else {
        return refuse(Response::builder(), NAME_UNKNOWN, mode);
    };
    match kind {
        "manifests" => manifest(state, repository, reference, mode),
        "blobs" => match &state.options.blob_redirect_origin {
            Some(origin) => redirect(origin, request.uri().path()),
            None => blob(state, repository, reference, request.headers(), mode),
        },
        "tags" if reference == "list" => tags(
            repository,
            name.unwrap_or_default().trim_start_matches('/'),
            mode,
        ),
        _ => refuse(Response::builder(), NAME_UNKNOWN, mode),
    }
}

fn manifest(
    state: &RegistryState,
    repository: &DemoRepository,
    reference: &str,
    mode: BodyMode,
) -> Response<ResponseBody> {
    let digest = if reference.contains(':') {
        match reference.parse() {
            Ok(digest) => Some(digest),
            Err(_) => return refuse(Response::builder(), DIGEST_INVALID, mode),
        }
    } else {
        repository.tags.get(reference).copied()
    };
    let found = digest.and_then(|digest| Some((digest, repository.manifests.get(&digest)?)));
    let Some((digest, manifest)) = found else {
        return refuse(Response::builder(), MANIFEST_UNKNOWN, mode);
    };
    state
        .totals
        .manifest_requests
        .fetch_add(1, Ordering::Relaxed);
    in_memory(
        digest_headers(&digest),
        MANIFEST_TYPE,
        manifest.clone(),
        mode,
    )
}

/// Returns how long the registry waits before it responds, in addition to the option `delay`: the
/// option `blob_delay` if the request is a GET of a blob, and otherwise zero.
pub(super) fn blob_delay<B>(state: &RegistryState, request: &Request<B>) -> Duration {
    let is_blob_get = *request.method() == Method::GET && request.uri().path().contains("/blobs/");
    if is_blob_get {
        state.options.blob_delay
    } else {
        Duration::ZERO
    }
}

fn redirect(origin: &str, path: &str) -> Response<ResponseBody> {
    let head = Response::builder()
        .status(StatusCode::TEMPORARY_REDIRECT)
        .header(LOCATION, format!("{origin}{path}"));
    finish(head.header(CONTENT_LENGTH, 0), ResponseBody::empty())
}

fn tags(repository: &DemoRepository, name: &str, mode: BodyMode) -> Response<ResponseBody> {
    let tags: Vec<&String> = repository.tags.keys().collect();
    let list = serde_json::json!({"name": name, "tags": tags});
    in_memory(
        Response::builder(),
        "application/json",
        list.to_string().into(),
        mode,
    )
}

fn blob(
    state: &RegistryState,
    repository: &DemoRepository,
    digest: &str,
    request_headers: &HeaderMap,
    mode: BodyMode,
) -> Response<ResponseBody> {
    let Ok(digest) = digest.parse::<Digest>() else {
        return refuse(Response::builder(), DIGEST_INVALID, mode);
    };
    let served = state
        .blobs
        .get(&digest)
        .filter(|_| repository.blobs.contains(&digest));
    let Some(served) = served else {
        return refuse(Response::builder(), BLOB_UNKNOWN, mode);
    };
    let length = served.blob.length();
    let mut head = digest_headers(&digest).header(CONTENT_TYPE, "application/octet-stream");
    if state.options.supports_ranges {
        head = head.header(ACCEPT_RANGES, "bytes");
    }
    if mode == BodyMode::HeadersOnly {
        served.counters.record_access_check();
        return finish(head.header(CONTENT_LENGTH, length), ResponseBody::empty());
    }
    // A GET of just the first byte is a check that the client may read the blob. So it is counted
    // like a HEAD, and is exempt from the imitated rate limit below.
    let is_first_byte = request_headers
        .get(RANGE)
        .is_some_and(|range| range == "bytes=0-0");
    if is_first_byte && state.options.supports_ranges && length > 1 {
        served.counters.record_access_check();
        let head = digest_headers(&digest)
            .status(StatusCode::PARTIAL_CONTENT)
            .header(CONTENT_RANGE, format!("bytes 0-0/{length}"));
        let first_byte = served.blob.read(0..1).to_vec().into();
        return in_memory(head, "application/octet-stream", first_byte, mode);
    }
    if let Some(pause_left) = lock(&state.throttle).throttle_request(Instant::now()) {
        // Round up, so that a client that obeys the header does not return too early.
        let seconds = pause_left.as_secs() + u64::from(pause_left.subsec_nanos() > 0);
        return refuse(
            Response::builder().header(RETRY_AFTER, seconds),
            TOO_MANY_REQUESTS,
            mode,
        );
    }
    // This imitates a pull-through cache, which serves ranges only once it has the whole blob.
    let ignores_range =
        state.options.ignores_range_until_cached && !served.was_sent_whole.load(Ordering::Acquire);
    let range = if state.options.supports_ranges && !ignores_range {
        requested_range(request_headers, &digest, length)
    } else {
        RequestedRange::Whole
    };
    let (head, range) = match range {
        RequestedRange::Whole => (head, 0..length),
        RequestedRange::Partial(range) => {
            let content_range = format!("bytes {}-{}/{length}", range.start, range.end - 1);
            (
                head.status(StatusCode::PARTIAL_CONTENT)
                    .header(CONTENT_RANGE, content_range),
                range,
            )
        }
        RequestedRange::Unsatisfiable => {
            let head = Response::builder().header(CONTENT_RANGE, format!("bytes */{length}"));
            return refuse(head, RANGE_INVALID, mode);
        }
    };
    let head = head.header(CONTENT_LENGTH, range.end - range.start);
    finish(
        head,
        ResponseBody::Blob(Box::new(range_stream(state, served, range))),
    )
}

/// Creates the body for a range of a blob, and counts the response in the registry's statistics.
fn range_stream(state: &RegistryState, served: &Arc<ServedBlob>, range: Range<u64>) -> RangeStream {
    let digest = served.blob.digest();
    let is_corrupt = lock(&state.corrupt).contains(&digest);
    RangeStream {
        blob: served.blob.clone(),
        corrupt_offset: is_corrupt.then_some(served.blob.length() / 2),
        pacer: served.pacer.clone(),
        next_chunk_timer: None,
        sent_whole_flag: (range == (0..served.blob.length()))
            .then(|| Arc::clone(&served.was_sent_whole)),
        // `record_get` returns a shared counter, to which the stream adds the bytes that it sends.
        sent_bytes: served.counters.record_get(range.clone()),
        _open_response_guard: state.totals.count_open_response(),
        remaining: range,
    }
}

/// The meaning of a `Range` header, according to RFC 9110 section 14.
#[derive(Debug, PartialEq, Eq)]
enum RequestedRange {
    /// The header is missing, is malformed or has several ranges, or the request's `If-Range`
    /// differs from the blob's entity tag.
    Whole,
    /// A non-empty range.
    Partial(Range<u64>),
    /// The range is well formed but unsatisfiable.
    Unsatisfiable,
}

fn requested_range(headers: &HeaderMap, digest: &Digest, length: u64) -> RequestedRange {
    if headers
        .get(IF_RANGE)
        .is_some_and(|validator| validator.as_bytes() != etag(digest).as_bytes())
    {
        return RequestedRange::Whole;
    }
    let range = headers.get(RANGE).and_then(|range| range.to_str().ok());
    range
        .and_then(|range| byte_range(range, length))
        .unwrap_or(RequestedRange::Whole)
}

/// Parses a `Range` header for a blob of `length` bytes. Returns `None` if the header is malformed
/// or has several ranges.
fn byte_range(text: &str, length: u64) -> Option<RequestedRange> {
    let (first, last) = text.strip_prefix("bytes=")?.split_once('-')?;
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let range = match (first.trim(), last.trim()) {
        ("", suffix) if is_number(suffix) => {
            length.saturating_sub(suffix.parse().unwrap_or(u64::MAX))..length
        }
        (first, "") if is_number(first) => first.parse().unwrap_or(u64::MAX)..length,
        (first, last) if is_number(first) && is_number(last) => {
            let first = first.parse().unwrap_or(u64::MAX);
            let last = last.parse::<u64>().unwrap_or(u64::MAX);
            if last < first {
                return None;
            }
            first..length.min(last.saturating_add(1))
        }
        _ => return None,
    };
    Some(if range.is_empty() {
        RequestedRange::Unsatisfiable
    } else {
        RequestedRange::Partial(range)
    })
}

fn etag(digest: &Digest) -> String {
    format!("\"{digest}\"")
}

/// Starts a response with the headers that identify its content.
fn digest_headers(digest: &Digest) -> Builder {
    Response::builder()
        .header(CONTENT_DIGEST, digest.to_string())
        .header(ETAG, etag(digest))
}

/// Builds an error response in the specification's JSON format.
fn refuse(
    head: Builder,
    (status, code, message): ErrorResponse,
    mode: BodyMode,
) -> Response<ResponseBody> {
    let body = serde_json::json!({"errors": [{"code": code, "message": message, "detail": null}]});
    in_memory(
        head.status(status),
        "application/json",
        body.to_string().into(),
        mode,
    )
}

/// Builds a response with a small body that is already in memory.
fn in_memory(
    head: Builder,
    content_type: &'static str,
    bytes: bytes::Bytes,
    mode: BodyMode,
) -> Response<ResponseBody> {
    let head = head
        .header(CONTENT_TYPE, content_type)
        .header(CONTENT_LENGTH, bytes.len());
    finish(
        head,
        if mode == BodyMode::WithBody {
            ResponseBody::InMemory(Some(bytes))
        } else {
            ResponseBody::empty()
        },
    )
}

/// Adds the API version header and the body to a response.
fn finish(head: Builder, body: ResponseBody) -> Response<ResponseBody> {
    // The builder fails only on an invalid header, and this file builds its headers from printable
    // ASCII.
    head.header(API_VERSION, "registry/2.0")
        .body(body)
        .unwrap_or_else(|_| Response::new(ResponseBody::empty()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_read_as_the_rfc_says() {
        let blob_length = 100;
        for (text, expected) in [
            ("bytes=0-0", Some(RequestedRange::Partial(0..1))),
            ("bytes=0-99", Some(RequestedRange::Partial(0..100))),
            ("bytes=10-", Some(RequestedRange::Partial(10..100))),
            ("bytes=90-500", Some(RequestedRange::Partial(90..100))),
            ("bytes=-1", Some(RequestedRange::Partial(99..100))),
            ("bytes=-500", Some(RequestedRange::Partial(0..100))),
            (
                "bytes=0-99999999999999999999999",
                Some(RequestedRange::Partial(0..100)),
            ),
            ("bytes=100-", Some(RequestedRange::Unsatisfiable)),
            ("bytes=100-200", Some(RequestedRange::Unsatisfiable)),
            (
                "bytes=99999999999999999999999-",
                Some(RequestedRange::Unsatisfiable),
            ),
            ("bytes=-0", Some(RequestedRange::Unsatisfiable)),
            ("bytes=5-4", None),
            ("bytes=-", None),
            ("bytes=0-1,5-6", None),
            ("bytes=+1-2", None),
            ("items=0-1", None),
            ("", None),
        ] {
            assert_eq!(byte_range(text, blob_length), expected, "{text}");
        }
        assert_eq!(
            byte_range("bytes=0-", 0),
            Some(RequestedRange::Unsatisfiable)
        );
    }
}
