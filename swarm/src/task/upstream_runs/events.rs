//! The methods that tell a `Downloader`, the state machine of one pull, about the upstream's
//! responses. Further methods tell its callers how the pull's requests to the upstream are going.

use std::time::Instant;

use darter_tracker::{PieceIndex, PieceRange};

use crate::retry::{ClientAndNeighbourStatus, ErrorClass, GiveUp, PullState};
use crate::task::Downloader;
use crate::task::action::RunId;
use crate::task::trial_state::TrialState;
use crate::times;

impl Downloader {
    /// Handles a piece from the upstream, after it has been stored.
    pub fn handle_upstream_piece(&mut self, run: RunId, piece: PieceIndex, now: Instant) {
        self.handle_upstream_pieces(run, crate::batch::single(piece), now);
    }

    /// Like [`Self::handle_upstream_piece`] for several pieces.
    pub fn handle_upstream_pieces(&mut self, run: RunId, pieces: PieceRange, now: Instant) {
        for piece in pieces.iter() {
            self.upstream_runs.record_piece(run, piece, now);
            self.measure_fetched_piece(run, piece, now);
            self.record_trial_piece(piece, now);
            self.record_arrival(piece, now);
        }
        // Pieces from the upstream are usually new to the swarm, so they are announced to the
        // neighbours at once. The announcement of a piece from a peer may wait, so that it can
        // cover further pieces.
        self.unannounced.announce_by(now);
        self.do_due_work(now);
    }

    /// Handles bytes of a run that do not complete a piece.
    pub fn handle_upstream_progress(&mut self, run: RunId, now: Instant) {
        self.upstream_runs.record_progress(run, now);
        self.do_due_work(now);
    }

    /// Records that the upstream has not started to respond to a run's request. While that lasts,
    /// call this again within [`super::FIRST_BYTE_TIMEOUT`], or the run times out.
    pub fn handle_upstream_preparing(&mut self, run: RunId, now: Instant) {
        self.upstream_runs.record_preparing(run, now);
        self.do_due_work(now);
    }

    /// Handles a run that ended before its last piece.
    pub fn handle_upstream_failed(&mut self, run: RunId, error_class: ErrorClass, now: Instant) {
        let has_other_credentials = false;
        // A hedge or a tail run fetches pieces that another run covers as well. So its failure
        // neither ends a trial nor calls for a new lease.
        if self.upstream_runs.is_redundant(run) {
            self.upstream_runs
                .record_failure(run, error_class, has_other_credentials, now);
            return self.do_due_work(now);
        }
        // A trial run only measures whether the upstream is faster than the peers
        // (`upstream_trial`). Peers still supply its pieces, so its failure must not count towards
        // giving up. `is_optional_run` holds for the redundant runs that were handled above, and
        // for every run during a trial. So here it means that a trial is running, and the failure
        // ends that trial.
        if self.is_optional_run(run) {
            self.trial = TrialState::BackingOff(now + times::BACKOFF_MAX);
            self.has_upstream_won_trial = Some(false);
            // The upstream may have asked for a pause. The node learns of that pause from `sample`,
            // the measurements of the upstream that it collects from each of its pulls.
            self.upstream_runs.sample.record_failure(error_class);
            self.upstream_runs.abandon(run);
            return self.do_due_work(now);
        }
        self.upstream_runs
            .record_failure(run, error_class, has_other_credentials, now);
        if error_class == ErrorClass::IgnoresRanges {
            self.request_whole_blob_lease();
        }
        self.do_due_work(now);
    }

    /// Handles a run that failed with one client's credentials, while another client's are left to
    /// try.
    pub fn handle_failed_with_credentials_left(
        &mut self,
        run: RunId,
        error_class: ErrorClass,
        now: Instant,
    ) {
        let has_other_credentials = true;
        self.upstream_runs
            .record_failure(run, error_class, has_other_credentials, now);
        self.do_due_work(now);
    }

    /// Handles a pause that another member has reported for the credentials of this node's client.
    /// The only effect is that a long pause counts as a failure of the upstream. This method delays
    /// no request: the home's reply, which carries the pause, does that.
    pub fn handle_upstream_paused(&mut self, pause: std::time::Duration, now: Instant) {
        self.upstream_runs
            .retry_policy
            .mark_failing_if_long_pause(pause, now);
    }

    /// Decides whether the pull gives up without its blob. Call this regularly. `conditions` has
    /// what only the caller knows: whether a client has received bytes, and whether the pull has
    /// neighbours.
    pub(crate) fn poll_give_up(
        &mut self,
        conditions: ClientAndNeighbourStatus,
        now: Instant,
    ) -> Option<GiveUp> {
        // The retry policy is copied, because `is_wanted_piece_offered` below borrows all of
        // `self`.
        let mut policy = self.upstream_runs.retry_policy;
        let pull = PullState {
            conditions,
            stored_piece_count: self.stored_pieces().count(),
            // `is_behind_other_pulls` means that the pull has recently waited for a peer or a
            // download slot that another pull of this node was using.
            has_reason_not_to_fetch: self.has_all_wanted_pieces()
                || self.is_prefetch_suspended()
                || self.stalled.is_behind_other_pulls(now),
            is_receiving_from_upstream: self.upstream_runs.is_receiving(now),
            is_upstream_preparing: self.upstream_runs.is_preparing_for_any_member(now),
            has_waiting_reader: self.has_waiting_reader(),
            is_waiting_for_home: self.link.is_waiting_for_home(),
            dependence: self.link.dependence(now),
            slack: self.stalled.slack,
            is_wanted_piece_offered: &|| {
                self.stored_pieces()
                    .missing()
                    .any(|piece| self.wants(piece) && self.is_offered(piece))
            },
        };
        let reason = policy.poll_give_up(&pull, now);
        self.upstream_runs.retry_policy = policy;
        // A pull that has all pieces does not give up. It only awaits the check of the digest.
        if self.is_complete() { None } else { reason }
    }

    /// Whether `piece` is missing, no neighbour offers it, and the upstream keeps failing.
    #[must_use]
    pub fn is_unobtainable(&self, piece: PieceIndex) -> bool {
        self.upstream_runs.retry_policy.is_failing()
            && !self.stored_pieces().contains(piece)
            && !self.is_offered(piece)
    }

    /// Whether this node's own backoff, or one that the home has passed on from another member,
    /// delays requests to the upstream.
    #[must_use]
    pub fn is_backing_off_from_upstream(&self, now: Instant) -> bool {
        self.upstream_runs
            .retry_policy
            .retry_at()
            .is_some_and(|at| now < at)
    }

    /// Whether a request to the upstream has failed since the upstream last delivered a piece.
    #[must_use]
    pub fn is_retrying_upstream(&self) -> bool {
        self.upstream_runs.retry_policy.is_retrying()
    }

    /// Whether this node has a request open at the upstream, for this task or for another.
    /// Runs that are reading their last few pieces are ignored, as by the node's limit on runs.
    #[must_use]
    pub fn node_has_open_run(&self) -> bool {
        self.upstream_runs.open_run_count() + self.upstream_runs.other_pulls_run_count > 0
    }

    /// Whether the pull still waits for its home's response to Register, which names the holders.
    #[must_use]
    pub fn awaits_register_reply(&self) -> bool {
        !self.link.had_chance_to_name_holders()
    }

    /// Whether a client of this pull would be rate-limited even if it asked the upstream directly.
    /// That is so if the pull is waiting out a rate limit, this node has no other request open at
    /// the upstream, and no peer is likely to deliver the `awaited` pieces, for which readers are
    /// waiting. The home must also have had its chance to name holders.
    #[must_use]
    pub fn is_rate_limited_without_agent_too(&self, awaited: &[PieceIndex], now: Instant) -> bool {
        // If this node wants the whole blob, any neighbour counts as a help. If it wants only
        // ranges, a neighbour may never fetch those, so only the neighbour's offers count.
        let is_missing_and_not_offered =
            |piece: &PieceIndex| !self.stored_pieces().contains(*piece) && !self.is_offered(*piece);
        let has_no_help = self.neighbours.is_empty()
            || (self.wants_only_some_pieces() && awaited.iter().all(is_missing_and_not_offered));
        self.upstream_runs.retry_policy.waits_for_rate_limit(now)
            && !self.node_has_open_run()
            && has_no_help
            && self.link.had_chance_to_name_holders()
    }

    /// Ends the backoff after the upstream's failures, because requests now use another client's
    /// credentials.
    pub fn handle_new_credentials(&mut self, now: Instant) {
        self.upstream_runs.retry_policy.reset_failures();
        self.do_due_work(now);
    }

    /// Whether the upstream has refused the credentials of every client of this pull.
    #[must_use]
    pub fn is_refused_by_upstream(&self) -> bool {
        self.upstream_runs.retry_policy.is_refused()
    }
}
