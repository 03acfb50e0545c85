//! The downloader's side of imports into its zone. The home decides which pieces this node imports,
//! and from which exporters.

use darter_tracker::{NodeId, PieceRange};

use super::Downloader;

impl Downloader {
    /// Sets whether the cluster has several zones.
    pub(crate) fn set_has_several_zones(&mut self, has_several_zones: bool) {
        self.has_several_zones = has_several_zones;
    }

    /// Whether this node imports pieces from `peer`.
    pub(crate) fn imports_from(&self, peer: NodeId) -> bool {
        self.neighbours
            .get(&peer)
            .is_some_and(|neighbour| neighbour.is_exporter)
    }

    /// Whether the home has marked any neighbour of this pull as an exporter. This node normally
    /// has no session with an exporter, and so does not know all the pieces that the exporter has.
    #[must_use]
    pub fn has_exporters(&self) -> bool {
        self.neighbours
            .values()
            .any(|neighbour| neighbour.is_exporter)
    }

    /// Records that `pieces` have arrived from `peer`. Does nothing unless `peer` is an exporter.
    pub(super) fn record_imports_arrived(&mut self, peer: NodeId, pieces: PieceRange) {
        if !self.imports_from(peer) {
            return;
        }
        // An imported piece is new to this zone, like a piece from the upstream. A piece of either
        // kind is *unshared* until a peer has it, and `self.upstream_runs` tracks both kinds. When
        // this node gives a peer a turn, it may suggest that the peer take an unshared piece.
        for piece in pieces.iter() {
            self.upstream_runs.mark_unshared(piece);
        }
        // The home assigns further imports as it learns that earlier ones have arrived, so the next
        // PullPiece call is sent at once, whatever delay the home has asked for.
        self.link.pull_piece_calls.is_due_at_once = true;
    }
}
