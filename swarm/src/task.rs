//! The downloader of one task. It decides which pieces to request from which peer, which to fetch
//! from the upstream, and when to stop waiting.
//!
//! One loop owns the downloader, feeds it events and executes its [`Action`]s:
//!
//! ```text
//! loop {
//!     event -> downloader.handle_*(.., now);
//!     while let Some(action) = downloader.poll_action() { execute }
//!     sleep until downloader.poll_timeout()
//! }
//! ```
//!
//! - [`action`] lists the actions.
//! - [`link`] talks to the current home.
//! - `offers` connects to neighbours and records which pieces they offer.
//! - [`neighbour`] has the state of one peer, and [`pick`] chooses the piece to request from it.
//! - `imports` tracks the pieces that this node brings into its zone.
//! - `stripes` divides the requests for pieces among the neighbours that have the whole blob,
//!   so that each of n such neighbours sends every n-th piece.
//! - [`upstream_runs`] controls the runs (range requests) to the upstream, and hedges a slow one
//!   with a second request.
//! - `upstream_trial` switches to the upstream if that is far faster than the peers. `trial_state`
//!   has the trial's state.
//! - `pieces` tracks stored and wanted pieces, and `unannounced` collects the new ones that
//!   neighbours must be told about.
//! - `partial_read` limits the pull to the pieces that readers want, if they do not want all. Such
//!   a pull is a *partial read*.
//! - `no_ranges` handles upstreams that ignore range requests.
//! - [`fallback`] decides that a reader has waited too long for the peers.
//! - `expiry` ends the requests to silent and slow peers.
//! - `stall` measures how long readers wait for pieces that a peer offers but does not deliver.
//! - `alarm` schedules the next wake-up, and notices when a wake-up is late.
//!
//! The downloader never sees bytes. The caller tells it about a piece after verifying and storing
//! it.
//!
//! A peer that gives this node a *turn* lets it request one *batch* of consecutive pieces now. A
//! *sign of life* is any packet from a member.
//!
//! A *call* is a request to the home. `Register` joins the task, `PullPiece` asks for a lease or
//! for the holders of pieces, and `ReportPiece` lists the pieces that have arrived.

pub mod action;
mod alarm;
mod expiry;
pub mod fallback;
mod imports;
pub mod link;
pub mod neighbour;
mod no_ranges;
mod offers;
mod partial_read;
pub mod pick;
mod pieces;
mod stall;
mod stripes;
mod trial_state;
mod unannounced;
pub mod upstream_runs;
pub(crate) mod upstream_trial;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use darter_tracker::{
    Bitmap, ClientErrorRequest, ErrorKind, Geometry, LeaseId, LeaseState, NodeId, PieceIndex,
    PieceRange, PullPieceResponse, RegisterResponse, ReportPieceResponse, TaskId, TrackerError,
};
use rand::SeedableRng;
use rand::rngs::StdRng;

pub use self::action::{Action, ReaderId, RunId, UpstreamFallbackReason};
use self::alarm::Alarm;
use self::link::HomeLink;
use self::neighbour::Neighbour;
use self::pick::TurnRequests;
use self::pieces::Pieces;
use self::stall::StalledPieces;
use self::trial_state::TrialState;
use self::unannounced::UnannouncedPieces;
use self::upstream_runs::UpstreamRuns;
use crate::batch;
use crate::times;
use crate::tuning::Tuning;

/// The downloader of one task.
#[derive(Debug)]
pub struct Downloader {
    id: TaskId,
    tuning: Tuning,
    geometry: Geometry,
    /// The fewest pieces that a batch should have, unless its sender is slow.
    pieces_per_batch_min: u32,
    /// Whether the cluster has several zones.
    has_several_zones: bool,
    pieces: Pieces,
    neighbours: BTreeMap<NodeId, Neighbour>,
    /// The state of the calls to the current home.
    link: HomeLink,
    upstream_runs: UpstreamRuns,
    turn_requests: TurnRequests,
    readers: Readers,
    /// The pieces for which readers still wait although a peer offers them.
    stalled: StalledPieces,
    /// The state of the trial that compares the upstream's rate with the peers'.
    trial: TrialState,
    /// Whether the last trial has found the upstream far faster than the peers. It is `None` unless
    /// a result waits for `poll_upstream_won_trial` to take it.
    has_upstream_won_trial: Option<bool>,
    unannounced: UnannouncedPieces,
    alarm: Alarm,
    actions: VecDeque<Action>,
    rng: StdRng,
}

/// The blob's readers, and how far ahead of them pieces are fetched.
#[derive(Debug, Default)]
struct Readers {
    waiting: BTreeMap<ReaderId, WaitingReader>,
    /// Whether the blob is being prefetched.
    is_prefetch: bool,
    /// The size of the *window*: the number of pieces that may be fetched ahead of the reader that
    /// has advanced furthest. `None` means that there is no limit.
    window_piece_count: Option<u32>,
    /// The index of the first piece beyond that window. It is `None` without a window, and while
    /// the rest of the blob must come in one response of the upstream (see `partial_read`).
    window_end: Option<u32>,
    /// Whether the upstream may refuse any request after the next one, for example because a token
    /// expires.
    prefers_single_request: bool,
}

/// The piece that a reader is waiting for, and since when.
#[derive(Clone, Copy, Debug)]
struct WaitingReader {
    piece: PieceIndex,
    since: Instant,
}

impl Downloader {
    /// Creates a downloader for a blob of which `stored_pieces` are already there. `rng_seed`
    /// determines its random choices, such as the jitter of backoffs.
    ///
    /// `homes` lists the homes to try, best first. It ends with this node, since a node that
    /// reaches no other member is its own home. If the list is empty, everything is fetched from
    /// the upstream.
    #[must_use]
    pub fn new(
        id: TaskId,
        geometry: Geometry,
        stored_pieces: Bitmap,
        homes: Vec<NodeId>,
        rng_seed: u64,
        now: Instant,
    ) -> Self {
        let mut downloader = Self {
            id,
            tuning: Tuning::DEFAULT,
            geometry,
            pieces_per_batch_min: 1,
            has_several_zones: false,
            upstream_runs: UpstreamRuns::new(&stored_pieces, now),
            pieces: Pieces::new(stored_pieces),
            neighbours: BTreeMap::new(),
            link: HomeLink::new(homes, now),
            turn_requests: TurnRequests::default(),
            readers: Readers::default(),
            stalled: StalledPieces::default(),
            trial: TrialState::Idle,
            has_upstream_won_trial: None,
            unannounced: UnannouncedPieces::default(),
            alarm: Alarm::new(now),
            actions: VecDeque::new(),
            rng: StdRng::seed_from_u64(rng_seed),
        };
        downloader.do_due_work(now);
        downloader
    }

    /// Overrides [`Tuning::DEFAULT`]. Call this before the first event.
    pub fn set_tuning(&mut self, tuning: Tuning) {
        self.tuning = tuning;
    }

    /// Tells the pull that its task is one part of a file, and that the whole file has `length`
    /// bytes. The pull's batches are then at least as large as the pieces that the whole file would
    /// have. Call this before the first event.
    pub(crate) fn set_whole_file_length(&mut self, length: u64) {
        self.pieces_per_batch_min = batch::piece_count_min_for_part(&self.geometry, length);
    }

    /// Sets whether the agent is free of a limit on its download rate. Only then may a slow run be
    /// hedged, and the upstream replace slow peers. Neither helps if the agent's own bandwidth
    /// limit is what makes the run or the peers slow.
    pub fn set_has_no_bandwidth_limit(&mut self, has_no_bandwidth_limit: bool) {
        self.upstream_runs.has_no_bandwidth_limit = has_no_bandwidth_limit;
    }

    /// Returns how many runs this node may open at this pull's upstream, in addition to the one
    /// that a client needs. The reader of a large file uses them to start later parts early.
    #[must_use]
    pub fn extra_runs_max(&self) -> usize {
        // `advice` is what this node has learnt about the upstream from all of its pulls. The flag
        // is set when the upstream's rate limits have brought this node down to one run.
        if self.upstream_runs.advice.is_limited_to_one_run {
            0
        } else {
            self.upstream_runs.all_pulls_runs_max.max(2) - 1
        }
    }

    /// The task's id.
    #[must_use]
    pub fn id(&self) -> TaskId {
        self.id
    }

    /// The pieces that are verified and stored.
    #[must_use]
    pub fn stored_pieces(&self) -> &Bitmap {
        self.pieces.stored()
    }

    /// The blob's piece layout.
    #[must_use]
    pub fn geometry(&self) -> Geometry {
        self.geometry
    }

    /// The known peers and the pieces that each offers.
    pub fn neighbours(&self) -> impl Iterator<Item = (NodeId, &Bitmap)> {
        self.neighbours
            .iter()
            .map(|(peer, neighbour)| (*peer, neighbour.offered()))
    }

    /// The current home.
    #[must_use]
    pub fn home(&self) -> Option<NodeId> {
        self.link.home()
    }

    /// The current home, if this node is registered with it.
    #[must_use]
    pub fn registered_home(&self) -> Option<NodeId> {
        self.link.registered_home()
    }

    /// Whether every piece is stored.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.pieces.stored().is_full()
    }

    /// Returns the next action.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Returns the next deadline for [`Self::handle_timeout`].
    pub fn poll_timeout(&mut self, now: Instant) -> Instant {
        let deadline = self
            .alarm
            .deadline()
            .unwrap_or_else(|| self.next_deadline(now));
        // The alarm may postpone the deadline slightly, to rule out a busy loop.
        self.alarm.set(deadline)
    }

    // === inputs: the home ===

    /// Handles the response to a Register.
    pub(crate) fn handle_registered(
        &mut self,
        home: NodeId,
        response: &RegisterResponse,
        now: Instant,
    ) {
        // A Register lists the runs in progress, and the home grants leases for them, which
        // `move_to_new_leases` attaches to the runs. A late response from a higher-ranked home
        // normally makes this node switch to that home. But that would stop any run that began
        // after the Register was sent, so `record_registered` keeps the current home if there is
        // such a run.
        let has_run_started_since = |sent_at| self.upstream_runs.has_run_started_since(sent_at);
        let is_current_home =
            self.link
                .record_registered(home, self.pieces.stored(), has_run_started_since, now);
        if is_current_home {
            // If the upstream ignores ranges, the Register may have asked for a lease on the whole
            // blob (`no_ranges`).
            self.start_whole_run_if_leased(&response.leases, now);
            let stop_actions = self
                .upstream_runs
                .move_to_new_leases(home, &response.leases);
            self.actions.extend(stop_actions);
            self.open_sessions_with(&response.neighbours, now);
        }
        self.do_due_work(now);
    }

    /// Handles the response to a PullPiece.
    pub(crate) fn handle_pull_piece_response(
        &mut self,
        home: NodeId,
        response: PullPieceResponse,
        now: Instant,
    ) {
        let is_current_home = self.link.record_pull_piece_response(home, now);
        match response {
            // Ignore a former home. A lease that it has granted expires, or is revoked when this
            // node registers there again.
            _ if !is_current_home => {}
            PullPieceResponse::Lease(lease) => {
                // A peer *withholds* a piece if it offers the piece, but has left this node's
                // request for a turn unanswered for `Tuning::withhold_timeout_min`. If this lease
                // is for an urgent piece that a peer withholds, the peer's offers are forgotten, so
                // that the reader does not wait for that peer again at each further piece.
                self.forget_withheld_offers(lease.pieces.first, now);
                let next_call_at = self.start_leased_run(home, lease, now);
                self.start_trial_if_requested(lease.pieces);
                self.link.schedule_pull_piece(next_call_at);
            }
            PullPieceResponse::Pieces(holders) => {
                self.add_holders_named_by_home(&holders, now);
                // If the call was about an urgent piece and one of the holders has it, the node
                // waits for `urgent_retry_delay` before it asks for a lease on that piece again.
                self.link.pull_piece_calls.record_urgent_piece_holders(
                    &holders,
                    self.tuning.urgent_retry_delay,
                    now,
                );
                self.link.schedule_pull_piece(now + times::PULSE);
            }
            PullPieceResponse::Wait {
                retry_after,
                neighbours,
                paused,
            } => {
                self.link.pull_piece_calls.told_to_wait_at = Some(now);
                self.upstream_runs.apply_pause(paused, now);
                self.open_sessions_with(&neighbours, now);
                // The bounds keep a faulty home from causing a busy loop or stalling the pull.
                let delay = retry_after.clamp(times::REPEAT_DELAY_MIN, times::TIMEOUT);
                // If the node's limit on runs kept the last call from asking for a lease, and now
                // allows one, ask immediately.
                let at_once =
                    self.link.pull_piece_calls.is_at_run_limit && self.node_allows_another_run();
                self.link
                    .schedule_pull_piece(if at_once { now } else { now + delay });
            }
            // The home believes that this node has all pieces. If some are missing after all, the
            // node asks again, and the delay prevents a busy loop.
            PullPieceResponse::Finish { .. } => self.link.schedule_pull_piece(now + times::GONE),
        }
        self.do_due_work(now);
    }

    /// Handles the response to a ReportPiece. `lease` is the lease that the report was about, if
    /// any.
    pub(crate) fn handle_report_piece_response(
        &mut self,
        home: NodeId,
        lease: Option<LeaseId>,
        response: ReportPieceResponse,
        now: Instant,
    ) {
        let is_current_home = self.link.record_report_piece_response(home, now);
        if let Some(lease) = lease {
            let stop_actions = self
                .upstream_runs
                .apply_lease_state((home, lease), response.lease);
            self.actions.extend(stop_actions);
            if is_current_home && response.lease == LeaseState::Over {
                // Ask for the next run. Calls about an urgent piece normally keep a minimum
                // interval. In a partial read, `is_due_at_once` exempts this call from it.
                self.link.schedule_pull_piece(now);
                self.link.pull_piece_calls.is_due_at_once |= self.wants_only_some_pieces();
            }
        }
        self.do_due_work(now);
    }

    /// Handles a failed call to a home.
    pub(crate) fn handle_home_failed(&mut self, home: NodeId, error: &TrackerError, now: Instant) {
        self.link.record_failure(home, error, now);
        self.do_due_work(now);
    }

    // === inputs: pieces ===

    /// Handles pieces from a peer, after they have been stored. They may be fewer than requested.
    pub fn handle_stored_pieces(&mut self, peer: NodeId, pieces: PieceRange, now: Instant) {
        let neighbour = self.neighbours.get_mut(&peer);
        let target_batch_time = self.tuning.batch_time;
        let pending_request = neighbour
            .and_then(|neighbour| neighbour.record_delivery(pieces, target_batch_time, now));
        for piece in pieces.iter() {
            self.record_arrival(piece, now);
        }
        if let Some((requested, duration)) = pending_request {
            self.stalled.record_transfer_time(duration);
            // The peer may have sent only the start of the batch. The rest must be requested again.
            if requested != pieces {
                self.requeue([requested]);
            }
        }
        self.record_imports_arrived(peer, pieces);
        self.do_due_work(now);
    }

    /// The neighbours with a pending turn or piece.
    pub(crate) fn awaited_neighbours(&self) -> impl Iterator<Item = NodeId> {
        let neighbours = self.neighbours.iter();
        neighbours.filter_map(|(peer, neighbour)| (!neighbour.is_idle()).then_some(*peer))
    }

    /// Whether a request to a neighbour or to the upstream is open.
    pub(crate) fn is_transferring(&self) -> bool {
        !self.upstream_runs.is_idle() || self.awaited_neighbours().next().is_some()
    }

    /// Leaves the `silent` members, and adds `slack` to the deadlines for the others.
    pub(crate) fn handle_pulse(
        &mut self,
        silent: &BTreeSet<NodeId>,
        slack: Duration,
        now: Instant,
    ) {
        self.stalled.slack = slack;
        for member in silent {
            self.link.leave_if_home(*member, now);
            self.fail_requests_to(*member, ErrorKind::Silent, now);
        }
        self.expire_batches(now);
        self.do_due_work(now);
    }

    /// Whether a home has failed, and no other has responded since.
    pub(crate) fn has_home_failed(&self) -> bool {
        self.link.has_home_failed
    }

    /// Handles the failure of the request to `peer` for the batch that starts at `piece`. `kind` is
    /// `None` if the peer was only busy.
    pub fn handle_batch_failed(
        &mut self,
        peer: NodeId,
        piece: PieceIndex,
        kind: Option<ErrorKind>,
        now: Instant,
    ) {
        let Some(neighbour) = self.neighbours.get_mut(&peer) else {
            return;
        };
        // Ignore the response to a request that was cancelled or has timed out.
        let Some(pieces) = neighbour.record_batch_failure(piece, kind, now, &mut self.rng) else {
            return;
        };
        if kind == Some(ErrorKind::NotFound) && neighbour.forget_offer(piece) {
            self.pieces.remove_offer(piece);
        }
        self.requeue([pieces]);
        // A peer that has sent wrong bytes is not trusted with any other piece.
        if kind == Some(ErrorKind::Mismatch) {
            self.forget_offers(peer);
        }
        if let Some(kind) = kind {
            self.blame(
                peer,
                vec![PieceRange {
                    first: piece,
                    count: 1,
                }],
                kind,
            );
        }
        self.do_due_work(now);
    }

    /// Handles a completed upload to a neighbour, which may allow the next run. A piece is
    /// *unshared* if this node has fetched it from the upstream, a neighbour lacks it, and no
    /// neighbour has downloaded it yet. The node normally starts no further run while an unshared
    /// piece was fetched at least `Tuning::unshared_piece_wait_max` ago, but less than
    /// `times::GONE` ago.
    pub fn handle_uploaded(&mut self, pieces: PieceRange, now: Instant) {
        for piece in pieces.iter() {
            self.upstream_runs.record_upload(piece);
        }
        self.do_due_work(now);
    }

    // === inputs: readers and time ===

    /// Records that a reader is waiting for `piece`.
    pub fn handle_reader_waiting(&mut self, reader: ReaderId, piece: PieceIndex, now: Instant) {
        let waiting = self
            .readers
            .waiting
            .entry(reader)
            .or_insert(WaitingReader { piece, since: now });
        if waiting.piece != piece {
            *waiting = WaitingReader { piece, since: now };
        }
        self.move_window(now);
        self.do_due_work(now);
    }

    /// Records that a reader no longer waits, because it has its piece or its client has
    /// disconnected.
    pub fn handle_reader_gone(&mut self, reader: ReaderId, now: Instant) {
        self.readers.waiting.remove(&reader);
        self.do_due_work(now);
    }

    /// Sets whether the blob is being prefetched, which here includes any fetch without a reader. A
    /// prefetch requests little from peers, which leaves the bandwidth for the blobs that clients
    /// are reading.
    pub fn set_is_prefetch(&mut self, is_prefetch: bool, now: Instant) {
        if self.readers.is_prefetch != is_prefetch {
            self.readers.is_prefetch = is_prefetch;
            // A prefetch is allowed no run while the upstream rate-limits this node. So a pull that
            // stops being a prefetch may now be allowed to ask for a lease.
            if self.link.pull_piece_calls.is_at_run_limit {
                self.link.schedule_pull_piece(now);
            }
            self.do_due_work(now);
        }
    }

    /// Handles an expired deadline.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.do_due_work(now);
    }

    // === shared by all inputs ===

    /// Records a stored piece, cancels the other requests for it, and queues its announcement.
    fn record_arrival(&mut self, piece: PieceIndex, now: Instant) {
        let mut cancelled = Vec::new();
        for (peer, neighbour) in &mut self.neighbours {
            if let Some(pieces) = neighbour.cancel(piece) {
                let peer = *peer;
                let piece = pieces.first;
                self.actions.push_back(Action::CancelBatch { peer, piece });
                cancelled.push(pieces);
            }
        }
        // A cancelled batch may have included other pieces that are still missing.
        self.requeue(cancelled);
        if self.pieces.mark_stored(piece) {
            self.unannounced
                .add(piece, now + self.tuning.announce_delay);
            self.link.queue_report(piece);
        }
    }

    /// Makes a full *pass* over the task's state after an event: due calls are sent, turns are
    /// requested from peers, runs continue and expired waits end.
    fn do_due_work(&mut self, now: Instant) {
        self.alarm.record_work(now);
        self.upstream_runs.partial_read_reader_count = if self.wants_only_some_pieces() {
            self.readers.waiting.len()
        } else {
            0
        };
        if self.is_complete() {
            self.upstream_runs.stop_all(&mut self.actions);
            for (peer, neighbour) in &mut self.neighbours {
                if neighbour.clear_turn_request() {
                    self.actions
                        .push_back(Action::WithdrawTurnRequest { peer: *peer });
                }
            }
        }
        // The calls to the home come last, so that they describe the state after all other steps.
        self.announce_pieces(now);
        self.drive_fallback(now);
        self.request_due_turns(now);
        self.drive_runs(now);
        self.drive_link(now);
    }

    /// Clamps a range that another member has sent to this blob's pieces. Returns `None` if no
    /// piece is left.
    fn clamp_to_blob(&self, range: PieceRange) -> Option<PieceRange> {
        let count = range
            .end()
            .min(self.geometry.pieces())
            .saturating_sub(range.first.0);
        (count > 0).then_some(PieceRange {
            first: range.first,
            count,
        })
    }

    /// Reports to the home that `peer` has failed to deliver `pieces`. `pieces` is empty if a
    /// session or a request for a turn has failed.
    fn blame(&mut self, peer: NodeId, pieces: Vec<PieceRange>, kind: ErrorKind) {
        // An unreachable home cannot receive a complaint about itself. A home that has failed in
        // another way, such as by lacking a piece that it has offered, must receive one. Otherwise
        // it would go on counting itself as a holder of that piece, and so would grant no lease for
        // it.
        let can_be_told = |home: &NodeId| {
            *home != peer || !matches!(kind, ErrorKind::Unreachable | ErrorKind::Silent)
        };
        if let Some(home) = self.link.registered_home().filter(can_be_told) {
            let request = ClientErrorRequest {
                task: self.id,
                peer,
                pieces,
                kind,
            };
            self.actions.push_back(Action::Blame { home, request });
            // The home may know another holder.
            self.link.pull_piece_calls.is_due_at_once = true;
        }
    }

    /// Whether silence may count as a failure. After this node has been frozen or starved of CPU,
    /// the peers' responses may still be waiting unread, and healthy peers would be blamed.
    fn may_judge_silence(&self, now: Instant) -> bool {
        self.alarm.late_wake_up_grace_end(now).is_none()
    }

    /// Returns the earliest time at which any timer of the task expires. The task wakes after at
    /// most `times::TIMEOUT`, even without a timer.
    fn next_deadline(&self, now: Instant) -> Instant {
        let latest_deadline = now + times::TIMEOUT;
        if self.is_complete() && self.unannounced.is_empty() {
            return latest_deadline;
        }
        let backoff_ends = self
            .neighbours
            .values()
            .filter_map(|neighbour| neighbour.backoff_end(now));
        let fallback_deadlines = self
            .readers
            .waiting
            .values()
            .filter_map(|waiting| self::stall::fallback_deadline(waiting.since, now));
        [
            Some(latest_deadline),
            self.unannounced.due_at(),
            self.alarm.late_wake_up_grace_end(now),
        ]
        .into_iter()
        .flatten()
        .chain(backoff_ends)
        .chain(fallback_deadlines)
        .chain(self.stalled.deadline(&self.tuning).filter(|at| *at > now))
        .chain(self.link.deadlines(now))
        .chain(self.upstream_runs.deadlines(now))
        .min()
        .unwrap_or(latest_deadline)
    }

    /// Announces the new pieces to neighbours when that is due, or immediately if the task is
    /// complete.
    fn announce_pieces(&mut self, now: Instant) {
        let is_due = self.unannounced.due_at().is_some_and(|at| at <= now);
        let is_last_announcement = self.is_complete() && !self.unannounced.is_empty();
        if !is_due && !is_last_announcement {
            return;
        }
        let pieces = self.unannounced.take();
        // Skip neighbours that already have all of these pieces.
        let lacks_any = |neighbour: &Neighbour| {
            neighbour.has_session() && pieces.iter().any(|piece| !neighbour.offers(*piece))
        };
        let peers: Vec<NodeId> = self
            .neighbours
            .iter()
            .filter(|(_, neighbour)| lacks_any(neighbour))
            .map(|(peer, _)| *peer)
            .collect();
        if !peers.is_empty() {
            // `Have` offers the pieces to these peers. `gather` merges consecutive pieces into
            // ranges.
            self.actions.push_back(Action::Have {
                peers,
                pieces: PieceRange::gather(pieces),
            });
        }
    }
}

#[cfg(test)]
mod tests;
