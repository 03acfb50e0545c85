//! Registries that give a blob only as a whole, in one response: caches that do not have it yet, mostly.
//!
//! One member reads that response, from the first byte to the last, and the others take the pieces from it. Which one is for the home
//! to say: whoever has found out asks it for all of the blob at once ([`Mark::Whole`]), by registering anew, which ends the lease that
//! was of no use.

use std::time::Instant;

use darter_tracker::{Lease, Mark, PieceIndex, PieceRange};

use super::Task;

impl Task {
    /// Asks the home to lend the whole, unless this node reads it already.
    pub(super) fn ask_for_whole(&mut self) {
        if self.origin.reads_whole() {
            return;
        }
        self.origin.claims_whole = true;
        self.link.register_again();
    }

    /// Begins the response if the home has lent it. Without a lease somebody else reads it.
    pub(super) fn begin_whole(&mut self, leases: &[Lease], now: Instant) {
        let claimed = std::mem::take(&mut self.origin.claims_whole);
        if claimed
            && leases
                .iter()
                .any(|lease| lease.pieces.first == PieceIndex(0))
        {
            let actions = self.origin.start_whole(self.geometry.pieces(), now);
            self.actions.extend(actions);
        }
    }

    /// What a home is told of the runs that are open.
    pub(super) fn runs_to_tell(&self) -> Vec<PieceRange> {
        let all = PieceRange {
            first: PieceIndex(0),
            count: self.geometry.pieces(),
        };
        let mut runs = if self.origin.claims_whole {
            vec![all]
        } else {
            self.origin.under_way()
        };
        if self.origin.claims_whole || self.origin.reads_whole() {
            Mark::Whole.put(&mut runs);
        }
        runs
    }
}
