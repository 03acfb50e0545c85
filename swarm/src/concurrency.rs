//! Sets the number of a node's concurrent runs from one upstream.
//!
//! A node uses more runs while they bring more bytes. To find out, it takes a *step*: it triples
//! the runs that its clients need, and compares the rates (`speedup`). An upstream that refuses a
//! run has reached its limit, so the node leaves half of that limit to other requests. The homes
//! still limit the runs of each task, and with them the cluster's total.

use std::time::{Duration, Instant};

use crate::retry::ErrorClass;
use crate::speedup::Speedup;
use crate::times;

/// Limit on a node's runs from one upstream. The model hub's own client uses the same number of
/// connections.
pub const RUNS_MAX: usize = 64;

/// A step multiplies the runs by this. With a factor of 2, only a perfect doubling of the rate
/// would be a significant speedup.
const STEP_FACTOR: usize = 3;

/// A step lasts as long as the fastest run before it would need for this many batches of pieces.
/// Even if the step's runs share one link, each of them has then delivered a batch.
const STEP_BATCHES: f64 = 4.0;

/// A step leaves its runs time to connect, and a run that crawls does not prolong it for minutes.
const STEP_SECONDS_BOUNDS: [f64; 2] = [1.0, 30.0];

/// After a significant speedup, the limit on runs is the speedup times this. The smallest
/// significant speedup, which is 2, thus allows the 16 runs that a home leases to one member.
const RUNS_PER_SPEEDUP: f64 = 8.0;

/// After a refusal, the upstream counts as rate-limiting for its pause multiplied by this, because
/// trying more runs may cost another pause.
const LIMITED_TIME_FACTOR: u32 = 20;

/// The pause of a refusal that names none. A longer pause points to a quota of requests rather than
/// to a limit on connections.
const CONNECTION_LIMIT_PAUSE: Duration = Duration::from_secs(1);

/// What one pull has measured of its upstream since the node last collected a sample.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct UpstreamSample {
    /// The bytes that have arrived from the upstream.
    pub(crate) bytes: u64,
    /// The run length that amortises the time to first byte (see `run_length`), or `None` if there
    /// is no new estimate.
    pub(crate) desired_run_bytes: Option<u64>,
    /// The longest pause that the upstream has asked for, usually with `Retry-After`.
    pub(crate) pause: Option<Duration>,
    /// Whether a run has failed before its first byte, as if the upstream were down.
    pub(crate) has_unserved_run: bool,
}

impl UpstreamSample {
    pub(crate) fn record_failure(&mut self, error_class: ErrorClass) {
        self.pause = self.pause.max(error_class.pause());
    }
}

/// What a node has learned about an upstream, for all of its pulls.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct UpstreamAdvice {
    /// The run length that amortises the time to first byte (see `run_length`), or 0 if it is
    /// unknown.
    pub(crate) desired_run_bytes: u64,
    /// Whether rate limits have brought the number of runs down to one. The node then acts like a
    /// client without an agent. It asks for runs of four times `desired_run_bytes`, does not let
    /// them overlap in time, and prefetches nothing from this upstream.
    pub(crate) is_limited_to_one_run: bool,
    /// When the upstream last had no connection left for this node.
    pub(crate) full_at: Option<Instant>,
}

/// The controller of the number of runs at one upstream.
#[derive(Debug)]
pub(crate) struct Concurrency {
    step: Step,
    /// The latest estimate of the run length that amortises the time to first byte, or 0.
    desired_run_bytes: u64,
    /// The number of runs to which refusals have reduced this node, and the earliest end of that
    /// reduction.
    reduced: Option<(usize, Instant)>,
    full_at: Option<Instant>,
    last_unserved_run_at: Option<Instant>,
    /// Until when the upstream counts as rate-limiting, which prolongs `reduced`.
    limited_until: Option<Instant>,
    /// The value that `limited_until` had at the last call of [`Self::split_off_limited`]. Until
    /// that time, the credentials for which that call was made are still rate-limited.
    limited_until_at_last_split: Option<Instant>,
    last_sample_at: Instant,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    /// One run counts as enough. The first bytes from this time on start a step.
    Due(Instant),
    /// The node may open `runs` runs. Without a significant speedup, the step ends at `ends_at`.
    Taken {
        speedup: Speedup,
        runs: usize,
        ends_at: Instant,
    },
}

impl Concurrency {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            step: Step::Due(now),
            desired_run_bytes: 0,
            reduced: None,
            full_at: None,
            last_unserved_run_at: None,
            limited_until: None,
            limited_until_at_last_split: None,
            last_sample_at: now,
        }
    }

    /// The number of runs allowed.
    pub(crate) fn allowed_runs(&self, now: Instant) -> usize {
        let useful_runs = match self.step {
            Step::Due(_) => 1,
            Step::Taken { runs, .. } => runs.min(RUNS_MAX),
        };
        match self.reduced {
            Some((runs, until)) if now < until || self.is_limited(now) => useful_runs.min(runs),
            _ => useful_runs,
        }
    }

    fn is_limited(&self, now: Instant) -> bool {
        self.limited_until.is_some_and(|until| now < until)
    }

    pub(crate) fn advice(&self, now: Instant) -> UpstreamAdvice {
        UpstreamAdvice {
            desired_run_bytes: self.desired_run_bytes,
            is_limited_to_one_run: self.is_limited(now) && self.allowed_runs(now) == 1,
            full_at: self.full_at,
        }
    }

    /// Returns a separate controller for the credentials that have just been rate-limited. Call it
    /// after `record` has halved the runs. Both controllers keep the halved number: the new one
    /// until `limited_until`, and `self`, which serves all other credentials, only until the time
    /// in `reduced`.
    ///
    /// Returns `None` if other credentials are limited already, since the limit then seems to apply
    /// to all credentials. `self` then stays rate-limited.
    pub(crate) fn split_off_limited(&mut self, now: Instant) -> Option<Self> {
        let earlier_limit_end =
            std::mem::replace(&mut self.limited_until_at_last_split, self.limited_until);
        if earlier_limit_end.is_some_and(|until| now < until) {
            return None;
        }
        Some(Self {
            limited_until: self.limited_until.take(),
            ..*self
        })
    }

    /// Whether no sample has arrived for `times::FORGET_AFTER`, and no rate limit is in force.
    pub(crate) fn is_stale(&self, now: Instant) -> bool {
        now >= self.last_sample_at + times::FORGET_AFTER && !self.is_limited(now)
    }

    /// Records a sample, and the `rates` in bytes per second of all open runs of the pulls that use
    /// this controller. `needed_runs` is the number of runs that these pulls may have without a
    /// step.
    pub(crate) fn record(
        &mut self,
        sample: UpstreamSample,
        rates: &[f64],
        needed_runs: usize,
        now: Instant,
    ) {
        self.last_sample_at = now;
        self.desired_run_bytes = sample.desired_run_bytes.unwrap_or(self.desired_run_bytes);
        let fastest_rate = rates.iter().copied().fold(0.0, f64::max);
        match &mut self.step {
            Step::Due(at) if now < *at || fastest_rate == 0.0 => {}
            Step::Due(_) => {
                let seconds = STEP_BATCHES * sample.bytes as f64 / fastest_rate;
                let [shortest, longest] = STEP_SECONDS_BOUNDS;
                self.step = Step::Taken {
                    // Several layers often start together, and may fill the link already.
                    speedup: Speedup::with_base_rate(fastest_rate * rates.len() as f64),
                    // Runs that remain from an earlier step must not enlarge this one.
                    runs: STEP_FACTOR * rates.len().min(needed_runs),
                    ends_at: now + Duration::from_secs_f64(seconds.clamp(shortest, longest)),
                };
            }
            Step::Taken {
                speedup,
                runs,
                ends_at,
            } => {
                speedup.record(rates.iter().copied());
                match speedup.significant_factor() {
                    Some(factor) => *runs = (*runs).max((factor * RUNS_PER_SPEEDUP) as usize),
                    None if now >= *ends_at => self.step = Step::Due(now + times::STALE),
                    None => {}
                }
            }
        }
        // A firewall refuses a connection without a status. Unlike an outage, it lets other runs
        // deliver meanwhile, and unlike a passing fault, it does so again at once.
        let is_refused_silently = sample.has_unserved_run && fastest_rate > 0.0 && {
            let previous = self.last_unserved_run_at.replace(now);
            previous.is_some_and(|at| now < at + CONNECTION_LIMIT_PAUSE)
        };
        let implied_pause = is_refused_silently.then_some(CONNECTION_LIMIT_PAUSE);
        if let Some(pause) = sample.pause.or(implied_pause) {
            self.leave_room(pause, rates.len(), now);
        }
    }

    /// Reduces the runs to half of the `accepted_runs`, which the upstream has not refused.
    fn leave_room(&mut self, pause: Duration, accepted_runs: usize, now: Instant) {
        let runs = accepted_runs.div_ceil(2).clamp(1, self.allowed_runs(now));
        self.reduced = Some((runs, now + times::STALE));
        self.full_at = (pause <= CONNECTION_LIMIT_PAUSE).then_some(now);
        let limited_time = pause.saturating_mul(LIMITED_TIME_FACTOR);
        let until = now + limited_time.clamp(times::STALE, times::BACKOFF_MAX);
        self.limited_until = self.limited_until.max(Some(until));
    }
}

#[cfg(test)]
mod tests;
