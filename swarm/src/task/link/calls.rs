//! How the calls to the present home stand that ask for pieces (PullPiece) and that tell of them (ReportPiece).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use darter_tracker::{PieceIndex, PieceSource};

/// PullPiece.
#[derive(Debug)]
pub(in crate::task) struct Pulls {
    /// When the one was sent that is not answered.
    pub(in crate::task) sent: Option<Instant>,
    /// Whether that may be answered with a lease.
    pub(in crate::task) may_lend: bool,
    /// The piece for which it says that a reader needs it at once.
    pub(in crate::task) urgent: Option<PieceIndex>,
    /// Such pieces for which the home has named peers, and when.
    told: BTreeMap<PieceIndex, Instant>,
    /// When the last was sent, or the pull began.
    pub(in crate::task) last: Instant,
    /// When the next is sent.
    pub(in crate::task) next: Instant,
    /// Only the node-wide limit of runs stops this task from asking for a lease.
    pub(in crate::task) held_back: bool,
}

/// ReportPiece.
#[derive(Debug, Default)]
pub(super) struct Reports {
    /// When the one was sent that is not answered.
    pub(super) sent: Option<Instant>,
    /// What has come and was not reported yet.
    pub(super) pieces: Vec<PieceIndex>,
    /// Whether it is to be reported though no lease wants renewal.
    pub(super) due: bool,
}

impl Pulls {
    pub(in crate::task) fn new(now: Instant) -> Self {
        Self {
            sent: None,
            may_lend: false,
            urgent: None,
            told: BTreeMap::new(),
            last: now,
            next: now,
            held_back: false,
        }
    }

    /// The home names peers; that may answer what it was asked for as urgent.
    pub(in crate::task) fn names_peers(
        &mut self,
        sources: &[PieceSource],
        pause: Duration,
        now: Instant,
    ) {
        self.told
            .retain(|_, at| now.saturating_duration_since(*at) < pause);
        if let Some(piece) = self
            .urgent
            .filter(|piece| sources.iter().any(|it| it.pieces.contains(*piece)))
        {
            self.told.insert(piece, now);
        }
    }

    /// Whether the home has named peers for `piece` less than `pause` ago.
    pub(in crate::task) fn told_of(
        &self,
        piece: PieceIndex,
        pause: Duration,
        now: Instant,
    ) -> bool {
        self.told
            .get(&piece)
            .is_some_and(|at| now.saturating_duration_since(*at) < pause)
    }

    /// There is another home, which has told nothing.
    pub(in crate::task) fn forget_answers(&mut self) {
        self.sent = None;
        self.told.clear();
    }
}
