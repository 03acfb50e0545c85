//! Speeds up a long response with further requests for its last pieces, called *tail runs*.
//!
//! A file without a digest may be replaced at any time, and only a response that has already begun
//! still delivers the old version. So one run, the *long run*, covers all of such a file. If the
//! upstream limits each connection, that run alone would be slow. Tail runs therefore work
//! backwards from the file's end towards the long run's position. The long run waits where it meets
//! them. If the upstream refuses the tail runs, the long run still delivers every piece.
//!
//! The price is wasted traffic: the bytes of the long run's response that wait in the sockets when
//! the task is complete.

use std::time::Instant;

use darter_tracker::{PieceIndex, PieceRange};

use super::UpstreamRuns;
use super::run::{ResponseExtent, Run, RunPurpose};
use crate::retry::ErrorClass;
use crate::task::Downloader;
use crate::task::action::RunId;
use crate::times;

/// A run that is shorter than this gets no tail runs. The few MiB in a socket's buffers are wasted
/// when the long response is cut off, and that waste should be a small share of the file.
const LONG_RUN_BYTES_MIN: u64 = 64 * 1024 * 1024;

impl UpstreamRuns {
    /// Handles a failed tail run. Either no further tail run starts, or all new requests of the
    /// pull wait for a backoff.
    pub(super) fn record_tail_failure(&mut self, error_class: ErrorClass, now: Instant) {
        match error_class {
            // The URL has expired (`Refused`), the file has changed (`UnusableByAgent`), or the
            // upstream serves no ranges (`IgnoresRanges`).
            ErrorClass::Refused | ErrorClass::UnusableByAgent | ErrorClass::IgnoresRanges => {
                self.refuses_tails = true;
            }
            _ => {
                let backoff = error_class.pause().unwrap_or(times::BACKOFF);
                self.retry_policy
                    .defer_requests_until(now + backoff.min(times::BACKOFF_MAX));
            }
        }
    }
}

impl Downloader {
    /// Sets whether a long run may get tail runs. Only a file that the upstream may replace gets
    /// them. Call this regularly, because the value changes as the pull's clients come and go. For
    /// example, a request that its client has signed, as for S3, allows no tail runs: its response
    /// may have a checksum header, which is verified only if the response is read to its end.
    pub fn set_may_fetch_tails(&mut self, may_fetch_tails: bool) {
        self.upstream_runs.may_fetch_tails = may_fetch_tails;
    }

    /// Starts as many tail runs as the limits on runs allow, of this pull and of the node. The
    /// module `concurrency` raises the node's limit only if more connections are faster.
    pub(super) fn start_tail_runs(&mut self, now: Instant) {
        // Tail runs do not help if the agent's own bandwidth limit may be what slows the long run.
        // They do not suit a pull that fetches only some pieces ahead of its readers
        // (`window_piece_count`), or only some ranges. Nor does one start while a fetched piece has
        // waited `unshared_piece_wait_max` or longer for a neighbour to download it, which shows
        // that the uplink is slow or the neighbours are busy.
        let is_allowed = self.upstream_runs.may_fetch_tails
            && self.upstream_runs.has_no_bandwidth_limit
            && !self.upstream_runs.refuses_tails
            && self.readers.window_piece_count.is_none()
            && !self.wants_only_some_pieces()
            && self
                .upstream_runs
                .are_pieces_shared_within(self.tuning.unshared_piece_wait_max, now);
        // `may_start_any_run` allows one run beyond this pull's limit on runs. `next_tail` uses
        // that run only to replace a tail run that has failed.
        while is_allowed
            && self.upstream_runs.may_start_any_run(now)
            && let Some(pieces) = self.next_tail(now)
        {
            // A *redundant* run has no lease, because another run includes its pieces too.
            let actions = self
                .upstream_runs
                .start_redundant_run(RunPurpose::Tail, pieces, now);
            self.actions.extend(actions);
        }
    }

    /// Returns the pieces for the next tail run: the long run's last pieces that are not *covered*.
    /// A piece is covered if it is stored, or belongs to a tail run. Returns `None` if the long run
    /// is near enough to read those pieces itself (see the last case below), or if the limits allow
    /// no further run.
    fn next_tail(&self, now: Instant) -> Option<PieceRange> {
        let (long_run, tail_end) = self.long_run_and_start_of_tails()?;
        let long_run = self.upstream_runs.runs.get(&long_run)?;
        let long_position = long_run.next_piece + long_run.credited_piece_count;
        // A tail run normally gets the share that each run would have if the long run were split
        // among `fetchers_max` runs, the most that a task may have.
        let usual_piece_count = long_run.pieces.count / self.tuning.fetchers_max as u32;
        // Search backwards from `tail_end` for a *gap*: a series of uncovered pieces that follows a
        // covered piece. The search includes one piece more than `usual_piece_count`, so that it
        // also reaches the covered piece before a gap of exactly that length.
        let lowest = tail_end
            .saturating_sub(usual_piece_count + 1)
            .max(long_position);
        let mut downwards = (lowest..tail_end).rev().map(PieceIndex);
        let count = match downwards.find(|piece| self.start_of_covered(*piece).is_some()) {
            // A failed tail run has left this gap. To reach it, the long run would first have to
            // read the preceding pieces, which are already stored, and meanwhile the client would
            // get no byte. So the gap is filled even at this pull's or the node's limit on runs.
            Some(covered) => tail_end - covered.0 - 1,
            // Any other tail run must stay within both this pull's limit on runs and the node's.
            None if !self.upstream_runs.own_limits_allow_another_run(now)
                || !self.node_allows_another_run() =>
            {
                return None;
            }
            // At least half of the uncovered pieces are left to the long run, so that it and the
            // tail run end at about the same time. No tail run starts for half of the usual share
            // or less, because the long run will soon reach those pieces.
            None => {
                let count = usual_piece_count.min(tail_end.saturating_sub(long_position) / 2);
                (count > usual_piece_count / 2).then_some(count)?
            }
        };
        Some(PieceRange {
            first: PieceIndex(tail_end - count),
            count,
        })
    }

    /// Returns the long run, and the piece from which on all of its pieces are covered or credited.
    pub(super) fn long_run_and_start_of_tails(&self) -> Option<(RunId, u32)> {
        let mut runs = self.upstream_runs.runs.iter();
        let (id, long_run) = runs.find(|(_, run)| self.is_long(run))?;
        let long_position = long_run.next_piece + long_run.credited_piece_count;
        let mut start = long_run.pieces.end();
        while start > long_position
            && let Some(first) = self.start_of_covered(PieceIndex(start - 1))
        {
            start = first.0;
        }
        Some((*id, start))
    }

    /// Returns `piece` itself if it is stored, or else the first piece of the tail run that
    /// includes it. `None` means that only the long run would deliver it.
    fn start_of_covered(&self, piece: PieceIndex) -> Option<PieceIndex> {
        let is_stored = self.stored_pieces().contains(piece);
        if is_stored {
            return Some(piece);
        }
        let mut runs = self.upstream_runs.runs.values();
        let tail =
            runs.find(|run| run.purpose == RunPurpose::Tail && run.pieces.contains(piece))?;
        Some(tail.pieces.first)
    }

    /// Whether `run` may get tail runs: it has at least `LONG_RUN_BYTES_MIN`, has a lease, and has
    /// delivered a piece. Its response must also consist of exactly the run's pieces.
    fn is_long(&self, run: &Run) -> bool {
        let bytes = u64::from(run.pieces.count) * u64::from(self.geometry.piece_size().bytes());
        bytes >= LONG_RUN_BYTES_MIN
            && run.lease.is_some()
            && run.extent == ResponseExtent::EndsWithRun
            && run.first_piece_at.is_some()
    }
}
