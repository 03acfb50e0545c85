//! Starts, continues and ends runs, which are the range requests to the upstream.
//!
//! A pull records its measurements of the upstream in `upstream_runs.sample`, from where the node
//! collects them. `upstream_runs.advice` has what the node has learnt from the samples of all its
//! pulls. The pull also updates that advice with its own estimate of the length of runs.

use std::time::{Duration, Instant};

use darter_tracker::{Lease, NodeId, PieceIndex};

use super::super::Downloader;
use super::run::{ResponseExtent, ResponseState, RunPurpose};
use crate::home::lease::READ_AHEAD_PIECES;
use crate::retry::ErrorClass;
use crate::run_length::MeasuredResponse;
use crate::task::action::{Action, RunId};
use crate::times;
use crate::tuning::PIECES_SERVED_AHEAD_MAX;
use crate::upload::UnsharedPieces;

/// How long a node waits before it asks for another lease, after it has got a lease in which it
/// wants no piece. An immediate request would get the same lease again.
const USELESS_LEASE_RETRY: Duration = times::GONE;

/// Replaces `USELESS_LEASE_RETRY` for a pull that wants only some ranges of its blob. Such a pull
/// often gets useless leases, and a long delay after each would hold up its reader.
const USELESS_LEASE_RETRY_FOR_RANGES: Duration = times::PULSE;

impl Downloader {
    /// Starts the run of a new lease and returns when to ask the home for the next lease.
    pub(in crate::task) fn start_leased_run(
        &mut self,
        home: NodeId,
        lease: Lease,
        now: Instant,
    ) -> Instant {
        let home_and_lease = Some((home, lease.id));
        if self.upstream_runs.ignores_ranges() {
            // The upstream serves no ranges, so this lease is useless. That the home has granted it
            // shows that no member is fetching the whole blob any more, so this node asks for a
            // lease of the whole blob.
            self.request_whole_blob_lease();
            return now;
        }
        let Some(pieces) = self.first_wanted_range(lease.pieces) else {
            self.upstream_runs.release_lease(home_and_lease);
            let delay = if self.wants_only_some_pieces() {
                USELESS_LEASE_RETRY_FOR_RANGES
            } else {
                USELESS_LEASE_RETRY
            };
            return now + delay;
        };
        let actions = self.upstream_runs.start(home_and_lease, pieces, now);
        self.actions.extend(actions);
        now
    }

    /// Adds a fetched piece to the measurements of the upstream. A pull without neighbours may ask
    /// the home for its next lease (PullPiece) immediately, since no fetched piece waits for a
    /// neighbour to download it (see `prune_awaiting_upload`).
    pub(in crate::task) fn measure_fetched_piece(
        &mut self,
        run: RunId,
        piece: PieceIndex,
        now: Instant,
    ) {
        self.measure_run(run, now);
        self.upstream_runs.sample.bytes += u64::from(self.geometry.piece_length(piece));
        if self.neighbours.is_empty() && self.upstream_runs.own_limits_allow_another_run(now) {
            self.link.schedule_pull_piece(now);
        }
    }

    /// Measures a run's time to first byte and its rate after the first piece. From these it
    /// updates the desired length of runs, which amortises the time to first byte (`run_length`).
    fn measure_run(&mut self, run: RunId, now: Instant) {
        let upstream = &mut self.upstream_runs;
        let Some(run) = upstream.runs.get_mut(&run) else {
            return;
        };
        let first_piece_at = *run.first_piece_at.get_or_insert(now);
        let pieces_after_first = run.next_piece.saturating_sub(run.pieces.first.0 + 1);
        let elapsed = now.saturating_duration_since(first_piece_at);
        let Some(time_per_piece) = elapsed.checked_div(pieces_after_first) else {
            return;
        };
        // The wait for the first piece includes its transfer, which is subtracted.
        let time_to_first_byte =
            first_piece_at.saturating_duration_since(run.started_at + time_per_piece);
        let bytes = u64::from(pieces_after_first) * u64::from(self.geometry.piece_size().bytes());
        let response = MeasuredResponse {
            offset: self.geometry.offset(run.pieces.first),
            time_to_first_byte,
            bytes,
            elapsed,
        };
        let run_bytes = response.estimate_run_bytes(upstream.advice.desired_run_bytes);
        upstream.advice.desired_run_bytes = run_bytes;
        upstream.sample.desired_run_bytes = Some(run_bytes);
    }

    /// Gives each run further *credit*, which is the number of pieces that may be read from its
    /// response. Also starts hedges and tail runs, and drops the runs that have timed out, have
    /// finished, or have only *unwanted* pieces left, which no reader wants.
    pub(in crate::task) fn drive_runs(&mut self, now: Instant) {
        self.drop_dead_runs(now);
        self.drop_lost_trial(now);
        self.drop_overtaken_runs(now);
        self.stop_losers_of_hedges();
        self.give_back_connections();
        self.hedge_slow_runs(now);
        self.prune_awaiting_upload(now);
        self.start_tail_runs(now);
        let has_home = !self.link.is_homeless();
        let stop_actions = self.upstream_runs.end_unwanted(self.pieces.unwanted());
        self.actions.extend(stop_actions);
        // The long run does not read what tail runs deliver.
        let mut runs = self.upstream_runs.runs.values();
        let has_tails = runs.any(|run| run.purpose == RunPurpose::Tail);
        let long_run_end = has_tails
            .then(|| self.long_run_and_start_of_tails())
            .flatten();
        for (id, run) in &mut self.upstream_runs.runs {
            let end = match long_run_end {
                Some((long_run, end)) if long_run == *id => end,
                _ => run.pieces.end(),
            };
            if end <= run.next_piece && run.credited_piece_count == 0 {
                run.restart_timers(now);
            }
            let pieces_per_batch =
                run.batch_size(&self.geometry, &self.tuning, self.pieces_per_batch_min);
            while run.credited_piece_count < READ_AHEAD_PIECES
                && run.next_piece + run.credited_piece_count < end
                && run.is_wanted(self.pieces.unwanted())
            {
                // A run that has begun while the pull was homeless must wait for its lease.
                if run.lease.is_none() && !run.is_hedge_or_tail() && has_home {
                    // The time without credit must not count as silence of the upstream.
                    run.last_active = now;
                    break;
                }
                // The pieces of one `ReadBatch` are stored together. They end at a multiple of
                // `pieces_per_batch`, as the batches that peers send each other do (`batch`). A
                // peer can then take them with one request.
                let first = run.next_piece + run.credited_piece_count;
                let to_batch_end = pieces_per_batch - first % pieces_per_batch;
                let count = to_batch_end.min(end - first);
                run.credited_piece_count += count;
                self.actions
                    .push_back(Action::ReadBatch { run: *id, count });
            }
        }
        let home = self.link.home();
        let actions = &mut self.actions;
        // A finished run is kept until its last pieces have been reported to the home that granted
        // its lease.
        self.upstream_runs.runs.retain(|id, run| {
            let finished = run.next_piece >= run.pieces.end();
            // A former home gets no reports.
            let owes_no_report = !run.has_unreported_pieces
                || run.lease.is_none_or(|(grantor, _)| Some(grantor) != home);
            // After a change of home, the new home may have leased only the run's first pieces. The
            // response is then longer than the run, and is stopped here. Its `extent` becomes
            // `EndsWithRun`, so that the response is stopped only once.
            if finished && run.extent == ResponseExtent::BeyondRun {
                run.extent = ResponseExtent::EndsWithRun;
                actions.push_back(Action::StopRun { run: *id });
            }
            !(finished && owes_no_report)
        });
    }

    /// Returns up to [`UnsharedPieces::PIECES_MAX`] pieces that only this node is known to have,
    /// whether this pull has downloaded them or they were stored before it began. When this node
    /// offers a peer a turn, it suggests one of them.
    pub fn pieces_only_this_node_has(&self) -> impl Iterator<Item = PieceIndex> + Clone + '_ {
        self.upstream_runs
            .unshared
            .iter()
            .copied()
            .take(UnsharedPieces::PIECES_MAX)
    }

    /// Stops a *trial*, a run that compares the upstream's rate with that of the peers
    /// (`upstream_trial`), if the upstream has lost the trial by being slower. The run's pieces can
    /// then come from the peers, before a reader has to wait for them.
    fn drop_lost_trial(&mut self, now: Instant) {
        let Some(last_trial_piece) = self.end_trial_if_lost(now) else {
            return;
        };
        if let Some((&run, _)) = self
            .upstream_runs
            .runs
            .iter()
            .find(|(_, run)| run.will_deliver(last_trial_piece))
        {
            self.upstream_runs.abandon(run);
            self.actions.push_back(Action::StopRun { run });
        }
    }

    /// Stops the runs beyond the node's limit, once the upstream has no connection left. They could
    /// otherwise keep the node's other requests out for minutes. Each reader keeps a run, and the
    /// runs furthest ahead go first.
    fn give_back_connections(&mut self) {
        let upstream = &mut self.upstream_runs;
        let Some(full_at) = upstream.advice.full_at else {
            return;
        };
        let open_runs = upstream.runs.iter();
        let mut open_runs = Vec::from_iter(open_runs.filter(|(_, run)| run.counts_towards_limit()));
        // The limit is not known until the upstream has served or refused every request.
        if open_runs
            .iter()
            .any(|(_, run)| run.response != ResponseState::Streaming)
        {
            return;
        }
        open_runs.sort_by_key(|(_, run)| run.next_piece);
        let share = upstream
            .all_pulls_runs_max
            .saturating_sub(upstream.other_pulls_run_count);
        let kept_count = share.max(upstream.partial_read_reader_count).max(1);
        // A later run has been started in spite of the limit, and would only be started again.
        let excess = open_runs.into_iter().skip(kept_count);
        let excess = excess.filter(|(_, run)| run.started_at <= full_at && !run.ends_soon());
        for run in Vec::from_iter(excess.map(|(id, _)| *id)) {
            upstream.abandon(run);
            self.actions.push_back(Action::StopRun { run });
        }
    }

    /// Stops the runs that have stalled at a piece which a neighbour now has. They renew no lease,
    /// and so do not hear that the home has given it to another member.
    fn drop_overtaken_runs(&mut self, now: Instant) {
        let overtaken = self.upstream_runs.runs.iter().filter(|(_, run)| {
            run.has_stalled(now)
                && !run.reads_whole_blob()
                && run.next_piece < run.pieces.end()
                && self.is_offered(PieceIndex(run.next_piece))
        });
        for run in Vec::from_iter(overtaken.map(|(id, _)| *id)) {
            self.upstream_runs.abandon(run);
            self.actions.push_back(Action::StopRun { run });
        }
    }

    /// Fails the runs that have credit but have received nothing within their timeout.
    fn drop_dead_runs(&mut self, now: Instant) {
        // If this node has just been frozen or starved of CPU, the bytes may be waiting unread.
        if !self.may_judge_silence(now) {
            return;
        }
        let dead: Vec<RunId> = self
            .upstream_runs
            .runs
            .iter()
            .filter(|(_, run)| {
                run.credited_piece_count > 0
                    && now.saturating_duration_since(run.last_active) >= run.silence_timeout()
            })
            .map(|(id, _)| *id)
            .collect();
        for run in dead {
            tracing::debug!(task = %self.id, ?run, "the registry is silent");
            let next_run_uses_other_credentials = false;
            self.upstream_runs.record_failure(
                run,
                ErrorClass::Down,
                next_run_uses_other_credentials,
                now,
            );
            self.actions.push_back(Action::StopRun { run });
        }
    }

    /// `awaiting_upload` has the fetched pieces that no neighbour has downloaded from this node
    /// yet. While it has a piece that was fetched at least `Tuning::unshared_piece_wait_max` ago,
    /// the pull normally asks for no further lease. This function removes the pieces that no
    /// neighbour lacks, and those that were fetched at least `times::GONE` ago. A neighbour that
    /// also sends far slower than the upstream does not count, because the slow link is its own.
    fn prune_awaiting_upload(&mut self, now: Instant) {
        let slow_batch_time = self.upstream_runs.usual_pieces_per_timeout.map(|pace| {
            (times::TIMEOUT * PIECES_SERVED_AHEAD_MAX / pace.max(1)).max(times::PULSE * 2)
        });
        let neighbours = self.neighbours.values().filter(|neighbour| {
            slow_batch_time.is_none_or(|time| !neighbour.has_batch_slower_than(time, now))
        });
        self.upstream_runs
            .awaiting_upload
            .retain(|piece, fetched_at| {
                now.saturating_duration_since(*fetched_at) < times::GONE
                    && neighbours.clone().any(|neighbour| neighbour.lacks(*piece))
            });
    }
}
