//! Finds the routes that the pulls of an image would take, so that `darter images` can predict the
//! effect of an outage. A *route* leads to the registry directly, or to a pull-through cache in
//! front of it.
//!
//! This module builds the requests that runtimes would send, both with the agent as their mirror
//! and with the agent as their proxy. It only passes them through `crate::identify`. Nothing is
//! sent.

use darter_common::host::host_aliases;
use darter_images::{ImageName, PullRoute, PullRoutes};
use http::Request;
use http::header::USER_AGENT;

use crate::authorize::Repository;
use crate::client_request::{ClientRequest, FileHints};
use crate::identify::inbound::Inbound;
use crate::links::NS_PARAMETER_PREFIX;
use crate::listener::Proxy;

/// Prefixes of the runtimes' `User-Agent` headers. That header decides which quirks the agent works
/// around, and a quirk can change a request's route.
const CONTAINERD_USER_AGENT: &str = "containerd/";
const DOCKER_USER_AGENT: &str = "docker/";

impl PullRoutes for Proxy {
    fn routes(&self, name: &ImageName) -> Vec<PullRoute> {
        // A `PullRoute` has the repository but not the tag, so any tag will do.
        let path = format!("/v2/{}/manifests/latest", name.repository_path());
        let mirror_url = format!("{path}?{NS_PARAMETER_PREFIX}{}", name.registry());
        // Requests to a mirror have only a path. Those to a proxy, added below, have a whole URL.
        let mut requests = vec![
            (CONTAINERD_USER_AGENT, mirror_url.clone()),
            (DOCKER_USER_AGENT, mirror_url),
        ];
        for host in host_aliases(name.registry()) {
            requests.extend(
                ["https", "http"]
                    .map(|scheme| (DOCKER_USER_AGENT, format!("{scheme}://{host}{path}"))),
            );
        }
        let mut routes = Vec::new();
        for (user_agent, url) in requests {
            let Some((client_request, second_request)) = identify(self, user_agent, &url) else {
                continue;
            };
            // A request to the mirror has one route, which always counts. A request to the proxy
            // has two if a pull-through cache is configured. Of these two, the route to the
            // registry counts only if the agent can read the request. For HTTPS, that needs TLS
            // interception.
            let registry = &client_request.named_server;
            let is_intercepted = self
                .hijack
                .iter()
                .any(|interception| interception.intercepts(registry));
            let can_use_proxy = is_intercepted || !registry.is_https();
            let is_first_request_possible = second_request.is_none() || can_use_proxy;
            let first_request = is_first_request_possible.then_some(client_request);
            for route in second_request
                .into_iter()
                .chain(first_request)
                .filter_map(|request| pull_route(self, request))
            {
                if !routes.contains(&route) {
                    routes.push(route);
                }
            }
        }
        routes
    }
}

/// Parses a GET for `url` as if a client on this node had sent it. A request to the mirror has only
/// the first result, which goes to the registry's pull-through cache if one is configured. For a
/// request to the proxy, the first result goes to the registry, and the second to its pull-through
/// cache, if any.
fn identify(
    proxy: &Proxy,
    user_agent: &str,
    url: &str,
) -> Option<(ClientRequest, Option<ClientRequest>)> {
    let request = Request::get(url).header(USER_AGENT, user_agent).body(());
    let (head, ()) = request.ok()?.into_parts();
    let inbound = Inbound {
        // This stands for a client on this machine, which may reach any host.
        may_reach_any_host: true,
        ..Inbound::default()
    };
    let identifier = &proxy.fetcher().identifier;
    let body = None;
    // `FileHints` describe a file beyond its URL, as `darter get` does. A runtime sends none.
    identifier
        .identify(head, body, FileHints::default(), &inbound)
        .ok()
}

fn pull_route(proxy: &Proxy, client_request: ClientRequest) -> Option<PullRoute> {
    let (repository, _) = Repository::from_request(
        &client_request.upstream_request,
        client_request.outage_policy,
    )?;
    let grants = &proxy.pipeline.services().authorizer.outage_grants;
    let scope = repository.fact_scope();
    Some(PullRoute {
        has_node_identity: client_request.node_identity.is_some(),
        node_identity_grantees: grants.node_identity_grantees(&repository),
        scope,
        policy: repository.when_registry_down,
        is_trusted: client_request.is_upstream_trusted,
        is_bypassed: client_request.configured_bypass.is_some(),
    })
}
