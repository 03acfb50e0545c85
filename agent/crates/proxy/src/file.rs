//! The adapter for files. As far as HTTP's caching rules allow, a file is shared through the swarm
//! if one of the operator's rules (`identify::rules`) matches it, or if `darter get` requests it.
//!
//! Every request needs an *access check*, in which the agent asks the upstream with the client's
//! own URL and headers. A client therefore receives only files that the upstream would serve to it.
//! A changed file is a new task, so versions never mix.
//!
//! The module `access` makes the checks, `name` decides which requests share a task, and `ends`
//! notices a change that the file's validator hides. `earlier` computes the task under which an
//! earlier release of darter has cached a file.
//!
//! A bypass has the reason `Unusual` if only the upstream can answer the request, and `Unsuited` if
//! the response is unsuited for sharing.

mod access;
mod earlier;
pub(crate) mod ends;
pub(crate) mod name;

use std::ops::ControlFlow::{self, Break, Continue};
use std::time::Duration;

use darter_common::headers::list_elements;
use darter_common::quirks::Quirk;
use darter_exchange::pull::PullError;
use darter_metrics::MissReason;
use darter_upstream::{FileVersion, UpstreamRequest};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http::header::{
    ACCEPT_ENCODING, AUTHORIZATION, CONTENT_LOCATION, CONTENT_TYPE, DATE, ETAG, HeaderMap,
    HeaderValue, IF_MATCH, IF_MODIFIED_SINCE, IF_NONE_MATCH, IF_UNMODIFIED_SINCE, LAST_MODIFIED,
    VARY,
};
use http::{HeaderName, StatusCode};
use tokio::time::{Instant, sleep};

use self::ends::Comparison;
use crate::adapter::{Adapter, Content, ContentKind, Description, Grant, Services, VersionGuard};
use crate::authorize::{AccessResult, check_file, destination};
use crate::client_request::ClientRequest;
use crate::open::SWARM_FILE_BYTES_MIN;
use crate::outcome::{Failure, Reply, ServedFrom};
use crate::{open, range};

/// Text up to this length bypasses the swarm if the upstream would compress it. Longer text is
/// usually data that many nodes need, and so is shared anyway.
const BYPASSED_TEXT_BYTES_MAX: u64 = 64 << 20;

/// Shorter ranges are forwarded. One request for them is cheaper than the three that check a cached
/// file.
const SWARM_RANGE_BYTES_MIN: u64 = 1 << 20;

/// Conditional headers left to the upstream. The agent itself evaluates `If-Match` and `If-Range`,
/// against the version that the access check has found.
const UPSTREAM_CONDITIONS: [HeaderName; 3] =
    [IF_NONE_MATCH, IF_MODIFIED_SINCE, IF_UNMODIFIED_SINCE];

/// The adapter for a GET of a file.
pub(crate) struct FileAdapter<'a> {
    pub(crate) services: &'a Services,
}

impl Adapter for FileAdapter<'_> {
    fn describe<'a>(
        &'a self,
        client_request: &'a ClientRequest,
    ) -> BoxFuture<'a, Result<Description, Failure>> {
        Box::pin(async move {
            let services = self.services;
            let client_headers = client_request.headers();
            // The hints are what is known of the file beyond its URL, such as its digest. They come
            // from `darter get`, a preheat, a rule, or a link in a package index.
            let hints = &client_request.hints;
            let bypass = async |reason| {
                let reply = services.forwarder.forward(client_request, Some(reason));
                Ok(reply.await?.into())
            };
            let redirect_key = |path: &str| {
                blake3::hash(format!("{}{path}", client_request.contacted_server).as_bytes())
            };
            // By the configuration, a path that no rule matches bypasses the swarm (`Unruled`). But
            // a path to which the agent has redirected a client is shared like the file that the
            // client first requested.
            let is_redirect_target = services
                .swarm_redirect_targets
                .get(&redirect_key(client_request.url().path()))
                .is_some();
            if let Some(reason) = client_request.configured_bypass
                && (reason != MissReason::Unruled || !is_redirect_target)
            {
                return bypass(reason).await;
            }
            let requested = range::parse_range_header(client_headers);
            if !requested.is_servable_by_agent()
                || client_request.has_any_header(&UPSTREAM_CONDITIONS)
            {
                return bypass(MissReason::Unusual).await;
            }
            // These are the request's properties that affect how the swarm serves it, such as
            // whether the client may be resuming a download.
            let intent = client_request.read_intent();
            let is_download = requested.bytes_max() == u64::MAX || intent.resumes_with_closed_range;
            let is_object = hints.object_bytes.is_some();
            if !is_download && requested.bytes_max() < SWARM_RANGE_BYTES_MIN
                || hints
                    .object_bytes
                    .is_some_and(|bytes| bytes < SWARM_FILE_BYTES_MIN)
            {
                return bypass(MissReason::Small).await;
            }
            let access_result = match check_access(services, client_request).boxed().await? {
                Continue(access_result) => access_result,
                Break(own_reply) => return Ok(own_reply.into()),
            };
            let (length, mut headers) = match access_result {
                AccessResult::Granted { length, headers } => (Some(length), headers),
                AccessResult::UnknownLength { headers } => (None, headers),
                AccessResult::Refused(response)
                    if refusal_applies_to_client(
                        response.status(),
                        &client_request.upstream_request,
                    ) =>
                {
                    return Err(Failure::refused_by_upstream(response));
                }
                AccessResult::Refused(_) => return bypass(MissReason::Unusual).await,
                AccessResult::MustForward => return bypass(MissReason::Unsuited).await,
                AccessResult::Unavailable(error) => return Err(error.into()),
            };
            // A file that is still being written keeps its date, and nginx its `ETag`, until the
            // second ends. A later change makes the download fail its validator.
            if !is_object
                && headers
                    .get(LAST_MODIFIED)
                    .is_some_and(|modified| headers.get(DATE) == Some(modified))
            {
                sleep(Duration::from_secs(1)).await;
            }
            // The check has added two headers. An internal one lists the *destinations*, the URLs
            // to which the file's redirects have led. `Content-Location` has the path of the
            // redirect's target, if the target is on the same server and has no query.
            let destinations = destination::take_from_headers(&mut headers);
            // `hints.filter` names the query parameters that do not identify the file. Only those
            // are removed. The parameters that sign a presigned URL stay, unless the filter names
            // them.
            let strips_signature = false;
            let without_filtered_parameters =
                |url: &String| name::strip_parameters(url, &hints.filter, strips_signature);
            let destinations = Vec::from_iter(destinations.iter().map(without_filtered_parameters));
            if let Some(location) = redirect_path(client_request, headers.remove(CONTENT_LOCATION))
            {
                services
                    .swarm_redirect_targets
                    .insert(redirect_key(&location), ());
                return Ok(Reply::redirect(location).into());
            }
            if !is_object && is_html(&headers) || !if_match_holds(client_headers, &headers) {
                return bypass(MissReason::Unusual).await;
            }
            // `darter get`, and a client that knows the digest, want the file's exact bytes. They
            // check its digest or its version themselves.
            let client_verifies = hints.is_named_as_file || hints.digest.is_some();
            let is_short = length.is_some_and(|length| length <= BYPASSED_TEXT_BYTES_MAX);
            if !client_verifies && is_short && is_compressed_for(client_headers, &headers) {
                return bypass(MissReason::Unsuited).await;
            }
            let mut upstream_request = client_request.upstream_request.clone();
            upstream_request.version = FileVersion::from_response(&headers);
            upstream_request.is_listed_object = is_object;
            let earlier_task = length.filter(|_| !is_object).and_then(|length| {
                earlier::task_in_earlier_release(&upstream_request, hints, &headers, length)
            });
            // Without a task, the file cannot be shared, and `open` reads it from the upstream.
            let mut task = name::for_version(&upstream_request, hints, &headers, length);
            let digest = task.and_then(|task| task.content());
            if let Some(final_url) = destinations.last().filter(|_| digest.is_none()) {
                // The URL may later redirect to another file that has the same validator. So the
                // task's name includes the redirects' targets, and the requests for the file's
                // pieces must end at the same final URL.
                task = task.map(|task| name::after_redirects(task, &destinations));
                upstream_request.destination = Some(final_url.clone());
            } else if let (Some(current), Some(earlier)) = (task, earlier_task) {
                // The cache may still have the file under the name that an earlier release gave it.
                task = Some(services.blobs.choose_task_id(current, earlier));
            }
            if digest.is_some() {
                // The digest detects a file that changes during a whole download. Requiring the
                // validator as well could fail the download, because some upstreams send it only
                // for a HEAD.
                upstream_request.version = None;
            }
            let mut is_access_proven = false;
            if let (Some(named), Some(length), None) = (task, length, digest)
                && !is_object
            {
                match ends::compare(services, &upstream_request, named, length, is_download)
                    .boxed()
                    .await
                {
                    Comparison::NothingCached => {}
                    Comparison::Current(current) => {
                        task = Some(current);
                        is_access_proven = true;
                    }
                    Comparison::Failed => return bypass(MissReason::Unusual).await,
                }
            }
            // A client that does not verify the file might resume an aborted download, and join two
            // versions of the file. The guard refuses such a resumption if `risks_version_change`
            // is true for the error that has aborted the download. It recognises the file by a key
            // that all versions share.
            let guard = VersionGuard {
                all_versions_key: name::all_versions_key(&upstream_request),
                risks_version_change: if client_verifies {
                    |_| false
                } else {
                    |error| matches!(error, PullError::ContentReplaced { .. })
                },
            };
            let content = Content {
                kind: ContentKind::File,
                intent,
                upstream_request,
                task,
                digest,
                // `Ok` lets the swarm serve the file. An `Err` would have the reason for a bypass.
                grant: Ok(Grant { length, headers }),
                version_guard: Some(guard),
            };
            let opened_at = Instant::now();
            let reply = open::open(services, &content).boxed().await?;
            let is_from_swarm = matches!(reply.served_from, ServedFrom::Swarm(_));
            // Access is confirmed after opening, because the pull may fetch pieces with this
            // client's URL and credentials. That proves the access without a further request.
            if is_from_swarm
                && !is_access_proven
                && !access::confirm_read_access(services, &content, opened_at).await
            {
                drop(reply);
                return bypass(MissReason::Unusual).await;
            }
            Ok(reply.into())
        })
    }
}

/// Asks the upstream to describe the file. Breaks with the reply to the client's own request if
/// that had to be sent, and the file cannot be shared.
async fn check_access(
    services: &Services,
    client_request: &ClientRequest,
) -> Result<ControlFlow<Reply, AccessResult>, Failure> {
    let request = &client_request.upstream_request;
    if let Some(access_result) = access::describe(services, request).await {
        return Ok(Continue(access_result));
    }
    // The link may work only once, so the first GET is the client's own. Its response is dropped if
    // a second GET shows that the file can be shared.
    let miss = Some(MissReason::Unusual);
    let own_reply = services.forwarder.forward(client_request, miss).await?;
    if own_reply.response.status().is_client_error() {
        return Ok(Break(own_reply));
    }
    let by_get = true;
    match check_file(&services.upstream, request, by_get).await {
        granted @ AccessResult::Granted { .. } => Ok(Continue(granted)),
        _ => Ok(Break(own_reply)),
    }
}

/// Returns the path to which the upstream redirects, if the agent should redirect the client there
/// too. Some clients resume a download at a redirect's target. That keeps them on one version,
/// whereas their original URL may lead to the next version by then.
fn redirect_path(client_request: &ClientRequest, target: Option<HeaderValue>) -> Option<String> {
    let path = target?.to_str().ok()?.to_owned();
    let resumes_at_target = client_request.quirks.has(Quirk::ResumesAtRedirectTarget);
    // The target's path is valid on the agent only if the agent uses the same paths as the
    // upstream.
    let has_same_paths =
        client_request.requested_url.path_and_query() == client_request.url().path_and_query();
    // A client would read a path that begins with two slashes as the URL of another host.
    (resumes_at_target && has_same_paths && !path.starts_with("//")).then_some(path)
}

/// Returns whether the upstream, which has refused the agent's check, would also refuse the
/// client's own request.
///
/// `Authorization` may be a signature over the request's method and headers. The check changes
/// those, so a refusal of the check may be due to the signature alone. The status does not reveal
/// that, because upstreams differ in their status for a wrong signature. A password or a token
/// signs nothing, so a 401, 404 or 410 for it counts as final. Forwarding the request would try the
/// same credentials again, and some servers lock an account after a few failures.
fn refusal_applies_to_client(status: StatusCode, request: &UpstreamRequest) -> bool {
    let is_password_or_token =
        |value: String| value.starts_with("basic ") || value.starts_with("bearer ");
    matches!(status.as_u16(), 401 | 404 | 410)
        // A delegation is not among the headers, so `is_password_or_token` cannot judge it.
        && request.auth.delegation().is_none()
        && list_elements(&request.headers, &AUTHORIZATION).all(is_password_or_token)
}

/// Returns whether the response is a web page, which bypasses the swarm. The page's relative links
/// resolve correctly only if the client follows the upstream's redirects itself. The upstream can
/// also send the page compressed, whereas the swarm shares files uncompressed.
fn is_html(headers: &HeaderMap) -> bool {
    list_elements(headers, &CONTENT_TYPE).any(|media_type| media_type.starts_with("text/html"))
}

/// Returns whether the upstream would send this client compressed text. That takes a fraction of
/// the bytes that the swarm would send.
fn is_compressed_for(client_headers: &HeaderMap, response_headers: &HeaderMap) -> bool {
    let header_contains = |headers: &HeaderMap, name, word| {
        list_elements(headers, &name).any(|value| value.contains(word))
    };
    let is_text = ["text/", "json", "xml", "javascript", "yaml"]
        .into_iter()
        .any(|word| header_contains(response_headers, CONTENT_TYPE, word));
    is_text
        && header_contains(response_headers, VARY, "accept-encoding")
        && header_contains(client_headers, ACCEPT_ENCODING, "gzip")
}

/// Returns whether the client's `If-Match` is absent or lists the response's strong `ETag` (RFC
/// 9110, 13.1.1). The result is false for `*` too. After a false result, the caller leaves the
/// request to the upstream, which evaluates the header itself.
pub(crate) fn if_match_holds(client_headers: &HeaderMap, response_headers: &HeaderMap) -> bool {
    // `If-Match` compares strongly, so a weak tag (`W/"…"`) never matches.
    let tag = response_headers
        .get(ETAG)
        .and_then(|tag| tag.to_str().ok())
        .filter(|tag| tag.starts_with('"'));
    let lists_tag = |condition: &HeaderValue| {
        condition.to_str().is_ok_and(|condition| {
            condition
                .split(',')
                .any(|listed| Some(listed.trim()) == tag)
        })
    };
    let mut conditions = client_headers.get_all(IF_MATCH).iter().peekable();
    conditions.peek().is_none() || conditions.any(lists_tag)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn compressed_text_comes_from_the_upstream() {
        for (accept_encoding, content_type, vary, is_compressed) in [
            (
                "br, gzip",
                "application/json",
                "Origin, Accept-Encoding",
                true,
            ),
            ("identity", "application/json", "Accept-Encoding", false),
            ("gzip", "application/zip", "Accept-Encoding", false),
            ("gzip", "text/plain", "Origin", false),
        ] {
            let client_headers =
                HeaderMap::from_iter([(ACCEPT_ENCODING, accept_encoding.parse().unwrap())]);
            let headers = HeaderMap::from_iter([
                (CONTENT_TYPE, content_type.parse().unwrap()),
                (VARY, vary.parse().unwrap()),
            ]);
            assert_eq!(
                is_compressed_for(&client_headers, &headers),
                is_compressed,
                "{accept_encoding}; {content_type}; {vary}"
            );
        }
    }
}
