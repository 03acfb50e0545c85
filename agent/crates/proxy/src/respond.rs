//! Turns the outcome of a request into its response, and records what bypassed the swarm, for
//! `darter status` and `darter why`. The module `download_metrics` records the metrics of the
//! downloads that `darter get` makes.

mod download_metrics;

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};

use darter_common::clock::WallTime;
use darter_common::headers::{PROGRESS_URL_HEADER, STALE_RESPONSE_HEADER};
use darter_common::proxy_status::{PROXY_STATUS, value_for_agent_error};
use darter_common::quirks::{self, Quirk};
use darter_common::readable::error_chain;
use darter_common::registry::Resource;
use darter_config::HostPort;
use darter_metrics::{Metrics, MissReason, RequestedItem};
use darter_swarm::retry::ErrorClass;
use darter_tracker::TaskId;
use darter_upstream::dial::DialError;
use darter_upstream::dial::filter::RefusedAddress;
use darter_upstream::{Upstream, UpstreamError, is_redirect};
use http::header::{
    ALLOW, CONNECTION, CONTENT_RANGE, CONTENT_TYPE, HeaderValue, LOCATION, RETRY_AFTER, SET_COOKIE,
    X_CONTENT_TYPE_OPTIONS,
};
use http::{HeaderMap, HeaderName, Method, Response, StatusCode};
use hyper::ext::ReasonPhrase;

pub(crate) use self::download_metrics::DownloadMetrics;
use crate::body::{self, ResponseBody};
use crate::client_request::{ClientRequest, Item};
use crate::outage::Cause;
use crate::outcome::{Failure, Outcome, Refusal, Reply, ServedFrom};

/// huggingface_hub 2.8.0 prints this header of an error response:
/// <https://github.com/huggingface/huggingface_hub/blob/v2.8.0/src/huggingface_hub/utils/_http.py>
pub(crate) const HUB_ERROR_MESSAGE_HEADER: HeaderName = HeaderName::from_static("x-error-message");

/// Whether the agent has logged a request that names no registry, and one that calls the agent by
/// an unknown host name. Each kind is logged only once, because such clients retry constantly.
static NO_REGISTRY_LOGGED: AtomicBool = AtomicBool::new(false);
static UNKNOWN_HOST_NAME_LOGGED: AtomicBool = AtomicBool::new(false);

/// Clients look for an image's signatures and referrers under tags with this prefix. Most images
/// have none, so a 404 for such a tag is normal.
const ATTACHMENT_TAG_PREFIX: &str = "sha256-";

/// Records the outcome of a request for `requested`, including any reason why the swarm has not
/// served it.
pub(crate) fn record_outcome(
    client_request: &ClientRequest,
    requested: &RequestedItem,
    outcome: Outcome,
    metrics: &Metrics,
) -> Outcome {
    record_mirror_sign_in(client_request, requested, &outcome, metrics);
    let mut reply = match outcome {
        Ok(reply) => reply,
        Err(failure) => {
            let why_stale_was_denied = client_request.notes.why_stale_was_denied.get();
            let is_left_to_last_resort = &client_request.notes.is_left_to_last_resort;
            // The pull goes on at the registry, and then at the last resort, which records its end.
            let goes_on =
                client_request.is_over_tls && is_left_to_last_resort.load(Ordering::Relaxed);
            match (&failure, why_stale_was_denied) {
                _ if goes_on && failure.may_be_outage() => {}
                (_, Some(why)) if failure.may_be_outage() => {
                    record_stale_denied(requested, &failure, why, metrics);
                }
                (
                    Failure::ErrorResponse {
                        status, response, ..
                    },
                    _,
                ) => record_error_response(client_request, requested, *status, response, metrics),
                _ => record_failure(requested, &failure, metrics),
            }
            return Err(failure);
        }
    };
    if client_request.method == Method::PUT
        && reply.response.status().is_success()
        && let Some(repository) = client_request.client_repository_name()
    {
        // The 401s and 404s that the client got while it prepared this push were harmless.
        metrics.misses.forget_denials_before_push(&repository);
    }
    // The name is empty if the request is for no particular image, as with `/v2/`.
    if client_request.is_read() && requested.is_registry_request && !requested.name.is_empty() {
        let mut is_layer_from_swarm = false;
        if client_request.method == Method::GET
            && let Some(Resource::Blob(digest)) = client_request.registry_resource()
        {
            // When a blob appears in the runtime's store, the agent checks whether it has served
            // that blob. If not, it concludes that the runtime has pulled without the agent.
            metrics.runtime_bypasses.record_served(*digest);
            is_layer_from_swarm = matches!(reply.served_from, ServedFrom::Swarm(_));
        }
        let misses = &metrics.misses;
        // Any success marks the host's earlier failures as resolved. The host's earlier bypasses
        // are resolved only by a blob from the swarm.
        misses.record_success(&requested.host, is_layer_from_swarm);
        misses
            .challenges
            .record_accepted(&requested.host, &requested.name);
    }
    if let ServedFrom::Missed(reason, detail) = &reply.served_from {
        let missed_bytes = metrics.misses.record_miss(requested, *reason, detail);
        let count_bytes = move |bytes| missed_bytes.add(bytes);
        reply.response = reply.response.map(|body| body::counted(body, count_bytes));
    }
    Ok(reply)
}

/// Records a request in an outage that has got no stale response because the client is not allowed
/// to have the image. The text `why` names the setting `when_registry_down` or the registry's
/// earlier refusal of this image, and so says more than the upstream's status.
fn record_stale_denied(requested: &RequestedItem, failure: &Failure, why: &str, metrics: &Metrics) {
    let misses = &metrics.misses;
    match describe_failure(requested, failure) {
        // The cause of the upstream's failure is recorded too. A registry that sends no response
        // may be out of reach for this node alone, and the operator must then fix that.
        Some((reason, cause)) => {
            misses.record_stale_response_withheld(requested, reason, &format!("{why}. {cause}"));
        }
        None => _ = misses.record_miss(requested, MissReason::Denied, why),
    }
}

/// Records an upstream's response that is not the content. `status` is the status at the end of any
/// redirects, and `response` is what the client gets.
fn record_error_response(
    client_request: &ClientRequest,
    requested: &RequestedItem,
    status: StatusCode,
    response: &Response<ResponseBody>,
    metrics: &Metrics,
) {
    // A client without credentials gives up after a challenge, which is then the only trace of its
    // pull. So challenges are recorded, although they are no misses.
    let challenges = &metrics.misses.challenges;
    // Only a runtime's request for `/v2/` begins a pull. Other clients, such as `darter node
    // configure`, request it just to check that the registry responds.
    let is_reachability_check = client_request.registry_resource() == Some(&Resource::Root)
        && quirks::runtime(client_request.headers()).is_none();
    if status == StatusCode::UNAUTHORIZED && requested.is_registry_request && !is_reachability_check
    {
        challenges.record(&requested.host, &requested.name);
    } else if status == StatusCode::NOT_FOUND && requested.is_registry_request {
        // A 404 shows that the client has got past the challenge.
        challenges.record_accepted(&requested.host, &requested.name);
    }
    if is_redirect(response.status()) {
        let detail = format!("the source redirects to a server that gives the agent {status}");
        metrics
            .misses
            .record_miss(requested, MissReason::Unsuited, &detail);
        return;
    }
    let is_image_read =
        client_request.is_read() && requested.is_registry_request && !requested.name.is_empty();
    if !is_image_read || is_routine_error(client_request, status) {
        return;
    }
    let detail = format!("the registry answered {status}{}", advice_for(status));
    // A client also gets these statuses when it looks for an image that it is about to push.
    let may_precede_push = matches!(status, StatusCode::NOT_FOUND | StatusCode::UNAUTHORIZED);
    match client_request.client_repository_name() {
        Some(repository) if may_precede_push => metrics
            .misses
            .record_denial_that_may_precede_push(requested, repository, &detail),
        _ => {
            metrics
                .misses
                .record_miss(requested, MissReason::Denied, &detail);
        }
    }
}

/// Records a server's 4xx response to `darter get`. Other clients also probe for files that may not
/// exist, so their errors are not recorded. `darter get` probes only at an endpoint, to learn
/// whether a model's path is a file or a folder.
pub(crate) fn record_error_of_darter_get(
    client_request: &ClientRequest,
    requested: &RequestedItem,
    outcome: &Outcome,
    metrics: &Metrics,
) {
    let Err(Failure::ErrorResponse { response, .. }) = outcome else {
        return;
    };
    let status = response.status();
    // After a 416, `darter get` discards its partial file and requests the whole file.
    let is_failure = status.is_client_error() && status != StatusCode::RANGE_NOT_SATISFIABLE;
    let is_file_download = client_request.hints.is_named_as_file
        && !requested.is_registry_request
        && !client_request.is_at_endpoint;
    if is_failure && is_file_download {
        let detail = format!("its server answered {status}");
        metrics
            .misses
            .record_miss(requested, MissReason::Denied, &detail);
    }
}

/// Returns the sentence that follows a registry's status in `darter why`, if there is any advice.
fn advice_for(status: StatusCode) -> &'static str {
    match status {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
            ". Check the image's name, and the pod's pull secret or the client's login"
        }
        StatusCode::NOT_FOUND => ". Check the image's name and tag",
        StatusCode::TOO_MANY_REQUESTS => {
            ". Raise the registry's rate limit, or run `darter preheat` before a rollout"
        }
        _ => "",
    }
}

/// Returns whether an error is a normal step of a pull or a push.
fn is_routine_error(client_request: &ClientRequest, status: StatusCode) -> bool {
    let resource = client_request.registry_resource();
    let is_challenge =
        status == StatusCode::UNAUTHORIZED && !client_request.upstream_request.has_authorization();
    // A push begins with a HEAD for each blob, to find those that the registry lacks.
    let is_blob_check =
        client_request.method == Method::HEAD && matches!(resource, Some(Resource::Blob(_)));
    let is_attachment =
        matches!(resource, Some(Resource::Tag(tag)) if tag.starts_with(ATTACHMENT_TAG_PREFIX));
    is_challenge || is_blob_check || is_attachment && status == StatusCode::NOT_FOUND
}

/// Some clients send no credentials to mirrors. This function records whether the registry refuses
/// such a client while that client uses the agent as its mirror.
///
/// podman and CRI-O pull with containers/image, which withholds a registry's credentials from its
/// mirrors, as in version 5.23.1:
/// <https://github.com/containers/image/blob/v5.23.1/docker/docker_image_src.go>
///
/// Such a client gets a challenge for `/v2/`, and signs in. If the mirror then refuses the
/// manifest, the client silently turns to the registry. A recorded challenge counts as a failed
/// sign-in once a refusal follows it, or if it is still open after 10 s. `forget_challenge` removes
/// a challenge, so that it does not count.
fn record_mirror_sign_in(
    client_request: &ClientRequest,
    requested: &RequestedItem,
    outcome: &Outcome,
    metrics: &Metrics,
) {
    // A host that the configuration lacks gets no record, because a client may have made it up.
    if requested.is_unconfigured_host
        || !client_request
            .quirks
            .has(Quirk::SendsNoCredentialsToMirrors)
    {
        return;
    }
    let challenges = &metrics.misses.mirror_challenges;
    let refusal = outcome
        .as_ref()
        .err()
        .and_then(Failure::upstream_refusal_status);
    let is_refused = matches!(
        refusal,
        Some(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
    );
    match &client_request.item {
        Item::TokenAtAgentRealm(_) if is_refused => challenges.record_refusal(&requested.host),
        Item::TokenAtAgentRealm(_) if outcome.is_err() => {
            challenges.forget_challenge(&requested.host)
        }
        // `link_map` maps the registry's URLs to the agent's. A client without that map uses the
        // registry's own URLs. That client has thus turned to the registry with the agent as its
        // HTTP proxy, so its pull still goes through the agent.
        Item::Registry(_) if client_request.link_map.is_none() => {
            challenges.forget_challenge(&requested.host)
        }
        _ if !client_request.uses_agent_as_mirror() => {}
        _ if !is_refused => challenges.forget_challenge(&requested.host),
        Item::Registry(path) if path.resource == Resource::Root => {
            challenges.record_challenge(&requested.host)
        }
        Item::Registry(path) if path.is_manifest() => {
            challenges.record_challenge(&requested.host);
            challenges.record_refusal(&requested.host);
        }
        _ => {}
    }
}

/// Marks a stale response with a header, counts it, and logs it if `should_log`. `confirmed_at` is
/// when the upstream sent the response that the stale one repeats.
pub(crate) fn record_stale_response(
    requested: &RequestedItem,
    cause: Cause,
    confirmed_at: Option<WallTime>,
    should_log: bool,
    outcome: &mut Outcome,
    metrics: &Metrics,
) {
    let headers = match outcome {
        Ok(reply) => reply.response.headers_mut(),
        Err(Failure::ErrorResponse { response, .. }) => response.headers_mut(),
        Err(_) => return,
    };
    let is_down = cause == Cause::Outage;
    let verdict = if is_down { "down" } else { "limiting" };
    let age = confirmed_at.map(WallTime::age);
    let age_seconds = age.map(|age| age.as_secs());
    let value = match age_seconds {
        Some(age) => format!("{verdict}; age={age}"),
        None => verdict.to_owned(),
    };
    if let Ok(value) = HeaderValue::try_from(value) {
        headers.append(STALE_RESPONSE_HEADER, value);
    }
    metrics
        .outages
        .record_stale_response(requested, is_down, age);
    if !should_log {
        return;
    }
    tracing::warn!(
        source = requested.host,
        verdict,
        name = if requested.name.is_empty() {
            "(sign-in)"
        } else {
            &requested.name
        },
        age_seconds,
        "served a stale response, because the upstream is failing or rate-limiting"
    );
}

/// Records a failed request, if `describe_failure` has a reason for it.
pub(crate) fn record_failure(requested: &RequestedItem, failure: &Failure, metrics: &Metrics) {
    if let Some((reason, detail)) = describe_failure(requested, failure) {
        metrics.misses.record_miss(requested, reason, &detail);
    }
}

/// Returns the reason and the text with which a failure is recorded. Returns `None` for an
/// upstream's error response, and for most of the agent's refusals, such as of a malformed request.
fn describe_failure(requested: &RequestedItem, failure: &Failure) -> Option<(MissReason, String)> {
    let description = match failure {
        Failure::RefusedByAgent(
            refusal @ (Refusal::NoRegistryNamed
            | Refusal::UnknownHostName
            | Refusal::UnlistedS3Host { .. }),
        ) => (MissReason::Refused, refusal.to_string()),
        Failure::RefusedByAgent(refusal @ Refusal::Forbidden { .. }) => (
            MissReason::Refused,
            format!(
                "{refusal} for clients of other hosts, unless `registries` or `hijack.hosts` \
                 names it"
            ),
        ),
        Failure::RefusedByAgent(refusal @ (Refusal::DigestMismatch(_) | Refusal::UnsafeResume)) => {
            (MissReason::Failed, error_chain(refusal))
        }
        Failure::NoUsableResponse(error) => {
            // A client may have made up a host that the configuration lacks. If the agent denies
            // the address of a configured host, that is a failure for the operator to fix.
            let reason = if is_address_denied(error) && requested.is_unconfigured_host {
                MissReason::Refused
            } else {
                MissReason::Failed
            };
            let cause = error_chain(&**error);
            let detail = match &**error {
                // The text of a failed connection already names the host, unless the agent has
                // denied the address.
                UpstreamError::Dial(error) if !error.is_refused_by_agent() => cause,
                _ => format!("{}: {cause}", error_summary(&requested.host, error)),
            };
            match advice_for_local_address(requested, error) {
                Some(advice) => (reason, format!("{detail}. {advice}")),
                None => (reason, detail),
            }
        }
        Failure::RefusedByAgent(_) | Failure::ErrorResponse { .. } => return None,
    };
    Some(description)
}

/// Builds the response to a request. `admin_address` is the address of the admin port, where
/// clients can follow a file's progress.
pub(crate) fn response(
    client_request: &ClientRequest,
    outcome: Outcome,
    upstream: &Upstream,
    admin_address: Option<SocketAddr>,
    metrics: &Metrics,
) -> Response<ResponseBody> {
    let Reply {
        mut response,
        served_from,
        agent_location,
    } = outcome.unwrap_or_else(|failure| {
        if let Some(reply) = redirect_to_registry(client_request, &failure) {
            return reply;
        }
        let response = failure_response(
            &client_request.contacted_server.authority(),
            failure,
            metrics,
        );
        Reply::new(response, ServedFrom::NotSwarmContent)
    });
    let headers = response.headers_mut();
    if let Some(links) = &client_request.link_map {
        links.rewrite(headers, client_request.url(), upstream);
    }
    // The agent has removed the client's credentials from the request, so a session cookie in the
    // response does not belong to the client.
    if client_request.client_credentials_were_removed() {
        headers.remove(SET_COOKIE);
    }
    // The agent has chosen this URL for the client, so the URL must not be rewritten. It is
    // therefore added only after `links.rewrite`.
    if let Some(location) =
        agent_location.and_then(|location| location.into_bytes().try_into().ok())
    {
        headers.insert(LOCATION, location);
    }
    if client_request.hints.is_named_as_file
        && let ServedFrom::Swarm(Some(task)) = served_from
        && let Some(admin_address) = admin_address
        && let Some(url) = progress_url(admin_address, task)
    {
        headers.append(PROGRESS_URL_HEADER, url);
    }
    response
}

/// Says how to allow the requested server, if it has a loopback or link-local address and the
/// configuration does not name it.
fn advice_for_local_address(requested: &RequestedItem, error: &UpstreamError) -> Option<String> {
    let UpstreamError::Dial(DialError::AddressForbidden {
        reason: RefusedAddress::Loopback | RefusedAddress::LinkLocal,
        host: refused_host,
    }) = error
    else {
        return None;
    };
    let authority = &requested.host;
    let server: HostPort = authority.parse().ok()?;
    if !requested.is_unconfigured_host || server.host != *refused_host {
        return None;
    }
    // An entry without a port would allow every port of the host.
    let port_placeholder = if server.port.is_none() { ":PORT" } else { "" };
    Some(format!(
        "To allow it, add `\"{authority}{port_placeholder}\": {{}}` to `registries`, and reload the \
         agent. That also trusts the server as a registry (see docs/security.md)"
    ))
}

/// Returns whether the agent itself has refused to connect, because `darter_upstream::dial` does
/// not allow the address.
fn is_address_denied(error: &UpstreamError) -> bool {
    matches!(error, UpstreamError::Dial(error) if error.is_refused_by_agent())
}

/// Redirects a runtime to a registry whose address the agent refuses to connect to. An example is a
/// Kubernetes NodePort on `localhost` that the configuration does not list.
///
/// Only a *lookup* is redirected: the HEAD for a manifest with which a pull begins. If a lookup
/// fails at both the mirror and the registry, containerd 2.2 reports only one of the errors. So an
/// error status from the agent could hide the registry's own response:
/// <https://github.com/containerd/containerd/blob/v2.2.0/core/remotes/docker/resolver.go>
fn redirect_to_registry(client_request: &ClientRequest, failure: &Failure) -> Option<Reply> {
    let is_denied = matches!(failure, Failure::NoUsableResponse(error) if is_address_denied(error));
    let is_lookup =
        client_request.method == Method::HEAD && client_request.quirks.has(Quirk::ResolvesByHead);
    if !is_denied || !is_lookup || !client_request.uses_agent_as_mirror() {
        return None;
    }
    Some(Reply::redirect(client_request.url().to_string()))
}

/// Builds the response to a failed request for `host`. A `Failure::ErrorResponse` already has its
/// response, which is returned unchanged. Any other failure is logged, and is also counted in
/// `client_refusals` if its status is 4xx.
pub(crate) fn failure_response(
    host: &str,
    failure: Failure,
    metrics: &Metrics,
) -> Response<ResponseBody> {
    // A response speaks for the upstream if it repeats the upstream's status, or is the one that
    // the upstream would send. All others are marked as the agent's own with `Proxy-Status`.
    let speaks_for_upstream = match &failure {
        Failure::NoUsableResponse(error) => {
            matches!(
                **error,
                UpstreamError::Busy { .. } | UpstreamError::ServerErrorStatus(_)
            )
        }
        Failure::RefusedByAgent(refusal) => matches!(
            refusal,
            Refusal::MalformedDigest | Refusal::RangeSyntax | Refusal::RangePastEnd { .. }
        ),
        Failure::ErrorResponse { .. } => true,
    };
    let (mut response, reason) = match failure {
        Failure::ErrorResponse { response, .. } => return *response,
        Failure::NoUsableResponse(error) => {
            let reason = format!("{}: {}", error_summary(host, &error), error_chain(&*error));
            (upstream_error_response(host, &error), reason)
        }
        Failure::RefusedByAgent(refusal) => (refusal_response(&refusal), error_chain(&refusal)),
    };
    let status = response.status();
    if !speaks_for_upstream {
        response
            .headers_mut()
            .insert(PROXY_STATUS, value_for_agent_error(status));
    }
    if status.is_client_error() {
        metrics.client_refusals.inc();
        tracing::debug!(%status, refusal = reason, "refused a client's request");
    } else {
        tracing::warn!(%status, error = reason, "a request failed");
    }
    response
}

/// Describes an upstream's error in a few words that a client may see, without its causes.
fn error_summary(host: &str, error: &UpstreamError) -> String {
    let what = match (error, error.error_class()) {
        (UpstreamError::CredentialsFile { .. }, _) => {
            "does not accept the agent's login for this repository"
        }
        (UpstreamError::ServerErrorStatus(_), _) => "is unavailable",
        (UpstreamError::Dial(_), ErrorClass::UnusableByAgent) => "is blocked by darter",
        (_, ErrorClass::Limited(_) | ErrorClass::Overloaded(_)) => "asked to retry later",
        _ => "did not answer",
    };
    format!("{host} {what}")
}

/// Builds the response for an upstream that has sent no usable response, or is rate limiting the
/// agent.
fn upstream_error_response(host: &str, error: &UpstreamError) -> Response<ResponseBody> {
    if let UpstreamError::Busy {
        response: Some(response),
        ..
    } = error
    {
        return Response::clone(response).map(body::full);
    }
    let status = error.status();
    let mut response = text_error(status, &error_summary(host, error));
    if let UpstreamError::Dial(error) = error {
        let cause = format!("{host}: {}", error.cause_for_client());
        if !error.is_refused_by_agent() {
            response = registry_error(status, "UNAVAILABLE", &cause);
        }
        // containerd 2.2 prints only the status line of this response. If containerd's direct
        // connection to the registry fails too, containerd still reports this response, and not
        // that failure. So the cause goes into the reason phrase.
        // <https://github.com/containerd/containerd/blob/v2.2.0/core/remotes/errors/errors.go>
        let phrase = status.canonical_reason().unwrap_or_default();
        if let Ok(reason) = ReasonPhrase::try_from(format!("{phrase} ({cause})")) {
            response.extensions_mut().insert(reason);
        }
    }
    if let Some(pause) = error.error_class().pause() {
        // Round up, so that the client never retries early.
        let seconds = pause.as_secs().saturating_add(1);
        response.headers_mut().insert(RETRY_AFTER, seconds.into());
    }
    response
}

/// Builds the response for a request that the agent refuses.
fn refusal_response(refusal: &Refusal) -> Response<ResponseBody> {
    let was_logged = match refusal {
        Refusal::NoRegistryNamed => Some(&NO_REGISTRY_LOGGED),
        Refusal::UnknownHostName => Some(&UNKNOWN_HOST_NAME_LOGGED),
        _ => None,
    };
    if let Some(was_logged) = was_logged
        && !was_logged.swap(true, Ordering::Relaxed)
    {
        tracing::warn!("refused a client's request: {refusal}");
    }
    // After one malformed request, the rest of the connection cannot be trusted.
    let close = || Some((CONNECTION, "close".to_owned()));
    let (status, header) = match refusal {
        Refusal::MalformedDigest => {
            let message = "provided digest is malformed";
            return registry_error(StatusCode::BAD_REQUEST, "DIGEST_INVALID", message);
        }
        Refusal::Malformed(_) => (StatusCode::BAD_REQUEST, close()),
        Refusal::ClientStalled(_) => (StatusCode::REQUEST_TIMEOUT, close()),
        Refusal::NoRegistryNamed | Refusal::UnservableRanges => (StatusCode::BAD_REQUEST, None),
        Refusal::TooManyHeaders => (StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, None),
        Refusal::WriteToPackageServer => (
            StatusCode::METHOD_NOT_ALLOWED,
            Some((ALLOW, "GET, HEAD".to_owned())),
        ),
        Refusal::UnknownHostName
        | Refusal::RequestFromWebPage
        | Refusal::NotAnEndpoint
        | Refusal::EndpointsNotOnThisPort
        | Refusal::ExpiredUrl
        | Refusal::UnknownRealm
        | Refusal::UnlistedS3Host { .. }
        | Refusal::ProxyLogin
        | Refusal::Forbidden { .. } => (StatusCode::FORBIDDEN, None),
        Refusal::Misdirected { .. } => (StatusCode::MISDIRECTED_REQUEST, None),
        Refusal::RangeSyntax => (StatusCode::RANGE_NOT_SATISFIABLE, None),
        Refusal::RangePastEnd { length } => (
            StatusCode::RANGE_NOT_SATISFIABLE,
            Some((CONTENT_RANGE, format!("bytes */{length}"))),
        ),
        Refusal::NoSubstituteToken | Refusal::PassThroughMode => {
            (StatusCode::SERVICE_UNAVAILABLE, None)
        }
        Refusal::DeleteAfterStaleTag => (StatusCode::CONFLICT, None),
        Refusal::DigestMismatch(_) => (StatusCode::BAD_GATEWAY, None),
        Refusal::UnsafeResume => (
            StatusCode::BAD_GATEWAY,
            Some((HUB_ERROR_MESSAGE_HEADER, refusal.to_string())),
        ),
    };
    let mut response = text_error(status, &refusal.to_string());
    if let Some((name, value)) = header
        && let Ok(value) = HeaderValue::try_from(value)
    {
        response.headers_mut().append(name, value);
    }
    response
}

/// Builds a plain-text error like Go's `http.Error`, which registries use for errors that the
/// distribution specification does not define.
fn text_error(status: StatusCode, message: &str) -> Response<ResponseBody> {
    let headers = [
        (CONTENT_TYPE, "text/plain; charset=utf-8"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    let headers = headers.map(|(name, value)| (name, HeaderValue::from_static(value)));
    let headers = HeaderMap::from_iter(headers);
    Reply::in_memory(status, headers, format!("{message}\n")).response
}

/// Builds an error in the distribution specification's JSON format. oras and helm show no other
/// text, because oras-go 2.5.0 discards a body that is not such JSON:
/// <https://github.com/oras-project/oras-go/blob/v2.5.0/registry/remote/internal/errutil/errutil.go>
pub(crate) fn registry_error(
    status: StatusCode,
    code: &str,
    message: &str,
) -> Response<ResponseBody> {
    let document = serde_json::json!({"errors": [{"code": code, "message": message}]});
    Reply::json(status, document.to_string()).response
}

/// Returns the URL on the admin port at which `darter get` can follow a task's progress.
fn progress_url(admin_address: SocketAddr, task: TaskId) -> Option<HeaderValue> {
    // If the admin port listens on all addresses, the URL names loopback, because `darter get`
    // usually runs on this host.
    let ip = if !admin_address.ip().is_unspecified() {
        admin_address.ip()
    } else if admin_address.is_ipv4() {
        Ipv4Addr::LOCALHOST.into()
    } else {
        Ipv6Addr::LOCALHOST.into()
    };
    let admin_address = SocketAddr::new(ip, admin_address.port());
    format!("http://{admin_address}/api/v1/tasks/{task}")
        .try_into()
        .ok()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_progress_url_is_reachable_locally() {
        let task = TaskId::file([1; 32]);
        for (admin, host) in [
            ("127.0.0.1:15003", "127.0.0.1:15003"),
            ("0.0.0.0:15003", "127.0.0.1:15003"),
            ("[::]:15003", "[::1]:15003"),
            ("10.0.0.1:1", "10.0.0.1:1"),
        ] {
            let url = progress_url(admin.parse().unwrap(), task).unwrap();
            assert_eq!(
                url.to_str().unwrap(),
                format!("http://{host}/api/v1/tasks/{task}")
            );
        }
    }
}
