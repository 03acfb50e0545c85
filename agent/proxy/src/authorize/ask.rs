//! The question itself: HEAD of the client's own URL with the client's own headers, and GET for the words of a no.

use std::sync::Arc;

use darter_upstream::{Asked, BlobOrigin, OriginError, Upstream, is_encoded, strip_hop_by_hop};
use http::header::{
    ACCEPT_RANGES, CACHE_CONTROL, CONTENT_TYPE, ETAG, EXPIRES, HeaderMap, HeaderValue,
    LAST_MODIFIED, WARNING,
};
use http::{HeaderName, Method, StatusCode};

use super::{API_VERSION, DIGEST, Question, Verdict};

/// What of a registry's answer is said again to clients. Cookies, for one, are not.
const SAID_AGAIN: [HeaderName; 9] = [
    ACCEPT_RANGES,
    CACHE_CONTROL,
    CONTENT_TYPE,
    ETAG,
    EXPIRES,
    LAST_MODIFIED,
    // The registry's words to the user, by the distribution specification.
    WARNING,
    DIGEST,
    API_VERSION,
];

/// Asks the registry.
pub(super) async fn blob(upstream: &Upstream, origin: &BlobOrigin, question: &Question) -> Verdict {
    let Some(_turn) = upstream.question(&question.repository.registry).await else {
        return Verdict::PassThrough;
    };
    match head_or_first_byte(upstream, origin, &[]).await {
        Ok(asked) => verdict(asked, question).await,
        Err(error) => unanswered(error),
    }
}

/// Asks a source about a file that is named by its URL.
pub(super) async fn file(upstream: &Upstream, origin: &BlobOrigin, source: &str) -> Verdict {
    let Some(_turn) = upstream.question(source).await else {
        return Verdict::PassThrough;
    };
    // A wrong password is one failed login: some servers lock an account after a few.
    let asked = match head_or_first_byte(upstream, origin, &[StatusCode::UNAUTHORIZED]).await {
        Ok(asked) => asked,
        Err(error) => return unanswered(error),
    };
    if !asked.response.status().is_success() {
        return refused(asked).await;
    }
    let (length, mut headers) = (asked.blob_length(), asked.response.headers().clone());
    // The answer's own framing is not that of what the client gets.
    strip_hop_by_hop(&mut headers);
    match length {
        _ if is_encoded(&headers) => Verdict::PassThrough,
        Some(length) if length > 0 => Verdict::Granted { length, headers },
        None if asked.response.status() == StatusCode::OK => Verdict::Unmeasured { headers },
        _ => Verdict::PassThrough,
    }
}

/// HEAD, or the blob's first byte where HEAD says too little: some registries do not know it, some redirect it to a URL
/// that was signed for GET, a refusal of HEAD comes without the document that tells the client why, and some servers tell the
/// length with ranges only. What is `final_to_head` is not asked again.
async fn head_or_first_byte(
    upstream: &Upstream,
    origin: &BlobOrigin,
    final_to_head: &[StatusCode],
) -> Result<Asked, OriginError> {
    let asked = upstream.follow(&Method::HEAD, origin, None).await?;
    let status = asked.response.status();
    // A registry that limits the rate is not asked again.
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

async fn verdict(asked: Asked, question: &Question) -> Verdict {
    if !asked.response.status().is_success() {
        return refused(asked).await;
    }
    let headers = asked.response.headers();
    let another = headers
        .get(DIGEST)
        .is_some_and(|said| said.as_bytes() != question.digest.to_string().as_bytes());
    match asked.blob_length() {
        Some(length) if length > 0 && !is_encoded(headers) && !another => Verdict::Granted {
            length,
            headers: said_again(headers),
        },
        _ => Verdict::PassThrough,
    }
}

async fn refused(asked: Asked) -> Verdict {
    match asked.refusal().await {
        OriginError::Refused { answer, .. } => Verdict::Refused(*answer),
        // An empty blob, for one, has no first byte.
        error => unanswered(error),
    }
}

/// Where the registry is there, or the agent does not connect to it, what it says to the client itself is what helps.
fn unanswered(error: OriginError) -> Verdict {
    // One that limits the rate or is overloaded has not said whether the client may have it.
    let undecided = error.is_down() || matches!(error, OriginError::Busy { .. });
    if undecided {
        Verdict::Unavailable(Arc::new(error))
    } else {
        Verdict::PassThrough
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
    // Whatever the registry can do, the agent serves ranges.
    said.insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    said
}
