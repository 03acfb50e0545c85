//! Checks that a client may read a file. A HEAD describes the file, but only bytes prove access.
//!
//! The upstream must have sent some bytes for the client's URL and credentials within
//! [`GRANT_TTL`], to any member. A fetch of pieces counts, so nodes that download the file together
//! need no further request, and a URL that works only once can be shared. Members tell each other
//! of such bytes with a *note*: a short value that the file's home keeps for the cluster
//! (`Pulls::read_or_write_note`).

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

/// How long a client waits for a home to read or write a note. A live home takes milliseconds.
const NOTE_TIMEOUT: Duration = Duration::from_millis(100);

/// Asks the upstream to describe the file, with a HEAD where that is enough.
///
/// With `by_get`, the check is a GET. A client needs that if it shares its task with clients that
/// have other credentials, because the task's name then says nothing about this client's access. A
/// request that is likely to be refused is checked with a GET too, because the refusal of a HEAD
/// has no body for the client.
pub(super) async fn describe(
    services: &Services,
    file: &UpstreamRequest,
    by_get: bool,
) -> AccessResult {
    // This table has `true` for an *account* (a server and credentials) that its server has
    // accepted, and `false` for the key of a request whose last check was refused.
    let accepted = &services.authorizer.file_checks.head_or_get_hints;
    let server = file.url.host().unwrap_or_default().as_bytes();
    let account = blake3::keyed_hash(file.credential_hash().as_bytes(), server);
    // A password that the server has not yet accepted is checked with a GET. Other credentials are
    // not, because a signed URL, a token or a signature may work only once.
    let has_password =
        list_elements(&file.headers, &AUTHORIZATION).any(|value| value.starts_with("basic "));
    let is_new_password =
        has_password && file.url.query().is_none() && accepted.get(&account).is_none();
    let may_be_refused =
        is_new_password || accepted.get(&file.url_and_credentials_hash()) == Some(false);
    let access_result = check_file(&services.upstream, file, by_get || may_be_refused).await;
    accepted.lock().pop(&file.url_and_credentials_hash());
    match &access_result {
        AccessResult::Granted { headers, .. } | AccessResult::UnknownLength { headers } => {
            accepted.insert(account, true);
            // A response with `Cache-Control: public` makes the client share its task across
            // credentials.
            let needs_get = by_get || name::is_shared_as_public(file, headers);
            // The check may only have been a HEAD, and its response has shown that a GET is needed.
            if needs_get && !by_get && !may_be_refused {
                return check_file(&services.upstream, file, true).await;
            }
            // The GET was for one byte, so it lacks the checksums of the whole file. A HEAD has
            // them.
            if is_new_password
                && !needs_get
                && let head @ AccessResult::Granted { .. } =
                    check_file(&services.upstream, file, false).await
            {
                return head;
            }
        }
        AccessResult::Refused(response) if matches!(response.status().as_u16(), 401 | 403) => {
            accepted.insert(file.url_and_credentials_hash(), false);
        }
        _ => {}
    }
    access_result
}

/// Returns whether the client may read `file`, which the swarm began to open at `started_at`.
pub(super) async fn confirm_read_access(
    services: &Services,
    file: &Content,
    started_at: Instant,
) -> bool {
    let request = &file.upstream_request;
    // This table says when an upstream last sent bytes for a URL and credentials.
    let fetched_at = &services.upstream.last_granted_at;
    let checks_in_flight = &services.authorizer.file_checks_in_flight;
    let check = async {
        let note = read_note(services, request).shared();
        if let Ok(Some(at)) = timeout(NOTE_TIMEOUT, note.clone()).await {
            return Some(at);
        }
        // The home may be dead, so the upstream is asked too. The wait for the note continues,
        // because the URL may work only once. If another member has used it, the upstream refuses
        // it now, and only the note can prove access.
        tokio::select! {
            Some(at) = note => Some(at),
            Some(at) = read_first_byte(services, file) => Some(at),
            else => None,
        }
    };
    let read_at = match fetched_at.get(&request.url_and_credentials_hash()) {
        Some(at) if at.elapsed() < GRANT_TTL => Some(at),
        _ => {
            checks_in_flight
                .run_or_join_shared(request.url_and_credentials_hash(), check)
                .await
        }
    };
    let Some(read_at) = read_at else {
        return false;
    };
    fetched_at.insert(request.url_and_credentials_hash(), read_at);
    // The note is written only if the upstream has sent bytes since this request began. An earlier
    // time tells the other members nothing new.
    if read_at >= started_at {
        let age = postcard::to_stdvec(&read_at.elapsed()).ok();
        let blobs = services.blobs.clone();
        let write_note = blobs.note(name::for_any_version(request), age);
        // The next node should find the note, but a dead home must not hold up this client.
        let write_note = tokio::spawn(write_note.in_current_span());
        let _ = timeout(NOTE_TIMEOUT, write_note).await;
    }
    true
}

/// Returns when a member recently got bytes for `request`. The note says how long before its
/// writing the bytes arrived, and the home says how old the note is. The sum of both is the age of
/// the bytes.
async fn read_note(services: &Services, request: &UpstreamRequest) -> Option<Instant> {
    let blobs = services.blobs.clone();
    let asked_at = Instant::now();
    // With `None`, the note is only read. A missing note is empty, and so does not decode.
    let (text, age) = blobs.note(name::for_any_version(request), None).await;
    let age = age.checked_add(postcard::from_bytes(&text).ok()?)?;
    asked_at.checked_sub(age).filter(|_| age < GRANT_TTL)
}

/// Requests the first byte. Returns the time of the request, if the response is the file and not a
/// sign-in page.
async fn read_first_byte(services: &Services, file: &Content) -> Option<Instant> {
    let grant = file.grant.as_ref().ok()?;
    let mut extra_headers = HeaderMap::from_iter([(RANGE, HeaderValue::from_static("bytes=0-0"))]);
    // An upstream without ranges would send the whole file, so it gets a condition. A server sends
    // a 304 only after it has authorized the client (RFC 9110, 13.2.1). A date would not do as the
    // condition, because an older sign-in page would meet it too.
    let has_ranges = list_elements(&grant.headers, &ACCEPT_RANGES).any(|unit| unit == "bytes");
    let tag = grant.headers.get(ETAG).filter(|_| !has_ranges);
    extra_headers.extend(tag.map(|tag| (IF_NONE_MATCH, tag.clone())));
    let upstream = &services.upstream;
    let requested_at = Instant::now();
    let followed = upstream.request_blob(&Method::GET, &file.upstream_request, Some(extra_headers));
    let followed = followed.await.ok()?;
    let has_length = grant.length.is_none() || grant.length == followed.blob_length();
    let is_not_modified = tag.is_some() && followed.response.status() == StatusCode::NOT_MODIFIED;
    (is_not_modified
        || has_length && followed.is_success_for_required_version(&file.upstream_request))
    .then_some(requested_at)
}
