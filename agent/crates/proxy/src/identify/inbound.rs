//! The properties of an inbound connection, and what a request's headers reveal about the path
//! between its client and the agent.

use std::net::SocketAddr;

use darter_common::quirks::{Quirk, Quirks};
use darter_common::server::Server;
use http::header::HOST;
use http::request::Parts;
use http::{HeaderMap, HeaderName, Uri, Version};

use crate::clients::Caller;
use crate::outcome::Refusal;

/// The scheme by which the client reached a gateway in front of the agent.
pub(crate) const X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");

/// The headers that show that a request has passed a gateway (a reverse proxy).
pub(super) const GATEWAY_HEADERS: [&str; 5] = [
    "forwarded",
    "via",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-real-ip",
];

/// Longest `Host`: a DNS name and a port. The limit matters because the agent repeats the host in
/// every link on a page of a package index.
const HOST_BYTES_MAX: usize = 253 + 6;

/// Returns whether a request has passed a gateway. A gateway that adds no header may still show
/// itself by speaking HTTP/1.0.
pub(crate) fn came_through_gateway(version: Version, headers: &HeaderMap) -> bool {
    version < Version::HTTP_11
        || GATEWAY_HEADERS
            .iter()
            .any(|name| headers.contains_key(*name))
}

/// Returns whether a client gets heartbeats, which are interim responses (`listener::heartbeat`),
/// while it waits. Only clients with the quirk `NeedsHeartbeats` get them, because other clients,
/// and some gateways, mistake an interim response for the final one.
pub(crate) fn needs_heartbeats(version: Version, headers: &HeaderMap) -> bool {
    version == Version::HTTP_11
        && !came_through_gateway(version, headers)
        && Quirks::from_headers(headers).has(Quirk::NeedsHeartbeats)
}

/// The connection that a request has arrived on.
#[derive(Clone, Default)]
pub(crate) struct Inbound {
    /// Who has sent the request. It is `None` for the requests that a forecast imagines.
    pub(crate) caller: Option<Caller>,
    /// Whether the client is trusted, and so may reach hosts that the configuration does not name.
    /// A loopback client is trusted if the listener is on loopback too, or if
    /// `is_pass_through_mode` is set.
    pub(crate) may_reach_any_host: bool,
    /// Whether the client connected over loopback. A browser on this machine does that too,
    /// possibly for a hostile web page.
    pub(crate) is_loopback_client: bool,
    /// Whether the client is on this host, and has connected to the address that `darter node
    /// configure` gives a runtime: loopback, or the one IP address to which the listener is bound.
    pub(crate) is_at_runtime_address: bool,
    /// Whether the connection has TLS. A browser then accepts only the host names in the listener's
    /// certificate, which prevents DNS rebinding.
    pub(crate) is_tls: bool,
    /// The address that the client has connected to.
    pub(crate) agent_address: Option<SocketAddr>,
    /// The registry that this listener mirrors, if it is a port for that one registry. On any other
    /// port, the `ns` parameter or `registry_mirror.remote` names the registry.
    pub(crate) mirror_port_registry: Option<Server>,
    /// Whether the listener is `endpoints.listen`, which serves only the endpoints and S3.
    pub(crate) endpoints_only: bool,
    /// Whether the agent has no usable configuration, and is only a plain proxy for local clients.
    pub(crate) is_pass_through_mode: bool,
    /// The target of the tunnel that has carried the request, if the agent intercepts its TLS.
    pub(crate) intercepted_host: Option<Server>,
}

impl Inbound {
    /// Returns whether the client must get nothing by the agent's credentials.
    pub(crate) fn is_stranger(&self) -> bool {
        self.caller == Some(Caller::Stranger)
    }

    /// Returns whether the agent may use its login at the company's proxy for this client. A port
    /// that the operator has opened to others reaches only the upstreams that the configuration
    /// names, and could serve nobody without that login.
    pub(crate) fn may_use_proxy_login(&self) -> bool {
        let is_opened_to_others = self.endpoints_only || !self.may_reach_any_host;
        !self.is_stranger() || is_opened_to_others
    }

    /// Returns whether the client may use the endpoints. An untrusted client may do so only at
    /// `endpoints.listen`.
    pub(crate) fn may_use_endpoints(&self) -> bool {
        self.may_reach_any_host || self.endpoints_only
    }

    /// Returns whether a request addresses the agent as a server, such as a mirror or an endpoint,
    /// and not as an HTTP proxy.
    pub(crate) fn is_addressed_to_agent(&self, request: &Parts) -> bool {
        self.intercepted_host.is_none() && request.uri.authority().is_none()
    }

    /// Returns the origin (scheme, host and port) at which a client can fetch its tokens from the
    /// agent. `proxied_url` is the absolute URL that a client of the HTTP proxy has asked for, and
    /// `None` for a mirror's client.
    ///
    /// Returns `None` if the client's password would cross a network in the clear, if a gateway
    /// hides the agent's address, or if the client's quirks tie it to the registry's own token
    /// service (its *realm*). For a mirror's client, it also returns `None` if the `Host` header is
    /// missing, or if `agent_origin` rejects that header.
    pub(super) fn realm_origin(
        &self,
        request: &Parts,
        quirks: Quirks,
        proxied_url: Option<&Uri>,
    ) -> Option<String> {
        let headers = &request.headers;
        let is_confidential =
            self.is_loopback_client || self.is_tls || self.intercepted_host.is_some();
        let has_gateway = came_through_gateway(request.version, headers);
        if !is_confidential || has_gateway || quirks.has(Quirk::NeedsRegistryRealm) {
            return None;
        }
        // A client with `IgnoresCertsDForTokens` fetches tokens without the CAs in its `certs.d`
        // directory, so it would reject the agent's certificate.
        let sees_agents_certificate =
            self.intercepted_host.is_some() || self.is_tls && proxied_url.is_none();
        if sees_agents_certificate && quirks.has(Quirk::IgnoresCertsDForTokens) {
            return None;
        }
        let Some(url) = proxied_url else {
            // A mirror's client knows the agent by its `Host` header.
            if !headers.contains_key(HOST) {
                return None;
            }
            return agent_origin(self.client_scheme(headers), headers).ok();
        };
        if quirks.has(Quirk::NeedsRegistryRealmWhenProxied) {
            return None;
        }
        // A client of the HTTP proxy sends every request through the agent. So the realm's URL can
        // have the registry's own origin, and the token request still reaches the agent.
        let server = Server::from_url(url).ok()?;
        Some(format!("{}://{}", url.scheme_str()?, server.authority()))
    }

    /// Returns the scheme by which the client has reached the agent, or a gateway in front of it.
    pub(super) fn client_scheme(&self, headers: &HeaderMap) -> &'static str {
        let forwarded = headers.get(X_FORWARDED_PROTO);
        if self.is_tls || forwarded.is_some_and(|scheme| scheme == "https") {
            "https"
        } else {
            "http"
        }
    }
}

/// Returns the agent's scheme and host as the client sees them. The links in the agent's responses
/// begin with this origin, because clients need absolute links.
pub(super) fn agent_origin(scheme: &str, headers: &HeaderMap) -> Result<String, Refusal> {
    let host = headers.get(HOST).and_then(|host| host.to_str().ok());
    let host = host.unwrap_or_default();
    // The host is written into HTML pages without escaping.
    if host.len() > HOST_BYTES_MAX || host.contains(['"', '\'', '<', '>', '&']) {
        return Err(Refusal::Malformed("the Host header is invalid"));
    }
    Ok(format!("{scheme}://{host}"))
}

/// Returns the URL of a request inside an intercepted tunnel. The request must be for the tunnel's
/// host, because the certificate and the access check cover only that host.
pub(super) fn tunnel_url(request: &Parts, tunnel: &Server) -> Result<Uri, Refusal> {
    let is_tunnel_host = |text: &str| Server::https(text).is_ok_and(|server| server == *tunnel);
    // HTTP/1.1 requires a `Host` header and allows an authority in the request's URI. HTTP/2 needs
    // only one of the two. Whichever is present must match the tunnel (RFC 9113, 8.3.1).
    let mut hosts = request.headers.get_all(HOST).iter();
    let uri = &request.uri;
    let host_matches = match (hosts.next(), hosts.next()) {
        (Some(host), None) => host.to_str().is_ok_and(is_tunnel_host),
        (None, _) if request.version == Version::HTTP_2 && uri.authority().is_some() => true,
        _ => {
            return Err(Refusal::Malformed(
                "a request must have exactly one valid Host header",
            ));
        }
    };
    let url_matches = uri.scheme_str().is_none_or(|scheme| scheme == "https")
        && uri
            .authority()
            .is_none_or(|authority| is_tunnel_host(authority.as_str()));
    if !host_matches || !url_matches {
        let host = tunnel.address().to_string();
        return Err(Refusal::Misdirected { host });
    }
    // HTTP/2 sends the path separately, so a client can send one that does not begin with `/`. Such
    // a path is refused.
    let path = uri
        .path_and_query()
        .filter(|target| target.path().starts_with('/'));
    let url = path.and_then(|path| tunnel.url(path.as_str()));
    url.ok_or(Refusal::Malformed(
        "a request inside a tunnel must have a path",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_agent_offers_its_token_service_only_to_clients_that_can_use_it() {
        let inbound = Inbound {
            is_tls: true,
            ..Inbound::default()
        };
        for (header_name, value, is_offered) in [
            (
                "user-agent",
                "docker/20.10 UpstreamClient(Go-http-client/1.1)",
                true,
            ),
            // The next two clients have quirks that rule out the agent's token service.
            ("user-agent", "Go-http-client/1.1", false),
            ("user-agent", "docker/29.4.1 containerd-client/2.2.1", false),
            // This request has passed a gateway.
            ("x-real-ip", "10.0.0.9", false),
        ] {
            let request = http::Request::builder()
                .header(HOST, "agent")
                .header(header_name, value);
            let head = request.body(()).map(|request| request.into_parts().0);
            let origin = head.ok().and_then(|head| {
                let proxied_url = None;
                inbound.realm_origin(&head, Quirks::from_headers(&head.headers), proxied_url)
            });
            assert_eq!(origin.is_some(), is_offered, "{value}");
        }
    }
}
