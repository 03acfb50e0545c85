//! Handles requests for the pull side of the OCI distribution specification, v1.1.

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
use crate::client::MANIFEST_TYPE;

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
    Body,
    Head,
}

/// Handles one request.
pub(super) fn respond<B>(shared: &RegistryState, request: &Request<B>) -> Response<ResponseBody> {
    let mode = match *request.method() {
        Method::GET => BodyMode::Body,
        Method::HEAD => BodyMode::Head,
        _ => {
            return refuse(
                Response::builder().header(ALLOW, "GET, HEAD"),
                UNSUPPORTED,
                BodyMode::Body,
            );
        }
    };
    let authorization = request
        .headers()
        .get(AUTHORIZATION)
        .and_then(|authorization| authorization.to_str().ok());
    let has_credentials = shared
        .authorization
        .as_deref()
        .is_none_or(|expected| authorization == Some(expected));
    // With tokens, only the token endpoint takes the credentials themselves.
    let authorized = match shared.options.token_lifetime {
        Some(lifetime) if request.uri().path() != token::PATH => {
            token::is_valid(authorization, lifetime, shared.started)
        }
        _ => has_credentials,
    };
    if !authorized {
        shared.totals.unauthorized.fetch_add(1, Ordering::Relaxed);
        let head = Response::builder().header(WWW_AUTHENTICATE, token::challenge(shared, request));
        return refuse(head, UNAUTHORIZED, mode);
    }
    if let Some(lifetime) = shared.options.token_lifetime
        && request.uri().path() == token::PATH
    {
        return in_memory(
            Response::builder(),
            "application/json",
            token::new_token_response_body(shared.started, lifetime).into(),
            mode,
        );
    }
    let Some(path) = request.uri().path().strip_prefix("/v2") else {
        return refuse(Response::builder(), NAME_UNKNOWN, mode);
    };
    if path.is_empty() || path == "/" {
        return in_memory(Response::builder(), "application/json", "{}".into(), mode);
    }
    // Only the repository name can contain slashes.
    let mut parts = path.rsplitn(3, '/');
    let last = parts.next();
    let kind = parts.next();
    let name = parts.next();
    let repository = name.and_then(|name| shared.repositories.get(name.trim_start_matches('/')));
    let (Some(last), Some(kind), Some(repository)) = (last, kind, repository) else {
        return refuse(Response::builder(), NAME_UNKNOWN, mode);
    };
    match kind {
        "manifests" => manifest(shared, repository, last, mode),
        "blobs" => match &shared.options.blob_redirect_origin {
            Some(storage) => redirect(storage, request.uri().path()),
            None => blob(shared, repository, last, request.headers(), mode),
        },
        "tags" if last == "list" => tags(
            repository,
            name.unwrap_or_default().trim_start_matches('/'),
            mode,
        ),
        _ => refuse(Response::builder(), NAME_UNKNOWN, mode),
    }
}

fn manifest(
    shared: &RegistryState,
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
    shared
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

/// Returns the additional delay for a blob GET.
pub(super) fn blob_delay<B>(shared: &RegistryState, request: &Request<B>) -> Duration {
    let is_blob_get = *request.method() == Method::GET && request.uri().path().contains("/blobs/");
    if is_blob_get {
        shared.options.blob_delay
    } else {
        Duration::ZERO
    }
}

fn redirect(storage: &str, path: &str) -> Response<ResponseBody> {
    let head = Response::builder()
        .status(StatusCode::TEMPORARY_REDIRECT)
        .header(LOCATION, format!("{storage}{path}"));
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
    shared: &RegistryState,
    repository: &DemoRepository,
    digest: &str,
    request_headers: &HeaderMap,
    mode: BodyMode,
) -> Response<ResponseBody> {
    let Ok(digest) = digest.parse::<Digest>() else {
        return refuse(Response::builder(), DIGEST_INVALID, mode);
    };
    let served = shared
        .blobs
        .get(&digest)
        .filter(|_| repository.blobs.contains(&digest));
    let Some(served) = served else {
        return refuse(Response::builder(), BLOB_UNKNOWN, mode);
    };
    let length = served.blob.length();
    let mut head = digest_headers(&digest).header(CONTENT_TYPE, "application/octet-stream");
    if shared.options.supports_ranges {
        head = head.header(ACCEPT_RANGES, "bytes");
    }
    if mode == BodyMode::Head {
        served.counters.record_access_check();
        return finish(head.header(CONTENT_LENGTH, length), ResponseBody::empty());
    }
    // A GET of the first byte only checks that the client may read the blob, so it is counted like
    // a HEAD and never throttled.
    let is_first_byte = request_headers
        .get(RANGE)
        .is_some_and(|range| range == "bytes=0-0");
    if is_first_byte && shared.options.supports_ranges && length > 1 {
        served.counters.record_access_check();
        let head = digest_headers(&digest)
            .status(StatusCode::PARTIAL_CONTENT)
            .header(CONTENT_RANGE, format!("bytes 0-0/{length}"));
        let first = served.blob.read(0..1).to_vec().into();
        return in_memory(head, "application/octet-stream", first, mode);
    }
    if let Some(remaining) = lock(&shared.throttle).throttle_request(Instant::now()) {
        // Round up, so that a client that obeys the header does not return too early.
        let seconds = remaining.as_secs() + u64::from(remaining.subsec_nanos() > 0);
        return refuse(
            Response::builder().header(RETRY_AFTER, seconds),
            TOO_MANY_REQUESTS,
            mode,
        );
    }
    let is_uncached =
        shared.options.ignores_range_until_cached && !served.was_sent_whole.load(Ordering::Acquire);
    let range = if shared.options.supports_ranges && !is_uncached {
        requested_range(request_headers, &digest, length)
    } else {
        RequestedRange::Whole
    };
    let (head, range) = match range {
        RequestedRange::Whole => (head, 0..length),
        RequestedRange::Partial(range) => {
            let content = format!("bytes {}-{}/{length}", range.start, range.end - 1);
            (
                head.status(StatusCode::PARTIAL_CONTENT)
                    .header(CONTENT_RANGE, content),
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
        ResponseBody::Blob(Box::new(range_stream(shared, served, range))),
    )
}

/// Creates the body for a range of a blob, and records the response.
fn range_stream(
    shared: &RegistryState,
    served: &Arc<ServedBlob>,
    range: Range<u64>,
) -> RangeStream {
    let digest = served.blob.digest();
    let corrupt = lock(&shared.corrupt).contains(&digest);
    RangeStream {
        blob: served.blob.clone(),
        corrupt_offset: corrupt.then_some(served.blob.length() / 2),
        pacer: served.pacer.clone(),
        next_chunk_timer: None,
        sent_whole_flag: (range == (0..served.blob.length()))
            .then(|| Arc::clone(&served.was_sent_whole)),
        sent_bytes: served.counters.record_get(range.clone()),
        _open: shared.totals.count_open_response(),
        remaining: range,
    }
}

/// The meaning of a `Range` header, according to RFC 9110 section 14.
#[derive(Debug, PartialEq, Eq)]
enum RequestedRange {
    /// The range is missing, malformed, multipart, or conditional on another version.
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

/// Parses one range. Returns `None` for a malformed one, which a server ignores.
fn byte_range(text: &str, length: u64) -> Option<RequestedRange> {
    let (first, last) = text.strip_prefix("bytes=")?.split_once('-')?;
    let digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let range = match (first.trim(), last.trim()) {
        ("", suffix) if digits(suffix) => {
            length.saturating_sub(suffix.parse().unwrap_or(u64::MAX))..length
        }
        (first, "") if digits(first) => first.parse().unwrap_or(u64::MAX)..length,
        (first, last) if digits(first) && digits(last) => {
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
        if mode == BodyMode::Body {
            ResponseBody::InMemory(Some(bytes))
        } else {
            ResponseBody::empty()
        },
    )
}

/// Adds the API version header and the body to a response.
fn finish(head: Builder, body: ResponseBody) -> Response<ResponseBody> {
    // Every header above is printable ASCII, so the fallback is never taken.
    head.header(API_VERSION, "registry/2.0")
        .body(body)
        .unwrap_or_else(|_| Response::new(ResponseBody::empty()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_read_as_the_rfc_says() {
        for (text, asked) in [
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
            assert_eq!(byte_range(text, 100), asked, "{text}");
        }
        assert_eq!(
            byte_range("bytes=0-", 0),
            Some(RequestedRange::Unsatisfiable)
        );
    }
}
