//! The gossip of a busy cluster.

use std::collections::{BTreeMap, VecDeque};

use darter_tracker::{Geometry, PieceSize};
use rand::RngExt as _;

use super::*;
use crate::announce::Announcer;
use crate::holdings::QUARTERS_ALL;

const PULLS_PER_SECOND: u32 = 50;
const TICK: Duration = Duration::from_millis(1000 / PULLS_PER_SECOND as u64);

/// The blobs of a pull. All are new, so the node would announce each.
const BLOBS: u32 = 5;

/// The seconds into a pull at which it holds 0 to 4 quarters, and at which it is evicted.
const STEPS: [u32; 6] = [0, 1, 2, 3, 4, 30];

const TICKS_PER_MINUTE: u32 = 60 * PULLS_PER_SECOND;

/// The gossip of one minute.
struct Minute {
    events: u32,
    /// The most bytes per second that a member has sent.
    rate: u64,
}

/// Keeps a new cluster busy, and measures each minute.
fn measure(members: usize, minutes: u32) -> Vec<Minute> {
    let mut network = VirtualNetwork::new(1);
    let mut rng = StdRng::seed_from_u64(1);
    let geometry = Geometry::new(1 << 30, PieceSize::new(1 << 22).unwrap()).unwrap();
    let mut announcers = Vec::new();
    for number in 0..members {
        network.start(number, "lab");
        network.run_for(TICK);
        announcers.push((Announcer::new(network.now), BTreeMap::new()));
        announcers[number].0.set_member_count(members);
    }
    while network.views().iter().any(|view| *view < members - 1) {
        network.run_for(secs(1));
    }
    // The nodes and first blobs of the pulls, newest first.
    let mut pulls = VecDeque::new();
    let mut measured = Vec::new();
    let mut events = 0;
    network.take_sent_bytes_max();
    for tick in 1..=minutes * TICKS_PER_MINUTE {
        let now = network.now;
        pulls.push_front((rng.random_range(0..members), tick * BLOBS));
        for (quarters, second) in (0..).zip(STEPS) {
            let Some((node, first)) = pulls.get((second * PULLS_PER_SECOND) as usize) else {
                continue;
            };
            let (announcer, published) = &mut announcers[*node];
            for blob in *first..first + BLOBS {
                let task = TaskId::blob(Digest::Sha256(blake3::hash(&blob.to_le_bytes()).into()));
                let published = published.get(&task).copied();
                if quarters <= QUARTERS_ALL {
                    announcer.announce((task, geometry, quarters), published, &mut rng, now);
                } else {
                    announcer.announce_removal(task, published, now);
                }
            }
        }
        for (number, (announcer, published)) in announcers.iter_mut().enumerate() {
            for news in network.take_news(number) {
                if matches!(news, MembershipEvent::Event(_)) {
                    announcer.charge_peer_event(now);
                }
            }
            while let Some(body) = announcer.poll_event(now) {
                match body {
                    EventBody::Start { task } => published.insert(task, 0),
                    EventBody::Progress { task, quarters } => published.insert(task, quarters),
                    _ => None,
                };
                network.member(number).publish(body).unwrap();
                events += 1;
            }
        }
        network.run_for(TICK);
        if tick % TICKS_PER_MINUTE == 0 {
            let rate = network.take_sent_bytes_max() / 60;
            let minute = measured.len() + 1;
            println!("{members} members, minute {minute}: {events} events, {rate} B/s");
            measured.push(Minute { events, rate });
            events = 0;
        }
    }
    measured
}

/// The first minutes spend the saved budget and pay its overdraft. The sustained rate follows.
fn assert_gossips_little(members: usize) {
    let minutes = if crate::test_effort::is_long_run() {
        8
    } else {
        6
    };
    for Minute { events, rate } in &measure(members, minutes)[5..] {
        assert!(*events > 30, "tasks are still announced");
        assert!(*rate < 10 << 10);
    }
}

#[test]
fn a_busy_cluster_gossips_little() {
    assert_gossips_little(20);
}

#[test]
#[ignore = "takes minutes"]
fn a_busy_cluster_of_a_thousand_gossips_little() {
    assert_gossips_little(1000);
}
