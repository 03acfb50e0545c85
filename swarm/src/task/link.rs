//! The downloader's link to its home: registration, requests for leases and holders, reports and
//! failover.
//!
//! The current home is the highest-ranked one that responds. When it falls silent, the downloader
//! moves to the next. Higher-ranked homes are retried periodically, and the first to respond
//! becomes current again. Runs in progress are registered with the new home
//! ([`RegisterRequest::runs`]), so that it need not lease their pieces to another member.
//!
//! A `Register` call joins the task at a home. A `PullPiece` call asks the home for the holders of
//! the pieces that this node lacks, or for a lease. A *report* in this module is a `ReportPiece`
//! call, which tells the home about new pieces, and renews or releases a lease.
//! A run is *open* while it counts towards the limits on concurrent runs.
//! It stops counting shortly before it ends, so that the next run can start without a gap.

mod calls;

use std::collections::BTreeMap;
use std::time::Instant;

use darter_tracker::{
    Bitmap, NodeId, PieceIndex, PieceRange, PullOptions, PullPieceRequest, RegisterRequest,
    ReportPieceRequest, TrackerError,
};

use self::calls::{PullPieceCalls, ReportPieceCalls};
use super::action::Action;
use super::upstream_runs::RunReport;
use super::{Downloader, WaitingReader};
use crate::backoff::backoff;
use crate::concurrency::{UpstreamAdvice, UpstreamSample};
use crate::rendezvous::HOME_CANDIDATE_COUNT;
use crate::retry::Dependence;
use crate::{batch, run_length, times};

/// Limit on the total size of the batches that a node's runs from one upstream are reading. A
/// *batch* here is the consecutive pieces that a run reads and stores together. Each run holds its
/// current batch in memory, so large batches allow fewer runs, but at least `runs_per_node`. A
/// *partial read*, which is a pull whose readers want only some pieces, may exceed this limit,
/// because each of its readers may have a run.
const RUN_BATCHES_BYTES_MAX: u32 = 48 << 20;

/// The state of the calls to the homes.
#[derive(Debug)]
pub(super) struct HomeLink {
    /// The possible homes, best first.
    ranked_homes: Vec<NodeId>,
    /// The index of the current home in `ranked_homes`.
    current_rank: usize,
    /// Whether the current home has answered a Register.
    is_registered: bool,
    /// Whether any home has ever answered a Register. Later homes are told that the pull has moved
    /// to them, because leases of the earlier home may still be active.
    has_ever_registered: bool,
    /// The Register state of each home that was tried.
    register_states: BTreeMap<NodeId, RegisterState>,
    pub(super) pull_piece_calls: PullPieceCalls,
    report_calls: ReportPieceCalls,
    /// Whether the pull has changed its home, and the new one has not responded yet.
    is_failing_over: bool,
    /// Whether that is so because a home has failed, and not because it has left the cluster.
    pub(super) has_home_failed: bool,
}

/// The Register state of one home.
#[derive(Clone, Copy, Debug, Default)]
struct RegisterState {
    /// When the pending Register was sent.
    sent_at: Option<Instant>,
    /// The earliest time for a retry.
    retry_at: Option<Instant>,
    /// The number of consecutive failed calls to this home, and of failovers away from it.
    failures: u32,
}

impl RegisterState {
    fn is_ready(&self, now: Instant) -> bool {
        self.sent_at.is_none() && self.retry_at.is_none_or(|at| now >= at)
    }

    fn back_off(&mut self, now: Instant) {
        // The delay doubles with each failure. `BACKOFF` is the first delay, and `STALE` the
        // longest.
        let delay = backoff(times::BACKOFF, self.failures, times::STALE);
        self.failures += 1;
        self.retry_at = Some(now + delay);
    }
}

impl HomeLink {
    pub(super) fn new(ranked_homes: Vec<NodeId>, now: Instant) -> Self {
        Self {
            ranked_homes,
            current_rank: 0,
            is_registered: false,
            has_ever_registered: false,
            register_states: BTreeMap::new(),
            pull_piece_calls: PullPieceCalls::new(now),
            report_calls: ReportPieceCalls::default(),
            is_failing_over: false,
            has_home_failed: false,
        }
    }

    pub(super) fn home(&self) -> Option<NodeId> {
        self.ranked_homes.get(self.current_rank).copied()
    }

    /// Whether there is no home to call.
    pub(super) fn is_homeless(&self) -> bool {
        self.ranked_homes.is_empty()
    }

    pub(super) fn registered_home(&self) -> Option<NodeId> {
        if self.is_registered {
            self.home()
        } else {
            None
        }
    }

    /// Replaces the possible homes. Fails over to the first one if the current home is not among
    /// them.
    pub(super) fn set_ranked_homes(&mut self, ranked_homes: Vec<NodeId>, now: Instant) {
        let current_home = self.home();
        self.ranked_homes = ranked_homes;
        self.register_states
            .retain(|node, _| self.ranked_homes.contains(node));
        match self
            .ranked_homes
            .iter()
            .position(|node| Some(*node) == current_home)
        {
            Some(rank) => self.current_rank = rank,
            None => self.fail_over(0, now),
        }
    }

    /// Handles a Register response and returns whether its sender is now the current home.
    pub(super) fn record_registered(
        &mut self,
        home: NodeId,
        stored_pieces: &Bitmap,
        has_run_started_since: impl FnOnce(Instant) -> bool,
        now: Instant,
    ) -> bool {
        let Some(rank) = self.ranked_homes.iter().position(|node| *node == home) else {
            return false;
        };
        let sent_at = self
            .register_states
            .insert(home, RegisterState::default())
            .and_then(|state| state.sent_at);
        // This is a late response from a home that ranks below the current one.
        if rank > self.current_rank {
            return false;
        }
        // A higher-ranked home has answered late. It does not know the runs that began after the
        // Register and has granted no leases for them, so switching to it would stop those runs.
        // That home gets another Register instead.
        if rank < self.current_rank && sent_at.is_some_and(has_run_started_since) {
            return false;
        }
        if rank < self.current_rank {
            self.current_rank = rank;
            self.pull_piece_calls.pending_since = None;
            self.report_calls.pending_since = None;
            // The Register may be old, so report all pieces again to bring the home up to date.
            self.report_calls.unreported_pieces = stored_pieces.iter().collect();
            self.report_calls.is_report_forced = true;
        }
        self.is_registered = true;
        self.has_ever_registered = true;
        self.is_failing_over = false;
        self.has_home_failed = false;
        self.pull_piece_calls.next_at = now;
        true
    }

    /// Records a response to a PullPiece, and returns whether it came from the current home.
    pub(super) fn record_pull_piece_response(&mut self, home: NodeId, now: Instant) -> bool {
        self.record_answered(home, now, |link| link.pull_piece_calls.pending_since = None)
    }

    /// Records a response to a ReportPiece, and returns whether it came from the current home.
    pub(super) fn record_report_piece_response(&mut self, home: NodeId, now: Instant) -> bool {
        self.record_answered(home, now, |link| link.report_calls.pending_since = None)
    }

    /// Records a response. If it came from the current home, runs `clear_pending_call` and returns
    /// true.
    fn record_answered(
        &mut self,
        home: NodeId,
        now: Instant,
        clear_pending_call: impl FnOnce(&mut Self),
    ) -> bool {
        if self.home() == Some(home) {
            clear_pending_call(self);
            return true;
        }
        // A former home is alive after all, so it may be retried at once.
        if let Some(state) = self.register_states.get_mut(&home) {
            state.retry_at = Some(now);
        }
        false
    }

    /// Records a failed call. Fails over if the current home is unreachable, refuses the call or is
    /// overloaded.
    pub(super) fn record_failure(&mut self, home: NodeId, error: &TrackerError, now: Instant) {
        let state = self.register_states.entry(home).or_default();
        state.sent_at = None;
        let is_current = self.ranked_homes.get(self.current_rank) == Some(&home);
        match error {
            // The home has restarted. Register again.
            TrackerError::NotRegistered { .. } if is_current => {
                self.register_again();
            }
            TrackerError::NotRegistered { .. } => {}
            TrackerError::Unreachable { .. }
            | TrackerError::Refused { .. }
            | TrackerError::Overloaded => {
                state.back_off(now);
                if is_current {
                    self.has_home_failed = true;
                    self.fail_over(self.current_rank + 1, now);
                }
            }
        }
    }

    /// Schedules a new registration with the current home.
    pub(super) fn register_again(&mut self) {
        if let Some(home) = self.home() {
            self.register_states.insert(home, RegisterState::default());
        }
        self.is_registered = false;
        self.pull_piece_calls.pending_since = None;
        self.report_calls.pending_since = None;
    }

    /// Schedules the next PullPiece.
    pub(super) fn schedule_pull_piece(&mut self, at: Instant) {
        self.pull_piece_calls.next_at = at;
    }

    pub(super) fn queue_report(&mut self, piece: PieceIndex) {
        self.report_calls.unreported_pieces.push(piece);
    }

    /// Fails over if `silent_member` is the home. That is cheap: the runs continue under the next
    /// home, and this one becomes current again if it answers a later Register. The last candidate
    /// is left only when its call fails, because a herd that is its own home fetches a copy for
    /// each member.
    pub(super) fn leave_if_home(&mut self, silent_member: NodeId, now: Instant) {
        let is_last_candidate = self.current_rank + 1 == HOME_CANDIDATE_COUNT;
        if self.home() == Some(silent_member) && !is_last_candidate {
            tracing::debug!(home = %silent_member, "leaving a silent home");
            self.has_home_failed = true;
            self.fail_over(self.current_rank + 1, now);
        }
    }

    /// When the oldest unanswered call to the current home was sent.
    fn pending_since(&self) -> Option<Instant> {
        // Once registered, ignore a Register that is still pending.
        let register = self
            .current_state()
            .and_then(|state| state.sent_at)
            .filter(|_| !self.is_registered);
        [
            register,
            self.pull_piece_calls.pending_since,
            self.report_calls.pending_since,
        ]
        .into_iter()
        .flatten()
        .min()
    }

    fn current_state(&self) -> Option<&RegisterState> {
        self.register_states
            .get(self.ranked_homes.get(self.current_rank)?)
    }

    /// Whether there is a home, and the downloader is waiting for a home to respond.
    pub(super) fn is_waiting_for_home(&self) -> bool {
        !self.is_homeless() && (self.is_failing_over || self.pending_since().is_some())
    }

    pub(super) fn dependence(&self, now: Instant) -> Dependence {
        let is_recent = |at: Instant| now < at + times::FORGET_AFTER;
        if self.is_homeless() {
            Dependence::Upstream
        } else if self.pull_piece_calls.told_to_wait_at.is_some_and(is_recent) {
            Dependence::Fetchers
        } else {
            Dependence::HomeAndHolders
        }
    }

    /// Whether the home, if there is one, has had its chance to name the holders. That is so once
    /// it has answered a Register, even if a later call is pending.
    pub(super) fn had_chance_to_name_holders(&self) -> bool {
        self.is_homeless() || self.is_registered
    }

    /// Fails over to the home at index `rank`, or to the first if that is past the end.
    fn fail_over(&mut self, rank: usize, now: Instant) {
        self.is_failing_over = true;
        // Without a backoff, the home that was just left would be retried at once.
        if let Some(left_home) = self.ranked_homes.get(self.current_rank) {
            let state = self.register_states.entry(*left_home).or_default();
            if state.retry_at.is_none_or(|retry_at| retry_at <= now) {
                state.back_off(now);
            }
        }
        self.current_rank = if rank < self.ranked_homes.len() {
            rank
        } else {
            0
        };
        self.is_registered = false;
        self.report_calls.pending_since = None;
        self.pull_piece_calls.reset_for_new_home();
    }

    /// Returns the homes to register with now: the current one and any higher-ranked ones for which
    /// a retry is due. Records that their Register calls are sent.
    fn homes_to_register(&mut self, now: Instant) -> Vec<NodeId> {
        let mut due = Vec::new();
        for (rank, node) in self
            .ranked_homes
            .iter()
            .take(self.current_rank + 1)
            .enumerate()
        {
            let needs_register = rank < self.current_rank || !self.is_registered;
            let is_ready = self
                .register_states
                .get(node)
                .is_none_or(|state| state.is_ready(now));
            if needs_register && is_ready {
                due.push(*node);
            }
        }
        for node in &due {
            self.register_states.entry(*node).or_default().sent_at = Some(now);
        }
        due
    }

    pub(super) fn deadlines(&self, now: Instant) -> impl Iterator<Item = Instant> {
        let next_pull_piece_at = (self.is_registered
            && self.pull_piece_calls.pending_since.is_none())
        .then_some(self.pull_piece_calls.next_at);
        let retry_at: Vec<Instant> = self
            .ranked_homes
            .iter()
            .take(self.current_rank + 1)
            .filter_map(|node| {
                self.register_states
                    .get(node)
                    .filter(|state| state.sent_at.is_none())?
                    .retry_at
            })
            .collect();
        next_pull_piece_at
            .into_iter()
            .chain(retry_at)
            .filter(move |at| *at > now)
    }
}

impl Downloader {
    /// Replaces the list of homes. The current home is kept if it is still listed. Higher-ranked
    /// ones are tried, and the first to respond takes over. With an empty list, everything is
    /// fetched from the upstream.
    pub(crate) fn handle_homes(&mut self, homes: Vec<NodeId>, now: Instant) {
        self.link.set_ranked_homes(homes, now);
        self.do_due_work(now);
    }

    /// Handles a membership change. A pull keeps the home it is registered with as long as that
    /// home is a member, since that home knows the leases and holders. The exception is a home that
    /// comes last in `homes`. That may be this node itself, which `rendezvous::homes` appends as
    /// the last resort, and which must not move ahead of the others.
    pub(crate) fn handle_membership_change(
        &mut self,
        mut homes: Vec<NodeId>,
        is_current_home_member: bool,
        now: Instant,
    ) {
        let current_home = self
            .link
            .registered_home()
            .filter(|home| is_current_home_member && homes.last() != Some(home));
        if let Some(current_home) = current_home {
            homes.retain(|home| *home != current_home);
            homes.insert(0, current_home);
        }
        self.handle_homes(homes, now);
    }

    /// Sends the calls that are due.
    pub(super) fn drive_link(&mut self, now: Instant) {
        for home in self.link.homes_to_register(now) {
            let request = RegisterRequest {
                task: self.id,
                geometry: Some(self.geometry),
                have: self.stored_pieces_if_any(),
                // Another home may have leases for this task if `home` does not rank first.
                moved: self.link.has_ever_registered
                    || self.link.ranked_homes.first() != Some(&home),
                runs: self.runs_to_register(),
                is_rangeless: self.is_rangeless(),
            };
            if self.link.home() == Some(home) {
                // The Register lists all stored pieces, so none is left to report.
                self.link.report_calls.unreported_pieces.clear();
            }
            self.actions.push_back(Action::Register { home, request });
        }
        if let Some(home) = self.link.registered_home() {
            self.send_report_if_due(home, now);
            self.send_pull_piece_if_due(home, now);
        }
    }

    /// Sends a ReportPiece if one is due. Only one is pending at a time. A piece from a peer causes
    /// no report of its own, which saves the home a call per piece. It is included in the next
    /// report, at the latest when the pull is complete.
    fn send_report_if_due(&mut self, home: NodeId, now: Instant) {
        if self.link.report_calls.pending_since.is_some() {
            return;
        }
        let next_report = self.upstream_runs.take_due_report(home, now);
        let is_final_report =
            self.is_complete() && !self.link.report_calls.unreported_pieces.is_empty();
        if next_report.is_none() && !self.link.report_calls.is_report_forced && !is_final_report {
            return;
        }
        let RunReport {
            lease,
            release: releases_lease,
            pause,
        } = next_report.unwrap_or_default();
        self.link.report_calls.unreported_pieces.sort_unstable();
        let pieces = PieceRange::gather(self.link.report_calls.unreported_pieces.drain(..));
        self.link.report_calls.is_report_forced = false;
        self.link.report_calls.pending_since = Some(now);
        let request = ReportPieceRequest {
            task: self.id,
            lease,
            pieces,
            release: releases_lease,
            // This asks the home to pause all members' requests to the upstream.
            pause,
        };
        self.actions
            .push_back(Action::CallReportPiece { home, request });
    }

    /// The number of this task's open runs, plus one while its request for a lease is pending. The
    /// node's tasks at one upstream share a limit on this number. A run whose response is unusually
    /// slow to begin (`preparing_count`) does not count. Otherwise a repository that hangs would
    /// use up the limit and delay the other tasks.
    #[must_use]
    pub fn run_count_towards_limit(&self) -> usize {
        self.upstream_runs.open_run_count() - self.upstream_runs.preparing_count()
            + usize::from(
                self.link.pull_piece_calls.pending_since.is_some()
                    && self.link.pull_piece_calls.pending_call_may_lease,
            )
    }

    /// Returns the measurements of the upstream since this method was last called.
    pub(crate) fn take_upstream_sample(&mut self) -> UpstreamSample {
        std::mem::take(&mut self.upstream_runs.sample)
    }

    /// The rates of the open runs, in bytes per second.
    pub(crate) fn run_rates(&self) -> impl Iterator<Item = f64> {
        let piece_bytes = f64::from(self.geometry.piece_size().bytes());
        self.upstream_runs
            .pieces_per_second_by_run()
            .map(move |rate| rate * piece_bytes)
    }

    pub(crate) fn set_upstream_advice(&mut self, advice: UpstreamAdvice) {
        self.upstream_runs.advice = advice;
    }

    /// Sets the number of runs that this node's other tasks have at the same upstream, and the
    /// limit for all tasks together. Returns whether this task was waiting because of that limit,
    /// and now resumes.
    pub(crate) fn handle_runs_of_other_pulls(
        &mut self,
        other_pulls_run_count: usize,
        runs_max: usize,
        now: Instant,
    ) -> bool {
        let could_start = self.upstream_runs.own_limits_allow_another_run(now);
        let batch_bytes =
            batch::piece_count_max_within_run(&self.geometry) * self.geometry.piece_size().bytes();
        self.upstream_runs.other_pulls_run_count = other_pulls_run_count;
        self.upstream_runs.all_pulls_runs_max =
            runs_max.min((RUN_BATCHES_BYTES_MAX / batch_bytes) as usize);
        let was_waiting = self.link.pull_piece_calls.is_at_run_limit
            || (!could_start && self.upstream_runs.own_limits_allow_another_run(now));
        let resumes = was_waiting && self.node_allows_another_run();
        if resumes {
            self.link.schedule_pull_piece(now);
            self.do_due_work(now);
        }
        resumes
    }

    /// Whether this is a prefetch, which no client reads yet, from an upstream that rate-limits
    /// this node. The upstream then allows few requests, which are needed for the blobs that
    /// clients read.
    pub(super) fn is_prefetch_suspended(&self) -> bool {
        self.readers.is_prefetch && self.upstream_runs.advice.is_limited_to_one_run
    }

    /// Whether the node's limit on runs at this upstream allows another run. A suspended prefetch
    /// is allowed none. Without the limit, one slow node might take the leases for all layers of an
    /// image.
    pub(super) fn node_allows_another_run(&self) -> bool {
        // The node's limit is the highest of three: this pull's own limit, the current limit for
        // all pulls at this upstream, and `runs_per_node`.
        let runs_max = self
            .upstream_runs
            .concurrent_runs_max()
            .max(self.upstream_runs.all_pulls_runs_max);
        !self.is_prefetch_suspended()
            && self.run_count_towards_limit() + self.upstream_runs.other_pulls_run_count
                < self.tuning.runs_per_node.max(runs_max)
    }

    /// Whether a reader waits for a piece that no neighbour offers, and has waited for at least
    /// `reader_priority_delay`, after which its piece takes priority over the rarest pieces.
    fn reader_needs_unoffered(&self, unoffered: &Bitmap, now: Instant) -> bool {
        let waits = |waiting: &WaitingReader| {
            now >= waiting.since + self.tuning.reader_priority_delay
                && unoffered.contains(waiting.piece)
        };
        self.readers.waiting.values().any(waits)
    }

    /// Sends a PullPiece if one is due and the home could help with it.
    fn send_pull_piece_if_due(&mut self, home: NodeId, now: Instant) {
        if self.link.pull_piece_calls.pending_since.is_some() || self.is_complete() {
            return;
        }
        // An upstream trial that is due takes the place of the usual call.
        if let Some(run) = self.request_trial(now) {
            let options = PullOptions {
                is_trial: true,
                ..PullOptions::default()
            };
            let urgent = None;
            let can_fetch = true;
            return self.send_pull_piece(home, vec![run], options, urgent, can_fetch, now);
        }
        // The home hears of each urgent piece soon. After that, its own schedule applies.
        let urgent = self.urgent_piece(now);
        let calls = &self.link.pull_piece_calls;
        let is_news = urgent.is_some() && urgent != calls.last_urgent_piece;
        let due_at = if std::mem::take(&mut self.link.pull_piece_calls.is_due_at_once) {
            now
        } else if is_news {
            let calls = &self.link.pull_piece_calls;
            calls.next_at.min(calls.last_sent_at + times::PULSE)
        } else {
            self.link.pull_piece_calls.next_at
        };
        if now < due_at {
            return;
        }
        // `wanted` leaves out the pieces that are stored, or on their way from a peer or the
        // upstream.
        let wanted = self.pieces_to_request();
        let mut unoffered = wanted.clone().into_owned();
        for neighbour in self
            .neighbours
            .values()
            .filter(|neighbour| !neighbour.is_backed_off(now))
        {
            unoffered.remove_all(neighbour.offered());
        }
        let is_any_piece_offered = unoffered.count() < wanted.count();
        // A partial read is treated as if a reader were waiting for every wanted piece.
        let is_partial = self.wants_only_some_pieces();
        // A reader that waits for a piece which no peer offers overrides the node's limit on runs.
        let overrides_run_limit = is_partial || self.reader_needs_unoffered(&unoffered, now);
        self.link.pull_piece_calls.is_at_run_limit =
            !overrides_run_limit && !self.node_allows_another_run();
        // With no neighbours, and the limit on runs reached, the call is pointless until a reader
        // has waited for `reader_priority_delay`, and so overrides the limit.
        if self.link.pull_piece_calls.is_at_run_limit
            && self.neighbours.is_empty()
            && let Some(override_at) = self
                .readers
                .waiting
                .values()
                .map(|waiting| waiting.since + self.tuning.reader_priority_delay)
                .min()
                .filter(|at| *at > now)
        {
            self.link.pull_piece_calls.next_at = override_at;
            return;
        }
        // `can_fetch` asks the home for a lease. A node whose neighbours are slow to download the
        // pieces that it has fetched leaves further leases to others. Otherwise pieces would pile
        // up behind its uplink.
        let can_fetch = self.upstream_runs.own_limits_allow_another_run(now)
            && !self.link.pull_piece_calls.is_at_run_limit
            && (overrides_run_limit
                || self
                    .upstream_runs
                    .are_pieces_shared_within(self.tuning.unshared_piece_wait_max, now));
        // Skip the call if the neighbours supply this node and it wants no lease. Each call takes
        // time at the home, which may serve thousands of members. With zones, the home needs the
        // call to learn which pieces each zone has, and to assign *imports*, in which one member
        // brings a piece from another zone.
        if urgent.is_none()
            && !self.has_several_zones
            && (unoffered.is_empty() || is_any_piece_offered && !can_fetch)
        {
            self.link.pull_piece_calls.next_at = now + times::PULSE;
            return;
        }
        // In a partial read, the first unoffered piece counts as urgent at once.
        let urgent = if urgent.is_none() && is_partial {
            unoffered.iter().next()
        } else {
            urgent
        };
        // The home names holders for the pieces in `lacking`. None are needed if the neighbours
        // offer some pieces, since they will offer the rest later. More holders would only mean
        // more queues in which to wait for a turn.
        let mut lacking = if is_any_piece_offered && !is_partial {
            Vec::new()
        } else {
            PieceRange::gather(unoffered.iter())
        };
        // An urgent piece that only one neighbour offers, but does not deliver, is listed as
        // lacking too, because the home may know other holders. That does not apply if this node's
        // other pulls have delayed this pull, since the neighbour is then not at fault.
        if let Some(piece) = urgent.filter(|piece| self.pieces.offer_count(*piece) <= 1)
            && !unoffered.contains(piece)
            && !self.stalled.is_behind_other_pulls(now)
        {
            lacking.insert(
                0,
                PieceRange {
                    first: piece,
                    count: 1,
                },
            );
        }
        lacking.truncate(PullPieceRequest::LACKING_MAX);
        // An upstream that rate-limits this node gets one run at a time. No bytes then arrive while
        // the node waits for each response to begin, so it asks for longer runs.
        let UpstreamAdvice {
            desired_run_bytes,
            is_limited_to_one_run,
            ..
        } = self.upstream_runs.advice;
        let run_bytes = desired_run_bytes * if is_limited_to_one_run { 4 } else { 1 };
        let piece_bytes = u64::from(self.geometry.piece_size().bytes());
        let stored_bytes = u64::from(self.stored_pieces().count()) * piece_bytes;
        let run_bytes = run_bytes.min(run_length::run_bytes_max(stored_bytes));
        let options = PullOptions {
            is_partial_read: is_partial,
            // A window normally makes the pull a partial read. It is lifted while the upstream
            // ignores ranges or may refuse a later request.
            is_final_request: !is_partial && self.readers.window_piece_count.is_some(),
            is_trial: false,
            piece_count_min: (run_bytes / piece_bytes) as u32,
        };
        self.send_pull_piece(home, lacking, options, urgent, can_fetch, now);
    }

    fn stored_pieces_if_any(&self) -> Option<Bitmap> {
        let stored = self.pieces.stored();
        (!stored.is_empty()).then(|| stored.clone())
    }

    fn send_pull_piece(
        &mut self,
        home: NodeId,
        lacking: Vec<PieceRange>,
        options: PullOptions,
        urgent: Option<PieceIndex>,
        can_fetch: bool,
        now: Instant,
    ) {
        self.link.pull_piece_calls.pending_since = Some(now);
        self.link.pull_piece_calls.last_sent_at = now;
        self.link.pull_piece_calls.pending_call_may_lease = can_fetch;
        self.link.pull_piece_calls.last_urgent_piece = urgent;
        let request = PullPieceRequest {
            task: self.id,
            have: self.stored_pieces_if_any(),
            lacking,
            urgent,
            can_fetch,
            // The crate `exchange` fills in the `UpstreamKey` whose pauses apply to this pull.
            registry: None,
            options,
        };
        self.actions
            .push_back(Action::CallPullPiece { home, request });
    }
}
