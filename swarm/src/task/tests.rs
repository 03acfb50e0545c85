//! Seeded pulls in virtual time, with real nodes on the toy network of [`net`].

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod batches;
mod bounds;
mod busy;
mod faults;
mod hostile;
mod loss;
mod manners;
mod net;
mod slow;
mod waits;
mod warm;

use net::{Net, UPSTREAM_PIECE_TIME};

use super::*;
use crate::test_effort::random_seeds;
use darter_tracker::ServiceDownRequest;
use rand::RngExt as _;
use std::collections::BTreeSet;
use std::time::Duration;

#[test]
fn a_cold_pull_costs_the_registry_one_copy() {
    for seed in 0..15 {
        let count = [2, 3, 5, 16, 40][seed as usize % 5];
        let mut net = Net::new(count, 200, seed);
        net.run();
        assert_eq!(net.fetched(), 200, "seed {seed}: every piece once");
        assert_eq!(net.fallbacks, 0, "seed {seed}");
        assert!(
            net.requests <= 8 + 4,
            "seed {seed}: {} requests",
            net.requests
        );
        // A lone node takes 600 ms. The last of many should not take much longer.
        let last = net
            .nodes
            .iter()
            .filter_map(|node| node.done_at)
            .max()
            .unwrap();
        assert!(
            last < Duration::from_millis(1200),
            "seed {seed}: {count} nodes took {last:?}"
        );
    }
}

#[test]
fn one_node_alone_reads_without_a_pause() {
    let mut net = Net::new(1, 200, 3);
    net.run();
    assert_eq!((net.fetched(), net.requests, net.fallbacks), (200, 4, 0));
    assert!(
        net.nodes[0].done_at.unwrap() < UPSTREAM_PIECE_TIME * 210 + Duration::from_millis(20),
        "{:?}",
        net.nodes[0].done_at
    );
}

#[test]
fn the_rest_finish_when_any_node_dies() {
    for seed in 0..30 {
        let mut net = Net::new(6, 200, seed);
        let victim = seed as usize % 6;
        let at = Duration::from_millis(net.rng.random_range(20..400));
        net.push(at, victim, net::NetEvent::Kill);
        net.run();
        // Only the pieces that the dead node alone held or had leased are fetched again.
        assert!(
            net.fetched() <= 200 + 70,
            "seed {seed}: {} pieces",
            net.fetched()
        );
    }
}

#[test]
fn a_frozen_home_fails_over_without_blocking_readers() {
    for seed in 0..20 {
        let mut net = Net::new(5, 100, seed);
        let home = net.index(net.homes(0)[0]);
        net.push(Duration::ZERO, home, net::NetEvent::Freeze(true));
        net.nodes[home].done_at = Some(Duration::ZERO);
        net.run();
        let last = net
            .nodes
            .iter()
            .filter_map(|node| node.done_at)
            .max()
            .unwrap();
        assert!(last < Duration::from_secs(6), "seed {seed}: {last:?}");
        assert!(
            net.fetched() <= 200,
            "seed {seed}: {} pieces of 100",
            net.fetched()
        );
    }
}

#[test]
fn a_refused_node_gets_the_blob_from_peers() {
    for seed in 0..20 {
        let mut net = Net::new(5, 100, seed);
        net.registry_refuses = BTreeSet::from([0, 1, 2]);
        net.run();
        assert_eq!(net.fetched(), 100, "seed {seed}");
    }
}

#[test]
fn a_latecomer_costs_the_registry_nothing() {
    let mut net = Net::new(4, 100, 9);
    net.run();
    let new = net.join();
    net.announce_member(new);
    net.push(Duration::from_secs(1), new, net::NetEvent::Start);
    net.run();
    assert_eq!(net.fetched(), 100);
}

#[test]
fn a_departed_node_is_not_a_source() {
    let mut net = Net::new(3, 100, 4);
    net.run();
    let gone = net.nodes[0].id;
    let id = net.id;
    for core in &mut net.cores[..3] {
        core.state_as_home()
            .handle_member_left_task(gone, ServiceDownRequest { task: id });
    }
    let at = net.index(net.homes(1)[0]);
    let now = net.now;
    let request = darter_tracker::RegisterRequest::new(id, Some(net.geometry), None);
    let response = net.cores[at]
        .state_as_home()
        .register(NodeId::from_bytes([77; 16]), request, now)
        .unwrap();
    assert!(!response.neighbours.contains(&gone));
}

#[test]
fn lost_announcements_do_not_stall_a_pull() {
    for seed in 0..20 {
        let mut net = Net::new([2, 5, 16][seed as usize % 3], 100, seed);
        net.loses_news = true;
        net.run();
        assert_eq!(
            net.fetched(),
            100,
            "seed {seed}: the home names who has what nobody was told of"
        );
        let last = net
            .nodes
            .iter()
            .filter_map(|node| node.done_at)
            .max()
            .unwrap();
        assert!(last < Duration::from_secs(3), "seed {seed}: {last:?}");
    }
}

#[test]
fn a_stale_holder_does_not_stall_a_pull() {
    for seed in 0..20 {
        let mut net = Net::new(5, 100, seed);
        net.presumed_holders = BTreeSet::from([4]);
        net.nodes[4].done_at = Some(Duration::ZERO);
        net.nodes[4].absent = true;
        net.run();
        let last = net
            .nodes
            .iter()
            .filter_map(|node| node.done_at)
            .max()
            .unwrap();
        assert!(last < Duration::from_secs(3), "seed {seed}: {last:?}");
        assert_eq!(net.fetched(), 100, "seed {seed}");
    }
}
