//! Handles upstreams that ignore range requests, and serve a blob only in a single response. Most
//! are pull-through caches that do not have the blob yet.
//!
//! The home picks one member to read that response, and the others get their pieces from that
//! member. If a member with a lease finds that the upstream ignores ranges, it sends the home
//! another `Register` call, which ends that lease. Every `Register` call lists the runs that the
//! home should lease to the caller. To request a lease for the whole blob, the member lists one run
//! of all pieces, and sets `RegisterRequest::is_rangeless`.

use std::time::Instant;

use darter_tracker::{Lease, PieceIndex, PieceRange};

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
    /// granted one. `leases` are those in the home's reply to `Register`. Any of them that starts
    /// at the first piece is taken for the requested lease. A home refuses the request if a lease
    /// for the whole blob exists already, or if each piece is on some member.
    pub(super) fn start_whole_run_if_leased(&mut self, leases: &[Lease], now: Instant) {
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

    /// The runs to list in a `Register` call, so that the home leases them to this node. These are
    /// normally the runs in progress. To request the whole blob, the node instead lists a run that
    /// it has not started yet.
    pub(super) fn runs_to_register(&self) -> Vec<PieceRange> {
        let all_pieces = PieceRange {
            first: PieceIndex(0),
            count: self.geometry.pieces(),
        };
        if self.upstream_runs.wants_whole_lease {
            vec![all_pieces]
        } else {
            self.upstream_runs.outstanding_ranges()
        }
    }

    /// Whether this node reads the whole blob in one response, or wants to.
    pub(super) fn is_rangeless(&self) -> bool {
        self.upstream_runs.wants_whole_lease || self.upstream_runs.has_whole_blob_run()
    }
}
