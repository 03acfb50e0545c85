//! Follows the model hub's redirects to other URLs of the same hub.

use std::ops::ControlFlow;

use darter_upstream::{UpstreamError, UpstreamRequest, follow_chain};
use http::{Method, Uri};

use super::resource::{HubItem, HubResource};
use crate::adapter::Services;
use crate::endpoint::Endpoint;
use crate::forward::UpstreamResponse;
use crate::outcome::Failure;

/// `upstream_response` is the hub's response to `request`, a GET for `resource`. If the repository
/// was renamed, this follows the redirects to its new name. Returns the last response, which may be
/// a redirect that was not followed. Sets the URL of `request` to the last one that was requested.
pub(super) async fn follow(
    hub: &Endpoint,
    services: &Services,
    resource: &HubResource,
    request: &mut UpstreamRequest,
    upstream_response: UpstreamResponse,
) -> Result<UpstreamResponse, Failure> {
    // A redirect to another resource is left to the client.
    let is_same_resource = |url: &Uri| {
        let Some(mut target) = HubResource::parse(hub, url) else {
            return false;
        };
        target
            .repository_url_path
            .clone_from(&resource.repository_url_path);
        // The mirror olah redirects a listing to the same path with a final slash.
        if let (HubItem::Tree(path), HubItem::Tree(wanted)) = (&mut target.item, &resource.item)
            && path.strip_suffix('/') == Some(wanted)
        {
            path.pop();
        }
        target == *resource
    };
    let send = |(mut request, response): (UpstreamRequest, UpstreamResponse)| async move {
        let is_on_hub = |url: &Uri| services.upstream.is_same_server(url, &response.url);
        let Some(url) = response
            .location()
            .filter(is_on_hub)
            .filter(is_same_resource)
        else {
            return Ok(ControlFlow::Break((request, response)));
        };
        request.url = url;
        let follows_redirects = false;
        let sent = services
            .forwarder
            .send_without_body(&Method::GET, &request, follows_redirects);
        let response = sent.await?;
        Ok(ControlFlow::Continue((request, response)))
    };
    let too_many = Failure::from(UpstreamError::InvalidResponse("it redirected too often"));
    let (last_request, response) =
        follow_chain((request.clone(), upstream_response), send, too_many).await?;
    *request = last_request;
    Ok(response)
}
