//! The HTTP headers that the agent and darter's own commands exchange, and helpers for any header.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderMap, HeaderName, HeaderValue};

/// Asks the agent to serve a request from the swarm, whatever the configuration's `rules` say.
/// `darter get` sends it, as does a preheat of a file. The value is a URL-encoded form with
/// optional fields: the file's `digest`, an `identifier` (any text with which the user tells apart
/// different files that one URL serves), and a `filter` that lists the query parameters to ignore
/// when URLs are compared. The agent does not forward the header.
pub const FILE_REQUEST_HEADER: HeaderName = HeaderName::from_static("darter-file");

/// A response header with the URL at which a client that has sent [`FILE_REQUEST_HEADER`] can poll
/// the progress of its download.
pub const PROGRESS_URL_HEADER: HeaderName = HeaderName::from_static("darter-progress");

/// A response header with the URL of the model hub behind an agent's endpoint `/hf`. To ask for
/// that URL, a client sends an `OPTIONS *` request that has this same header, with any value.
pub const HUB_URL_HEADER: HeaderName = HeaderName::from_static("darter-hub");

/// Marks a stale response. The value is `down` if the upstream is down, or `limiting` if it
/// rate-limits this client. Unless the response is a challenge or a token, `; age=` follows, with
/// the seconds since the upstream last confirmed the response.
pub const STALE_RESPONSE_HEADER: HeaderName = HeaderName::from_static("darter-stand-in");

/// Returns the elements of a comma-separated header, from all of its lines and in lower case.
pub fn list_elements<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> impl Iterator<Item = String> + use<'a> {
    let values = headers.get_all(name).iter();
    let elements = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    let elements = elements.map(|element| String::from_utf8_lossy(element).trim().to_lowercase());
    elements.filter(|element| !element.is_empty())
}

/// Replaces the values of received headers with copies, so that they can be cached. A received
/// value is a slice of its connection's read buffer, and would keep that whole buffer alive.
pub fn detach_from_read_buffer(headers: &mut HeaderMap) {
    for value in headers.values_mut() {
        if let Ok(copy) = HeaderValue::from_bytes(value.as_bytes()) {
            *value = copy;
        }
    }
}

/// The maximum size of one entry in the proxy's in-memory caches of grants and refusals. A larger
/// response is not cached there.
const ENTRY_BYTES_MAX: usize = 4096;

/// Returns whether these headers, together with `other_bytes` of other data such as a body, are
/// small enough for an entry of the proxy's caches of grants and refusals.
#[must_use]
pub fn fits_in_cache_entry(headers: &HeaderMap, other_bytes: usize) -> bool {
    let field_sizes = headers
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len());
    other_bytes + field_sizes.sum::<usize>() <= ENTRY_BYTES_MAX
}

/// Returns the value of a Basic `Authorization` header.
#[must_use]
pub fn basic_authorization(user: &str, password: &str) -> String {
    format!("Basic {}", STANDARD.encode(format!("{user}:{password}")))
}
