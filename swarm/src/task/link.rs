//! The downloader's link to its home: registration, requests for leases and holders, reports and
//! failover.
//!
//! The current home is the highest-ranked one that responds. When it falls silent, the downloader
//! moves to the next. Higher-ranked homes are retried periodically, and the first to respond
//! becomes current again. Runs in progress are registered with the new home
//! ([`RegisterRequest::runs`]), so they are not fetched twice.
//!
//! A `Register` call joins the task at a home. A `PullPiece` call asks the home for the holders of
//! the pieces that this node lacks, or for a lease. A *report* in this module is a `ReportPiece`
//! call, which tells the home about new pieces, and renews or releases a lease. A *sign of life* is
//! any packet from the home. A run is *open* until only its last few pieces remain and are being
//! read.

mod calls;

use std::collections::BTreeMap;
use std::time::Instant;

use darter_tracker::{
    Added, Bitmap, Mark, NodeId, PieceIndex, PieceRange, PullPieceRequest, RegisterRequest,
    ReportPieceRequest, TrackerError,
};

use self::calls::{PullPieceCalls, ReportPieceCalls};
use super::action::Action;
use super::upstream_runs::RunReport;
use super::{Downloader, WaitingReader};
use crate::backoff::backoff;
use crate::concurrency::{UpstreamAdvice, UpstreamSample};
use crate::silence::SilenceEstimator;
use crate::{batch, run_length, scatter, times};

/// Limit on the total size of the batches that a node's runs from one upstream are reading. A
/// *batch* here is the consecutive pieces that a run reads and stores together. Each run holds its
/// current batch in memory, so large batches allow fewer runs. A partial read, whose readers want
/// only some pieces, may exceed this, because each of its readers may have a run.
const RUNS_BYTES_MAX: u32 = 48 << 20;

/// The state of the calls to the homes.
#[derive(Debug)]
pub(super) struct HomeLink {
    /// The possible homes, best first.
    order: Vec<NodeId>,
    /// The index of the current home in `order`.
    current: usize,
    /// Whether the current home has answered a Register.
    registered: bool,
    /// Whether any home has ever answered a Register. Later homes are told that the pull has moved
    /// to them, because leases of the earlier home may still be active.
    has_ever_registered: bool,
    /// The Register state of each home that was tried.
    register_states: BTreeMap<NodeId, RegisterState>,
    pub(super) pull_piece_calls: PullPieceCalls,
    reports: ReportPieceCalls,
    /// The current home's last observed sign of life.
    last_seen: Option<Instant>,
    /// Since when no home has responded. A failover sets it, and a response from the current home
    /// clears it.
    failing_over_since: Option<Instant>,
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
        // The delay doubles from `BACKOFF` up to `STALE`.
        let delay = backoff(times::BACKOFF, self.failures, times::STALE);
        self.failures += 1;
        self.retry_at = Some(now + delay);
    }
}

impl HomeLink {
    pub(super) fn new(order: Vec<NodeId>, now: Instant) -> Self {
        Self {
            order,
            current: 0,
            registered: false,
            has_ever_registered: false,
            register_states: BTreeMap::new(),
            pull_piece_calls: PullPieceCalls::new(now),
            reports: ReportPieceCalls::default(),
            last_seen: None,
            failing_over_since: None,
        }
    }

    pub(super) fn home(&self) -> Option<NodeId> {
        self.order.get(self.current).copied()
    }

    /// Whether there is no home to call.
    pub(super) fn is_homeless(&self) -> bool {
        self.order.is_empty()
    }

    pub(super) fn registered_home(&self) -> Option<NodeId> {
        if self.registered { self.home() } else { None }
    }

    /// Replaces the possible homes. Fails over to the first one if the current home is not among
    /// them.
    pub(super) fn set_ranked_homes(&mut self, order: Vec<NodeId>, now: Instant) {
        let current = self.home();
        self.order = order;
        self.register_states
            .retain(|node, _| self.order.contains(node));
        match self.order.iter().position(|node| Some(*node) == current) {
            Some(at) => self.current = at,
            None => self.fail_over(0, now),
        }
    }

    /// Handles a Register response and returns whether its sender is now the current home.
    /// `began_since` returns whether a run has started since the request.
    pub(super) fn record_registered(
        &mut self,
        home: NodeId,
        have: &Bitmap,
        began_since: impl FnOnce(Instant) -> bool,
        now: Instant,
    ) -> bool {
        let Some(at) = self.order.iter().position(|node| *node == home) else {
            return false;
        };
        let sent_at = self
            .register_states
            .insert(home, RegisterState::default())
            .and_then(|state| state.sent_at);
        // A late response from a home that ranks below the current one.
        if at > self.current {
            return false;
        }
        // A higher-ranked home has answered late. It does not know the runs that began after the
        // Register, so switching to it would stop them. It gets another Register instead.
        if at < self.current && sent_at.is_some_and(began_since) {
            return false;
        }
        if at < self.current {
            self.current = at;
            self.last_seen = None;
            self.pull_piece_calls.pending_since = None;
            self.reports.pending_since = None;
            // The Register may be old, so report all pieces again to bring the home up to date.
            self.reports.unreported_pieces = have.iter().collect();
            self.reports.is_due_without_renewal = true;
        }
        self.registered = true;
        self.has_ever_registered = true;
        self.failing_over_since = None;
        self.pull_piece_calls.next_at = now;
        true
    }

    /// Records a response to a PullPiece, and returns whether it came from the current home.
    pub(super) fn record_pull_piece_response(&mut self, home: NodeId, now: Instant) -> bool {
        self.record_answered(home, now, |link| link.pull_piece_calls.pending_since = None)
    }

    /// Records a response to a ReportPiece, and returns whether it came from the current home.
    pub(super) fn record_report_piece_response(&mut self, home: NodeId, now: Instant) -> bool {
        self.record_answered(home, now, |link| link.reports.pending_since = None)
    }

    /// Records a response. If it came from the current home, runs `clear` and returns true.
    fn record_answered(
        &mut self,
        home: NodeId,
        now: Instant,
        clear: impl FnOnce(&mut Self),
    ) -> bool {
        if self.home() == Some(home) {
            clear(self);
            self.failing_over_since = None;
            return true;
        }
        // A former home is alive after all, so it may be retried at once.
        if let Some(state) = self.register_states.get_mut(&home) {
            state.retry_at = Some(now);
        }
        false
    }

    /// Records a failed call, and fails over if the current home cannot serve.
    pub(super) fn record_failure(&mut self, home: NodeId, error: &TrackerError, now: Instant) {
        let state = self.register_states.entry(home).or_default();
        state.sent_at = None;
        let is_current = self.order.get(self.current) == Some(&home);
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
                    self.fail_over(self.current + 1, now);
                }
            }
        }
    }

    /// Schedules a new registration with the current home.
    pub(super) fn register_again(&mut self) {
        if let Some(home) = self.home() {
            self.register_states.insert(home, RegisterState::default());
        }
        self.registered = false;
        self.pull_piece_calls.pending_since = None;
        self.reports.pending_since = None;
    }

    /// Schedules the next PullPiece.
    pub(super) fn schedule_pull_piece(&mut self, at: Instant) {
        self.pull_piece_calls.next_at = at;
    }

    pub(super) fn queue_report(&mut self, piece: PieceIndex) {
        self.reports.unreported_pieces.push(piece);
    }

    /// The current home, if a response is pending.
    pub(super) fn awaited_home(&self) -> Option<NodeId> {
        self.pending_since()?;
        self.home()
    }

    /// Records a sign of life from `node`. If it is the home and a response is pending, returns the
    /// start of its silence.
    pub(super) fn mark_alive(&mut self, node: NodeId, now: Instant) -> Option<Instant> {
        if self.home() != Some(node) {
            return None;
        }
        let silent_since = self.silent_since();
        self.last_seen = Some(now);
        silent_since
    }

    /// The start of the current home's silence, if a response is pending.
    fn silent_since(&self) -> Option<Instant> {
        self.pending_since().map(|pending| {
            self.last_seen
                .map_or(pending, |last_seen| last_seen.max(pending))
        })
    }

    /// When the oldest unanswered call to the current home was sent.
    fn pending_since(&self) -> Option<Instant> {
        // Once registered, ignore a Register that is still pending.
        let register = self
            .current_state()
            .and_then(|state| state.sent_at)
            .filter(|_| !self.registered);
        [
            register,
            self.pull_piece_calls.pending_since,
            self.reports.pending_since,
        ]
        .into_iter()
        .flatten()
        .min()
    }

    fn current_state(&self) -> Option<&RegisterState> {
        self.register_states.get(self.order.get(self.current)?)
    }

    /// The start of the wait for a pending response. Signs of life restart it for at most
    /// [`times::TIMEOUT`], or a home that is alive but never answers would be waited for forever.
    fn waiting_since(&self) -> Option<Instant> {
        let pending = self.pending_since()?;
        Some(self.last_seen.map_or(pending, |last_seen| {
            last_seen.clamp(pending, pending + times::TIMEOUT)
        }))
    }

    /// When to fail over unless the home shows a sign of life. Failover is cheap: the runs continue
    /// under the next home, and a response from this home makes it current again.
    fn failover_at(&self, timeouts: &SilenceEstimator) -> Option<Instant> {
        Some(self.waiting_since()? + timeouts.timeout(self.home()?, times::SILENCE))
    }

    /// Whether there is a home, and the task is waiting for one to respond.
    pub(super) fn is_unanswered(&self) -> bool {
        !self.is_homeless() && self.unanswered_since().is_some()
    }

    /// Whether the home, if there is one, has had its chance to name the holders. A routine call to
    /// it may be pending.
    pub(super) fn had_chance_to_name_holders(&self) -> bool {
        self.is_homeless() || (self.registered && self.failing_over_since.is_none())
    }

    /// Since when no home has responded.
    fn unanswered_since(&self) -> Option<Instant> {
        [self.failing_over_since, self.waiting_since()]
            .into_iter()
            .flatten()
            .min()
    }

    /// Whether readers have waited long enough for a home. They are then served from the registry,
    /// piece by piece.
    pub(super) fn is_silent_or_homeless(&self, timeouts: &SilenceEstimator, now: Instant) -> bool {
        self.is_homeless() || self.silent_at(timeouts).is_some_and(|at| now >= at)
    }

    /// When [`Self::is_silent_or_homeless`] becomes true, unless a home responds.
    fn silent_at(&self, timeouts: &SilenceEstimator) -> Option<Instant> {
        let silence = self.home().map_or(times::SILENCE, |home| {
            timeouts.timeout(home, times::SILENCE)
        });
        Some(self.unanswered_since()? + silence)
    }

    /// Fails over to the home at index `at`, or to the first if that is past the end.
    fn fail_over(&mut self, at: usize, now: Instant) {
        self.failing_over_since = self.unanswered_since().or(Some(now));
        // Without a backoff, the home that was just left would be retried at once.
        if let Some(left) = self.order.get(self.current) {
            let state = self.register_states.entry(*left).or_default();
            if state.retry_at.is_none_or(|retry_at| retry_at <= now) {
                state.back_off(now);
            }
        }
        self.current = if at < self.order.len() { at } else { 0 };
        self.registered = false;
        self.last_seen = None;
        self.reports.pending_since = None;
        self.pull_piece_calls.reset_for_new_home();
    }

    /// Returns the homes to register with now: the current one and any higher-ranked ones that are
    /// due a retry.
    fn homes_to_register(&mut self, now: Instant) -> Vec<NodeId> {
        let mut due = Vec::new();
        for (rank, node) in self.order.iter().take(self.current + 1).enumerate() {
            let needs_register = rank < self.current || !self.registered;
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

    pub(super) fn deadlines(
        &self,
        timeouts: &SilenceEstimator,
        now: Instant,
    ) -> impl Iterator<Item = Instant> {
        let pull = (self.registered && self.pull_piece_calls.pending_since.is_none())
            .then_some(self.pull_piece_calls.next_at);
        let retry_at: Vec<Instant> = self
            .order
            .iter()
            .take(self.current + 1)
            .filter_map(|node| {
                self.register_states
                    .get(node)
                    .filter(|state| state.sent_at.is_none())?
                    .retry_at
            })
            .collect();
        [self.failover_at(timeouts), self.silent_at(timeouts), pull]
            .into_iter()
            .flatten()
            .chain(retry_at)
            .filter(move |at| *at > now)
    }
}

impl Downloader {
    /// Replaces the list of homes. The current home is kept if it is still listed. Higher-ranked
    /// ones are tried, and the first to respond takes over. With an empty list, everything is
    /// fetched from the registry.
    pub(crate) fn handle_homes(&mut self, homes: Vec<NodeId>, now: Instant) {
        self.link.set_ranked_homes(homes, now);
        self.advance(now);
    }

    /// Handles a membership change. A pull keeps the home it is registered with as long as that is
    /// a member, since that home knows the leases and holders. The exception is a home that comes
    /// last in `homes`, since that may be this node itself, which is its own home only if no other
    /// responds.
    pub(crate) fn handle_membership_change(
        &mut self,
        mut homes: Vec<NodeId>,
        current_is_member: bool,
        now: Instant,
    ) {
        let current_home = self
            .link
            .registered_home()
            .filter(|home| current_is_member && homes.last() != Some(home));
        if let Some(current_home) = current_home {
            homes.retain(|home| *home != current_home);
            homes.insert(0, current_home);
        }
        self.handle_homes(homes, now);
    }

    /// Sends the calls that are due.
    pub(super) fn drive_link(&mut self, now: Instant) {
        if self.may_judge_silence(now)
            && self
                .link
                .failover_at(&self.timeouts)
                .is_some_and(|at| now >= at)
        {
            if let Some((home, silent_since)) = self.link.home().zip(self.link.silent_since()) {
                tracing::debug!(
                    task = %self.id,
                    %home,
                    silent = ?now.saturating_duration_since(silent_since),
                    "leaving a silent home"
                );
                self.timeouts.record_timeout(home, silent_since, now);
            }
            self.link.fail_over(self.link.current + 1, now);
        }
        for home in self.link.homes_to_register(now) {
            let request = RegisterRequest {
                task: self.id,
                geometry: Some(self.geometry),
                have: self.held_for_request(),
                moved: self.link.has_ever_registered || self.link.order.first() != Some(&home),
                runs: self.runs_to_register(),
            };
            if self.link.home() == Some(home) {
                // The request carries the whole bitmap.
                self.link.reports.unreported_pieces.clear();
            }
            self.actions.push_back(Action::Register { home, request });
        }
        if let Some(home) = self.link.registered_home() {
            self.send_report_if_due(home, now);
            self.send_pull_if_due(home, now);
        }
    }

    /// Sends a ReportPiece if one is due. Only one is pending at a time. Pieces from peers wait for
    /// the next report or the end of the task, which saves the home a call per piece.
    fn send_report_if_due(&mut self, home: NodeId, now: Instant) {
        if self.link.reports.pending_since.is_some() {
            return;
        }
        let next_report = self.upstream.take_due_report(home, now);
        let is_final_report = self.is_complete() && !self.link.reports.unreported_pieces.is_empty();
        if next_report.is_none() && !self.link.reports.is_due_without_renewal && !is_final_report {
            return;
        }
        let RunReport {
            lease,
            release,
            pause,
        } = next_report.unwrap_or_default();
        self.link.reports.unreported_pieces.sort_unstable();
        let pieces = PieceRange::gather(self.link.reports.unreported_pieces.drain(..));
        self.link.reports.is_due_without_renewal = false;
        self.link.reports.pending_since = Some(now);
        let request = ReportPieceRequest {
            task: self.id,
            lease,
            pieces,
            release,
            pause: Added(pause),
        };
        self.actions
            .push_back(Action::CallReportPiece { home, request });
    }

    /// The number of this task's open runs, plus one while its request for a lease is pending. The
    /// node's tasks at one upstream share a limit on this number. A run whose response is unusually
    /// slow to begin does not count, or a repository that hangs would use up the limit and hold up
    /// the other tasks.
    #[must_use]
    pub fn run_count_towards_limit(&self) -> usize {
        self.upstream.open_count() - self.upstream.preparing_count()
            + usize::from(
                self.link.pull_piece_calls.pending_since.is_some()
                    && self.link.pull_piece_calls.pending_call_may_lease,
            )
    }

    /// Returns the measurements of the upstream since the last call.
    pub(crate) fn take_upstream_sample(&mut self) -> UpstreamSample {
        std::mem::take(&mut self.upstream.sample)
    }

    /// The rates of the open runs, in bytes per second.
    pub(crate) fn run_rates(&self) -> impl Iterator<Item = f64> {
        let piece_bytes = f64::from(self.geometry.piece_size().bytes());
        self.upstream
            .pieces_per_second_by_run()
            .map(move |rate| rate * piece_bytes)
    }

    pub(crate) fn set_upstream_advice(&mut self, advice: UpstreamAdvice) {
        self.upstream.advice = advice;
    }

    /// Sets the number of runs that this node's other tasks have at the same upstream, and the
    /// limit for all tasks together. Returns whether this task was waiting for room under that
    /// limit and now resumes.
    pub(crate) fn handle_runs_of_other_pulls(
        &mut self,
        runs: usize,
        runs_max: usize,
        now: Instant,
    ) -> bool {
        let could_start = self.upstream.can_start_regular_run(now);
        let batch_bytes =
            batch::piece_count_max_within_run(&self.geometry) * self.geometry.piece_size().bytes();
        self.upstream.other_pulls_run_count = runs;
        self.upstream.upstream_runs_max = runs_max.min((RUNS_BYTES_MAX / batch_bytes) as usize);
        let was_waiting = self.link.pull_piece_calls.is_at_run_limit
            || (!could_start && self.upstream.can_start_regular_run(now));
        let resumes = was_waiting && self.is_another_run_allowed();
        if resumes {
            self.link.schedule_pull_piece(now);
            self.advance(now);
        }
        resumes
    }

    /// Whether this is a prefetch, which no client reads yet, from an upstream that rate-limits
    /// this node. A prefetch must leave the few requests that are allowed to the blobs that clients
    /// read.
    pub(super) fn is_prefetch_suspended(&self) -> bool {
        self.readers.is_prefetch && self.upstream.advice.is_limited_to_one_run
    }

    /// Whether the node's limit on runs at this upstream leaves room for another. It leaves none
    /// for a suspended prefetch. Without the limit, one slow node might take the leases for all
    /// layers of an image.
    pub(super) fn is_another_run_allowed(&self) -> bool {
        let runs_max = self
            .upstream
            .concurrent_runs_max()
            .max(self.upstream.upstream_runs_max);
        !self.is_prefetch_suspended()
            && self.run_count_towards_limit() + self.upstream.other_pulls_run_count
                < self.tuning.runs_per_node.max(runs_max)
    }

    /// Whether a reader has been waiting for a piece that no neighbour offers.
    fn reader_needs_unoffered(&self, unoffered: &Bitmap, now: Instant) -> bool {
        let waits = |waiting: &WaitingReader| {
            now >= waiting.since + self.tuning.reader_priority_delay
                && unoffered.contains(waiting.piece)
        };
        self.readers.waiting.values().any(waits)
    }

    /// Sends a PullPiece if one is due and the home could help with it.
    fn send_pull_if_due(&mut self, home: NodeId, now: Instant) {
        if self.link.pull_piece_calls.pending_since.is_some() || self.is_complete() {
            return;
        }
        // An upstream trial that is due takes the place of the usual call.
        if let Some(lacking) = self.request_trial(now) {
            return self.send_pull(home, lacking, None, true, now);
        }
        // A piece that a reader has waited too long for is *urgent*. The home is then asked every
        // `PULSE`, regardless of the schedule.
        let urgent = self.urgent_piece(now);
        let due = if std::mem::take(&mut self.link.pull_piece_calls.is_due_at_once) {
            now
        } else if urgent.is_some() {
            self.link.pull_piece_calls.last_sent_at + times::PULSE
        } else {
            self.link.pull_piece_calls.next_at
        };
        if now < due {
            return;
        }
        let wanted = self.pieces_to_request();
        let mut unoffered = wanted.clone().into_owned();
        for neighbour in self
            .neighbours
            .values()
            .filter(|neighbour| !neighbour.is_backed_off(now))
        {
            unoffered.remove_all(neighbour.offered());
        }
        // Neighbours that offer some pieces will offer the rest later. More holders would only mean
        // more queues to wait in.
        let is_supplied = unoffered.count() < wanted.count();
        // In a partial read, a reader is waiting for every wanted piece.
        let is_partial = self.is_partial_read();
        // A reader that waits for a piece which no peer offers overrides the node's limit on runs.
        let overrides_run_limit = is_partial || self.reader_needs_unoffered(&unoffered, now);
        self.link.pull_piece_calls.is_at_run_limit =
            !overrides_run_limit && !self.is_another_run_allowed();
        // With no neighbours and no room under the limit on runs, the call is pointless until a
        // reader has waited long enough to override the limit.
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
        // A node whose neighbours are slow to download the pieces that it has fetched leaves
        // further leases to others. Otherwise pieces would pile up behind its uplink.
        let can_fetch = self.upstream.can_start_regular_run(now)
            && !self.link.pull_piece_calls.is_at_run_limit
            && (overrides_run_limit
                || self
                    .upstream
                    .are_pieces_taken_within(self.tuning.unshared_piece_wait_max, now));
        // Skip the call if the neighbours supply this node and it wants no lease. Each call costs
        // the home time, and it may have thousands of members. With zones, the home needs the call
        // to learn which pieces each zone has, and to assign *imports*, in which one member brings
        // a piece from another zone.
        if urgent.is_none()
            && !self.has_zones
            && (unoffered.is_empty() || is_supplied && !can_fetch)
        {
            self.link.pull_piece_calls.next_at = now + times::PULSE;
            return;
        }
        // A partial read names its first unoffered piece as urgent without any wait.
        let urgent = if urgent.is_none() && is_partial {
            unoffered.iter().next()
        } else {
            urgent
        };
        let mut lacking = if is_supplied && !is_partial {
            Vec::new()
        } else {
            PieceRange::gather(unoffered.iter())
        };
        // An urgent piece that only one neighbour offers, but does not deliver, is listed as
        // lacking too, because the home may know other holders. That does not apply if the pull has
        // waited behind this node's other pulls, since the neighbour is then not at fault.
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
        // Requests that the call has no field for are *marks*: empty ranges in `lacking`.
        // `scatter::append_flag` asks for one lease for all of the ranges, as a *scattered* pull
        // needs, whose readers want many short ones. `run_length::append_min_length_request` asks
        // for a lease of the given number of pieces. `Mark::Only` says that the listed pieces are
        // all that this node wants.
        if self.is_scattered {
            lacking.truncate(scatter::RUNS_MAX);
            self.link
                .pull_piece_calls
                .scattered_runs
                .clone_from(&lacking);
            scatter::append_flag(&mut lacking);
        } else {
            lacking.truncate(PullPieceRequest::LACKING_MAX);
            // An upstream that limits requests gets one run at a time. No other run fills the wait
            // for each response, so the runs are longer.
            let UpstreamAdvice {
                desired_run_bytes,
                is_limited_to_one_run,
            } = self.upstream.advice;
            let bytes = desired_run_bytes * if is_limited_to_one_run { 4 } else { 1 };
            let pieces = bytes / u64::from(self.geometry.piece_size().bytes());
            run_length::append_min_length_request(&mut lacking, pieces as u32);
        }
        if is_partial {
            Mark::Only.put(&mut lacking);
        } else if self.readers.window_piece_count.is_some() {
            // This pull normally fetches only a *window*, a limited number of pieces ahead of its
            // readers, but now wants all pieces. `move_window` lifts the window only if the
            // upstream could not resume the download. So the next request may be the last, and the
            // mark asks for a lease that covers as much as one response can.
            Mark::Last.put(&mut lacking);
        }
        self.send_pull(home, lacking, urgent, can_fetch, now);
    }

    /// Returns the held pieces for a request to the home, or `None` if there are none.
    fn held_for_request(&self) -> Option<Bitmap> {
        let held = self.pieces.stored();
        (!held.is_empty()).then(|| held.clone())
    }

    fn send_pull(
        &mut self,
        home: NodeId,
        lacking: Vec<PieceRange>,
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
            have: self.held_for_request(),
            lacking,
            urgent,
            can_fetch,
            // `exchange::pull::task::registry` fills this in before the call is sent.
            registry: Added::default(),
        };
        self.actions
            .push_back(Action::CallPullPiece { home, request });
    }
}
