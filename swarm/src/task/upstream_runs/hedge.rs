//! Hedges a slow response of the upstream with a second request for its remaining pieces. Without
//! hedges, one bad connection would slow down every member that waits for those pieces.
//!
//! The slow response continues until the hedge delivers, because the upstream may refuse a second
//! request. That happens if a signed URL has expired or the file has changed.

use std::time::Instant;

use darter_tracker::{PieceIndex, PieceRange};

use super::run::{ResponseExtent, ResponseState, Run, RunPurpose};
use crate::task::Downloader;
use crate::task::action::Action;
use crate::times;
use crate::tuning::FAR_FASTER_FACTOR;

impl Downloader {
    /// Requests the rest of a run again if it is far from done, and far slower than the last run
    /// that has finished or was hedged (`usual_pieces_per_timeout`). If there is no such run to
    /// compare with, the run is hedged only if the pull depends on it: either the pull has no
    /// neighbours, or the run has at least half as many pieces left as the pull has yet to request.
    pub(super) fn hedge_slow_runs(&mut self, now: Instant) {
        let is_measurement_due = |run: &Run| {
            // `Exact` means that the response ends with the run's last piece. Only a scattered run
            // has `scattered_pieces_left`.
            run.extent == ResponseExtent::Exact
                && run.scattered_pieces_left.is_none()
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
            // `may_replace_slow_sources` is false if the agent's own bandwidth limit may be what
            // slows the run. `may_judge_silence` is false just after this node was frozen or
            // starved of CPU, which makes a healthy run look slow too.
            let may_hedge = self.upstream_runs.may_replace_slow_sources
                && self.upstream_runs.policy.may_request(now)
                && self.may_judge_silence(now)
                && self
                    .upstream_runs
                    .runs
                    .values()
                    .all(|run| run.purpose != RunPurpose::Hedge(id));
            let Some(run) = self.upstream_runs.runs.get_mut(&id) else {
                continue;
            };
            // The pace is the number of pieces that arrived during this measurement, which lasted
            // about `times::TIMEOUT`. At this pace, the run needs `pieces_left / pace` further
            // periods of that length.
            let pace = run.next_piece - run.measured_from_piece;
            run.measured_since = now;
            run.measured_from_piece = run.next_piece;
            let pieces_left = run.pieces.end().saturating_sub(run.next_piece);
            let is_slow = match self.upstream_runs.usual_pieces_per_timeout {
                Some(usual_pace) => {
                    usual_pace >= FAR_FASTER_FACTOR * pace.max(1) && pieces_left > 2 * pace
                }
                None => {
                    pieces_left > 4 * pace
                        && (self.neighbours.is_empty()
                            || unrequested_piece_count <= 2 * pieces_left)
                }
            };
            if is_slow && may_hedge {
                tracing::debug!(task = %self.id, run = ?id, "a response is slow; asking again");
                let first = PieceIndex(run.next_piece);
                // The hedge's own pace will be compared with this one. If the whole upstream is
                // slow, the hedge is therefore not hedged in turn.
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

    /// Stops a slow run whose hedge delivers, and a hedge whose slow run has ended.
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
                    // This makes a report to the home due, which renews the inherited lease.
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
