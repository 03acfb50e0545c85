//! Adapts the number of concurrent registry runs of a task, adding runs as long as throughput
//! rises.
//!
//! Object stores and CDNs throttle each connection, while most link and CPU limits are independent
//! of the number of connections. Opening more runs reveals which limit applies. Only a member that
//! is alone or nearly alone with a task does this, since a larger swarm already has several
//! fetchers.

use std::time::Instant;

use darter_tracker::RegisterRequest;

use crate::home::lease::RUNS_ALONE_MAX;
use crate::times;
use crate::tuning::SAMPLES;

const _: () = assert!(
    RUNS_ALONE_MAX < RegisterRequest::RUNS_MAX,
    "a Register must be able to list all runs"
);

/// The throughput gain that justifies doubling the runs.
const GAIN_MIN: f64 = 1.25;

/// The current limit and its measurements.
#[derive(Debug)]
pub(super) struct Concurrency {
    runs: usize,
    /// The throughput with half as many runs, in bytes per second.
    baseline_rate: f64,
    /// The start of the current measurement, and the bytes and pieces since then.
    window: Option<(Instant, u64, usize)>,
    retry_at: Option<Instant>,
}

impl Default for Concurrency {
    fn default() -> Self {
        Self {
            runs: 1,
            baseline_rate: 0.0,
            window: None,
            retry_at: None,
        }
    }
}

impl Concurrency {
    /// The number of runs allowed.
    pub(super) fn runs(&self) -> usize {
        self.runs
    }

    /// Records a piece of `bytes` that arrived while `open` runs were unfinished. Returns whether
    /// the limit was raised.
    pub(super) fn record_piece(&mut self, bytes: u32, open: usize, now: Instant) -> bool {
        if self.retry_at.is_some_and(|at| now < at) {
            return false;
        }
        self.retry_at = None;
        let Some((since, sum, pieces)) = &mut self.window else {
            // The first pieces of a run include the connection setup time.
            self.window = (open >= self.runs).then_some((now, 0, 0));
            return false;
        };
        (*sum, *pieces) = (*sum + u64::from(bytes), *pieces + 1);
        let elapsed = now.saturating_duration_since(*since);
        if elapsed < times::PULSE || *pieces < SAMPLES {
            return false;
        }
        let rate = *sum as f64 / elapsed.as_secs_f64();
        self.window = None;
        if rate < self.baseline_rate * GAIN_MIN {
            (self.runs, self.baseline_rate, self.retry_at) =
                (self.runs / 2, 0.0, Some(now + times::STALE));
            return false;
        }
        if self.runs >= RUNS_ALONE_MAX {
            self.retry_at = Some(now + times::STALE);
            return false;
        }
        (self.runs, self.baseline_rate) = (self.runs * 2, rate);
        true
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "tests need a starting instant")]

    use std::time::Duration;

    use super::*;

    /// Returns the limit after each second, given the rates of one connection and of the link in
    /// bytes per second.
    fn after_seconds(connection_rate: u64, link_rate: u64) -> Vec<usize> {
        const PIECE: u32 = 1 << 20;
        let (mut concurrency, begin) = (Concurrency::default(), Instant::now());
        let mut at = Duration::ZERO;
        let second = |number| {
            while at < Duration::from_secs(number) {
                let runs = concurrency.runs();
                at += Duration::from_secs_f64(
                    f64::from(PIECE) / (connection_rate * runs as u64).min(link_rate) as f64,
                );
                concurrency.record_piece(PIECE, runs, begin + at);
            }
            concurrency.runs()
        };
        (1..=7).map(second).collect()
    }

    #[test]
    fn runs_are_added_while_throughput_rises() {
        assert_eq!(
            after_seconds(50 << 20, 1 << 40),
            [8; 7],
            "each connection is limited"
        );
        assert_eq!(
            after_seconds(50 << 20, 210 << 20)[..5],
            [4; 5],
            "and so is the link"
        );
        assert_eq!(
            after_seconds(1 << 30, 1 << 30)[..5],
            [1; 5],
            "the link alone is"
        );
    }

    #[test]
    fn the_limit_is_evaluated_only_with_all_runs_open() {
        let (mut concurrency, begin) = (Concurrency::default(), Instant::now());
        let at = |number: u32| begin + Duration::from_millis(50) * number;
        assert!((0..20).any(|number| concurrency.record_piece(1000, 1, at(number))));
        assert!(
            !(20..90).any(|number| concurrency.record_piece(1000, 1, at(number))),
            "the home lends no other"
        );
        assert_eq!(concurrency.runs(), 2);
    }
}
