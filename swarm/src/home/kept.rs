//! Detects fetchers that withhold a piece that only they hold, deliberately or because their disk
//! hangs.

use std::time::Instant;

use darter_tracker::{NodeId, PieceIndex, PullPieceRequest};

use super::swarm::Swarm;

impl Swarm {
    /// Blames the fetcher that withholds the piece a client of `asker` is waiting for.
    ///
    /// One complaint is filed for `asker` and one for this home. Two are enough: the fetcher is no
    /// longer offered as a source, and pieces that only it holds are leased again.
    pub(super) fn find_keeper(&mut self, asker: NodeId, request: &PullPieceRequest, now: Instant) {
        let lacking = |piece: &PieceIndex| request.lacking.iter().any(|run| run.contains(*piece));
        let Some(piece) = request.urgent.filter(lacking) else {
            return;
        };
        let old = |at: Instant| now.saturating_duration_since(at) >= self.withheld_after();
        if !self.fetched_at(piece).is_some_and(old) {
            return;
        }
        let shunned = self.shunned(now);
        if self.reachable(piece, &shunned) != 1 {
            return;
        }
        let keeper = self
            .members_with(piece)
            .find(|member| *member != asker && !shunned.contains(member));
        let Some(keeper) = keeper else { return };
        tracing::debug!(%keeper, piece = piece.0, "a fetcher is withholding a piece");
        self.blame(keeper, asker, false, now);
        // The home files its own complaint under the culprit's id, which no member can use.
        self.blame(keeper, keeper, false, now);
    }
}
