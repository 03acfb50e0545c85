//! Detects fetchers that withhold a piece that only they hold, deliberately or because their disk
//! hangs. A *fetcher* is the member that got the piece from the upstream, under a lease. A `Swarm`
//! is the home's state for one task.

use std::time::Instant;

use darter_tracker::{NodeId, PullPieceRequest};

use super::swarm::Swarm;
use crate::times;

impl Swarm {
    /// Blames the fetcher that withholds the piece that a client of `requester` is waiting for.
    /// Without this, the home would keep naming that fetcher as the piece's holder, and never lease
    /// the piece again.
    pub(super) fn detect_withholding(
        &mut self,
        requester: NodeId,
        request: &PullPieceRequest,
        now: Instant,
    ) {
        let Some(piece) = request.urgent else { return };
        // The urgent piece is one that a reader has waited too long for. It is *overdue* if
        // `requester` also lists it as lacking: no neighbour offers it, or the only one that offers
        // it does not deliver.
        let is_overdue = request.lacking.iter().any(|range| range.contains(piece));
        let Some(overdue_since) = self.record_overdue(requester, piece, is_overdue, now) else {
            return;
        };
        let Some(fetched_at) = self.fetched_at(piece) else {
            return;
        };
        // This is how long an honest fetcher may take to pass a piece on to a second member.
        let timeout = self.withhold_timeout();
        // A requester that had registered before the fetch has been able to get the piece since the
        // fetch, so its wait counts from then. For a requester that has registered later, the wait
        // counts from its first call that lists the piece as lacking, at `overdue_since`. A piece
        // normally becomes urgent only after a reader has waited `times::SILENCE` for it, so that
        // time counts as waited too.
        let has_waited = self.had_registered_by(requester, fetched_at)
            || now + times::SILENCE >= overdue_since + timeout;
        if !has_waited || now < fetched_at + timeout {
            return;
        }
        // These members are no longer named as holders, because of complaints about them.
        let banned = self.banned(now);
        // With no holder, the piece is leased anyway. With several, the fetcher has passed it on.
        if self.usable_holder_count(piece, &banned) != 1 {
            return;
        }
        // The home assumes that the only holder that is not banned is the fetcher.
        let fetcher = self
            .members_with(piece)
            .find(|member| *member != requester && !banned.contains(member));
        let Some(fetcher) = fetcher else { return };
        tracing::debug!(keeper = %fetcher, piece = piece.0, "a fetcher is withholding a piece");
        self.ban(fetcher, requester, now);
    }
}
