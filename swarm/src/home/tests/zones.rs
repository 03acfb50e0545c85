//! One member per zone imports each piece, and another takes over if it fails.

use darter_tracker::PieceSource;

use super::*;
use crate::batch;

/// The holder of the blob.
const HOLDER: u8 = 10;

/// Returns a home with [`HOLDER`] and the registered `pullers`. The tens of a member's number are
/// its zone.
fn zoned_rig(pullers: &[u8]) -> HomeRig {
    let mut rig = HomeRig::new(pullers.len() + 1);
    let members = pullers.iter().chain([&HOLDER]);
    let zones = members.map(|byte| (node(*byte), u16::from(byte / 10)));
    rig.home.set_zones(zones.collect());
    rig.home.learn_holder(task(), &holder(HOLDER), rig.now);
    for byte in pullers {
        rig.register(*byte);
    }
    rig
}

/// Sends a PullPiece, and returns the pieces that the member is to import.
fn imports(rig: &mut HomeRig, byte: u8, urgent: Option<u32>) -> Vec<u32> {
    let PullPieceResponse::Pieces(sources) = rig.pull(byte, urgent, true) else {
        return Vec::new();
    };
    sources
        .iter()
        .filter(|source| source.is_exporter)
        .flat_map(|source| source.pieces.iter())
        .map(|piece| piece.0)
        .collect()
}

/// Sends a PullPiece for only the `wanted` pieces.
fn partial_read(rig: &mut HomeRig, byte: u8, wanted: PieceRange) -> PullPieceResponse {
    let mut request = PullPieceRequest {
        task: task(),
        have: None,
        lacking: vec![wanted],
        urgent: None,
        can_fetch: true,
        registry: None,
        options: PullOptions::default(),
    };
    request.options.is_partial_read = true;
    rig.home.pull_piece(node(byte), &request, rig.now).unwrap()
}

#[test]
fn members_of_a_zone_import_different_pieces() {
    let mut rig = zoned_rig(&[20, 21]);
    assert_eq!(imports(&mut rig, 20, None), [0]);
    assert_eq!(imports(&mut rig, 21, Some(0)), [1]);
    assert!(imports(&mut rig, 20, None).is_empty());
}

#[test]
fn an_arrival_widens_the_importers_window() {
    let mut rig = zoned_rig(&[20]);
    assert_eq!(imports(&mut rig, 20, None), [0]);
    rig.report(20, None, 0, 1);
    assert_eq!(imports(&mut rig, 20, None), [1, 2, 3, 4, 5]);
}

#[test]
fn an_import_that_does_not_arrive_goes_to_another_member() {
    let mut rig = zoned_rig(&[20, 21]);
    assert_eq!(imports(&mut rig, 20, None), [0]);
    rig.now += Tuning::DEFAULT.withhold_timeout_min;
    assert_eq!(imports(&mut rig, 21, None), [0]);
}

#[test]
fn the_import_of_a_dead_member_goes_to_another_at_once() {
    let mut rig = zoned_rig(&[20, 21]);
    assert_eq!(imports(&mut rig, 20, None), [0]);
    rig.home.handle_member_down(node(20));
    assert_eq!(imports(&mut rig, 21, None), [0]);
}

#[test]
fn a_member_imports_what_its_own_zone_fails_to_deliver() {
    let mut rig = zoned_rig(&[20, 21]);
    rig.report(20, None, 0, 256);
    assert!(imports(&mut rig, 21, None).is_empty());
    complain(&mut rig, 21, 20, ErrorKind::Unreachable);
    assert_eq!(imports(&mut rig, 21, None), [0]);
}

#[test]
fn a_single_holder_is_spared_until_a_reader_waits() {
    let mut rig = zoned_rig(&[11, 20, 21]);
    assert!(imports(&mut rig, 20, None).is_empty());
    assert_eq!(imports(&mut rig, 20, Some(0)), [0, 1]);
}

#[test]
fn a_partial_read_imports_only_its_pieces() {
    let mut rig = zoned_rig(&[20]);
    let wanted = PieceRange {
        first: PieceIndex(7),
        count: 3,
    };
    let response = partial_read(&mut rig, 20, wanted);
    let source = PieceSource {
        node: node(HOLDER),
        pieces: wanted,
        is_exporter: true,
    };
    let expected = PullPieceResponse::Pieces(vec![source]);
    assert_eq!(response, expected);
}

#[test]
fn a_task_within_one_zone_has_no_imports() {
    let mut rig = zoned_rig(&[11, 12]);
    let PullPieceResponse::Pieces(sources) = rig.pull(11, None, true) else {
        panic!("the holder is not named");
    };
    assert!(sources.iter().all(|source| !source.is_exporter));
}

#[test]
fn a_member_alone_in_its_zone_learns_once_that_others_pull() {
    let mut rig = zoned_rig(&[20, 30]);
    let PullPieceResponse::Pieces(sources) = rig.pull(20, None, true) else {
        panic!("the other puller is not named");
    };
    let notice = |source: &PieceSource| (source.node, source.pieces.count, source.is_exporter);
    assert_eq!(
        Vec::from_iter(sources.iter().map(notice)),
        [(node(30), 0, true)]
    );
    assert_eq!(imports(&mut rig, 20, None), [0]);
}

#[test]
fn a_zone_that_is_learnt_late_applies_to_a_running_task() {
    let mut rig = zoned_rig(&[20]);
    assert_eq!(imports(&mut rig, 20, None), [0]);
    rig.report(20, None, 0, 1);
    rig.home
        .set_zones([(node(HOLDER), 1), (node(20), 1)].into());
    let PullPieceResponse::Pieces(sources) = rig.pull(20, None, true) else {
        panic!("the holder is not named");
    };
    assert!(sources.iter().all(|source| !source.is_exporter));
    rig.home.handle_member_down(node(20));
}

#[test]
fn a_partial_read_beside_the_holder_does_not_spare_it() {
    let mut rig = zoned_rig(&[11, 20, 21]);
    partial_read(&mut rig, 11, batch::single(PieceIndex(7)));
    assert_eq!(imports(&mut rig, 20, None), [0]);
}

#[test]
fn the_first_member_of_each_zone_keeps_the_blob() {
    let pullers = [11, 12, 13, 14, 20, 21, 30];
    let mut rig = zoned_rig(&pullers);
    let advertisers = pullers
        .into_iter()
        .filter(|byte| rig.register(*byte).advertise);
    assert_eq!(Vec::from_iter(advertisers), [11, 12, 13, 20, 30]);
}
