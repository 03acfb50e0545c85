//! Adapts the length of runs to the latency and the rate of their upstream.
//!
//! A *run* is a range of pieces that a member, its *fetcher*, gets with one request. Each request
//! waits for its response to begin before any bytes arrive. On a fast link to a distant upstream,
//! short runs would spend most of their time in that wait. So a fetcher measures that *time to
//! first byte* and the rate, and asks its home for runs that are long enough.

use std::time::Duration;

use crate::times;

/// A run should deliver bytes for this many times its time to first byte.
const DELIVERY_TO_WAIT_RATIO: u32 = 4;

/// Limit on the run length that a fetcher can ask for. It leaves most of a large blob to other
/// fetchers.
pub(crate) const REQUESTED_BYTES_MAX: u64 = 128 << 20;

/// The shortest time over which a rate is computed. A shorter measurement counts as this long.
/// `REPEAT_DELAY_MIN` is used only because its length, 25 ms, fits.
const ELAPSED_MIN: Duration = times::REPEAT_DELAY_MIN;

/// Returns the number of bytes that a run needs to amortise its time to first byte. The measured
/// response has begun after `time_to_first_byte`, and then delivered `bytes` within `elapsed`.
pub(crate) fn estimate_run_bytes(
    previous_estimate: u64,
    time_to_first_byte: Duration,
    bytes: u64,
    elapsed: Duration,
) -> u64 {
    // The delivery time is capped at a second (`times::BACKOFF`). Distance explains only a short
    // time to first byte, and an upstream that takes longer is probably busy.
    let wanted_delivery_time = (time_to_first_byte * DELIVERY_TO_WAIT_RATIO).min(times::BACKOFF);
    let run_bytes =
        (bytes as f64 * wanted_delivery_time.div_duration_f64(elapsed.max(ELAPSED_MIN))) as u64;
    // A measurement shorter than `ELAPSED_MIN` is counted as longer than it was, which understates
    // the rate. So it must not lower the estimate.
    let estimate_min = if elapsed < ELAPSED_MIN {
        previous_estimate
    } else {
        0
    };
    run_bytes.max(estimate_min).min(REQUESTED_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_delivers_for_several_times_its_time_to_first_byte() {
        for (previous_mib, wait_ms, delivered_mib, elapsed_ms, expected_mib) in [
            (64, 125, 8, 250, 16),
            (64, 1, 8, 250, 0),
            (0, 30_000, 8, 250, 32),
            (0, 25, 2, 0, 8),
            (64, 25, 2, 0, 64),
            (0, 125, 64, 50, 128),
        ] {
            let [wait, elapsed] = [wait_ms, elapsed_ms].map(Duration::from_millis);
            let run_bytes =
                estimate_run_bytes(previous_mib << 20, wait, delivered_mib << 20, elapsed);
            assert_eq!(run_bytes >> 20, expected_mib, "{wait:?}, {elapsed:?}");
        }
    }
}
