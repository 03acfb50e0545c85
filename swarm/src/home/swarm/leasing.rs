//! Chooses the run to lease to a member.
//!
//! A *run* is a range of pieces that its *fetcher* gets from the upstream with one request. The
//! *caller* is the member that asks for a lease. A *holder* here is a member that has a given
//! piece. A member is *banned* if the home lists it as a holder to nobody, because others have
//! complained about it (see the module `blame`). `Swarm` is the home's state for one task.
//!
//! A task has several homes while members disagree about the membership. Each home then *claims*
//! the pieces that its members have or are fetching (see the module `bridge`).

use std::collections::BTreeSet;
use std::time::Instant;

use darter_tracker::{
    Bitmap, Geometry, Lease, LeaseId, NodeId, PieceIndex, PieceRange, PullPieceRequest,
};

use super::Swarm;
use crate::home::lease::{SOLE_DOWNLOADER_RUNS_MAX, next_run_piece_count};
use crate::times;

/// A member counts as keeping up with the upstream if it has this share of the pieces that have
/// been fetched so far. The other pieces may still be on their way to it.
const KEEPING_UP_SHARE: f64 = 0.75;

/// One member's request for a lease, with the state that decides about it.
struct LeaseRequest<'a> {
    swarm: &'a Swarm,
    geometry: Geometry,
    caller: NodeId,
    request: &'a PullPieceRequest,
    /// The members that `caller` cannot get pieces from: itself, those that it has complained about
    /// within the last `times::FORGET_AFTER`, and the banned ones.
    distrusted: &'a BTreeSet<NodeId>,
    /// The members that no one can get pieces from.
    banned: BTreeSet<NodeId>,
    /// The fetcher of each lease that is *stuck*: the fetcher has completed no piece for
    /// `times::GONE`, and waits for a response from a registry other than the caller's. The
    /// caller's registry may work, so these leases must not delay the caller.
    stuck_fetchers: Vec<NodeId>,
    /// The run length that `caller` has asked for, or 0 if it has asked for none.
    requested_piece_count: u32,
    /// Whether another home of the task may have active leases. This home then grants only
    /// single pieces that readers wait for.
    defers_to_other_home: bool,
    /// Whether the pull of `caller` is a *partial read*: it wants only the pieces that it lists as
    /// lacking, and not the whole blob.
    is_partial_read: bool,
    /// Whether the next request of `caller` to the upstream is its *final request*, which must get
    /// all the rest of the blob. That is so if the upstream ignores ranges, or may refuse a later
    /// request, for example because a token expires.
    is_final_request: bool,
    cluster_size: usize,
    now: Instant,
}

impl LeaseRequest<'_> {
    /// Returns a run that starts at a piece which a reader is waiting for. It is granted regardless
    /// of the limits on runs. Otherwise a client would wait behind pieces that nobody needs yet.
    fn urgent_run(&self) -> Option<PieceRange> {
        let leases = &self.swarm.leases;
        let ignored_fetchers = self.with_stuck(self.distrusted);
        let awaited = self.awaited_by_partial_read();
        let mut needed = self
            .request
            .urgent
            .into_iter()
            .chain(awaited.iter().copied());
        let first = needed.find(|piece| {
            !leases.has_lease_with_recent_progress_on(*piece, &ignored_fetchers, self.now)
                && self.is_missing(*piece, self.distrusted)
        })?;

        // Because it bypasses the limits, an urgent lease is usually a single piece. Otherwise
        // every member with a waiting reader could start a long run. The lease is longer in three
        // cases: for a partial read, for the final request of a member that has no lease yet, and
        // in place of a stuck fetcher, which delivers none of its run. Even in these cases it is a
        // single piece if the caller is banned, or if another home may have active leases.
        let replaces_stuck_fetcher = leases.is_leased_to_anyone_except(first, self.distrusted)
            && !leases.is_leased_to_anyone_except(first, &ignored_fetchers);
        let is_final_request_without_lease =
            self.is_final_request && !leases.has_lease(self.caller);
        let needs_several_pieces =
            replaces_stuck_fetcher || self.is_partial_read || is_final_request_without_lease;
        let is_single_piece = self.defers_to_other_home
            || self.banned.contains(&self.caller)
            || !needs_several_pieces;
        if is_single_piece {
            return Some(PieceRange { first, count: 1 });
        }

        let is_free = |piece: PieceIndex| self.is_free(piece, &ignored_fetchers, self.distrusted);
        let piece_count_max = self.piece_count_max(self.geometry.pieces());
        let further = (first.0 + 1..)
            .take(piece_count_max as usize - 1)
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
    /// For other pulls the set is empty.
    fn awaited_by_partial_read(&self) -> BTreeSet<PieceIndex> {
        if !self.is_partial_read {
            return BTreeSet::new();
        }
        let lacking = self.request.lacking.iter();
        lacking
            .take(PullPieceRequest::LACKING_MAX)
            .flat_map(|run| {
                run.iter()
                    .take_while(|piece| self.geometry.contains(*piece))
            })
            .take(self.geometry.pieces() as usize)
            .collect()
    }

    /// Returns the first run of pieces that no member has or fetches, if the limits allow another
    /// run.
    fn regular_run(&self) -> Option<PieceRange> {
        // A regular run could include pieces that a partial read does not want.
        if self.is_partial_read {
            return None;
        }
        // While another home may have active leases, the run might duplicate one of them.
        if self.defers_to_other_home || self.is_at_limit() {
            return None;
        }
        // No other member would get the pieces that a banned member fetches.
        if self.banned.contains(&self.caller) {
            return None;
        }
        // If only the caller distrusts a holder, other members can get the piece from that holder
        // and pass it on. So a piece is fetched again only if all its holders are banned.
        let ignored_fetchers = self.with_stuck(&self.banned);
        let free_pieces: Vec<PieceIndex> = (0..self.geometry.pieces())
            .map(PieceIndex)
            .filter(|piece| self.is_free(*piece, &ignored_fetchers, &self.banned))
            .collect();
        let piece_count_max = self.piece_count_max(free_pieces.len() as u32);
        // `gather` merges consecutive pieces into ranges.
        let run = PieceRange::gather(free_pieces).into_iter().next()?;
        Some(PieceRange {
            first: run.first,
            count: run.count.min(piece_count_max),
        })
    }

    /// Returns the end of another member's run, if that member has all leases and its rate has
    /// never been compared with another's. Its lease then ends early, so no piece is fetched twice.
    fn run_for_comparison(&self) -> Option<PieceRange> {
        let is_ordinary_pull = !self.is_partial_read && !self.is_final_request;
        let is_banned = self.banned.contains(&self.caller);
        if !is_ordinary_pull || is_banned || self.defers_to_other_home || self.is_at_limit() {
            return None;
        }
        self.swarm
            .leases
            .end_of_unrivalled_run(self.caller, self.now)
    }

    /// Whether the task or the caller has as many runs as it may.
    fn is_at_limit(&self) -> bool {
        let leases = &self.swarm.leases;
        let (total_max, per_member_max) = self.swarm.runs_max(self.caller);
        // A member that asks for longer runs than usual has measured a high latency to the upstream
        // (see the module `run_length`). Such a member may exceed the task's limit by one lease, so
        // that the members which ask for no long runs cannot take all leases.
        let usual_piece_count = self.usual_piece_count(self.geometry.pieces());
        let total_max = total_max + usize::from(self.requested_piece_count > usual_piece_count);
        let run_count = leases.run_count_within_share(per_member_max);
        let is_task_full = run_count.saturating_sub(self.stuck_fetchers.len()) >= total_max
            || self.swarm.is_first_fetcher_alone(self.now);
        // If a member may have several runs, those with at most `READ_AHEAD_PIECES` pieces left do
        // not count, because they are about to end.
        let is_member_full = if per_member_max > 1 {
            leases.count_runs_not_ending(self.caller) >= per_member_max
        } else {
            leases.has_lease(self.caller)
        };
        is_task_full || is_member_full
    }

    /// Returns the length of the longest run to grant. `free_piece_count` is an upper bound on the
    /// number of pieces that have neither a holder nor a lease.
    fn piece_count_max(&self, free_piece_count: u32) -> u32 {
        // The run of a final request is as long as possible. It leaves no pieces for other members
        // to fetch, because the upstream may stop accepting their requests too.
        if self.is_final_request {
            return free_piece_count;
        }
        // If several runs are faster than one, the upstream limits the speed of each connection. A
        // long run must then leave pieces for all the other fetchers.
        let requested_max = if self.swarm.leases.gains_from_more_runs() {
            self.geometry.pieces() / self.swarm.tuning.fetchers_max as u32
        } else {
            u32::MAX
        };
        self.usual_piece_count(free_piece_count)
            .max(self.requested_piece_count.min(requested_max))
    }

    /// Returns the run length for a member that has not asked for a length.
    fn usual_piece_count(&self, free_piece_count: u32) -> u32 {
        next_run_piece_count(
            &self.swarm.tuning,
            &self.geometry,
            free_piece_count,
            self.cluster_size,
        )
    }

    /// Whether the caller lacks `piece`, no member outside `ignored_holders` has it, and no other
    /// home of the task has claimed it.
    fn is_missing(&self, piece: PieceIndex, ignored_holders: &BTreeSet<NodeId>) -> bool {
        self.geometry.contains(piece)
            && !self.swarm.has_piece(self.caller, piece)
            && self.swarm.usable_holder_count(piece, ignored_holders) == 0
            && !self.swarm.other_homes.has_active_claim_on(piece, self.now)
    }

    /// Whether `piece` is missing, and is not leased to any member outside `ignored_fetchers`.
    fn is_free(
        &self,
        piece: PieceIndex,
        ignored_fetchers: &BTreeSet<NodeId>,
        ignored_holders: &BTreeSet<NodeId>,
    ) -> bool {
        !self
            .swarm
            .leases
            .is_leased_to_anyone_except(piece, ignored_fetchers)
            && self.is_missing(piece, ignored_holders)
    }

    /// Returns `members` together with the stuck fetchers.
    fn with_stuck(&self, members: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        members
            .iter()
            .chain(&self.stuck_fetchers)
            .copied()
            .collect()
    }
}

impl Swarm {
    /// Returns the run that `caller` may fetch now, if any. A piece that a reader is waiting for
    /// comes first.
    pub(super) fn next_run(
        &self,
        caller: NodeId,
        request: &PullPieceRequest,
        distrusted: &BTreeSet<NodeId>,
        now: Instant,
        cluster_size: usize,
    ) -> Option<PieceRange> {
        let geometry = self.geometry?;
        let registry = request.registry;
        let stuck_fetchers = self.leases.fetchers_stuck_on_other_registry(registry, now);
        let lease_request = LeaseRequest {
            swarm: self,
            geometry,
            caller,
            request,
            distrusted,
            banned: self.banned(now),
            stuck_fetchers: stuck_fetchers.filter(|node| *node != caller).collect(),
            requested_piece_count: request.options.piece_count_min.min(geometry.pieces()),
            defers_to_other_home: self.leasing_deferred_until.is_some_and(|until| now < until),
            is_partial_read: request.options.is_partial_read,
            is_final_request: request.options.is_final_request,
            cluster_size,
            now,
        };
        lease_request
            .urgent_run()
            .or_else(|| lease_request.regular_run())
            .or_else(|| lease_request.run_for_comparison())
    }

    /// Returns the leading pieces of `run` that `caller` may fetch although members have them, for
    /// an upstream trial, which measures whether the upstream is faster than those members. One
    /// member at a time may do that, and only for pieces that have not been fetched since that
    /// member registered. So the upstream sends each piece at most once to members that pull at the
    /// same time.
    pub(super) fn allow_upstream_trial(
        &mut self,
        caller: NodeId,
        run: PieceRange,
        now: Instant,
    ) -> Option<PieceRange> {
        // Trials are reserved for the member that had the last one, until it has the whole blob or
        // has had no trial for `times::BACKOFF_MAX`.
        let is_reserved_for_other = self.trial_fetcher.is_some_and(|(node, at)| {
            let is_pulling = self
                .members
                .get(&node)
                .is_some_and(|member| !member.is_complete());
            node != caller && is_pulling && now < at + times::BACKOFF_MAX
        });
        // A home that has just taken over does not know which pieces are new to the cluster.
        let has_just_taken_over = self
            .leasing_deferred_until
            .is_some_and(|at| now < at + times::STALE);
        if is_reserved_for_other || has_just_taken_over || self.banned(now).contains(&caller) {
            return None;
        }
        let geometry = self.geometry?;
        let registered_at = self.members.get(&caller)?.registered_at?;
        let is_free = |piece: &PieceIndex| {
            geometry.contains(*piece)
                && !self.has_piece(caller, *piece)
                && !self
                    .leases
                    .is_leased_to_anyone_except(*piece, &BTreeSet::new())
                && self.fetched_at(*piece).is_none_or(|at| at < registered_at)
        };
        let count = run.iter().take_while(is_free).count() as u32;
        if count == 0 {
            return None;
        }
        self.trial_fetcher = Some((caller, now));
        Some(PieceRange { count, ..run })
    }

    /// Returns the limits on concurrent runs, in total and per member. The total is divided evenly
    /// among the members that are downloading, and each may have at least one run. A sole
    /// downloader gets `SOLE_DOWNLOADER_RUNS_MAX` for both limits, because it opens another run
    /// only if that raises throughput.
    fn runs_max(&self, caller: NodeId) -> (usize, usize) {
        // `fetchers` is the usual limit on the task's runs, and `fetchers_max` a higher one for an
        // upstream that limits the speed of each connection.
        let total_max = if self.leases.gains_from_more_runs() && self.is_keeping_up(caller) {
            self.tuning.fetchers_max
        } else {
            self.tuning.fetchers
        };
        // A *stall* is a time in which this home's process was frozen. Members may have moved to
        // another home meanwhile, so after a stall only those that have registered again count.
        let downloaders = self
            .members
            .values()
            .filter(|member| member.has_registered_since_stall && !member.is_complete());
        match downloaders.take(total_max).count() {
            0 | 1 => (SOLE_DOWNLOADER_RUNS_MAX, SOLE_DOWNLOADER_RUNS_MAX),
            count => (total_max, total_max / count),
        }
    }

    /// Whether `node` has at least `KEEPING_UP_SHARE` of the pieces that members have fetched from
    /// the upstream. If it has not, the links between members are the bottleneck. More runs would
    /// then only add pieces that a single member has, and that are lost if that member fails.
    fn is_keeping_up(&self, node: NodeId) -> bool {
        let stored_pieces = self
            .members
            .get(&node)
            .and_then(|member| member.have.as_ref());
        let stored_count = stored_pieces.map_or(0, Bitmap::count);
        let fetched = self.holder_counts.iter().filter(|holders| **holders > 0);
        f64::from(stored_count) >= KEEPING_UP_SHARE * fetched.count() as f64
    }

    /// Leases all pieces of `runs` that have no holder to `node`, whose upstream ignores ranges and
    /// so serves the blob only whole. Returns `None` if all those pieces have a holder, or if a
    /// member already has a lease for reading the blob whole.
    pub(super) fn lease_for_rangeless_upstream(
        &mut self,
        node: NodeId,
        runs: &[PieceRange],
        last_lease_id: &mut u64,
        now: Instant,
    ) -> Option<Lease> {
        // `holder_counts` has one entry for each piece.
        let piece_count = self.holder_counts.len() as u32;
        let mut pieces_without_holder = Bitmap::new(piece_count);
        for piece in runs
            .iter()
            .flat_map(|run| run.iter().take_while(|piece| piece.0 < piece_count))
            .take(piece_count as usize)
        {
            if self.holder_counts[piece.0 as usize] == 0 {
                pieces_without_holder.insert(piece);
            }
        }
        if pieces_without_holder.is_empty() {
            return None;
        }
        self.leases.expire(now);
        *last_lease_id += 1;
        self.leases.grant_all_missing_pieces(
            LeaseId(*last_lease_id),
            node,
            pieces_without_holder,
            now,
        )
    }

    /// Whether the task's first fetcher must still be the only one, because no member has a piece
    /// yet. This lasts at most `Tuning::lone_fetcher_period` from the task's first lease. Every
    /// client waits for the first piece, so its run should have the upstream's link to itself. The
    /// rule does not apply if another home may have granted leases (`leasing_deferred_until` is
    /// then set), because members may have pieces that they have not reported to this home yet.
    fn is_first_fetcher_alone(&self, now: Instant) -> bool {
        self.leasing_deferred_until.is_none()
            && !self.has_holders()
            && self.leases.is_in_lone_fetcher_period(now)
    }
}
