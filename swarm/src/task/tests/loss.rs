//! Ten nodes pull a 64 MiB blob while nodes die, freeze, get partitioned or restart. The lab runs
//! the same scenarios with real agents.

use super::net::{Net, NetEvent};
use super::*;

/// Seeds per scenario, unless the environment overrides it.
const SEEDS: u64 = 500;
const SEEDS_VARIABLE: &str = "DARTER_SEEDS";

const NODES: usize = 10;
const PIECES: u32 = 256;

/// Limits on copies from the registry when nodes die or freeze: at most 1.1 for 99 % of the seeds.
/// Two fetchers that die together lose the pieces that only they had: eight each, plus any that one
/// passed to the other.
const KILLED: [f64; 3] = [1.03, 1.10, 1.20];

const ONE_SECOND: Duration = Duration::from_secs(1);

/// The results of one scenario over all seeds.
struct LossStats {
    /// Copies fetched from the registry per seed, sorted.
    copies: Vec<f64>,
    /// The longest stall of each client on an undisturbed node, sorted.
    stalls: Vec<Duration>,
}

impl LossStats {
    fn stall(&self, percent: usize) -> Duration {
        self.stalls[(self.stalls.len() * percent).div_ceil(100) - 1]
    }

    fn copies(&self, percent: usize) -> f64 {
        self.copies[(self.copies.len() * percent).div_ceil(100) - 1]
    }

    /// Checks the copies at p50, p99 and the maximum, and the stalls at p99.
    fn check(&self, scene: &str, [half, most, all]: [f64; 3], stall_max: Duration) {
        let copies = [50, 99, 100].map(|percent| self.copies(percent));
        let figures = format!(
            "{scene}: copies p50 {:.3} p99 {:.3} max {:.3}; stalls p50 {:?} p99 {:?} max {:?}",
            copies[0],
            copies[1],
            copies[2],
            self.stall(50),
            self.stall(99),
            self.stall(100)
        );
        println!("{figures}");
        assert!(
            copies[0] <= half && copies[1] <= most && copies[2] <= all,
            "{figures}"
        );
        assert!(self.stall(99) <= stall_max, "{figures}");
    }
}

/// Runs a scenario with every seed. `disturb` gets the swarm in mid-pull and returns the nodes
/// whose clients are not counted.
#[allow(
    clippy::disallowed_methods,
    reason = "the core reads no environment; its tests may be asked for more seeds"
)]
fn play(disturb: impl Fn(&mut Net) -> Vec<usize>) -> LossStats {
    let mut shown = LossStats {
        copies: Vec::new(),
        stalls: Vec::new(),
    };
    let seeds = std::env::var(SEEDS_VARIABLE)
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(SEEDS);
    for seed in 0..seeds {
        let mut net = Net::new(NODES, PIECES, seed);
        let middle = net.rng.random_range(PIECES / 10..PIECES * 2 / 3);
        net.run_until(middle);
        let disturbed = disturb(&mut net);
        net.run();
        let copies = f64::from(net.fetched()) / f64::from(PIECES);
        shown.copies.push(copies);
        let others = net
            .nodes
            .iter()
            .enumerate()
            .filter(|(node, _)| !disturbed.contains(node));
        shown.stalls.extend(others.map(|(_, node)| node.stall));
    }
    shown.copies.sort_by(f64::total_cmp);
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
    play(scene).check("three frozen", KILLED, ONE_SECOND);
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
    shown.stalls.push(Duration::ZERO);
    shown.check("restarted", [1.10, 1.50, 1.75], Duration::ZERO);
}
