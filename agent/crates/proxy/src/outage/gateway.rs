//! Distinguishes the responses of a gateway from those of the upstream behind it.
//!
//! A load balancer or an ingress whose back end is gone may respond with a 404, a 403 or an HTML
//! page. Taken as authoritative, such a response would make the cluster forget grants and tags in
//! the very outage that needs them. The functions here turn such a response into a failure of the
//! error class `Down`.
//!
//! They rely on `monitor.prober.probe_for_gateway_status`, which sends a probe, and returns a
//! status only if a gateway responds to that probe in place of the upstream. Without a baseline for
//! the upstream, it sends no probe and returns no status.

use darter_common::headers::list_elements;
use darter_metrics::MissReason;
use darter_swarm::retry::ErrorClass;
use darter_upstream::{UpstreamError, is_redirect, token};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, StatusCode};

use super::RouteInfo;
use super::monitor::UpstreamMonitor;
use crate::adapter::Description;
use crate::authorize::headers::{API_VERSION_HEADER, is_html_or_xml};
use crate::outcome::Failure;

/// Headers that only a model hub, such as Hugging Face, sends.
const HUB_HEADERS: [&str; 2] = ["x-error-code", "x-repo-commit"];

/// Returns a failure of the class `Down` if `result`, the outcome of a request to the upstream, is
/// a gateway's response. Returns any other `result` unchanged.
pub(crate) async fn reclassify_as_outage(
    monitor: &UpstreamMonitor,
    route: &RouteInfo,
    result: Result<Description, Failure>,
) -> Result<Description, Failure> {
    match result {
        Err(failure) => Err(reclassify_refusal_as_outage(monitor, route, failure).await),
        // A `Reply` is a complete response, whereas `Content` is a blob that is yet to be opened.
        Ok(Description::Reply(reply)) => {
            let status = reply.response.status();
            let headers = reply.response.headers();
            // `Reply::agent_location` is set only for a redirect that the agent itself has chosen.
            let is_received_redirect = is_redirect(status) && reply.agent_location.is_none();
            let may_be_from_gateway =
                (is_html_or_xml(headers) || is_received_redirect) && !is_from_upstream(headers);
            if may_be_from_gateway
                && monitor
                    .prober
                    .probe_for_gateway_status(&route.upstream)
                    .await
                    .is_some()
            {
                return Err(Failure::ErrorResponse {
                    error_class: ErrorClass::Down,
                    status,
                    response: Box::new(reply.response),
                });
            }
            Ok(Description::Reply(reply))
        }
        // `Unsuited` here means that the agent has asked whether the client may have the blob, and
        // the response was neither a usable grant nor a refusal. One cause is a gateway's HTML page
        // in place of the blob, or of the token for it. The gateway may thus have replaced the
        // upstream or its token service. `needed_upstreams` yields both if the request needs both.
        Ok(Description::Content(content))
            if matches!(content.grant, Err(MissReason::Unsuited))
                && route
                    .needed_upstreams()
                    .any(|upstream| monitor.gateway_answered_last_probe(upstream)) =>
        {
            Err(bad_gateway_failure())
        }
        other => other,
    }
}

/// Reclassifies a refusal as an outage if a gateway gives the agent's own probe the same status.
///
/// A 401 is authoritative, unless it asks for a token and a gateway has replaced the token service.
pub(crate) async fn reclassify_refusal_as_outage(
    monitor: &UpstreamMonitor,
    route: &RouteInfo,
    mut failure: Failure,
) -> Failure {
    // If a gateway has replaced the token service, the failure is either the registry's challenge,
    // or an `InvalidResponse` because a web page has arrived in place of the token.
    let may_have_failed_to_get_token = failure
        .challenge()
        .is_some_and(|challenge| asks_for_token(challenge.headers()))
        || failure.error_class() == Some(ErrorClass::InvalidResponse);
    if let Some(token_service) = &route.token_service
        && route.needs_token_service
        && may_have_failed_to_get_token
        && monitor
            .prober
            .probe_for_gateway_status(token_service)
            .await
            .is_some()
    {
        return bad_gateway_failure();
    }
    if let Failure::ErrorResponse {
        error_class: error_class @ ErrorClass::Refused,
        status,
        response,
    } = &mut failure
        && *status != StatusCode::UNAUTHORIZED
        && !is_from_upstream(response.headers())
        && monitor
            .prober
            .probe_for_gateway_status(&route.upstream)
            .await
            == Some(*status)
    {
        *error_class = ErrorClass::Down;
    }
    failure
}

/// Returns whether the headers prove that the upstream itself has responded. The header with the
/// registry API's version is not enough by itself, because gateways in front of registries add it
/// to their pages too.
fn is_from_upstream(headers: &HeaderMap) -> bool {
    let is_json =
        list_elements(headers, &CONTENT_TYPE).any(|media_type| media_type.contains("json"));
    (is_json && headers.contains_key(API_VERSION_HEADER))
        || HUB_HEADERS.iter().any(|name| headers.contains_key(*name))
}

/// Returns whether a response has a Bearer challenge that does not report `insufficient_scope`.
fn asks_for_token(response_headers: &HeaderMap) -> bool {
    let has_bearer_challenge = token::url_without_scope(response_headers).is_some();
    has_bearer_challenge && !token::challenge_has_error(response_headers, "insufficient_scope")
}

fn bad_gateway_failure() -> Failure {
    UpstreamError::ServerErrorStatus(StatusCode::BAD_GATEWAY).into()
}
