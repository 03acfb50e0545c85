//! Hedges a slow response of the upstream with a second request for its remaining pieces. Without
//! hedges, one bad connection would slow down every member that waits for those pieces.
//!
//! The slow response continues until the hedge's first bytes arrive, because the upstream may
//! refuse a second request. That happens if a signed URL has expired or the file has changed.

use std::time::Instant;

use darter_tracker::{PieceIndex, PieceRange};

use super::run::{ResponseExtent, ResponseState, Run, RunPurpose};
use crate::task::Downloader;
use crate::task::action::Action;
use crate::times;
use crate::tuning::FAR_FASTER_FACTOR;

impl Downloader {
    /// Hedges each run that is far from done and at least `FAR_FASTER_FACTOR` times slower than
    /// usual. A run's *pace* is the number of pieces that arrive in `times::TIMEOUT`. The usual
    /// pace is that of the last run that has finished or was hedged.
    ///
    /// Until there is a usual pace, a run that is far from done is hedged only if it is the pull's
    /// bottleneck. That is so if the pull has no neighbours, or if the run has at least half as
    /// many pieces left as the pull has yet to request.
    pub(super) fn hedge_slow_runs(&mut self, now: Instant) {
        let is_measurement_due = |run: &Run| {
            run.extent == ResponseExtent::EndsWithRun
                && run.response == ResponseState::Streaming
                && now >= run.measured_since + times::TIMEOUT
        };
        let runs_to_measure: Vec<_> = self
            .upstream_runs
            .runs
            .iter()
            .filter(|(_, run)| is_measurement_due(run))
            .map(|(id, _)| *id)
            .collect();
        for id in runs_to_measure {
            let unrequested_piece_count = self.pieces_to_request().count();
            // A healthy run also looks slow under the agent's own bandwidth limit, and just after
            // this node was frozen or starved of CPU. `may_judge_silence` is false in the latter
            // case.
            let may_hedge = self.upstream_runs.has_no_bandwidth_limit
                && self.upstream_runs.retry_policy.may_request(now)
                && self.may_judge_silence(now)
                && self
                    .upstream_runs
                    .runs
                    .values()
                    .all(|run| run.purpose != RunPurpose::Hedge(id));
            let Some(run) = self.upstream_runs.runs.get_mut(&id) else {
                continue;
            };
            // This measurement has lasted about `times::TIMEOUT`. The run is far from done if it
            // needs more than 2 further periods of that length, or more than 4 if there is no usual
            // pace.
            let pace = run.next_piece - run.measured_from_piece;
            run.measured_since = now;
            run.measured_from_piece = run.next_piece;
            let pieces_left = run.pieces.end().saturating_sub(run.next_piece);
            let is_slow = match self.upstream_runs.usual_pieces_per_timeout {
                Some(usual_pace) => {
                    usual_pace >= FAR_FASTER_FACTOR * pace.max(1) && pieces_left > 2 * pace
                }
                None if self.neighbours.is_empty() => pieces_left > 4 * pace,
                // In a rollout, a hedge of a few pieces wastes more than it can gain.
                None => pieces_left > 4 * pace.max(1) && unrequested_piece_count <= 2 * pieces_left,
            };
            if is_slow && may_hedge {
                tracing::debug!(task = %self.id, run = ?id, "a response is slow; asking again");
                let first = PieceIndex(run.next_piece);
                // The slow pace becomes the usual one. If the whole upstream is slow, the hedge
                // then does not count as slower than usual, and gets no hedge of its own.
                self.upstream_runs.usual_pieces_per_timeout = Some(pace);
                let rest = PieceRange {
                    first,
                    count: pieces_left,
                };
                let actions =
                    self.upstream_runs
                        .start_redundant_run(RunPurpose::Hedge(id), rest, now);
                self.actions.extend(actions);
            }
        }
    }

    /// Stops a slow run once bytes of its hedge have arrived. The hedge then takes over the slow
    /// run's lease and purpose. Also stops a hedge whose slow run has ended.
    pub(super) fn stop_losers_of_hedges(&mut self) {
        let runs = &mut self.upstream_runs.runs;
        let pairs = runs.iter().filter_map(|(id, run)| match run.purpose {
            RunPurpose::Hedge(slow_id) => Some((*id, slow_id)),
            RunPurpose::Regular | RunPurpose::Tail => None,
        });
        for (hedge_id, slow_id) in pairs.collect::<Vec<_>>() {
            let unfinished_slow_run = runs
                .get(&slow_id)
                .filter(|slow| slow.next_piece < slow.pieces.end());
            let loser = match (
                unfinished_slow_run.map(|slow| (slow.lease, slow.purpose)),
                runs.get_mut(&hedge_id),
            ) {
                (Some((lease, purpose)), Some(hedge))
                    if hedge.response == ResponseState::Streaming =>
                {
                    hedge.lease = lease;
                    hedge.purpose = purpose;
                    // The hedge may have no piece yet. The flag is set anyway, because it causes a
                    // report to the home, and that report renews the lease.
                    hedge.has_unreported_pieces = true;
                    slow_id
                }
                (Some(_), _) => continue,
                (None, _) => hedge_id,
            };
            runs.remove(&loser);
            self.actions.push_back(Action::StopRun { run: loser });
        }
    }
}
