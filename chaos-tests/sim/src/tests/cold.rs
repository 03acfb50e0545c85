//! No member has the blob, and all pull it.

use std::collections::BTreeSet;

use darter_swarm::node::NodeMessage;
use darter_swarm::task::neighbour::BATCHES_PER_PEER_MAX;

use super::rig::*;
use super::*;

#[test]
fn a_cold_pull_costs_the_registry_one_copy() {
    for seed in 0..15 {
        let mut rig = Rig::new([2, 3, 5, 16, 40][seed as usize % 5], 200, seed);
        // A lone node takes 600 ms. The last of many should not take much longer.
        let last = rig.run();
        assert!(last < Duration::from_millis(1200), "{last:?}");
        assert_eq!((rig.fetched(), rig.peer_traffic.fallbacks), (200, 0));
        assert!(rig.requests() <= 8 + 4, "{}", rig.requests());
    }
}

#[test]
fn one_node_alone_reads_without_a_pause() {
    let mut rig = Rig::new(1, 200, 3);
    let last = rig.run();
    assert!(last < Duration::from_millis(3 * 210 + 20), "{last:?}");
    let fallbacks = rig.peer_traffic.fallbacks;
    assert_eq!((rig.fetched(), rig.requests(), fallbacks), (200, 4, 0));
}

/// The home names the holders of pieces that nobody was told of.
#[test]
fn lost_announcements_do_not_stall_a_pull() {
    for seed in 0..20 {
        let mut rig = Rig::new([2, 5, 16][seed as usize % 3], 100, seed);
        rig.loses_news = true;
        let last = rig.run();
        assert!(last < Duration::from_secs(3), "{last:?}");
        assert_eq!(rig.fetched(), 100);
    }
}

#[test]
fn requests_per_peer_are_bounded() {
    let Tuning {
        downloads, uploads, ..
    } = Tuning::DEFAULT;
    for (count, seed) in [(2, 1), (5, 2), (16, 3), (40, 4)] {
        let mut rig = Rig::new(count, 200, seed);
        // A high latency adds slots.
        rig.scenario.latency = Duration::from_micros(100);
        let mut requested = vec![BTreeSet::new(); count as usize];
        let mut peer_most = 0;
        let mut all_most = 0;
        let mut uploads_most = 0;
        while rig.left > 0 {
            rig.step(|world, event| {
                let active = world.cores.iter().map(|core| core.uploads().active());
                uploads_most = active.fold(uploads_most, usize::max);
                let SimEvent::Said(peer, node, _, NodeMessage::TakeTurn(_, pieces)) = event else {
                    return;
                };
                let peer = world.nodes[*peer as usize].id;
                let task = world.layers[0].id;
                let core = &world.cores[*node as usize];
                let open = &mut requested[*node as usize];
                open.insert((peer, pieces.first));
                open.retain(|(peer, first)| core.awaits_batch_starting_at(*peer, &task, *first));
                peer_most = open.iter().filter(|it| it.0 == peer).count().max(peer_most);
                all_most = open.len().max(all_most);
            });
        }
        assert!(peer_most <= BATCHES_PER_PEER_MAX, "{peer_most}");
        assert!(
            all_most <= downloads && uploads_most <= uploads,
            "{all_most} {uploads_most}"
        );
        assert!(
            count < 16 || (all_most, uploads_most) == (downloads, uploads),
            "{all_most} {uploads_most}"
        );
    }
}
