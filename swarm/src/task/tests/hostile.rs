//! Measures the cost to a pull when its home stalls or is falsely reported dead.

use super::net::{Net, NetEvent};
use super::*;

/// Runs a ten-node pull and disturbs its home. Returns the copies fetched from the registry and the
/// longest stall on another node, each the worst over several seeds.
fn worst(scene: &str, pieces: u32, disturb: impl Fn(&mut Net, usize)) -> (f64, Duration) {
    let mut copies = 0.0_f64;
    let mut stall = Duration::ZERO;
    for seed in 0..if crate::test_effort::is_long_run() {
        8
    } else {
        2
    } {
        let mut net = Net::new(10, pieces, seed);
        net.run_until(pieces / 10);
        let home = net.index(net.homes(0)[0]);
        disturb(&mut net, home);
        net.run();
        copies = copies.max(f64::from(net.fetched()) / f64::from(pieces));
        let others = net
            .nodes
            .iter()
            .enumerate()
            .filter(|(node, _)| *node != home);
        stall = stall.max(others.map(|(_, node)| node.stall).max().unwrap());
    }
    println!("{scene}: copies {copies:.3}, stall {stall:?}");
    (copies, stall)
}

/// Members return with their runs, and the home does not lease those pieces in the meantime.
#[test]
fn a_home_that_returns_from_a_stall_delays_nobody() {
    for ms in [2100, 3000] {
        let (copies, stall) = worst(&format!("home frozen for {ms} ms"), 4500, |net, home| {
            net.push(Duration::ZERO, home, NetEvent::Freeze(true));
            net.push(Duration::from_millis(ms), home, NetEvent::Freeze(false));
        });
        assert!(
            copies < 1.01 && stall < times::BACKOFF,
            "{ms}: {copies} {stall:?}"
        );
    }
}

/// A member that is reported dead returns under a new epoch a moment later.
#[test]
fn a_false_death_of_the_home_costs_little() {
    let (copies, stall) = worst("home said to be dead", 1000, |net, home| {
        for other in (0..10).filter(|other| *other != home) {
            let gone = Duration::from_millis(net.rng.random_range(0..300));
            let back = Duration::from_millis(net.rng.random_range(300..1000));
            net.push(gone, other, NetEvent::Gone(home));
            net.push(gone + back, other, NetEvent::Come(home));
        }
    });
    assert!(
        copies < 1.05 && stall < times::SILENCE,
        "{copies} {stall:?}"
    );
}
