//! Chooses the run to lease to a member, and the retry delay for a member that gets none.
//!
//! A *run* is a range of pieces that its *fetcher* gets from the upstream with one request. A
//! member is *banned* if the home names it to nobody, because others have complained about it
//! (`blame`).

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use darter_tracker::{
    Added, Bitmap, Geometry, Lease, LeaseId, Mark, NodeId, PieceIndex, PieceRange, PullPieceRequest,
};

use super::Swarm;
use crate::home::lease::{SOLE_DOWNLOADER_RUNS_MAX, run_length};
use crate::{run_length, scatter, times};

/// A member keeps up with the upstream if it holds this share of the fetched pieces. The other
/// pieces may still be on their way to it.
const MOST_PIECES_SHARE: f64 = 0.75;

/// One member's request for a lease, with the state that decides about it.
struct LeaseRequest<'a> {
    swarm: &'a Swarm,
    geometry: Geometry,
    from: NodeId,
    request: &'a PullPieceRequest,
    /// The members that `from` cannot get pieces from.
    distrusted: &'a BTreeSet<NodeId>,
    /// The members that no one can get pieces from.
    banned: BTreeSet<NodeId>,
    /// The fetcher of each lease that has long waited for a response from a registry other than
    /// that of `from`. The registry of `from` may work, so these leases do not hold it up.
    stuck: Vec<NodeId>,
    /// The run length in pieces that `from` has asked for, or 0.
    asked_length: u32,
    /// Whether another home of the task may have active leases, so that this home grants only
    /// single pieces that readers wait for.
    is_deferring: bool,
    /// Whether the pull of `from` is a *partial read*: it wants only the pieces that it lists as
    /// lacking, and not the whole blob.
    is_partial_read: bool,
    /// Whether `from` must get the rest of the blob with its next request. The upstream ignores
    /// ranges, or may refuse a later request, for example because a token expires.
    is_last_request: bool,
    cluster_size: usize,
    now: Instant,
}

impl LeaseRequest<'_> {
    /// Returns a run that starts at a piece which a reader is waiting for. It is granted regardless
    /// of the limits on runs, or a client would wait behind pieces that nobody needs yet.
    fn urgent_run(&self) -> Option<PieceRange> {
        let leases = &self.swarm.leases;
        let ignored = self.with_stuck(self.distrusted);
        let scattered = scatter::runs_if_scattered(&self.request.lacking);
        let awaited = self.awaited_by_partial_read(scattered);
        let mut needed = self
            .request
            .urgent
            .into_iter()
            .chain(awaited.iter().copied());
        let first = needed.find(|piece| {
            !leases.will_deliver(*piece, &ignored, self.now)
                && self.is_missing(*piece, self.distrusted)
        })?;

        // Because it bypasses the limits, an urgent lease is usually a single piece. Otherwise
        // every member with a waiting reader could start a long run. It is longer for a partial
        // read, for the last request of a member that has no lease yet, and in place of a stuck
        // fetcher, which delivers none of its run.
        let takes_over = leases.is_leased_excluding(first, self.distrusted)
            && !leases.is_leased_excluding(first, &ignored);
        let is_only_request = self.is_last_request && !leases.has(self.from);
        let needs_more = takes_over || self.is_partial_read || is_only_request;
        let is_single_piece = self.is_deferring || self.banned.contains(&self.from) || !needs_more;
        if is_single_piece {
            return Some(PieceRange { first, count: 1 });
        }

        let is_free = |piece: PieceIndex| self.is_free(piece, &ignored, self.distrusted);
        if scattered.is_some() {
            // The member wants many short runs, and fetches them with one request. So the lease
            // spans the gaps between the awaited pieces. The home and the fetcher both leave the
            // gaps out (`scatter`).
            let further = awaited.range(first..).skip_while(|piece| **piece == first);
            let last = further.take_while(|piece| is_free(**piece)).last();
            let count = last.map_or(0, |last| last.0 - first.0) + 1;
            return Some(PieceRange { first, count });
        }
        let length_max = self.length(self.geometry.pieces());
        let further = (first.0 + 1..)
            .take(length_max as usize - 1)
            .map(PieceIndex)
            .take_while(|piece| {
                is_free(*piece) && (!self.is_partial_read || awaited.contains(piece))
            });
        Some(PieceRange {
            first,
            count: 1 + further.count() as u32,
        })
    }

    /// Returns the lacking pieces of a partial read, since a reader is waiting for each of them.
    /// For other pulls the set is empty. `scattered` has the member's ranges if it asks for one
    /// lease that covers them all (`scatter`).
    fn awaited_by_partial_read(&self, scattered: Option<&[PieceRange]>) -> BTreeSet<PieceIndex> {
        if !self.is_partial_read {
            return BTreeSet::new();
        }
        let lacking = &self.request.lacking;
        let listed = &lacking[..lacking.len().min(PullPieceRequest::LACKING_MAX)];
        scattered
            .unwrap_or(listed)
            .iter()
            .flat_map(|run| {
                run.iter()
                    .take_while(|piece| self.geometry.contains(*piece))
            })
            .take(self.geometry.pieces() as usize)
            .collect()
    }

    /// Returns the first run of pieces that no member holds or fetches, if the limits allow another
    /// run.
    fn regular_run(&self) -> Option<PieceRange> {
        // A partial read is not made to fetch pieces that it does not want.
        if self.is_partial_read {
            return None;
        }
        // While another home may have active leases, the run might duplicate one of them.
        if self.is_deferring || self.is_at_limit() {
            return None;
        }
        // The pieces that a banned member fetches would not spread.
        if self.banned.contains(&self.from) {
            return None;
        }
        // If a holder fails only this member, other peers can supply the piece. So a piece is
        // fetched again only if all its holders are banned.
        let ignored = self.with_stuck(&self.banned);
        let free: Vec<PieceIndex> = (0..self.geometry.pieces())
            .map(PieceIndex)
            .filter(|piece| self.is_free(*piece, &ignored, &self.banned))
            .collect();
        let length = self.length(free.len() as u32);
        let run = PieceRange::gather(free).into_iter().next()?;
        Some(PieceRange {
            first: run.first,
            count: run.count.min(length),
        })
    }

    /// Whether the task or the member has as many runs as it may.
    fn is_at_limit(&self) -> bool {
        let leases = &self.swarm.leases;
        let (total_max, member_max) = self.swarm.runs_max(self.from);
        // A member that asks for long runs has measured a high latency to the upstream
        // (`run_length`). It gets one extra lease, so that members which have not measured the
        // latency cannot crowd it out.
        let usual_length = self.usual_length(self.geometry.pieces());
        let total_max = total_max + usize::from(self.asked_length > usual_length);
        let is_task_full = leases.run_count() - self.stuck.len() >= total_max
            || self.swarm.is_first_alone(self.now);
        // If a member may have several runs, those that are about to end do not count.
        let is_member_full = if member_max > 1 {
            leases.count_runs_not_ending(self.from) >= member_max
        } else {
            leases.has(self.from)
        };
        is_task_full || is_member_full
    }

    /// Returns the longest run to grant when `free` pieces are neither held nor leased.
    fn length(&self, free: u32) -> u32 {
        // A member's last request covers all that remains, since other members may run out of
        // requests at the same moment.
        if self.is_last_request {
            return free;
        }
        // If the upstream limits each connection, long runs must leave pieces for all the other
        // fetchers.
        let asked_max = if self.swarm.leases.gains_from_more_runs() {
            self.geometry.pieces() / self.swarm.tuning.fetchers_max as u32
        } else {
            u32::MAX
        };
        self.usual_length(free)
            .max(self.asked_length.min(asked_max))
    }

    /// Returns the run length for a member that asks for nothing special.
    fn usual_length(&self, free: u32) -> u32 {
        run_length(&self.swarm.tuning, &self.geometry, free, self.cluster_size)
    }

    /// Whether the member lacks `piece`, and neither a holder nor another home of the task
    /// (`bridge`) can supply it. The `ignored_holders` do not count.
    fn is_missing(&self, piece: PieceIndex, ignored_holders: &BTreeSet<NodeId>) -> bool {
        self.geometry.contains(piece)
            && !self.swarm.holds(self.from, piece)
            && self.swarm.usable_holder_count(piece, ignored_holders) == 0
            && !self.swarm.other_homes.has_active_claim_on(piece, self.now)
    }

    /// Whether `piece` is missing, and is leased to none but the `ignored_fetchers`.
    fn is_free(
        &self,
        piece: PieceIndex,
        ignored_fetchers: &BTreeSet<NodeId>,
        ignored_holders: &BTreeSet<NodeId>,
    ) -> bool {
        !self
            .swarm
            .leases
            .is_leased_excluding(piece, ignored_fetchers)
            && self.is_missing(piece, ignored_holders)
    }

    /// Returns `members` together with the stuck fetchers.
    fn with_stuck(&self, members: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        members.iter().chain(&self.stuck).copied().collect()
    }
}

impl Swarm {
    /// Returns the run that `from` may fetch now, if any. A piece that a reader is waiting for
    /// comes first.
    pub(super) fn next_run(
        &self,
        from: NodeId,
        request: &PullPieceRequest,
        distrusted: &BTreeSet<NodeId>,
        now: Instant,
        cluster_size: usize,
    ) -> Option<PieceRange> {
        let geometry = self.geometry?;
        let Added(registry) = request.registry;
        let stuck = self.leases.fetchers_stuck_on_other_registry(registry, now);
        let asked_max = run_length::BYTES_MAX / u64::from(geometry.piece_size().bytes());
        let lease_request = LeaseRequest {
            swarm: self,
            geometry,
            from,
            request,
            distrusted,
            banned: self.banned(now),
            stuck: stuck.filter(|node| *node != from).collect(),
            asked_length: run_length::requested_piece_count(&request.lacking).min(asked_max as u32),
            is_deferring: self.leasing_deferred_until.is_some_and(|until| now < until),
            // A `Mark` is a flag that the member has encoded in its list of lacking pieces.
            is_partial_read: Mark::Only.is_on(&request.lacking),
            is_last_request: Mark::Last.is_on(&request.lacking),
            cluster_size,
            now,
        };
        lease_request
            .urgent_run()
            .or_else(|| lease_request.regular_run())
    }

    /// Returns the leading pieces of `run` that `from` may fetch although members hold them, to
    /// measure whether the upstream is faster than those members (`upstream_trial`). One member at
    /// a time may do that, and only for pieces that have not been fetched since that member
    /// registered. So members that pull at the same time cost the upstream at most one copy.
    pub(super) fn allow_upstream_trial(
        &mut self,
        from: NodeId,
        run: PieceRange,
        now: Instant,
    ) -> Option<PieceRange> {
        // Trials are reserved for the member that had the last one, until it has the whole blob or
        // has had no trial for `times::BACKOFF_MAX`.
        let is_taken = self.trial_fetcher.is_some_and(|(node, at)| {
            let is_pulling = self
                .members
                .get(&node)
                .is_some_and(|member| !member.is_complete());
            node != from && is_pulling && now < at + times::BACKOFF_MAX
        });
        if is_taken || self.banned(now).contains(&from) {
            return None;
        }
        let geometry = self.geometry?;
        let registered_at = self.members.get(&from)?.registered_at?;
        let is_free = |piece: &PieceIndex| {
            geometry.contains(*piece)
                && !self.holds(from, *piece)
                && !self.leases.is_leased_excluding(*piece, &BTreeSet::new())
                && self.fetched_at(*piece).is_none_or(|at| at < registered_at)
        };
        let count = run.iter().take_while(is_free).count() as u32;
        if count == 0 {
            return None;
        }
        self.trial_fetcher = Some((from, now));
        Some(PieceRange { count, ..run })
    }

    /// Returns the limits on concurrent runs, in total and per member. If few members are
    /// downloading, each may have several. A lone one gets a higher limit, because it opens another
    /// run only if that raises throughput.
    fn runs_max(&self, caller: NodeId) -> (usize, usize) {
        let total_max = if self.leases.gains_from_more_runs() && self.has_most_pieces(caller) {
            self.tuning.fetchers_max
        } else {
            self.tuning.fetchers
        };
        let downloaders = self
            .members
            .values()
            .filter(|member| member.has_registered_since_stall && !member.is_complete());
        match downloaders.take(total_max).count() {
            0 | 1 => (SOLE_DOWNLOADER_RUNS_MAX, SOLE_DOWNLOADER_RUNS_MAX),
            count => (total_max, total_max / count),
        }
    }

    /// Whether `node` has most of the pieces that have left the upstream. If it has not, the links
    /// between members are the bottleneck. More runs would then only add pieces that a single
    /// member holds, and that are lost with it.
    fn has_most_pieces(&self, node: NodeId) -> bool {
        let have = self
            .members
            .get(&node)
            .and_then(|member| member.have.as_ref());
        let held = have.map_or(0, Bitmap::count);
        let fetched = self.holder_counts.iter().filter(|holders| **holders > 0);
        f64::from(held) >= MOST_PIECES_SHARE * fetched.count() as f64
    }

    /// Leases all pieces of `runs` that have no holder to `node`, whose registry serves the blob
    /// only whole. Returns `None` if there is no such piece, or such a lease exists already.
    pub(super) fn lease_for_rangeless_upstream(
        &mut self,
        node: NodeId,
        runs: &[PieceRange],
        next_lease: &mut u64,
        now: Instant,
    ) -> Option<Lease> {
        let total = self.holder_counts.len() as u32;
        let mut unheld = Bitmap::new(total);
        for piece in runs
            .iter()
            .flat_map(|run| run.iter().take_while(|piece| piece.0 < total))
            .take(total as usize)
        {
            if self.holder_counts[piece.0 as usize] == 0 {
                unheld.insert(piece);
            }
        }
        if unheld.is_empty() {
            return None;
        }
        self.leases.expire(now);
        *next_lease += 1;
        self.leases
            .grant_all_missing_pieces(LeaseId(*next_lease), node, unheld, now)
    }

    /// Whether the first fetcher is still fetching the first piece alone. Every client waits for
    /// that piece, so no other run should share the upstream's link with it. The rule does not
    /// apply if another home may have granted leases (`leasing_deferred_until` is then set),
    /// because members may have pieces that they have not reported to this home yet.
    fn is_first_alone(&self, now: Instant) -> bool {
        self.leasing_deferred_until.is_none()
            && !self.has_holders()
            && self.leases.is_in_lone_fetcher_period(now)
    }

    /// The retry delay for a member that got no lease.
    pub(super) fn retry_after(&self, now: Instant) -> Duration {
        // Other members should start fetching as soon as the first fetcher no longer has to fetch
        // alone.
        let base = if self.is_first_alone(now) {
            times::REPEAT_DELAY_MIN
        } else if self.zones.count() > 1 {
            // Pieces enter a zone only when one of the zone's members calls this home.
            times::PULSE
        } else {
            // This is the ordinary interval at which a waiting member polls.
            times::SILENCE
        };
        // The member asks sooner if the limit on concurrent runs may be about to rise.
        let base = base.min(self.leases.retry_delay_max(now).unwrap_or(base));
        // Longer delays in a large swarm bound the rate of calls to this home.
        base.max(times::POLL_INTERVAL_PER_MEMBER * self.members.len() as u32)
    }
}
