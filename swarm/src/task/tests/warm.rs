//! Some members already have the blob, and the others pull it.

use super::*;

/// Runs a pull with `holders` holders. Returns the copies that each served, and when the last node
/// finished.
fn pull(nodes: usize, holders: usize, seed: u64) -> (Vec<f64>, Duration) {
    const PIECES: u32 = 400;
    let mut net = Net::new(nodes, PIECES, seed);
    (0..holders).for_each(|holder| net.hold(holder));
    net.run();
    assert_eq!(
        net.fetched(),
        0,
        "seed {seed}: nothing comes from the registry"
    );
    let uploads = net.nodes[..holders]
        .iter()
        .map(|holder| f64::from(holder.uploads) / f64::from(PIECES))
        .collect();
    (
        uploads,
        net.nodes
            .iter()
            .filter_map(|node| node.done_at)
            .max()
            .unwrap(),
    )
}

#[test]
fn a_single_holder_uploads_little_more_than_one_copy() {
    for seed in 0..5 {
        let (uploads, last) = pull(8, 1, seed);
        assert!(
            uploads[0] <= 1.12 && last <= Duration::from_millis(350),
            "seed {seed}: {uploads:?} copies, {last:?}"
        );
    }
}

#[test]
fn several_holders_share_the_load() {
    for (holders, seed) in [(2, 1), (3, 2), (2, 3), (3, 4)] {
        let (uploads, last) = pull(16, holders, seed);
        let (least, most) = uploads
            .iter()
            .fold((f64::MAX, 0.0_f64), |(least, most), uploads| {
                (least.min(*uploads), most.max(*uploads))
            });
        assert!(most <= least * 1.2, "seed {seed}: {uploads:?}");
        assert!(last <= Duration::from_millis(300), "seed {seed}: {last:?}");
    }
}
