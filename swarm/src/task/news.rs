//! What neighbours are told of the pieces that have come.

use std::time::Instant;

use darter_tracker::{NodeId, PieceIndex, PieceRange};

use super::{Action, Neighbour, Task};

/// Pieces that have come and that neighbours were not told of yet.
#[derive(Debug, Default)]
pub(super) struct News {
    pieces: Vec<PieceIndex>,
    due: Option<Instant>,
}

impl News {
    /// A piece has come, to be told by `at`.
    pub(super) fn add(&mut self, piece: PieceIndex, at: Instant) {
        self.pieces.push(piece);
        self.tell_by(at);
    }

    /// All of it is to be told by `at`.
    pub(super) fn tell_by(&mut self, at: Instant) {
        self.due = Some(self.due.map_or(at, |sooner| sooner.min(at)));
    }

    pub(super) fn due(&self) -> Option<Instant> {
        self.due
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pieces.is_empty()
    }

    /// What is to be told now, in order.
    fn take(&mut self) -> Vec<PieceIndex> {
        self.due = None;
        self.pieces.sort_unstable();
        std::mem::take(&mut self.pieces)
    }
}

impl Task {
    /// Tells neighbours what has come, all at once when the task is complete.
    pub(super) fn tell_neighbours(&mut self, now: Instant) {
        let due = self.news.due().is_some_and(|at| at <= now)
            || self.is_complete() && !self.news.is_empty();
        if !due {
            return;
        }
        let pieces = self.news.take();
        // Who has told that it holds them does not need to know.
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
