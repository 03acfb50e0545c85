//! Times how long readers wait for pieces that a peer offers but does not deliver.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use darter_tracker::PieceIndex;

use crate::times;
use crate::tuning::{PIECES_SERVED_AHEAD_MAX, Tuning};

/// Pieces that readers are still waiting for although a peer offers them.
#[derive(Debug, Default)]
pub(super) struct StalledPieces {
    /// When each wait started.
    pub(super) awaited_since: BTreeMap<PieceIndex, Instant>,
    /// The average time from a request to a peer until its delivery, if known. A batch is timed as
    /// a whole, as if it were one piece.
    piece_time: Option<Duration>,
    /// When the pull last had to wait behind another pull of this node: for a peer that was
    /// delivering to that pull, or for a *download slot*, a place among the node's concurrent
    /// downloads.
    pub(super) waited_for_other_pulls_at: Option<Instant>,
    /// When a batch last waited for this node's disk. For a short while afterwards,
    /// `upstream_trial` does not count the peers as slow.
    pub(super) waited_for_disk_at: Option<Instant>,
    /// The node's `Liveness::slack`.
    pub(super) slack: Duration,
}

impl StalledPieces {
    /// Whether the pull has recently waited behind this node's other pulls, so that no peer is at
    /// fault.
    pub(super) fn is_behind_other_pulls(&self, now: Instant) -> bool {
        self.waited_for_other_pulls_at
            .is_some_and(|at| now < at + times::TIMEOUT)
    }

    /// Adds the transfer time of a piece to the moving average, with a weight of one eighth.
    pub(super) fn record_transfer_time(&mut self, duration: Duration) {
        self.piece_time = Some(
            self.piece_time
                .map_or(duration, |average| (average * 7 + duration) / 8),
        );
    }

    /// How long a reader waits for an offered piece before the piece is overdue, and the peers that
    /// withhold it are blamed. It grows with the transfer time of a piece, because members on slow
    /// links would blame each other under a fixed timeout.
    pub(super) fn timeout(&self, tuning: &Tuning) -> Duration {
        // A sender may serve `PIECES_SERVED_AHEAD_MAX` other pieces first. However fast the link, a
        // holder is not blamed for withholding a piece before `withhold_timeout_min`. Until a piece
        // has been timed, the timeout is twice that minimum.
        let queue_time = self.queue_time().unwrap_or(tuning.withhold_timeout_min * 2);
        queue_time.max(tuning.withhold_timeout_min) + self.slack
    }

    /// The longest time that a piece takes from a peer which is about as fast as the others.
    pub(super) fn queue_time(&self) -> Option<Duration> {
        Some(self.piece_time? * PIECES_SERVED_AHEAD_MAX)
    }

    /// Replaces the awaited pieces with `awaited`. A piece that was awaited before continues its
    /// wait. Returns the overdue pieces, and restarts their timers.
    pub(super) fn take_overdue(
        &mut self,
        awaited: impl Iterator<Item = PieceIndex>,
        tuning: &Tuning,
        now: Instant,
    ) -> Vec<PieceIndex> {
        let previously_awaited_since = std::mem::take(&mut self.awaited_since);
        let timeout = self.timeout(tuning);
        self.awaited_since = awaited
            .map(|piece| {
                (
                    piece,
                    previously_awaited_since.get(&piece).copied().unwrap_or(now),
                )
            })
            .collect();
        let mut overdue = Vec::new();
        for (piece, since) in &mut self.awaited_since {
            if now.saturating_duration_since(*since) >= timeout {
                *since = now;
                overdue.push(*piece);
            }
        }
        overdue
    }

    /// When the longest-awaited piece becomes overdue.
    pub(super) fn deadline(&self, tuning: &Tuning) -> Option<Instant> {
        self.awaited_since
            .values()
            .min()
            .map(|since| *since + self.timeout(tuning))
    }
}

/// Returns the time from which a waiting reader may need to get its piece from the upstream instead
/// of from peers (see `fallback`). The reader first waits for as long as it takes to notice a
/// silent member. Returns `None` if that time has passed.
pub(super) fn fallback_deadline(waiting_since: Instant, now: Instant) -> Option<Instant> {
    let deadline = waiting_since + times::SILENCE;
    (deadline > now).then_some(deadline)
}
