//! The state of the runs that this node fetches from the upstream, and the reports that the home
//! gets about them. `run` has the state of one run, `runs` decides when runs start and end,
//! `events` handles their responses, `hedge` replaces slow ones, and `tail` speeds up a long one.
//!
//! A run is read on *credit*: the code that does the IO reads only the pieces that
//! [`Action::ReadBatch`] allows. A piece is *in flight* from that permission until it is stored.
//! The downloader can thus stop reading a response for a while, and can bound the pieces that wait
//! in memory for the disk. A run stops being *open* once both of these hold: at most
//! `READ_AHEAD_PIECES` of its pieces are left, and every piece that is left is in flight.
//!
//! A *report* is a `ReportPiece` call, which renews or releases a run's lease. The *registry* is
//! the upstream, of whatever kind. In a lease `(NodeId, LeaseId)`, the node is the home that has
//! granted it.

mod events;
mod hedge;
mod run;
mod runs;
mod tail;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use darter_tracker::{
    Bitmap, Lease, LeaseId, LeaseState, NodeId, Pause, PieceIndex, PieceRange, RegisterRequest,
    UpstreamKey,
};

use self::run::{ResponseExtent, ResponseState, Run, RunPurpose};
use super::action::{Action, RunId};
use crate::concurrency::{UpstreamAdvice, UpstreamSample};
use crate::home::lease::{READ_AHEAD_PIECES, SOLE_DOWNLOADER_RUNS_MAX};
use crate::retry::{ErrorClass, RetryPolicy};
use crate::times;

/// How long a run may wait for its first byte before it fails and loses its lease. It allows for a
/// cold object store behind two redirects. Until the registry has quickly served part of the blob,
/// `UpstreamRuns::record_preparing` restarts this time, for up to [`times::LONGEST_WAIT`] in all.
pub const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(10);

/// How often a run renews its lease. A second home takes a fetcher for gone after `times::SILENCE`.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(300);

/// Limit on the batches of a run that the code that does the IO may read but has not yet passed to
/// `handle_upstream_pieces`. Each batch has at least one piece.
pub const READ_AHEAD_BATCHES_MAX: u32 = READ_AHEAD_PIECES;

/// Limit on concurrent runs for partial reads, in which clients want only ranges of the blob. A
/// `Register` call lists this node's runs, so that a new home can grant leases for them. The limit
/// is one less than that call can list, because `may_start_any_run` allows one extra run.
const PARTIAL_READ_RUNS_MAX: usize = RegisterRequest::RUNS_MAX - 1;

const _: () = assert!(
    SOLE_DOWNLOADER_RUNS_MAX <= RegisterRequest::RUNS_MAX,
    "a Register must be able to list all runs"
);

/// The runs of one task, and what the task's pull has learnt about its upstream.
#[derive(Debug)]
pub(super) struct UpstreamRuns {
    runs: BTreeMap<RunId, Run>,
    last_run_id: u64,
    /// The number of runs that this node's other tasks have at the same upstream.
    pub(super) other_pulls_run_count: usize,
    /// The limit on the runs of all of this node's tasks at that upstream.
    pub(super) all_pulls_runs_max: usize,
    /// What the node has learnt about this upstream from all of its pulls.
    pub(super) advice: UpstreamAdvice,
    /// Measurements of the upstream that the node has yet to collect for its `advice`.
    pub(super) sample: UpstreamSample,
    /// Whether the agent has no limit on its download rate. Only then may slow runs be hedged, and
    /// slow peers replaced by the upstream.
    pub(super) has_no_bandwidth_limit: bool,
    /// Whether the requests of the pull's current clients allow tail runs. A request whose headers
    /// the client has signed, as for S3, does not.
    may_fetch_tails: bool,
    /// Whether a tail run has failed in a way that the next one would too.
    refuses_tails: bool,
    /// The rate that `hedge` takes as usual when it judges whether a run is slow: that of the last
    /// run that has finished or was hedged. The unit is pieces per [`times::TIMEOUT`], and a rate
    /// in that unit is called a *pace*.
    usual_pieces_per_timeout: Option<u32>,
    /// The number of waiting readers in a partial read, and 0 in other pulls. Each would have a
    /// request of its own without the agent, so each may have a run.
    pub(super) partial_read_reader_count: usize,
    /// Fetched pieces that no neighbour has taken, with their fetch time. Entries expire after
    /// [`times::GONE`], so idle neighbours cannot stop this node from fetching.
    awaiting_upload: BTreeMap<PieceIndex, Instant>,
    /// The pieces that this node has never uploaded, and that no neighbour is known to hold. They
    /// have come from the upstream or from another zone, or were stored before the pull began.
    unshared: BTreeSet<PieceIndex>,
    /// Decides when a failed request is retried, and when the pull gives up.
    pub(super) retry_policy: RetryPolicy,
    /// The time of the last failure that `retry_policy` has counted, or `None` if that failure
    /// came without a pause.
    paused_at: Option<Instant>,
    /// Whether the registry responds to a range request with the whole blob.
    ignores_ranges: bool,
    /// Whether a lease for the whole blob is being requested, or is about to be.
    pub(super) wants_whole_lease: bool,
    /// Whether the registry has begun a response quickly, which shows that it has the blob. The
    /// first bytes of each run update this field. They count as quick unless the run was preparing
    /// and took at least half of `FIRST_BYTE_TIMEOUT` to begin. While this is set, no further run
    /// counts as preparing.
    has_responded_quickly: bool,
    /// When the home last reported that the registry is working on another member's request.
    preparing_elsewhere_at: Option<Instant>,
    /// Leases that ended early and must be released, with any pause that the registry asked for.
    releases: VecDeque<PendingRelease>,
}

/// A lease that the next report to its home gives back.
#[derive(Debug)]
struct PendingRelease {
    home: NodeId,
    lease: LeaseId,
    /// The end of the pause that the registry asked for when the lease's run failed.
    paused_until: Option<Instant>,
}

impl UpstreamRuns {
    pub(super) fn start(
        &mut self,
        lease: Option<(NodeId, LeaseId)>,
        pieces: PieceRange,
        now: Instant,
    ) -> Vec<Action> {
        self.last_run_id += 1;
        let run = RunId(self.last_run_id);
        self.runs.insert(
            run,
            Run {
                lease,
                pieces,
                purpose: RunPurpose::Regular,
                next_piece: pieces.first.0,
                credited_piece_count: 0,
                has_unreported_pieces: false,
                reported_to_home_at: now,
                started_at: now,
                first_piece_at: None,
                last_piece_at: now,
                measured_since: now,
                measured_from_piece: pieces.first.0,
                last_active: now,
                response: ResponseState::Awaited,
                extent: ResponseExtent::EndsWithRun,
            },
        );
        vec![Action::StartRun { run, pieces }]
    }

    /// Starts a run without a lease, for pieces that another run covers as well.
    fn start_redundant_run(
        &mut self,
        purpose: RunPurpose,
        pieces: PieceRange,
        now: Instant,
    ) -> Vec<Action> {
        let actions = self.start(None, pieces, now);
        if let Some(run) = self.runs.get_mut(&RunId(self.last_run_id)) {
            run.purpose = purpose;
        }
        actions
    }

    /// Starts a single run for the whole blob. If there is a home, [`Self::move_to_new_leases`]
    /// adds the lease.
    pub(super) fn start_whole(&mut self, piece_count: u32, now: Instant) -> Vec<Action> {
        let actions = self.start(
            None,
            PieceRange {
                first: PieceIndex(0),
                count: piece_count,
            },
            now,
        );
        if let Some(run) = self.runs.get_mut(&RunId(self.last_run_id)) {
            run.extent = ResponseExtent::WholeBlob;
        }
        actions
    }

    pub(super) fn ignores_ranges(&self) -> bool {
        self.ignores_ranges
    }

    /// Whether this node is reading a whole-blob response.
    pub(super) fn has_whole_blob_run(&self) -> bool {
        self.runs.values().any(Run::reads_whole_blob)
    }

    /// Records that the registry has not started to respond to a run. The code that does the IO
    /// repeats this while it waits, and each time the run's `FIRST_BYTE_TIMEOUT` starts again. But
    /// if the registry has served part of the blob quickly, it has the blob. The run then does not
    /// count as preparing, and its timeout keeps running.
    pub(super) fn record_preparing(&mut self, run: RunId, now: Instant) {
        if let Some(state) = self.runs.get_mut(&run)
            && !self.has_responded_quickly
        {
            state.response = ResponseState::Preparing;
            state.last_active = now;
        }
    }

    /// Whether a registry is still preparing a response, for this node or another. The home's
    /// report about another node counts for `times::TIMEOUT`.
    pub(super) fn is_preparing_for_any_member(&self, now: Instant) -> bool {
        let is_preparing_elsewhere = self
            .preparing_elsewhere_at
            .is_some_and(|at| now.saturating_duration_since(at) < times::TIMEOUT);
        is_preparing_elsewhere || self.runs.values().any(Run::is_preparing)
    }

    /// Whether a run's response has begun, and the run was last active within `times::TIMEOUT`.
    pub(super) fn is_receiving(&self, now: Instant) -> bool {
        self.runs.values().any(|run| {
            run.response == ResponseState::Streaming && now < run.last_active + times::TIMEOUT
        })
    }

    /// Whether `run` is a hedge or a tail run, whose pieces another run covers as well.
    pub(super) fn is_redundant(&self, run: RunId) -> bool {
        self.runs.get(&run).is_some_and(Run::is_hedge_or_tail)
    }

    /// Forgets a run, and releases its lease.
    pub(super) fn abandon(&mut self, run: RunId) {
        let lease = self.runs.remove(&run).and_then(|state| state.lease);
        self.queue_release(lease, None);
    }

    /// Releases an unneeded lease.
    pub(super) fn release_lease(&mut self, lease: Option<(NodeId, LeaseId)>) {
        self.queue_release(lease, None);
    }

    /// Ends runs with no wanted pieces left, once their pieces in flight have arrived. `unwanted`
    /// is `None` if the pull wants the whole blob.
    fn end_unwanted(&mut self, unwanted: Option<&Bitmap>) -> Vec<Action> {
        let is_unwanted = |run: &Run| {
            run.credited_piece_count == 0
                && run.next_piece < run.pieces.end()
                && !run.is_wanted(unwanted)
        };
        let unwanted_runs: Vec<RunId> = self
            .runs
            .iter()
            .filter(|(_, run)| is_unwanted(run))
            .map(|(id, _)| *id)
            .collect();
        for run in &unwanted_runs {
            self.abandon(*run);
        }
        unwanted_runs
            .into_iter()
            .map(|run| Action::StopRun { run })
            .collect()
    }

    pub(super) fn new(stored_pieces: &Bitmap, now: Instant) -> Self {
        Self {
            runs: BTreeMap::new(),
            last_run_id: 0,
            other_pulls_run_count: 0,
            all_pulls_runs_max: 1,
            advice: UpstreamAdvice::default(),
            sample: UpstreamSample::default(),
            has_no_bandwidth_limit: true,
            may_fetch_tails: false,
            refuses_tails: false,
            usual_pieces_per_timeout: None,
            partial_read_reader_count: 0,
            awaiting_upload: BTreeMap::new(),
            unshared: stored_pieces.iter().collect(),
            retry_policy: RetryPolicy::new(stored_pieces.count(), now),
            paused_at: None,
            ignores_ranges: false,
            wants_whole_lease: false,
            has_responded_quickly: false,
            preparing_elsewhere_at: None,
            releases: VecDeque::new(),
        }
    }

    /// Records a stored piece of `run`.
    pub(super) fn record_piece(&mut self, run: RunId, piece: PieceIndex, now: Instant) {
        self.retry_policy.record_upstream_piece();
        self.record_progress(run, now);
        self.awaiting_upload.insert(piece, now);
        self.unshared.insert(piece);
        if let Some(state) = self.runs.get_mut(&run) {
            state.next_piece = state.next_piece.max(piece.0 + 1);
            state.credited_piece_count = state.credited_piece_count.saturating_sub(1);
            state.has_unreported_pieces = true;
            state.last_piece_at = now;
            if state.next_piece >= state.pieces.end() {
                // An elapsed time of zero would give an infinite pace. `REPEAT_DELAY_MIN` is used
                // here only because it is short.
                let elapsed = now
                    .saturating_duration_since(state.started_at)
                    .max(times::REPEAT_DELAY_MIN);
                let pace = (times::TIMEOUT * state.pieces.count).div_duration_f64(elapsed);
                self.usual_pieces_per_timeout = Some(pace as u32);
            }
        }
    }

    /// Records that bytes of `run` have arrived.
    pub(super) fn record_progress(&mut self, run: RunId, now: Instant) {
        if let Some(state) = self.runs.get_mut(&run) {
            if state.response != ResponseState::Streaming {
                let delay = now.saturating_duration_since(state.started_at);
                self.has_responded_quickly =
                    !state.is_preparing() || delay < FIRST_BYTE_TIMEOUT / 2;
                state.measured_since = now;
            }
            state.response = ResponseState::Streaming;
            state.last_active = now;
        }
    }

    /// Ends a failed run. With `has_other_credentials`, the next run uses another client's
    /// credentials.
    pub(super) fn record_failure(
        &mut self,
        run: RunId,
        error_class: ErrorClass,
        has_other_credentials: bool,
        now: Instant,
    ) {
        let Some(state) = self.runs.remove(&run) else {
            return;
        };
        self.sample.has_unserved_run |=
            error_class == ErrorClass::Down && state.response != ResponseState::Streaming;
        // Another run is still delivering these pieces, so the failure does not count towards
        // giving up.
        if state.is_hedge_or_tail() {
            if state.purpose == RunPurpose::Tail {
                self.record_tail_failure(error_class, now);
            }
            self.sample.record_failure(error_class);
            return;
        }
        if error_class == ErrorClass::IgnoresRanges && !has_other_credentials {
            // The run's lease is not released here. It ends when this node asks the home for a
            // lease for the whole blob.
            self.ignores_ranges = true;
            return;
        }
        self.sample.record_failure(error_class);
        // A pause applies to the credentials that received it, so it does not delay another
        // client's.
        let pause = if has_other_credentials {
            None
        } else {
            error_class.pause()
        };
        self.queue_release(
            state.lease,
            pause.map(|pause| now + pause.min(times::BACKOFF_MAX)),
        );
        match pause {
            // This run was already under way when another run was told to pause. The registry may
            // tell many runs to pause at once, and only the first of them counts as a failure.
            Some(pause) if self.paused_at.is_some_and(|at| state.started_at < at) => {
                // Early in a pull, the agent holds back a client's response headers while it waits
                // for the first bytes (`retry::HEADERS_DELAY_MAX`). If the pause would use up that
                // wait, the upstream counts as failing now. The pull can then give up while the
                // client can still be sent the upstream's 429 or 503.
                self.retry_policy.mark_failing_if_long_pause(pause, now);
                self.retry_policy.defer_requests_until(now + pause);
            }
            _ => {
                self.paused_at = pause.map(|_| now);
                self.retry_policy
                    .record_failure(error_class, has_other_credentials, now);
            }
        }
    }

    /// Applies a pause that the home has reported, capped at [`times::STALE`]. The home is asked
    /// again within that time, and can then report the rest of a longer pause.
    pub(super) fn apply_pause(&mut self, pause: Option<Pause>, now: Instant) {
        if let Some(pause) = pause {
            self.retry_policy
                .defer_requests_until(now + pause.left.min(times::STALE));
            // A member whose registry is preparing a response reports a short pause to the home
            // again and again (see `take_due_report`). Any pause of up to `GONE` is taken for such
            // a report. Waiting for that response must not count as a stall of this pull.
            if pause.left <= times::GONE {
                self.preparing_elsewhere_at = Some(now);
            }
        }
    }

    /// The pieces that the runs have yet to deliver. Hedges and tail runs are left out.
    pub(super) fn outstanding_ranges(&self) -> Vec<PieceRange> {
        let remaining = |run: &Run| PieceRange {
            first: PieceIndex(run.next_piece),
            count: run.pieces.end().saturating_sub(run.next_piece),
        };
        self.runs
            .values()
            .filter(|run| !run.is_hedge_or_tail())
            .map(remaining)
            .filter(|remaining| remaining.count > 0)
            .collect()
    }

    /// Moves the runs to the `leases` with which `home` has responded to a `Register` call, and
    /// truncates the runs to match. `home` may be a new home or the same as before. Runs for which
    /// it has granted no lease stop. Leases for runs that have already ended are released, or the
    /// home would wait for them to expire.
    pub(super) fn move_to_new_leases(&mut self, home: NodeId, leases: &[Lease]) -> Vec<Action> {
        // The `Register` call has ended this node's earlier leases from `home`, and a former home's
        // leases need not be released.
        self.releases.clear();
        let mut stopped = Vec::new();
        self.runs.retain(|id, run| {
            // A finished run needs no `StopRun`.
            let is_finished = run.next_piece >= run.pieces.end();
            let is_within_run = |lease: &&Lease| {
                run.pieces.contains(lease.pieces.first) && lease.pieces.end() <= run.pieces.end()
            };
            let is_usable = |lease: &&Lease| {
                !run.is_hedge_or_tail() && (is_finished || run.next_piece < lease.pieces.end())
            };
            let Some(lease) = leases.iter().find(is_within_run).filter(is_usable) else {
                if !is_finished {
                    tracing::debug!(%home, run = ?id, "run not leased by the new home");
                    stopped.push(Action::StopRun { run: *id });
                }
                return false;
            };
            run.lease = Some((home, lease.id));
            if !run.reads_whole_blob() {
                if lease.pieces.end() < run.pieces.end() {
                    run.extent = ResponseExtent::BeyondRun;
                }
                run.pieces.count = lease.pieces.end() - run.pieces.first.0;
            }
            run.has_unreported_pieces = true;
            true
        });
        for lease in leases {
            let lease = Some((home, lease.id));
            if !self.runs.values().any(|run| run.lease == lease) {
                self.queue_release(lease, None);
            }
        }
        stopped
    }

    /// Records that a neighbour has taken `piece`.
    pub(super) fn record_upload(&mut self, piece: PieceIndex) {
        self.mark_shared(piece);
        self.awaiting_upload.remove(&piece);
    }

    /// Records that `piece` has come from another zone, so that no neighbour has it yet.
    pub(super) fn mark_unshared(&mut self, piece: PieceIndex) {
        self.unshared.insert(piece);
    }

    /// Records that a peer has `piece`.
    pub(super) fn mark_shared(&mut self, piece: PieceIndex) {
        self.unshared.remove(&piece);
    }

    /// Whether any run will deliver `piece`.
    pub(super) fn will_deliver(&self, piece: PieceIndex) -> bool {
        self.runs.values().any(|run| run.will_deliver(piece))
    }

    /// Whether this pull's own limits allow another run. The runs of the node's other pulls are not
    /// counted here. The next run may start while the last pieces of the previous one are in
    /// flight, which avoids a gap, unless the upstream's rate limits have restricted this node to
    /// one run at a time.
    pub(super) fn own_limits_allow_another_run(&self, now: Instant) -> bool {
        let run_count = if self.advice.is_limited_to_one_run {
            self.outstanding_ranges().len()
        } else {
            self.open_run_count()
        };
        self.may_start_any_run(now) && run_count < self.concurrent_runs_max()
    }

    /// The number of runs that may be read concurrently. `SOLE_DOWNLOADER_RUNS_MAX` is the most
    /// that a home allows, and only to a task's sole downloader.
    pub(super) fn concurrent_runs_max(&self) -> usize {
        let runs = self.all_pulls_runs_max.min(SOLE_DOWNLOADER_RUNS_MAX);
        runs.max(self.partial_read_reader_count.min(PARTIAL_READ_RUNS_MAX))
    }

    /// Whether each fetched piece that no neighbour has taken has waited less than `wait_max`.
    pub(super) fn are_pieces_shared_within(&self, wait_max: Duration, now: Instant) -> bool {
        self.awaiting_upload
            .values()
            .all(|since| now.saturating_duration_since(*since) < wait_max)
    }

    /// The number of open runs (see `Run::counts_towards_limit`).
    pub(super) fn open_run_count(&self) -> usize {
        self.runs
            .values()
            .filter(|run| run.counts_towards_limit())
            .count()
    }

    /// The rates of the runs that have pieces left, in pieces per second.
    pub(super) fn pieces_per_second_by_run(&self) -> impl Iterator<Item = f64> {
        let is_measured = |run: &&Run| run.next_piece < run.pieces.end();
        self.runs
            .values()
            .filter(is_measured)
            .map(Run::pieces_per_second)
    }

    /// The number of open runs whose response the upstream is still preparing.
    pub(super) fn preparing_count(&self) -> usize {
        let open = self.runs.values().filter(|run| run.counts_towards_limit());
        open.filter(|run| run.is_preparing()).count()
    }

    /// Whether any fetched piece is still waiting for a neighbour to take it.
    pub(super) fn has_pieces_awaiting_upload(&self) -> bool {
        !self.awaiting_upload.is_empty()
    }

    /// Whether any current run started after `since`.
    pub(super) fn has_run_started_since(&self, since: Instant) -> bool {
        self.runs.values().any(|run| run.started_at > since)
    }

    /// Whether the task has no run. A finished run counts until it has been reported.
    pub(super) fn is_idle(&self) -> bool {
        self.runs.is_empty()
    }

    /// The pieces that the runs will deliver.
    pub(super) fn pending_pieces(&self) -> impl Iterator<Item = PieceIndex> + '_ {
        let runs = self.runs.values();
        runs.flat_map(|run| (run.next_piece..run.pieces.end()).map(PieceIndex))
    }

    /// Whether any registry request is allowed. One run beyond the concurrency limit may exist, to
    /// overlap with the end of another or to fetch a piece for which a reader has waited for
    /// `times::SILENCE`. A `Register` call must still be able to list all runs.
    pub(super) fn may_start_any_run(&self, now: Instant) -> bool {
        let runs_max = (self.concurrent_runs_max() + 1).min(RegisterRequest::RUNS_MAX);
        self.retry_policy.may_request(now) && self.runs.len() < runs_max
    }

    /// Applies the state that a home has reported for a lease. A run may have a new lease by now,
    /// from a home that this node left and returned to. The state of the old lease does not affect
    /// that run.
    pub(super) fn apply_lease_state(
        &mut self,
        lease: (NodeId, LeaseId),
        lease_state: LeaseState,
    ) -> Option<Action> {
        if lease_state != LeaseState::Over {
            return None;
        }
        let mut runs = self.runs.iter();
        let (&run, state) = runs.find(|(_, run)| run.lease == Some(lease))?;
        // A lease expires if its response stalls for a while, and the home may then lease the blob
        // to another member. This node still goes on reading a whole-blob response. The registry
        // ignores ranges, so a new response would start at the first byte and could stall at the
        // same place.
        if state.reads_whole_blob() && state.response == ResponseState::Streaming {
            return None;
        }
        // A run whose last piece has arrived needs no `StopRun`.
        let is_unfinished = self
            .runs
            .remove(&run)
            .is_some_and(|run| run.next_piece < run.pieces.end());
        if !is_unfinished {
            return None;
        }
        let (home, _) = lease;
        tracing::debug!(%home, ?run, "stopping a run whose lease has ended");
        Some(Action::StopRun { run })
    }

    /// Ends all runs, because the task is complete.
    pub(super) fn stop_all(&mut self, actions: &mut VecDeque<Action>) {
        for (run, state) in std::mem::take(&mut self.runs) {
            // A lease is released only if its run has unreported pieces, which the module `link`
            // adds to the same report. Any other lease ends by itself, once the home learns that
            // all pieces of that lease are stored.
            self.queue_release(state.lease.filter(|_| state.has_unreported_pieces), None);
            let has_response_left =
                state.next_piece < state.pieces.end() || state.extent == ResponseExtent::BeyondRun;
            if has_response_left {
                actions.push_back(Action::StopRun { run });
            }
        }
    }

    fn queue_release(&mut self, lease: Option<(NodeId, LeaseId)>, paused_until: Option<Instant>) {
        if let Some((home, lease)) = lease {
            self.releases.push_back(PendingRelease {
                home,
                lease,
                paused_until,
            });
        }
    }

    /// Returns the next report for `home`: new pieces, a renewal or a release.
    pub(super) fn take_due_report(&mut self, home: NodeId, now: Instant) -> Option<RunReport> {
        // A former home's leases need not be released.
        self.releases.retain(|release| release.home == home);
        if let Some(PendingRelease {
            lease,
            paused_until,
            ..
        }) = self.releases.pop_front()
        {
            let left = paused_until
                .map(|until| until.saturating_duration_since(now))
                .filter(|left| !left.is_zero());
            // The code that sends the call fills in the `UpstreamKey`, the hash that identifies the
            // registry, which this crate does not know.
            let pause = left.map(|left| Pause {
                registry: UpstreamKey::default(),
                left,
            });
            return Some(RunReport {
                lease: Some(lease),
                release: true,
                pause,
            });
        }
        let is_due = |run: &&mut Run| {
            let needs_renewal = now >= run.reported_to_home_at + RENEWAL_INTERVAL;
            run.lease.is_some_and(|(lease_home, _)| lease_home == home)
                && (run.has_unreported_pieces || needs_renewal)
        };
        // A report renews one lease, and takes a round trip. The run that was reported longest ago
        // goes first, so that no lease expires.
        let due = self.runs.values_mut().filter(is_due);
        let run = due.min_by_key(|run| run.reported_to_home_at)?;
        let is_active = !run.has_stalled(now);
        // If the response has stalled, the report does not renew the lease, which then expires. The
        // report is still sent, to show the home that this node is alive.
        let renewed = run.lease.filter(|_| run.has_unreported_pieces || is_active);
        run.has_unreported_pieces = false;
        run.reported_to_home_at = now;
        // While the registry prepares this response, each report asks other members to send it no
        // request for a short time. The pause thus ends soon after the reports do.
        let pause = run.is_preparing().then(|| Pause {
            registry: UpstreamKey::default(),
            left: times::BACKOFF,
        });
        Some(RunReport {
            lease: renewed.map(|(_, lease)| lease),
            release: false,
            pause,
        })
    }

    pub(super) fn deadlines(&self, now: Instant) -> impl Iterator<Item = Instant> {
        // A run's renewal and its timeout are fixed instants. A deadline relative to `now` would
        // never expire while events keep arriving.
        let runs = self.runs.values().flat_map(|run| {
            let renewal_at = run
                .lease
                .map(|_| run.reported_to_home_at + RENEWAL_INTERVAL);
            [
                renewal_at,
                (run.credited_piece_count > 0).then(|| run.last_active + run.silence_timeout()),
            ]
        });
        let upload_deadline = self
            .awaiting_upload
            .values()
            .min()
            .map(|since| *since + times::GONE);
        runs.chain([upload_deadline, self.retry_policy.retry_at()])
            .flatten()
            .filter(move |at| *at > now)
    }
}

/// A report that is due for a run.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RunReport {
    /// The lease to renew or release. `None` if the run's response has begun and then stalled.
    pub(super) lease: Option<LeaseId>,
    /// Whether the report gives the lease back.
    pub(super) release: bool,
    /// How long other members should send the registry no request. The registry has asked for a
    /// pause, or is still preparing this run's response.
    pub(super) pause: Option<Pause>,
}

#[cfg(test)]
mod tests;
