//! Moves the scopes of a request for a token to the *project* in which a pull-through cache keeps a
//! registry's images. With `via: https://harbor.example/v2/hub`, the mirror's client asks for
//! `team/app`, and its token must open `hub/team/app`.

use darter_common::registry::RegistryPath;
use darter_upstream::Delegation;
use darter_upstream::authorization_header::bearer_token;

use crate::client_request::ClientRequest;
use crate::outcome::Failure;
use crate::realm::RealmTarget;
use crate::registry::request::RegistryRequest;

/// Returns a URL-encoded form with the scopes that the token service knows. Returns `None` if the
/// form needs no change.
pub(super) fn moved_to_project(form: &[u8], target: &RealmTarget) -> Option<String> {
    let base_path = target.base_path.split('?').next()?;
    let project = base_path
        .strip_prefix(&target.path_before_v2)?
        .strip_prefix("/v2/")?;
    let moved = |scope: &str| match scope.strip_prefix("repository:") {
        // containerd repeats the challenge's scope, which has the project already.
        Some(rest) if rest.split(':').next() != Some(&target.repository_name) => {
            format!("repository:{project}/{rest}")
        }
        _ => scope.to_owned(),
    };
    let mut has_scope = false;
    let mut moved_form = form_urlencoded::Serializer::new(String::new());
    for (name, mut value) in form_urlencoded::parse(form) {
        if name == "scope" {
            has_scope = true;
            let scopes: Vec<_> = value.split_whitespace().map(moved).collect();
            value = scopes.join(" ").into();
        }
        moved_form.append_pair(&name, &value);
    }
    has_scope.then(|| moved_form.finish())
}

/// Returns the request with an anonymous token for the project, if the cache has rejected the token
/// of a client that cannot use the agent's realm. That token's scope lacks the project.
pub(in crate::registry) fn with_token_for_project(
    request: &RegistryRequest<'_>,
    failure: &Failure,
) -> Option<ClientRequest> {
    let client_request = request.client_request;
    failure.challenge()?;
    bearer_token(client_request.headers())?;
    let requested = RegistryPath::parse(client_request.requested_url.path())?;
    let is_in_project =
        client_request.uses_agent_as_mirror() && requested.name != request.path.name;
    if !is_in_project || client_request.realm_origin.is_some() || !client_request.is_read() {
        return None;
    }
    let mut anonymous = client_request.clone();
    anonymous.upstream_request.delegate(Delegation::ANONYMOUS);
    Some(anonymous)
}
