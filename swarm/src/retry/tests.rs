//! When a pull retries, and when it gives up.

#![allow(clippy::disallowed_methods, reason = "tests need a starting instant")]

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// The values of `record_failure`'s parameter `next_uses_other_credentials`.
const SAME_CREDENTIALS: bool = false;
const OTHER_CREDENTIALS: bool = true;

/// Returns when and why a pull with `stored_piece_count` pieces ends, if every request fails
/// with `error_class`. `is_offered` says whether a neighbour offers a wanted piece.
fn end_of(
    error_class: ErrorClass,
    stored_piece_count: u32,
    is_offered: bool,
) -> (Duration, GiveUpReason) {
    let start = Instant::now();
    let mut policy = RetryPolicy::new(0, start);
    let pull = PullState {
        conditions: ClientAndNeighbourStatus {
            has_client_received_bytes: stored_piece_count > 0,
            has_neighbours_or_exporters: is_offered,
        },
        stored_piece_count,
        has_reason_not_to_fetch: false,
        is_receiving_from_upstream: false,
        is_upstream_preparing: false,
        has_waiting_reader: true,
        is_waiting_for_home: false,
        dependence: Dependence::HomeAndHolders,
        slack: Duration::ZERO,
        is_wanted_piece_offered: &|| is_offered,
    };
    let mut now = start;
    loop {
        if policy.may_request(now) {
            policy.record_failure(error_class, SAME_CREDENTIALS, now);
        }
        if let Some(GiveUp::OnBlob(give_up_reason)) = policy.poll_give_up(&pull, now) {
            return (now - start, give_up_reason);
        }
        now += times::PULSE;
    }
}

#[test]
fn a_pull_without_bytes_gives_up_before_the_headers_must_be_sent() {
    for error_class in [
        ErrorClass::Refused,
        ErrorClass::Down,
        ErrorClass::InvalidResponse,
        ErrorClass::Overloaded(SECOND),
        ErrorClass::Limited(SECOND),
        ErrorClass::Limited(5 * SECOND),
        ErrorClass::Limited(280 * SECOND),
    ] {
        let stored_piece_count = 0;
        let is_offered = false;
        let (after, give_up_reason) = end_of(error_class, stored_piece_count, is_offered);
        assert!(after < HEADERS_DELAY_MAX, "{error_class:?}: {after:?}");
        assert_eq!(
            give_up_reason == GiveUpReason::Refused,
            error_class == ErrorClass::Refused
        );
    }
}

#[test]
fn a_pull_waits_longer_for_its_neighbours_and_for_a_running_download() {
    for (error_class, stored_piece_count, is_offered, gives_up_after_s) in [
        (ErrorClass::Down, 0, true, 10),
        (ErrorClass::Refused, 0, true, 5),
        (ErrorClass::Down, 1, false, 60),
        (ErrorClass::Limited(SECOND), 1, false, 21),
    ] {
        let (after, _) = end_of(error_class, stored_piece_count, is_offered);
        assert_eq!(after, gives_up_after_s * SECOND, "{error_class:?}");
    }
}

#[test]
fn a_pull_whose_upstream_fails_waits_for_a_home() {
    waits_for_a_home(ErrorClass::Down);
    // A pull that began in an outage has no token, so the registry responds with a 401 once it
    // is back. A home may still name a member that has the blob.
    waits_for_a_home(ErrorClass::Refused);
}

fn waits_for_a_home(error_class: ErrorClass) {
    let start = Instant::now();
    let mut policy = RetryPolicy::new(0, start);
    (0..FAILURES_MAX).for_each(|_| policy.record_failure(error_class, SAME_CREDENTIALS, start));
    let mut gives_up = |is_waiting_for_home, after| {
        let pull = PullState {
            conditions: ClientAndNeighbourStatus {
                has_client_received_bytes: false,
                has_neighbours_or_exporters: false,
            },
            stored_piece_count: 0,
            has_reason_not_to_fetch: false,
            is_receiving_from_upstream: false,
            is_upstream_preparing: false,
            has_waiting_reader: true,
            is_waiting_for_home,
            dependence: Dependence::HomeAndHolders,
            slack: Duration::ZERO,
            is_wanted_piece_offered: &|| false,
        };
        policy.poll_give_up(&pull, start + after).is_some()
    };
    let before_home_timeout = times::GONE;
    let home_awaited = true;
    let home_answered = false;
    assert!(!gives_up(home_awaited, before_home_timeout));
    assert!(gives_up(home_answered, before_home_timeout));
    assert!(gives_up(home_awaited, HEADERS_DELAY_MAX - times::PULSE));
}

#[test]
fn a_piece_may_take_minutes_while_its_bytes_arrive() {
    for responses_break_off in [false, true] {
        let start = Instant::now();
        let mut policy = RetryPolicy::new(0, start);
        let gives_up = |second: &u32| {
            let now = start + SECOND * *second;
            let is_receiving_from_upstream = !responses_break_off || !second.is_multiple_of(10);
            if !is_receiving_from_upstream {
                policy.record_failure(ErrorClass::Down, SAME_CREDENTIALS, now);
            }
            let pull = PullState {
                conditions: ClientAndNeighbourStatus {
                    has_client_received_bytes: true,
                    has_neighbours_or_exporters: false,
                },
                stored_piece_count: 1,
                has_reason_not_to_fetch: false,
                is_receiving_from_upstream,
                is_upstream_preparing: false,
                has_waiting_reader: true,
                is_waiting_for_home: false,
                dependence: Dependence::HomeAndHolders,
                slack: Duration::ZERO,
                is_wanted_piece_offered: &|| false,
            };
            policy.poll_give_up(&pull, now).is_some()
        };
        assert_eq!((0..600).find(gives_up), responses_break_off.then_some(60));
    }
}

#[test]
fn a_stalled_pull_turns_to_the_upstream_only_if_members_are_the_cause() {
    use Dependence::{Fetchers, HomeAndHolders, Upstream};
    let ends = GiveUp::OnBlob(GiveUpReason::Unavailable);
    // The pull's dependence changes after 100 s. The home may report a pause all the time.
    for (before, after, is_paused, slack_s, expected) in [
        (HomeAndHolders, Upstream, false, 0, (60, GiveUp::OnMembers)),
        (HomeAndHolders, Upstream, false, 9, (69, GiveUp::OnMembers)),
        (Fetchers, HomeAndHolders, false, 0, (159, GiveUp::OnMembers)),
        (Fetchers, Fetchers, false, 0, (659, ends)),
        (Fetchers, Fetchers, true, 0, (60, ends)),
        (Upstream, Upstream, false, 0, (60, ends)),
    ] {
        let start = Instant::now();
        let mut policy = RetryPolicy::new(1, start);
        let decision_at = |second: u32| {
            let now = start + SECOND * second;
            if is_paused {
                policy.defer_requests_until(now + SECOND * 5);
            }
            let pull = PullState {
                conditions: ClientAndNeighbourStatus {
                    has_client_received_bytes: true,
                    has_neighbours_or_exporters: true,
                },
                stored_piece_count: 1,
                has_reason_not_to_fetch: false,
                is_receiving_from_upstream: false,
                is_upstream_preparing: false,
                has_waiting_reader: true,
                is_waiting_for_home: false,
                dependence: if second < 100 { before } else { after },
                slack: SECOND * slack_s,
                is_wanted_piece_offered: &|| false,
            };
            Some((second, policy.poll_give_up(&pull, now)?))
        };
        assert_eq!((0..1000).find_map(decision_at), Some(expected));
    }
}

#[test]
fn only_the_pause_after_a_429_counts_as_a_rate_limit() {
    // `millis` is the pull's age. At 100 ms the pull is too young to know of other members, and
    // at 1000 ms the pause is over.
    for (error_class, credentials, millis, expected) in [
        (ErrorClass::Limited(SECOND), SAME_CREDENTIALS, 300, true),
        (ErrorClass::Limited(SECOND), SAME_CREDENTIALS, 100, false),
        (ErrorClass::Limited(SECOND), SAME_CREDENTIALS, 1000, false),
        (ErrorClass::Limited(SECOND), OTHER_CREDENTIALS, 300, false),
        (ErrorClass::Overloaded(SECOND), SAME_CREDENTIALS, 300, false),
    ] {
        let start = Instant::now();
        let mut policy = RetryPolicy::new(0, start);
        policy.record_failure(error_class, credentials, start);
        let waits = policy.waits_for_rate_limit(start + Duration::from_millis(millis));
        assert_eq!(waits, expected, "{error_class:?} {credentials} {millis}");
    }
}

#[test]
fn another_client_need_not_wait_out_a_pause() {
    let now = Instant::now();
    let mut policy = RetryPolicy::new(0, now);
    policy.record_failure(ErrorClass::Limited(280 * SECOND), OTHER_CREDENTIALS, now);
    assert!(!policy.may_request(now) && policy.may_request(now + times::PULSE));
}

#[test]
fn only_a_status_about_the_upstreams_health_is_an_outage() {
    let is_outage =
        |status| ErrorClass::from_status(status, SECOND).map(ErrorClass::is_outage_or_rate_limit);
    assert_eq!([200, 307].map(is_outage), [None; 2]);
    assert_eq!([401, 404, 501].map(is_outage), [Some(false); 3]);
    assert_eq!([429, 500, 503, 522].map(is_outage), [Some(true); 4]);
}
