//! A pull that imports pieces from another zone.

use darter_tracker::{PieceRange, PieceSource};

use super::*;

/// Returns a node whose home has named one exporter.
fn importing_from(exporter: NodeId) -> NodeBench {
    let mut bench = NodeBench::new(4);
    bench.begin(1);
    let now = bench.now;
    let notice = PieceSource {
        node: exporter,
        pieces: PieceRange {
            first: PieceIndex(0),
            count: 0,
        },
        is_exporter: true,
    };
    bench.node.with_downloader(&task(1), now, |it| {
        it.set_has_several_zones(true);
        it.add_holders_named_by_home(&[notice], now);
    });
    bench
}

#[test]
fn it_keeps_its_home_on_a_slow_disk() {
    let mut bench = importing_from(member(2));
    assert!(!bench.node.make_transient(task(1), || Some(8), bench.now));
}

#[test]
fn it_opens_a_session_with_its_exporter_once_its_home_is_silent() {
    let mut bench = importing_from(member(2));
    let is_offer = |output: &NodeOutput| matches!(output, NodeOutput::Send { to, message: NodeMessage::OfferSession(..), .. } if *to == member(2));
    assert!(!bench.outputs().iter().any(is_offer));
    let now = bench.now;
    bench.node.with_downloader(&task(1), now, |it| {
        it.handle_reader_waiting(ReaderId(1), PieceIndex(0), now);
    });
    assert!(bench.wait(2 * times::SILENCE, false).iter().any(is_offer));
}
