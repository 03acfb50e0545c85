//! A world that a test steps through and disturbs. Its nodes pull one blob, and only single
//! transfers are limited, so that a fault's cost is not hidden behind a full link.

use std::ops::{Deref, DerefMut, Range};

pub(super) use darter_swarm::tuning::Tuning;
pub(super) use rand::RngExt as _;

use super::*;
pub(super) use crate::agenda::{MILLISECOND, SECOND, nanos};
pub(super) use crate::event::{NodeNumber, SimEvent};

pub(super) const PIECE_BYTES: u64 = 256 << 10;

/// Returns the rate in bits per second at which a piece takes this many milliseconds.
pub(super) fn piece_in_ms(milliseconds: u64) -> u64 {
    PIECE_BYTES * 8 * 1000 / milliseconds
}

/// Returns this many seeds in CI, and otherwise a tenth of them. Some tests choose among five cases
/// by the seed, so there are at least five.
pub(super) fn seeds(count: u64) -> Range<u64> {
    0..if is_long_run() {
        count
    } else {
        count.div_ceil(10).max(5)
    }
}

/// Returns the first `count` homes of the blob.
pub(super) fn homes(world: &SimWorld, count: usize) -> Vec<NodeNumber> {
    let ranked = world.nodes[0].ranked(&world.ranks, 0);
    ranked.take(count).map(plan::number).collect()
}

pub(super) struct Rig {
    world: SimWorld,
    /// Whether to print every event.
    pub(super) is_traced: bool,
}

impl Rig {
    /// A piece takes 3 ms from the registry and 4 ms from a peer.
    pub(super) fn new(nodes: u32, pieces: u32, seed: u64) -> Self {
        let mut world = SimWorld::new(&scenario(|it| {
            (it.nodes, it.seed) = (nodes, seed);
            (it.image, it.piece) = (u64::from(pieces) * PIECE_BYTES, Some(PIECE_BYTES));
            (it.rate, it.registry_rate) = (1_000_000_000_000, 1_000_000_000_000);
            (it.connection_rate, it.registry_latency) = (Some(piece_in_ms(3)), Duration::ZERO);
            (it.latency, it.join) = (Duration::from_millis(1), Duration::from_millis(20));
            it.timeout = Duration::from_secs(60);
            let rules = std::env::var("DARTER_WITHOUT").unwrap_or_default();
            it.without = rules.split_terminator(',').map(Into::into).collect();
        }));
        // Transfers do not compete, so smaller chunks would only make more events.
        world.links.chunk = PIECE_BYTES;
        (world.stores_single_pieces, world.searches_take_time) = (true, true);
        for node in &mut world.nodes {
            node.upload_rate = Some(piece_in_ms(4));
        }
        Self {
            world,
            is_traced: false,
        }
    }

    /// Makes the first nodes holders of the blob. No home knows that.
    pub(super) fn give_blob_to(&mut self, holders: u32) {
        let all = darter_tracker::Bitmap::full(self.layers[0].geometry.pieces());
        self.peer_traffic.held_bytes = vec![0; holders as usize];
        for holder in 0..holders {
            self.keep_idle(holder);
            self.nodes[holder as usize].stored.insert(0, all.clone());
        }
    }

    /// Handles the next event, after `observe` has seen it.
    pub(super) fn step(&mut self, observe: impl FnOnce(&SimWorld, &SimEvent)) {
        let (at, event) = self.advance().expect("all clients finish within a minute");
        if self.is_traced {
            println!("{}", trace::line(at, &event));
        }
        observe(self, &event);
        self.happen(event);
    }

    /// Runs until the clients of all live nodes have finished, and returns that time.
    pub(super) fn run(&mut self) -> Duration {
        while self.left > 0 {
            self.step(|_, _| ());
        }
        Duration::from_nanos(self.now)
    }

    /// Runs until some node holds `pieces` pieces, and returns that node.
    pub(super) fn run_until(&mut self, pieces: u32) -> NodeNumber {
        loop {
            let mut last = None;
            self.step(|_, event| last = event.node());
            let has_them = |node: &_| self.held(*node, 0).is_some_and(|it| it.count() >= pieces);
            if let Some(node) = last.filter(has_them) {
                return node;
            }
        }
    }

    /// Returns the number of pieces that were read from the registry.
    pub(super) fn fetched(&self) -> u32 {
        self.peer_traffic.registry_reads.values().sum()
    }

    /// Returns the same in copies of the blob.
    pub(super) fn copies(&self) -> f64 {
        f64::from(self.fetched()) / f64::from(self.layers[0].geometry.pieces())
    }

    /// Returns the number of requests that the registry has accepted.
    pub(super) fn requests(&self) -> u64 {
        self.peer_traffic.registry_requests - self.peer_traffic.registry_refusals
    }

    /// Returns each other client's longest wait for a piece.
    pub(super) fn stalls_except(&self, these: &[NodeNumber]) -> impl Iterator<Item = Duration> {
        let others = (0..)
            .zip(&self.nodes)
            .filter(|(node, _)| !these.contains(node));
        let pulls = others.flat_map(|(_, node)| node.pulls.values());
        pulls.map(|pull| Duration::from_nanos(pull.stall))
    }
}

impl Deref for Rig {
    type Target = SimWorld;

    fn deref(&self) -> &SimWorld {
        &self.world
    }
}

impl DerefMut for Rig {
    fn deref_mut(&mut self) -> &mut SimWorld {
        &mut self.world
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("seed {}, {} nodes", self.scenario.seed, self.scenario.nodes);
        }
    }
}
