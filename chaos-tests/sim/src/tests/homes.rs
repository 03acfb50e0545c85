//! The blob's home freezes, or is falsely reported dead.

use darter_swarm::times;

use super::rig::*;
use super::*;

/// Runs a pull of ten nodes and disturbs its home. Returns the copies fetched from the registry and
/// the longest stall on another node, each the worst over several seeds.
fn worst(pieces: u32, disturb: impl Fn(&mut SimWorld, NodeNumber)) -> (f64, Duration) {
    let mut copies = 0.0;
    let mut stall = Duration::ZERO;
    for seed in 0..if is_long_run() { 8 } else { 2 } {
        let mut rig = Rig::new(10, pieces, seed);
        rig.run_until(pieces / 10);
        let home = homes(&rig, 1)[0];
        disturb(&mut rig, home);
        rig.run();
        copies = rig.copies().max(copies);
        stall = rig.stalls_except(&[home]).fold(stall, Duration::max);
    }
    (copies, stall)
}

#[test]
fn a_frozen_home_fails_over_without_blocking_readers() {
    for seed in 0..20 {
        let mut rig = Rig::new(5, 100, seed);
        let home = homes(&rig, 1)[0];
        rig.keep_idle(home);
        rig.freeze(home, true);
        let last = rig.run();
        assert!(last < Duration::from_secs(6), "{last:?}");
        assert!(rig.fetched() <= 200, "{}", rig.fetched());
    }
}

/// Returns the results of [`worst`] with a home that stalls for two seconds, and for three.
fn stalled_home() -> [(f64, Duration); 2] {
    [2100, 3000].map(|ms| {
        worst(4500, |world, home| {
            world.after(0, SimEvent::Freeze(home, true));
            world.after(ms * MILLISECOND, SimEvent::Freeze(home, false));
        })
    })
}

/// Members return with their runs, and the home does not lease those pieces in the meantime.
#[test]
fn a_home_that_returns_from_a_stall_delays_nobody() {
    for (_, stall) in stalled_home() {
        assert!(stall < times::BACKOFF, "{stall:?}");
    }
}

#[test]
fn a_home_that_returns_from_a_stall_costs_little() {
    for (copies, _) in stalled_home() {
        assert!(copies < 1.01, "{copies}");
    }
}

/// A member that is reported dead returns under a new epoch a moment later.
#[test]
fn a_false_death_of_the_home_costs_little() {
    let (copies, stall) = worst(1000, |world, home| {
        for other in (0..10).filter(|other| *other != home) {
            let gone = world.rng.random_range(0..300) * MILLISECOND;
            let back = world.rng.random_range(300..1000) * MILLISECOND;
            world.after(gone, SimEvent::Gone(other, home));
            world.after(gone + back, SimEvent::Come(other, home));
        }
    });
    assert!(
        copies < 1.05 && stall < times::SILENCE,
        "{copies} {stall:?}"
    );
}
