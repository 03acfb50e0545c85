//! Parses a request into a [`ClientRequest`]. Whichever listener it arrives on, this is the one
//! place that decides which server is contacted, which credentials go there, and whether the swarm
//! may serve the item.
//!
//! A request is *proxied* if its client uses the agent as an HTTP proxy. It then has an absolute
//! URL, or arrives in an intercepted tunnel. Any other request has only a path. It is for an
//! endpoint, a mirrored server, an S3 store, or the *agent's realm*, which is the agent's own token
//! service.
//!
//! | module | purpose |
//! |---|---|
//! | `inbound` | the connection that a request has arrived on |
//! | `logins` | which source gets a login for the agent's own host name |
//! | `mesh` | removes the headers that a service mesh adds |
//! | `mirror` | finds the registry that a mirror's client means, and its pull-through cache |
//! | `own` | routes the agent's own requests, which no client has sent |
//! | `via` | who signs in at a pull-through cache |
//! | `rules` | the operator's rules on which URLs the swarm serves, and which are rewritten |
//! | `s3` | parses a request for an S3 store |
//! | `stores` | the configured S3 stores |
//! | `node_credentials` | the node's client certificate, identity and registry passwords |
//! | `sealed_urls` | URLs that carry a client's encrypted credentials |
//! | `forget` | finds the repositories in which to forget a tag, when the operator asks for that |

pub(crate) mod forget;
pub(crate) mod inbound;
pub(crate) mod logins;
mod mesh;
pub(crate) mod mirror;
pub(crate) mod node_credentials;
pub(crate) mod own;
pub(crate) mod rules;
mod s3;
pub(crate) mod sealed_urls;
pub(crate) mod stores;
mod via;

use std::iter;
use std::sync::Arc;

use darter_common::headers::detach_from_read_buffer;
use darter_common::quirks::Quirks;
use darter_common::registry::{RegistryPath, Resource};
use darter_common::server::Server;
use darter_config::{HostNames, HostPattern, WhenRegistryDown};
use darter_kubelet::CredentialProviders;
use darter_metrics::MissReason;
use darter_upstream::{Upstream, UpstreamRequest, UpstreamRequestBody};
use http::header::RANGE;
use http::request::Parts;
use http::{HeaderMap, Uri};

use self::inbound::{Inbound, agent_origin, needs_heartbeats, tunnel_url};
use self::logins::LoginOwners;
use self::mirror::Mirror;
use self::rules::{RuleDecision, Rules};
use self::sealed_urls::SealedUrls;
use self::stores::S3Stores;
use crate::client_request::{ClientRequest, FileHints, Item, RawRequest, server_of};
use crate::endpoint::list::Endpoints;
use crate::endpoint::parser::{EndpointRequest, Parser, Target};
use crate::endpoint::{Endpoint, query_suffix};
use crate::hub::paths as hub_paths;
use crate::links::has_ns_parameter;
use crate::outcome::Refusal;
use crate::per_registry::PerRegistry;
use crate::realm::{REALM_PATH, RealmKeys};
use crate::registry::shared::{is_any_get_or_pull_head, might_delete_or_retag};
use crate::settings::{ProxyError, ProxySettings};
use crate::{browsers, cookies};

const INVALID_PATH: Refusal = Refusal::Malformed("the path is invalid");

/// A request to the server that its client has named, and the same request to a pull-through cache,
/// if that is a second route.
pub(crate) type Routes = (ClientRequest, Option<ClientRequest>);

/// The settings that decide where a request goes.
pub(crate) struct RequestIdentifier {
    pub(crate) mirror: Mirror,
    /// Whether the requests for a mirrored server bypass the swarm.
    mirror_bypasses_swarm: bool,
    /// The names for this machine that loopback clients may send in `Host`.
    own_host_names: HostNames,
    rules: Rules,
    /// The endpoint for the model hub (`/hf`), if there is one.
    pub(crate) hub: Option<Arc<Endpoint>>,
    endpoints: Endpoints,
    login_owners: LoginOwners,
    s3: S3Stores,
    /// The trusted registries: those in the configuration's `registries`, the one in
    /// `registry_mirror.remote`, the pull-through caches, the hosts whose TLS is intercepted, and
    /// the hosts to which rules redirect.
    trusted_registries: Vec<HostPattern>,
    /// The upstreams that have a *mirror port*: a port of the agent that mirrors only that server.
    /// They may be plain file servers, so that alone does not make them trusted registries.
    mirror_port_upstreams: Vec<HostPattern>,
    /// Decrypts the credentials that the agent has encrypted (*sealed*) into a URL for a client.
    sealed_urls: SealedUrls,
    /// The keys of the agent's realm. They also decrypt the node's sealed registry passwords.
    realm_keys: Arc<RealmKeys>,
    outage_policies: PerRegistry<WhenRegistryDown>,
    pub(crate) credential_providers: Option<Arc<CredentialProviders>>,
    upstream: Arc<Upstream>,
}

impl RequestIdentifier {
    pub(crate) fn new(
        settings: &ProxySettings,
        upstream: Arc<Upstream>,
        realm_keys: Arc<RealmKeys>,
    ) -> Result<Self, ProxyError> {
        let mirror = Mirror::new(&settings.mirror)?;
        let rules = Rules::new(&settings.rules);
        let mut trusted_registries = settings.trusted_registries.clone();
        trusted_registries.extend(mirror.trusted_host_patterns().chain(rules.redirect_hosts()));
        trusted_registries.extend(
            settings
                .hijack
                .iter()
                .flat_map(|hijack| hijack.hosts.clone()),
        );
        let endpoints = Endpoints::new(&settings.endpoints).map_err(ProxyError::Endpoint)?;
        Ok(Self {
            mirror,
            mirror_bypasses_swarm: settings.mirror.bypasses_swarm,
            own_host_names: settings.mirror.accepted_host_names.clone(),
            rules,
            hub: endpoints
                .find(hub_paths::PREFIX)
                .map(|(hub, _)| hub.clone()),
            endpoints,
            login_owners: settings.login_owners.clone(),
            s3: settings.s3.clone(),
            trusted_registries,
            mirror_port_upstreams: settings.mirror_port_upstreams.clone(),
            sealed_urls: SealedUrls::new(settings.sealed_url_key),
            realm_keys,
            outage_policies: settings.when_registry_down.clone(),
            credential_providers: settings.credential_providers.clone(),
            upstream,
        })
    }

    /// Returns whether the server is a trusted registry, or the upstream of a mirror port. Any
    /// client may reach such a server through the agent, even from another machine.
    pub(crate) fn is_trusted_upstream(&self, server: &Server) -> bool {
        let mut patterns = self
            .trusted_registries
            .iter()
            .chain(&self.mirror_port_upstreams);
        patterns.any(|pattern| server.is_allowed_by(pattern))
    }

    /// Returns the registry that clients mean at a mirror port, which the operator has set up to
    /// mirror the server `remote`.
    ///
    /// Facts are stored by scheme and host. An image's name has no scheme, so containerd and
    /// preheats name a registry with `https`, even if darter's setting `insecure_http` then turns
    /// that into plain HTTP. The port uses their name for the registry too, if that name leads to
    /// the server `remote`. In an outage, the port's clients then find the facts of those other
    /// pulls.
    pub(crate) fn registry_of_mirror_port(&self, remote: Server) -> Option<Server> {
        // `api_server` replaces `docker.io` with the host of its API.
        let configured = mirror::api_server(remote).ok()?;
        let with_https = Server::https(&configured.authority()).ok()?.url("/")?;
        // `with_remote_scheme` refers to the setting `registry_mirror.remote`, and not to this
        // function's `remote`. If that setting has the same host and port, its scheme is used.
        let as_others_name_it = self
            .mirror
            .with_remote_scheme(&with_https)
            .unwrap_or(with_https);
        let configured_url = configured.url("/")?;
        if self
            .upstream
            .is_same_server(&as_others_name_it, &configured_url)
        {
            Server::from_url(&as_others_name_it).ok()
        } else {
            Some(configured)
        }
    }

    /// Returns whether the configuration has a registry at this server and path prefix, which is
    /// what precedes `/v2/`. At any other server or prefix, a user may have uploaded a file under
    /// the path of a blob, so a response proves nothing about that blob's digest.
    fn is_trusted_registry(&self, server: &Server, path: &RegistryPath) -> bool {
        match path.prefix.as_str() {
            "" => self
                .trusted_registries
                .iter()
                .any(|pattern| server.is_allowed_by(pattern)),
            prefix => self.mirror.has_pull_through_cache_under(server, prefix),
        }
    }

    /// Normalises a request's URL. Also copies the request's headers, so that a cached header does
    /// not keep the connection's whole read buffer alive.
    ///
    /// A user name and password in the URL are removed, as they are by a client that contacts the
    /// server directly. An absolute URL that names the agent itself becomes a path. A client writes
    /// such a URL if the agent is both its HTTP proxy and the server that it asks. AWS's C library
    /// writes one even without a proxy.
    pub(crate) fn normalize(&self, head: &mut Parts, inbound: &Inbound) {
        detach_from_read_buffer(&mut head.headers);
        let path = head.uri.path_and_query().map_or("", |path| path.as_str());
        let mut host = head.uri.authority().map(|authority| authority.as_str());
        // In HTTP/2 and inside a tunnel, credentials in the URL are an error. They are left in the
        // URL there, so that the request is refused later.
        if head.version < http::Version::HTTP_2 && inbound.intercepted_host.is_none() {
            host = host.and_then(|host| host.rsplit('@').next());
        }
        let url = match (head.uri.scheme_str(), host) {
            (Some(scheme), Some(host)) => format!("{scheme}://{host}{path}").parse().ok(),
            _ => None,
        };
        // `s3.is_agent` recognises any URL that names this listener, even one that is not for S3.
        let is_for_other_server =
            |url: &Uri| inbound.intercepted_host.is_some() || !self.s3.is_agent(url, inbound);
        if let Some(url) = url
            .filter(is_for_other_server)
            .or_else(|| path.parse().ok())
        {
            head.uri = url;
        }
    }

    /// Parses a request. For a proxied pull from a registry that has a pull-through cache (`via`),
    /// the second result is the same request to that cache. The cache is tried before the registry,
    /// unless `is_last_resort_route` is set in that second result. `hints` has the details that
    /// `darter get` sends about a file, such as its digest.
    pub(crate) fn identify(
        &self,
        mut head: Parts,
        body: Option<UpstreamRequestBody>,
        hints: FileHints,
        inbound: &Inbound,
    ) -> Result<Routes, Refusal> {
        // Sealed credentials are meant for the agent alone, so they are taken out of the request
        // before any other code reads it.
        let sealed_url_credentials = sealed_urls::take_credentials(&mut head.uri);
        let sealed_password = node_credentials::take_sealed_password(&mut head.headers);
        let url = match (&inbound.intercepted_host, head.uri.scheme_str()) {
            (Some(tunnel), _) => Some(tunnel_url(&head, tunnel)?),
            (None, Some("http" | "https")) => Some(head.uri.clone()),
            (None, Some(_)) => return Err(Refusal::Malformed("only http and https are proxied")),
            (None, None) if head.uri.path().starts_with('/') => None,
            (None, None) => {
                return Err(Refusal::Malformed(
                    "the request names neither a path nor a URL",
                ));
            }
        };
        let quirks = Quirks::from_headers(&head.headers);
        // This is the scheme and host at which the client can reach the agent's realm, if it can.
        let realm_origin = inbound.realm_origin(&head, quirks, url.as_ref());
        // Heartbeats are interim responses that a client gets while it waits for an S3 store.
        let has_heartbeats = needs_heartbeats(head.version, &head.headers);
        let client_scheme = inbound.client_scheme(&head.headers);
        // This removes the headers of a service mesh. It may also remove those of a gateway (a
        // reverse proxy in front of the agent), so all code that reads a gateway's headers is above
        // this line.
        mesh::strip(&mut head, inbound);
        let request = RawRequest {
            head,
            body,
            hints,
            quirks,
            client_scheme,
        };
        if let Some(store) = self.s3_store_for(&request, url.as_ref(), inbound)? {
            let mut client_request = self.identify_s3(request, store, url.as_ref(), inbound)?;
            client_request.has_heartbeats = has_heartbeats;
            cookies::select_cookies_for_upstream(
                &mut client_request.upstream_request.headers,
                &client_request.contacted_server,
            );
            let via = &mut None;
            node_credentials::withhold_logins(&self.upstream, inbound, &mut client_request, via)?;
            return Ok((client_request, None));
        }
        let (mut client_request, mut via) = match url {
            Some(_) if inbound.endpoints_only => return Err(Refusal::NotAnEndpoint),
            Some(url) if url.path().starts_with(REALM_PATH) => {
                (self.identify_at_realm(request, inbound)?, None)
            }
            Some(url) => self.identify_proxied(request, &url, inbound)?,
            None => {
                let mut request = self.identify_by_path(request, inbound)?;
                self.login_owners
                    .withhold_foreign_login(&mut request, inbound)?;
                (request, None)
            }
        };
        for request in iter::once(&mut client_request).chain(&mut via) {
            self.set_outage_policy(request);
        }
        cookies::select_cookies_for_upstream(
            &mut client_request.upstream_request.headers,
            &client_request.contacted_server,
        );
        // Without a `realm_origin`, the client fetches its tokens from the registry's token
        // service, and not from the agent's. `realm_origin` is dropped in two cases:
        // - A rule has sent a proxied request (whose `link_map` is `None`) to another registry.
        //   That rule might not cover the client's other requests.
        // - The client never gets a stale response. The agent's realm exists to see a client's
        //   password, by which the agent recognises the client in an outage. A client that may trust
        //   any realm keeps it all the same.
        let is_redirected_by_rule = client_request.link_map.is_none()
            && client_request.named_server != client_request.contacted_server;
        let operator_excludes_swarm = client_request.configured_bypass == Some(MissReason::Direct);
        let is_never_served_stale =
            client_request.outage_policy == WhenRegistryDown::Deny || operator_excludes_swarm;
        let is_realm_needed = !is_never_served_stale || client_request.may_trust_any_realm();
        client_request.realm_origin =
            realm_origin.filter(|_| !is_redirected_by_rule && is_realm_needed);
        self.unseal_credentials(&mut client_request, sealed_url_credentials, sealed_password)?;
        node_credentials::withhold_logins(&self.upstream, inbound, &mut client_request, &mut via)?;
        for request in iter::once(&mut client_request).chain(&mut via) {
            if node_credentials::may_act_as_node(inbound, request) {
                self.add_node_credentials(request);
            }
        }
        via::keep_identity_at_cache(&mut client_request);
        Ok((client_request, via))
    }

    fn set_outage_policy(&self, request: &mut ClientRequest) {
        request.outage_policy = self
            .outage_policies
            .for_registry(&request.named_server, &request.contacted_server);
    }

    /// Gives a request the node's client certificate and the node identity, unless it is for a
    /// model hub.
    fn add_node_credentials(&self, request: &mut ClientRequest) {
        if matches!(request.item, Item::Hub(_)) {
            return;
        }
        request.upstream_request.auth.certificate =
            self.upstream.client_certificate_for(request.url());
        if let Some(providers) = &self.credential_providers {
            request.node_identity =
                node_credentials::node_identity_for(providers, &self.upstream, request);
        }
    }

    /// Has the agent sign in with the credentials that an agent has sealed for this URL or server.
    /// A request without any keeps the client's headers.
    fn unseal_credentials(
        &self,
        client_request: &mut ClientRequest,
        sealed_url_credentials: Option<String>,
        sealed_password: Option<String>,
    ) -> Result<(), Refusal> {
        if let Some(sealed_url_credentials) = sealed_url_credentials
            && client_request.is_get()
        {
            let credentials = self
                .sealed_urls
                .unseal(&sealed_url_credentials, client_request.url());
            client_request
                .upstream_request
                .restore_credentials(credentials.ok_or(Refusal::ExpiredUrl)?);
        }
        // A substitute token contains the client's sealed credentials for the registry.
        if matches!(client_request.item, Item::Registry(_)) && client_request.is_read() {
            self.realm_keys.use_substitute_token(
                &client_request.contacted_server,
                &mut client_request.upstream_request,
            );
        }
        // `sealed_password` is the node's registry password, which containerd sends as a header. It
        // comes last, because a client's own credentials take precedence.
        if let Some(sealed) = sealed_password {
            node_credentials::use_sealed_password(&self.realm_keys, &sealed, client_request);
        }
        Ok(())
    }

    /// Handles a request that has only a path. It is for an endpoint, the agent's realm or a
    /// mirrored server.
    fn identify_by_path(
        &self,
        request: RawRequest,
        inbound: &Inbound,
    ) -> Result<ClientRequest, Refusal> {
        let uri = &request.head.uri;
        let headers = &request.head.headers;
        self.check_not_from_web_page(headers, inbound)?;
        // If the request, its port or the operator names a server to mirror, that takes precedence
        // over an endpoint that still has its default URL.
        let prefers_mirror = !inbound.endpoints_only
            && (inbound.mirror_port_registry.is_some() || self.mirror.is_server_specified(uri));
        let endpoint = self.endpoints.find(uri.path());
        match endpoint.filter(|(endpoint, _)| endpoint.is_url_configured || !prefers_mirror) {
            Some((endpoint, parse)) if inbound.may_use_endpoints() => {
                self.identify_at_endpoint(request, endpoint, parse, inbound)
            }
            Some(_) => Err(Refusal::EndpointsNotOnThisPort),
            None if inbound.endpoints_only => Err(Refusal::NotAnEndpoint),
            None if uri.path().starts_with(REALM_PATH) => self.identify_at_realm(request, inbound),
            None => {
                // The client may use endpoints, and neither its port nor `ns` names a server.
                let could_mean_endpoint = inbound.may_use_endpoints()
                    && inbound.mirror_port_registry.is_none()
                    && !has_ns_parameter(uri);
                let has_hub_prefix = self
                    .hub
                    .as_ref()
                    .is_some_and(|hub| hub.contains_path(uri.path()));
                let mut client_request = self.identify_mirrored(request, inbound)?;
                // A client chooses its credentials by host name, which is the same for the agent's
                // endpoints and its mirror. The credentials may thus be meant for an endpoint's
                // upstream, and must then not reach the mirrored server. So they are removed if an
                // endpoint has another upstream than the mirrored server, and either the operator
                // has set that endpoint's URL or the path begins with `/hf`. A request to a
                // registry's API always keeps its credentials.
                let is_on_other_server = |endpoint: &Arc<Endpoint>| {
                    (endpoint.is_url_configured || has_hub_prefix)
                        && endpoint.server != client_request.contacted_server
                };
                let has_endpoint_elsewhere = self.endpoints.iter().any(is_on_other_server);
                if could_mean_endpoint
                    && has_endpoint_elsewhere
                    && client_request.registry_resource().is_none()
                {
                    client_request.remove_client_credentials();
                }
                Ok(client_request)
            }
        }
    }

    /// Refuses a request that is addressed to the agent itself, if a web page may have caused it.
    fn check_not_from_web_page(
        &self,
        headers: &HeaderMap,
        inbound: &Inbound,
    ) -> Result<(), Refusal> {
        browsers::refuse_web_page_request(headers)?;
        // An unknown name in `Host` may be that of a web page which has pointed its name at
        // loopback (DNS rebinding). With TLS, the certificate prevents that. Remote clients are
        // exempt, because they get nothing from the agent that they could not get from the
        // upstream.
        if inbound.is_loopback_client
            && !inbound.is_tls
            && !self.own_host_names.is_host_header_allowed(headers)
        {
            return Err(Refusal::UnknownHostName);
        }
        Ok(())
    }

    /// Handles a request to the agent's own token service. The request's URL says which registry's
    /// challenge the client is answering.
    fn identify_at_realm(
        &self,
        request: RawRequest,
        inbound: &Inbound,
    ) -> Result<ClientRequest, Refusal> {
        let realm_target = self.realm_keys.verified_target(request.head.uri.path());
        let realm_target = realm_target.ok_or(Refusal::UnknownRealm)?;
        let registry = realm_target.registry.clone();
        let api_root = format!("{}/v2/", realm_target.path_before_v2);
        let url = registry.url(&api_root).ok_or(INVALID_PATH)?;
        let link_map = None;
        let mut client_request = request.into_client_request(
            Item::TokenAtAgentRealm(realm_target.into()),
            registry,
            url,
            link_map,
        )?;
        self.check_may_reach(&client_request, inbound)?;
        client_request.is_upstream_trusted =
            self.is_trusted_upstream(&client_request.contacted_server);
        Ok(client_request)
    }

    /// Checks that the client may reach the server. `darter_upstream` still checks the IP address
    /// when it connects.
    fn check_may_reach(
        &self,
        client_request: &ClientRequest,
        inbound: &Inbound,
    ) -> Result<(), Refusal> {
        let address = client_request.contacted_server.address();
        let is_intercepted_server = inbound
            .intercepted_host
            .as_ref()
            .is_some_and(|tunnel| tunnel.address() == address);
        // A *trusted client* is known to be on this machine, and may reach any server. A loopback
        // client counts as one only if the listener is on loopback too, or in pass-through mode.
        if !inbound.may_reach_any_host
            && !is_intercepted_server
            && !self.is_trusted_upstream(&client_request.contacted_server)
        {
            let host = address.to_string();
            return Err(Refusal::Forbidden { host });
        }
        Ok(())
    }

    /// Handles a request whose path lies below an endpoint's prefix.
    fn identify_at_endpoint(
        &self,
        mut request: RawRequest,
        endpoint: &Arc<Endpoint>,
        parse: Parser,
        inbound: &Inbound,
    ) -> Result<ClientRequest, Refusal> {
        // `darter get` sends a header with details about the file. An endpoint ignores the details,
        // and only notes that the header was there.
        request.hints = FileHints {
            is_named_as_file: request.hints.is_named_as_file,
            ..FileHints::default()
        };
        let Parts {
            method,
            uri,
            headers,
            ..
        } = &mut request.head;
        let mut link_map = endpoint.link_map(agent_origin(request.client_scheme, headers)?);
        let endpoint_request = EndpointRequest {
            method,
            path: &uri.path()[endpoint.prefix.len()..],
            query: &query_suffix(uri),
            may_reach_any_host: inbound.may_reach_any_host,
            headers,
            hints: &mut request.hints,
            links: &mut link_map,
        };
        let Target { item, url } = parse(endpoint, endpoint_request)?;
        let mut client_request =
            request.into_client_request(item, endpoint.server.clone(), url, Some(link_map))?;
        client_request.is_at_endpoint = true;
        // The client's credentials are for the endpoint's upstream, but a path may lead to another
        // server, such as one that a package index links to.
        if !self
            .upstream
            .is_same_server(client_request.url(), &endpoint.url)
        {
            client_request.remove_client_credentials();
        }
        Ok(client_request)
    }

    /// Handles a request for a path on a mirrored server.
    fn identify_mirrored(
        &self,
        request: RawRequest,
        inbound: &Inbound,
    ) -> Result<ClientRequest, Refusal> {
        let uri = &request.head.uri;
        let mut mirrored =
            self.mirror
                .resolve(uri, request.quirks, inbound.mirror_port_registry.as_ref())?;
        if inbound.is_stranger()
            && self
                .upstream
                .has_credentials_file_for(&mirrored.contacted_url)
        {
            mirrored.skip_pull_through_cache();
        }
        let decision = if self.mirror_bypasses_swarm {
            RuleDecision {
                operator_excludes_swarm: true,
                ..RuleDecision::UNMATCHED
            }
        } else {
            let mut urls = vec![&mirrored.named_url, &mirrored.contacted_url];
            // A mirror port's registry may be named with `https` although the operator has written
            // it with `http` (see `registry_of_mirror_port`). A rule may use either scheme.
            let url_with_actual_scheme = inbound.mirror_port_registry.as_ref().and_then(|_| {
                let server = self.upstream.server_of(&mirrored.named_url).ok()?;
                server.url(mirrored.named_url.path_and_query()?.as_str())
            });
            urls.extend(&url_with_actual_scheme);
            self.rules.decide_mirrored(&urls)
        };
        let is_at_pull_through_cache = mirrored.contacted_url != mirrored.named_url;
        // `classify` replaces `Item::Other`.
        let mut client_request = request.into_client_request(
            Item::Other,
            mirrored.named_server,
            mirrored.contacted_url,
            Some(mirrored.links),
        )?;
        self.check_may_reach(&client_request, inbound)?;
        self.classify(&mut client_request, &decision);
        if is_at_pull_through_cache {
            via::address_to_cache(&self.mirror, &mut client_request);
        }
        Ok(client_request)
    }

    /// Handles a proxied request. The result is as for `identify`.
    fn identify_proxied(
        &self,
        request: RawRequest,
        url: &Uri,
        inbound: &Inbound,
    ) -> Result<Routes, Refusal> {
        let (direct, mut via) = self.route(request, url, &self.rules.decide_proxied(url))?;
        self.check_may_reach(&direct, inbound)?;
        if let Some(via) = &mut via {
            self.check_may_reach(via, inbound)?;
            // A pull-through cache may resolve a tag to an outdated digest. A client that then
            // deletes or retags that digest would change the wrong image.
            let path = RegistryPath::parse(url.path());
            via.is_last_resort_route = path
                .is_some_and(|path| matches!(path.resource, Resource::Tag(_)))
                && might_delete_or_retag(&direct.upstream_request, direct.quirks);
        }
        Ok((direct, via))
    }

    /// Finds the routes of a request for an absolute URL.
    fn route(
        &self,
        request: RawRequest,
        url: &Uri,
        decision: &RuleDecision<'_>,
    ) -> Result<Routes, Refusal> {
        let named_server = server_of(url)?;
        // If the registry has a pull-through cache, this is the URL there, and the `LinkMap` that
        // rewrites the URLs in that cache's responses.
        let cache_url_and_links = self.mirror.pull_through_url(&named_server, url);
        // A rule decides for any request whether the swarm may serve it, but rewrites only a GET,
        // and the HEAD that begins an image pull. A push must reach the registry that the client
        // has named.
        let method = &request.head.method;
        let headers = &request.head.headers;
        let path = RegistryPath::parse(url.path());
        let is_manifest = path.as_ref().is_some_and(RegistryPath::is_manifest);
        let is_any_get_or_pull_head =
            is_any_get_or_pull_head(method, headers, request.quirks, is_manifest);
        let pulled_path = path.filter(|path| {
            is_any_get_or_pull_head && path.prefix.is_empty() && path.is_blob_or_manifest()
        });
        let rewritten_url = if is_any_get_or_pull_head {
            decision.rewrite(url.clone())
        } else {
            Ok(url.clone())
        };
        let rewritten_url =
            rewritten_url.map_err(|_| Refusal::Malformed("the URL cannot be rewritten"))?;
        let raw_via_request = RawRequest {
            head: request.head.clone(),
            body: None,
            hints: request.hints.clone(),
            quirks: request.quirks,
            client_scheme: request.client_scheme,
        };
        let link_map = None;
        // `classify` replaces `Item::Other`.
        let mut client_request = request.into_client_request(
            Item::Other,
            named_server.clone(),
            rewritten_url,
            link_map,
        )?;
        self.classify(&mut client_request, decision);
        let cache_url_and_links = cache_url_and_links.filter(|_| decision.redirect.is_none());
        // Unlike `via` below, this is set for a push too. After a push, the agent must also forget
        // the digest to which the pull-through cache has resolved the pushed tag.
        client_request.pull_through_cache_request =
            cache_url_and_links
                .as_ref()
                .map(|(url, _)| UpstreamRequest {
                    namespace: self.mirror.pull_through_namespace(&named_server),
                    ..UpstreamRequest::new(url.clone(), HeaderMap::new())
                });
        // A client of the HTTP proxy also pushes and signs in through the agent, and cannot fall
        // back to the registry by itself. So only the client's pulls go to the pull-through cache,
        // without the client's credentials. All its other requests go to the registry.
        let (url, links) = match cache_url_and_links {
            Some(pair) if pulled_path.is_some() && client_request.is_read() => pair,
            _ => return Ok((client_request, None)),
        };
        let mut via =
            raw_via_request.into_client_request(Item::Other, named_server, url, Some(links))?;
        self.classify(&mut via, decision);
        via.is_cache_route = true;
        via::address_to_cache(&self.mirror, &mut via);
        Ok((client_request, Some(via)))
    }

    /// Decides the kind of item that a proxied or mirrored request is for, and whether the swarm
    /// may serve that item.
    fn classify(&self, client_request: &mut ClientRequest, decision: &RuleDecision<'_>) {
        // A rule's setting `filter` lists the query parameters that do not identify a file.
        client_request
            .hints
            .apply_operator_filter(decision.ignored_query_parameters);
        let url = client_request.url();
        let registry_path = RegistryPath::parse(client_request.url().path());
        let may_use_swarm = client_request.hints.is_named_as_file
            || if registry_path.is_some() {
                decision.shares_registry_content
            } else {
                decision.shares_files
            };
        let is_manifest = registry_path
            .as_ref()
            .is_some_and(RegistryPath::is_manifest);
        let hub = self
            .hub
            .as_ref()
            .filter(|hub| may_use_swarm && hub_paths::is_file_url(hub, url));
        let is_token_request = client_request.is_get()
            && client_request.is_whole_and_unconditional()
            && !client_request.hints.is_named_as_file
            && asks_for_token(url, decision.shares_files);
        client_request.item = match (registry_path, hub) {
            // A token service may have a path in the registry's API, such as `/v2/token`.
            (Some(path), _) if path.resource != Resource::Other || !is_token_request => {
                Item::Registry(path)
            }
            _ if is_token_request => Item::TokenAtRegistryRealm,
            _ if !client_request.is_get() => Item::Other,
            (_, Some(hub)) => Item::Hub(hub.clone()),
            _ => Item::File,
        };
        // A registry must pass a stricter test to be trusted.
        let server = &client_request.contacted_server;
        client_request.is_upstream_trusted = match &client_request.item {
            Item::Registry(registry_path) => self.is_trusted_registry(server, registry_path),
            _ => self.is_trusted_upstream(server),
        };
        // `Direct` means that the operator has excluded the swarm, and `Unruled` that no rule
        // matches.
        let reason = if decision.operator_excludes_swarm {
            MissReason::Direct
        } else {
            MissReason::Unruled
        };
        client_request.configured_bypass = (!may_use_swarm).then_some(reason);
        // A client that names a pull-through cache itself must get the cache's challenge at the
        // API's root (`/v2/`), so the agent's own password for the cache (`credentials_file`) is
        // not used for that path. If the client has named the registry behind the cache,
        // `identify_mirrored` allows the password for `/v2/` too.
        if client_request
            .registry_resource()
            .is_some_and(|resource| *resource != Resource::Root)
        {
            client_request
                .upstream_request
                .auth
                .may_use_credentials_file = true;
        }
        // containerd 2.1.4 adds `Range: bytes=0-` to every request if it is set to download blobs
        // in parallel ranges. It accepts a 200 in response.
        // <https://github.com/containerd/containerd/blob/v2.1.4/core/remotes/docker/fetcher.go#L456>
        if may_use_swarm
            && is_manifest
            && client_request
                .headers()
                .get_all(RANGE)
                .iter()
                .eq(["bytes=0-"])
        {
            client_request.upstream_request.headers.remove(RANGE);
        }
    }
}

/// Returns whether a URL is a token request by the distribution specification. Such a request
/// usually has a parameter `scope` that names a resource of a registry. The request of
/// `docker login` has only a `service`. A file's URL may have a parameter of that name too, so
/// `service` does not count if the rules let the swarm serve the URL as a file (`is_file_by_rule`).
fn asks_for_token(url: &Uri, is_file_by_rule: bool) -> bool {
    let mut parameters = form_urlencoded::parse(url.query().unwrap_or_default().as_bytes());
    parameters.any(|(name, value)| match &*name {
        "scope" => {
            ["repository", "registry"]
                .iter()
                .any(|kind| value.starts_with(kind))
                && value.split(':').count() > 2
        }
        name => name == "service" && !is_file_by_rule,
    })
}
