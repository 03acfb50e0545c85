//! Fetchers that give nobody a piece which only they have: their disk hangs, or they do not want to.

use std::time::Instant;

use darter_tracker::{NodeId, PieceIndex, PullPieceRequest};

use super::swarm::Swarm;

impl Swarm {
    /// Complains about the fetcher that keeps the piece for which a client of `asker` waits, in the name of `asker` and of this
    /// home. Two complaints are enough: it is named to nobody, and what only it has is lent again.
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
        tracing::debug!(%keeper, piece = piece.0, "a fetcher gives nobody what it has fetched");
        self.blame(keeper, asker, false, now);
        // The home's own complaint is entered under the culprit's name, which no member can use.
        self.blame(keeper, keeper, false, now);
    }
}
