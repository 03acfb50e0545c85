//! Counts rejected peers and logs each address at most once a minute. A peer that keeps retrying,
//! maliciously or with an old secret, must not fill the disk.

use std::net::IpAddr;
use std::num::NonZeroUsize;
use std::sync::Arc;

use darter_common::metrics::Metrics;
use lru::LruCache;
use tokio::time::{Duration, Instant};
use tracing::warn;

/// The interval between log lines about one address.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Addresses to remember. The least recently seen one is evicted, and may then be logged again.
const ADDRESSES_MAX: NonZeroUsize = NonZeroUsize::new(1024).unwrap();

pub(super) struct RefusalLog {
    metrics: Arc<Metrics>,
    logged: LruCache<IpAddr, Instant>,
}

impl RefusalLog {
    pub(super) fn new(metrics: Arc<Metrics>) -> Self {
        Self {
            metrics,
            logged: LruCache::new(ADDRESSES_MAX),
        }
    }

    /// Counts a refusal, and logs it unless this address was logged recently.
    pub(super) fn record(&mut self, remote: IpAddr, reason: &dyn std::fmt::Display) {
        self.metrics.peers_refused.inc();
        if self.is_due(remote, Instant::now()) {
            warn!(
                %remote,
                %reason,
                "a peer is outside the cluster, or is not the one that was expected"
            );
        }
    }

    /// Returns whether to log this address now, and if so starts its next interval.
    fn is_due(&mut self, remote: IpAddr, now: Instant) -> bool {
        let is_due = self
            .logged
            .get(&remote)
            .is_none_or(|last| now.duration_since(*last) >= LOG_INTERVAL);
        if is_due {
            self.logged.put(remote, now);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    #[test]
    fn refusals_are_counted_and_logged_once_a_minute() {
        let metrics = Arc::new(Metrics::default());
        let mut refusals = RefusalLog::new(metrics.clone());
        let (first, second) = (
            IpAddr::from(Ipv4Addr::new(10, 0, 0, 1)),
            IpAddr::from(Ipv4Addr::new(10, 0, 0, 2)),
        );
        let start = Instant::now();
        assert!(refusals.is_due(first, start));
        assert!(!refusals.is_due(first, start + LOG_INTERVAL / 2));
        assert!(refusals.is_due(second, start + LOG_INTERVAL / 2));
        assert!(refusals.is_due(first, start + LOG_INTERVAL));
        (0..4).for_each(|_| refusals.record(first, &"x"));
        assert_eq!(metrics.peers_refused.get(), 4);
    }
}
