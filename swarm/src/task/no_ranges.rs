//! Handles upstreams that ignore range requests, and serve a blob only in a single response. Most
//! are pull-through caches that do not have the blob yet.
//!
//! One member reads that response, and the others get their pieces from that member. The home picks
//! the member that reads it. A member that has a lease and discovers the restriction registers
//! again and requests the whole blob ([`Mark::Whole`]), which also ends its unusable lease.

use std::time::Instant;

use darter_tracker::{Lease, Mark, PieceIndex, PieceRange};

use super::Downloader;

impl Downloader {
    /// Requests a lease for the whole blob, unless this node is already reading it.
    pub(super) fn request_whole(&mut self) {
        if self.upstream.reads_whole() {
            return;
        }
        self.upstream.wants_whole_lease = true;
        self.link.register_again();
    }

    /// Starts the whole-blob run if the home granted it. Otherwise another member is reading it.
    pub(super) fn begin_whole(&mut self, leases: &[Lease], now: Instant) {
        let was_requested = std::mem::take(&mut self.upstream.wants_whole_lease);
        if was_requested
            && leases
                .iter()
                .any(|lease| lease.pieces.first == PieceIndex(0))
        {
            let actions = self.upstream.start_whole(self.geometry.pieces(), now);
            self.actions.extend(actions);
        }
    }

    /// The open runs to list in a Register.
    pub(super) fn runs_to_register(&self) -> Vec<PieceRange> {
        let all = PieceRange {
            first: PieceIndex(0),
            count: self.geometry.pieces(),
        };
        let mut runs = if self.upstream.wants_whole_lease {
            vec![all]
        } else {
            self.upstream.outstanding()
        };
        if self.upstream.wants_whole_lease || self.upstream.reads_whole() {
            Mark::Whole.put(&mut runs);
        }
        runs
    }
}
