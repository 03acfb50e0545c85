//! Some members have the blob, or have had it, and the others pull it.

use darter_tracker::{RegisterRequest, ServiceDownRequest};

use super::rig::*;
use super::*;

/// Returns the copies that each holder has served, and when the last node has finished.
fn pull(nodes: u32, holders: u32, seed: u64) -> (Vec<f64>, Duration) {
    let mut rig = Rig::new(nodes, 400, seed);
    rig.give_blob_to(holders);
    // A piece and its acknowledgement take 4.5 ms.
    for node in &mut rig.nodes {
        node.upload_rate = Some(600_000_000);
    }
    let last = rig.run();
    assert_eq!(rig.fetched(), 0);
    let sent = rig.peer_traffic.held_bytes.iter();
    let copies = sent.map(|bytes| *bytes as f64 / rig.scenario.image as f64);
    (copies.collect(), last)
}

#[test]
fn a_single_holder_uploads_little_more_than_one_copy() {
    for seed in 0..5 {
        let (uploads, last) = pull(8, 1, seed);
        assert!(
            uploads[0] <= 1.12 && last <= Duration::from_millis(300),
            "seed {seed}: {uploads:?} copies, {last:?}"
        );
    }
}

#[test]
fn several_holders_share_the_load() {
    for (holders, seed) in [(2, 1), (3, 2), (2, 3), (3, 4)] {
        let (mut uploads, last) = pull(16, holders, seed);
        uploads.sort_by(f64::total_cmp);
        assert!(
            uploads[uploads.len() - 1] <= uploads[0] * 1.2,
            "seed {seed}: {uploads:?}"
        );
        assert!(last <= Duration::from_millis(300), "seed {seed}: {last:?}");
    }
}

#[test]
fn a_latecomer_costs_the_registry_nothing() {
    let mut rig = Rig::new(5, 100, 9);
    rig.keep_spare(4);
    rig.run();
    rig.admit(4);
    rig.run();
    assert!(rig.nodes[4].done.is_some());
    assert_eq!(rig.fetched(), 100);
}

#[test]
fn a_departed_node_is_not_a_source() {
    let mut rig = Rig::new(3, 100, 4);
    rig.run();
    let gone = rig.nodes[0].id;
    let layer = rig.layers[0];
    let now = rig.instant();
    let home = homes(&rig, 1)[0];
    let home = rig.cores[home as usize].state_as_home();
    home.handle_member_left_task(gone, ServiceDownRequest { task: layer.id });
    let request = RegisterRequest::new(layer.id, Some(layer.geometry), None);
    let response = home.register(plan::name(77, 4), request, now);
    assert!(response.is_ok_and(|it| !it.neighbours.contains(&gone)));
}

#[test]
fn a_stale_holder_does_not_stall_a_pull() {
    for seed in 0..20 {
        let mut rig = Rig::new(5, 100, seed);
        rig.keep_idle(4);
        rig.nodes[4].claims_everything = true;
        let last = rig.run();
        assert!(last < Duration::from_secs(3), "{last:?}");
        assert_eq!(rig.fetched(), 100);
    }
}
