//! A registry asks for a backoff (429 with `Retry-After`). One fetcher sees the response, and all
//! members wait.

use super::net::{Misbehaviour, Net};
use super::*;

/// Allowance for requests in flight. Every fetcher may have sent one, and the response and its
/// report take a moment.
const IN_FLIGHT: Duration = Duration::from_millis(20);

/// The pull resumes within this time after the pause, since members poll their home every two
/// seconds.
const RESUME_MAX: Duration = Duration::from_secs(5);

fn busy(count: usize, seed: u64, pause: Duration) -> Net {
    let mut net = Net::new(count, 200, seed);
    let before = net.rng.random_range(1..100);
    net.run_until(before);
    net.pause = Some(pause);
    net.run();
    net
}

#[test]
fn no_requests_are_sent_during_a_registry_pause() {
    for seed in random_seeds(60) {
        let count = [1, 2, 5, 16][seed as usize % 4];
        let pause = Duration::from_secs(1 + seed % 9);
        let net = busy(count, seed, pause);
        let late = net
            .requests_in_pause
            .iter()
            .filter(|left| pause - **left > IN_FLIGHT)
            .count();
        assert_eq!(
            late, 0,
            "seed {seed}: {count} nodes, {pause:?}: {:?} before the end",
            net.requests_in_pause
        );
        assert_eq!(
            net.fetched(),
            200,
            "seed {seed}: and every piece is fetched once"
        );
        let last = net
            .nodes
            .iter()
            .filter_map(|node| node.done_at)
            .max()
            .unwrap();
        assert!(
            last < pause + RESUME_MAX,
            "seed {seed}: {pause:?}, done after {last:?}"
        );
    }
}

#[test]
fn a_long_pause_is_confirmed_once() {
    for seed in random_seeds(20) {
        let pause = times::STALE * 3;
        let net = busy(16, seed, pause);
        // After the single report expires, the next fetchers see the response and add a second one.
        let late = net
            .requests_in_pause
            .iter()
            .filter(|left| pause - **left > IN_FLIGHT)
            .count();
        assert!(
            late <= Tuning::DEFAULT.fetchers,
            "seed {seed}: {:?}",
            net.requests_in_pause
        );
        assert_eq!(net.fetched(), 200, "seed {seed}");
    }
}

/// Four of twenty members are faulty. Two send wrong bytes, one never answers requests, and one
/// dies.
#[test]
fn the_rest_finish_when_a_fifth_of_the_members_are_faulty() {
    let mut copies = Vec::new();
    let mut stalls = Vec::new();
    for seed in random_seeds(100) {
        let mut net = Net::new(20, 200, seed);
        for (node, bad) in [
            (3, Misbehaviour::Lies),
            (7, Misbehaviour::Lies),
            (11, Misbehaviour::Idles),
        ] {
            net.nodes[node].bad = Some(bad);
        }
        let at = Duration::from_millis(net.rng.random_range(20..400));
        net.push(at, 15, net::NetEvent::Kill);
        net.run();
        copies.push(f64::from(net.fetched()) / 200.0);
        stalls.extend(
            net.nodes
                .iter()
                .enumerate()
                .filter(|(node, _)| *node != 15)
                .map(|(_, node)| node.stall),
        );
    }
    copies.sort_by(f64::total_cmp);
    stalls.sort_unstable();
    let half = copies[copies.len() / 2];
    let most = copies[copies.len() - 1];
    let stall = stalls[stalls.len() * 99 / 100];
    println!(
        "every fifth is bad: copies p50 {half:.3} max {most:.3}; stalls p99 {stall:?} max {:?}",
        stalls.last()
    );
    assert!(
        half <= 1.05 && most <= 1.5,
        "copies p50 {half:.3} max {most:.3}"
    );
    // A live member that withholds its pieces is dropped after this time. That costs one wait in
    // total, not one per piece.
    assert!(
        stall <= Tuning::DEFAULT.withhold_timeout_min + Duration::from_secs(1),
        "stalls p99 {stall:?}"
    );
}
