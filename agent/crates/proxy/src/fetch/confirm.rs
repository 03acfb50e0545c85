//! Sends the requests of `darter_images::confirm`, which asks registries to confirm the images that
//! containerd already has. Each request is a HEAD of an image's manifest. The facts from its
//! response let the cluster serve the image in an outage.
//!
//! These requests take the same route as containerd's own, so the facts are recorded where
//! containerd's next pull looks for them.

use std::time::Duration;

use darter_common::cache_control::NO_FALLBACK_DIRECTIVE;
use darter_common::image::manifest_accept_header;
use darter_config::WhenRegistryDown;
use darter_images::ImageName;
use darter_images::confirm::{HeadResult, Registries};
use darter_swarm::retry::ErrorClass;
use http::header::{ACCEPT, CACHE_CONTROL, USER_AGENT};
use http::{HeaderMap, Method};
use tokio::time::timeout;

use super::fetcher::Fetcher;
use crate::identify::own::{OwnRequest, SignIn};
use crate::links::NS_PARAMETER_PREFIX;
use crate::outcome::{Failure, Outcome};

/// A HEAD that takes longer than this, including its sign-in, counts as failed. containerd waits
/// just as long.
const TIMEOUT: Duration = Duration::from_secs(30);

impl Registries for Fetcher {
    /// The image's registry must be trusted. An untrusted server could confirm any digest, and the
    /// agent would then serve containerd's blobs in that server's name.
    fn may_serve_offline(&self, name: &ImageName) -> bool {
        let route = |request| self.identifier.route_own_as_mirror(&request, SignIn::Plain);
        let Some(Ok((client_request, _))) = manifest_request(name).map(route) else {
            return false;
        };
        client_request.is_upstream_trusted
            && client_request.configured_bypass.is_none()
            && client_request.outage_policy != WhenRegistryDown::Deny
    }

    async fn head(&self, name: &ImageName) -> HeadResult {
        let Some(request) = manifest_request(name) else {
            // No request can be built for this name, so a retry would change nothing.
            return HeadResult::NoRetryNeeded;
        };
        match timeout(TIMEOUT, Box::pin(send(self, &request))).await {
            Ok(Ok(_)) => HeadResult::NoRetryNeeded,
            Ok(Err(failure)) if failure.challenge().is_some() => HeadResult::NeedsCredentials,
            Ok(Err(failure)) => match failure.error_class() {
                Some(ErrorClass::Refused | ErrorClass::UnusableByAgent) => {
                    HeadResult::NoRetryNeeded
                }
                Some(ErrorClass::Limited(pause) | ErrorClass::Overloaded(pause)) => {
                    HeadResult::Failed(pause)
                }
                // Zero means that the registry has asked for no pause.
                _ => HeadResult::Failed(Duration::ZERO),
            },
            Err(_timed_out) => HeadResult::Failed(Duration::ZERO),
        }
    }
}

/// Sends a request that has no credentials but the node identity. After a Bearer challenge, it is
/// repeated with a token. `darter status` leaves such requests out.
async fn send(fetcher: &Fetcher, request: &OwnRequest) -> Outcome {
    let attempt = async |sign_in| -> Outcome {
        let routes = fetcher.identifier.route_own_as_mirror(request, sign_in)?;
        fetcher.answer_as_node(routes).await.1
    };
    let outcome = attempt(SignIn::Plain).await;
    if outcome.as_ref().is_err_and(Failure::asks_for_token) {
        return attempt(SignIn::WithToken).await;
    }
    outcome
}

/// Builds the HEAD that containerd would send to its mirror. `no-cache` keeps the agent from
/// answering it from its own caches.
///
/// If a pull-through cache fails, the agent normally probes the registry behind that cache, because
/// containerd would turn to that registry next. `NO_FALLBACK_DIRECTIVE` prevents that probe,
/// because the operator may have ruled out requests to the registry.
fn manifest_request(name: &ImageName) -> Option<OwnRequest> {
    let digest = name.digest().map(|digest| digest.to_string());
    let reference = name.tag().or(digest.as_deref())?;
    let path = format!("/v2/{}/manifests/{reference}", name.repository_path());
    let url = format!("{path}?{NS_PARAMETER_PREFIX}{}", name.registry());
    let mut headers = HeaderMap::new();
    for (name, value) in [
        (ACCEPT, manifest_accept_header()),
        (CACHE_CONTROL, format!("no-cache, {NO_FALLBACK_DIRECTIVE}")),
        (USER_AGENT, format!("darter/{}", env!("CARGO_PKG_VERSION"))),
    ] {
        headers.insert(name, value.try_into().ok()?);
    }
    Some(OwnRequest::new(Method::HEAD, url.parse().ok()?, headers))
}
