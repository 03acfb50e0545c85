//! Handles upstreams that ignore range requests, and serve a blob only in a single response. Most
//! are pull-through caches that do not have the blob yet.
//!
//! One member reads that response, and the others get their pieces from that member. The home picks
//! the member that reads it. If a member with a lease finds that the upstream ignores ranges, it
//! registers again, which ends that lease. In that `Register` call it requests a lease for the
//! whole blob, by putting the flag [`Mark::Whole`] on its list of runs.

use std::time::Instant;

use darter_tracker::{Lease, Mark, PieceIndex, PieceRange};

use super::Downloader;

impl Downloader {
    /// Requests a lease for the whole blob, unless this node is already reading the whole blob
    /// from the upstream.
    pub(super) fn request_whole_blob_lease(&mut self) {
        if self.upstream_runs.has_whole_blob_run() {
            return;
        }
        self.upstream_runs.wants_whole_lease = true;
        self.link.register_again();
    }

    /// Starts the whole-blob run if this node has requested a lease for it, and the home has
    /// granted one. Any lease that starts at the first piece counts as that lease. A home refuses
    /// if another member is reading the blob from the upstream.
    pub(super) fn start_whole_if_leased(&mut self, leases: &[Lease], now: Instant) {
        let was_requested = std::mem::take(&mut self.upstream_runs.wants_whole_lease);
        if was_requested
            && leases
                .iter()
                .any(|lease| lease.pieces.first == PieceIndex(0))
        {
            let actions = self.upstream_runs.start_whole(self.geometry.pieces(), now);
            self.actions.extend(actions);
        }
    }

    /// The runs to list in a `Register` call, so that the home leases them to this node. To request
    /// the whole blob, the node lists a run that it has not started yet.
    pub(super) fn runs_to_register(&self) -> Vec<PieceRange> {
        let all_pieces = PieceRange {
            first: PieceIndex(0),
            count: self.geometry.pieces(),
        };
        let mut runs = if self.upstream_runs.wants_whole_lease {
            vec![all_pieces]
        } else {
            self.upstream_runs.outstanding_ranges()
        };
        if self.upstream_runs.wants_whole_lease || self.upstream_runs.has_whole_blob_run() {
            Mark::Whole.put(&mut runs);
        }
        runs
    }
}
