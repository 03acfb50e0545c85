//! Chooses who resolves a name: the node's resolver (`getaddrinfo` in this process), or the DNS of
//! the node's Kubernetes cluster, which the module `services` asks.
//!
//! The cluster's DNS runs in pods, whose images the agent may have to pull, so pulls must not
//! depend on that DNS. That DNS is therefore asked only for the names that can be Kubernetes
//! Services. This module only resolves. [`super::Dialer`] then drops the addresses that the agent
//! must not contact.

mod services;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use darter_common::resolve::lookup_host;

pub use self::services::ServiceError;
use self::services::{ClusterDns, ServiceName};
use super::{DialError, canonical_host, with_attempt_timeout};

/// The file in which Kubernetes puts the `hostAliases` of the agent's pod.
const HOSTS_FILE: &str = "/etc/hosts";

/// How glibc and musl describe `EAI_NONAME`. The standard library passes on only the description.
const UNKNOWN_NAME_MESSAGES: [&str; 2] = ["Name or service not known", "Name does not resolve"];

/// The addresses of a name.
#[derive(Debug)]
pub(super) struct Resolved {
    pub(super) addresses: Vec<SocketAddr>,
    /// Whether the cluster's DNS gave them.
    pub(super) is_from_cluster_dns: bool,
}

/// Resolves the names of upstreams. `Resolver::default()` uses only the node's resolver.
#[derive(Debug, Default)]
pub(super) struct Resolver {
    cluster: Option<ClusterDns>,
    /// The names in [`HOSTS_FILE`], which overrides every DNS. The node's resolver reads that file,
    /// so the cluster's DNS is not asked for them.
    hosts_file_names: BTreeSet<String>,
}

impl Resolver {
    /// Reads `resolv_conf`, a copy of an ordinary pod's resolv.conf, which names the cluster's DNS
    /// server. It is not the file that `getaddrinfo` uses. An unusable file is logged, and the
    /// node's resolver is then used for all names.
    pub(super) fn with_cluster_dns(resolv_conf: &Path) -> Self {
        match ClusterDns::read(resolv_conf) {
            Ok(cluster) => Self {
                cluster: Some(cluster),
                hosts_file_names: names_in_hosts_file(
                    &fs::read_to_string(HOSTS_FILE).unwrap_or_default(),
                ),
            },
            Err(error) => {
                tracing::warn!(
                    file = %resolv_conf.display(),
                    %error,
                    "node.cluster_resolv_conf is unusable, so the names of Services are looked up \
                     only with the node's resolver"
                );
                Self::default()
            }
        }
    }

    /// Returns the addresses of a *canonical* host: lower case, without brackets or a final dot.
    pub(super) async fn resolve(&self, host: &str, port: u16) -> Result<Resolved, DialError> {
        if let Ok(address) = host.parse::<IpAddr>() {
            return Ok(Resolved {
                addresses: vec![SocketAddr::new(address, port)],
                is_from_cluster_dns: false,
            });
        }
        let service_unresolved = |reason| DialError::ServiceUnresolved {
            host: host.to_owned(),
            reason,
        };
        let Some(cluster) = &self.cluster else {
            let has_service_suffix = host.ends_with(".svc") || host.ends_with(".svc.cluster.local");
            return match resolve_on_node(host, port).await {
                Err(_) if has_service_suffix => Err(service_unresolved(ServiceError::NoClusterDns)),
                result => result,
            };
        };
        let service = cluster.service_name(host);
        match service.filter(|_| !self.hosts_file_names.contains(host)) {
            None => resolve_on_node(host, port).await,
            // The host ends in `.svc` or `.svc.CLUSTER_DOMAIN`, so the cluster's DNS is asked
            // first. `name` is the Service's full name.
            Some(ServiceName::Certain(name)) => {
                match resolve_in_cluster(cluster, &name, port).await {
                    Ok(found) => Ok(found),
                    Err(reason) => resolve_on_node(host, port)
                        .await
                        .map_err(|_| service_unresolved(reason)),
                }
            }
            // The host has the form `NAME` or `NAME.NAMESPACE`, so it may name either a machine or
            // a Service. The node's resolver is asked first.
            Some(ServiceName::Possible(name)) => match resolve_on_node(host, port).await {
                Ok(found) => Ok(found),
                // The cluster's DNS is asked only if the node's resolver says that the name does
                // not exist. Otherwise the owner of a namespace `corp` could create a Service
                // `registry`, and get the credentials for the machine `registry.corp` while the
                // node's DNS is down. For a name without a dot, the cluster's DNS is asked after
                // any failure, because only a Service in the agent's own namespace can match.
                Err(error) if host.contains('.') && !is_unknown_name(&error) => Err(error),
                Err(_) => resolve_in_cluster(cluster, &name, port)
                    .await
                    .map_err(service_unresolved),
            },
        }
    }
}

/// Returns whether the node's resolver has said that a name does not exist.
fn is_unknown_name(error: &DialError) -> bool {
    let DialError::Resolve { source, .. } = error else {
        return false;
    };
    let text = source.to_string();
    UNKNOWN_NAME_MESSAGES
        .iter()
        .any(|description| text.ends_with(description))
}

/// Returns whether the hosts file has a canonical `host` as a machine's name, and not as a general
/// name for loopback.
pub(super) async fn is_machine_in_hosts_file(host: &str) -> bool {
    let hosts = tokio::task::spawn_blocking(|| fs::read_to_string(HOSTS_FILE)).await;
    matches!(hosts, Ok(Ok(hosts)) if names_machine(&hosts, host))
}

fn names_machine(hosts: &str, host: &str) -> bool {
    let is_general = host.contains("localhost") || host.contains("loopback");
    !is_general && names_in_hosts_file(hosts).contains(host)
}

/// Returns all names in a hosts file, including aliases, normalised by `canonical_host`.
fn names_in_hosts_file(hosts: &str) -> BTreeSet<String> {
    let entries = hosts.lines().filter_map(|line| line.split('#').next());
    let names = entries.flat_map(|entry| entry.split_whitespace().skip(1));
    names.map(canonical_host).collect()
}

async fn resolve_on_node(host: &str, port: u16) -> Result<Resolved, DialError> {
    let found = with_attempt_timeout(lookup_host(host, port)).await;
    let addresses = found.map_err(|source| DialError::Resolve {
        host: host.to_owned(),
        source: Arc::new(source),
    })?;
    Ok(Resolved {
        addresses,
        is_from_cluster_dns: false,
    })
}

async fn resolve_in_cluster(
    cluster: &ClusterDns,
    name: &str,
    port: u16,
) -> Result<Resolved, ServiceError> {
    let found = cluster.addresses(name).await?.into_iter();
    Ok(Resolved {
        addresses: found.map(|ip| SocketAddr::new(ip, port)).collect(),
        is_from_cluster_dns: true,
    })
}
