//! Counts the *refusals*, which are connections on which one side has rejected the other's
//! identity, and logs each remote address at most once a minute. A peer that keeps retrying,
//! maliciously or with an old secret, must not fill the disk.

use std::net::IpAddr;
use std::num::NonZeroUsize;
use std::sync::Arc;

use darter_common::expiring::Expiring;
use darter_metrics::Metrics;
use tokio::time::Duration;
use tracing::warn;

/// The interval between log lines about one address.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// The most addresses to remember. The least recently seen one is evicted, and may then be logged
/// again.
const ADDRESSES_MAX: NonZeroUsize = NonZeroUsize::new(1024).unwrap();

/// The metric for rejected peers, and the addresses that were logged within `LOG_INTERVAL`.
pub(super) struct RefusalLog {
    metrics: Arc<Metrics>,
    recently_logged: Expiring<IpAddr>,
}

impl RefusalLog {
    pub(super) fn new(metrics: Arc<Metrics>) -> Self {
        Self {
            metrics,
            recently_logged: Expiring::new(ADDRESSES_MAX, LOG_INTERVAL),
        }
    }

    /// Counts a refusal, and logs it unless this address was logged within `LOG_INTERVAL`.
    pub(super) fn record(&self, remote: IpAddr, reason: &dyn std::fmt::Display) {
        self.metrics.peers_refused.inc();
        if self.recently_logged.insert_if_absent(remote) {
            warn!(
                %remote,
                %reason,
                "a peer is outside the cluster, or is not the one that was expected"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    #[tokio::test(start_paused = true)]
    async fn refusals_are_counted_and_logged_once_a_minute() {
        let metrics = Arc::new(Metrics::default());
        let refusals = RefusalLog::new(metrics.clone());
        let first = IpAddr::from(Ipv4Addr::new(10, 0, 0, 1));
        let second = IpAddr::from(Ipv4Addr::new(10, 0, 0, 2));
        // Like `record`, this also remembers the address as logged.
        let would_log = |address| refusals.recently_logged.insert_if_absent(address);
        assert!(would_log(first));
        tokio::time::advance(LOG_INTERVAL / 2).await;
        assert!(!would_log(first));
        assert!(would_log(second));
        tokio::time::advance(LOG_INTERVAL / 2).await;
        assert!(would_log(first));
        (0..4).for_each(|_| refusals.record(first, &"any reason"));
        assert_eq!(metrics.peers_refused.get(), 4);
    }
}
