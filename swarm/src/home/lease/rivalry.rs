//! Finds the fetchers that are far slower than another.
//!
//! No rate is slow by itself, because the upstream may be the bottleneck. So only runs that were
//! read at the same time are compared.

use std::time::Instant;

use darter_tracker::{NodeId, PieceRange};

use super::{ActiveLease, Leases, READ_AHEAD_PIECES};
use crate::times;

/// Connections that share a bottleneck differ by less than this factor.
const OVERTAKING_FACTOR: f64 = 8.0;

/// The first piece of a longer run may have come out of a buffer.
const RIVAL_PIECES_MIN: u32 = 2;

/// Returns how many pieces `run` must deliver before its rate counts. The runs of a small blob have
/// one piece each. The blob's last piece may be tiny.
pub(super) fn rival_piece_count(run: PieceRange, blob_piece_count: u32) -> u32 {
    if run.count == 1 && run.end() < blob_piece_count {
        1
    } else {
        RIVAL_PIECES_MIN
    }
}

impl ActiveLease {
    /// The pieces per second of the whole run so far. Its peak would mislead, because the first run
    /// of a task has the upstream to itself for a moment.
    fn average_rate(&self, now: Instant) -> Option<f64> {
        let is_measurable = !self.run_predates_lease
            && self.delivered_piece_count >= self.rival_piece_count
            && self.granted_at < now;
        is_measurable
            .then(|| f64::from(self.delivered_piece_count) / (now - self.granted_at).as_secs_f64())
    }
}

impl Leases {
    /// Records the rates of the runs of `node`. Those that have just ended stay rivals of the other
    /// members' leases.
    pub(super) fn record_as_rival(&mut self, node: NodeId, now: Instant) {
        let runs = self.active.values().filter(|lease| lease.fetcher == node);
        let rates =
            runs.filter_map(|lease| Some((lease.average_rate(now)?, lease.outstanding.is_empty())));
        for (rate, has_ended) in Vec::from_iter(rates) {
            let best = self.best_rates.entry(node).or_default();
            *best = best.max(rate);
            for lease in self.active.values_mut() {
                let is_fastest = lease.ended_rival.is_none_or(|(_, best)| rate > best);
                if has_ended && lease.fetcher != node && is_fastest {
                    lease.ended_rival = Some((node, rate));
                }
            }
        }
    }

    /// The other member with the fastest run during that of `lease`, and its pieces per second.
    fn fastest_rival(&self, lease: &ActiveLease, now: Instant) -> Option<(NodeId, f64)> {
        self.active
            .values()
            .filter(|other| other.fetcher != lease.fetcher)
            .filter_map(|other| Some((other.fetcher, other.average_rate(now)?)))
            .chain(lease.ended_rival)
            .max_by(|(_, one), (_, other)| one.total_cmp(other))
    }

    /// Ends the leases whose fetcher is far slower, with all its runs, than one run of another
    /// member. Returns each such fetcher with that member, unless it has been fast before. Only one
    /// response is slow then, or the upstream has just stalled for all.
    pub(in crate::home) fn end_overtaken(&mut self, now: Instant) -> Vec<(NodeId, NodeId)> {
        let overtaken = self.active.iter().filter_map(|(id, lease)| {
            let (rival, rival_rate) = self.fastest_rival(lease, now)?;
            let run_count = self.run_count_of(lease.fetcher) as f64;
            let is_slow = |rate: f64| rate * run_count * OVERTAKING_FACTOR < rival_rate;
            let best_rate = self.best_rates.get(&lease.fetcher).copied();
            let culprit = best_rate
                .is_none_or(is_slow)
                .then_some((lease.fetcher, rival));
            is_slow(self.rate_max(lease, now)?).then_some((*id, culprit))
        });
        let mut culprits = Vec::new();
        for (id, culprit) in Vec::from_iter(overtaken) {
            self.active.remove(&id);
            culprits.extend(culprit);
        }
        culprits
    }

    /// An upper bound on the pieces per second of a run, once it has run long enough to tell. The
    /// wait for the response does not count, because that may be the upstream's fault.
    fn rate_max(&self, lease: &ActiveLease, now: Instant) -> Option<f64> {
        let since = lease
            .first_piece_at
            .unwrap_or(lease.granted_at + times::GONE);
        let elapsed = now.saturating_duration_since(since);
        let is_measurable =
            elapsed >= times::SILENCE + self.slack && lease.awaited_registry.is_none();
        let piece_count_max = lease.delivered_piece_count.max(1);
        is_measurable.then(|| f64::from(piece_count_max) / elapsed.as_secs_f64())
    }

    /// Returns the last pieces of a run that will take a while yet, if no member but its fetcher
    /// has had a lease.
    pub(in crate::home) fn end_of_unrivalled_run(
        &self,
        caller: NodeId,
        now: Instant,
    ) -> Option<PieceRange> {
        if self.only_fetcher? == caller || self.was_pause_requested {
            return None;
        }
        let lasting = self.active.values().filter(|lease| {
            let left = lease.outstanding.count();
            let takes_long = |rate| f64::from(left) / rate >= times::BACKOFF.as_secs_f64();
            !lease.reads_whole_blob
                && left >= READ_AHEAD_PIECES + RIVAL_PIECES_MIN
                && self.rate_max(lease, now).is_some_and(takes_long)
        });
        let longest = lasting.max_by_key(|lease| lease.outstanding.count())?;
        let back_half = longest
            .outstanding
            .iter()
            .skip(longest.outstanding.count() as usize / 2);
        PieceRange::gather(back_half).pop()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "tests need a starting instant")]

    use std::time::Duration;

    use darter_tracker::{LeaseId, PieceIndex};

    use super::*;
    use crate::tuning::Tuning;

    #[test]
    fn a_rival_counts_with_its_whole_run_and_not_with_its_start() {
        let [first, second] = [1, 2].map(|byte| NodeId::from_bytes([byte; 16]));
        // The first fetcher gets a piece every 50 ms until it has this many of its 13.
        for (fast_piece_count, expected) in [(3, vec![]), (13, vec![(second, first)])] {
            let start = Instant::now();
            let at = |ms: u32| start + Duration::from_millis(ms.into());
            let mut leases = Leases::new(Tuning::DEFAULT);
            for (id, fetcher, piece) in [(1, first, 0), (2, second, 13)] {
                let run = PieceRange {
                    first: PieceIndex(piece),
                    count: 13,
                };
                leases.grant(LeaseId(id), fetcher, run, 26, start);
            }
            for piece in 0..fast_piece_count {
                leases.record_piece(PieceIndex(piece), first, at(50 * (piece + 1)));
            }
            leases.record_piece(PieceIndex(13), second, at(1000));
            assert_eq!(leases.end_overtaken(at(2000)), expected);
        }
    }

    #[test]
    fn a_run_of_one_piece_is_a_rival_unless_that_is_the_blobs_last() {
        let [fast, slow] = [1, 2].map(|byte| NodeId::from_bytes([byte; 16]));
        for (fast_piece, expected) in [(1, vec![(slow, fast)]), (7, vec![])] {
            let start = Instant::now();
            let mut leases = Leases::new(Tuning::DEFAULT);
            for (id, fetcher, piece) in [(1, fast, fast_piece), (2, slow, 0)] {
                let run = crate::batch::single(PieceIndex(piece));
                leases.grant(LeaseId(id), fetcher, run, 8, start);
            }
            leases.record_piece(PieceIndex(fast_piece), fast, start + times::PULSE);
            assert_eq!(leases.end_overtaken(start + 2 * times::GONE), expected);
        }
    }
}
