//! Keeps web pages away from the agent's own web origin, which is its scheme, host and port.
//!
//! All mirrored hosts and all endpoints share that origin. A page that one of them serves could
//! otherwise read from all the others, with this node's address and the agent's credentials.

use darter_upstream::retain_headers;
use http::header::{CONTENT_SECURITY_POLICY, HeaderMap, HeaderName, HeaderValue};

use crate::outcome::Refusal;

/// Says how the page that made a browser send a request relates to its target, such as
/// `cross-site`. It is `none` if the user caused the request (Fetch Metadata).
const FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

const RESOURCE_POLICY: HeaderName = HeaderName::from_static("cross-origin-resource-policy");

/// Refuses a request that a web page has caused.
pub(crate) fn refuse_web_page_request(request: &HeaderMap) -> Result<(), Refusal> {
    if request
        .get_all(FETCH_SITE)
        .iter()
        .any(|site| site != "none")
    {
        return Err(Refusal::RequestFromWebPage);
    }
    Ok(())
}

/// Makes a response run no script and be unreadable to other sites. [`refuse_web_page_request`]
/// alone is not enough. Browsers send no `Sec-Fetch-Site` over plain HTTP to another host, and send
/// `none` after a redirect from an address that the user has typed.
pub(crate) fn add_sandbox_headers(response: &mut HeaderMap) {
    retain_headers(response, |name| {
        !name.as_str().starts_with("access-control-")
    });
    response.append(CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
    response.insert(RESOURCE_POLICY, HeaderValue::from_static("same-origin"));
}
