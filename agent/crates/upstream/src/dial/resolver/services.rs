//! Asks a Kubernetes cluster's DNS for Services, and remembers their addresses for the times when
//! that DNS is down.
//!
//! Every query is for an absolute name below `svc.DOMAIN`, where `DOMAIN` is the cluster's domain.
//! The search list in the pod's resolv.conf only supplies the cluster's domain and the agent's
//! namespace.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;
use std::{fmt, fs, io};

use darter_common::table::LruTable;
use hickory_resolver::TokioResolver;
use hickory_resolver::config::{LookupIpStrategy, ResolveHosts, ResolverConfig};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::rr::Name;
use hickory_resolver::system_conf::parse_resolv_conf;
use tokio::time::{Instant, timeout};

/// Timeout for a lookup with its retries. A healthy cluster answers within milliseconds.
pub(super) const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for one query, so that a lookup survives a lost datagram or one dead replica of the DNS
/// server.
const QUERY_TIMEOUT: Duration = Duration::from_millis(700);

/// How long addresses are used without a lookup: CoreDNS's default TTL for Services.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// How long addresses are used without a further lookup, after a lookup that got no answer. While
/// the DNS is down, only one connection to each known Service is thus delayed per interval, by up
/// to [`LOOKUP_TIMEOUT`].
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// The number of Services that are remembered. Beyond it the least recently used is forgotten, and
/// cannot be resolved while the cluster's DNS is down.
const SERVICES_MAX: usize = 256;

/// The most common top-level domains of public upstreams whose names have two labels, such as
/// quay.io and pypi.org. These never count as the namespace in `NAME.NAMESPACE`. Otherwise a lookup
/// of such an upstream could wait for the cluster's DNS, and the owner of a namespace `io` could
/// create a Service with the upstream's name.
const PUBLIC_TOP_LEVEL_DOMAINS: [&str; 5] = ["co", "com", "io", "net", "org"];

/// The reason that a name did not resolve as a Service.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ServiceError {
    /// The cluster has no Service of this full name, or the Service is headless and has no ready
    /// pod.
    #[error("the cluster's DNS has no {0}")]
    Unknown(String),
    /// The cluster's DNS is down, and no earlier address is known.
    #[error("the cluster's DNS does not answer")]
    Unanswered,
    /// The agent does not know the address of the cluster's DNS. The operator must fix the
    /// configuration.
    #[error("a Service's name needs a usable file in node.cluster_resolv_conf")]
    NoClusterDns,
}

/// The full name of the Service that a host stands for: `NAME.NAMESPACE.svc.DOMAIN`.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ServiceName {
    /// The host names a Service and its namespace, and ends in `.svc` or in `.svc.DOMAIN`.
    Certain(String),
    /// The host is `NAME` or `NAME.NAMESPACE`, which may also be the name of a machine outside the
    /// cluster's DNS.
    Possible(String),
}

/// The last answer for a Service.
struct KnownService {
    addresses: Vec<IpAddr>,
    next_lookup_at: Instant,
}

/// The client of a cluster's DNS.
pub(super) struct ClusterDns {
    resolver: TokioResolver,
    /// The agent's own namespace.
    namespace: String,
    /// The cluster's domain, such as `cluster.local`.
    domain: String,
    /// The Services by their full names.
    known_services: LruTable<String, KnownService, SERVICES_MAX>,
}

impl ClusterDns {
    /// Reads a resolv.conf as the kubelet writes it.
    pub(super) fn read(resolv_conf: &Path) -> io::Result<Self> {
        Self::parse(&fs::read(resolv_conf)?)
    }

    pub(super) fn parse(resolv_conf: &[u8]) -> io::Result<Self> {
        let (config, _) = parse_resolv_conf(resolv_conf).map_err(io::Error::other)?;
        let namespace_and_domain = config.search().iter().find_map(|name| {
            let name = name.to_ascii().to_ascii_lowercase();
            let (namespace, rest) = name.trim_end_matches('.').split_once('.')?;
            Some((namespace.to_owned(), rest.strip_prefix("svc.")?.to_owned()))
        });
        let (namespace, domain) = namespace_and_domain
            .ok_or_else(|| io::Error::other("its search list has no NAMESPACE.svc.DOMAIN"))?;
        let local_domain = None;
        let search_domains = Vec::new();
        let servers =
            ResolverConfig::from_parts(local_domain, search_domains, config.name_servers().into());
        let mut builder =
            TokioResolver::builder_with_config(servers, TokioRuntimeProvider::default());
        let options = builder.options_mut();
        // A cached NXDOMAIN would hide a new Service.
        options.cache_size = 0;
        options.timeout = QUERY_TIMEOUT;
        // A Service of type ExternalName is an alias of a name that other DNS servers resolve. Some
        // of those drop queries for IPv6, so IPv4 is asked for first.
        options.ip_strategy = LookupIpStrategy::Ipv4thenIpv6;
        options.use_hosts_file = ResolveHosts::Never;
        Ok(Self {
            resolver: builder.build().map_err(io::Error::other)?,
            namespace,
            domain,
            known_services: LruTable::default(),
        })
    }

    /// Returns the Service that `host` may stand for. `host` must be in lower case, and have no
    /// final dot.
    pub(super) fn service_name(&self, host: &str) -> Option<ServiceName> {
        let Self {
            namespace, domain, ..
        } = self;
        let without_domain = host.strip_suffix(&format!(".{domain}")).unwrap_or(host);
        if without_domain
            .strip_suffix(".svc")
            .is_some_and(|name| name.contains('.'))
        {
            return Some(ServiceName::Certain(format!("{without_domain}.{domain}")));
        }
        let name = match host.split_once('.') {
            None => format!("{host}.{namespace}.svc.{domain}"),
            Some((_, rest)) if rest.contains('.') || PUBLIC_TOP_LEVEL_DOMAINS.contains(&rest) => {
                return None;
            }
            Some(_) => format!("{host}.svc.{domain}"),
        };
        Some(ServiceName::Possible(name))
    }

    /// Returns the addresses for a Service's full name. If the cluster's DNS does not answer, the
    /// last known addresses are returned.
    pub(super) async fn addresses(&self, name: &str) -> Result<Vec<IpAddr>, ServiceError> {
        if let Some(known) = self.known_services.lock().get_mut(name) {
            if Instant::now() < known.next_lookup_at {
                return Ok(known.addresses.clone());
            }
            // The next lookup is postponed before this one begins, so that other connections use
            // the known addresses meanwhile. If this lookup gets no answer, the postponement stays.
            known.next_lookup_at = Instant::now() + RETRY_INTERVAL;
        }
        let answer = self.look_up(name).await;
        let mut table = self.known_services.lock();
        match answer {
            Ok(addresses) => {
                let known = KnownService {
                    addresses: addresses.clone(),
                    next_lookup_at: Instant::now() + REFRESH_INTERVAL,
                };
                table.put(name.to_owned(), known);
                Ok(addresses)
            }
            Err(ServiceError::Unanswered) => {
                let known = table.get(name).ok_or(ServiceError::Unanswered)?;
                Ok(known.addresses.clone())
            }
            Err(error) => {
                table.pop(name);
                Err(error)
            }
        }
    }

    async fn look_up(&self, name: &str) -> Result<Vec<IpAddr>, ServiceError> {
        let unknown = || ServiceError::Unknown(name.to_owned());
        let absolute = Name::from_ascii(format!("{name}.")).map_err(|_| unknown())?;
        match timeout(LOOKUP_TIMEOUT, self.resolver.lookup_ip(absolute)).await {
            Ok(Ok(found)) => Ok(found.iter().collect()),
            Ok(Err(error)) if error.is_nx_domain() => Err(unknown()),
            Ok(Err(error)) => {
                tracing::debug!(%error, "a lookup in the cluster's DNS has failed");
                Err(ServiceError::Unanswered)
            }
            Err(_) => Err(ServiceError::Unanswered),
        }
    }
}

impl fmt::Debug for ClusterDns {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ClusterDns({})", self.domain)
    }
}
