//! Measures the harm that one member can do to the other members' views.

use darter_tracker::Role;
use foca::PostcardCodec;
use rand::RngExt as _;

use super::*;
use crate::membership::compare::Comparison;

/// The malicious member.
const LIAR: usize = 9;

fn member_list(members: &[foca::Member<SwimIdentity>]) -> Comparison {
    let mut member_list = Vec::new();
    members.iter().for_each(|member| {
        PostcardCodec
            .encode_member(member, &mut member_list)
            .unwrap()
    });
    Comparison::Members(member_list)
}

/// Fabricates as many identities as fit in a datagram.
fn fabricate(rng: &mut StdRng) -> Vec<SwimIdentity> {
    let one = |_| {
        let [b, c, d]: [u8; 3] = rng.random();
        let gossip_address = SocketAddr::from(([172, b, c, d], 8002));
        let id = NodeId::from_bytes(rng.random());
        SwimIdentity::from_member(&Member {
            id,
            gossip_address,
            peer_address: gossip_address,
            epoch: 1,
            role: Role::Node,
            zone: 0,
        })
    };
    (0..28).map(one).collect()
}

/// Reports all `victims` as dead to every member, ten times a second for half a minute. Returns the
/// fraction of that time for which they were missing from the views.
fn absent(count: usize, seed: u64, victims: &[usize]) -> f64 {
    let mut network = started(count, seed);
    network
        .run_until(secs(10), VirtualNetwork::is_complete)
        .unwrap();
    let mut absent = 0;
    let mut looked = 0;
    for _ in 0..300 {
        let dead: Vec<Member> = victims
            .iter()
            .map(|victim| *network.member(*victim).me())
            .collect();
        for to in (0..count).filter(|to| *to != LIAR) {
            let me = *network.member(to).me();
            let others = dead.iter().filter(|other| **other != me);
            let lie: Vec<_> = others
                .map(|other| foca::Member::down(SwimIdentity::from_member(other)))
                .collect();
            network.send_comparison(LIAR, to, &member_list(&lie));
        }
        network.run_for(Duration::from_millis(100));
        for to in (0..count).filter(|to| *to != LIAR) {
            let me = network.id(to);
            let known = network.member(to).other_members();
            let missing = dead
                .iter()
                .filter(|other| other.id != me && !known.contains_key(&other.id));
            absent += missing.count();
            looked += dead.iter().filter(|other| other.id != me).count();
        }
    }
    f64::from(absent as u32) / f64::from(looked as u32)
}

#[test]
fn repeated_false_deaths_remove_a_member_once() {
    for (count, seed) in [(20, 30), (100, 31)] {
        let absent = absent(count, seed, &[3]);
        println!(
            "one of {count} is said to be dead for 30 s: missed for {:.1} s",
            absent * 30.0
        );
        assert!(absent < 0.1, "{absent}");
    }
}

#[test]
fn a_cluster_survives_false_deaths_of_all_members() {
    let all: Vec<usize> = (0..20).filter(|of| *of != LIAR).collect();
    let absent = absent(20, 33, &all);
    println!(
        "all of 20 are said to be dead for 30 s: missed for {:.1} s",
        absent * 30.0
    );
    assert!(absent < 0.2, "{absent}");
}

#[test]
fn fabricated_members_evict_no_real_one() {
    let mut network = started(20, 32);
    network
        .run_until(secs(10), VirtualNetwork::is_complete)
        .unwrap();
    let mut rng = StdRng::seed_from_u64(1);
    for _ in 0..13 {
        for _ in 0..50 {
            let alive: Vec<_> = fabricate(&mut rng)
                .into_iter()
                .map(foca::Member::alive)
                .collect();
            network.send_comparison(LIAR, 0, &member_list(&alive));
        }
        network.run_for(secs(1));
    }
    let known = network.member(0).all_members().len();
    assert!((MEMBERS_MAX..MEMBERS_MAX + 30).contains(&known), "{known}");
    for number in 1..20 {
        let id = network.id(number);
        assert!(
            network.member(0).other_members().contains_key(&id),
            "{number}"
        );
    }
}

#[test]
fn the_dead_make_room_for_newcomers() {
    let mut network = started(10, 34);
    network
        .run_until(secs(10), VirtualNetwork::is_complete)
        .unwrap();
    let mut rng = StdRng::seed_from_u64(2);
    while network.member(0).all_members().len() < MEMBERS_MAX {
        let dead: Vec<_> = fabricate(&mut rng)
            .into_iter()
            .map(foca::Member::down)
            .collect();
        network.send_comparison(LIAR, 0, &member_list(&dead));
        network.run_for(Duration::from_millis(5));
    }
    network.start(10, "lab");
    assert!(
        network
            .run_until(secs(3), VirtualNetwork::is_complete)
            .is_some(),
        "{:?}",
        network.views()
    );
}
