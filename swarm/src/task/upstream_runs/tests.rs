#![allow(clippy::disallowed_methods, reason = "tests need a starting instant")]

use super::*;

#[test]
fn a_fetched_piece_is_unshared_until_a_peer_has_it() {
    let now = Instant::now();
    let mut upstream = UpstreamRuns::new(&Bitmap::new(8), now);
    (3..7).for_each(|piece| upstream.record_piece(RunId(1), PieceIndex(piece), now));
    upstream.record_upload(PieceIndex(4));
    upstream.mark_shared(PieceIndex(6));
    assert_eq!(
        upstream
            .unshared
            .iter()
            .map(|piece| piece.0)
            .collect::<Vec<_>>(),
        [3, 5]
    );
}

#[test]
fn runs_that_are_refused_together_cost_one_pause() {
    let now = Instant::now();
    let mut upstream = UpstreamRuns::new(&Bitmap::new(16), now);
    for piece in 0..16 {
        upstream.start(None, crate::batch::single(PieceIndex(piece)), now);
    }
    let later = now + times::PULSE;
    let has_other_credentials = false;
    for run in 5..=16 {
        let refusal = ErrorClass::Overloaded(times::BACKOFF);
        upstream.record_failure(RunId(run), refusal, has_other_credentials, later);
    }
    assert_eq!(
        upstream.retry_policy.retry_at(),
        Some(later + times::BACKOFF)
    );
    assert!(!upstream.retry_policy.is_failing());
}

#[test]
fn a_run_is_preparing_until_its_response_begins() {
    let now = Instant::now();
    let mut upstream = UpstreamRuns::new(&Bitmap::new(8), now);
    upstream.start_whole(8, now);
    upstream.record_preparing(RunId(1), now);
    assert_eq!(
        (upstream.open_run_count(), upstream.preparing_count()),
        (1, 1)
    );
    upstream.record_progress(RunId(1), now);
    assert_eq!(
        (upstream.open_run_count(), upstream.preparing_count()),
        (1, 0)
    );
}

#[test]
fn a_second_run_counts_as_preparing_only_if_the_first_response_was_slow() {
    for (delay, preparing_count) in [(times::BACKOFF, 0), (FIRST_BYTE_TIMEOUT * 2, 1)] {
        let now = Instant::now();
        let mut upstream = UpstreamRuns::new(&Bitmap::new(8), now);
        for run in [RunId(1), RunId(2)] {
            upstream.start_whole(8, now);
            upstream.record_preparing(run, now);
            upstream.record_progress(RunId(1), now + delay);
        }
        assert_eq!(upstream.preparing_count(), preparing_count, "{delay:?}");
    }
}

#[test]
fn a_fetched_piece_is_overdue_until_a_neighbour_takes_it() {
    let now = Instant::now();
    let mut upstream = UpstreamRuns::new(&Bitmap::new(8), now);
    upstream.record_piece(RunId(1), PieceIndex(1), now);
    let wait_max = Duration::from_millis(100);
    assert!(
        upstream.are_pieces_shared_within(wait_max, now)
            && !upstream.are_pieces_shared_within(wait_max, now + wait_max)
    );
    upstream.record_upload(PieceIndex(1));
    assert!(upstream.are_pieces_shared_within(wait_max, now + wait_max));
}
