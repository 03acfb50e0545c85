//! A holder or a response is far slower than the alternative.

use super::rig::*;
use super::*;

const PIECES: u32 = 200;

#[test]
fn the_registry_relieves_a_slow_holder_at_one_copy() {
    for seed in 0..12 {
        let mut rig = Rig::new([2, 3, 4][seed as usize % 3], PIECES, seed);
        rig.give_blob_to(1);
        rig.nodes[0].upload_rate = Some(piece_in_ms([800, 1500][seed as usize % 2]));
        let last = rig.run();
        assert!(last < Duration::from_secs(14), "{last:?}");
        let reads = &rig.peer_traffic.registry_reads;
        assert!(reads.values().all(|count| *count <= 1), "{reads:?}");
    }
}

#[test]
fn a_registry_that_is_no_faster_costs_one_trial() {
    for seed in 0..6 {
        let mut rig = Rig::new([2, 5][seed as usize % 2], PIECES, seed);
        rig.give_blob_to(1);
        for node in &mut rig.nodes {
            node.upload_rate = Some(piece_in_ms(400));
        }
        rig.scenario.connection_rate = Some(piece_in_ms(200));
        rig.run();
        let requests = rig.requests();
        let fetched = rig.fetched();
        assert!(
            requests <= 1 && fetched <= PIECES / 64,
            "{requests} {fetched}"
        );
    }
}

#[test]
fn a_registry_that_refuses_leaves_the_pull_to_a_slow_holder() {
    let mut rig = Rig::new(2, 60, 1);
    rig.give_blob_to(1);
    rig.nodes[0].upload_rate = Some(piece_in_ms(800));
    rig.registry_faults.refused.insert(1);
    rig.run();
    assert_eq!(rig.peer_traffic.held_bytes, [60 * PIECE_BYTES]);
}

#[test]
fn a_response_that_crawls_is_replaced() {
    for seed in 0..12 {
        let mut rig = Rig::new([1, 2, 8][seed as usize % 3], PIECES, seed);
        let rates = [piece_in_ms(2000), piece_in_ms(3)];
        rig.registry_faults.next_rates = rates[..=seed as usize % 2].to_vec();
        let last = rig.run();
        assert!(last < Duration::from_secs(9), "{last:?}");
        assert!(rig.fetched() <= PIECES + 2, "{}", rig.fetched());
    }
}

#[test]
fn a_registry_that_is_slow_throughout_costs_one_more_request() {
    let mut rig = Rig::new(1, 60, 1);
    rig.scenario.connection_rate = Some(piece_in_ms(800));
    rig.run();
    assert_eq!(rig.requests(), 2);
}

#[test]
fn a_slow_response_goes_on_if_the_registry_refuses_another() {
    let mut rig = Rig::new(1, 60, 1);
    rig.scenario.connection_rate = Some(piece_in_ms(800));
    rig.registry_faults.credentials_expire = Some(SECOND);
    rig.run();
    assert_eq!((rig.requests(), rig.fetched()), (1, 60));
}
