//! The downloader's part in *imports*: the pieces that it takes from another zone, for all of its
//! own zone. The home assigns them.

use darter_tracker::{NodeId, PieceRange};

use super::Downloader;

impl Downloader {
    /// Sets whether the cluster has several zones.
    pub(crate) fn set_has_zones(&mut self, has_zones: bool) {
        self.has_zones = has_zones;
    }

    /// Whether this node imports pieces from `peer`.
    pub(crate) fn imports_from(&self, peer: NodeId) -> bool {
        self.neighbours
            .get(&peer)
            .is_some_and(|neighbour| neighbour.is_exporter)
    }

    /// Records that `pieces` have arrived, if they are imports from `peer`.
    pub(super) fn record_imports(&mut self, peer: NodeId, pieces: PieceRange) {
        if !self.imports_from(peer) {
            return;
        }
        for piece in pieces.iter() {
            self.upstream.mark_unshared(piece);
        }
        // The home assigns further imports as it learns that earlier ones have arrived.
        self.link.pull_calls.is_outdated = true;
    }
}
