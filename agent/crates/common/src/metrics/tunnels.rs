//! Records blind tunnels: `CONNECT` requests whose TLS the agent does not intercept, and which
//! therefore bypass the swarm. That is expected for token services but a mistake for registries, so
//! each host is logged once and its bytes are counted.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use prometheus_client::metrics::counter::Counter;

use crate::lock::lock;

/// The number of hosts that are counted separately. It needs a bound because clients choose the
/// hosts, and it exceeds the number of registries that any node uses. Further hosts are counted
/// together.
const HOSTS_MAX: usize = 128;

/// The name under which further hosts are counted.
const OTHERS: &str = "others";

/// All blind tunnels since startup.
#[derive(Debug)]
pub struct TunnelMetrics {
    /// Bytes received through all tunnels.
    bytes: Counter,
    hosts: Mutex<BTreeMap<String, Arc<AtomicU64>>>,
}

/// One open tunnel.
#[derive(Debug)]
pub struct TunnelGuard {
    /// Two totals: the bytes that the agent forwards or tunnels, and the tunnelled bytes alone.
    counters: [Counter; 2],
    /// The bytes received from this tunnel's host.
    host: Arc<AtomicU64>,
}

impl TunnelMetrics {
    /// Creates an empty set that adds tunnelled bytes to `bytes`.
    pub fn new(bytes: Counter) -> Self {
        Self {
            bytes,
            hosts: Mutex::default(),
        }
    }

    /// Records a tunnel, whose bytes are also added to `forwarded`. The first tunnel to each host
    /// is logged.
    pub fn begin(&self, host: &str, forwarded: &Counter) -> TunnelGuard {
        let mut hosts = lock(&self.hosts);
        let name = if hosts.contains_key(host) || hosts.len() < HOSTS_MAX {
            host
        } else {
            OTHERS
        };
        let bytes = hosts.entry(name.to_owned()).or_insert_with(|| {
            tracing::info!("{name} is tunnelled and bypasses the swarm: it is not in hijack.hosts");
            Arc::default()
        });
        TunnelGuard {
            counters: [forwarded.clone(), self.bytes.clone()],
            host: Arc::clone(bytes),
        }
    }

    /// Returns the bytes received from each host.
    #[must_use]
    pub fn bytes_by_host(&self) -> BTreeMap<String, u64> {
        let hosts = lock(&self.hosts);
        hosts
            .iter()
            .map(|(host, bytes)| (host.clone(), bytes.load(Ordering::Relaxed)))
            .collect()
    }
}

impl TunnelGuard {
    /// Counts bytes received from the host.
    pub fn record_received(&self, bytes: u64) {
        for counter in &self.counters {
            counter.inc_by(bytes);
        }
        self.host.fetch_add(bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_counted_separately_up_to_a_limit() {
        let tunnels = TunnelMetrics::new(Counter::default());
        let passed = Counter::default();
        let begin = |host: &str| tunnels.begin(host, &passed);
        let first = begin("a.example");
        let second = begin("b.example:5000");
        first.record_received(5);
        second.record_received(7);
        begin("a.example").record_received(1);
        assert_eq!(
            tunnels.bytes_by_host(),
            [("a.example", 6), ("b.example:5000", 7)]
                .map(|(h, b)| (h.to_owned(), b))
                .into()
        );
        for at in 0..10 * HOSTS_MAX {
            begin(&format!("host-{at}")).record_received(1);
        }
        let hosts = tunnels.bytes_by_host();
        assert_eq!(hosts.len(), HOSTS_MAX + 1);
        assert_eq!(
            (hosts["a.example"], hosts[OTHERS]),
            (6, (9 * HOSTS_MAX + 2) as u64)
        );
        let all = hosts.values().sum();
        assert_eq!((tunnels.bytes.get(), passed.get()), (all, all));
    }
}
