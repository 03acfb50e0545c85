//! The random choices made before a run: start times, and the slow, lying and dying nodes.

use darter_tracker::{Digest, NodeId, TaskId};
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde::{Deserialize, Serialize};

use super::agenda::{Nanos, nanos};
use super::event::NodeNumber;
use super::scenario::Scenario;

/// A slow node's uplink has the normal rate divided by this.
const SLOW_PART: u64 = 4;

/// How a node responds to requests for pieces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Character {
    /// It serves correct pieces.
    Honest,
    /// It serves wrong bytes.
    Lying,
    /// It serves nothing.
    Lazy,
    /// It gives turns, but sends no pieces.
    Withholding,
}

/// The plan for one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedNode {
    /// The time at which its client requests the image, in nanoseconds.
    pub begins: Nanos,
    /// Its uplink rate in bits per second.
    pub out: u64,
    /// Its downlink rate in bits per second.
    pub down: u64,
    /// Its behaviour towards peers.
    pub character: Character,
    /// The index of its membership view.
    pub view: u32,
}

/// All random choices of a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SimPlan {
    /// The nodes, by index.
    pub nodes: Vec<PlannedNode>,
    /// The nodes that are killed mid-pull.
    pub killed: Vec<NodeNumber>,
    /// The nodes that freeze mid-pull.
    pub frozen: Vec<NodeNumber>,
}

impl SimPlan {
    /// Draws a plan.
    #[must_use]
    pub fn draw(scenario: &Scenario, rng: &mut StdRng) -> Self {
        let count = scenario.nodes as usize;
        let mut order: Vec<NodeNumber> = (0..scenario.nodes).collect();
        let mut deal = |share: f64, rng: &mut StdRng| {
            order.shuffle(rng);
            let chosen = (share * count as f64).round() as usize;
            order.iter().take(chosen).copied().collect::<Vec<_>>()
        };
        let slow = deal(scenario.slow, rng);
        let unfit = deal(scenario.lying + scenario.lazy, rng);
        let mut nodes: Vec<PlannedNode> = (0..scenario.nodes)
            .map(|number| PlannedNode {
                begins: rng.random_range(0..=scenario.join.as_nanos() as Nanos),
                out: scenario.rate,
                down: scenario.rate,
                character: Character::Honest,
                view: number % scenario.views,
            })
            .collect();
        for node in slow {
            nodes[node as usize].out /= SLOW_PART;
        }
        if let (Some(rate), [others @ .., host]) = (scenario.slow_host, &mut nodes[..]) {
            (host.begins, host.out, host.down) = (0, rate, rate);
            for node in others {
                node.begins += nanos(scenario.head_start);
            }
        }
        for holder in &mut nodes[..scenario.holders as usize] {
            holder.begins = 0;
        }
        for holder in &mut nodes[..scenario.slow_holders.unwrap_or(scenario.holders) as usize] {
            holder.out = scenario.holder_rate.unwrap_or(holder.out);
        }
        let lying = (scenario.lying * count as f64).round() as usize;
        for (at, node) in unfit.into_iter().enumerate() {
            nodes[node as usize].character = if at < lying {
                Character::Lying
            } else {
                Character::Lazy
            };
        }
        order.shuffle(rng);
        let (killed, rest) = order.split_at(scenario.kill as usize);
        let lost =
            (0..scenario.nodes).filter(|node| scenario.kill_zone && scenario.zone_of(*node) == 0);
        Self {
            nodes,
            killed: killed.iter().copied().chain(lost).collect(),
            frozen: rest[..scenario.freeze as usize].to_vec(),
        }
    }
}

/// Returns a node's ID. It embeds the index for lookups, and the rest depends on the seed because
/// IDs determine homes.
#[must_use]
pub fn name(number: NodeNumber, seed: u64) -> NodeId {
    let mut rng = StdRng::seed_from_u64(seed ^ u64::from(number).rotate_left(32));
    let mut bytes: [u8; NodeId::BYTES] = rng.random();
    bytes[NodeId::BYTES - 4..].copy_from_slice(&number.to_be_bytes());
    NodeId::from_bytes(bytes)
}

/// Returns the index of the node with this ID.
#[must_use]
pub fn number(name: NodeId) -> NodeNumber {
    let bytes = name.as_bytes();
    bytes[NodeId::BYTES - 4..]
        .iter()
        .fold(0, |number, byte| number << 8 | u32::from(*byte))
}

/// Returns the task ID of a layer.
#[must_use]
pub fn task(layer: u16, seed: u64) -> TaskId {
    let mut rng = StdRng::seed_from_u64(seed.rotate_left(17) ^ u64::from(layer));
    TaskId::blob(Digest::Sha256(rng.random()))
}
