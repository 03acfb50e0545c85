//! Adapts the length of runs to the latency and the rate of their upstream.
//!
//! A *run* is a range of pieces that a member, its *fetcher*, gets with one request. Each request
//! waits for its response to begin before any bytes arrive. On a fast link to a distant upstream,
//! short runs would spend most of their time in that wait. So a fetcher measures that *time to
//! first byte* and the rate, and asks its home for runs that are long enough.

use std::time::Duration;

/// A run should deliver bytes for this many times its time to first byte.
const DELIVERY_TO_WAIT_RATIO: f64 = 4.0;

/// The longest wait that distance explains. An upstream that takes longer may only be busy.
const DISTANCE_WAIT_MAX: Duration = Duration::from_millis(250);

/// Limit on the bytes that an upstream counts as having missed through its distance. It leaves most
/// of a large blob to other fetchers.
const DISTANCE_BYTES_MAX: f64 = (32 << 20) as f64;

/// The shortest time over which a rate is computed. A shorter measurement counts as this long.
const ELAPSED_MIN: Duration = Duration::from_millis(25);

/// A response that has begun after `time_to_first_byte`, and then delivered `bytes` within
/// `elapsed`.
pub(crate) struct MeasuredResponse {
    /// The position of the response's first byte in the blob.
    pub(crate) offset: u64,
    pub(crate) time_to_first_byte: Duration,
    pub(crate) bytes: u64,
    pub(crate) elapsed: Duration,
}

impl MeasuredResponse {
    /// Returns the number of bytes that a run needs to amortise its time to first byte.
    pub(crate) fn estimate_run_bytes(&self, previous_estimate: u64) -> u64 {
        let bytes_within = |time: Duration| {
            self.bytes as f64 * time.div_duration_f64(self.elapsed.max(ELAPSED_MIN))
        };
        // Only a wait that will recur counts. Its cause is distance, or an upstream that reads the
        // blob from its start for each range, as Nexus does with an S3 blob store.
        let by_distance = bytes_within(DISTANCE_WAIT_MAX).min(DISTANCE_BYTES_MAX);
        let recurring_max = by_distance.max(self.offset as f64);
        // With the second cause, the next run lies further into the blob, and waits longer.
        let beyond_distance = self.time_to_first_byte.saturating_sub(DISTANCE_WAIT_MAX);
        let next_wait = self.time_to_first_byte + beyond_distance.mul_f64(DELIVERY_TO_WAIT_RATIO);
        let missed_bytes = bytes_within(next_wait).min(recurring_max);
        let run_bytes = (missed_bytes * DELIVERY_TO_WAIT_RATIO) as u64;
        // A measurement shorter than `ELAPSED_MIN` understates the rate, so it must not lower the
        // estimate.
        if self.elapsed < ELAPSED_MIN {
            run_bytes.max(previous_estimate)
        } else {
            run_bytes
        }
    }
}

/// Returns the longest run to ask for once `stored_bytes` of a blob have arrived. An estimate from
/// the end of another blob must not give all of this one to a single connection.
pub(crate) fn run_bytes_max(stored_bytes: u64) -> u64 {
    (DISTANCE_BYTES_MAX.max(stored_bytes as f64) * DELIVERY_TO_WAIT_RATIO) as u64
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
            let response = MeasuredResponse {
                offset: 0,
                time_to_first_byte: Duration::from_millis(wait_ms),
                bytes: delivered_mib << 20,
                elapsed: Duration::from_millis(elapsed_ms),
            };
            let run_bytes = response.estimate_run_bytes(previous_mib << 20);
            assert_eq!(run_bytes >> 20, expected_mib, "{wait_ms}, {elapsed_ms}");
        }
    }

    #[test]
    fn an_upstream_that_reads_each_range_from_the_start_reads_a_blob_less_than_three_times() {
        const RATE: u64 = 48 << 20;
        for length in [320 << 20, 2 << 30, 20 << 30] {
            let [mut offset, mut read_bytes, mut run_bytes] = [0; 3];
            while offset < length {
                let end = length.min(offset + run_bytes.max(16 << 20));
                let response = MeasuredResponse {
                    offset,
                    time_to_first_byte: Duration::from_secs_f64(offset as f64 / RATE as f64),
                    // The link is slower than the upstream's own store.
                    bytes: RATE / 3,
                    elapsed: Duration::from_secs(1),
                };
                run_bytes = response
                    .estimate_run_bytes(run_bytes)
                    .min(run_bytes_max(end));
                read_bytes += end;
                offset = end;
            }
            assert!(read_bytes < 3 * length, "{read_bytes} of {length}");
        }
    }
}
