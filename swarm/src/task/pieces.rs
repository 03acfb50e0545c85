//! Tracks which pieces this node has stored, which are wanted, and how many neighbours offer each.
//!
//! If readers want only some ranges of a blob, the node fetches only the pieces of those ranges,
//! and only until the readers leave.

use darter_tracker::{Bitmap, PieceIndex};

/// The pieces of a task.
#[derive(Debug)]
pub(super) struct Pieces {
    stored: Bitmap,
    /// The missing pieces that are not requested from a peer. A piece that is being fetched from
    /// the upstream still counts as unrequested.
    missing_and_unrequested: Bitmap,
    /// Pieces that no reader wants. `None` while the whole blob is wanted.
    pub(super) unwanted: Option<Bitmap>,
    /// The number of neighbours that offer each piece.
    offer_counts: Vec<u32>,
}

impl Pieces {
    /// Creates the state in which every missing piece is wanted and none is offered.
    pub(super) fn new(stored: Bitmap) -> Self {
        let piece_count = stored.pieces();
        let mut missing_and_unrequested = Bitmap::full(piece_count);
        missing_and_unrequested.remove_all(&stored);
        Self {
            missing_and_unrequested,
            unwanted: None,
            offer_counts: vec![0; piece_count as usize],
            stored,
        }
    }

    pub(super) fn stored(&self) -> &Bitmap {
        &self.stored
    }

    pub(super) fn missing_and_unrequested(&self) -> &Bitmap {
        &self.missing_and_unrequested
    }

    pub(super) fn unwanted(&self) -> Option<&Bitmap> {
        self.unwanted.as_ref()
    }

    /// Records that `piece` is stored, and returns whether it is new.
    pub(super) fn mark_stored(&mut self, piece: PieceIndex) -> bool {
        self.missing_and_unrequested.remove(piece);
        self.stored.insert(piece)
    }

    /// Records that `piece` was requested from a peer.
    pub(super) fn mark_requested(&mut self, piece: PieceIndex) {
        self.missing_and_unrequested.remove(piece);
    }

    /// Records that no request for `piece` is pending any more.
    pub(super) fn mark_unrequested(&mut self, piece: PieceIndex) {
        if !self.stored.contains(piece) {
            self.missing_and_unrequested.insert(piece);
        }
    }

    /// Counts a neighbour's offer.
    pub(super) fn add_offer(&mut self, piece: PieceIndex) {
        self.offer_counts[piece.0 as usize] += 1;
    }

    /// Removes a neighbour's offer.
    pub(super) fn remove_offer(&mut self, piece: PieceIndex) {
        self.offer_counts[piece.0 as usize] -= 1;
    }

    /// The number of neighbours that offer `piece`.
    pub(super) fn offer_count(&self, piece: PieceIndex) -> u32 {
        self.offer_counts
            .get(piece.0 as usize)
            .copied()
            .unwrap_or_default()
    }
}
