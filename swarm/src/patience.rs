//! Adaptive timeouts for signs of life.
//!
//! No fixed timeout suits every network. A gap that indicates a death on an idle network is common
//! on a congested link, where every false alarm costs registry traffic and adds to the congestion.
//! A sign of life after a long gap shows that such gaps are harmless here, so that peer gets a
//! longer timeout from then on.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use darter_tracker::NodeId;

use crate::times;

/// Limit on peers with recorded gaps. The gaps of further peers are ignored.
const PEERS_MAX: usize = 256;

/// The longest gaps that ended with a sign of life.
///
/// One peer's gaps extend only its own timeout, so it cannot slow down the detection of others.
/// Gaps of two peers indicate a slow local path and extend all timeouts.
#[derive(Clone, Debug, Default)]
pub(crate) struct SilenceEstimator {
    recent: BTreeMap<NodeId, Duration>,
    before: BTreeMap<NodeId, Duration>,
    /// When `recent` was started.
    begun: Option<Instant>,
    /// The second longest gap among all peers.
    shared: Duration,
    /// Peers that timed out as silent, with their last sign of life. Another one would show that
    /// they were alive.
    given_up: BTreeMap<NodeId, Instant>,
}

impl SilenceEstimator {
    /// Records a sign of life from `peer` after it was overdue for `gap`. Returns whether the state
    /// changed.
    pub(crate) fn note(&mut self, peer: NodeId, gap: Duration, now: Instant) -> bool {
        let over = self.begun.is_some_and(|begun| now >= begun + times::MEMORY);
        if over {
            self.before = std::mem::take(&mut self.recent);
            self.begun = (!self.before.is_empty()).then_some(now);
            self.share();
        }
        let known = self.recent.get(&peer).copied().unwrap_or_default();
        // Short gaps are normal. A very long one means a stalled peer rather than congestion, and
        // its requests have moved elsewhere.
        if gap < times::PULSE || gap > times::GONE || gap <= known || self.recent.len() >= PEERS_MAX
        {
            return over;
        }
        self.begun.get_or_insert(now);
        self.recent.insert(peer, gap);
        self.share();
        true
    }

    /// Records that `peer`, silent since `last`, has timed out.
    pub(crate) fn give_up(&mut self, peer: NodeId, last: Instant, now: Instant) {
        self.forget_the_gone(now);
        self.given_up.entry(peer).or_insert(last);
    }

    /// The peers that have timed out.
    pub(crate) fn given_up(&self) -> impl Iterator<Item = NodeId> {
        self.given_up.keys().copied()
    }

    /// Handles a sign of life from `peer`. Returns the time of its previous one if it had timed
    /// out.
    pub(crate) fn take_back(&mut self, peer: NodeId) -> Option<Instant> {
        self.given_up.remove(&peer)
    }

    /// Removes peers that have been silent for too long for their return to count.
    pub(crate) fn forget_the_gone(&mut self, now: Instant) {
        self.given_up
            .retain(|_, last| now.saturating_duration_since(*last) <= times::GONE);
    }

    fn share(&mut self) {
        let mut gaps = self.recent.clone();
        for (peer, gap) in &self.before {
            let longest = gaps.entry(*peer).or_default();
            *longest = (*longest).max(*gap);
        }
        let mut gaps: Vec<Duration> = gaps.into_values().collect();
        gaps.sort_unstable();
        self.shared = gaps.iter().rev().nth(1).copied().unwrap_or_default();
    }

    /// Returns the silence timeout for `peer`. `least` is the timeout on an idle network.
    pub(crate) fn with(&self, peer: NodeId, least: Duration) -> Duration {
        let own = [&self.recent, &self.before]
            .into_iter()
            .filter_map(|gaps| gaps.get(&peer))
            .max()
            .copied();
        let longest = own.unwrap_or_default().max(self.shared);
        // Add half, since the next gap may be longer than any so far.
        (longest + longest / 2).min(times::GONE).max(least)
    }
}

#[cfg(test)]
mod tests {
    // Tests need a starting instant.
    #![allow(clippy::disallowed_methods)]

    use super::*;

    const LEAST: Duration = Duration::from_millis(250);

    fn peer(byte: u8) -> NodeId {
        NodeId::from_bytes([byte; 16])
    }

    #[test]
    fn one_slow_peer_is_waited_for_and_two_make_everybody_waited_for() {
        let (mut patience, now) = (SilenceEstimator::default(), Instant::now());
        patience.note(peer(1), Duration::from_millis(100), now);
        assert_eq!(patience.with(peer(1), LEAST), LEAST, "that is everyday");
        patience.note(peer(1), Duration::from_secs(1), now);
        assert_eq!(patience.with(peer(1), LEAST), Duration::from_millis(1500));
        assert_eq!(
            patience.with(peer(2), LEAST),
            LEAST,
            "it says nothing of others"
        );
        patience.note(peer(2), Duration::from_millis(400), now);
        assert_eq!(patience.with(peer(3), LEAST), Duration::from_millis(600));
        assert_eq!(patience.with(peer(1), LEAST), Duration::from_millis(1500));
    }

    #[test]
    fn patience_is_bounded_and_ends() {
        let (mut patience, mut now) = (SilenceEstimator::default(), Instant::now());
        patience.note(peer(1), times::GONE * 2, now);
        assert_eq!(patience.with(peer(1), LEAST), LEAST, "it stood still");
        patience.note(peer(1), times::GONE, now);
        assert_eq!(patience.with(peer(1), LEAST), times::GONE);
        assert_eq!(
            patience.with(peer(1), times::GONE * 2),
            times::GONE * 2,
            "never less than was asked for"
        );
        for _ in 0..3 {
            now += times::MEMORY;
            patience.note(peer(9), times::PULSE, now);
        }
        assert_eq!(patience.with(peer(1), LEAST), LEAST);
    }
}
