//! Finds values that are well-formed but cannot do what their author meant.
//!
//! These are only warnings: the rest of such a configuration works, and an upgrade must not stop an
//! agent whose configuration has such a value.

use std::net::{IpAddr, SocketAddr};

use darter_common::host::{DOCKER_HUB_HOSTS, HostPort};
use darter_common::url::redact;
use http::Uri;

use super::Config;

/// `docker.io`, which is Docker Hub's host in image names.
const DOCKER_HUB_IMAGE_HOST: &str = DOCKER_HUB_HOSTS[0];

/// `registry-1.docker.io`, which serves Docker Hub's API.
const DOCKER_HUB_API_HOST: &str = DOCKER_HUB_HOSTS[1];

/// Docker Hub's web pages.
const DOCKER_HUB_WEBSITE: &str = "hub.docker.com";

/// Returns a warning for each value that is well-formed but cannot work.
pub(super) fn warnings(config: &Config) -> Vec<String> {
    let mut warnings = config.repositories.warnings();
    let mut warn = |key: &str, mistake: Option<String>| {
        warnings.extend(mistake.map(|mistake| format!("{key}: {mistake}")));
    };
    for (host, registry) in &config.registries {
        warn("registries", not_a_registry(&host.host));
        let via = registry.via.as_ref();
        warn(
            "registries",
            via.and_then(|via| points_at_agent(config, via)),
        );
    }
    let mirror = &config.registry_mirror;
    // A `remote` is the URL of the registry for requests that name none.
    let listener_remotes = mirror.listeners.iter().map(|listener| &listener.remote);
    for remote in mirror.remote.iter().chain(listener_remotes) {
        warn("registry_mirror", remote.host().and_then(not_a_registry));
        warn("registry_mirror", points_at_agent(config, remote));
    }
    // The section `hijack` configures TLS interception.
    let intercepted = config
        .hijack
        .hosts
        .iter()
        .filter(|pattern| !pattern.matches_subdomains);
    for pattern in intercepted {
        warn("hijack.hosts", not_a_registry(&pattern.host.host));
    }
    warn("hijack.hosts", missing_docker_hub_api_host(config));
    for (key, url, suffix) in [
        ("endpoints.hf", &config.endpoints.hf, "/api"),
        ("endpoints.pypi", &config.endpoints.pypi, "/simple"),
    ] {
        let Some(url) = url else { continue };
        let mistake = points_at_agent(config, url).or_else(|| doubled_suffix(url, suffix));
        warn(key, mistake);
    }
    let s3_store = config.endpoints.s3.as_ref();
    warn(
        "endpoints.s3",
        s3_store.and_then(|url| points_at_agent(config, url)),
    );
    warnings
}

/// Warns of a host name that is often mistaken for a registry.
fn not_a_registry(host: &str) -> Option<String> {
    match host {
        "_default" => Some(
            "_default is containerd's word for all registries, but a host name here: name each \
             registry"
                .to_owned(),
        ),
        DOCKER_HUB_WEBSITE => Some(format!(
            "{host} is a website; its registry is {}",
            DOCKER_HUB_API_HOST
        )),
        _ => None,
    }
}

/// Warns if `docker.io` is intercepted but `registry-1.docker.io`, which serves its API, is not.
/// `docker.io` only appears in image names, and clients open no tunnel to it.
fn missing_docker_hub_api_host(config: &Config) -> Option<String> {
    let is_intercepted = |host| {
        config
            .hijack
            .hosts
            .iter()
            .any(|pattern| pattern.matches(host, 443))
    };
    (is_intercepted(DOCKER_HUB_IMAGE_HOST) && !is_intercepted(DOCKER_HUB_API_HOST)).then(|| {
        format!(
            "clients pull the images of {} from the host {}: add that host too",
            DOCKER_HUB_IMAGE_HOST, DOCKER_HUB_API_HOST
        )
    })
}

/// Warns of an endpoint's URL that ends in the `suffix` that its clients append.
fn doubled_suffix(url: &Uri, suffix: &str) -> Option<String> {
    url.path().trim_end_matches('/').ends_with(suffix).then(|| {
        format!(
            "{} ends in {suffix}, which clients add themselves: remove it",
            redact(url)
        )
    })
}

/// Warns of an upstream's URL that leads to this agent's own port for clients.
fn points_at_agent(config: &Config, url: &Uri) -> Option<String> {
    let HostPort { host, port } = url.authority()?.as_str().parse().ok()?;
    let ip: IpAddr = match host.as_str() {
        "localhost" => [127, 0, 0, 1].into(),
        address => address.parse().ok()?,
    };
    let listens_at_url = |listen: &SocketAddr| {
        Some(listen.port()) == port
            && (listen.ip() == ip || listen.ip().is_unspecified() && ip.is_loopback())
    };
    let is_this_agent = config.client_listeners().iter().any(listens_at_url);
    is_this_agent.then(|| format!("{} is this agent itself: name the source", redact(url)))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// Returns the warnings about a configuration's text, without reading the files that it names.
    fn warnings_for(text: &str) -> Vec<String> {
        let skips_named_files = true;
        let (config, _) =
            crate::read("f.yaml", text, std::iter::empty(), skips_named_files).unwrap();
        let found = warnings(&config);
        assert!(
            found
                .iter()
                .all(|warning| config.warnings.contains(warning))
        );
        found
    }

    #[test]
    fn a_value_that_cannot_work_is_a_warning_with_its_fix() {
        for (text, expected_fragment) in [
            ("endpoints: {pypi: 'https://i.example/simple'}", "remove it"),
            (
                "endpoints: {pypi: 'https://i.example/a/simple/'}",
                "remove it",
            ),
            ("endpoints: {hf: 'https://h.example/api'}", "remove it"),
            ("endpoints: {hf: 'http://127.0.0.1:65001/hf'}", "itself"),
            (
                "registry_mirror: {remote: 'http://localhost:65001'}",
                "itself",
            ),
            (
                "registries: {r.example: {via: 'http://localhost:65001'}}",
                "itself",
            ),
            ("registries: {_default: {}}", "name each registry"),
            (
                "registry_mirror: {remote: 'https://hub.docker.com'}",
                DOCKER_HUB_API_HOST,
            ),
            (
                "hijack: {cert: /c, key: /k, hosts: [docker.io]}",
                DOCKER_HUB_API_HOST,
            ),
            (
                "repositories: {docker.io/alpine: {}}",
                "docker.io/library/alpine",
            ),
            (
                "repositories: {index.docker.io/alpine: {}}",
                "docker.io/library/alpine",
            ),
        ] {
            let found = warnings_for(text);
            assert!(
                found.len() == 1 && found[0].contains(expected_fragment),
                "{text}: {found:?}"
            );
        }
    }

    #[test]
    fn similar_values_that_work_cause_no_warning() {
        for text in [
            "",
            "endpoints: {pypi: 'https://i.example/simple/team'}",
            "endpoints: {hf: 'http://127.0.0.2:65001/hf'}",
            "registry_mirror: {remote: 'http://localhost:5000'}",
            "registries: {my_registry: {}, docker.io: {}}",
            "hijack: {cert: /c, key: /k, hosts: [docker.io, '*.docker.io']}",
            "repositories: {docker.io/*: {}, docker.io/a/*: {}, docker.io/a/b: {}, r.example/a: {}}",
        ] {
            assert_eq!(warnings_for(text), [""; 0], "{text}");
        }
    }
}
