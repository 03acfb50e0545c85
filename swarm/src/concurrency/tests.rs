#![allow(clippy::disallowed_methods, reason = "tests need a starting instant")]

use super::*;

const CONNECTION_RATE: f64 = 1e7;

fn piece() -> UpstreamSample {
    UpstreamSample {
        bytes: 1 << 18,
        ..UpstreamSample::default()
    }
}

/// Returns the limit on runs after a piece has arrived at each time in `millis`. Each of the
/// `layers` has a run, and runs never end. The link carries `link_factor` connections at full rate.
fn limits<const N: usize>(layers: usize, link_factor: f64, millis: [u64; N]) -> [usize; N] {
    let begin = Instant::now();
    let mut concurrency = Concurrency::new(begin);
    let mut open_runs = layers;
    millis.map(|millis| {
        let rate = CONNECTION_RATE * (link_factor / open_runs as f64).min(1.0);
        let now = begin + Duration::from_millis(millis);
        concurrency.record(piece(), &vec![rate; open_runs], layers, now);
        open_runs = open_runs.max(concurrency.allowed_runs(now));
        concurrency.allowed_runs(now)
    })
}

#[test]
fn many_runs_open_at_once_if_the_upstream_limits_each_connection() {
    let millis = [0, 50, 100, 60_000];
    assert_eq!(limits(1, 100.0, millis), [3, 24, RUNS_MAX, RUNS_MAX]);
    assert_eq!(limits(2, 100.0, millis), [6, 24, RUNS_MAX, RUNS_MAX]);
    assert_eq!(limits(6, 100.0, millis), [18, 24, 32, 42]);
    assert_eq!(limits(1, 2.25, millis), [3, 18, 18, 18]);
}

#[test]
fn runs_that_share_a_link_fall_back_and_the_next_step_is_no_larger() {
    let millis = [0, 50, 2000, 11_000, 12_000];
    assert_eq!(limits(1, 1.5, millis), [3, 3, 1, 1, 3]);
    assert_eq!(limits(3, 1.0, millis), [9, 9, 1, 1, 9]);
}

/// Returns a controller that allows `RUNS_MAX` runs.
fn at_full_speed(now: Instant) -> Concurrency {
    let mut concurrency = Concurrency::new(now);
    for open_runs in [1, RUNS_MAX] {
        concurrency.record(piece(), &vec![CONNECTION_RATE; open_runs], 1, now);
    }
    concurrency
}

fn refusal(pause_secs: Option<u64>) -> UpstreamSample {
    UpstreamSample {
        pause: pause_secs.map(Duration::from_secs),
        has_unserved_run: pause_secs.is_none(),
        ..UpstreamSample::default()
    }
}

#[test]
fn refusals_leave_half_of_the_accepted_connections_free_for_a_while() {
    for pause_secs in [Some(1), None] {
        let now = Instant::now();
        let mut concurrency = at_full_speed(now);
        for open_runs in (8..RUNS_MAX).rev() {
            concurrency.record(refusal(pause_secs), &vec![1.0; open_runs], 1, now);
        }
        let after = |secs| concurrency.allowed_runs(now + Duration::from_secs(secs));
        assert_eq!([0, 19, 20].map(after), [4, 4, RUNS_MAX]);
        let advice = concurrency.advice(now);
        assert!(advice.full_at == Some(now) && !advice.is_limited_to_one_run);
        concurrency.record(refusal(pause_secs), &[1.0], 1, now);
        assert!(concurrency.advice(now).is_limited_to_one_run);
    }
}

#[test]
fn a_quota_of_requests_stops_no_open_run() {
    let now = Instant::now();
    let mut concurrency = at_full_speed(now);
    concurrency.record(refusal(Some(60)), &[1.0; 8], 1, now);
    assert_eq!(concurrency.allowed_runs(now), 4);
    assert_eq!(concurrency.advice(now).full_at, None);
}

#[test]
fn neither_an_outage_nor_a_passing_fault_is_a_limit() {
    for (rate, interval_millis) in [(0.0, 10), (1.0, 2000)] {
        let mut now = Instant::now();
        let mut concurrency = at_full_speed(now);
        for _ in 0..5 {
            now += Duration::from_millis(interval_millis);
            concurrency.record(refusal(None), &[rate; 8], 1, now);
        }
        assert_eq!(concurrency.allowed_runs(now), RUNS_MAX);
    }
}
