//! Records blind tunnels: `CONNECT` requests whose TLS the agent does not intercept, and which
//! therefore bypass the swarm. That is expected for token services but a mistake for registries, so
//! each of the first `HOSTS_MAX` hosts is logged once and has its own count of bytes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use prometheus_client::metrics::counter::Counter;

use darter_common::lock::lock;

/// The number of hosts that are counted separately. It needs a bound because clients choose the
/// hosts, and it exceeds the number of registries that any node uses. Further hosts are counted
/// together.
const HOSTS_MAX: usize = 128;

/// The name under which the hosts beyond `HOSTS_MAX` are counted together. Only the first of those
/// hosts is logged, under its own name.
const OTHERS: &str = "others";

/// All blind tunnels since startup.
#[derive(Debug)]
pub struct TunnelMetrics {
    /// The bytes received from the hosts of all tunnels.
    tunnelled_bytes: Counter,
    bytes_by_host: Mutex<BTreeMap<String, Arc<AtomicU64>>>,
}

/// The counters to which one open tunnel adds its bytes.
#[derive(Debug)]
pub struct TunnelCounters {
    /// The bytes of all bypasses and all tunnels.
    forwarded_bytes: Counter,
    /// The bytes of all tunnels.
    tunnelled_bytes: Counter,
    /// The bytes of all tunnels to this tunnel's host. The hosts beyond `HOSTS_MAX` share one
    /// count.
    host_bytes: Arc<AtomicU64>,
}

impl TunnelMetrics {
    /// Creates the metrics, which add the bytes of every tunnel to `tunnelled_bytes`.
    pub fn new(tunnelled_bytes: Counter) -> Self {
        Self {
            tunnelled_bytes,
            bytes_by_host: Mutex::default(),
        }
    }

    /// Records a new tunnel, and returns its counters. Its bytes are also added to
    /// `forwarded_bytes`, which counts the bytes of bypasses too. The first tunnel to each
    /// separately counted host is logged.
    pub fn begin(&self, host: &str, forwarded_bytes: &Counter) -> TunnelCounters {
        let mut hosts = lock(&self.bytes_by_host);
        let name = if hosts.contains_key(host) || hosts.len() < HOSTS_MAX {
            host
        } else {
            OTHERS
        };
        let host_bytes = hosts.entry(name.to_owned()).or_insert_with(|| {
            tracing::info!("{host} is tunnelled and bypasses the swarm: it is not in hijack.hosts");
            Arc::default()
        });
        TunnelCounters {
            forwarded_bytes: forwarded_bytes.clone(),
            tunnelled_bytes: self.tunnelled_bytes.clone(),
            host_bytes: Arc::clone(host_bytes),
        }
    }

    /// Returns the bytes received from each host.
    #[must_use]
    pub fn bytes_by_host(&self) -> BTreeMap<String, u64> {
        let hosts = lock(&self.bytes_by_host);
        hosts
            .iter()
            .map(|(host, bytes)| (host.clone(), bytes.load(Ordering::Relaxed)))
            .collect()
    }
}

impl TunnelCounters {
    /// Counts bytes received from the host.
    pub fn record_received(&self, bytes: u64) {
        self.forwarded_bytes.inc_by(bytes);
        self.tunnelled_bytes.inc_by(bytes);
        self.host_bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_counted_separately_up_to_a_limit() {
        let tunnels = TunnelMetrics::new(Counter::default());
        let forwarded = Counter::default();
        let begin = |host: &str| tunnels.begin(host, &forwarded);
        let first = begin("a.example");
        let second = begin("b.example:5000");
        first.record_received(5);
        second.record_received(7);
        begin("a.example").record_received(1);
        assert_eq!(
            tunnels.bytes_by_host(),
            [("a.example", 6), ("b.example:5000", 7)]
                .map(|(host, bytes)| (host.to_owned(), bytes))
                .into()
        );
        for host in (0..10 * HOSTS_MAX).map(|number| format!("host-{number}")) {
            begin(&host).record_received(1);
        }
        let hosts = tunnels.bytes_by_host();
        assert_eq!(hosts.len(), HOSTS_MAX + 1);
        // The first two hosts have taken two of the `HOSTS_MAX` places.
        assert_eq!(
            (hosts["a.example"], hosts[OTHERS]),
            (6, (9 * HOSTS_MAX + 2) as u64)
        );
        let total: u64 = hosts.values().sum();
        assert_eq!(tunnels.tunnelled_bytes.get(), total);
        assert_eq!(forwarded.get(), total);
    }
}
