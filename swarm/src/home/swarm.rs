//! The home's view of one task's members. `neighbours` makes introductions, `holders` names the
//! members that have a piece, and `leasing` grants leases. `polling` spaces the calls of waiting
//! members. `placement` records each member's zone, and `zones` counts the members and pieces in
//! each zone. `imports` brings pieces into zones, and `exporters` chooses whom they come from.
//! `blame` handles complaints, and `bridge` coordinates with other homes of the same task.
//!
//! A *complaint* is a member's report that a peer has failed to deliver to it. A *holder* of a
//! piece is a member that has it. A *banned* member is one that the home names to nobody, because
//! of the complaints against it.

mod blame;
mod bridge;
mod exporters;
mod holders;
mod imports;
mod leasing;
mod neighbours;
mod placement;
mod polling;
mod zones;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use darter_tracker::{
    Bitmap, Geometry, Lease, LeaseId, LeaseState, NodeId, PieceIndex, PieceRange, PullPieceRequest,
    PullPieceResponse, RegisterRequest, RegisterResponse, ReportPieceRequest, ReportPieceResponse,
    TaskId, TrackerError,
};
use rand::{Rng, RngExt as _};

use self::blame::Complaint;
use self::bridge::OtherHomes;
use self::zones::{RequestWithZone, Zones};
use super::introductions::{Introductions, Zone};
use super::lease::Leases;
use super::pause::Pauses;
use crate::times;
use crate::tuning::{PIECES_SERVED_AHEAD_MAX, Tuning};
use crate::wire::Holder;

/// Limit on members per task. It exceeds any supported cluster size.
pub const MEMBERS_MAX: usize = 16_384;

/// The number of members that announce a task by gossip, besides one for each further zone. These
/// *advertisers* retain the blob even if other members drop their copies. If all holders announced
/// it, gossip would grow with the cluster.
pub const ADVERTISERS_MAX: usize = 3;

/// The home's memory per piece, excluding the members' bitmaps. It covers the piece's holder count,
/// its fetch time, and the time at which another home of the task has claimed it (`bridge`).
const MEMORY_BYTES_PER_PIECE: usize = 36;

/// The home's memory per member, excluding its bitmap. Most of it is neighbour ids.
const MEMORY_BYTES_PER_MEMBER: usize = 1536;

/// The home's state for one task.
#[derive(Debug)]
pub struct Swarm {
    task: TaskId,
    pub(super) tuning: Tuning,
    geometry: Option<Geometry>,
    members: BTreeMap<NodeId, MemberState>,
    /// The number of holders of each piece.
    holder_counts: Vec<u32>,
    /// When each piece was last fetched from the registry under a lease.
    fetched_at: Vec<Option<Instant>>,
    /// Average time from a piece's fetch until a second member has the piece.
    spread_time: Duration,
    /// The number of pieces that were removed from a holder's bitmap, because a peer has reported
    /// that the holder lacks them. It counts over all holders.
    delisted_piece_count: u32,
    leases: Leases,
    introductions: Introductions,
    zones: Zones,
    /// Members against which there have been complaints. Only these few can be banned, or hidden
    /// from a complainant (`blame`).
    blamed: BTreeSet<NodeId>,
    pauses: Pauses,
    other_homes: OtherHomes,
    /// The members that this home has chosen to announce the task by gossip.
    advertisers: BTreeSet<NodeId>,
    /// The member that last got a lease for an upstream trial, and when it got that lease.
    trial_fetcher: Option<(NodeId, Instant)>,
    /// Set if another home may be granting leases for the task, or may have done so earlier. Until
    /// this time, only pieces that readers are waiting for are leased. The value is not cleared
    /// afterwards, because `is_first_fetcher_alone` checks whether it was ever set.
    leasing_deferred_until: Option<Instant>,
    last_used: Instant,
}

#[derive(Debug, Default)]
struct MemberState {
    zone: Zone,
    /// When the home last named a holder in another zone to this member, because the member found
    /// its neighbours so slow that it asked for an upstream trial.
    sent_to_other_zone_at: Option<Instant>,
    /// Whether the member has been told that another zone pulls the task.
    knows_of_other_zones: bool,
    /// Whether the member's last PullPiece was a partial read or a final request.
    might_not_pull_all_pieces: bool,
    /// The member's pieces. `None` if it has none or the piece layout is unknown.
    have: Option<Bitmap>,
    /// When the member first registered.
    registered_at: Option<Instant>,
    /// When the member was last sent its full neighbour list.
    neighbours_sent_at: Option<Instant>,
    /// Whether the member has registered since this process last stalled (`handle_stall`). Without
    /// any stall, it says whether the member has registered at all. It is false for a holder that
    /// only `learn_holder` has added.
    has_registered_since_stall: bool,
    /// When the member last called, or was watched and not silent.
    last_seen: Option<Instant>,
    /// Whether the member was watched and silent at the last pulse, and has not called since.
    is_silent: bool,
    /// The delay that the member was last given for its next call.
    retry_after: Duration,
    /// The member's urgent piece, if the member reports that no neighbour delivers it, and when the
    /// member first reported that.
    overdue: Option<(PieceIndex, Instant)>,
    /// Complaints against this member, by complainant.
    blamed_by: BTreeMap<NodeId, Complaint>,
}

impl MemberState {
    fn is_complete(&self) -> bool {
        self.have.as_ref().is_some_and(Bitmap::is_full)
    }

    /// Whether the member lacks pieces and keeps calling.
    fn is_pulling(&self, now: Instant) -> bool {
        !self.is_complete()
            && self
                .last_seen
                .is_some_and(|at| now < at + self.retry_after + times::GONE)
    }
}

impl Swarm {
    /// Creates the state for a task that has no members yet.
    #[must_use]
    pub fn new(task: TaskId, tuning: Tuning, now: Instant) -> Self {
        Self {
            task,
            tuning,
            geometry: None,
            members: BTreeMap::new(),
            holder_counts: Vec::new(),
            fetched_at: Vec::new(),
            spread_time: Duration::ZERO,
            delisted_piece_count: 0,
            leases: Leases::new(tuning),
            introductions: Introductions::default(),
            zones: Zones::default(),
            blamed: BTreeSet::new(),
            pauses: Pauses::default(),
            other_homes: OtherHomes::default(),
            advertisers: BTreeSet::new(),
            trial_fetcher: None,
            leasing_deferred_until: None,
            last_used: now,
        }
    }

    /// Handles a stall of this process, which was frozen or starved of CPU. Any member may have
    /// moved to another home, and may return with runs in progress.
    pub(super) fn handle_stall(&mut self, now: Instant) {
        self.leases = Leases::new(self.tuning);
        // Members that moved to another home need this long to register again with their runs.
        self.leasing_deferred_until = Some(now + times::GONE);
        self.members
            .values_mut()
            .for_each(|member| member.has_registered_since_stall = false);
    }

    /// The fetchers, and the members against which there is a fresh complaint.
    pub(super) fn members_to_watch(&self, now: Instant) -> impl Iterator<Item = NodeId> + '_ {
        let has_complaint = move |node: &NodeId| {
            let member = self.members.get(node);
            member.is_some_and(|member| {
                member
                    .blamed_by
                    .values()
                    .any(|complaint| complaint.is_fresh(now))
            })
        };
        self.leases
            .fetchers()
            .chain(self.blamed.iter().copied().filter(has_complaint))
    }

    /// Takes the leases of the `silent` members.
    pub(super) fn handle_pulse(
        &mut self,
        silent: &BTreeSet<NodeId>,
        slack: Duration,
        now: Instant,
    ) {
        self.leases.slack = slack;
        for node in Vec::from_iter(self.members_to_watch(now)) {
            if !silent.contains(&node) {
                self.mark_alive(node, now);
            } else if let Some(member) = self.members.get_mut(&node) {
                member.is_silent = true;
                self.leases.release_all(node);
            }
        }
    }

    fn mark_alive(&mut self, node: NodeId, now: Instant) {
        if let Some(member) = self.members.get_mut(&node) {
            member.last_seen = Some(now);
            member.is_silent = false;
        }
    }

    /// Whether any member is known to hold a piece.
    #[must_use]
    pub fn has_holders(&self) -> bool {
        self.holder_counts.iter().any(|holders| *holders > 0)
    }

    /// The number of pieces, or 0 while the piece layout is unknown.
    pub(super) fn piece_count(&self) -> usize {
        self.holder_counts.len()
    }

    /// An approximate upper bound on memory use. It assumes that every member has a bitmap and
    /// neighbours.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        let pieces = self.piece_count();
        let member_bytes = self.members.len() * (MEMORY_BYTES_PER_MEMBER + pieces / 8);
        pieces * MEMORY_BYTES_PER_PIECE + member_bytes + self.zones.memory_bytes(pieces)
    }

    /// When a member last called this home about the task, or the home learned of a holder.
    #[must_use]
    pub fn last_used(&self) -> Instant {
        self.last_used
    }

    /// Answers a Register. `zone_by_member` has the zones of the cluster's members.
    /// `last_lease_id` is the counter from which new leases get their ids.
    pub(super) fn register(
        &mut self,
        from: NodeId,
        request: RegisterRequest,
        now: Instant,
        zone_by_member: &BTreeMap<NodeId, Zone>,
        last_lease_id: &mut u64,
        rng: &mut impl Rng,
    ) -> Result<RegisterResponse, TrackerError> {
        self.adopt_geometry(request.geometry)?;
        self.last_used = now;
        if !self.members.contains_key(&from) && self.members.len() >= MEMBERS_MAX {
            return Err(TrackerError::Overloaded);
        }
        // Normally, the home grants leases to only one member until some member has a piece. But if
        // the first member to register has had another home (`moved`), members may have pieces that
        // this home does not know of. Setting `leasing_deferred_until` lifts the rule. The time is
        // `now`, so that no lease is actually deferred.
        if request.moved
            && !self
                .members
                .values()
                .any(|member| member.has_registered_since_stall)
        {
            self.leasing_deferred_until.get_or_insert(now);
        }
        // A member that registers again starts with a clean record. Its earlier pieces and leases
        // no longer count, and nor do the complaints against it.
        self.forget_pieces(from);
        self.leases.release_all(from);
        // `introductions` orders the members by random keys.
        let introduction_rank = rng.random();
        let zone = zone_by_member.get(&from).copied().unwrap_or_default();
        self.update_zone(from, zone, rng);
        self.introductions.insert(from, zone, introduction_rank);
        self.blamed.remove(&from);
        let member = self.add_to_zone(from, zone);
        member.has_registered_since_stall = true;
        member.knows_of_other_zones = false;
        member.neighbours_sent_at = None;
        member.last_seen = Some(now);
        member.is_silent = false;
        member.registered_at.get_or_insert(now);
        member.overdue = None;
        member.blamed_by.clear();
        self.record_pieces(from, request.have.as_ref(), now);
        Ok(RegisterResponse {
            task: self.task,
            geometry: self.geometry,
            neighbours: self.introduce(from, now, rng),
            advertise: self.choose_advertiser(from),
            leases: self.lease_runs_in_progress(from, &request, last_lease_id, now),
        })
    }

    /// Grants leases for runs that `node` is already fetching, up to the first piece that another
    /// member fetches, or that any member holds.
    fn lease_runs_in_progress(
        &mut self,
        node: NodeId,
        request: &RegisterRequest,
        last_lease_id: &mut u64,
        now: Instant,
    ) -> Vec<Lease> {
        let runs = &request.runs;
        let piece_count = self.holder_counts.len() as u32;
        if request.is_rangeless {
            return self
                .lease_for_rangeless_upstream(node, runs, last_lease_id, now)
                .into_iter()
                .collect();
        }
        let mut leases = Vec::new();
        for run in runs.iter().take(RegisterRequest::RUNS_MAX) {
            let is_unclaimed = |piece: &PieceIndex| {
                piece.0 < piece_count
                    && self.holder_counts[piece.0 as usize] == 0
                    && !self
                        .leases
                        .is_leased_to_anyone_except(*piece, &BTreeSet::new())
            };
            let count = run.iter().take_while(is_unclaimed).count() as u32;
            if count > 0 {
                *last_lease_id += 1;
                let pieces = PieceRange {
                    first: run.first,
                    count,
                };
                leases.push(self.leases.grant_for_run_in_progress(
                    LeaseId(*last_lease_id),
                    node,
                    pieces,
                    piece_count,
                    now,
                ));
            }
        }
        leases
    }

    /// Returns the piece layout, or an error if it is unknown or `member` is not one of the task's
    /// members.
    fn geometry_for(&self, member: NodeId) -> Result<Geometry, TrackerError> {
        match self.geometry {
            Some(geometry) if self.members.contains_key(&member) => Ok(geometry),
            _ => Err(TrackerError::NotRegistered { task: self.task }),
        }
    }

    /// Answers a PullPiece. The home prefers naming holders to granting a lease, because a lease
    /// costs the upstream a request. A member that gets neither is told to wait. `last_lease_id` is
    /// the counter from which a new lease gets its id.
    pub(super) fn pull_piece(
        &mut self,
        from: NodeId,
        request: &PullPieceRequest,
        now: Instant,
        cluster_size: usize,
        last_lease_id: &mut u64,
        rng: &mut impl Rng,
    ) -> Result<PullPieceResponse, TrackerError> {
        let geometry = self.geometry_for(from)?;
        self.last_used = now;
        self.leases.expire(now);
        self.mark_alive(from, now);
        self.record_pieces(from, request.have.as_ref(), now);
        if self.members[&from].is_complete() {
            return Ok(PullPieceResponse::Finish { geometry });
        }
        // This blames a fetcher that has the caller's urgent piece, but does not pass it on.
        self.detect_withholding(from, request, now);
        self.ban_overtaken_fetchers(now);
        // These are not named to the caller: itself, those that have failed it, and banned members.
        let hidden_members = self.members_hidden_from(from, now);
        if let Some(member) = self.members.get_mut(&from) {
            member.might_not_pull_all_pieces =
                request.options.is_partial_read || request.options.is_final_request;
        }
        // This pairs the request with the set of pieces that the caller can get within its zone.
        // The result is `None` if all members of the task share a zone.
        let request_with_zone = self.request_with_zone(from, request, &hidden_members, now);
        // A member that is alone in its zone is told once that another zone pulls the task. That
        // notice names a member of the other zone, with an empty range of pieces.
        if let Some(request_with_zone) = &request_with_zone
            && let Some(notice) = self.announce_other_zones(request_with_zone)
        {
            return Ok(PullPieceResponse::Pieces(notice));
        }
        // A member whose neighbours are slow first tries a holder in another zone, before it gets
        // an upstream trial.
        if let Some(request_with_zone) = &request_with_zone
            && let Some(source) = self.escape_slow_zone(request_with_zone, rng)
        {
            return Ok(PullPieceResponse::Pieces(vec![source]));
        }
        let mut sources = self.pick_holders(
            from,
            request,
            request_with_zone.as_ref(),
            &hidden_members,
            now,
            rng,
        );
        let has_source_for_urgent_piece = request
            .urgent
            .is_none_or(|piece| sources.iter().any(|source| source.pieces.contains(piece)));
        let pause = self.pauses.remaining(request.registry, now);
        let may_fetch = request.can_fetch && pause.is_none();
        let mut trial_run = None;
        if may_fetch && let Some(run) = request.trial_run() {
            trial_run = self.allow_upstream_trial(from, run, now);
        }
        // The urgent piece is the one that the caller's reader waits for. If it has no holder, the
        // caller needs a lease, and holders of other pieces do not help.
        let do_sources_suffice =
            !sources.is_empty() && has_source_for_urgent_piece && trial_run.is_none();
        if may_fetch
            && !do_sources_suffice
            && let Some(pieces) = trial_run
                .or_else(|| self.next_run(from, request, &hidden_members, now, cluster_size))
        {
            *last_lease_id += 1;
            tracing::debug!(
                task = %self.task,
                %from,
                first = pieces.first.0,
                count = pieces.count,
                urgent = ?request.urgent,
                "lease"
            );
            let lease = self.leases.grant(
                LeaseId(*last_lease_id),
                from,
                pieces,
                geometry.pieces(),
                now,
            );
            return Ok(PullPieceResponse::Lease(lease));
        }
        if let Some(request_with_zone) = &request_with_zone {
            sources.extend(self.assign_imports(request_with_zone, rng));
        }
        if !sources.is_empty() {
            return Ok(PullPieceResponse::Pieces(sources));
        }
        // The member is not told of the registry's pause if other zones have pieces for its zone.
        // The pause could make the member give up, although its zone is about to get those pieces.
        let awaits_imports = |request_with_zone: &RequestWithZone<'_>| {
            !self
                .pieces_only_in_other_zones(request_with_zone)
                .is_empty()
        };
        let pause = pause.filter(|_| !request_with_zone.as_ref().is_some_and(awaits_imports));
        let retry_after = self
            .next_call_delay(from, now, rng)
            .max(pause.map_or(Duration::ZERO, |pause| pause.left));
        let neighbours = self.introduce(from, now, rng);
        Ok(PullPieceResponse::Wait {
            retry_after,
            neighbours,
            paused: pause,
        })
    }

    /// Answers a ReportPiece: renews or releases the lease, and records the pieces and any pause.
    pub(super) fn report_piece(
        &mut self,
        from: NodeId,
        request: &ReportPieceRequest,
        now: Instant,
    ) -> Result<ReportPieceResponse, TrackerError> {
        let geometry = self.geometry_for(from)?;
        self.last_used = now;
        self.leases.expire(now);
        self.mark_alive(from, now);
        let pause = request.pause;
        // This also renews the lease. The result is `None` if the report names no lease.
        let is_lease_valid = request
            .lease
            .map(|lease| self.leases.renew(lease, from, now).is_some());
        if let Some(lease) = request.lease
            && is_lease_valid == Some(true)
        {
            // A report with a pause names the registry for which the fetcher is waiting.
            let awaited_registry = pause.map(|pause| pause.registry);
            self.leases.set_awaited_registry(lease, awaited_registry);
        }
        // Only a member with a lease has contacted the registry, so no other member's pause counts.
        match pause.filter(|_| is_lease_valid == Some(true)) {
            Some(pause) if request.release => {
                tracing::debug!(
                    task = %self.task,
                    %from,
                    ?pause,
                    "the registry asked for a backoff"
                );
                self.pauses.record_pause(from, pause, now);
                self.leases.stop_raising_concurrency();
            }
            // A pause in a report that does not release the lease means that the registry is
            // preparing: it has not begun its response. Other members then wait too, unless a piece
            // has been fetched already, which shows that the registry has the blob and is merely
            // slow.
            Some(pause) if self.fetched_at.iter().all(Option::is_none) => {
                self.pauses.record_preparing(from, pause, now)
            }
            _ => self.pauses.clear_preparing(from),
        }
        // A report could list the same run many times. To bound the work, at most as many pieces
        // are handled as the blob has.
        let pieces = request
            .pieces
            .iter()
            .flat_map(|run| run.iter())
            .take_while(|piece| geometry.contains(*piece));
        for piece in pieces.take(geometry.pieces() as usize) {
            self.record_piece(from, piece, now);
        }
        let lease = match (request.lease, is_lease_valid) {
            (Some(lease), Some(true)) if request.release => {
                self.leases.release(lease, from);
                LeaseState::Over
            }
            // The lease is checked again, because the reported pieces may have completed it.
            (Some(lease), Some(true)) if self.leases.renew(lease, from, now).is_some() => {
                LeaseState::Held
            }
            (Some(_), _) => LeaseState::Over,
            (None, _) => LeaseState::None,
        };
        Ok(ReportPieceResponse {
            lease,
            advertise: self.choose_advertiser(from),
        })
    }

    /// Adds a holder that has not registered, unless its pieces are already known.
    /// `introduction_rank` is its random place in the order of `introductions`.
    pub(super) fn learn_holder(
        &mut self,
        holder: &Holder,
        (zone, introduction_rank): (Zone, u64),
        now: Instant,
    ) {
        let known = self.members.get(&holder.member);
        if known.is_some_and(|member| member.have.is_some())
            || self.members.len() >= MEMBERS_MAX
            || self.adopt_geometry(Some(holder.geometry)).is_err()
        {
            return;
        }
        self.last_used = now;
        self.add_to_zone(holder.member, zone);
        self.introductions
            .insert(holder.member, zone, introduction_rank);
        self.record_pieces(holder.member, Some(&holder.have), now);
    }

    /// The piece layout, if it is known.
    #[must_use]
    pub fn geometry(&self) -> Option<Geometry> {
        self.geometry
    }

    /// The number of members that pull or hold the task.
    #[must_use]
    pub fn member_count(&self) -> usize {
        self.members.len()
    }

    /// Whether `node` holds some pieces, but not all.
    #[must_use]
    pub fn has_only_some_pieces(&self, node: NodeId) -> bool {
        let have = self
            .members
            .get(&node)
            .and_then(|member| member.have.as_ref());
        have.is_some_and(|have| !have.is_empty() && !have.is_full())
    }

    /// Whether `node` holds every piece.
    #[must_use]
    pub fn has_every_piece(&self, node: NodeId) -> bool {
        self.members
            .get(&node)
            .is_some_and(MemberState::is_complete)
    }

    /// Whether `node` can get every piece that it lacks from a member that is not banned, and about
    /// which `node` has not complained within the last `times::FORGET_AFTER`.
    #[must_use]
    pub fn can_supply_all_pieces_to(&self, node: NodeId, now: Instant) -> bool {
        let hidden_members = self.members_hidden_from(node, now);
        let mut pieces = (0..self.holder_counts.len() as u32).map(PieceIndex);
        self.geometry.is_some()
            && pieces.all(|piece| {
                self.usable_holder_count(piece, &hidden_members) > 0 || self.has_piece(node, piece)
            })
    }

    /// Whether `node` had registered by `then`.
    pub(super) fn had_registered_by(&self, node: NodeId, then: Instant) -> bool {
        let at = self
            .members
            .get(&node)
            .and_then(|member| member.registered_at);
        at.is_some_and(|at| at <= then)
    }

    /// Records whether `node`'s urgent `piece` is *overdue*: `node` reports that no neighbour
    /// delivers it. If so, returns the time of `node`'s first such report for this piece.
    pub(super) fn record_overdue(
        &mut self,
        node: NodeId,
        piece: PieceIndex,
        is_overdue: bool,
        now: Instant,
    ) -> Option<Instant> {
        let overdue = &mut self.members.get_mut(&node)?.overdue;
        if !is_overdue {
            *overdue = None;
            return None;
        }
        let since = match *overdue {
            Some((earlier, since)) if earlier == piece => since,
            _ => now,
        };
        *overdue = Some((piece, since));
        Some(since)
    }

    /// Removes a member with its pieces, its leases and its complaints about others.
    pub(super) fn remove(&mut self, node: NodeId) {
        self.other_homes.forget(node);
        if !self.members.contains_key(&node) {
            return;
        }
        self.forget_pieces(node);
        self.leases.release_all(node);
        self.advertisers.remove(&node);
        if let Some(member) = self.members.remove(&node) {
            self.zones.remove_member(node, member.zone);
        }
        self.introductions.remove(node);
        self.blamed.remove(&node);
        for accused in self.blamed.clone() {
            if let Some(member) = self.members.get_mut(&accused) {
                member.blamed_by.remove(&node);
            }
        }
        if self.members.is_empty() {
            // The blob's length in `geometry` may have been wrong. It must not lock out later
            // members that know the right one.
            self.geometry = None;
            self.holder_counts.clear();
            self.fetched_at.clear();
            self.other_homes = OtherHomes::default();
            self.leases = Leases::new(self.tuning);
        }
    }

    /// Adopts the caller's piece layout if the home has none. Otherwise the home's layout stays,
    /// even if the piece sizes differ. A different length is an error.
    fn adopt_geometry(&mut self, proposed: Option<Geometry>) -> Result<(), TrackerError> {
        match (self.geometry, proposed) {
            (Some(known), Some(proposed)) if known.length() != proposed.length() => {
                Err(TrackerError::Refused {
                    reason: format!(
                        "{} has {} bytes, not {}",
                        self.task,
                        known.length(),
                        proposed.length()
                    ),
                })
            }
            (None, Some(proposed)) => {
                self.geometry = Some(proposed);
                self.holder_counts = vec![0; proposed.pieces() as usize];
                self.fetched_at = vec![None; proposed.pieces() as usize];
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Adds the pieces in `have` to those that `node` is known to hold.
    fn record_pieces(&mut self, node: NodeId, have: Option<&Bitmap>, now: Instant) {
        // Ignore a bitmap for a different piece layout.
        let Some(have) = have.filter(|have| have.pieces() as usize == self.holder_counts.len())
        else {
            return;
        };
        let mut added = have.clone();
        let member = self.members.get(&node);
        if let Some(known) = member.and_then(|member| member.have.as_ref()) {
            added.remove_all(known);
        }
        for piece in added.iter() {
            self.record_piece(node, piece, now);
        }
    }

    /// Records that `node` holds `piece`.
    fn record_piece(&mut self, node: NodeId, piece: PieceIndex, now: Instant) {
        let Some(member) = self.members.get_mut(&node) else {
            return;
        };
        let have = member
            .have
            .get_or_insert_with(|| Bitmap::new(self.holder_counts.len() as u32));
        if have.insert(piece) {
            let is_leased = self
                .leases
                .is_leased_to_anyone_except(piece, &BTreeSet::new());
            // If a piece gets its first holder while nobody has a lease for it, the piece was in
            // that holder's cache, so the time of any earlier fetch is forgotten.
            if is_leased || self.holder_counts[piece.0 as usize] == 0 {
                self.fetched_at[piece.0 as usize] = is_leased.then_some(now);
            }
            self.holder_counts[piece.0 as usize] += 1;
            self.zones.add_holder(member.zone, piece);
            if let Some(at) = self.fetched_at(piece)
                && self.holder_counts[piece.0 as usize] == 2
            {
                // This is a moving average, in which the new sample has a weight of 1/8.
                self.spread_time = (self.spread_time * 7 + now.saturating_duration_since(at)) / 8;
            }
            self.leases.record_piece(piece, node, now);
        }
    }

    fn forget_pieces(&mut self, node: NodeId) {
        let Some(member) = self.members.get_mut(&node) else {
            return;
        };
        let Some(have) = member.have.take() else {
            return;
        };
        for piece in have.iter() {
            self.holder_counts[piece.0 as usize] -= 1;
            self.zones.remove_holder(member.zone, piece);
        }
    }

    /// When `piece` was last fetched from the registry under a lease.
    pub(super) fn fetched_at(&self, piece: PieceIndex) -> Option<Instant> {
        self.fetched_at.get(piece.0 as usize).copied().flatten()
    }

    /// The time after which a piece counts as withheld by its fetcher, if a reader waits for it and
    /// only its fetcher holds it. An honest sender may serve `PIECES_SERVED_AHEAD_MAX` other pieces
    /// first, each of which takes about `spread_time`. That number is halved, because a piece with
    /// one holder spreads sooner than others: with each turn that the fetcher gives a peer, it
    /// suggests a piece that no neighbour has.
    pub(super) fn withhold_timeout(&self) -> Duration {
        self.tuning
            .withhold_timeout_min
            .max(self.spread_time * (PIECES_SERVED_AHEAD_MAX / 2))
            + self.leases.slack
    }

    pub(super) fn members_with(&self, piece: PieceIndex) -> impl Iterator<Item = NodeId> + '_ {
        self.members
            .keys()
            .copied()
            .filter(move |node| self.has_piece(*node, piece))
    }

    fn has_piece(&self, node: NodeId, piece: PieceIndex) -> bool {
        self.members
            .get(&node)
            .and_then(|member| member.have.as_ref())
            .is_some_and(|have| have.contains(piece))
    }

    /// Returns whether `node` announces the task by gossip. It becomes an advertiser if there are
    /// fewer than [`ADVERTISERS_MAX`], or if its zone has none, whose later members would then
    /// import the blob again.
    fn choose_advertiser(&mut self, node: NodeId) -> bool {
        let zone_of = |node: &NodeId| self.members.get(node).map(|member| member.zone);
        let mut zones = self.advertisers.iter().map(zone_of);
        if self.advertisers.len() < ADVERTISERS_MAX || !zones.any(|zone| zone == zone_of(&node)) {
            self.advertisers.insert(node);
        }
        self.advertisers.contains(&node)
    }
}
