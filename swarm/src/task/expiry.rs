//! Ends the requests to peers that are silent, or far slower than the others.

use std::time::{Duration, Instant};

use darter_tracker::{ErrorKind, NodeId, PieceIndex};

use super::Downloader;
use super::action::Action;
use super::neighbour::Neighbour;
use crate::times;
use crate::tuning::PIECES_SERVED_AHEAD_MAX;

impl Downloader {
    /// Cancels all requests to `peer`, backs off from it, and tells the home.
    pub(super) fn fail_requests_to(&mut self, peer: NodeId, kind: ErrorKind, now: Instant) {
        if self.cancel_requests_to(peer, kind, now) {
            self.blame(peer, Vec::new(), kind);
        }
    }

    /// Cancels all requests to `peer` and backs off from it. Returns whether there was one.
    pub(super) fn cancel_requests_to(
        &mut self,
        peer: NodeId,
        kind: ErrorKind,
        now: Instant,
    ) -> bool {
        let Some(neighbour) = self.neighbours.get_mut(&peer) else {
            return false;
        };
        let batches = Vec::from_iter(neighbour.requested_batch_starts());
        let was_turn_requested = neighbour.record_turn_failure(Some(kind), now, &mut self.rng);
        if was_turn_requested {
            self.turn_requests.failures_to_replace += 1;
            self.actions.push_back(Action::WithdrawTurnRequest { peer });
        }
        for piece in &batches {
            self.cancel_batch(peer, *piece, kind, now);
        }
        was_turn_requested || !batches.is_empty()
    }

    /// Cancels the batches that take too long. The home is not told, because a slow peer may still
    /// suit others.
    pub(super) fn expire_batches(&mut self, now: Instant) {
        if !self.may_judge_silence(now) {
            return;
        }
        let timeout = self.stalled.timeout(&self.tuning) + times::BACKOFF;
        let mut overdue = Vec::new();
        for (peer, neighbour) in &self.neighbours {
            for (piece, waited) in neighbour.batch_waits(now) {
                if waited >= timeout || self.has_faster_source(*peer, piece, waited, now) {
                    overdue.push((*peer, piece));
                }
            }
        }
        for (peer, piece) in overdue {
            self.cancel_batch(peer, piece, ErrorKind::Unreachable, now);
        }
    }

    /// Whether `peer` is far slower than usual, and than another neighbour that has `piece`.
    fn has_faster_source(
        &self,
        peer: NodeId,
        piece: PieceIndex,
        waited: Duration,
        now: Instant,
    ) -> bool {
        let usual_max = self.stalled.queue_time().unwrap_or_default();
        let is_faster = |neighbour: &Neighbour| {
            neighbour.offers(piece)
                && !neighbour.is_backed_off(now)
                && neighbour
                    .batch_time
                    .is_some_and(|time| time * PIECES_SERVED_AHEAD_MAX < waited)
        };
        waited >= usual_max.max(times::SILENCE) + self.stalled.slack
            && self
                .neighbours
                .iter()
                .any(|(other, neighbour)| *other != peer && is_faster(neighbour))
    }

    fn cancel_batch(&mut self, peer: NodeId, piece: PieceIndex, kind: ErrorKind, now: Instant) {
        let pieces = self.neighbours.get_mut(&peer).and_then(|neighbour| {
            neighbour.record_batch_failure(piece, Some(kind), now, &mut self.rng)
        });
        self.actions.push_back(Action::CancelBatch { peer, piece });
        self.requeue(pieces);
    }
}
