//! Measures whether an upstream is faster with more connections.
//!
//! Object stores and CDNs limit the rate of each connection, while a link has the same rate for any
//! number of them. A download begins with few *runs*, which are range requests for consecutive
//! pieces, and then adds some. Their rates show which limit applies, usually within two responses.
//! A node uses these rates to set the number of its own runs (`concurrency`). A home uses them to
//! set the number of runs of its task.

use std::time::Duration;

/// From this *speedup* on, the upstream counts as limiting each connection. The speedup is the rate
/// of all runs together, divided by that of fewer runs.
///
/// If the link is the limit, the speedup stays below this. The fewer runs are measured while the
/// others still wait for their responses. They then have the link to themselves, so more runs
/// cannot double the rate.
const SIGNIFICANT: f64 = 2.0;

/// The shortest time over which a rate is computed, which keeps the rate finite.
const ELAPSED_MIN: Duration = Duration::from_millis(1);

/// Returns the rate, in pieces per second, of a run that has delivered `pieces` within `elapsed`
/// since its request.
///
/// The rate covers the whole run, since that of single pieces would be too high after every delay,
/// because the bytes that have collected in the socket then arrive at once.
pub(crate) fn pieces_per_second(pieces: u32, elapsed: Duration) -> f64 {
    f64::from(pieces) / elapsed.max(ELAPSED_MIN).as_secs_f64()
}

/// The best rate of all runs together, compared with the rate of fewer runs.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Speedup {
    /// The best rate of a single run, or the rate before runs were added if that is higher.
    base: f64,
    /// The best rate of all runs together.
    total: f64,
}

impl Speedup {
    /// Starts to compare with `rate`, the rate before runs are added.
    pub(crate) fn with_base_rate(rate: f64) -> Self {
        Self {
            base: rate,
            total: 0.0,
        }
    }

    /// Records the rates of all runs that are open at one moment. Their unit does not matter.
    pub(crate) fn record(&mut self, rates: impl IntoIterator<Item = f64>) {
        let mut total = 0.0;
        for rate in rates {
            self.base = self.base.max(rate);
            total += rate;
        }
        self.total = self.total.max(total);
    }

    /// Returns how many times as fast all runs together have been as `base`, if that shows that the
    /// upstream limits each connection.
    pub(crate) fn significant_factor(&self) -> Option<f64> {
        let factor = (self.base > 0.0).then(|| self.total / self.base)?;
        (factor >= SIGNIFICANT).then_some(factor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(moments: &[&[f64]]) -> Option<f64> {
        let mut speedup = Speedup::default();
        for rates in moments {
            speedup.record(rates.iter().copied());
        }
        speedup.significant_factor()
    }

    #[test]
    fn runs_that_keep_their_rate_are_a_speedup_and_runs_that_share_one_are_not() {
        assert_eq!(after(&[]), None);
        assert_eq!(after(&[&[0.0, 0.0]]), None);
        assert_eq!(after(&[&[6.0], &[6.0, 6.0, 6.0]]), Some(3.0));
        assert_eq!(after(&[&[6.0], &[2.0, 2.0, 2.0]]), None);
    }

    #[test]
    fn the_end_of_a_download_keeps_the_result_unless_its_last_run_is_much_faster() {
        assert_eq!(after(&[&[2.0, 2.0, 2.0], &[2.0]]), Some(3.0));
        assert_eq!(after(&[&[2.0, 2.0, 2.0], &[6.0]]), None);
    }
}
