//! Detects when this node is failing rather than its peers.
//!
//! A node that fails to reach several members in a row has a bad link, is behind a firewall or runs
//! a different version. Every further attempt delays its clients. The node therefore isolates
//! itself: it uses only the upstream, and retries its peers after a backoff. A response from any
//! member ends the isolation.
//!
//! [`crate::task`] decides which individual peers to avoid, and [`crate::home`] handles complaints
//! about them.

use std::collections::BTreeSet;
use std::time::Instant;

use darter_tracker::NodeId;

use crate::backoff::backoff;
use crate::times;

/// Members that must fail in a row to trigger isolation. In a smaller cluster, all of them must
/// fail.
pub const THRESHOLD_MAX: usize = 5;

/// A single failing member proves nothing about this node, even if it is the only other one.
const THRESHOLD_MIN: usize = 2;

/// A node's isolation state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Isolation {
    /// Members that have failed since the last response, and since the last isolation began.
    failed: BTreeSet<NodeId>,
    until: Option<Instant>,
    /// Isolation periods since the last response.
    periods: u32,
}

impl Isolation {
    /// Records that a member was unreachable or did not respond, and returns whether this starts an
    /// isolation. `others` is the number of members besides this node.
    pub fn record_failure(&mut self, member: NodeId, others: usize, now: Instant) -> bool {
        if self.is_isolated(now) {
            return false;
        }
        self.failed.insert(member);
        // After an isolation period, one more failure shows that nothing has changed.
        let threshold = if self.periods > 0 {
            1
        } else {
            others.clamp(THRESHOLD_MIN, THRESHOLD_MAX)
        };
        if self.failed.len() < threshold {
            return false;
        }
        // The first period lasts `times::STALE`, the time for which an observation stays valid.
        // Each further one is twice as long, up to `times::BACKOFF_MAX`.
        self.until = Some(now + backoff(times::STALE, self.periods, times::BACKOFF_MAX));
        self.periods = self.periods.saturating_add(1);
        self.failed.clear();
        true
    }

    /// Records a response and returns whether it is the first since an isolation.
    pub fn record_response(&mut self) -> bool {
        std::mem::take(self).periods > 0
    }

    /// The end of the current or latest isolation period, unless a member has responded since.
    #[must_use]
    pub fn until(&self) -> Option<Instant> {
        self.until
    }

    /// Whether the node should use only the upstream.
    #[must_use]
    pub fn is_isolated(&self, now: Instant) -> bool {
        self.until.is_some_and(|until| now < until)
    }
}

#[cfg(test)]
mod tests {
    // Tests need a starting instant.
    #![allow(clippy::disallowed_methods)]

    use std::time::Duration;

    use super::*;

    fn node(byte: u8) -> NodeId {
        NodeId::from_bytes([byte; 16])
    }

    #[test]
    fn a_node_that_reaches_nobody_isolates_itself() {
        let now = Instant::now();
        for (others, threshold) in [(1, 2), (2, 2), (4, 4), (5, 5), (100, 5)] {
            let mut isolation = Isolation::default();
            for member in 1..threshold {
                assert!(!isolation.record_failure(node(member), others, now));
                assert!(
                    !isolation.record_failure(node(member), others, now),
                    "one member counts once"
                );
            }
            assert!(!isolation.is_isolated(now));
            assert!(isolation.record_failure(node(threshold), others, now));
            assert!(isolation.is_isolated(now));
        }
    }

    #[test]
    fn one_response_resets_the_failure_count() {
        let now = Instant::now();
        let mut isolation = Isolation::default();
        for round in 0..10 {
            for member in 0..4 {
                assert!(!isolation.record_failure(node(round * 4 + member), 100, now));
            }
            assert!(!isolation.record_response());
        }
    }

    #[test]
    fn isolation_periods_grow_until_a_member_responds() {
        let mut now = Instant::now();
        let mut isolation = Isolation::default();
        isolation.record_failure(node(1), 2, now);
        assert!(isolation.record_failure(node(2), 2, now));
        for period in [10, 20, 40, 80, 160, 300, 300, 300] {
            now += Duration::from_secs(period) - Duration::from_millis(1);
            assert!(isolation.is_isolated(now), "{period}");
            assert!(
                !isolation.record_failure(node(1), 2, now),
                "it is isolated already"
            );
            now += Duration::from_millis(1);
            assert!(!isolation.is_isolated(now), "{period}");
            assert!(
                isolation.record_failure(node(1), 2, now),
                "one more suffices"
            );
        }
        assert!(isolation.record_response());
        assert!(!isolation.is_isolated(now));
        assert!(!isolation.record_failure(node(1), 2, now), "it begins anew");
    }
}
