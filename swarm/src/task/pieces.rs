//! Tracks which pieces are held, which are wanted, and how many neighbours offer each.
//!
//! If readers want only some ranges of a blob, only those are fetched, and only until the readers
//! leave.

use darter_tracker::{Bitmap, PieceIndex};

/// The pieces of a task.
#[derive(Debug)]
pub(super) struct Pieces {
    held: Bitmap,
    /// Pieces that are neither held nor requested from a peer. A piece that is being fetched from
    /// the registry still counts as unrequested.
    unrequested: Bitmap,
    /// Pieces that no reader wants. `None` while the whole blob is wanted.
    pub(super) unwanted: Option<Bitmap>,
    /// The number of neighbours that offer each piece.
    offers: Vec<u32>,
}

impl Pieces {
    /// Creates the state in which every missing piece is wanted and none is offered.
    pub(super) fn new(held: Bitmap) -> Self {
        let mut unrequested = Bitmap::full(held.pieces());
        unrequested.remove_all(&held);
        Self {
            unrequested,
            unwanted: None,
            offers: vec![0; held.pieces() as usize],
            held,
        }
    }

    pub(super) fn stored(&self) -> &Bitmap {
        &self.held
    }

    pub(super) fn missing_and_unrequested(&self) -> &Bitmap {
        &self.unrequested
    }

    pub(super) fn unwanted(&self) -> Option<&Bitmap> {
        self.unwanted.as_ref()
    }

    /// Records a received piece and returns whether it is new.
    pub(super) fn mark_stored(&mut self, piece: PieceIndex) -> bool {
        self.unrequested.remove(piece);
        self.held.insert(piece)
    }

    /// Records that `piece` was requested from a peer.
    pub(super) fn mark_requested(&mut self, piece: PieceIndex) {
        self.unrequested.remove(piece);
    }

    /// Records that no request for `piece` is pending any more.
    pub(super) fn mark_unrequested(&mut self, piece: PieceIndex) {
        if !self.held.contains(piece) {
            self.unrequested.insert(piece);
        }
    }

    /// Counts a neighbour's offer.
    pub(super) fn add_offer(&mut self, piece: PieceIndex) {
        self.offers[piece.0 as usize] += 1;
    }

    /// Removes a neighbour's offer.
    pub(super) fn remove_offer(&mut self, piece: PieceIndex) {
        self.offers[piece.0 as usize] -= 1;
    }

    /// The number of neighbours that offer `piece`.
    pub(super) fn offer_count(&self, piece: PieceIndex) -> u32 {
        self.offers
            .get(piece.0 as usize)
            .copied()
            .unwrap_or_default()
    }
}
