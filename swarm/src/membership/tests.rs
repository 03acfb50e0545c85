#![allow(clippy::unwrap_used, clippy::panic)]

//! Tests on a seeded network in virtual time. The same seed gives the same run.

mod hostile;
mod network;
mod tcp;
mod volume;

use std::time::Duration;

use darter_tracker::{Digest, EventBody, TaskId};

use super::*;
use network::VirtualNetwork;

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn started(count: usize, seed: u64) -> VirtualNetwork {
    let mut network = VirtualNetwork::new(seed);
    for number in 0..count {
        network.start(number, "lab");
    }
    network
}

#[test]
fn a_cold_start_through_one_bootstrap_address_takes_three_seconds() {
    for (count, seed) in [(2, 1), (20, 2), (20, 3), (100, 4)] {
        let mut network = started(count, seed);
        let took = network.run_until(secs(3), VirtualNetwork::is_complete);
        assert!(took.is_some(), "{count}: {:?}", network.views());
    }
}

#[test]
fn a_death_is_detected_within_twelve_seconds() {
    for (count, seed) in [(20, 5), (100, 6)] {
        let mut network = started(count, seed);
        network
            .run_until(secs(10), VirtualNetwork::is_complete)
            .unwrap();
        network.run_for(secs(5));
        network.kill(7);
        let took = network.run_until(secs(12), VirtualNetwork::is_complete);
        assert!(took.is_some(), "{count}: {:?}", network.views());
    }
}

#[test]
fn a_starved_cluster_loses_nobody_and_gets_no_louder() {
    let mut network = started(40, 11);
    network.run_for(secs(30));
    network.take_sent_bytes_max();
    network.run_for(secs(60));
    let calm_bytes = network.take_sent_bytes_max();
    network.clear_news();

    network.lag_max = secs(1);
    // The suspicions of the first moments take a while to die down.
    network.run_for(secs(120));
    network.take_sent_bytes_max();
    network.run_for(secs(60));
    let starved_bytes = network.take_sent_bytes_max();
    assert!(
        starved_bytes <= calm_bytes,
        "{starved_bytes} > {calm_bytes}"
    );
    let mut news = (0..40).flat_map(|number| network.news(number));
    assert!(!news.any(|event| matches!(event, MembershipEvent::Down(_))));

    network.lag_max = Duration::ZERO;
    network.run_for(secs(60));
    network.kill(7);
    assert!(
        network
            .run_until(secs(12), VirtualNetwork::is_complete)
            .is_some()
    );
}

#[test]
fn a_departure_spreads_within_two_seconds() {
    for (count, seed) in [(2, 7), (20, 8), (100, 9)] {
        let mut network = started(count, seed);
        network
            .run_until(secs(10), VirtualNetwork::is_complete)
            .unwrap();
        network.leave(1);
        let took = network.run_until(secs(2), VirtualNetwork::is_complete);
        assert!(took.is_some(), "{count}: {:?}", network.views());
        network.run_for(secs(20));
        assert!(network.is_complete(), "nobody brings it back");
    }
}

#[test]
fn a_restarted_member_replaces_its_old_self() {
    // Its clock has advanced, stood still or gone back.
    for (epoch, within) in [(1_000_600, 3), (1_000_000, 5), (996_400, 5)] {
        let mut network = started(10, 10);
        network
            .run_until(secs(10), VirtualNetwork::is_complete)
            .unwrap();
        let old = network.id(3);
        network.kill(3);
        network.start_with(3, "lab", epoch);
        assert_ne!(network.id(3), old);
        let took = network.run_until(secs(within), VirtualNetwork::is_complete);
        assert!(took.is_some(), "epoch {epoch}: {:?}", network.views());
        let news = network.news(0);
        assert!(
            news.contains(&MembershipEvent::Down(old)),
            "its old promises are void"
        );
    }
}

#[test]
fn an_address_replaced_before_joining_never_spreads() {
    let mut network = started(5, 29);
    network
        .run_until(secs(10), VirtualNetwork::is_complete)
        .unwrap();
    network.clear_news();
    network.start_impostor(5, 77);
    network.move_to_own_address(5);
    let took = network.run_until(secs(3), VirtualNetwork::is_complete);
    assert!(took.is_some(), "{:?}", network.views());
    let ups = network
        .news(0)
        .into_iter()
        .filter(|news| matches!(news, MembershipEvent::Up(_)))
        .count();
    assert_eq!(
        (ups, network.news(0).len()),
        (1, 1),
        "{:?}",
        network.news(0)
    );
}

#[test]
fn members_of_an_unreachable_family_are_not_judged() {
    // Two hosts with both families, three with IPv4 alone, and one with IPv6 alone.
    let mut network = started(2, 30);
    (2..5).for_each(|number| {
        network.start_with_families(
            number,
            AddressFamilies {
                v4: true,
                v6: false,
            },
        )
    });
    network
        .run_until(secs(10), VirtualNetwork::is_complete)
        .unwrap();
    network.start_with_families(
        5,
        AddressFamilies {
            v4: false,
            v6: true,
        },
    );
    let met = |network: &VirtualNetwork| network.views() == [5, 5, 4, 4, 4, 2];
    assert!(
        network.run_until(secs(10), met).is_some(),
        "{:?}",
        network.views()
    );
    network.clear_news();
    network.run_for(secs(300));
    assert!(met(&network), "{:?}", network.views());
    for number in 0..6 {
        assert_eq!(network.news(number), [], "{number}");
    }
    // The addresses that the others advertise are unreachable from the IPv6 host.
    let reached = network.member(5).roster().other_members;
    assert!(
        reached
            .values()
            .all(|member| member.gossip_address.is_ipv6() && member.peer_address.is_ipv6()),
        "{reached:?}"
    );
}

#[test]
fn a_late_zone_spreads_without_a_false_death() {
    let mut network = started(20, 28);
    network
        .run_until(secs(10), VirtualNetwork::is_complete)
        .unwrap();
    network.clear_news();
    network.set_zone(3, 7);
    let took = network.run_until(secs(3), VirtualNetwork::is_complete);
    assert!(took.is_some(), "{:?}", network.views());
    let moved = *network.member(3).me();
    let id = network.id(3);
    assert_eq!(
        (moved.zone, network.member(5).other_members()[&id]),
        (7, moved)
    );
    network.run_for(secs(30));
    for number in 0..20 {
        let news = network.news(number);
        assert!(
            !news
                .iter()
                .any(|news| matches!(news, MembershipEvent::Down(_))),
            "{number}: {news:?}"
        );
    }
}

#[test]
fn a_member_whose_clock_was_a_year_ahead_learns_its_epoch() {
    const YEAR_MS: u64 = 365 * 24 * 3600 * 1000;
    for (says_goodbye, seed) in [(true, 26), (false, 27)] {
        let mut network = started(20, seed);
        network.start_with(20, "lab", 1_000_000 + YEAR_MS);
        network
            .run_until(secs(10), VirtualNetwork::is_complete)
            .unwrap();
        if says_goodbye {
            network.leave(20)
        } else {
            network.kill(20)
        }
        network.start_with(20, "lab", 1_000_600);
        let took = network.run_until(secs(5), VirtualNetwork::is_complete);
        assert!(took.is_some(), "{:?}", network.views());
        network.run_for(secs(30));
        let rejoined = network
            .news(20)
            .iter()
            .filter(|n| matches!(n, MembershipEvent::Rejoined { .. }))
            .count();
        assert!((1..=2).contains(&rejoined), "thrown out {rejoined} times");
        assert_eq!(network.member(20).me().epoch, 1_000_000 + YEAR_MS + 1);
    }
}

#[test]
fn ten_percent_loss_causes_no_false_deaths() {
    let mut network = started(20, 11);
    network
        .run_until(secs(10), VirtualNetwork::is_complete)
        .unwrap();
    network.clear_news();
    network.loss = 0.1;
    network.run_for(secs(120));
    for number in 0..20 {
        let news = network.news(number);
        let lost = news.iter().filter(|news| {
            matches!(
                news,
                MembershipEvent::Down(_) | MembershipEvent::Rejoined { .. }
            )
        });
        assert_eq!(lost.count(), 0, "{number}: {news:?}");
    }
    assert!(network.is_complete());
}

#[test]
fn a_cold_start_at_ten_percent_loss_takes_seconds() {
    // Without view comparisons, 100 members take up to half a minute, and 300 more than a minute.
    let cases = [(20, 21), (100, 22), (100, 23), (100, 24), (300, 25)];
    let played = if crate::test_effort::is_long_run() {
        cases.len()
    } else {
        2
    };
    for (count, seed) in cases.into_iter().take(played) {
        let mut network = VirtualNetwork::new(seed);
        network.loss = 0.1;
        for number in 0..count {
            network.start(number, "lab");
        }
        let took = network.run_until(secs(10), VirtualNetwork::is_complete);
        assert!(took.is_some(), "{count}: {:?}", network.views());
    }
}

#[test]
fn an_event_is_handled_once_by_everybody_else() {
    let mut network = started(20, 12);
    network
        .run_until(secs(10), VirtualNetwork::is_complete)
        .unwrap();
    network.clear_news();
    let body = EventBody::Start {
        task: TaskId::blob(Digest::Sha256([1; 32])),
    };
    let signed = network.member(5).publish(body).unwrap();
    network.run_for(secs(2));
    for number in 0..20 {
        let heard = network
            .news(number)
            .iter()
            .filter(|news| **news == MembershipEvent::Event(signed))
            .count();
        assert_eq!(heard, usize::from(number != 5), "{number}");
    }
    network.run_for(secs(10));
    let events = (0..20)
        .flat_map(|number| network.news(number))
        .filter(|n| matches!(n, MembershipEvent::Event(_)));
    assert_eq!(events.count(), 19);
}

#[test]
fn clusters_do_not_mix() {
    let mut network = VirtualNetwork::new(13);
    for number in 0..10 {
        network.start(number, if number % 2 == 0 { "lab" } else { "other" });
    }
    network.run_for(secs(30));
    for number in 0..10 {
        // The odd members' only bootstrap address belongs to the other cluster, so they stay alone.
        assert_eq!(
            network.member(number).other_members().len(),
            if number % 2 == 0 { 4 } else { 0 }
        );
    }
    assert!(
        network
            .dropped
            .keys()
            .any(|reason| reason.contains("unknown key")),
        "{:?}",
        network.dropped
    );
}

#[test]
fn a_network_partition_heals() {
    let mut network = started(20, 14);
    network
        .run_until(secs(10), VirtualNetwork::is_complete)
        .unwrap();
    network.split = Some(10);
    network.run_for(secs(60));
    assert_eq!(network.member(0).other_members().len(), 9);
    assert_eq!(network.member(15).other_members().len(), 9);
    network.split = None;
    let took = network.run_until(secs(40), VirtualNetwork::is_complete);
    assert!(took.is_some(), "{:?}", network.views());
}

#[test]
fn a_member_that_starts_before_its_bootstrap_member_joins_later() {
    let mut network = VirtualNetwork::new(15);
    network.start(1, "lab");
    network.run_for(secs(20));
    network.start(0, "lab");
    assert!(
        network
            .run_until(secs(7), VirtualNetwork::is_complete)
            .is_some()
    );
}

#[test]
fn a_bootstrap_member_is_found_under_any_of_its_addresses() {
    let mut network = started(3, 18);
    network.start_with_alias(3);
    assert!(
        network
            .run_until(secs(3), VirtualNetwork::is_complete)
            .is_some()
    );
}

#[test]
fn a_run_is_deterministic() {
    let run = || {
        let mut network = started(20, 16);
        network.loss = 0.05;
        network.run_for(secs(20));
        (0..20)
            .map(|number| network.news(number))
            .collect::<Vec<_>>()
    };
    assert_eq!(run(), run());
}

#[test]
fn one_address_for_two_members_does_not_flood() {
    let mut network = started(5, 17);
    network
        .run_until(secs(10), VirtualNetwork::is_complete)
        .unwrap();
    // A sixth member claims the address of the third but receives nothing sent there.
    network.start_impostor(9, 3);
    network.clear_news();
    network.run_for(secs(30));
    let rejoined = network
        .news(3)
        .iter()
        .filter(|n| matches!(n, MembershipEvent::Rejoined { .. }))
        .count();
    assert!(rejoined <= 30, "{rejoined}");
}
