//! Adapts the number of a node's concurrent runs from one upstream, adding runs as long as
//! throughput rises.
//!
//! Object stores and CDNs throttle each connection, while most link and CPU limits are independent
//! of the number of connections. Opening more runs reveals which limit applies. The homes still
//! limit the runs of each task, and with them the cluster's total.

use std::time::{Duration, Instant};

use crate::retry::ErrorClass;
use crate::times;
use crate::tuning::SAMPLES;

/// Limit on a node's runs from one upstream. The model hub's own client uses as many connections.
pub const RUNS_MAX: usize = 64;

/// The throughput that a new run must add, as a share of an earlier run's.
const GAIN_MIN: f64 = 0.25;

/// Runs below this many bytes per second suggest a congested link. A new run also adds throughput
/// there, but only what it takes from other nodes, which then do the same.
const CONGESTED_RATE: f64 = 1.5e6;

/// [`GAIN_MIN`] for such runs. If the upstream throttles each run, a new one adds a whole share.
const CONGESTED_GAIN_MIN: f64 = 0.75;

/// After a rate limit, the number of runs stays reduced for this many times the pause that the
/// upstream has asked for. Trying more runs again may cost another pause.
const PAUSES_PER_TRY: u32 = 20;

/// The measurements of one pull's upstream since the node last collected them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct UpstreamSample {
    pub(crate) bytes: u64,
    pub(crate) pieces: usize,
    /// The number of responses that have begun.
    pub(crate) responses: usize,
    /// How long the last response took to begin.
    pub(crate) wait: Option<Duration>,
    /// The run length that amortises such a wait (`run_length`).
    pub(crate) run_bytes: Option<u64>,
    /// The longest pause that the upstream has asked for.
    pub(crate) pause: Option<Duration>,
}

impl UpstreamSample {
    pub(crate) fn record_failure(&mut self, error_class: ErrorClass) {
        self.pause = self.pause.max(error_class.pause());
    }
}

/// What a node has learned about an upstream, for all of its pulls.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct UpstreamAdvice {
    /// The run length that amortises the time to first byte (`run_length`).
    pub(crate) run_bytes: u64,
    /// Whether rate limits have brought the number of runs down to one. The node then acts like a
    /// direct client: its runs are long and do not overlap, and it prefetches nothing.
    pub(crate) is_limiting: bool,
}

/// The controller of the number of runs at one upstream.
#[derive(Debug)]
pub(crate) struct Concurrency {
    /// The number of runs allowed.
    runs: usize,
    /// The limit before the last raise, and the bytes per second that justify the raise.
    baseline: Option<(usize, f64)>,
    /// The number of runs of that raise whose responses have not begun.
    awaited: usize,
    /// The latest time to first byte.
    wait: Duration,
    /// The latest estimate of the run length that amortises that time.
    run_bytes: u64,
    window: Option<Window>,
    /// The earliest time for the next raise.
    retry_at: Option<Instant>,
    /// When a rate limit last halved the runs.
    halved_at: Option<Instant>,
    /// Until when a rate limit prevents a raise.
    limited_until: Option<Instant>,
    /// Until when the upstream rate-limits the credentials that [`Self::split_off_limited`] has
    /// last seen limited.
    split_off_limited_until: Option<Instant>,
    used_at: Instant,
}

/// A measurement of throughput in progress.
#[derive(Debug)]
struct Window {
    since: Instant,
    /// The runs at its start. Waiting readers may have more than the limit.
    open: usize,
    bytes: u64,
    pieces: usize,
}

impl Concurrency {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            runs: 1,
            baseline: None,
            awaited: 0,
            wait: Duration::ZERO,
            run_bytes: 0,
            window: None,
            retry_at: None,
            halved_at: None,
            limited_until: None,
            split_off_limited_until: None,
            used_at: now,
        }
    }

    /// The number of runs allowed.
    pub(crate) fn runs(&self) -> usize {
        self.runs
    }

    pub(crate) fn advice(&self, now: Instant) -> UpstreamAdvice {
        UpstreamAdvice {
            run_bytes: self.run_bytes,
            is_limiting: self.runs == 1 && self.limited_until.is_some_and(|until| now < until),
        }
    }

    /// Returns a separate controller for the credentials that have just been rate-limited. This
    /// controller keeps the halved number of runs, but may raise it again. Returns `None` if other
    /// credentials are limited already, since the limit then seems to apply to all.
    pub(crate) fn split_off_limited(&mut self, now: Instant) -> Option<Self> {
        let earlier = std::mem::replace(&mut self.split_off_limited_until, self.limited_until);
        if earlier.is_some_and(|until| now < until) {
            return None;
        }
        Some(Self {
            limited_until: self.limited_until.take(),
            window: None,
            ..*self
        })
    }

    /// Records that no run is under way. That time says nothing about the upstream.
    pub(crate) fn record_idle(&mut self) {
        self.window = None;
    }

    /// Whether the measurements are too old to count.
    pub(crate) fn is_stale(&self, now: Instant) -> bool {
        now >= self.used_at + times::FORGET_AFTER
            && self.limited_until.is_none_or(|until| now >= until)
    }

    /// Records a sample that was taken while `open` runs were unfinished, and adapts the limit.
    pub(crate) fn record(&mut self, sample: UpstreamSample, open: usize, now: Instant) {
        self.used_at = now;
        self.awaited = self.awaited.saturating_sub(sample.responses);
        self.wait = sample.wait.unwrap_or(self.wait).min(times::SILENCE);
        self.run_bytes = sample.run_bytes.unwrap_or(self.run_bytes);
        let limited_until = sample.pause.map(|pause| {
            let time = pause.saturating_mul(PAUSES_PER_TRY);
            now + time.clamp(times::STALE, times::PAUSE_MAX)
        });
        self.limited_until = self.limited_until.max(limited_until);
        if limited_until.is_some() && self.halved_at.is_none_or(|at| now >= at + times::PAUSE) {
            // All open runs may be refused at once, which counts once.
            self.halved_at = Some(now);
            let runs = self.runs.div_ceil(2).min(open.max(1));
            return self.hold(runs, now);
        }
        if self
            .retry_at
            .max(self.limited_until)
            .is_some_and(|at| now < at)
        {
            return;
        }
        let Some(window) = &mut self.window else {
            // A measurement starts only when all allowed runs are delivering, or it would
            // understate the gain.
            self.window = (open >= self.runs && self.awaited == 0).then_some(Window {
                since: now,
                open,
                bytes: 0,
                pieces: 0,
            });
            return;
        };
        window.bytes += sample.bytes;
        window.pieces += sample.pieces;
        let elapsed = now.saturating_duration_since(window.since);
        // New connections need time to gain speed, and each run is followed by a wait.
        if elapsed < times::PULSE.max(2 * self.wait) || window.pieces < SAMPLES.max(4 * window.open)
        {
            return;
        }
        let rate = window.bytes as f64 / elapsed.as_secs_f64();
        let open = window.open;
        match self.baseline {
            Some((runs, needed)) if rate < needed => self.hold(runs, now),
            _ if self.runs == RUNS_MAX => self.hold(RUNS_MAX, now),
            _ => self.raise(open, rate),
        }
    }

    /// Doubles the runs, and records the rate that they must reach. On a congested link, the step
    /// is half as large if readers have opened more runs than the limit.
    fn raise(&mut self, open: usize, rate: f64) {
        let run_rate = rate / open as f64;
        let (step, gain) = if run_rate < CONGESTED_RATE {
            (self.runs.max(open / 2), CONGESTED_GAIN_MIN)
        } else {
            (open, GAIN_MIN)
        };
        let runs = RUNS_MAX.min(open + step);
        self.awaited = runs.saturating_sub(open);
        self.baseline = Some((self.runs, rate + gain * run_rate * self.awaited as f64));
        self.runs = runs;
        self.window = None;
    }

    /// Sets the limit to `runs`, and allows no raise for [`times::STALE`].
    fn hold(&mut self, runs: usize, now: Instant) {
        self.runs = runs;
        self.retry_at = Some(now + times::STALE);
        self.baseline = None;
        self.window = None;
        self.awaited = 0;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "tests need a starting instant")]

    use super::*;

    const PIECE: UpstreamSample = UpstreamSample {
        bytes: 1 << 20,
        pieces: 1,
        responses: 1,
        wait: None,
        run_bytes: None,
        pause: None,
    };

    /// Returns the limit after each second, given the rates of one connection and of the link in
    /// bytes per second. `readers` have a run each regardless.
    fn after_seconds(connection_rate: u64, link_rate: u64, readers: usize) -> Vec<usize> {
        let begin = Instant::now();
        let mut concurrency = Concurrency::new(begin);
        let mut at = Duration::ZERO;
        let second = |number| {
            while at < Duration::from_secs(number) {
                let open = concurrency.runs().max(readers);
                let rate = (connection_rate * open as u64).min(link_rate);
                at += Duration::from_secs_f64(PIECE.bytes as f64 / rate as f64);
                concurrency.record(PIECE, open, begin + at);
            }
            concurrency.runs()
        };
        (1..=7).map(second).collect()
    }

    #[test]
    fn runs_are_added_while_throughput_rises() {
        for (connection_rate, link_rate, readers, runs) in [
            (50 << 20, 1 << 40, 1, RUNS_MAX),
            (50 << 20, 1 << 40, 3, RUNS_MAX),
            (50 << 20, 210 << 20, 1, 4),
            (1 << 30, 1 << 30, 1, 1),
            (1 << 30, 1 << 30, 3, 1),
        ] {
            let limits = after_seconds(connection_rate, link_rate, readers);
            assert_eq!(limits[1..], [runs; 6], "{link_rate}, {readers}");
        }
    }

    #[test]
    fn slow_runs_multiply_at_a_throttling_source_but_not_at_the_cost_of_others() {
        let most_runs = |rate_of: fn(f64) -> f64| {
            let mut now = Instant::now();
            let mut concurrency = Concurrency::new(now);
            let limits = (0..2000).map(|_| {
                let open = concurrency.runs().max(5);
                now += Duration::from_secs_f64(PIECE.bytes as f64 / rate_of(open as f64));
                concurrency.record(PIECE, open, now);
                concurrency.runs()
            });
            limits.max()
        };
        assert_eq!(most_runs(|open| 5e5 * open), Some(RUNS_MAX));
        assert_eq!(most_runs(|open| 6e6 * open / (open + 10.0)), Some(7));
    }

    #[test]
    fn the_limit_is_evaluated_only_with_all_runs_open() {
        let begin = Instant::now();
        let mut concurrency = Concurrency::new(begin);
        for number in 0..90 {
            concurrency.record(PIECE, 1, begin + Duration::from_millis(50) * number);
        }
        assert_eq!(concurrency.runs(), 2, "the home lends no other");
    }

    #[test]
    fn neither_a_slow_handshake_nor_idle_time_counts_against_a_new_run() {
        let mut now = Instant::now();
        let mut concurrency = Concurrency::new(now);
        // Open runs, those that deliver, the pieces that they bring, and the limit afterwards.
        for (open, delivering, pieces, runs) in [
            (1, 1, 20, 2),
            (2, 1, 90, 2),
            (2, 2, 5, 2),
            (0, 0, 0, 2),
            (2, 2, 30, 4),
        ] {
            if open == 0 {
                concurrency.record_idle();
                now += times::TIMEOUT;
            }
            for _ in 0..pieces {
                now += Duration::from_millis(10) / delivering as u32;
                let responses = usize::from(delivering == open && open == runs);
                concurrency.record(UpstreamSample { responses, ..PIECE }, open, now);
            }
            assert_eq!(concurrency.runs(), runs, "{delivering} of {open}");
        }
    }

    #[test]
    fn a_source_that_limits_halves_the_runs_once_a_second() {
        let begin = Instant::now();
        let mut concurrency = Concurrency::new(begin);
        concurrency.runs = RUNS_MAX;
        let refusal = UpstreamSample {
            pause: Some(Duration::ZERO),
            ..UpstreamSample::default()
        };
        for (millis, runs) in [(0, 32), (10, 32), (1000, 16), (2500, 8)] {
            concurrency.record(refusal, 64, begin + Duration::from_millis(millis));
            assert_eq!(concurrency.runs(), runs, "{millis}");
        }
        for millis in 3000..12_000 {
            concurrency.record(PIECE, 8, begin + Duration::from_millis(millis));
        }
        assert_eq!(concurrency.runs(), 8, "and stays there for a while");
    }
}
