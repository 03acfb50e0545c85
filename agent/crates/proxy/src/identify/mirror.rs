//! Registry mirror mode, in which a request has only a path. The registry comes from containerd's
//! `ns` parameter (its *namespace*), the listener's port or the setting `registry_mirror.remote`.
//! The agent may ask a pull-through cache (`via`) in that registry's place.

use darter_common::host::{DOCKER_HUB_HOSTS, HostPort};
use darter_common::quirks::{Quirk, Quirks};
use darter_common::registry::API_ROOT_PATH;
use darter_common::server::{Server, ServerError};
use darter_config::{HostNames, HostPattern};
use darter_upstream::PullThroughNamespace;
use http::Uri;

use crate::endpoint::{query_suffix, unescape};
use crate::links::{LinkMap, NS_PARAMETER_PREFIX, has_ns_parameter};
use crate::outcome::Refusal;

/// The mirror's settings.
#[derive(Clone, Debug)]
pub struct MirrorSettings {
    /// The registry for requests that name none, such as `https://index.docker.io`. With `None`,
    /// these requests are refused.
    pub remote: Option<String>,
    /// Whether the operator has set `remote`. Its default, Docker Hub, applies only to Docker,
    /// which uses mirrors only for Docker Hub. Other clients may mean any registry, and would leak
    /// that registry's credentials to Docker Hub.
    pub is_remote_explicit: bool,
    /// Whether the mirror's requests for blobs are forwarded to the registry, without the swarm.
    pub bypasses_swarm: bool,
    /// Patterns for registries, each with the URL of the pull-through cache to ask in that
    /// registry's place. A registry with several names has an entry for each name. The URL's path
    /// replaces the `/v2` at the start of a request's path: with `https://cache.example/v2/hub`,
    /// `/v2/a/tags/list` becomes `/v2/hub/a/tags/list`.
    pub via: Vec<(HostPattern, Uri)>,
    /// The names that a loopback client may send in `Host`, besides an IP address. Other names are
    /// refused, because a local browser would send them after DNS rebinding.
    pub accepted_host_names: HostNames,
}

/// Returns the server of a registry's API. Users write Docker Hub as in image references
/// (`docker.io`), but its API is at `registry-1.docker.io`.
pub(crate) fn api_server(registry: Server) -> Result<Server, ServerError> {
    let [image_name_host, api_host, ..] = DOCKER_HUB_HOSTS;
    if registry.host() == image_name_host {
        return Server::https(&format!("{api_host}:{}", registry.port()));
    }
    Ok(registry)
}

/// A pull-through cache: a registry that is asked in place of another.
#[derive(Debug)]
struct PullThroughCache {
    /// The registry in whose place it is asked.
    replaced_registry: HostPattern,
    /// The pull-through cache's own server.
    server: Server,
    /// The path that replaces [`API_ROOT_PATH`] (`/v2`).
    base_path: String,
}

/// Maps requests that have only a path to registry URLs.
#[derive(Debug)]
pub(crate) struct Mirror {
    /// The registry for requests that name none.
    remote: Option<Server>,
    is_remote_explicit: bool,
    via: Vec<PullThroughCache>,
}

/// A request to a mirrored registry.
#[derive(Debug)]
pub(super) struct MirroredRequest {
    /// The registry that the client means, whether `ns`, the port or `remote` has named it.
    pub(super) named_server: Server,
    /// The request's URL at `named_server`, without the `ns` parameter.
    pub(super) named_url: Uri,
    /// The URL to contact, which differs from `named_url` if a pull-through cache is asked in the
    /// registry's place.
    pub(super) contacted_url: Uri,
    /// Maps the URLs in the contacted registry's responses back to paths of the agent.
    pub(super) links: LinkMap,
}

impl MirroredRequest {
    /// Sends the request to the registry itself, and not to its pull-through cache.
    pub(super) fn skip_pull_through_cache(&mut self) {
        self.contacted_url = self.named_url.clone();
        self.links.upstream_base_path = API_ROOT_PATH.to_owned();
    }
}

impl Mirror {
    /// Validates the settings.
    pub(super) fn new(settings: &MirrorSettings) -> Result<Self, ServerError> {
        let via = settings.via.iter().map(|(replaced_registry, url)| {
            Ok(PullThroughCache {
                replaced_registry: replaced_registry.clone(),
                server: api_server(Server::from_url(url)?)?,
                base_path: url.path().trim_end_matches('/').to_owned(),
            })
        });
        let remote = settings
            .remote
            .as_ref()
            .map(|remote| api_server(remote.parse()?));
        Ok(Self {
            remote: remote.transpose()?,
            is_remote_explicit: settings.is_remote_explicit,
            via: via.collect::<Result<_, ServerError>>()?,
        })
    }

    /// Returns patterns for `remote` and the pull-through caches, which count as trusted
    /// registries.
    pub(super) fn trusted_host_patterns(&self) -> impl Iterator<Item = HostPattern> {
        let caches = self.via.iter().map(|via| &via.server);
        let servers = self.remote.iter().chain(caches);
        servers.map(|server| server.address().into())
    }

    /// Returns whether there is a pull-through cache on `server` whose API root is `prefix`
    /// followed by `/v2/`. For a cache at `/api/docker/quay/v2`, the prefix is `/api/docker/quay`.
    pub(super) fn has_pull_through_cache_under(&self, server: &Server, prefix: &str) -> bool {
        let root = format!("{prefix}{API_ROOT_PATH}/");
        self.via.iter().any(|via| {
            via.server.address() == server.address()
                && rebase_path(API_ROOT_PATH, &via.base_path) == root
        })
    }

    /// Returns `url` with the scheme of `remote`, or `None` unless the two have the same host and
    /// port.
    pub(crate) fn with_remote_scheme(&self, url: &Uri) -> Option<Uri> {
        let address = Server::from_url(url).ok()?.address();
        let remote = self
            .remote
            .as_ref()
            .filter(|remote| remote.address() == address)?;
        remote.url(url.path_and_query()?.as_str())
    }

    /// Returns whether the server to mirror is given by the request's `ns` parameter or by an
    /// explicit `remote`.
    pub(super) fn is_server_specified(&self, uri: &Uri) -> bool {
        self.is_remote_explicit && self.remote.is_some() || has_ns_parameter(uri)
    }

    /// Maps a path to its registry. `port_registry` is given if the request has arrived at a port
    /// of the agent that mirrors only that registry.
    pub(super) fn resolve(
        &self,
        uri: &Uri,
        quirks: Quirks,
        port_registry: Option<&Server>,
    ) -> Result<MirroredRequest, Refusal> {
        let (ns_parameter, query) = split_namespace(uri.query().unwrap_or_default())?;
        let remote_applies = self.is_remote_explicit || quirks.has(Quirk::ImpliesDockerHub);
        let remote = self.remote.as_ref().filter(|_| remote_applies);
        let named_server = match &ns_parameter {
            Some(ns_parameter) => self
                .registry_for_namespace(ns_parameter, quirks.has(Quirk::TreatsMirrorAsDockerHub))
                .ok_or(Refusal::Malformed("ns is not the name of a registry"))?,
            None => port_registry
                .or(remote)
                .cloned()
                .ok_or(Refusal::NoRegistryNamed)?,
        };
        let separator = if query.is_empty() { "" } else { "?" };
        let named_url = named_server.url(&format!("{}{separator}{query}", uri.path()));
        let named_url = named_url.ok_or(Refusal::Malformed("the path is invalid"))?;
        let without_pull_through = || (named_url.clone(), link_map(API_ROOT_PATH));
        let (contacted_url, links) = self
            .pull_through_url(&named_server, &named_url)
            .unwrap_or_else(without_pull_through);
        Ok(MirroredRequest {
            named_server,
            named_url,
            contacted_url,
            links: LinkMap {
                ns_parameter,
                ..links
            },
        })
    }

    /// Returns the URL that corresponds to `url` at the pull-through cache in front of the registry
    /// `named`, if there is one. The `LinkMap` maps the URLs in that cache's responses back to
    /// paths of the agent.
    pub(super) fn pull_through_url(&self, named: &Server, url: &Uri) -> Option<(Uri, LinkMap)> {
        let via = self
            .via
            .iter()
            .find(|via| named.matches(&via.replaced_registry))?;
        let path = rebase_path(url.path(), &via.base_path) + &query_suffix(url);
        Some((via.server.url(&path)?, link_map(&via.base_path)))
    }

    /// Returns the `ns` value that stands for `named` at the pull-through cache in front of it, if
    /// there is such a cache. A cache that serves several registries under one URL tells them
    /// apart by that value.
    pub(super) fn pull_through_namespace(&self, named: &Server) -> Option<PullThroughNamespace> {
        let named_via = self
            .via
            .iter()
            .find(|via| named.matches(&via.replaced_registry))?;
        let name = named
            .authority()
            .parse::<HostPort>()
            .ok()?
            .image_name_host();
        let is_other_registry =
            |via: &PullThroughCache| via.replaced_registry.host.image_name_host() != name;
        let mut with_same_url = self
            .via
            .iter()
            .filter(|via| via.server == named_via.server && via.base_path == named_via.base_path);
        let shares_url_with_other_registry = with_same_url.any(is_other_registry);
        Some(PullThroughNamespace {
            is_ambiguous: shares_url_with_other_registry,
            name: name.to_string(),
        })
    }

    /// Returns the server for the value of an `ns` parameter. If the value names the same registry
    /// as `remote`, this returns `remote`, so that its configured scheme applies. For a client that
    /// treats its mirror as Docker Hub, as Docker and BuildKit do, an explicit `remote` also
    /// replaces Docker Hub (`docker.io`).
    fn registry_for_namespace(
        &self,
        namespace: &str,
        treats_mirror_as_docker_hub: bool,
    ) -> Option<Server> {
        let named = Server::https(&unescape(namespace)?).ok()?;
        // Docker treats its mirror as a replacement for Docker Hub, even if it names Docker Hub in
        // `ns`, as Docker 29 does. A pull-through cache for Docker Hub takes precedence over
        // `remote`.
        let remote_replaces_docker_hub = treats_mirror_as_docker_hub
            && self.is_remote_explicit
            && !self
                .via
                .iter()
                .any(|via| named.matches(&via.replaced_registry));
        // `DOCKER_HUB_HOSTS` has all names of Docker Hub, and `docker.io` is the first.
        let serves_named_registry = |remote: &&Server| {
            remote.address() == named.address()
                || named.host() == DOCKER_HUB_HOSTS[0]
                    && (remote_replaces_docker_hub || DOCKER_HUB_HOSTS.contains(&remote.host()))
        };
        let remote = self.remote.as_ref().filter(serves_named_registry).cloned();
        remote.or_else(|| api_server(named).ok())
    }
}

/// Returns the map between the agent's `/v2` and `base_path` at the contacted registry.
fn link_map(base_path: &str) -> LinkMap {
    LinkMap {
        agent_path_prefix: API_ROOT_PATH.to_owned(),
        upstream_base_path: base_path.to_owned(),
        ..LinkMap::default()
    }
}

/// Moves a path from [`API_ROOT_PATH`] to `base_path`. A request for `/v2/` itself goes to the
/// pull-through cache's own API root, which is `/v2/` for a `base_path` of `/v2/hub`.
fn rebase_path(path: &str, base_path: &str) -> String {
    match path.strip_prefix(API_ROOT_PATH) {
        Some("" | "/") if base_path != API_ROOT_PATH => {
            let root = format!("{base_path}/")
                .find("/v2/")
                .map_or(base_path, |at| &base_path[..at + API_ROOT_PATH.len()]);
            format!("{root}/")
        }
        Some(rest) if rest.starts_with('/') => format!("{base_path}{rest}"),
        _ => path.to_owned(),
    }
}

/// Returns the value of a query's `ns` parameter and the rest of the query, neither of them
/// decoded. The parameter may occur twice with the same value, because a client may append it to a
/// URL that already has it.
fn split_namespace(query: &str) -> Result<(Option<String>, String), Refusal> {
    let mut namespace = None;
    let mut rest = Vec::new();
    for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
        let Some(value) = parameter.strip_prefix(NS_PARAMETER_PREFIX) else {
            rest.push(parameter);
            continue;
        };
        match &namespace {
            None => namespace = Some(value.to_owned()),
            Some(earlier) if unescape(earlier) == unescape(value) => {}
            Some(_) => return Err(Refusal::Malformed("ns names two registries")),
        }
    }
    Ok((namespace, rest.join("&")))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use darter_common::host::host_aliases;
    use http::header::{HeaderMap, USER_AGENT};

    use super::*;

    const CONTAINERD: &str = "containerd/v2.1.4";
    const DOCKER: &str = "docker/29.1.0 go/go1.25.1 os/linux arch/amd64 containerd-client/2.1.4";
    /// The user agent of all BuildKit builders, including Docker's.
    const BUILDKIT: &str = "buildkit/v0.32";

    const REMOTE_IS_EXPLICIT: bool = true;
    const REMOTE_IS_DEFAULT: bool = false;

    /// `via` lists registries, each with the URL of its pull-through cache.
    fn mirror(remote: &str, is_remote_explicit: bool, via: &[(&str, &str)]) -> Mirror {
        let names = |registry| host_aliases(registry).map(|name| name.parse().unwrap());
        let via = via
            .iter()
            .flat_map(|(registry, url)| names(registry).map(|name| (name, url.parse().unwrap())))
            .collect();
        Mirror::new(&MirrorSettings {
            remote: Some(remote.into()),
            is_remote_explicit,
            bypasses_swarm: false,
            via,
            accepted_host_names: HostNames::default(),
        })
        .unwrap()
    }

    fn ask(mirror: &Mirror, user_agent: &str, path: &str) -> Result<MirroredRequest, Refusal> {
        let headers = HeaderMap::from_iter([(USER_AGENT, user_agent.parse().unwrap())]);
        let port_registry = None;
        mirror.resolve(
            &path.parse().unwrap(),
            Quirks::from_headers(&headers),
            port_registry,
        )
    }

    #[test]
    fn the_namespace_chooses_the_registry_and_is_not_passed_on() {
        const DOCKER_HUB: &str = "https://index.docker.io";
        for (remote, asked, expected) in [
            (DOCKER_HUB, "/v2/", "https://index.docker.io/v2/"),
            (
                DOCKER_HUB,
                "/v2/?ns=docker.io",
                "https://index.docker.io/v2/",
            ),
            (
                "https://registry-1.docker.io",
                "/v2/?ns=docker.io",
                "https://registry-1.docker.io/v2/",
            ),
            (
                "https://harbor.example",
                "/v2/?ns=docker.io",
                "https://registry-1.docker.io/v2/",
            ),
            (
                "https://harbor.example",
                "/v2/?ns=DOCKER.io&n=1",
                "https://registry-1.docker.io/v2/?n=1",
            ),
            (DOCKER_HUB, "/v2/?ns=ghcr.io", "https://ghcr.io/v2/"),
            (
                "https://docker.io",
                "/v2/",
                "https://registry-1.docker.io/v2/",
            ),
            (
                DOCKER_HUB,
                "/v2/x?a=%20b&ns=10.77.0.1%3A5000&c",
                "https://10.77.0.1:5000/v2/x?a=%20b&c",
            ),
            (DOCKER_HUB, "/v2/?ns=[::1]:5000", "https://[::1]:5000/v2/"),
            (
                DOCKER_HUB,
                "/v2/x?ns=a:5000&a=b&ns=a%3A5000",
                "https://a:5000/v2/x?a=b",
            ),
            (
                "http://10.77.0.1:5000/",
                "/v2/?last=a&n=2",
                "http://10.77.0.1:5000/v2/?last=a&n=2",
            ),
            (
                "http://10.77.0.1:5000",
                "/v2/?ns=10.77.0.1:5000",
                "http://10.77.0.1:5000/v2/",
            ),
            (
                "http://10.77.0.1:5000",
                "/v2/?nsx=ghcr.io",
                "http://10.77.0.1:5000/v2/?nsx=ghcr.io",
            ),
        ] {
            let mirror = mirror(remote, REMOTE_IS_EXPLICIT, &[]);
            let mirrored = ask(&mirror, CONTAINERD, asked).unwrap();
            assert_eq!(
                mirrored.contacted_url.to_string(),
                expected,
                "{remote} {asked}"
            );
        }
        for namespace in [
            "",
            "a/b",
            "user@host",
            "a%2fb",
            "a%2",
            "a%zz",
            "a:0",
            "a b",
            "..",
            "a&ns=b",
            "a%00",
        ] {
            let asked = format!("/v2/?ns={}", namespace.replace(' ', "+"));
            let mirror = mirror(DOCKER_HUB, REMOTE_IS_EXPLICIT, &[]);
            let answer = ask(&mirror, CONTAINERD, &asked);
            assert!(matches!(answer, Err(Refusal::Malformed(_))), "{namespace}");
        }
    }

    #[test]
    fn only_docker_defaults_to_docker_hub() {
        let default = mirror("https://index.docker.io", REMOTE_IS_DEFAULT, &[]);
        for client in [
            DOCKER,
            "docker/20.10.24+dfsg1 go/go1.19.8 UpstreamClient(Docker-Client/20.10.24)",
        ] {
            assert_eq!(
                ask(&default, client, "/v2/").unwrap().contacted_url,
                "https://index.docker.io/v2/",
                "{client}"
            );
        }
        for client in [
            CONTAINERD,
            "containers/5.23.1",
            BUILDKIT,
            "soci",
            "",
            "my docker/1",
        ] {
            assert!(
                matches!(ask(&default, client, "/v2/"), Err(Refusal::NoRegistryNamed)),
                "{client}"
            );
            let port_registry: Server = "https://quay.io".parse().unwrap();
            let mirrored = default
                .resolve(
                    &"/v2/a".parse().unwrap(),
                    Quirks::default(),
                    Some(&port_registry),
                )
                .unwrap();
            assert_eq!(mirrored.contacted_url, "https://quay.io/v2/a");
        }
    }

    #[test]
    fn an_explicit_remote_replaces_docker_hub_for_docker() {
        let explicit = mirror("https://harbor.example", REMOTE_IS_EXPLICIT, &[]);
        for (client, docker_hub_name) in [
            (DOCKER, "docker.io"),
            (BUILDKIT, "docker.io"),
            (DOCKER, "registry-1.docker.io"),
        ] {
            let with_pull_through = mirror(
                "https://harbor.example",
                REMOTE_IS_EXPLICIT,
                &[(docker_hub_name, "https://cache.example/v2/hub")],
            );
            let url = |mirror, asked| {
                ask(mirror, client, asked)
                    .unwrap()
                    .contacted_url
                    .to_string()
            };
            assert_eq!(
                url(&explicit, "/v2/a?ns=docker.io"),
                "https://harbor.example/v2/a"
            );
            assert_eq!(url(&explicit, "/v2/a"), "https://harbor.example/v2/a");
            assert_eq!(url(&explicit, "/v2/a?ns=ghcr.io"), "https://ghcr.io/v2/a");
            assert_eq!(
                url(&with_pull_through, "/v2/a?ns=docker.io"),
                "https://cache.example/v2/hub/a"
            );
        }
    }

    #[test]
    fn via_urls_are_mapped_in_both_directions() {
        let via = [
            ("docker.io", "https://harbor.example/v2/hub"),
            ("quay.io", "http://art.example:8081/api/docker/quay/v2"),
            ("10.77.0.1:5000", "https://harbor.example/v2"),
        ];
        let mirror = mirror("https://index.docker.io", REMOTE_IS_DEFAULT, &via);
        for (client, asked, url) in [
            (
                CONTAINERD,
                "/v2/library/a/manifests/1?ns=docker.io",
                "https://harbor.example/v2/hub/library/a/manifests/1",
            ),
            (
                CONTAINERD,
                "/v2/a/b?n=1&ns=registry-1.docker.io",
                "https://harbor.example/v2/hub/a/b?n=1",
            ),
            (
                DOCKER,
                "/v2/library/a/manifests/1",
                "https://harbor.example/v2/hub/library/a/manifests/1",
            ),
            (
                CONTAINERD,
                "/v2/a/b?ns=quay.io",
                "http://art.example:8081/api/docker/quay/v2/a/b",
            ),
            (
                CONTAINERD,
                "/v2/a/b?ns=10.77.0.1%3A5000",
                "https://harbor.example/v2/a/b",
            ),
            (
                CONTAINERD,
                "/v2/a/b?ns=10.77.0.1%3A5001",
                "https://10.77.0.1:5001/v2/a/b",
            ),
        ] {
            let mirrored = ask(&mirror, client, asked).unwrap();
            assert_eq!(mirrored.contacted_url.to_string(), url);
            assert_eq!(
                mirrored
                    .links
                    .to_agent_path(&mirrored.contacted_url)
                    .as_deref(),
                Some(asked)
            );
        }
        for (asked, url) in [
            ("/v2/?ns=docker.io", "https://harbor.example/v2/"),
            (
                "/v2?ns=quay.io",
                "http://art.example:8081/api/docker/quay/v2/",
            ),
            ("/other?ns=docker.io", "https://harbor.example/other"),
        ] {
            assert_eq!(
                ask(&mirror, CONTAINERD, asked)
                    .unwrap()
                    .contacted_url
                    .to_string(),
                url
            );
        }
        // `/v2/hubble` begins with the text `/v2/hub`, but is not below that path.
        let mirrored = ask(&mirror, CONTAINERD, "/v2/a/b?ns=docker.io").unwrap();
        assert_eq!(
            mirrored
                .links
                .to_agent_path(&"https://harbor.example/v2/hubble/a".parse().unwrap()),
            None
        );
    }
}
