//! Keeps web pages away from the agent's own web origin, which is its scheme, host and port.
//!
//! The agent serves all mirrored registries and all endpoints under that origin. Without this
//! module, a web page that one of these upstreams serves could read from all the others. The agent
//! would forward the page's requests from this node's IP address, and with the agent's credentials.

use darter_upstream::retain_headers;
use http::header::{CONTENT_SECURITY_POLICY, HeaderMap, HeaderName, HeaderValue};

use crate::outcome::Refusal;

/// The Fetch Metadata header in which a browser says how the page that has caused a request relates
/// to the requested URL, such as `cross-site`. It is `none` if the user has caused the request.
const FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

const RESOURCE_POLICY: HeaderName = HeaderName::from_static("cross-origin-resource-policy");

/// Refuses a request that a web page has caused.
pub(crate) fn refuse_web_page_request(request_headers: &HeaderMap) -> Result<(), Refusal> {
    if request_headers
        .get_all(FETCH_SITE)
        .iter()
        .any(|site| site != "none")
    {
        return Err(Refusal::RequestFromWebPage);
    }
    Ok(())
}

/// Makes a response run no script and be unreadable to other sites. [`refuse_web_page_request`]
/// alone is not enough. Browsers send no `Sec-Fetch-Site` over plain HTTP to a host other than
/// localhost, and send `none` after a redirect from an address that the user has typed.
pub(crate) fn add_sandbox_headers(response_headers: &mut HeaderMap) {
    retain_headers(response_headers, |name| {
        !name.as_str().starts_with("access-control-")
    });
    response_headers.append(CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
    response_headers.insert(RESOURCE_POLICY, HeaderValue::from_static("same-origin"));
}
