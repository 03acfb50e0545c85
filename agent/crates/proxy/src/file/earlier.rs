//! Computes a file's *earlier name*: the task ID under which darter 0.1.0 (commit 2c327da), the
//! *earlier release*, has cached the file. With it, an upgraded agent still finds such files.
//!
//! The earlier name is a hash of the URL including its signature, and of more request headers than
//! the current name from `name::for_version`. It is therefore at least as specific, and lets no
//! client read a file that the current name would keep from it. But the hash leaves out two of the
//! `FileHints`: the digest that a client expects, and the client's own *filter*, which lists query
//! parameters that the agent is to ignore. A client can choose both freely, and must not share a
//! task with clients that have chosen otherwise. So a request with either hint has no earlier name.
//! A filter from the operator's rules is trusted.

use darter_tracker::TaskId;
use darter_upstream::{UpstreamRequest, strip_credentials};
use http::HeaderMap;

use super::name::{NameHasher, strip_parameters};
use crate::client_request::FileHints;

/// Headers that the earlier release hashes as credentials. This release does not count them as
/// credentials, because they do not identify a client.
const FORMER_CREDENTIAL_HEADERS: [&str; 6] = [
    "cache-store",
    "docker-distribution-api-version",
    "expires",
    "priority",
    "sec-fetch-mode",
    "x-goog-api-client",
];

/// Returns the earlier name of a file. The caller may use that name only if the file has a current
/// name too, which shows that the file may be shared.
pub(super) fn task_in_earlier_release(
    request: &UpstreamRequest,
    hints: &FileHints,
    response_headers: &HeaderMap,
    length: u64,
) -> Option<TaskId> {
    let has_client_filter = !hints.is_operator_filter && !hints.filter.is_empty();
    if hints.digest.is_some() || has_client_filter {
        return None;
    }
    let strips_signature = false;
    let url = strip_parameters(&request.url.to_string(), &hints.filter, strips_signature);
    let file_version = request.version.as_ref()?.value().as_bytes();
    // Of the hints, this hashes only `identifier`, a text with which a client tells apart files
    // that have the same URL. The filter has shortened the URL, but is not hashed itself.
    let mut name = NameHasher::for_version(&url, hints, file_version, length);
    // This hashes the headers that the response's `Vary` lists, and gives `None` for `Vary: *`.
    // `headers_to_hash_or_seal` returns the request's headers, plus its delegation and its client
    // certificate in the shape of headers.
    name.add_varying_headers(&request.headers_to_hash_or_seal(), response_headers)?;
    if let Some(credential_hash) = credential_hash(&request.headers_to_hash_or_seal()) {
        name.add_field(credential_hash.as_bytes());
    }
    Some(name.task())
}

/// Hashes the client's credentials as the earlier release does. Returns `None` if the client has
/// none.
fn credential_hash(headers: &HeaderMap) -> Option<blake3::Hash> {
    let mut without_credentials = headers.clone();
    strip_credentials(&mut without_credentials);
    let mut credential_names: Vec<&str> = headers.keys().map(|name| name.as_str()).collect();
    credential_names.retain(|name| {
        !without_credentials.contains_key(*name) || FORMER_CREDENTIAL_HEADERS.contains(name)
    });
    credential_names.sort_unstable();
    let mut hasher = NameHasher {
        hasher: blake3::Hasher::new(),
    };
    for name in &credential_names {
        for value in headers.get_all(*name) {
            hasher.add_field(name.as_bytes());
            hasher.add_field(value.as_bytes());
        }
    }
    (!credential_names.is_empty()).then(|| hasher.hasher.finalize())
}
