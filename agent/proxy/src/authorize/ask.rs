//! The authorization request, with the client's URL and headers.
//!
//! A source may answer a HEAD and refuse the content, as for a login that may only push. A check
//! `by_get` therefore asks for the first byte.

use std::sync::Arc;

use darter_upstream::{
    BlobOrigin, ProbeResponse, SourceError, Upstream, is_encoded, strip_hop_by_hop,
};
use http::header::{
    ACCEPT_RANGES, CACHE_CONTROL, CONTENT_LOCATION, CONTENT_TYPE, ETAG, EXPIRES, HeaderMap,
    HeaderValue, LAST_MODIFIED, WARNING,
};
use http::{HeaderName, Method, StatusCode};

use super::headers::{API_VERSION, DIGEST, known_manifest_type};
use super::query::{AccessQuery, AccessVerdict};

/// The registry's headers that are passed on to clients. All others, including cookies, are
/// dropped.
const FORWARDED_HEADERS: [HeaderName; 9] = [
    ACCEPT_RANGES,
    CACHE_CONTROL,
    CONTENT_TYPE,
    ETAG,
    EXPIRES,
    LAST_MODIFIED,
    // The distribution specification uses this for messages to the user.
    WARNING,
    DIGEST,
    API_VERSION,
];

/// Headers that describe the body of one response, and not the file.
const BODY_CHECKSUMS: [&str; 2] = ["content-md5", "content-digest"];

/// Checks access to a blob or manifest with its registry.
pub(super) async fn blob(
    upstream: &Upstream,
    origin: &BlobOrigin,
    query: &AccessQuery,
    by_get: bool,
) -> AccessVerdict {
    let head = || upstream.follow(&Method::HEAD, origin, None);
    let probe = match by_get {
        false => head_or_first_byte(upstream, origin, &[]).await,
        true => match upstream.part(origin, &(0..1)).await {
            Ok(probe) => match probe.response.status() {
                // The registry may object only to the range.
                StatusCode::BAD_REQUEST => return AccessVerdict::PassThrough,
                StatusCode::FORBIDDEN
                    if head()
                        .await
                        .is_ok_and(|it| it.response.status().is_success()) =>
                {
                    return AccessVerdict::PassThrough;
                }
                StatusCode::OK if probe.blob_length().is_none() => {
                    drop(probe);
                    head().await
                }
                _ => Ok(probe),
            },
            error => error,
        },
    };
    match probe {
        Ok(probe) => verdict(probe, query).await,
        Err(error) => error_verdict(error),
    }
}

/// Checks access to a file with its source. `Content-Location` has the plain path on the same
/// server that it redirects to, if any.
pub(super) async fn file(upstream: &Upstream, origin: &BlobOrigin, by_get: bool) -> AccessVerdict {
    let probe = match by_get {
        true => upstream.part(origin, &(0..1)).await,
        false => head_or_first_byte(upstream, origin, &[StatusCode::UNAUTHORIZED]).await,
    };
    let probe = match probe {
        Ok(probe) => probe,
        Err(error) => return error_verdict(error),
    };
    if !probe.response.status().is_success() {
        return refusal_verdict(probe).await;
    }
    let (length, mut headers) = (probe.blob_length(), probe.response.headers().clone());
    // The client's response has its own framing.
    strip_hop_by_hop(&mut headers);
    headers.remove(CONTENT_LOCATION);
    if probe.response.status() == StatusCode::PARTIAL_CONTENT {
        BODY_CHECKSUMS
            .iter()
            .for_each(|name| drop(headers.remove(*name)));
    }
    if probe.own_url.path() != origin.url.path() && probe.own_url.query().is_none() {
        headers.extend(
            probe
                .own_url
                .path()
                .try_into()
                .map(|it| (CONTENT_LOCATION, it)),
        );
    }
    match length {
        _ if is_encoded(&headers) => AccessVerdict::PassThrough,
        Some(length) if length > 0 => AccessVerdict::Granted { length, headers },
        None if probe.response.status() == StatusCode::OK => AccessVerdict::Unmeasured { headers },
        _ => AccessVerdict::PassThrough,
    }
}

/// Sends a HEAD, and falls back to a GET of the first byte unless the status is in
/// `final_statuses`.
///
/// A HEAD is not always enough:
/// - Some registries do not support it, or redirect it to a URL that is signed for GET.
/// - Its refusal has no body to explain the error to the client.
/// - Some servers report the length only for range requests.
async fn head_or_first_byte(
    upstream: &Upstream,
    origin: &BlobOrigin,
    final_statuses: &[StatusCode],
) -> Result<ProbeResponse, SourceError> {
    let probe = upstream.follow(&Method::HEAD, origin, None).await?;
    let status = probe.response.status();
    // Do not retry when the registry is rate limiting.
    let is_rate_limited = probe.by_registry && status == StatusCode::TOO_MANY_REQUESTS;
    let hides_length = status.is_success()
        && probe.blob_length().is_none()
        && probe
            .response
            .headers()
            .get(ACCEPT_RANGES)
            .is_some_and(|unit| unit == "bytes");
    if (status.is_client_error() && !is_rate_limited && !final_statuses.contains(&status))
        || status == StatusCode::NOT_IMPLEMENTED
        || hides_length
    {
        return upstream.part(origin, &(0..1)).await;
    }
    Ok(probe)
}

async fn verdict(probe: ProbeResponse, query: &AccessQuery) -> AccessVerdict {
    if !probe.response.status().is_success() {
        return refusal_verdict(probe).await;
    }
    let headers = probe.response.headers();
    let is_content = match headers.get(DIGEST) {
        Some(reported) => *reported == query.item.digest.to_string(),
        None if query.item.is_manifest => known_manifest_type(headers).is_some(),
        // A gateway may answer a stranger with a sign-in page and a 200.
        None => !is_document(headers),
    };
    match probe.blob_length() {
        Some(length) if length > 0 && !is_encoded(headers) && is_content => {
            let mut headers = forwarded_headers(headers);
            // A registry's storage does not send it.
            if let Ok(digest) = HeaderValue::try_from(query.item.digest.to_string()) {
                headers.insert(DIGEST, digest);
            }
            AccessVerdict::Granted { length, headers }
        }
        _ => AccessVerdict::PassThrough,
    }
}

/// Returns whether a response is of a type that is written for people or for an API's client.
fn is_document(headers: &HeaderMap) -> bool {
    let kind = headers.get(CONTENT_TYPE).and_then(|it| it.to_str().ok());
    let kind = kind.unwrap_or_default().to_ascii_lowercase();
    ["text/", "json", "xml"].iter().any(|it| kind.contains(it))
}

async fn refusal_verdict(probe: ProbeResponse) -> AccessVerdict {
    // The client must follow the redirect itself to log in at another host. Another registry may
    // refuse only the agent's anonymous token.
    let status = probe.response.status();
    if let Some(mut redirect) = probe.redirect()
        && status.is_client_error()
    {
        redirect.extensions_mut().insert(status);
        if let SourceError::Refused { answer, .. } = probe.refusal().await {
            *redirect.body_mut() = answer.into_body();
        }
        return AccessVerdict::Refused(redirect);
    }
    if !probe.by_registry && status == StatusCode::UNAUTHORIZED {
        return AccessVerdict::PassThrough;
    }
    match probe.refusal().await {
        SourceError::Refused {
            answer: response, ..
        } => AccessVerdict::Refused(*response),
        // For example, an empty blob has no first byte.
        error => error_verdict(error),
    }
}

/// Maps an error to a verdict. Unless the registry is unavailable, the request passes through so
/// that the client sees the real error.
fn error_verdict(error: SourceError) -> AccessVerdict {
    // A rate-limiting or overloaded registry has neither granted nor refused access.
    if error.is_outage() {
        AccessVerdict::Unavailable(Arc::new(error))
    } else {
        AccessVerdict::PassThrough
    }
}

pub(super) fn forwarded_headers(headers: &HeaderMap) -> HeaderMap {
    let all = |name| {
        headers
            .get_all(name)
            .iter()
            .map(move |value| (HeaderName::clone(name), value.clone()))
    };
    let mut forwarded: HeaderMap = FORWARDED_HEADERS.iter().flat_map(all).collect();
    // The agent serves ranges even if the registry does not.
    forwarded.insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    forwarded
}
