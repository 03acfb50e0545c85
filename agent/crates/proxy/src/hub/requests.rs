//! Derives the agent's requests to the hub from a client's.

use darter_upstream::UpstreamRequest;
use http::header::{ACCEPT, ACCEPT_ENCODING, RANGE};
use http::{HeaderValue, Uri};

use crate::client_request::CONDITIONAL_HEADERS;

/// Returns a request with the headers and credentials of the client's `original` request. It asks
/// for the plain bytes of the file at `url`, and not for compressed bytes or the file's metadata.
pub(super) fn uncompressed_file_request(original: &UpstreamRequest, url: Uri) -> UpstreamRequest {
    let mut headers = original.headers.clone();
    headers.insert(ACCEPT, HeaderValue::from_static("*/*"));
    headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
    UpstreamRequest {
        auth: original.auth.clone(),
        ..UpstreamRequest::new(url, headers)
    }
}

/// Like `uncompressed_file_request`, but without the client's range and conditions. The agent uses
/// it for requests of its own with the client's credentials.
pub(super) fn whole_unconditional_request(original: &UpstreamRequest, url: Uri) -> UpstreamRequest {
    let mut request = uncompressed_file_request(original, url);
    for name in CONDITIONAL_HEADERS.into_iter().chain([RANGE]) {
        request.headers.remove(name);
    }
    request
}
