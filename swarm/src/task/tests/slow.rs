//! A holder or a response is far slower than the alternative.

use super::*;

const PIECES: u32 = 200;

fn last(net: &Net) -> Duration {
    net.nodes.iter().filter_map(|it| it.done_at).max().unwrap()
}

#[test]
fn the_registry_relieves_a_slow_holder_at_one_copy() {
    for seed in 0..12 {
        let mut net = Net::new([2, 3, 4][seed as usize % 3], PIECES, seed);
        net.hold(0);
        net.nodes[0].transfer_time = Duration::from_millis([800, 1500][seed as usize % 2]);
        net.run();
        assert!(last(&net) < Duration::from_secs(14), "{:?}", last(&net));
        assert!(net.registry.iter().all(|it| *it <= 1), "{:?}", net.registry);
    }
}

#[test]
fn a_registry_that_is_no_faster_costs_one_trial() {
    for seed in 0..6 {
        let mut net = Net::new([2, 5][seed as usize % 2], PIECES, seed);
        net.hold(0);
        for node in &mut net.nodes {
            node.transfer_time = Duration::from_millis(400);
        }
        net.upstream_piece_time = Duration::from_millis(200);
        net.run();
        assert!(net.requests <= 1 && net.fetched() <= PIECES / 64);
    }
}

#[test]
fn a_registry_that_refuses_leaves_the_pull_to_a_slow_holder() {
    let mut net = Net::new(2, 60, 1);
    net.hold(0);
    net.nodes[0].transfer_time = Duration::from_millis(800);
    net.registry_refuses = BTreeSet::from([1]);
    net.run();
    assert_eq!(net.nodes[0].uploads, 60);
}

#[test]
fn a_response_that_crawls_is_replaced() {
    for seed in 0..12 {
        let mut net = Net::new([1, 2, 8][seed as usize % 3], PIECES, seed);
        net.crawls = vec![Duration::from_secs(2)];
        net.crawls
            .resize(1 + seed as usize % 2, UPSTREAM_PIECE_TIME);
        net.run();
        assert!(last(&net) < Duration::from_secs(9), "{:?}", last(&net));
        assert!(net.fetched() <= PIECES + 2, "{}", net.fetched());
    }
}

#[test]
fn a_registry_that_is_slow_throughout_costs_one_more_request() {
    let mut net = Net::new(1, 60, 1);
    net.upstream_piece_time = Duration::from_millis(800);
    net.run();
    assert_eq!(net.requests, 2);
}

#[test]
fn a_slow_response_goes_on_if_the_registry_refuses_another() {
    let mut net = Net::new(1, 60, 1);
    net.upstream_piece_time = Duration::from_millis(800);
    net.refuses_from = Some(net.now + times::BACKOFF);
    net.run();
    assert_eq!((net.requests, net.fetched()), (1, 60));
}
