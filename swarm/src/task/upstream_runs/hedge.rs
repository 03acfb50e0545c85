//! Hedges a slow response of the upstream with a second request for its remaining pieces. That
//! request is called the *hedge*. Without this, one bad connection would slow down every member
//! that waits for those pieces.
//!
//! The slow response continues until the new one delivers, because the upstream may refuse a second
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
    /// that has finished or was hedged (`usual_pieces_per_timeout`). If there is none to compare
    /// with, the run is hedged only if the pull depends on it: either the pull has no neighbours,
    /// or the run's rest is at least half as large as the other pieces that the pull wants.
    pub(super) fn hedge_slow_runs(&mut self, now: Instant) {
        let is_due = |run: &Run| {
            // `Exact` means that the response ends with the run's last piece. A
            // `scattered_pieces_left` run consists of many short ranges.
            run.extent == ResponseExtent::Exact
                && run.scattered_pieces_left.is_none()
                && run.response == ResponseState::Streaming
                && now >= run.measured_since + times::TIMEOUT
        };
        let due: Vec<_> = self
            .upstream
            .runs
            .iter()
            .filter(|(_, run)| is_due(run))
            .map(|(id, _)| *id)
            .collect();
        for id in due {
            let wanted_outside_runs = self.pieces_to_request().count();
            // `may_replace_slow_sources` is false if the agent's own bandwidth limit may be what
            // slows the run. `may_judge_silence` is false just after this node was frozen or
            // starved of CPU, which makes a healthy run look slow too.
            let may_hedge = self.upstream.may_replace_slow_sources
                && self.upstream.policy.may_request(now)
                && self.may_judge_silence(now)
                && self
                    .upstream
                    .runs
                    .values()
                    .all(|run| run.purpose != RunPurpose::Hedge(id));
            let Some(run) = self.upstream.runs.get_mut(&id) else {
                continue;
            };
            // The pace is the number of pieces that arrived during this measurement, which lasted
            // about `times::TIMEOUT`. So `count / pace` measurements remain.
            let pace = run.next_piece - run.measured_from_piece;
            run.measured_since = now;
            run.measured_from_piece = run.next_piece;
            let count = run.pieces.end().saturating_sub(run.next_piece);
            let is_slow = match self.upstream.usual_pieces_per_timeout {
                Some(usual) => usual >= FAR_FASTER_FACTOR * pace.max(1) && count > 2 * pace,
                None => {
                    count > 4 * pace
                        && (self.neighbours.is_empty() || wanted_outside_runs <= 2 * count)
                }
            };
            if is_slow && may_hedge {
                tracing::debug!(task = %self.id, run = ?id, "a response is slow; asking again");
                let first = PieceIndex(run.next_piece);
                // The hedge is compared with this pace, so a slow upstream is not hedged again and
                // again.
                self.upstream.usual_pieces_per_timeout = Some(pace);
                let rest = PieceRange { first, count };
                let actions = self
                    .upstream
                    .start_redundant_run(RunPurpose::Hedge(id), rest, now);
                self.actions.extend(actions);
            }
        }
    }

    /// Stops a slow run whose hedge delivers, and a hedge whose slow run has ended.
    pub(super) fn stop_losers_of_hedges(&mut self) {
        let runs = &mut self.upstream.runs;
        let pairs = runs.iter().filter_map(|(id, run)| match run.purpose {
            RunPurpose::Hedge(slow) => Some((*id, slow)),
            RunPurpose::Regular | RunPurpose::Tail => None,
        });
        for (hedge_id, slow_id) in pairs.collect::<Vec<_>>() {
            let slow = runs
                .get(&slow_id)
                .filter(|slow| slow.next_piece < slow.pieces.end());
            let loser = match (
                slow.map(|slow| (slow.lease, slow.purpose)),
                runs.get_mut(&hedge_id),
            ) {
                (Some((lease, purpose)), Some(run)) if run.response == ResponseState::Streaming => {
                    run.lease = lease;
                    run.purpose = purpose;
                    // This makes a report to the home due, which renews the inherited lease.
                    run.has_unreported_pieces = true;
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
