//! Ten nodes pull a 64 MiB blob while nodes die, freeze, get partitioned or restart. The lab runs
//! the same scenarios with real agents.
//!
//! A failure names a seed. This plays it alone and prints every event:
//!
//! ```text
//! DARTER_SEED=17 cargo test -p darter-swarm the_home_dies -- --nocapture
//! ```

use super::net::{Net, NetEvent};
use super::*;

/// Seeds per scenario in the long series, unless the environment overrides it.
const SEEDS: u64 = 500;
const SEEDS_VARIABLE: &str = "DARTER_SEEDS";

/// Selects a single seed, whose events are printed.
const SEED_VARIABLE: &str = "DARTER_SEED";

const NODES: usize = 10;
const PIECES: u32 = 256;

/// Limits on copies from the registry when two nodes die, at p50, p99 and the maximum. Each fetcher
/// loses the batch that it is reading, and the pieces that only it had. This registry is fast and
/// limits only single connections, so batches are large and most nodes are fetchers.
const KILLED: [f64; 3] = [1.06, 1.15, 1.20];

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
        let (stall, seed) = stalls[1];
        assert!(
            stall <= stall_max,
            "{scene}: a stall of {stall:?} exceeds {stall_max:?}; replay with {SEED_VARIABLE}={seed}"
        );
    }
}

#[allow(
    clippy::disallowed_methods,
    reason = "the core reads no environment; its tests may be asked for other seeds"
)]
fn number_from(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().expect("the variable is a number"))
}

/// Runs a scenario with every seed. `disturb` gets the swarm in mid-pull and returns the nodes
/// whose clients are not counted.
fn play(disturb: impl Fn(&mut Net) -> Vec<usize>) -> LossStats {
    let mut shown = LossStats {
        copies: Vec::new(),
        stalls: Vec::new(),
    };
    let only = number_from(SEED_VARIABLE);
    let all = number_from(SEEDS_VARIABLE).map_or_else(|| random_seeds(SEEDS), |count| 0..count);
    for seed in only.map_or(all, |seed| seed..seed + 1) {
        let mut net = Net::new(NODES, PIECES, seed);
        net.is_traced = only.is_some();
        let middle = net.rng.random_range(PIECES / 10..PIECES * 2 / 3);
        net.run_until(middle);
        let disturbed = disturb(&mut net);
        net.run();
        let copies = f64::from(net.fetched()) / f64::from(PIECES);
        shown.copies.push((copies, seed));
        let others = net
            .nodes
            .iter()
            .enumerate()
            .filter(|(node, _)| !disturbed.contains(node));
        let stalls = others.map(|(_, node)| (node.stall, seed));
        shown.stalls.extend(stalls);
    }
    shown.copies.sort_by(|one, other| one.0.total_cmp(&other.0));
    shown.stalls.sort_unstable();
    shown
}

/// The `count` highest-ranked nodes.
fn homes(net: &Net, count: usize) -> Vec<usize> {
    net.homes(0)
        .into_iter()
        .take(count)
        .map(|home| net.index(home))
        .collect()
}

fn kill(net: &mut Net, victims: Vec<usize>) -> Vec<usize> {
    for victim in &victims {
        net.push(Duration::ZERO, *victim, NetEvent::Kill);
    }
    victims
}

#[test]
fn nothing_happens() {
    play(|_| Vec::new()).check("calm", [1.0, 1.0, 1.0], Duration::from_millis(200));
}

#[test]
fn the_home_dies() {
    play(|net| kill(net, homes(net, 1))).check("home killed", KILLED, ONE_SECOND);
}

#[test]
fn the_home_and_its_first_standby_die() {
    play(|net| kill(net, homes(net, 2))).check("home and stand-by killed", KILLED, ONE_SECOND);
}

#[test]
fn two_serving_nodes_die() {
    let scene = |net: &mut Net| {
        let homes = homes(net, 3);
        let victims = (0..NODES)
            .filter(|node| !homes.contains(node))
            .take(2)
            .collect();
        kill(net, victims)
    };
    play(scene).check("two peers killed", KILLED, ONE_SECOND);
}

#[test]
fn three_freeze_for_twenty_seconds() {
    let scene = |net: &mut Net| {
        let first = net.rng.random_range(0..NODES);
        let frozen: Vec<usize> = (first..first + 3).map(|node| node % NODES).collect();
        for node in &frozen {
            net.push(Duration::ZERO, *node, NetEvent::Freeze(true));
            net.push(Duration::from_secs(20), *node, NetEvent::Freeze(false));
        }
        frozen
    };
    // At worst all three are fetchers, and the first three homes.
    play(scene).check("three frozen", [1.08, 1.25, 1.35], ONE_SECOND);
}

#[test]
fn the_swarm_splits_for_fifteen_seconds() {
    let scene = |net: &mut Net| {
        net.push(Duration::ZERO, 0, NetEvent::Part(Some(NODES / 2)));
        net.push(Duration::from_secs(15), 0, NetEvent::Part(None));
        Vec::new()
    };
    play(scene).check("parted", [2.0, 2.1, 2.6], ONE_SECOND * 2);
}

#[test]
fn all_restart_one_after_the_other() {
    let scene = |net: &mut Net| {
        for node in 0..NODES {
            net.push(
                Duration::from_millis(200) * node as u32,
                node,
                NetEvent::Restart,
            );
        }
        // Every pull is restarted by a node with a new id.
        (0..2 * NODES).collect()
    };
    let mut shown = play(scene);
    shown.stalls.push((Duration::ZERO, 0));
    shown.check("restarted", [1.10, 1.50, 1.75], Duration::ZERO);
}
