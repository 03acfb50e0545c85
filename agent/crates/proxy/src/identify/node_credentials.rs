//! The node's own credentials, and who may use them: its client certificate, the node identity, its
//! logins at a pull-through cache and at the company's proxy, and a registry's password that a
//! `hosts.toml` makes containerd send as a header.
//!
//! containerd sends that header to whoever listens on the agent's port, and to token services too.
//! So the password is sealed, and an agent uses it only for the one server that it was sealed for.

use std::iter;
use std::sync::Arc;

use darter_common::image::ImageName;
use darter_common::quirks::Quirks;
use darter_common::registry::Resource;
use darter_common::server::{Server, ServerError};
use darter_kubelet::CredentialProviders;
use darter_upstream::{Delegation, Owner, Upstream};
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue};

use super::inbound::Inbound;
use super::mirror::Mirror;
use crate::client_request::{ClientRequest, Item};
use crate::links::NS_PARAMETER_PREFIX;
use crate::node_identity::NodeIdentity;
use crate::outcome::Refusal;
use crate::realm::RealmKeys;
use crate::settings::ProxySettings;

/// The start of an `Authorization` that holds a sealed password.
pub const SEALED_PASSWORD_PREFIX: &str = "DarterSealed ";

/// Seals a node's passwords, so that an agent with the `ProxySettings` given to [`Self::new`] can
/// open them.
pub struct PasswordSealer {
    mirror: Mirror,
    /// The keys with which an agent seals URLs, tokens and passwords.
    keys: RealmKeys,
}

impl PasswordSealer {
    /// Returns a sealer that uses the first of the cluster's secrets.
    ///
    /// # Errors
    /// If `settings.mirror` has an invalid address of a registry.
    pub fn new(settings: &ProxySettings) -> Result<Self, ServerError> {
        Ok(Self {
            mirror: Mirror::new(&settings.mirror)?,
            keys: RealmKeys::new(
                settings
                    .secrets
                    .iter()
                    .map(|secret| secret.expose().as_slice()),
            ),
        })
    }

    /// Returns the server that an agent contacts when containerd asks for images of `registry`.
    /// That is the registry itself, or its pull-through cache.
    #[must_use]
    pub fn contacted_server(&self, registry: &str) -> Option<Server> {
        let uri = format!("/v2/?{NS_PARAMETER_PREFIX}{registry}")
            .parse()
            .ok()?;
        // A port of the agent can mirror one fixed registry. Here the `ns` parameter names the
        // registry instead.
        let mirror_port_registry = None;
        let request = self
            .mirror
            .resolve(&uri, Quirks::default(), mirror_port_registry)
            .ok()?;
        Server::from_url(&request.contacted_url).ok()
    }

    /// Returns the `Authorization` that has `password` sealed for `server`. `password` is itself a
    /// Basic `Authorization`.
    #[must_use]
    pub fn seal(&self, server: &Server, password: &HeaderValue) -> Option<String> {
        let sealed = self.keys.seal_node_password(server, password)?;
        Some(format!("{SEALED_PASSWORD_PREFIX}{sealed}"))
    }
}

/// Removes all sealed passwords from a request, so that none is forwarded, and returns the first.
pub(super) fn take_sealed_password(headers: &mut HeaderMap) -> Option<String> {
    let is_sealed = |value: &HeaderValue| {
        value
            .as_bytes()
            .starts_with(SEALED_PASSWORD_PREFIX.as_bytes())
    };
    let values = headers.get_all(AUTHORIZATION);
    let first_sealed = values.iter().find(|value| is_sealed(value))?.clone();
    let other_values: Vec<_> = values
        .iter()
        .filter(|value| !is_sealed(value))
        .cloned()
        .collect();
    headers.remove(AUTHORIZATION);
    for value in other_values {
        headers.append(AUTHORIZATION, value);
    }
    Some(
        first_sealed
            .to_str()
            .ok()?
            .strip_prefix(SEALED_PASSWORD_PREFIX)?
            .to_owned(),
    )
}

/// Makes the agent sign in with a sealed password, if the request reads from the registry that the
/// password is sealed for, and has no `Authorization` of its own.
pub(super) fn use_sealed_password(
    keys: &RealmKeys,
    sealed: &str,
    client_request: &mut ClientRequest,
) {
    let is_registry_api = client_request
        .registry_resource()
        .is_some_and(|resource| *resource != Resource::Other);
    if is_registry_api
        && client_request.is_read()
        && !client_request.upstream_request.has_authorization()
        && let Some(password) = keys.open_node_password(&client_request.contacted_server, sealed)
    {
        let on_behalf_of_node = Delegation::new(Owner::Node, Some(password));
        client_request.upstream_request.delegate(on_behalf_of_node);
    }
}

/// Returns the node identity for a read of an image, if one of the kubelet's credential providers
/// matches the image's name.
pub(super) fn node_identity_for(
    providers: &Arc<CredentialProviders>,
    upstream: &Upstream,
    client_request: &ClientRequest,
) -> Option<NodeIdentity> {
    let Item::Registry(path) = &client_request.item else {
        return None;
    };
    // The provider is asked for the image's name at the contacted server, which is the registry or
    // its pull-through cache. The password is sent without TLS only if the operator has set
    // `insecure_http`, and not because a client asks for `http://`. So the request must go to the
    // same server as the `https://` URL. `is_same_server` applies `insecure_http` to both URLs.
    let registry = &client_request.contacted_server;
    let https_url = Server::https(&registry.authority()).ok()?.url("/")?;
    let upstream_url = client_request.url();
    let may_receive_password = (*registry == client_request.named_server
        || client_request.is_at_pull_through_cache())
        && upstream.is_same_server(upstream_url, &https_url);
    // A query may contain credentials, or change the response.
    let has_query = upstream_url.query().is_some();
    if !may_receive_password || has_query || !client_request.is_read() {
        return None;
    }
    let name = ImageName::from_registry_path(&registry.authority(), path)?;
    NodeIdentity::for_repository(providers, name.qualified_repository())
}

/// Returns whether a client may use the node's client certificate and the node identity. Only a
/// privileged client on the node may. A request to an endpoint, such as `/hf`, never may, because
/// pods share the endpoints. The same holds for any request to the port that serves only endpoints.
pub(super) fn may_act_as_node(inbound: &Inbound, client_request: &ClientRequest) -> bool {
    // `may_reach_any_host` is never set for a client on another machine.
    let is_on_node = inbound.is_loopback_client || inbound.may_reach_any_host;
    is_on_node
        && !inbound.is_stranger()
        && !inbound.endpoints_only
        && !client_request.is_at_endpoint
}

/// Keeps the agent's logins at pull-through caches and at the company's proxy from a stranger.
/// `via` is the same request to a pull-through cache, and is dropped if it would need one of them.
pub(super) fn withhold_logins(
    upstream: &Upstream,
    inbound: &Inbound,
    direct: &mut ClientRequest,
    via: &mut Option<ClientRequest>,
) -> Result<(), Refusal> {
    if !inbound.is_stranger() {
        return Ok(());
    }
    let lacks_proxy_login = |request: &ClientRequest| {
        !inbound.may_use_proxy_login() && upstream.needs_proxy_login(request.url())
    };
    if lacks_proxy_login(direct) {
        return Err(Refusal::ProxyLogin);
    }
    via.take_if(|via| lacks_proxy_login(via) || upstream.has_credentials_file_for(via.url()));
    for request in iter::once(&mut *direct).chain(via) {
        request.upstream_request.auth.may_use_credentials_file = false;
    }
    // The grants at such a cache stand for the agent's password, whatever their clients have sent.
    let has_agents_grants = upstream.has_credentials_file_for(direct.url());
    // The agent follows the redirects of what it shares, and this server may be the client's own.
    let may_redirect_through_proxy =
        !inbound.may_use_proxy_login() && upstream.has_proxy_login() && !direct.is_upstream_trusted;
    if matches!(direct.item, Item::Registry(_) | Item::File)
        && (has_agents_grants || may_redirect_through_proxy)
    {
        direct.item = Item::Other;
        direct.realm_origin = None;
    }
    Ok(())
}
