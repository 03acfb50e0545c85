//! Divides a blob among the few neighbours that have all of it, so that together they send each
//! piece once.
//!
//! In this module, a *holder* is such a neighbour. With each *turn* (offer to upload), a holder
//! suggests a piece. Holders do not know each other, and all suggest the pieces in the same order.
//! The receivers therefore assign every n-th piece to each of n holders, in the order of their ids.
//! The pieces of one holder are its *stripe*. A holder continues its suggestions after the piece
//! that a receiver has chosen ([`crate::upload::Uploads::take_turn`]).

use std::time::Instant;

use darter_tracker::{Bitmap, NodeId, PieceIndex};
use rand::seq::IteratorRandom as _;

use super::Downloader;
use crate::times;

impl Downloader {
    /// Returns the number of stripes, which is one per neighbour that has the whole blob. Returns 0
    /// if most neighbours have it, since their uplinks are then not the bottleneck.
    fn stripes(&self) -> u32 {
        let neighbours = self.neighbours.values();
        let holders = neighbours
            .filter(|neighbour| neighbour.offered().is_full())
            .count();
        if holders > self.neighbours.len().div_ceil(2) {
            return 0;
        }
        holders as u32
    }

    /// Whether the blob is striped and only its holders offer `piece`. The next piece is then in
    /// another holder's stripe, so a batch must not include it.
    pub(super) fn is_striped(&self, piece: PieceIndex) -> bool {
        let stripes = self.stripes();
        stripes > 1 && self.pieces.offer_count(piece) == stripes
    }

    /// Chooses a piece that only the holders have, for a turn in which `peer` suggests `suggested`.
    /// A piece that a reader has long waited for comes first, whoever else has it. Returns `None`
    /// if there is no piece of either kind, if `peer` lacks part of the blob, or if the blob has no
    /// stripes.
    pub(super) fn next_of_stripe(
        &mut self,
        peer: NodeId,
        suggested: PieceIndex,
        wanted: &Bitmap,
        now: Instant,
    ) -> Option<PieceIndex> {
        let mut holders = self
            .neighbours
            .iter()
            .filter(|(_, neighbour)| neighbour.offered().is_full());
        let stripe = holders.position(|(holder, _)| *holder == peer)? as u32;
        let stripes = self.stripes();
        if stripes == 0 {
            return None;
        }
        let only_at_holders = || {
            wanted
                .iter()
                .filter(|piece| self.pieces.offer_count(*piece) == stripes)
        };
        // The holder of another stripe, or the member that took a piece from that holder, may fail
        // to deliver the piece. A reader therefore takes its piece from any stripe after half the
        // longest wait for an offered piece (`stall`). After the whole wait, this node would blame
        // all holders. The blob's first piece is taken from any stripe much sooner, after
        // `SILENCE`, if a neighbour that is no holder offers it too.
        let wait_min = self.stalled.timeout(&self.tuning) / 2;
        let first_is_stuck =
            |piece: &PieceIndex| piece.0 == 0 && self.pieces.offer_count(*piece) > stripes;
        if let Some(piece) = self.first_awaited_piece(peer, wanted, wait_min, now) {
            return Some(piece);
        }
        if let Some(piece) = self.first_awaited_piece(peer, wanted, times::SILENCE, now)
            && first_is_stuck(&piece)
        {
            return Some(piece);
        }
        let in_stripe =
            only_at_holders().find(|piece| *piece >= suggested && piece.0 % stripes == stripe);
        // A holder that has finished its stripe helps the others. A random piece is unlikely to be
        // on its way to another receiver already.
        in_stripe.or_else(|| only_at_holders().choose(&mut self.rng))
    }
}
