//! The authorization request: a HEAD with the client's URL and headers, then a GET if the body of a
//! refusal is needed.

use std::sync::Arc;

use darter_upstream::{
    BlobOrigin, OriginError, ProbeResponse, Upstream, is_encoded, strip_hop_by_hop,
};
use http::header::{
    ACCEPT_RANGES, CACHE_CONTROL, CONTENT_TYPE, ETAG, EXPIRES, HeaderMap, HeaderValue,
    LAST_MODIFIED, WARNING,
};
use http::{HeaderName, Method, StatusCode};

use super::{API_VERSION, AccessQuery, AccessVerdict, DIGEST};

/// The registry's headers that are passed on to clients. All others, including cookies, are
/// dropped.
const SAID_AGAIN: [HeaderName; 9] = [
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

/// Checks access to a blob with its registry.
pub(super) async fn blob(
    upstream: &Upstream,
    origin: &BlobOrigin,
    question: &AccessQuery,
) -> AccessVerdict {
    let Some(_turn) = upstream.question(&question.repository.registry).await else {
        return AccessVerdict::PassThrough;
    };
    match head_or_first_byte(upstream, origin, &[]).await {
        Ok(asked) => verdict(asked, question).await,
        Err(error) => unanswered(error),
    }
}

/// Checks access to a file with its source.
pub(super) async fn file(upstream: &Upstream, origin: &BlobOrigin, source: &str) -> AccessVerdict {
    let Some(_turn) = upstream.question(source).await else {
        return AccessVerdict::PassThrough;
    };
    // A wrong password must cost only one failed login: some servers lock an account after a few.
    let asked = match head_or_first_byte(upstream, origin, &[StatusCode::UNAUTHORIZED]).await {
        Ok(asked) => asked,
        Err(error) => return unanswered(error),
    };
    if !asked.response.status().is_success() {
        return refused(asked).await;
    }
    let (length, mut headers) = (asked.blob_length(), asked.response.headers().clone());
    // The client's response has its own framing.
    strip_hop_by_hop(&mut headers);
    match length {
        _ if is_encoded(&headers) => AccessVerdict::PassThrough,
        Some(length) if length > 0 => AccessVerdict::Granted { length, headers },
        None if asked.response.status() == StatusCode::OK => AccessVerdict::Unmeasured { headers },
        _ => AccessVerdict::PassThrough,
    }
}

/// Sends a HEAD, and falls back to a GET of the first byte unless the status is in `final_to_head`.
///
/// A HEAD is not always enough:
/// - Some registries do not support it, or redirect it to a URL that is signed for GET.
/// - Its refusal has no body to explain the error to the client.
/// - Some servers report the length only for range requests.
async fn head_or_first_byte(
    upstream: &Upstream,
    origin: &BlobOrigin,
    final_to_head: &[StatusCode],
) -> Result<ProbeResponse, OriginError> {
    let asked = upstream.follow(&Method::HEAD, origin, None).await?;
    let status = asked.response.status();
    // Do not retry when the registry is rate limiting.
    let limited = asked.by_registry && status == StatusCode::TOO_MANY_REQUESTS;
    let hides_length = status.is_success()
        && asked.blob_length().is_none()
        && asked
            .response
            .headers()
            .get(ACCEPT_RANGES)
            .is_some_and(|unit| unit == "bytes");
    if (status.is_client_error() && !limited && !final_to_head.contains(&status))
        || status == StatusCode::NOT_IMPLEMENTED
        || hides_length
    {
        return upstream.part(origin, &(0..1)).await;
    }
    Ok(asked)
}

async fn verdict(asked: ProbeResponse, question: &AccessQuery) -> AccessVerdict {
    if !asked.response.status().is_success() {
        return refused(asked).await;
    }
    let headers = asked.response.headers();
    let another = headers
        .get(DIGEST)
        .is_some_and(|said| said.as_bytes() != question.digest.to_string().as_bytes());
    match asked.blob_length() {
        Some(length) if length > 0 && !is_encoded(headers) && !another => AccessVerdict::Granted {
            length,
            headers: said_again(headers),
        },
        _ => AccessVerdict::PassThrough,
    }
}

async fn refused(asked: ProbeResponse) -> AccessVerdict {
    match asked.refusal().await {
        OriginError::Refused { answer, .. } => AccessVerdict::Refused(*answer),
        // For example, an empty blob has no first byte.
        error => unanswered(error),
    }
}

/// Maps an error to a verdict. Unless the registry is unavailable, the request passes through so
/// that the client sees the real error.
fn unanswered(error: OriginError) -> AccessVerdict {
    // A rate-limiting or overloaded registry has neither granted nor refused access.
    let undecided = error.is_down() || matches!(error, OriginError::Busy { .. });
    if undecided {
        AccessVerdict::Unavailable(Arc::new(error))
    } else {
        AccessVerdict::PassThrough
    }
}

pub(super) fn said_again(headers: &HeaderMap) -> HeaderMap {
    let all = |name| {
        headers
            .get_all(name)
            .iter()
            .map(move |value| (HeaderName::clone(name), value.clone()))
    };
    let mut said: HeaderMap = SAID_AGAIN.iter().flat_map(all).collect();
    // The agent serves ranges even if the registry does not.
    said.insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    said
}
