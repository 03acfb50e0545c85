//! Finds out how many runs at an upstream are useful to a node.
//!
//! A *run* is one range request for consecutive pieces. Like BBR's bandwidth probe, a *probe* is a
//! short period with a few more runs. The *speedup* is how many times as fast the runs then are
//! together as before.

use std::time::{Duration, Instant};

use super::RUNS_MAX;
use crate::speedup::Speedup;
use crate::times;

/// A probe multiplies the runs by this. With a smaller factor, it could never show a significant
/// speedup.
const PROBE_FACTOR: usize = 3;

/// Limit on the runs of a probe. On a slow link they delay the pieces that a client needs first.
const PROBE_RUNS_MAX: usize = 6;

/// A probe lasts for as long as the fastest run needed for this many pieces before the probe. Even
/// if the probe's runs share one link, each of them has then delivered a piece.
const PROBE_PIECES: f64 = 4.0;

/// The limit on runs is the speedup times this. The smallest speedup that counts, which is 2, thus
/// allows 16 runs. That is as many as a home grants a task's only member.
const RUNS_PER_SPEEDUP: f64 = 8.0;

/// The measurement of whether more runs gain anything.
#[derive(Clone, Copy, Debug)]
pub(super) enum SpeedupProbe {
    /// The node has as few runs as possible. The first delivery from this time on starts a probe.
    Due(Instant),
    /// The node may have `runs`, and many more if they have shown a speedup. Otherwise the probe
    /// ends at `ends_at`, and the node returns to one run.
    Running {
        speedup: Speedup,
        runs: usize,
        ends_at: Instant,
    },
}

impl SpeedupProbe {
    /// The number of runs that are worth opening.
    pub(super) fn useful_runs(&self) -> usize {
        let Self::Running { speedup, runs, .. } = self else {
            return 1;
        };
        match speedup.significant_factor() {
            Some(factor) => RUNS_MAX.min((factor * RUNS_PER_SPEEDUP) as usize),
            None => *runs,
        }
    }

    /// Records that `bytes` have arrived, and the `rates` of all open runs in bytes per second.
    pub(super) fn record(&mut self, bytes: u64, rates: &[f64], now: Instant) {
        match self {
            Self::Due(at) => {
                let fastest = rates.iter().copied().fold(0.0, f64::max);
                if now >= *at && fastest > 0.0 {
                    *self = Self::start(bytes, fastest, rates.len(), now);
                }
            }
            Self::Running {
                speedup, ends_at, ..
            } => {
                speedup.record(rates.iter().copied());
                if now >= *ends_at && speedup.significant_factor().is_none() {
                    // The result is a single observation, so the probe is repeated once that
                    // result is `times::STALE` old.
                    *self = Self::Due(now + times::STALE);
                }
            }
        }
    }

    /// Starts a probe while `open` runs exist, whose fastest has `rate`. The `bytes` of the latest
    /// delivery serve as the size of a piece.
    fn start(bytes: u64, rate: f64, open: usize, now: Instant) -> Self {
        let seconds = PROBE_PIECES * bytes as f64 / rate;
        let duration = Duration::try_from_secs_f64(seconds).unwrap_or(times::FORGET_AFTER);
        Self::Running {
            // The speedup is relative to all open runs together, because several layers often start
            // together, and may fill the link already.
            speedup: Speedup::with_base_rate(rate * open as f64),
            runs: PROBE_RUNS_MAX.min(open * PROBE_FACTOR),
            // The two constants serve only as the shortest and the longest duration of a probe.
            ends_at: now + duration.clamp(times::BACKOFF, times::FORGET_AFTER),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "tests need a starting instant")]

    use super::*;

    /// Opens as many runs as are allowed, but at least `readers`, at each time in `millis`. Returns
    /// the limit on runs after each. The link is as fast as `connections` connections together.
    fn limits<const N: usize>(readers: usize, connections: f64, millis: [u64; N]) -> [usize; N] {
        const CONNECTION_RATE: f64 = 1e7;
        let begin = Instant::now();
        let mut probe = SpeedupProbe::Due(begin);
        millis.map(|millis| {
            let open = probe.useful_runs().max(readers);
            let rate = CONNECTION_RATE * (connections / open as f64).min(1.0);
            let now = begin + Duration::from_millis(millis);
            probe.record(1 << 18, &vec![rate; open], now);
            probe.useful_runs()
        })
    }

    #[test]
    fn many_runs_open_at_once_if_the_upstream_limits_each_connection() {
        let millis = [0, 50, 100, 60_000];
        assert_eq!(limits(1, 100.0, millis), [3, 24, RUNS_MAX, RUNS_MAX]);
        assert_eq!(limits(2, 100.0, millis), [6, 24, RUNS_MAX, RUNS_MAX]);
        assert_eq!(limits(1, 2.25, millis), [3, 18, 18, 18]);
    }

    #[test]
    fn runs_that_share_a_link_fall_back_and_are_tried_again_later() {
        let millis = [0, 50, 2000, 11_000, 12_000];
        assert_eq!(limits(1, 1.5, millis), [3, 3, 1, 1, 3]);
        assert_eq!(limits(3, 1.0, millis), [6, 6, 1, 1, 6], "three layers");
    }
}
