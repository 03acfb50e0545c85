//! Fetches pieces from the upstream although peers offer them, if the upstream is far faster than
//! they are. Without this, a slow holder would make a pull slower than it is without darter.
//!
//! Only a request shows the upstream's rate. So a pull whose peers are slow asks its home for a
//! short *trial* run. The upstream *wins* a trial if it is [`FAR_FASTER_FACTOR`] times as fast as
//! the peers, and a longer run then follows. The home lets one member of a task do this, and the
//! others get those pieces from that member.

use std::time::{Duration, Instant};

use darter_tracker::{PieceIndex, PieceRange};

use super::Downloader;
use super::action::RunId;
use super::trial_state::{Trial, TrialState};
use crate::download_rate::SLOW_PEERS_BYTES_PER_SECOND;
use crate::home::lease::RUN_BYTES_MAX;
use crate::times;
use crate::tuning::FAR_FASTER_FACTOR;

/// A first trial fetches one in this many of the blob's pieces, and at least two.
const TRIAL_DIVISOR: u32 = 64;

/// The factor by which a run grows after each trial that the upstream wins.
const GROWTH: u32 = 4;

/// A PullPiece call to the home lists the runs that its caller lacks. This flag in that list
/// precedes the run that is requested as a trial. It is an empty run, like a
/// [`darter_tracker::Mark`]. Its `first` is no piece, but the number that tells it from other
/// flags. A home of an earlier release ignores it, and lists the peers again.
const TRIAL_FLAG: PieceRange = PieceRange {
    first: PieceIndex(4),
    count: 0,
};

/// Returns the run that a PullPiece with these `lacking` runs requests as a trial, if any.
pub(crate) fn requested_run(lacking: &[PieceRange]) -> Option<PieceRange> {
    match lacking {
        [.., TRIAL_FLAG, run] => Some(*run),
        _ => None,
    }
}

impl Downloader {
    /// Plans a trial, because the peers send this node only `rate` bytes a second. `has_won` is
    /// whether the upstream has just won a trial of another pull.
    pub(crate) fn handle_slow_peers(&mut self, rate: u64, has_won: bool) {
        // `may_replace_slow_sources` is false if the agent's own bandwidth limit may be what slows
        // the peers. `has_waiting_reader` says that a reader waits for a missing piece.
        // `ignores_ranges` says that the upstream ignores ranges, so that it cannot serve a short
        // run.
        let may_start = matches!(self.trial, TrialState::Idle)
            && self.upstream.may_replace_slow_sources
            && self.upstream.is_idle()
            && !self.upstream.ignores_ranges()
            && !self.is_partial_read()
            && self.has_waiting_reader();
        if !may_start {
            return;
        }
        let piece_bytes = f64::from(self.geometry.piece_size().bytes());
        let peers_time_per_piece = Duration::from_secs_f64(piece_bytes / rate.max(1) as f64);
        // Of a holder in another zone, this node knows only the few pieces that it is to import. So
        // all wanted pieces count as offered then.
        let has_exporters = self.has_exporters();
        let offered = self
            .pieces_to_request()
            .iter()
            .filter(|piece| has_exporters || self.is_offered(*piece))
            .count() as u32;
        let default_pieces = (self.geometry.pieces() / TRIAL_DIVISOR).max(2);
        // The peers send this many pieces in `times::SIGN_OF_LIFE`. A shorter trial would measure
        // the upstream's latency, and not its rate.
        let measurable_min = times::SIGN_OF_LIFE
            .div_duration_f64(peers_time_per_piece)
            .ceil() as u32;
        // Peers below `SLOW_PEERS_BYTES_PER_SECOND` are slow on any network. Faster ones count as
        // slow only because the node has measured a far higher rate before. Their trial is
        // lengthened until it can be measured, up to half of the offered pieces.
        let pieces = if rate >= SLOW_PEERS_BYTES_PER_SECOND {
            default_pieces.max(measurable_min.min(offered / 2))
        } else {
            default_pieces
        };
        let is_measurable = (measurable_min..=offered).contains(&pieces);
        // After the upstream has won another pull's trial, the upstream is known to be fast, so the
        // run need not be long enough to measure.
        if is_measurable || (has_won && offered > 0) {
            let pieces = if has_won { pieces * GROWTH } else { pieces };
            self.trial = TrialState::Wanted(Trial {
                piece_count: pieces,
                peers_time_per_piece,
            });
        }
    }

    /// Whether a turn or a piece is pending, and this node's own disk is not the reason. The disk
    /// counts as the reason for `times::BACKOFF` after a batch has had to wait for it.
    pub(crate) fn waits_for_peers(&self, now: Instant) -> bool {
        let is_storing = self
            .stalled
            .waited_for_disk_at
            .is_some_and(|at| now < at + times::BACKOFF);
        !is_storing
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
    /// upstream has won it.
    pub(crate) fn poll_upstream_won_trial(&mut self, now: Instant) -> Option<bool> {
        // `pending_since` is set while a PullPiece awaits its reply.
        let is_idle = self.upstream.is_idle() && self.link.pull_piece_calls.pending_since.is_none();
        self.trial = match self.trial {
            TrialState::Wanted(_) if self.pieces_to_request().is_empty() => TrialState::Idle,
            // The home has refused the trial, or has ended its lease. No other trial is planned for
            // `times::GONE`.
            TrialState::Requested(_) | TrialState::Running(..) if is_idle => {
                TrialState::BackingOff(now + times::GONE)
            }
            TrialState::BackingOff(until) if now >= until => TrialState::Idle,
            trial => trial,
        };
        self.has_upstream_won_trial.take()
    }

    /// Returns the lacking runs of a PullPiece that asks for the next trial, if one is due.
    pub(super) fn request_trial(&mut self, now: Instant) -> Option<Vec<PieceRange>> {
        let TrialState::Wanted(trial) = self.trial else {
            return None;
        };
        // Choose the first range that is long enough, or else the longest. `max_by_key` returns the
        // last of equal ones, hence the reversal.
        let ranges = PieceRange::gather(self.pieces_to_request().iter())
            .into_iter()
            .rev();
        let mut run = ranges.max_by_key(|range| range.count.min(trial.piece_count))?;
        run.count = run.count.min(trial.piece_count);
        if !self.upstream.can_start_regular_run(now) {
            return None;
        }
        self.trial = TrialState::Requested(trial);
        Some(vec![TRIAL_FLAG, run])
    }

    /// Whether a run only competes with peers or with another run. Its failure does not fail the
    /// pull. While a trial is running, that applies to every run of the pull.
    #[must_use]
    pub fn is_optional_run(&self, run: RunId) -> bool {
        self.upstream.is_redundant(run) || matches!(self.trial, TrialState::Running(..))
    }

    /// Starts the trial with the leased `pieces`, if the last PullPiece has requested one.
    pub(super) fn start_trial_if_requested(&mut self, pieces: PieceRange) {
        if let TrialState::Requested(trial) = self.trial {
            // `None` becomes the time at which the trial's first piece arrives.
            self.trial = TrialState::Running(trial, pieces, None);
        }
    }

    /// Ends a trial whose pieces the peers would have sent by now, so that the upstream has lost
    /// it. Returns the trial's last piece, by which the caller finds the run.
    pub(super) fn take_lost_trial(&mut self, now: Instant) -> Option<PieceIndex> {
        let TrialState::Running(trial, run, Some(began)) = self.trial else {
            return None;
        };
        if now <= began + trial.peers_time_per_piece * run.count {
            return None;
        }
        self.has_upstream_won_trial = Some(false);
        self.trial = TrialState::BackingOff(now + times::BACKOFF);
        Some(PieceIndex(run.end() - 1))
    }

    /// Handles a fetched piece. The last piece of a trial decides whether a longer one follows.
    pub(super) fn record_trial_piece(&mut self, piece: PieceIndex, now: Instant) {
        let TrialState::Running(trial, run, began) = self.trial else {
            return;
        };
        if !run.contains(piece) {
            return;
        }
        // The clock starts when the first piece has arrived, because the time until then includes
        // setting up the connection.
        let began = began.unwrap_or(now);
        let peers_time = trial.peers_time_per_piece * (run.count - 1);
        let pieces_max = (RUN_BYTES_MAX / u64::from(self.geometry.piece_size().bytes())) as u32;
        if piece.0 + 1 < run.end() {
            self.trial = TrialState::Running(trial, run, Some(began));
            return;
        }
        let has_won = now.saturating_duration_since(began) * FAR_FASTER_FACTOR <= peers_time;
        // A single piece measures nothing.
        if run.count > 1 {
            self.has_upstream_won_trial = Some(has_won);
        }
        self.trial = if has_won {
            let piece_count = (trial.piece_count * GROWTH)
                .min(pieces_max)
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
