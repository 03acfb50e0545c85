//! The task name under which darter's release at commit 2c327da cached a file. An upgraded agent
//! still finds such files in its cache.
//!
//! That name covers the whole URL with its signature, and more of the headers. It is therefore at
//! least as specific as the current one from `name::for_version`, and gives no client access to
//! anything more. But the earlier name does not show which digest a client has given, or which
//! query parameters the client has chosen to filter out. A client can choose both freely, so a
//! request with either has no earlier name.

use darter_common::cache_control::CacheControl;
use darter_tracker::TaskId;
use darter_upstream::{UpstreamRequest, strip_credentials};
use http::HeaderMap;

use super::name::{NameHasher, strip_parameters};
use crate::client_request::FileHints;

/// Headers with constant values that counted as credentials in that release.
const FORMER_CREDENTIALS: [&str; 6] = [
    "cache-store",
    "docker-distribution-api-version",
    "expires",
    "priority",
    "sec-fetch-mode",
    "x-goog-api-client",
];

/// Returns the earlier name of a file. The caller may use it only if the file has a current name
/// too, which shows that the file may be shared.
pub(super) fn task_in_earlier_release(
    request: &UpstreamRequest,
    hints: &FileHints,
    response: &HeaderMap,
    length: u64,
) -> Option<TaskId> {
    if hints.digest.is_some() || !(hints.is_operator_filter || hints.filter.is_empty()) {
        return None;
    }
    // `false` leaves the parameters of a signature in the URL.
    let url = strip_parameters(&request.url.to_string(), &hints.filter, false);
    let version = request.version.as_ref()?.value().as_bytes();
    let mut name = NameHasher::for_version(&url, hints, version, length);
    // The stored headers also include the request's delegation and client certificate.
    name.add_varying_headers(&request.headers_to_hash_or_seal(), response)?;
    if let Some(credential_hash) = credential_hash(&request.headers_to_hash_or_seal())
        && !CacheControl::from_headers(response).is_public
    {
        name.add_field(credential_hash.as_bytes());
    }
    Some(name.task())
}

/// Hashes the client's credentials as that release did. Returns `None` if the client has none.
fn credential_hash(headers: &HeaderMap) -> Option<blake3::Hash> {
    let mut without_credentials = headers.clone();
    strip_credentials(&mut without_credentials);
    let mut names: Vec<&str> = headers.keys().map(|name| name.as_str()).collect();
    names.retain(|name| {
        !without_credentials.contains_key(*name) || FORMER_CREDENTIALS.contains(name)
    });
    names.sort_unstable();
    let mut hasher = NameHasher {
        hasher: blake3::Hasher::new(),
    };
    for name in &names {
        for value in headers.get_all(*name) {
            hasher.add_field(name.as_bytes());
            hasher.add_field(value.as_bytes());
        }
    }
    (!names.is_empty()).then(|| hasher.hasher.finalize())
}
