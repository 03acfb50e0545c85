//! Checks that a client may read a file. A HEAD describes the file, but only a GET proves access.
//!
//! The comparison of a cached file's ends is such a GET. Without one, the upstream must have sent
//! some bytes for the client's URL and credentials within the last [`GRANT_TTL`], to any member. A
//! fetch of pieces counts, so nodes that download the file together need no further request. A 304
//! for the file's `ETag` counts too.
//!
//! A member that has got such a response records the time of that response in a *note*. A note is a
//! short value that a home keeps in memory, and that any member can read. This note's key is a hash
//! of the URL and the credentials (`name::all_versions_key`).

use std::time::Duration;

use darter_common::headers::list_elements;
use darter_upstream::UpstreamRequest;
use futures_util::FutureExt as _;
use http::header::{ACCEPT_RANGES, AUTHORIZATION, ETAG, IF_NONE_MATCH, RANGE};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use tokio::time::{Instant, timeout};
use tracing::Instrument as _;

use super::name;
use crate::adapter::{Content, Services};
use crate::authorize::{AccessResult, GRANT_TTL, check_file};
use crate::signed::is_signed_for_one_method;

/// How long the agent waits for a note before it asks the upstream too. This also limits how long a
/// client waits while a note is written. A live home responds within milliseconds.
const NOTE_TIMEOUT: Duration = Duration::from_millis(100);

/// Asks the upstream to describe the file, with a HEAD where that is enough. A request that is
/// likely to be refused is checked with a GET, because the refusal of a HEAD has no body for the
/// client.
///
/// Returns `None` if only the HEAD was refused, so that a GET must decide.
pub(super) async fn describe(
    services: &Services,
    request: &UpstreamRequest,
) -> Option<AccessResult> {
    // This table has two kinds of keys. `account`, a hash of the host and the credentials, maps to
    // `true` once the host has accepted those credentials. A request's `url_and_credentials_hash`
    // maps to `false` if the first `check_file` below got a 401 or 403 the last time that it ran.
    let hints = &services.authorizer.file_checks.head_or_get_hints;
    let host = request.url.host().unwrap_or_default().as_bytes();
    let account = blake3::keyed_hash(request.credential_hash().as_bytes(), host);
    // A password that the server has not yet accepted may be refused, so it is checked with a GET.
    // That rule does not apply to a signed URL, or to a token or signature in a header. These may
    // work only once, and the GET would use them up. A URL with any query counts as signed.
    let has_password =
        list_elements(&request.headers, &AUTHORIZATION).any(|value| value.starts_with("basic "));
    let is_new_password =
        has_password && request.url.query().is_none() && hints.get(&account).is_none();
    let may_be_refused =
        is_new_password || hints.get(&request.url_and_credentials_hash()) == Some(false);
    let by_get = may_be_refused || request.url.query().is_some_and(is_signed_for_one_method);
    let access_result = check_file(&services.upstream, request, by_get).await;
    hints.lock().pop(&request.url_and_credentials_hash());
    match &access_result {
        AccessResult::Granted { .. } | AccessResult::UnknownLength { .. } => {
            hints.insert(account, true);
            // A new password was checked with a GET for one byte, whose response lacks the
            // checksums of the whole file. The response to a HEAD has them.
            let is_second_check_by_get = false;
            if is_new_password
                && let head_result @ AccessResult::Granted { .. } =
                    check_file(&services.upstream, request, is_second_check_by_get).await
            {
                return Some(head_result);
            }
        }
        AccessResult::Refused(response) => {
            let status = response.status();
            if status == StatusCode::UNAUTHORIZED || by_get && status == StatusCode::FORBIDDEN {
                hints.insert(request.url_and_credentials_hash(), false);
            }
            // A second failed attempt could lock the account. Any query may hold a token.
            let has_credentials = request.has_credentials() || request.url.query().is_some();
            let is_final = by_get || has_credentials && status == StatusCode::UNAUTHORIZED;
            if !is_final {
                return None;
            }
        }
        _ => {}
    }
    Some(access_result)
}

/// Returns whether the client may read `file`. `started_at` is when the agent began to open the
/// file in the swarm for this client.
pub(super) async fn confirm_read_access(
    services: &Services,
    file: &Content,
    started_at: Instant,
) -> bool {
    let request = &file.upstream_request;
    // This table says when an upstream last sent bytes for a URL and credentials.
    let last_granted_at = &services.upstream.last_granted_at;
    let checks_in_flight = &services.authorizer.file_checks_in_flight;
    let check = async {
        let note = read_note(services, request).shared();
        if let Ok(Some(granted_at)) = timeout(NOTE_TIMEOUT, note.clone()).await {
            return Some(granted_at);
        }
        // There is no note yet, or the home is slow or dead. So the upstream is asked too.
        tokio::select! {
            Some(granted_at) = note => Some(granted_at),
            Some(granted_at) = read_first_byte(services, file) => Some(granted_at),
            else => None,
        }
    };
    let granted_at = match last_granted_at.get(&request.url_and_credentials_hash()) {
        Some(granted_at) if granted_at.elapsed() < GRANT_TTL => Some(granted_at),
        _ => {
            checks_in_flight
                .run_or_join_sharing_result(request.url_and_credentials_hash(), check)
                .await
        }
    };
    let Some(granted_at) = granted_at else {
        return false;
    };
    last_granted_at.insert(request.url_and_credentials_hash(), granted_at);
    // The note is written only if the upstream has sent bytes since `started_at`. An earlier time
    // stems from an earlier request or from the note itself, and so is no news to other members.
    if granted_at >= started_at {
        let encoded_age = postcard::to_vec(&granted_at.elapsed()).ok();
        let blobs = services.blobs.clone();
        let write_note = blobs.write_note(name::all_versions_key(request), encoded_age);
        // The client waits for the write, so that the next node to check this URL finds the note.
        // The wait is limited, because a dead home must not hold up this client.
        let write_note = tokio::spawn(write_note.in_current_span());
        let _ = timeout(NOTE_TIMEOUT, write_note).await;
    }
    true
}

/// Returns when a member got bytes for `request`, if that was within `GRANT_TTL`. The note's text
/// is the time from the arrival of the bytes to the writing of the note. The home reports the time
/// since that writing. Their sum is the time since the bytes arrived.
async fn read_note(services: &Services, request: &UpstreamRequest) -> Option<Instant> {
    let blobs = services.blobs.clone();
    let asked_at = Instant::now();
    let note = blobs.read_note(name::all_versions_key(request)).await?;
    let grant_age = note
        .age
        .checked_add(postcard::from_bytes(&note.text).ok()?)?;
    asked_at
        .checked_sub(grant_age)
        .filter(|_| grant_age < GRANT_TTL)
}

/// Requests the first byte. Returns the time of the request, if the response is the file and not a
/// sign-in page.
async fn read_first_byte(services: &Services, file: &Content) -> Option<Instant> {
    let grant = file.grant.as_ref().ok()?;
    let mut extra_headers = HeaderMap::from_iter([(RANGE, HeaderValue::from_static("bytes=0-0"))]);
    // An upstream without ranges would send the whole file, so its request is made conditional on
    // the file's `ETag`. A server sends a 304 only after it has authorized the client (RFC 9110,
    // 13.2.1). `If-Modified-Since` would not do, because a sign-in page that is older than the file
    // would yield a 304 too.
    let serves_ranges = list_elements(&grant.headers, &ACCEPT_RANGES).any(|unit| unit == "bytes");
    let etag = grant.headers.get(ETAG).filter(|_| !serves_ranges);
    extra_headers.extend(etag.map(|etag| (IF_NONE_MATCH, etag.clone())));
    let upstream = &services.upstream;
    let requested_at = Instant::now();
    // `followed` is the final response, after any redirects.
    let followed = upstream.request_following_redirects(
        &Method::GET,
        &file.upstream_request,
        Some(extra_headers),
    );
    let followed = followed.await.ok()?;
    let has_expected_length = grant.length.is_none() || grant.length == followed.blob_length();
    let is_not_modified = etag.is_some() && followed.response.status() == StatusCode::NOT_MODIFIED;
    (is_not_modified
        || has_expected_length && followed.is_success_for_required_version(&file.upstream_request))
    .then_some(requested_at)
}
