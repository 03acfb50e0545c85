//! Adapts the length of runs to the latency and the rate of their upstream.
//!
//! A *run* is a range of pieces that a member, its *fetcher*, gets with one request. Each request
//! waits for its response before it carries bytes. On a fast link to a distant upstream, short runs
//! would spend most of their time in that wait. So a fetcher measures the wait and the rate, and
//! asks its home for runs that are long enough.

use std::time::Duration;

use darter_tracker::{PieceIndex, PieceRange};

use crate::times;

/// A run should deliver for this many times as long as it has waited.
const WAITS_PER_RUN: u32 = 4;

/// Limit on the length that a fetcher gets by asking. It leaves most of a large blob to others.
pub(crate) const BYTES_MAX: u64 = 128 << 20;

/// The shortest time over which a rate is computed. A shorter measurement counts as this long.
const ELAPSED_MIN: Duration = times::REPEAT_DELAY_MIN;

/// A PullPiece call lists the ranges of pieces that its caller lacks. It asks for a run length with
/// an empty range at the end of that list. That range's first index is this base plus the number of
/// pieces. A home of an earlier release ignores the empty range.
const LENGTH_REQUEST_BASE: u32 = 1 << 31;

/// Returns the number of bytes that a run needs to amortise its time to first byte. A response has
/// begun after `wait`, and then delivered `bytes` within `elapsed`. `before` is the previous
/// estimate.
pub(crate) fn estimate(before: u64, wait: Duration, bytes: u64, elapsed: Duration) -> u64 {
    // `time` is how long a run should deliver. It is capped at a second (`times::BACKOFF`), because
    // an upstream that takes much longer to respond is busy rather than distant.
    let time = (wait * WAITS_PER_RUN).min(times::BACKOFF);
    let run_bytes = (bytes as f64 * time.div_duration_f64(elapsed.max(ELAPSED_MIN))) as u64;
    // A very short measurement gives only a lower bound on the rate, so it must not lower the
    // estimate.
    let least = if elapsed < ELAPSED_MIN { before } else { 0 };
    run_bytes.max(least).min(BYTES_MAX)
}

/// Appends the request for a lease of at least `pieces` to the `lacking` ranges of a PullPiece.
pub(crate) fn append_min_length_request(lacking: &mut Vec<PieceRange>, pieces: u32) {
    let first = PieceIndex(LENGTH_REQUEST_BASE | pieces);
    if pieces > 1 {
        lacking.push(PieceRange { first, count: 0 });
    }
}

/// Returns the run length in pieces that the `lacking` ranges of a PullPiece ask for, or 0 if they
/// ask for none.
pub(crate) fn requested_piece_count(lacking: &[PieceRange]) -> u32 {
    let empty = lacking.last().filter(|range| range.count == 0);
    empty.map_or(0, |range| range.first.0.saturating_sub(LENGTH_REQUEST_BASE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_is_worth_several_waits() {
        for (before, wait, mib, elapsed, run_bytes) in [
            (64, 125, 8, 250, 16),
            (64, 1, 8, 250, 0),
            (0, 30_000, 8, 250, 32),
            (0, 25, 2, 0, 8),
            (64, 25, 2, 0, 64),
            (0, 125, 64, 50, 128),
        ] {
            let [wait, elapsed] = [wait, elapsed].map(Duration::from_millis);
            let bytes = estimate(before << 20, wait, mib << 20, elapsed);
            assert_eq!(bytes >> 20, run_bytes, "{wait:?}, {elapsed:?}");
        }
    }

    #[test]
    fn a_length_request_coexists_with_other_empty_ranges() {
        let mut lacking = Vec::new();
        // A `Mark` is a flag for the home that is also encoded as an empty range.
        darter_tracker::Mark::Last.put(&mut lacking);
        assert_eq!(requested_piece_count(&lacking), 0);
        append_min_length_request(&mut lacking, 70);
        assert_eq!(requested_piece_count(&lacking), 70);
        assert!(darter_tracker::Mark::Last.is_on(&lacking));
    }
}
