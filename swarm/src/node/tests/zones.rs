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
