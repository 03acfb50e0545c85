//! Detects when failures to reach peers are caused by this node, and not by the peers.
//!
//! A node that fails to reach several members in a row has a bad link, is behind a firewall or runs
//! a different version. Every further attempt delays its clients. The node therefore isolates
//! itself: it uses only the upstream for an *isolation period*, and then tries its peers again. A
//! response from any member ends the isolation, and the agent keeps probing members for one.
//!
//! [`crate::task`] decides which individual peers to avoid, and [`crate::home`] handles complaints
//! about them.

use std::collections::BTreeSet;
use std::time::Instant;

use darter_tracker::NodeId;

use crate::backoff::backoff;
use crate::times;

/// The number of different members that must fail in a row to start the first isolation period. If
/// this node has fewer peers, all of its peers must fail, and at least `THRESHOLD_MIN`.
pub const THRESHOLD_MAX: usize = 5;

/// The fewest members that must fail to start the first isolation period. A single failing member
/// proves nothing about this node, even if it is the only peer.
const THRESHOLD_MIN: usize = 2;

/// A node's isolation state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Isolation {
    /// The members that have failed in a row. A response clears this set, and so does the start of
    /// an isolation period.
    failed_members: BTreeSet<NodeId>,
    period_end: Option<Instant>,
    /// The number of isolation periods that have begun since the last response.
    period_count: u32,
}

impl Isolation {
    /// Records that a member was unreachable or did not respond, and returns whether this starts an
    /// isolation.
    pub fn record_failure(&mut self, member: NodeId, peer_count: usize, now: Instant) -> bool {
        if self.is_isolated(now) {
            return false;
        }
        self.failed_members.insert(member);
        // After an isolation period, one more failure shows that nothing has changed.
        let threshold = if self.period_count > 0 {
            1
        } else {
            peer_count.clamp(THRESHOLD_MIN, THRESHOLD_MAX)
        };
        if self.failed_members.len() < threshold {
            return false;
        }
        // The first period lasts `times::STALE`, after which the failures are too old to prove
        // anything. Each further period is twice as long as the one before, up to
        // `times::BACKOFF_MAX`.
        self.period_end = Some(now + backoff(times::STALE, self.period_count, times::BACKOFF_MAX));
        self.period_count = self.period_count.saturating_add(1);
        self.failed_members.clear();
        true
    }

    /// Records a response from any member, which resets the state. Returns whether this is the
    /// first response since an isolation period began.
    pub fn record_response(&mut self) -> bool {
        std::mem::take(self).period_count > 0
    }

    /// Whether a member has failed since the last response.
    #[must_use]
    pub(crate) fn is_in_doubt(&self) -> bool {
        !self.failed_members.is_empty()
    }

    /// The end of the current or latest isolation period. `None` if there was none, or if a member
    /// has responded since it began.
    #[must_use]
    pub fn period_end(&self) -> Option<Instant> {
        self.period_end
    }

    /// Whether the node should use only the upstream.
    #[must_use]
    pub fn is_isolated(&self, now: Instant) -> bool {
        self.period_end.is_some_and(|end| now < end)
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
        for (peer_count, threshold) in [(1, 2), (2, 2), (4, 4), (5, 5), (100, 5)] {
            let mut isolation = Isolation::default();
            for member in 1..threshold {
                assert!(!isolation.record_failure(node(member), peer_count, now));
                assert!(
                    !isolation.record_failure(node(member), peer_count, now),
                    "one member counts once"
                );
            }
            assert!(!isolation.is_isolated(now));
            assert!(isolation.record_failure(node(threshold), peer_count, now));
            assert!(isolation.is_isolated(now));
        }
    }

    #[test]
    fn one_response_resets_the_failure_count() {
        let now = Instant::now();
        let mut isolation = Isolation::default();
        let peer_count = 100;
        for round in 0..10 {
            for member in 0..4 {
                assert!(!isolation.record_failure(node(round * 4 + member), peer_count, now));
            }
            assert!(!isolation.record_response());
        }
    }

    #[test]
    fn isolation_periods_grow_until_a_member_responds() {
        let mut now = Instant::now();
        let mut isolation = Isolation::default();
        let peer_count = 2;
        isolation.record_failure(node(1), peer_count, now);
        assert!(isolation.record_failure(node(2), peer_count, now));
        for period_secs in [10, 20, 40, 80, 160, 300, 300, 300] {
            now += Duration::from_secs(period_secs) - Duration::from_millis(1);
            assert!(isolation.is_isolated(now), "{period_secs}");
            assert!(
                !isolation.record_failure(node(1), peer_count, now),
                "the node is isolated already"
            );
            now += Duration::from_millis(1);
            assert!(!isolation.is_isolated(now), "{period_secs}");
            assert!(
                isolation.record_failure(node(1), peer_count, now),
                "after a period, one failure starts the next"
            );
        }
        assert!(isolation.record_response());
        assert!(!isolation.is_isolated(now));
        assert!(
            !isolation.record_failure(node(1), peer_count, now),
            "after a response, one failure is too few again"
        );
    }
}
