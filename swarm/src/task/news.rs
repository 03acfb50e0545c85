//! Announces new pieces to neighbours in batches.

use std::time::Instant;

use darter_tracker::{NodeId, PieceIndex, PieceRange};

use super::{Action, Downloader, Neighbour};

/// Pieces that have not been announced yet.
#[derive(Debug, Default)]
pub(super) struct UnannouncedPieces {
    pieces: Vec<PieceIndex>,
    due: Option<Instant>,
}

impl UnannouncedPieces {
    /// Queues a piece to be announced by `at`.
    pub(super) fn add(&mut self, piece: PieceIndex, at: Instant) {
        self.pieces.push(piece);
        self.announce_by(at);
    }

    /// Schedules the whole batch to be announced by `at`.
    pub(super) fn announce_by(&mut self, at: Instant) {
        self.due = Some(self.due.map_or(at, |sooner| sooner.min(at)));
    }

    pub(super) fn due(&self) -> Option<Instant> {
        self.due
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pieces.is_empty()
    }

    /// Takes the batch, in order.
    fn take(&mut self) -> Vec<PieceIndex> {
        self.due = None;
        self.pieces.sort_unstable();
        std::mem::take(&mut self.pieces)
    }
}

impl Downloader {
    /// Announces the batch when it is due, or immediately if the task is complete.
    pub(super) fn announce_pieces(&mut self, now: Instant) {
        let due = self.news.due().is_some_and(|at| at <= now)
            || self.is_complete() && !self.news.is_empty();
        if !due {
            return;
        }
        let pieces = self.news.take();
        // Skip neighbours that already have all of these pieces.
        let lacks = |neighbour: &Neighbour| {
            neighbour.is_up() && pieces.iter().any(|piece| !neighbour.has(*piece))
        };
        let peers: Vec<NodeId> = self
            .neighbours
            .iter()
            .filter(|(_, neighbour)| lacks(neighbour))
            .map(|(peer, _)| *peer)
            .collect();
        if !peers.is_empty() {
            self.actions.push_back(Action::Have {
                peers,
                pieces: PieceRange::gather(pieces),
            });
        }
    }
}
