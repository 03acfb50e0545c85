//! The pieces of a task: which are held, which are wanted, and how many neighbours offer each.
//!
//! Where readers want parts of a blob alone, what is fetched is what they read, and nothing once they have gone.

use std::time::Instant;

use darter_tracker::{Bitmap, PieceIndex, PieceRange};

use super::Task;

/// The pieces of a task.
#[derive(Debug)]
pub(super) struct Pieces {
    held: Bitmap,
    /// Neither held nor asked of a peer; what the registry is asked for is among it.
    unasked: Bitmap,
    /// What no reader wants; `None` while somebody wants the whole.
    unwanted: Option<Bitmap>,
    /// Neighbours that offer each.
    offers: Vec<u32>,
}

impl Pieces {
    /// All that are not `held` are wanted, and nobody offers any.
    pub(super) fn new(held: Bitmap) -> Self {
        let mut unasked = Bitmap::full(held.pieces());
        unasked.remove_all(&held);
        Self {
            unasked,
            unwanted: None,
            offers: vec![0; held.pieces() as usize],
            held,
        }
    }

    pub(super) fn held(&self) -> &Bitmap {
        &self.held
    }

    pub(super) fn unasked(&self) -> &Bitmap {
        &self.unasked
    }

    pub(super) fn unwanted(&self) -> Option<&Bitmap> {
        self.unwanted.as_ref()
    }

    /// A piece has come; tells whether it was not held.
    pub(super) fn arrived(&mut self, piece: PieceIndex) -> bool {
        self.unasked.remove(piece);
        self.held.insert(piece)
    }

    /// A peer is asked for a piece.
    pub(super) fn asked(&mut self, piece: PieceIndex) {
        self.unasked.remove(piece);
    }

    /// No peer is asked for a piece any more.
    pub(super) fn given_up(&mut self, piece: PieceIndex) {
        if !self.held.contains(piece) {
            self.unasked.insert(piece);
        }
    }

    /// A neighbour offers a piece.
    pub(super) fn offered(&mut self, piece: PieceIndex) {
        self.offers[piece.0 as usize] += 1;
    }

    /// A neighbour that offered a piece does so no more.
    pub(super) fn withdrawn(&mut self, piece: PieceIndex) {
        self.offers[piece.0 as usize] -= 1;
    }

    /// How many neighbours offer a piece.
    pub(super) fn offers(&self, piece: PieceIndex) -> u32 {
        self.offers
            .get(piece.0 as usize)
            .copied()
            .unwrap_or_default()
    }
}

impl Task {
    /// What readers want of the blob; `None` is all of it, as at the beginning. What is on its way comes to its end.
    pub fn handle_parts(&mut self, parts: Option<Bitmap>, now: Instant) {
        let unwanted = parts.map(|parts| {
            let mut unwanted = Bitmap::full(self.geometry.pieces());
            unwanted.remove_all(&parts);
            unwanted
        });
        if self.pieces.unwanted != unwanted {
            self.pieces.unwanted = unwanted;
            self.link.pull_at(now);
            self.advance(now);
        }
    }

    /// Whether no more than parts of the blob are wanted.
    #[must_use]
    pub fn wants_parts(&self) -> bool {
        self.pieces.unwanted.is_some()
    }

    /// Whether everything that is wanted is held, though that is not the whole.
    #[must_use]
    pub fn is_satisfied(&self) -> bool {
        self.wants_parts() && !self.pieces.held().missing().any(|piece| self.wants(piece))
    }

    /// Whether a neighbour offers a piece.
    #[must_use]
    pub fn is_offered(&self, piece: PieceIndex) -> bool {
        self.pieces.offers(piece) > 0
    }

    /// Whether a reader wants `piece`, or the whole.
    pub(super) fn wants(&self, piece: PieceIndex) -> bool {
        self.pieces
            .unwanted
            .as_ref()
            .is_none_or(|unwanted| !unwanted.contains(piece))
    }

    /// The first part of a run from the wire that this blob has, and that is wanted.
    pub(super) fn useful(&self, run: PieceRange) -> Option<PieceRange> {
        let mut pieces = self
            .existing(run)?
            .iter()
            .skip_while(|piece| !self.wants(*piece));
        let first = pieces.next()?;
        let count = 1 + pieces.take_while(|piece| self.wants(*piece)).count() as u32;
        Some(PieceRange { first, count })
    }
}
