//! The settings of the proxy and of the client for upstreams, and their translation from the
//! configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use darter_common::host::host_aliases;
use darter_common::server::{Server, ServerError};
use darter_common::sizes::BuiltInLimits;
use darter_config::{
    Config, HostNames, HostPattern, HostPort, Redacted, RegistryConfig, RuleConfig, TlsIdentity,
    WhenRegistryDown,
};
use darter_kubelet::CredentialProviders;
use darter_upstream::{ClientCertificate, ConnectionPolicy, UpstreamSettings};

pub use crate::endpoint::EndpointSettings;
use crate::endpoint::list as endpoint_list;
use crate::endpoint::parser::EndpointKind;
use crate::hijack::{HijackError, HijackSettings};
use crate::identify::logins::LoginOwners;
pub use crate::identify::mirror::MirrorSettings;
use crate::identify::mirror::api_server;
pub use crate::identify::stores::S3Stores;
pub use crate::per_registry::PerRegistry;
pub use crate::registry::grants::GrantSharing;
pub use crate::registry::tags::{TagHomes, TagTtls};
use crate::tls::{CertificatePair, TlsError};

/// The proxy's settings, apart from its listen address.
#[derive(Clone)]
pub struct ProxySettings {
    /// Enables TLS on the listener. Docker sends credentials to a mirror only over TLS or loopback.
    pub tls: Option<CertificatePair>,
    /// The files that may have the node's certificate. Without `tls`, local clients can choose
    /// between plain HTTP and TLS with that certificate.
    pub node_certificate_files: Vec<std::path::PathBuf>,
    /// Maps requests that have only a path, and no host, to registries.
    pub mirror: MirrorSettings,
    /// The enabled endpoints, such as `/hf` and `/pypi`.
    pub(crate) endpoints: Vec<(EndpointKind, EndpointSettings)>,
    /// The sources that get the logins for the agent's own host names.
    pub(crate) login_owners: LoginOwners,
    /// The S3 stores whose objects are shared.
    pub s3: S3Stores,
    /// The rules that decide by URL whether the swarm may serve a request, and that may change its
    /// scheme or host. Without rules, the swarm may serve every blob that is requested by digest.
    pub rules: Vec<RuleConfig>,
    /// The hosts for TLS interception, and its certificate.
    pub hijack: Option<HijackSettings>,
    /// The trusted registries that the setting `registries` lists. The proxy also trusts the
    /// registries of `mirror`, the intercepted hosts, and the hosts that `rules` put into URLs.
    /// Even a client on another machine may ask for the content of a trusted registry.
    pub trusted_registries: Vec<HostPattern>,
    /// The upstreams that the agent mirrors on a port of their own (`registry_mirror.listeners`).
    /// They may be plain file servers, so they are not trusted as registries.
    pub mirror_port_upstreams: Vec<HostPattern>,
    /// Who may get stale responses in an outage. To recognise its clients then, the agent normally
    /// has them fetch their tokens through it. `deny` allows no stale responses, so clients use the
    /// registry's own token service.
    pub when_registry_down: PerRegistry<WhenRegistryDown>,
    /// How long after the upstream has last accepted a client's credentials that client may still
    /// get stale responses. This is the setting `login_ttl`. With `None`, there is no limit for the
    /// images that the credentials have pulled, and the limit for other content is a day.
    pub credentials_outage_ttl: Option<Duration>,
    /// The kubelet's image credential providers, which issue the passwords of the node's cloud role
    /// (the node identity).
    pub credential_providers: Option<Arc<CredentialProviders>>,
    /// The capacities of the caches of grants, and the memory cost of Argon2id, which hashes
    /// credentials.
    pub built_in_limits: BuiltInLimits,
    /// The cluster's secrets, from which the keys that hash and encrypt credentials are derived.
    /// There is at least one.
    pub secrets: Vec<Redacted<Vec<u8>>>,
    /// The key that seals a client's credentials into a blob's URL, for clients such as ollama that
    /// request the blob's ranges without credentials (`identify::sealed_urls`).
    pub sealed_url_key: [u8; 32],
    /// Lets nodes share a registry's confirmation that given credentials may read a given manifest.
    /// `None` if the setting `manifest_ttl`, the lifetime of such a confirmation, is zero.
    pub grant_sharing: Option<GrantSharing>,
    /// The admin address, where clients can follow a file's progress.
    pub admin_address: Option<SocketAddr>,
    /// How long the proxy waits at shutdown for its clients' transfers.
    pub drain_timeout: Duration,
}

/// An invalid setting. The proxy has not started.
#[derive(Debug, thiserror::Error)]
pub enum ProxyError {
    /// The listener's own certificate.
    #[error("the proxy's own certificate")]
    Tls(#[from] TlsError),
    /// The mirrored registry.
    #[error("the registry mirror")]
    Mirror(#[from] ServerError),
    /// The URL of an endpoint's upstream.
    #[error("endpoints: {0}")]
    Endpoint(#[source] ServerError),
    /// The certificate for TLS interception.
    #[error("the hijack certificate")]
    Hijack(#[from] HijackError),
}

/// Returns each registry's settings under all of its names, of which Docker Hub has several. The
/// configured names come first, and their aliases follow.
fn registries_with_aliases(config: &Config) -> Vec<(HostPort, &RegistryConfig)> {
    let mut all: Vec<_> = config
        .registries
        .iter()
        .map(|(host, registry)| (host.clone(), registry))
        .collect();
    for (HostPort { host, port }, registry) in &config.registries {
        let aliases = host_aliases(host)
            .filter(|name| name != host)
            .map(str::to_owned);
        all.extend(aliases.map(|host| (HostPort { host, port: *port }, registry)));
    }
    all
}

/// Returns the settings of the HTTP client for upstreams.
#[must_use]
pub fn upstream(config: &Config) -> UpstreamSettings {
    let mut policies = BTreeMap::<HostPattern, ConnectionPolicy>::new();
    for (host, registry) in registries_with_aliases(config) {
        let policy = policies.entry(host.into()).or_default();
        // Docker Hub may be configured under several of its names. A name's own entry comes first
        // in this loop. The entry of another of its names applies only if the policy is still the
        // default.
        if *policy == ConnectionPolicy::default() {
            policy.insecure_http = registry.insecure_http;
            policy.ca_certificates.clone_from(&registry.ca_certificates);
            let client_identity = registry.client_tls_identity.as_ref();
            policy.client_certificate = client_identity.and_then(|identity| {
                ClientCertificate::new(&identity.chain, identity.key.expose())
            });
        }
    }
    // These hosts are in the configuration, so `darter_upstream::dial` connects to them even at a
    // loopback or link-local address.
    let mut hosts_allowed_local_addresses: BTreeSet<HostPattern> =
        config.hijack.hosts.iter().cloned().collect();
    let endpoints = endpoint_list::enabled_endpoints(config);
    let mirror = &config.registry_mirror;
    let configured_hosts = mirror
        .remote
        .iter()
        .chain(mirror.listeners.iter().map(|listener| &listener.remote))
        .chain(
            config
                .registries
                .values()
                .flat_map(|registry| &registry.via),
        )
        .chain(&config.trace_collector_url)
        .chain(endpoints.iter().map(|(_, settings)| &settings.url))
        .chain(&config.endpoints.s3)
        .chain(config.hold.iter().flat_map(|entry| &entry.endpoint))
        .filter_map(|url| url.authority()?.as_str().parse().ok());
    hosts_allowed_local_addresses.extend(configured_hosts);
    hosts_allowed_local_addresses.extend(config.endpoints.s3_hosts.iter().cloned());
    let replacement_hosts = config
        .rules
        .iter()
        .filter_map(|rule| rule.replacement_host.clone());
    hosts_allowed_local_addresses.extend(replacement_hosts.map(HostPattern::from));
    // `darter_upstream::dial` never connects to the agent's own listeners.
    let main_listeners = [
        config.proxy.listen,
        config.admin.listen,
        config.peer.listen,
        config.gossip.listen,
    ];
    let own_listen_addresses = main_listeners
        .into_iter()
        .chain(mirror.listeners.iter().map(|listener| listener.listen))
        .chain(config.endpoints.listen)
        .collect();
    UpstreamSettings {
        policies,
        extra_ca_certificates: config.imported_cas.by_server(),
        own_listen_addresses,
        hosts_allowed_local_addresses,
        cluster_resolv_conf: config.node.cluster_resolv_conf.clone(),
    }
}

/// Returns the lifetimes of resolved tags.
#[must_use]
pub fn tag_ttls(config: &Config) -> TagTtls {
    per_registry(config, config.tag_ttl, |registry| registry.tag_ttl)
}

/// Collects a setting's overrides, which `override_of` reads from each registry's configuration.
fn per_registry<T>(
    config: &Config,
    default: T,
    override_of: fn(&RegistryConfig) -> Option<T>,
) -> PerRegistry<T> {
    let mut overrides: Vec<(HostPattern, T)> = registries_with_aliases(config)
        .into_iter()
        .filter_map(|(host, registry)| Some((host.into(), override_of(registry)?)))
        .collect();
    // A pattern with a port takes precedence over one without, so it is sorted to the front.
    overrides.sort_by_key(|(pattern, _)| pattern.host.port.is_none());
    PerRegistry {
        default,
        registries: overrides,
    }
}

/// Returns the proxy's settings.
///
/// # Errors
/// If the URL of a mirror port's upstream, or of the S3 store, is invalid.
pub fn proxy(config: &Config) -> anyhow::Result<ProxySettings> {
    let pair = |identity: &TlsIdentity| CertificatePair {
        chain: identity.chain.clone(),
        key: identity.key.expose().clone_key(),
    };
    // These are the patterns of `hijack.hosts` that the CA may sign for, and the entries of
    // `registries` that match those patterns.
    let hosts = config.intercepted_hosts();
    let hijack_identity = config.hijack.identity.as_deref();
    let hijack = hijack_identity.map(|identity| HijackSettings {
        certificate_pair: pair(identity),
        hosts,
    });
    let mirror = &config.registry_mirror;
    let listeners = mirror.listeners.iter();
    // `api_server` replaces `docker.io` with the host of its API, and leaves other servers alone.
    let mirror_port_servers =
        listeners.map(|listener| Server::from_url(&listener.remote).and_then(api_server));
    Ok(ProxySettings {
        tls: config.proxy.tls.as_deref().map(pair),
        node_certificate_files: config.node_certificate_files(),
        mirror: MirrorSettings {
            remote: mirror.remote.as_ref().map(ToString::to_string),
            is_remote_explicit: config.is_set_explicitly("registry_mirror.remote"),
            bypasses_swarm: mirror.direct,
            accepted_host_names: HostNames::new(&config.node.name, &config.node.host_names),
            via: registries_with_aliases(config)
                .into_iter()
                .filter_map(|(host, registry)| Some((host.into(), registry.via.clone()?)))
                .collect(),
        },
        endpoints: endpoint_list::enabled_endpoints(config),
        login_owners: LoginOwners::new(config),
        // `default` is the store for clients that use the agent as their S3 endpoint. `hosts` are
        // the stores for clients that use the agent as their proxy.
        s3: S3Stores {
            default: config
                .endpoints
                .s3
                .as_ref()
                .map(Server::from_url)
                .transpose()?,
            hosts: config.endpoints.s3_hosts.clone(),
            agent_host_names: config.node.host_names.clone(),
        },
        rules: config.rules.clone(),
        hijack,
        when_registry_down: per_registry(config, config.when_registry_down, |registry| {
            registry.when_registry_down
        }),
        credentials_outage_ttl: config.credentials_outage_ttl,
        // The agent loads the providers itself, in `app::start`.
        credential_providers: None,
        built_in_limits: config.built_in_limits,
        // An agent without a cluster secret has no peers, so a random secret will do. In
        // `app::start`, the agent replaces the random secret with one that survives a hot restart.
        secrets: if config.secrets.is_empty() {
            vec![Redacted::new(rand::random::<[u8; 32]>().into())]
        } else {
            config.secrets.clone()
        },
        // Grants are shared under hashes of credentials, and the secret is the key of those hashes.
        // An agent without a secret has no peers, so these hashes never leave the process. Their
        // key then protects nothing, and may be empty.
        grant_sharing: GrantSharing::new(
            config.manifest_ttl,
            config.secrets.first().map_or(&[], |secret| secret.expose()),
        ),
        // The agent replaces this key with one that survives a hot restart, in `app::start`.
        sealed_url_key: rand::random(),
        admin_address: Some(config.admin.listen),
        drain_timeout: config.drain_timeout,
        trusted_registries: registries_with_aliases(config)
            .into_iter()
            .map(|(host, _)| host.into())
            .collect(),
        mirror_port_upstreams: mirror_port_servers
            .map(|remote| Ok(remote?.address().into()))
            .collect::<anyhow::Result<_>>()?,
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use darter_common::host::DOCKER_HUB_HOSTS;
    use darter_config::{defaults, dfdaemon};

    use super::*;
    use crate::identify::rules::{RuleDecision, Rules};

    fn parse(text: &str) -> Result<Config, darter_config::Problems> {
        Config::parse("f.yaml", text, std::iter::empty())
    }

    /// A configuration file that has only the defaults, as darter prints them, must not count as
    /// setting `registry_mirror.remote`, because a remote that the operator has set receives the
    /// clients' credentials.
    #[test]
    fn the_default_remote_is_not_an_explicit_choice() {
        let explicit_remote = "registry_mirror: {remote: 'https://index.docker.io'}";
        for (text, is_explicit) in [
            ("", false),
            (defaults::yaml().as_str(), false),
            (explicit_remote, true),
        ] {
            let mirror = proxy(&parse(text).unwrap()).unwrap().mirror;
            assert_eq!(
                (mirror.is_remote_explicit, mirror.remote.as_deref()),
                (is_explicit, Some("https://index.docker.io/")),
                "{text}"
            );
        }
    }

    #[test]
    fn a_tag_ttl_applies_to_the_registry_and_not_to_its_pull_through_cache() {
        let config = parse(
            "registries: {docker.io: {via: 'https://cache.example.org:5000', tag_ttl: 1h}}\n",
        )
        .unwrap();
        let ttl = |requested_host| {
            let [requested, contacted] =
                [requested_host, "cache.example.org:5000"].map(|it| Server::https(it).unwrap());
            tag_ttls(&config).for_registry(&requested, &contacted)
        };
        assert_eq!(ttl("registry-1.docker.io"), Duration::from_secs(3600));
        assert_eq!(ttl("cache.example.org:5000"), Duration::ZERO);
    }

    /// Docker Hub has several host names. Image names use the first in `DOCKER_HUB_HOSTS`, and HTTP
    /// requests use the others.
    #[test]
    fn docker_hub_settings_apply_to_all_its_names() {
        for configured in DOCKER_HUB_HOSTS {
            let other_name = if configured == DOCKER_HUB_HOSTS[0] {
                DOCKER_HUB_HOSTS[1]
            } else {
                DOCKER_HUB_HOSTS[0]
            };
            let text = format!(
                "registries: {{{configured}: {{tag_ttl: 1h, insecure_http: true}}, {other}: {{via: \
                 'https://a.org/v2/b'}}}}",
                other = other_name
            );
            let config = parse(&text).unwrap();
            let ttls = tag_ttls(&config);
            let settings = proxy(&config).unwrap();
            let policies = upstream(&config).policies;
            for name in DOCKER_HUB_HOSTS {
                let server = Server::https(name).unwrap();
                let ttl = ttls
                    .registries
                    .iter()
                    .find(|(host, _)| server.matches(host));
                assert_eq!(
                    ttl.unwrap().1,
                    Duration::from_secs(3600),
                    "{configured} {name}"
                );
                // Unlike `matches`, `is_allowed_by` limits a host without a port to 443 and 80.
                assert!(
                    settings
                        .trusted_registries
                        .iter()
                        .any(|host| server.is_allowed_by(host)),
                    "{configured} {name}"
                );
                assert!(
                    settings
                        .mirror
                        .via
                        .iter()
                        .any(|(host, _)| server.matches(host)),
                    "{configured} {name}"
                );
                assert!(
                    policies[&name.parse().unwrap()].insecure_http,
                    "{configured} {name}"
                );
            }
        }
    }

    #[test]
    fn clients_may_name_the_upstreams_of_mirror_ports() {
        let text = "registry_mirror: {listeners: [{listen: '127.0.0.1:65002', remote: 'https://quay.io'}, \
             {listen: '127.0.0.1:65003', remote: 'http://10.0.0.1:5000'}, {listen: \
             '127.0.0.1:65004', remote: 'https://docker.io'}]}";
        let upstreams = proxy(&parse(text).unwrap()).unwrap().mirror_port_upstreams;
        let allows = |address| {
            upstreams
                .iter()
                .any(|host| Server::https(address).unwrap().is_allowed_by(host))
        };
        assert!(
            ["quay.io:443", "10.0.0.1:5000", "registry-1.docker.io:443"]
                .into_iter()
                .all(allows),
            "{upstreams:?}"
        );
        assert!(
            !["quay.io:80", "10.0.0.1:443", "ghcr.io:443"]
                .into_iter()
                .any(allows),
            "{upstreams:?}"
        );
    }

    /// Returns the rules that are imported from the configuration of dfdaemon, the proxy of
    /// Dragonfly v1, another peer-to-peer distributor.
    fn rules_of(dfdaemon_yaml: &str) -> Rules {
        let skips_file_and_address_checks = false;
        let imported =
            dfdaemon::import("d.yml", dfdaemon_yaml, skips_file_and_address_checks).unwrap();
        Rules::new(&proxy(&parse(&imported.yaml).unwrap()).unwrap().rules)
    }

    #[test]
    fn wikimedia_config_sends_only_two_images_through_the_swarm() {
        let text = r#"
    registry_mirror:
      remote: "https://docker-registry.discovery.wmnet"
    proxies:
      - regx: "wikimedia/mediawiki/blobs/sha256.*"
        use_https: true
      - regx: "restricted/mediawiki-multiversion/blobs/sha256.*"
        use_https: true
    "#;
        let rules = rules_of(text);
        let blob = format!("blobs/sha256:{}", "ab".repeat(32));
        // A matching rule lets the swarm serve any file, whereas `SWARM` alone covers only a
        // registry's content.
        let swarm = RuleDecision {
            shares_files: true,
            use_https: true,
            ..RuleDecision::SWARM
        };
        for (image, expected) in [
            ("wikimedia/mediawiki", swarm),
            ("restricted/mediawiki-multiversion", swarm),
            (
                "wikimedia/mediawiki-services-parsoid",
                RuleDecision::UNMATCHED,
            ),
            ("restricted/mediawiki-webserver", RuleDecision::UNMATCHED),
            ("python3-build-bullseye", RuleDecision::UNMATCHED),
            ("mediawiki", RuleDecision::UNMATCHED),
        ] {
            let url =
                |rest: &str| format!("https://docker-registry.discovery.wmnet/v2/{image}/{rest}");
            assert_eq!(rules.decide(&url(&blob)), expected, "{image}");
            assert_eq!(
                rules.decide(&url("manifests/latest")),
                RuleDecision::UNMATCHED,
                "{image}"
            );
            assert_eq!(
                rules.decide(&url("blobs/uploads/")),
                RuleDecision::UNMATCHED,
                "{image}"
            );
        }
    }

    #[test]
    fn a_dragonfly_v1_file_without_proxies_sends_nothing_through_the_swarm() {
        for text in [
            "port: 65001",
            "proxies:\n",
            "proxies: []",
            "registry_mirror: {remote: 'http://10.0.0.1:5000'}",
        ] {
            let rules = rules_of(text);
            // The import adds a `direct` rule for all URLs. So the swarm is excluded explicitly,
            // and not merely for lack of a matching rule.
            let expected = RuleDecision {
                operator_excludes_swarm: true,
                ..RuleDecision::UNMATCHED
            };
            assert_eq!(
                rules.decide("https://r/v2/a/blobs/sha256:ab"),
                expected,
                "{text}"
            );
        }
    }
}
