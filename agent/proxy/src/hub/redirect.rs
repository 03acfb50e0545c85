//! The hub's redirects to itself.

use darter_upstream::{BlobOrigin, ProxyBody, Upstream, resolve};
use http::header::LOCATION;
use http::{Method, Uri};

use super::place::HubPlace;
use crate::endpoint::Endpoint;
use crate::forward::{Answer, Forwarder};
use crate::outcome::Failure;

/// Maximum number of redirects within the hub. A renamed repository needs one, as does a file
/// without separate storage.
pub(super) const REDIRECTS_MAX: usize = 5;

/// Follows the answer to a GET to the repository's new name. `origin` becomes the last request.
pub(super) async fn follow(
    hub: &Endpoint,
    upstream: &Upstream,
    forwarder: &Forwarder,
    place: &HubPlace,
    origin: &mut BlobOrigin,
    mut answer: Answer,
) -> Result<Answer, Failure> {
    for _ in 0..REDIRECTS_MAX {
        let Some(url) = renamed(hub, upstream, place, &answer) else {
            break;
        };
        origin.url = url;
        answer = forwarder
            .send(&Method::GET, origin, ProxyBody::empty())
            .await?;
    }
    Ok(answer)
}

/// Returns the target of a redirect to the same place in another repository of the hub.
pub(super) fn renamed(
    hub: &Endpoint,
    upstream: &Upstream,
    place: &HubPlace,
    answer: &Answer,
) -> Option<Uri> {
    let (status, headers) = (answer.response.status(), answer.response.headers());
    if !status.is_redirection() {
        return None;
    }
    let location = headers.get(LOCATION)?;
    let url = resolve(&answer.url, location.to_str().ok()?).ok()?;
    let target = HubPlace {
        repository: place.repository.clone(),
        ..HubPlace::of(hub, &url)?
    };
    let is_same_server = upstream.is_same_server(&url, &answer.url);
    (is_same_server && target == *place).then_some(url)
}
