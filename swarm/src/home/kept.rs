//! Detects fetchers that withhold a piece that only they hold, deliberately or because their disk
//! hangs.

use std::time::Instant;

use darter_tracker::{NodeId, PieceIndex, PullPieceRequest};

use super::swarm::Swarm;

impl Swarm {
    /// Blames the fetcher that withholds the piece a client of `requester` is waiting for.
    ///
    /// One complaint is filed for `requester` and one for this home. Two are enough: the fetcher is
    /// no longer offered as a source, and pieces that only it holds are leased again.
    pub(super) fn detect_withholding(
        &mut self,
        requester: NodeId,
        request: &PullPieceRequest,
        now: Instant,
    ) {
        let lacking = |piece: &PieceIndex| request.lacking.iter().any(|run| run.contains(*piece));
        let Some(piece) = request.urgent.filter(lacking) else {
            return;
        };
        let old = |at: Instant| now.saturating_duration_since(at) >= self.withhold_timeout();
        if !self.fetched_at(piece).is_some_and(old) {
            return;
        }
        let banned = self.banned(now);
        if self.reachable(piece, &banned) != 1 {
            return;
        }
        let keeper = self
            .members_with(piece)
            .find(|member| *member != requester && !banned.contains(member));
        let Some(keeper) = keeper else { return };
        tracing::debug!(%keeper, piece = piece.0, "a fetcher is withholding a piece");
        self.blame(keeper, requester, false, now);
        // The home files its own complaint under the culprit's id, which no member can use.
        self.blame(keeper, keeper, false, now);
    }
}
