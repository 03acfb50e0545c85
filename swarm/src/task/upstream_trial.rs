//! Fetches pieces from the upstream although peers offer them, if the upstream is far faster than
//! they are. Without this, a slow holder would make a pull slower than it is without darter.
//!
//! Only a request shows the upstream's rate. So a pull whose peers are slow asks its home for a
//! short *trial* run. The upstream *wins* a trial if it is at least [`FAR_FASTER_FACTOR`] times as
//! fast as the peers, and a longer trial then follows. The home lets one member of the swarm run
//! trials, and the others get the fetched pieces from that member.

use std::time::{Duration, Instant};

use darter_tracker::{PieceIndex, PieceRange};

use super::Downloader;
use super::action::RunId;
use super::trial_state::{Trial, TrialState};
use crate::download_rate::SLOW_PEERS_BYTES_PER_SECOND;
use crate::home::lease::RUN_BYTES_MAX;
use crate::times;
use crate::tuning::FAR_FASTER_FACTOR;

/// The blob's number of pieces is divided by this to get the length of a first trial, which is at
/// least two pieces.
const FIRST_TRIAL_DIVISOR: u32 = 64;

/// The factor by which a run grows after each trial that the upstream wins.
const TRIAL_GROWTH_FACTOR: u32 = 4;

/// The least time that the peers would need for the pieces of a trial. A shorter trial would
/// measure the upstream's latency, and not its rate.
const TRIAL_TIME_MIN: Duration = Duration::from_millis(300);

impl Downloader {
    /// Handles the node's finding that its peers are slow, and plans a trial if one is possible.
    /// `peers_bytes_per_second` is an upper bound on the rate of all peers together.
    /// `has_won_recent_trial` is whether the upstream has won a trial of any pull on this node
    /// within the last `times::STALE`.
    pub(crate) fn handle_slow_peers(
        &mut self,
        peers_bytes_per_second: u64,
        has_won_recent_trial: bool,
    ) {
        // A trial does not help if the agent's own bandwidth limit is what slows the peers. An
        // upstream that ignores ranges cannot serve a short run.
        let may_start = matches!(self.trial, TrialState::Idle)
            && self.upstream_runs.has_no_bandwidth_limit
            && self.upstream_runs.is_idle()
            && !self.upstream_runs.ignores_ranges()
            && !self.wants_only_some_pieces()
            && self.has_waiting_reader();
        if !may_start {
            return;
        }
        let piece_bytes = f64::from(self.geometry.piece_size().bytes());
        let peers_time_per_piece =
            Duration::from_secs_f64(piece_bytes / peers_bytes_per_second.max(1) as f64);
        // This node does not learn which pieces an exporter has, apart from the few that the home
        // tells it to import. So if the pull has an exporter, all wanted pieces count as offered.
        let has_exporters = self.has_exporters();
        let offered_count = self
            .pieces_to_request()
            .iter()
            .filter(|piece| has_exporters || self.is_offered(*piece))
            .count() as u32;
        let default_piece_count = (self.geometry.pieces() / FIRST_TRIAL_DIVISOR).max(2);
        let measurable_piece_count_min =
            TRIAL_TIME_MIN.div_duration_f64(peers_time_per_piece).ceil() as u32;
        // Peers below `SLOW_PEERS_BYTES_PER_SECOND` are slow on any network, and the trial keeps
        // its default length. Faster peers count as slow only because this node's total download
        // rate, from peers and upstreams together, has once been at least `FAR_FASTER_FACTOR` times
        // their current rate. The trial is then lengthened to `measurable_piece_count_min`, but to
        // no more than half of the offered pieces.
        let piece_count = if peers_bytes_per_second >= SLOW_PEERS_BYTES_PER_SECOND {
            default_piece_count.max(measurable_piece_count_min.min(offered_count / 2))
        } else {
            default_piece_count
        };
        let is_measurable = (measurable_piece_count_min..=offered_count).contains(&piece_count);
        // An upstream that has won an earlier trial is known to be fast, so the run need not be
        // long enough to measure.
        if is_measurable || (has_won_recent_trial && offered_count > 0) {
            let piece_count = if has_won_recent_trial {
                piece_count * TRIAL_GROWTH_FACTOR
            } else {
                piece_count
            };
            self.trial = TrialState::Wanted(Trial {
                piece_count,
                peers_time_per_piece,
            });
        }
    }

    /// Whether this node waits for a neighbour's turn or piece, and its own disk is not the cause.
    /// After a batch has had to wait for the disk, the disk counts as the cause until
    /// `times::BACKOFF` has passed.
    pub(crate) fn waits_for_peers(&self, now: Instant) -> bool {
        let is_disk_the_cause = self
            .stalled
            .waited_for_disk_at
            .is_some_and(|at| now < at + times::BACKOFF);
        !is_disk_the_cause
            && self
                .neighbours
                .values()
                .any(|neighbour| !neighbour.is_idle())
    }

    /// Whether a trial is wanted or under way.
    pub(crate) fn has_trial(&self) -> bool {
        !matches!(self.trial, TrialState::Idle | TrialState::BackingOff(_))
    }

    /// Advances the trial's state. If a trial has ended since the last call, returns whether the
    /// upstream has won it. A trial has no result if the home has refused it or ended it early, or
    /// if it has fetched a run of only one piece.
    pub(crate) fn poll_upstream_won_trial(&mut self, now: Instant) -> Option<bool> {
        let awaits_home_reply = self.link.pull_piece_calls.pending_since.is_some();
        let is_idle = self.upstream_runs.is_idle() && !awaits_home_reply;
        self.trial = match self.trial {
            TrialState::Wanted(_) if self.pieces_to_request().is_empty() => TrialState::Idle,
            // The home has refused the trial, or has ended the trial's lease. This pull plans no
            // other trial until `times::GONE` has passed.
            TrialState::Requested(_) | TrialState::Running(..) if is_idle => {
                TrialState::BackingOff(now + times::GONE)
            }
            TrialState::BackingOff(until) if now >= until => TrialState::Idle,
            trial => trial,
        };
        self.has_upstream_won_trial.take()
    }

    /// If a trial is due, marks it as requested and returns its run.
    pub(super) fn request_trial(&mut self, now: Instant) -> Option<PieceRange> {
        let TrialState::Wanted(trial) = self.trial else {
            return None;
        };
        // Choose the first range that is long enough, or else the longest. `max_by_key` returns the
        // last of equal ones, hence the reversal.
        let consecutive_ranges = PieceRange::gather(self.pieces_to_request().iter())
            .into_iter()
            .rev();
        let mut run = consecutive_ranges.max_by_key(|range| range.count.min(trial.piece_count))?;
        run.count = run.count.min(trial.piece_count);
        if !self.upstream_runs.own_limits_allow_another_run(now) {
            return None;
        }
        self.trial = TrialState::Requested(trial);
        Some(run)
    }

    /// Whether a run's pieces can also come from peers or from another run, so that its failure
    /// does not fail the pull. While a trial is running, every run of the pull is optional.
    #[must_use]
    pub fn is_optional_run(&self, run: RunId) -> bool {
        self.upstream_runs.is_redundant(run) || matches!(self.trial, TrialState::Running(..))
    }

    /// Starts the trial with the leased `pieces`, if the last PullPiece has requested one.
    pub(super) fn start_trial_if_requested(&mut self, pieces: PieceRange) {
        if let TrialState::Requested(trial) = self.trial {
            let first_piece_at = None;
            self.trial = TrialState::Running(trial, pieces, first_piece_at);
        }
    }

    /// Ends a running trial if the peers would have sent all pieces of the trial in the time since
    /// the first one arrived. The upstream has then lost the trial. Returns the trial's last piece,
    /// by which the caller finds the run.
    pub(super) fn end_trial_if_lost(&mut self, now: Instant) -> Option<PieceIndex> {
        let TrialState::Running(trial, run, Some(first_piece_at)) = self.trial else {
            return None;
        };
        if now <= first_piece_at + trial.peers_time_per_piece * run.count {
            return None;
        }
        self.has_upstream_won_trial = Some(false);
        self.trial = TrialState::BackingOff(now + times::BACKOFF);
        Some(PieceIndex(run.end() - 1))
    }

    /// Handles a fetched piece. The last piece of a trial decides whether a longer one follows.
    pub(super) fn record_trial_piece(&mut self, piece: PieceIndex, now: Instant) {
        let TrialState::Running(trial, run, first_piece_at) = self.trial else {
            return;
        };
        if !run.contains(piece) {
            return;
        }
        // The measurement starts when the first piece has arrived, because the time until then
        // includes setting up the connection. `peers_time` therefore leaves out one piece too.
        let first_piece_at = first_piece_at.unwrap_or(now);
        let peers_time = trial.peers_time_per_piece * (run.count - 1);
        let piece_count_max =
            (RUN_BYTES_MAX / u64::from(self.geometry.piece_size().bytes())) as u32;
        if piece.0 + 1 < run.end() {
            self.trial = TrialState::Running(trial, run, Some(first_piece_at));
            return;
        }
        let has_won =
            now.saturating_duration_since(first_piece_at) * FAR_FASTER_FACTOR <= peers_time;
        // A run of a single piece measures nothing, because both times are zero. Its win is not
        // reported to the node, and only leads to a longer trial.
        if run.count > 1 {
            self.has_upstream_won_trial = Some(has_won);
        }
        self.trial = if has_won {
            let piece_count = (trial.piece_count * TRIAL_GROWTH_FACTOR)
                .min(piece_count_max)
                .max(trial.piece_count);
            TrialState::Wanted(Trial {
                piece_count,
                ..trial
            })
        } else {
            TrialState::BackingOff(now + times::BACKOFF)
        };
    }
}
