//! The state of the PullPiece and ReportPiece calls to the current home. PullPiece asks the home
//! where to get pieces, and may return peers or a lease. ReportPiece tells the home which pieces
//! this node has stored, and renews or releases a lease.
//!
//! A call is *pending* until its reply arrives. At most one call of each kind is pending at a time.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use darter_tracker::{PieceIndex, PieceSource};

/// The state of PullPiece calls.
#[derive(Debug)]
pub(in crate::task) struct PullPieceCalls {
    /// When the pending call was sent.
    pub(in crate::task) pending_since: Option<Instant>,
    /// Whether the pending call may return a lease.
    pub(in crate::task) pending_call_may_lease: bool,
    /// The piece that the last call has named as urgent. Usually a reader has waited at least
    /// `times::SILENCE` for that piece. A *partial read* is a pull that fetches only the ranges
    /// that its readers request, or only a limited distance ahead of its readers. In such a pull,
    /// the first wanted piece that no neighbour offers is urgent without any wait.
    pub(in crate::task) last_urgent_piece: Option<PieceIndex>,
    /// For each urgent piece, when the home last listed peers that have it.
    sources_listed_at: BTreeMap<PieceIndex, Instant>,
    /// When the last call was sent. Before the first call, it is the start of the pull.
    pub(in crate::task) last_sent_at: Instant,
    /// When the home last said that other members are fetching.
    pub(in crate::task) told_to_wait_at: Option<Instant>,
    /// When the next call is due.
    pub(in crate::task) next_at: Instant,
    /// Whether the node's limit on runs kept this task from requesting a lease when a call was last
    /// due.
    pub(in crate::task) is_at_run_limit: bool,
    /// Whether the next call is due at once, whatever delay the home has asked for. That is so in a
    /// partial read if the wanted pieces have changed or a lease has ended. It is also so if a
    /// piece has arrived from another zone (see `task::imports`), or if the home has used its reply
    /// only to say that another zone pulls the task too. After such a reply, the node still needs
    /// the holders or the lease that it has asked for.
    pub(in crate::task) is_due_at_once: bool,
}

/// The state of ReportPiece calls.
#[derive(Debug, Default)]
pub(super) struct ReportPieceCalls {
    /// When the pending call was sent.
    pub(super) pending_since: Option<Instant>,
    /// Pieces that have not been reported yet.
    pub(super) unreported_pieces: Vec<PieceIndex>,
    /// Whether a report is due although there is no lease to renew or release. That is so if a
    /// higher-ranked home answers a Register late, and the pull switches back to it. That
    /// Register's list of pieces may be out of date, so all pieces are reported again.
    pub(super) is_report_forced: bool,
}

impl PullPieceCalls {
    pub(in crate::task) fn new(now: Instant) -> Self {
        Self {
            pending_since: None,
            pending_call_may_lease: false,
            last_urgent_piece: None,
            sources_listed_at: BTreeMap::new(),
            last_sent_at: now,
            told_to_wait_at: None,
            next_at: now,
            is_at_run_limit: false,
            is_due_at_once: false,
        }
    }

    /// Records that the home has listed peers for `last_urgent_piece` at `now`, if one of the
    /// `sources` in its reply has that piece. Forgets such records that are older than `max_age`.
    pub(in crate::task) fn record_urgent_piece_holders(
        &mut self,
        sources: &[PieceSource],
        max_age: Duration,
        now: Instant,
    ) {
        self.sources_listed_at
            .retain(|_, at| now.saturating_duration_since(*at) < max_age);
        if let Some(piece) = self
            .last_urgent_piece
            .filter(|piece| sources.iter().any(|source| source.pieces.contains(*piece)))
        {
            self.sources_listed_at.insert(piece, now);
        }
    }

    /// Whether the home listed peers for `piece` less than `max_age` ago.
    pub(in crate::task) fn has_recently_listed_holders(
        &self,
        piece: PieceIndex,
        max_age: Duration,
        now: Instant,
    ) -> bool {
        self.sources_listed_at
            .get(&piece)
            .is_some_and(|at| now.saturating_duration_since(*at) < max_age)
    }

    /// Resets the state after a change of home.
    pub(in crate::task) fn reset_for_new_home(&mut self) {
        self.pending_since = None;
        self.sources_listed_at.clear();
    }
}
