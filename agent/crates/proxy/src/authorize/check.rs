//! Sends the request that checks a client's access, with the client's URL and credentials.
//!
//! An upstream may answer a HEAD and refuse the content, for example to credentials that may only
//! push. So a caller can set `by_get`, and the check is then a GET of the first byte instead of a
//! HEAD.
//!
//! A *gateway* is a reverse proxy in front of the upstream. The result `MustForward` means that the
//! swarm must not serve the client, whose own request then goes to the upstream.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use darter_common::headers::list_elements;
use darter_common::registry::RegistryPath;
use darter_store::verify::BlobHasher;
use darter_tracker::Digest;
use darter_upstream::{
    FollowedResponse, Upstream, UpstreamError, UpstreamRequest, has_content_encoding,
    retain_headers, strip_hop_by_hop,
};
use futures_util::TryStreamExt as _;
use http::header::{
    ACCEPT_RANGES, CACHE_CONTROL, CONTENT_LOCATION, CONTENT_TYPE, ETAG, EXPIRES, HeaderMap,
    HeaderValue, LAST_MODIFIED, WARNING,
};
use http::{HeaderName, Method, StatusCode, Uri};
use http_body_util::BodyExt as _;
use tokio::time::timeout;

use super::destination;
use super::headers::{
    API_VERSION_HEADER, CONTENT_DIGEST_HEADER, default_blob_headers, is_html_or_xml,
    known_manifest_type,
};
use super::query::{AccessResult, RepositoryItem};
use crate::signed::is_signed;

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
    CONTENT_DIGEST_HEADER,
    API_VERSION_HEADER,
];

/// The headers with a checksum of one response's body. In the response to a range request, they do
/// not describe the whole file.
const BODY_CHECKSUM_HEADERS: [&str; 2] = ["content-md5", "content-digest"];

/// The longest error message that a gateway is expected to send with status 200, in place of the
/// content. A longer body counts as the content, unless its type is text, JSON, HTML or XML.
const GATEWAY_MESSAGE_BYTES_MAX: u64 = 64 * 1024;

/// How long the agent reads a body to find out whether it is a gateway's error message. After that,
/// the client's request is forwarded.
const GATEWAY_MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Checks access to a blob or manifest with its registry. `listed_length` is its length according
/// to a manifest.
pub(super) async fn item(
    upstream: &Upstream,
    request: &UpstreamRequest,
    item: RepositoryItem,
    by_get: bool,
    listed_length: Option<u64>,
) -> AccessResult {
    // A client begins to pull an image by asking for its manifest without `Authorization`, which
    // usually gets a 401 with a challenge. The client needs no body with that 401, so a HEAD that
    // gets one is not repeated as a GET.
    let begins_pull = item.is_manifest && !request.has_authorization();
    let is_conclusive =
        |head: &FollowedResponse| begins_pull && head.response.status() == StatusCode::UNAUTHORIZED;
    let checked = match listed_length.filter(|length| *length > 0 && !by_get) {
        None => send_check(upstream, request, by_get, is_conclusive).await,
        // The manifest has described the blob, so the registry's consent is all that is missing.
        Some(length) => {
            let is_its_storage = |url: &Uri| is_storage_of(url, &item.digest);
            match upstream
                .head_unless_redirected(request, is_its_storage)
                .await
            {
                Ok(Some(head)) => {
                    get_if_head_is_not_enough(upstream, request, head, |_| false).await
                }
                Ok(None) => {
                    let headers = default_blob_headers(&item.digest);
                    return AccessResult::Granted { length, headers };
                }
                Err(error) => Err(error),
            }
        }
    };
    let followed = match checked {
        Ok(followed) => followed,
        Err(error) => return result_of_error(error),
    };
    let successful_head = async || {
        let extra_headers = None;
        let result = upstream
            .request_following_redirects(&Method::HEAD, request, extra_headers)
            .await;
        result
            .ok()
            .filter(|followed| followed.response.status().is_success())
    };
    let status = followed.response.status();
    if !status.is_success() {
        let access_result = result_of_failed_response(followed).await;
        // A check by GET asks for the first byte, and perhaps only that `Range` header is refused.
        // The client's own request is then forwarded, and gets the real response. A redirect, a
        // 401, a 403 or a 404 normally says what the credentials may read, and no other status
        // does. But a 403 may be about the range too, if a HEAD without that header succeeds.
        let may_be_about_range = !item.is_manifest
            && (access_result.refuses_only_this_request()
                || status == StatusCode::FORBIDDEN && successful_head().await.is_some());
        return if may_be_about_range {
            AccessResult::MustForward
        } else {
            access_result
        };
    }
    let mut headers = forwarded_headers(followed.response.headers());
    // The response may come from the storage server to which the registry redirects, and that
    // server does not send the digest.
    if let Ok(digest) = HeaderValue::try_from(item.digest.to_string()) {
        headers.insert(CONTENT_DIGEST_HEADER, digest);
    }
    let mut length = followed.blob_length().or(listed_length);
    if !is_item_content(upstream, request, followed, item, by_get).await {
        return AccessResult::MustForward;
    }
    if length.is_none() && by_get {
        length = successful_head()
            .await
            .and_then(|followed| followed.blob_length());
    }
    match length {
        Some(length @ 1..) => AccessResult::Granted { length, headers },
        _ => AccessResult::MustForward,
    }
}

/// Returns whether a registry's redirect hands out a blob: its target is signed, or is named by the
/// digest. A sign-in page is neither, and another registry has yet to consent.
fn is_storage_of(url: &Uri, digest: &Digest) -> bool {
    let hands_out = url.path().contains(&digest.hex()) || url.query().is_some_and(is_signed);
    hands_out && RegistryPath::parse(url.path()).is_none_or(|path| !path.is_blob_or_manifest())
}

/// Checks access to a file with its upstream. If the upstream redirects to a path without a query
/// on the same server, the result has that path in `Content-Location`. The result also has a header
/// in which [`destination`] records where any redirects have led. That header is left out if they
/// have changed only the URL's scheme, or the query parameters that sign the URL.
pub(crate) async fn file(
    upstream: &Upstream,
    request: &UpstreamRequest,
    by_get: bool,
) -> AccessResult {
    // The requested server's refusal of a HEAD is left to the caller, because a GET could use up a
    // link that works only once.
    let is_conclusive = |head: &FollowedResponse| head.by_requested_server;
    let followed = match send_check(upstream, request, by_get, is_conclusive).await {
        Ok(followed) => followed,
        Err(error) => return result_of_error(error),
    };
    if !by_get && followed.response.status() == StatusCode::NOT_IMPLEMENTED {
        return AccessResult::Refused(followed.response.map(|_| Bytes::new()));
    }
    if !followed.response.status().is_success() {
        return result_of_failed_response(followed).await;
    }
    let length = followed.blob_length();
    let mut headers = followed.response.headers().clone();
    // The client's response has its own framing.
    strip_hop_by_hop(&mut headers);
    headers.remove(CONTENT_LOCATION);
    if followed.response.status() == StatusCode::PARTIAL_CONTENT {
        retain_headers(&mut headers, |name| {
            !BODY_CHECKSUM_HEADERS.contains(&name.as_str())
        });
    }
    if followed.last_url_on_requested_server.path() != request.url.path()
        && followed.last_url_on_requested_server.query().is_none()
    {
        let path = followed
            .last_url_on_requested_server
            .path()
            .as_bytes()
            .try_into();
        headers.extend(path.map(|path| (CONTENT_LOCATION, path)));
    }
    let final_url = &followed.url;
    destination::write_to_headers(
        &mut headers,
        &request.url,
        &followed.last_url_on_requested_server,
        final_url,
    );
    match length {
        _ if has_content_encoding(&headers) => AccessResult::MustForward,
        Some(length) if length > 0 => AccessResult::Granted { length, headers },
        None if followed.response.status() == StatusCode::OK => {
            AccessResult::UnknownLength { headers }
        }
        _ => AccessResult::MustForward,
    }
}

/// With `by_get`, sends a GET of the first byte. Otherwise sends a HEAD, and follows it with that
/// GET if the HEAD is not enough.
async fn send_check(
    upstream: &Upstream,
    request: &UpstreamRequest,
    by_get: bool,
    is_conclusive: impl Fn(&FollowedResponse) -> bool,
) -> Result<FollowedResponse, UpstreamError> {
    if by_get {
        return upstream.get_range(request, &(0..1)).await;
    }
    let extra_headers = None;
    let followed = upstream
        .request_following_redirects(&Method::HEAD, request, extra_headers)
        .await?;
    get_if_head_is_not_enough(upstream, request, followed, is_conclusive).await
}

/// A refusal of the HEAD is enough if `is_conclusive` says so. A HEAD is not always enough:
/// - Some registries do not support it, or redirect it to a URL that is signed for GET.
/// - Its refusal has no body to explain the error to the client.
/// - Some servers report the length only for range requests.
async fn get_if_head_is_not_enough(
    upstream: &Upstream,
    request: &UpstreamRequest,
    followed: FollowedResponse,
    is_conclusive: impl Fn(&FollowedResponse) -> bool,
) -> Result<FollowedResponse, UpstreamError> {
    let status = followed.response.status();
    // Do not retry when the upstream is rate limiting.
    let is_rate_limited = followed.by_requested_server && status == StatusCode::TOO_MANY_REQUESTS;
    let hides_length = status.is_success()
        && followed.blob_length().is_none()
        && list_elements(followed.response.headers(), &ACCEPT_RANGES).any(|unit| unit == "bytes");
    let is_refused = status.is_client_error() || status == StatusCode::NOT_IMPLEMENTED;
    if is_refused && !is_rate_limited && !is_conclusive(&followed) || hides_length {
        return upstream.get_range(request, &(0..1)).await;
    }
    Ok(followed)
}

/// Returns whether a successful response is about the item itself. A gateway may refuse an unknown
/// client with a 200 and a message. A response with a content encoding is always rejected. If a
/// response names a digest, that must be the item's. If it names none:
/// - A manifest needs a manifest's media type.
/// - A blob is rejected if its type is HTML or XML.
/// - Any other blob over `GATEWAY_MESSAGE_BYTES_MAX` is accepted unless its type is text or JSON.
/// - A shorter blob is downloaded and hashed if `by_get` is set, or if its type is text or JSON.
///   Otherwise it is accepted.
async fn is_item_content(
    upstream: &Upstream,
    request: &UpstreamRequest,
    followed: FollowedResponse,
    item: RepositoryItem,
    by_get: bool,
) -> bool {
    let headers = followed.response.headers();
    let is_text = list_elements(headers, &CONTENT_TYPE)
        .any(|kind| kind.contains("text") || kind.contains("json"));
    // The headers decide most cases. For the others, `whole_response` has the whole body, which is
    // then hashed.
    let whole_response = match headers.get(CONTENT_DIGEST_HEADER) {
        _ if has_content_encoding(headers) => return false,
        Some(reported) => return *reported == item.digest.to_string(),
        None if item.is_manifest => return known_manifest_type(headers).is_some(),
        None if is_html_or_xml(headers) => return false,
        None if followed.blob_length() > Some(GATEWAY_MESSAGE_BYTES_MAX) => return !is_text,
        None if !by_get && !is_text => return true,
        None if by_get && followed.response.status() == StatusCode::OK => Ok(followed),
        None => {
            let whole_range = 0..followed
                .blob_length()
                .unwrap_or(GATEWAY_MESSAGE_BYTES_MAX + 1)
                .max(1);
            upstream
                .get_ranges_via_cached_redirect(request, &[whole_range])
                .await
        }
    };
    let body_is_item = async {
        let whole_response = whole_response
            .ok()
            .filter(|followed| followed.response.status().is_success())?;
        let mut chunks = whole_response.response.into_data_stream();
        let mut hasher = BlobHasher::new(&item.digest);
        let mut length = 0;
        while length <= GATEWAY_MESSAGE_BYTES_MAX
            && let Some(chunk) = chunks.try_next().await.ok()?
        {
            hasher.update(&chunk);
            length += chunk.len() as u64;
        }
        // The hasher also serves tasks without a digest, but a registry's item has one.
        Some(
            length > GATEWAY_MESSAGE_BYTES_MAX && !is_text
                || hasher.matches_or_has_no_digest(&item.digest),
        )
    };
    timeout(GATEWAY_MESSAGE_TIMEOUT, body_is_item).await == Ok(Some(true))
}

/// Returns the result for a response whose status is not 2xx.
async fn result_of_failed_response(followed: FollowedResponse) -> AccessResult {
    // If a redirect has led to another registry and that registry refuses, the client gets the
    // redirect, so that it can sign in there itself. The agent signs in there anonymously, so the
    // refusal says nothing about the client's credentials.
    let status = followed.response.status();
    if let Some(mut redirect) = followed.redirect_for_client()
        && status.is_client_error()
    {
        // The redirect gets the body of the other registry's refusal. It also carries that
        // refusal's status among its `Extensions`, so that the request counts as refused with that
        // status, and not with the redirect's.
        redirect.extensions_mut().insert(status);
        if let UpstreamError::Refused {
            response: refusal, ..
        } = followed.into_error().await
        {
            *redirect.body_mut() = refusal.into_body();
        }
        return AccessResult::Refused(redirect);
    }
    // A 401 from the target of a redirect is not the requested server's judgement of the client.
    if !followed.by_requested_server && status == StatusCode::UNAUTHORIZED {
        return AccessResult::MustForward;
    }
    match followed.into_error().await {
        UpstreamError::Refused { response, .. } => AccessResult::Refused(*response),
        // Some statuses do not deny access, such as the 416 for the first byte of an empty blob.
        error => result_of_error(error),
    }
}

/// Maps an error to a result. Unless the upstream is unavailable, the client's own request is
/// forwarded, so that the client sees the real error.
fn result_of_error(error: UpstreamError) -> AccessResult {
    // A rate-limiting or overloaded upstream has neither granted nor refused access.
    if error.is_outage_or_rate_limit() {
        AccessResult::Unavailable(Arc::new(error))
    } else {
        AccessResult::MustForward
    }
}

/// Returns the [`FORWARDED_HEADERS`] of a response.
pub(super) fn forwarded_headers(headers: &HeaderMap) -> HeaderMap {
    let values_of = |name| {
        headers
            .get_all(name)
            .iter()
            .map(move |value| (HeaderName::clone(name), value.clone()))
    };
    let mut forwarded: HeaderMap = FORWARDED_HEADERS.iter().flat_map(values_of).collect();
    // The agent serves ranges even if the registry does not.
    forwarded.insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    forwarded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_redirect_to_the_blob_itself_is_a_consent() {
        let digest = Digest::Sha256([7; 32]);
        let hex = digest.hex();
        for (target, expected) in [
            (format!("/registry/v2/blobs/sha256/07/{hex}/data"), true),
            ("/object?X-Amz-Date=1&X-Amz-Signature=2".to_owned(), true),
            (format!("/sign-in?next=/v2/app/blobs/{digest}"), false),
            (format!("/v2/mirror/app/blobs/{digest}"), false),
        ] {
            let url = format!("https://other.example{target}").parse().unwrap();
            assert_eq!(is_storage_of(&url, &digest), expected, "{target}");
        }
    }
}
