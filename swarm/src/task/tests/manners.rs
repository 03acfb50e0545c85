//! Unusual registries: caches that do not have the blob yet, and registries whose credentials
//! expire.

use super::net::{Net, NetEvent, WARNING};
use super::*;

/// A cold cache starts a full transfer for every request, whatever its range.
#[test]
fn a_registry_without_ranges_serves_the_blob_once() {
    for seed in random_seeds(40) {
        let count = [1, 2, 5, 16, 40][seed as usize % 5];
        let mut net = Net::new(count, 200, seed);
        net.whole_only = true;
        net.run();
        assert_eq!(
            (net.requests, net.fetched()),
            (1, 200),
            "seed {seed}: {count} nodes"
        );
        assert!(
            net.failed_range_requests <= 1,
            "seed {seed}: {count} nodes asked for parts {} times",
            net.failed_range_requests
        );
    }
}

#[test]
fn a_registry_without_ranges_may_halt_within_the_blob() {
    for (count, seconds) in [(1, 8), (1, 45), (5, 8), (5, 20)] {
        let mut net = Net::new(count, 200, seconds);
        net.whole_only = true;
        net.halt = Some((PieceIndex(100), Duration::from_secs(seconds)));
        net.run();
        assert!(
            net.fetched() <= 200 * count as u32,
            "{count} nodes, {seconds} s"
        );
    }
}

#[test]
fn another_node_takes_over_when_the_whole_blob_fetcher_dies() {
    for seed in random_seeds(20) {
        let mut net = Net::new(5, 200, seed);
        net.whole_only = true;
        let reader = net.run_until(50);
        net.push(Duration::ZERO, reader, NetEvent::Kill);
        net.run();
        assert!(
            net.fetched() <= 400,
            "seed {seed}: {} pieces in {} responses",
            net.fetched(),
            net.requests
        );
    }
}

/// Nexus does not respond until it has the whole layer.
#[test]
fn a_preparing_registry_gets_one_request() {
    for seed in random_seeds(20) {
        let count = [1, 2, 5, 16, 40][seed as usize % 5];
        let mut net = Net::new(count, 200, seed);
        net.prepare_time = Duration::from_secs(45);
        net.run();
        assert_eq!(
            (net.requests_while_preparing, net.fallbacks),
            (1, 0),
            "seed {seed}: {count} nodes"
        );
        assert_eq!(net.fetched(), 200, "seed {seed}: {count} nodes");
        let last = net
            .nodes
            .iter()
            .filter_map(|node| node.done_at)
            .max()
            .unwrap();
        assert!(
            last < net.prepare_time + Duration::from_secs(4),
            "seed {seed}: {count} nodes took {last:?}"
        );
    }
}

/// In a rollout, all tokens expire in the same minute. Requests made with them still complete, as
/// they would without the swarm.
#[test]
fn a_pull_finishes_when_all_credentials_expire() {
    for seed in random_seeds(40) {
        let count = [1, 2, 5, 16, 40][seed as usize % 5];
        let mut net = Net::new(count, 400, seed);
        net.run_until(40);
        net.refuses_from = Some(net.now + WARNING);
        net.run();
        let last = net
            .nodes
            .iter()
            .filter_map(|node| node.done_at)
            .max()
            .unwrap();
        assert!(
            last < Duration::from_secs(4),
            "seed {seed}: {count} nodes took {last:?}"
        );
        assert_eq!(net.fetched(), 400, "seed {seed}: {count} nodes");
    }
}
