//! The state of one run: consecutive pieces that are fetched from the upstream with one request.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use darter_tracker::{Bitmap, Geometry, LeaseId, NodeId, PieceIndex, PieceRange};

use super::FIRST_BYTE_TIMEOUT;
use crate::home::lease::READ_AHEAD_PIECES;
use crate::retry::STALL_TIMEOUT;
use crate::task::action::RunId;
use crate::tuning::Tuning;
use crate::{batch, speedup, times};

/// One request to the upstream, and its response.
#[derive(Debug)]
pub(super) struct Run {
    /// The home that has granted the lease, and the lease. `None` if the run started without one.
    pub(super) lease: Option<(NodeId, LeaseId)>,
    pub(super) pieces: PieceRange,
    /// The outstanding pieces of a scattered run, which consists of many short ranges (`scatter`).
    /// Such a run may read all these pieces without waiting for `Action::ReadBatch`.
    pub(super) scattered_pieces_left: Option<BTreeSet<PieceIndex>>,
    pub(super) purpose: RunPurpose,
    /// The next piece to arrive.
    pub(super) next_piece: u32,
    /// The number of pieces that `Action::ReadBatch` has allowed to be read, and that have not
    /// arrived.
    pub(super) credited_piece_count: u32,
    /// Whether pieces have arrived since the last report to the home.
    pub(super) has_unreported_pieces: bool,
    pub(super) reported_to_home_at: Instant,
    pub(super) started_at: Instant,
    /// When the run's first piece arrived.
    pub(super) first_piece_at: Option<Instant>,
    /// When the run's latest piece arrived. Before the first piece, it is `started_at`.
    pub(super) last_piece_at: Instant,
    /// The start of the current measurement of the run's rate, which decides whether a second
    /// request is sent for its remaining pieces (`hedge`).
    pub(super) measured_since: Instant,
    /// The value of `next_piece` at `measured_since`.
    pub(super) measured_from_piece: u32,
    /// When the run last received bytes, started, or was kept from reading because it has no lease.
    /// While the response is `Preparing`, this time is also renewed whenever the caller reports
    /// that it still awaits the headers. `silence_timeout` counts from this time.
    pub(super) last_active: Instant,
    pub(super) response: ResponseState,
    pub(super) extent: ResponseExtent,
}

/// The reason for a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RunPurpose {
    /// It is neither a hedge nor a tail run.
    Regular,
    /// It is a second request for the rest of the slow run with this ID, and takes over the slow
    /// run's lease once its own bytes arrive.
    Hedge(RunId),
    /// It fetches the last pieces of a long run (`tail`).
    Tail,
}

/// The progress of the upstream's response to a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResponseState {
    /// No bytes have arrived.
    Awaited,
    /// The upstream is taking unusually long to start.
    Preparing,
    /// Bytes have arrived.
    Streaming,
}

/// How far a response reaches, compared with the pieces of its run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResponseExtent {
    /// The response ends with the run.
    Exact,
    /// The run has been shortened, because a new home's lease covers only its start. The response
    /// is longer, and must be stopped at the run's new end.
    BeyondRun,
    /// The upstream ignores ranges and sends the whole blob.
    WholeBlob,
}

impl Run {
    /// The timeout for silence from the upstream.
    pub(super) fn silence_timeout(&self) -> Duration {
        match self.response {
            // This upstream ignores ranges, so another response would begin at the first byte
            // again. A longer wait is cheaper.
            ResponseState::Streaming if self.reads_whole_blob() => STALL_TIMEOUT,
            ResponseState::Streaming => times::TIMEOUT,
            ResponseState::Awaited | ResponseState::Preparing => FIRST_BYTE_TIMEOUT,
        }
    }

    /// Whether the run counts towards the limit on concurrent runs. It stops counting once its last
    /// few pieces may be read (`credited_piece_count`), so that the next request overlaps with its
    /// end. A scattered run never counts.
    pub(super) fn counts_towards_limit(&self) -> bool {
        self.scattered_pieces_left.is_none()
            && self.next_piece + self.credited_piece_count.min(READ_AHEAD_PIECES)
                < self.pieces.end()
    }

    /// The pieces per second that the run has delivered, as of its latest piece.
    pub(super) fn pieces_per_second(&self) -> f64 {
        let elapsed = self
            .last_piece_at
            .saturating_duration_since(self.started_at);
        speedup::pieces_per_second(self.next_piece - self.pieces.first.0, elapsed)
    }

    /// Returns the number of pieces that are stored and announced together. Such a *batch* has the
    /// pieces that arrive within `run_batch_time`, but at least `piece_count_min`, before the
    /// limits of the module `batch` are applied. A client gets no piece until the whole batch has
    /// arrived, so a run that is new or slow stores single pieces instead.
    pub(super) fn batch_size(
        &self,
        geometry: &Geometry,
        tuning: &Tuning,
        piece_count_min: u32,
    ) -> u32 {
        let pieces_per_batch_time =
            (self.pieces_per_second() * tuning.run_batch_time.as_secs_f64()) as u32;
        if pieces_per_batch_time == 0 {
            return 1;
        }
        let count = pieces_per_batch_time.max(piece_count_min);
        batch::allowed_piece_count(
            geometry,
            count.min(batch::piece_count_max_within_run(geometry)),
        )
    }

    pub(super) fn will_deliver(&self, piece: PieceIndex) -> bool {
        self.pieces.contains(piece)
            && piece.0 >= self.next_piece
            && self
                .scattered_pieces_left
                .as_ref()
                .is_none_or(|outstanding| outstanding.contains(&piece))
    }

    /// Whether this is a hedge or a tail run. Another run then covers its pieces, and it needs no
    /// lease of its own.
    pub(super) fn is_hedge_or_tail(&self) -> bool {
        self.purpose != RunPurpose::Regular
    }

    /// Whether the response is the whole blob, because the upstream ignores ranges.
    pub(super) fn reads_whole_blob(&self) -> bool {
        self.extent == ResponseExtent::WholeBlob
    }

    pub(super) fn is_preparing(&self) -> bool {
        self.response == ResponseState::Preparing
    }

    /// Whether any piece after the credited ones is wanted. A whole-blob run continues while any
    /// piece of the blob is wanted. `unwanted` is `None` if the pull wants the whole blob.
    pub(super) fn is_wanted(&self, unwanted: Option<&Bitmap>) -> bool {
        let Some(unwanted) = unwanted else {
            return true;
        };
        let mut remaining =
            (self.next_piece + self.credited_piece_count..self.pieces.end()).map(PieceIndex);
        if self.reads_whole_blob() {
            !unwanted.is_full()
        } else {
            remaining.any(|piece| !unwanted.contains(piece))
        }
    }
}
