//! Nodes pull a blob while others die, freeze, get partitioned or restart. The lab runs the
//! scenarios of ten nodes with real agents.
//!
//! A failure names a seed. This plays it alone and prints every event:
//!
//! ```text
//! DARTER_SEED=17 cargo test -p chaos-sim the_home_dies -- --nocapture
//! ```

use super::rig::*;
use super::*;

/// Seeds per scenario in the long series, unless the environment overrides it.
const SEEDS: u64 = 500;
const SEEDS_VARIABLE: &str = "DARTER_SEEDS";

/// Selects a single seed, whose events are printed.
const SEED_VARIABLE: &str = "DARTER_SEED";

const NODES: u32 = 10;
const PIECES: u32 = 256;

/// Limits on copies from the registry when two nodes die, at p50, p99 and the maximum. Each fetcher
/// loses the batch that it is reading, and the pieces that only it had.
const KILLED: [f64; 3] = [1.03, 1.10, 1.20];

const ONE_SECOND: Duration = Duration::from_secs(1);

/// The results of one scenario over all seeds.
struct LossStats {
    /// Copies fetched from the registry, with the seed, sorted.
    copies: Vec<(f64, u64)>,
    /// The longest stall of each client on an undisturbed node, with the seed, sorted.
    stalls: Vec<(Duration, u64)>,
}

/// Returns the value at a percentile, with its seed.
fn percentile<T: Copy>(sorted: &[(T, u64)], percent: usize) -> (T, u64) {
    sorted[(sorted.len() * percent).div_ceil(100) - 1]
}

impl LossStats {
    /// Checks the copies at p50, p99 and the maximum, and the stalls at p99.
    fn check(&self, scene: &str, copies_max: [f64; 3], stall_max: Duration) {
        self.check_copies(scene, copies_max);
        self.check_stalls(scene, stall_max);
    }

    fn check_copies(&self, scene: &str, copies_max: [f64; 3]) {
        let copies = [50, 99, 100].map(|percent| percentile(&self.copies, percent));
        let stalls = [50, 99, 100].map(|percent| percentile(&self.stalls, percent));
        println!(
            "{scene}: copies p50 {:.3} p99 {:.3} max {:.3}; stalls p50 {:?} p99 {:?} max {:?}",
            copies[0].0, copies[1].0, copies[2].0, stalls[0].0, stalls[1].0, stalls[2].0,
        );
        // A short series is too small a sample for percentiles of copies.
        let judged: &[usize] = if self.copies.len() < 100 {
            &[2]
        } else {
            &[2, 1, 0]
        };
        for ((copies, seed), most) in judged.iter().map(|at| (copies[*at], copies_max[*at])) {
            assert!(
                copies <= most,
                "{scene}: {copies:.3} copies exceed {most}; replay with {SEED_VARIABLE}={seed}"
            );
        }
    }

    fn check_stalls(&self, scene: &str, stall_max: Duration) {
        let (stall, seed) = percentile(&self.stalls, 99);
        assert!(
            stall <= stall_max,
            "{scene}: a stall of {stall:?} exceeds {stall_max:?}; replay with {SEED_VARIABLE}={seed}"
        );
    }
}

fn number_from(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().expect("the variable is a number"))
}

/// Runs a scenario with every seed. `disturb` gets the swarm in mid-pull and returns the nodes
/// whose clients are not counted. The spares have the numbers from [`NODES`] on.
fn play(spares: u32, disturb: impl Fn(&mut SimWorld) -> Vec<NodeNumber>) -> LossStats {
    let mut copies = Vec::new();
    let mut stalls = Vec::new();
    let all = number_from(SEEDS_VARIABLE).map_or_else(|| seeds(SEEDS), |count| 0..count);
    for seed in number_from(SEED_VARIABLE).map_or(all, |seed| seed..seed + 1) {
        let mut rig = Rig::new(NODES + spares, PIECES, seed);
        rig.is_traced = number_from(SEED_VARIABLE).is_some();
        (NODES..NODES + spares).for_each(|spare| rig.keep_spare(spare));
        let middle = rig.rng.random_range(PIECES / 10..PIECES * 2 / 3);
        rig.run_until(middle);
        let disturbed = disturb(&mut rig);
        rig.run();
        copies.push((rig.copies(), seed));
        stalls.extend(rig.stalls_except(&disturbed).map(|stall| (stall, seed)));
    }
    copies.sort_by(|one, other| one.0.total_cmp(&other.0));
    stalls.sort_unstable();
    LossStats { copies, stalls }
}

fn kill(world: &mut SimWorld, victims: Vec<NodeNumber>) -> Vec<NodeNumber> {
    for victim in &victims {
        world.after(0, SimEvent::Kill(*victim));
    }
    victims
}

#[test]
fn nothing_happens() {
    play(0, |_| Vec::new()).check("calm", [1.0, 1.0, 1.0], Duration::from_millis(200));
}

#[test]
fn the_home_dies() {
    // Half of the seeds lose eight pieces or fewer.
    let copies = [1.0 + 8.0 / f64::from(PIECES), KILLED[1], KILLED[2]];
    play(0, |world| kill(world, homes(world, 1))).check("home killed", copies, ONE_SECOND);
}

#[test]
fn the_home_and_its_first_standby_die() {
    play(0, |world| kill(world, homes(world, 2))).check("two homes killed", KILLED, ONE_SECOND);
}

#[test]
fn two_serving_nodes_die() {
    let scene = |world: &mut SimWorld| {
        let homes = homes(world, 3);
        let victims = (0..NODES).filter(|node| !homes.contains(node));
        kill(world, victims.take(2).collect())
    };
    play(0, scene).check("two peers killed", KILLED, ONE_SECOND);
}

#[test]
fn three_freeze_for_twenty_seconds() {
    let scene = |world: &mut SimWorld| {
        let first = world.rng.random_range(0..NODES);
        let frozen: Vec<_> = (first..first + 3).map(|node| node % NODES).collect();
        for node in &frozen {
            world.after(0, SimEvent::Freeze(*node, true));
            world.after(20 * SECOND, SimEvent::Freeze(*node, false));
        }
        frozen
    };
    // At worst all three are fetchers, and the first three homes.
    play(0, scene).check("three frozen", [1.05, 1.125, 1.25], ONE_SECOND);
}

#[test]
fn the_swarm_splits_for_fifteen_seconds() {
    let scene = |world: &mut SimWorld| {
        world.after(0, SimEvent::Split(Some(NODES / 2)));
        world.after(15 * SECOND, SimEvent::Split(None));
        Vec::new()
    };
    play(0, scene).check("parted", [2.0, 2.1, 2.6], ONE_SECOND * 2);
}

#[test]
fn all_restart_one_after_the_other() {
    let scene = |world: &mut SimWorld| {
        for node in 0..NODES {
            let delay = 200 * MILLISECOND * u64::from(node);
            world.after(delay, SimEvent::Restart(node, NODES + node));
        }
        Vec::new()
    };
    play(NODES, scene).check_copies("restarted", [1.10, 1.50, 1.75]);
}

#[test]
fn the_rest_finish_when_any_node_dies() {
    for seed in 0..30 {
        let mut rig = Rig::new(6, 200, seed);
        let at = rig.rng.random_range(20..400) * MILLISECOND;
        rig.after(at, SimEvent::Kill(seed as u32 % 6));
        rig.run();
        // Only the pieces that the dead node alone held or had leased are fetched again.
        assert!(rig.fetched() <= 200 + 70, "{}", rig.fetched());
    }
}

/// Of twenty members, two send wrong bytes, one sends none, and one dies.
#[test]
fn the_rest_finish_when_a_fifth_of_the_members_are_faulty() {
    use plan::Character::{Lying, Withholding};
    let mut copies = Vec::new();
    let mut stalls = Vec::new();
    for seed in seeds(100) {
        let mut rig = Rig::new(20, 200, seed);
        for (node, character) in [(3, Lying), (7, Lying), (11, Withholding)] {
            rig.nodes[node].plan.character = character;
        }
        let at = rig.rng.random_range(20..400) * MILLISECOND;
        rig.after(at, SimEvent::Kill(15));
        rig.run();
        copies.push(rig.copies());
        stalls.extend(rig.stalls_except(&[15]));
    }
    copies.sort_by(f64::total_cmp);
    stalls.sort_unstable();
    let half = copies[copies.len() / 2];
    let most = copies[copies.len() - 1];
    // In about half of the seeds a faulty member fetches, so a short series has no stable median.
    assert!(
        (half <= 1.05 || !is_long_run()) && most <= 1.5,
        "p50 {half:.3} max {most:.3}"
    );
    // A live member that withholds its pieces is dropped after this time. That costs one wait in
    // total, not one per piece.
    let stall = stalls[stalls.len() * 99 / 100];
    assert!(
        stall <= Tuning::DEFAULT.withhold_timeout_min + ONE_SECOND,
        "p99 {stall:?}"
    );
}
