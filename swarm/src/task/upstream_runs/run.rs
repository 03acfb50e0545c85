//! The state of one run: consecutive pieces that are fetched from the upstream with one request.

use std::time::{Duration, Instant};

use darter_tracker::{Bitmap, Geometry, LeaseId, NodeId, PieceIndex, PieceRange};

use super::{FIRST_BYTE_TIMEOUT, RENEWAL_INTERVAL};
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
    pub(super) purpose: RunPurpose,
    /// The next piece to arrive.
    pub(super) next_piece: u32,
    /// The number of *credited* pieces: those that an `Action::ReadBatch` has told this crate's
    /// caller to read from the response, and that have not arrived yet.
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
    /// The time from which `silence_timeout` counts. It is the latest of these events:
    ///
    /// - The run has started, or has received bytes.
    /// - This node was last seen holding the run back by crediting it no pieces, which is not the
    ///   upstream's fault. For example, a regular run that has no lease gets no credit as long as a
    ///   home is reachable.
    /// - While the response is `Preparing`, this crate's caller has reported that it still awaits
    ///   the headers.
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
    /// It fetches the last pieces of a file, while another run covers the whole file (`tail`).
    Tail,
}

/// The progress of the upstream's response to a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResponseState {
    /// No bytes have arrived.
    Awaited,
    /// No bytes have arrived, and this crate's caller has reported that the headers are overdue. An
    /// agent reports that after `times::SILENCE`. The report is ignored if the upstream has
    /// responded quickly to another run of the pull (see `record_preparing`).
    Preparing,
    /// Bytes have arrived.
    Streaming,
}

/// How far a response reaches, compared with the pieces of its run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResponseExtent {
    /// The response ends with the run.
    EndsWithRun,
    /// The run has been shortened, because a new home's lease covers only the run's first pieces.
    /// The response is longer, and must be stopped at the run's new end.
    BeyondRun,
    /// The upstream ignores ranges and sends the whole blob.
    WholeBlob,
}

impl Run {
    /// The timeout for silence from the upstream.
    pub(super) fn silence_timeout(&self) -> Duration {
        match self.response {
            // This upstream ignores ranges, so another response would begin at the first byte
            // again. It is cheaper to wait until the whole pull would give up.
            ResponseState::Streaming if self.reads_whole_blob() => STALL_TIMEOUT,
            ResponseState::Streaming => times::TIMEOUT,
            ResponseState::Awaited | ResponseState::Preparing => FIRST_BYTE_TIMEOUT,
        }
    }

    /// Whether the run counts towards the limit on concurrent runs. It stops counting once at most
    /// `READ_AHEAD_PIECES` are left and all of them are credited, so that the next request overlaps
    /// with the end of this one.
    pub(super) fn counts_towards_limit(&self) -> bool {
        self.next_piece + self.credited_piece_count.min(READ_AHEAD_PIECES) < self.pieces.end()
    }

    /// The pieces per second that the run has delivered, as of its latest piece.
    pub(super) fn pieces_per_second(&self) -> f64 {
        let elapsed = self
            .last_piece_at
            .saturating_duration_since(self.started_at);
        speedup::pieces_per_second(self.next_piece - self.pieces.first.0, elapsed)
    }

    /// Returns the number of pieces that are stored, and offered to neighbours, as one batch.
    ///
    /// It is the number that the run delivers within `run_batch_time`, raised to the task's
    /// preferred minimum `piece_count_min`, and then reduced to the limits of the module `batch`.
    /// But it is 1 for a run that has delivered no piece yet, or that delivers less than one piece
    /// within `run_batch_time`, because a client gets no piece of a batch until the whole batch has
    /// arrived.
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

    /// Keeps the time in which this node holds the run back from making it look silent or slow.
    pub(super) fn restart_timers(&mut self, now: Instant) {
        self.last_active = now;
        self.measured_since = now;
        self.measured_from_piece = self.next_piece;
    }

    /// Whether the response has begun, and has sent nothing for two renewals of its lease.
    pub(super) fn has_stalled(&self, now: Instant) -> bool {
        self.response == ResponseState::Streaming && now >= self.last_active + RENEWAL_INTERVAL * 2
    }

    /// Whether the run needs at most another second, at its rate so far.
    pub(super) fn ends_soon(&self) -> bool {
        f64::from(self.pieces.end().saturating_sub(self.next_piece)) <= self.pieces_per_second()
    }

    pub(super) fn will_deliver(&self, piece: PieceIndex) -> bool {
        self.pieces.contains(piece) && piece.0 >= self.next_piece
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

    /// Whether the pull wants any of the run's pieces after the credited ones. If the response is
    /// the whole blob, any wanted piece of the blob is enough. `unwanted` is `None` if the pull
    /// wants every piece.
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
