//! Speeds up a long response with further requests for its last pieces, called *tail runs*.
//!
//! A file without a digest may be replaced at any time, and only a response that has begun survives
//! that. So one run covers all of such a file. If the upstream limits each connection, that run
//! alone would be slow. Tail runs therefore work backwards from the file's end towards the long
//! run's position, and the task is complete when they meet. If one of them fails, the long run
//! still delivers every piece.
//!
//! The price is what the upstream has sent of the long response beyond the point where they meet.

use std::time::Instant;

use darter_tracker::{PieceIndex, PieceRange};

use super::run::{Purpose, ResponseExtent, Run};
use crate::task::Downloader;

/// A shorter run gets no tail runs. A socket holds a few MiB, which are wasted when the response is
/// cut off, and they should be a small share of the file.
const LONG_RUN_BYTES_MIN: u64 = 64 * 1024 * 1024;

impl Downloader {
    /// Sets whether a long run may get tail runs. Call this regularly.
    pub fn set_may_fetch_tails(&mut self, may_fetch_tails: bool) {
        self.upstream.may_fetch_tails = may_fetch_tails;
    }

    /// Starts as many tail runs as the node's limit on runs allows. That limit stays low unless
    /// more connections gain something (`concurrency`).
    pub(super) fn start_tail_runs(&mut self, now: Instant) {
        let is_allowed = self.upstream.may_fetch_tails
            && self.upstream.may_replace
            && !self.upstream.has_failed_tail
            && self.readers.window.is_none()
            && !self.is_partial_read()
            && self.upstream.keeps_up(self.tuning.taken_within, now);
        while is_allowed
            && self.upstream.can_start(now)
            && self.may_fetch_more()
            && let Some(pieces) = self.next_tail()
        {
            let actions = self.upstream.start_for(Purpose::Tail, pieces, now);
            self.actions.extend(actions);
        }
    }

    /// Returns the last pieces of a long run that are neither held nor in a tail run, unless the
    /// long run will soon reach them.
    fn next_tail(&self) -> Option<PieceRange> {
        let long = self.upstream.runs.values().find(|run| self.is_long(run))?;
        let position = long.next + long.credit;
        let mut end = long.pieces.end();
        while end > position {
            let last = PieceIndex(end - 1);
            let mut runs = self.upstream.runs.values();
            match runs.find(|run| run.purpose == Purpose::Tail && run.pieces.contains(last)) {
                Some(tail) => end = tail.pieces.first.0,
                None if self.have().contains(last) => end = last.0,
                None => break,
            }
        }
        // The long run keeps half of the gap, so that both end at about the same time.
        let usual = long.pieces.count / self.tuning.fetchers_max as u32;
        let count = usual.min(end.saturating_sub(position) / 2);
        (count > usual / 2).then(|| PieceRange {
            first: PieceIndex(end - count),
            count,
        })
    }

    /// Whether `run` is a leased range of a size that is worth tail runs, and has delivered a piece.
    fn is_long(&self, run: &Run) -> bool {
        let bytes = u64::from(run.pieces.count) * u64::from(self.geometry.piece_size().bytes());
        bytes >= LONG_RUN_BYTES_MIN
            && run.lease.is_some()
            && run.extent == ResponseExtent::Exact
            && run.first_piece_at.is_some()
    }
}
