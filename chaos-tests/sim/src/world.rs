//! The state of a simulation, and event dispatch.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use darter_swarm::node::Node as Core;
use darter_swarm::prefetch::{LayerRequest, PrefetchId, PrefetchPlanner};
use darter_swarm::rendezvous::{self, HOME_CANDIDATE_COUNT};
use darter_swarm::task::RunId;
use darter_swarm::tuning::Tuning;
use darter_swarm::upload::TurnTicket;
use darter_tracker::{Bitmap, Geometry, NodeId, PieceRange, Role, TaskId};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::agenda::{Agenda, MILLISECOND, Nanos, nanos};
use super::connection::Connection;
use super::cpu_state::{Scheduler, Thread};
use super::event::{LayerNumber, NodeNumber, SimEvent};
use super::faults::{DETECTED, RegistryFaults};
use super::links::{FlowId, Links};
use super::plan::{self, SimPlan};
use super::report::SimCounters;
use super::scenario::Scenario;

/// The retransmission delay: QUIC's probe timeout between machines that are a millisecond apart.
const RESENT_AFTER: Nanos = 25 * MILLISECOND;

/// The overhead of packet headers and seals for a message in its own packet.
pub(crate) const PACKET_BYTES: u64 = 64;

/// The nodes that may fail or be spares without being in the plan.
const UNPLANNED_FAULTS_MAX: usize = 20;

/// A layer.
#[derive(Clone, Copy)]
pub struct LayerContent {
    /// Its task ID.
    pub id: TaskId,
    /// Its piece layout.
    pub geometry: Geometry,
}

/// The top-ranked homes, per view and layer.
pub(crate) type Ranks = Vec<Vec<Vec<NodeId>>>;

/// A node's environment: its client, its links and its knowledge of other nodes.
pub struct SimNode {
    /// Its ID.
    pub id: NodeId,
    /// Its random choices.
    pub plan: plan::PlannedNode,
    pub(crate) thread: Thread,
    pub(crate) connections: BTreeMap<NodeNumber, Connection>,
    /// Its current uploads and their start times.
    pub(crate) serving: BTreeMap<TurnTicket, (FlowId, Nanos)>,
    /// Its pulls of the started layers.
    pub pulls: BTreeMap<LayerNumber, SimPull>,
    /// The layers in its cache that it is not pulling.
    pub(crate) stored: BTreeMap<LayerNumber, Bitmap>,
    /// The layers that its client has yet to request, in its order.
    pub(crate) unasked: VecDeque<LayerNumber>,
    /// The prefetch state.
    pub(crate) ahead: PrefetchPlanner<(), ()>,
    /// The next prefetch check.
    pub(crate) looks_ahead: Option<Nanos>,
    /// Members that it knows to be down.
    pub(crate) gone: BTreeSet<NodeNumber>,
    /// The next wake-up. Wake events with other times are ignored.
    pub(crate) wake: Nanos,
    /// Limit on each of its uploads, in bits per second.
    pub upload_rate: Option<u64>,
    /// Whether it tells a search that it has every layer.
    pub claims_everything: bool,
    /// Whether it has a client.
    pub(crate) has_client: bool,
    /// Whether it is alive.
    pub alive: bool,
    /// The events queued while it is frozen.
    pub(crate) frozen: Option<Vec<SimEvent>>,
    /// The time since which it has been silent.
    pub(crate) still_since: Option<Nanos>,
    /// Its control traffic in the current and in the busiest second.
    pub(crate) heard: HomeLoad,
    /// The time at which its client received the first piece of the first layer.
    pub first_piece: Option<Nanos>,
    /// Its peak bytes behind a missing piece, which cannot be read or hashed yet.
    pub behind_gaps: u64,
    /// The time at which its client finished.
    pub done: Option<Nanos>,
}

/// The control traffic of a node's home.
#[derive(Clone, Copy, Debug, Default)]
pub struct HomeLoad {
    second: Nanos,
    bytes: u64,
    /// The peak bytes in one second.
    pub worst: u64,
}

impl HomeLoad {
    pub(crate) fn note(&mut self, bytes: u64, now: Nanos) {
        let second = now / super::agenda::SECOND;
        if second != self.second {
            (self.second, self.bytes) = (second, 0);
        }
        self.bytes += bytes;
        self.worst = self.worst.max(self.bytes);
    }
}

/// A node's pull of one layer.
#[derive(Default)]
pub struct SimPull {
    pub(crate) runs: BTreeMap<RunId, SimRun>,
    /// The piece that the client is waiting for and since when, if it is reading this layer.
    pub(crate) reading: Option<(u32, Nanos)>,
    /// The client's request.
    pub(crate) asked: Option<LayerRequest>,
    /// The prefetch ID, if the layer was prefetched.
    pub(crate) ahead: Option<PrefetchId>,
    /// The client's longest wait for a piece.
    pub stall: Nanos,
}

/// A registry response that is being read.
pub(crate) struct SimRun {
    pub(crate) pieces: PieceRange,
    /// The number of pieces that may be read.
    pub(crate) credit: u32,
    /// The lengths of the batches among them that have not arrived.
    pub(crate) batches: VecDeque<u32>,
    pub(crate) flow: Option<FlowId>,
    pub(crate) asked: bool,
    /// The pieces that have been counted as read.
    pub(crate) counted: u32,
    /// The next piece.
    pub(crate) next: u32,
}

/// The whole simulation.
pub struct SimWorld {
    pub(crate) scenario: Scenario,
    pub(crate) now: Nanos,
    start: Instant,
    pub(crate) agenda: Agenda,
    pub(crate) rng: StdRng,
    pub(crate) layers: Vec<LayerContent>,
    /// The nodes.
    pub(crate) cores: Vec<Core>,
    /// The environment of each node.
    pub(crate) nodes: Vec<SimNode>,
    pub(crate) links: Links,
    pub(crate) scheduler: Scheduler,
    pub(crate) registry: NodeNumber,
    pub(crate) registry_open: u32,
    /// The registry's faults.
    pub registry_faults: RegistryFaults,
    /// Whether half of the announcements of pieces are lost for good.
    pub loses_news: bool,
    /// Whether nodes store each piece from the registry as it arrives, instead of whole batches.
    pub stores_single_pieces: bool,
    /// Whether a search for holders takes a round trip, and waits for silent members.
    pub searches_take_time: bool,
    /// The first node beyond a split of the network, and since when.
    pub(crate) split: Option<(NodeNumber, Nanos)>,
    pub(crate) ranks: Ranks,
    /// Gossip per layer: the time at which all have it, the sender, and the quarters held.
    pub(crate) gossip: Vec<Vec<(Nanos, NodeNumber, u8)>>,
    pub(crate) plan: SimPlan,
    pub(crate) disturbed: bool,
    pub(crate) left: u32,
    /// The counters.
    pub peer_traffic: SimCounters,
}

impl SimWorld {
    /// Creates the initial world.
    ///
    /// # Panics
    /// Panics if the scenario fails [`Scenario::check`].
    #[must_use]
    #[allow(
        clippy::expect_used,
        reason = "whoever plays a scenario has checked it"
    )]
    pub fn new(scenario: &Scenario) -> Self {
        let geometry = scenario.geometry().expect("the scenario was checked");
        let tuning = scenario.tuning().expect("the scenario was checked");
        let mut rng = StdRng::seed_from_u64(scenario.seed);
        let plan = SimPlan::draw(scenario, &mut rng);
        let layers: Vec<LayerContent> = (0..scenario.layers)
            .map(|layer| LayerContent {
                id: plan::task(layer, scenario.seed),
                geometry,
            })
            .collect();
        let names: Vec<NodeId> = (0..scenario.nodes)
            .map(|number| plan::name(number, scenario.seed))
            .collect();
        let zones: BTreeMap<NodeId, u16> = (0..)
            .zip(&names)
            .filter(|_| scenario.zones > 0)
            .map(|(number, name)| (*name, 1 + scenario.zone_of(number)))
            .collect();
        // A sender learns of a chunk's arrival without delay.
        let wire = u128::from(scenario.rate) * scenario.latency.as_nanos()
            / (8 * u128::from(super::agenda::SECOND));
        let mut links = Links::new(u64::from(geometry.piece_size().bytes()), wire as u64);
        let mut agenda = Agenda::default();
        // Only offsets from this instant matter, and those are virtual.
        let start = Instant::now();
        let mut cores = Vec::with_capacity(names.len());
        let mut nodes = Vec::with_capacity(names.len());
        for (number, (id, planned)) in (0..).zip(names.iter().zip(&plan.nodes)) {
            links.add(planned.out, planned.down);
            let mut core = Core::new(*id, tuning, rng.random(), start);
            core.state_as_home().set_cluster_size(names.len());
            core.state_as_home().set_zones(zones.clone());
            cores.push(core);
            nodes.push(SimNode::new(*id, *planned));
            agenda.put(0, SimEvent::Wake(number, 0));
            agenda.put(planned.begins, SimEvent::Join(number));
            if scenario.cores.is_some() {
                agenda.put(planned.begins, SimEvent::PulseConnections(number));
            }
        }
        let registry = links.add(scenario.registry_rate, scenario.registry_rate);
        Self {
            now: 0,
            start,
            agenda,
            ranks: ranks(scenario, &plan, &layers, &names),
            gossip: vec![Vec::new(); layers.len()],
            layers,
            left: scenario.nodes - scenario.holders,
            cores,
            nodes,
            links,
            scheduler: Scheduler::default(),
            registry,
            registry_open: 0,
            registry_faults: RegistryFaults::default(),
            loses_news: false,
            stores_single_pieces: false,
            searches_take_time: false,
            split: None,
            plan,
            disturbed: false,
            rng,
            peer_traffic: SimCounters {
                held_bytes: vec![0; scenario.holders as usize],
                zone_bytes: vec![0; usize::from(scenario.zones.max(1))],
                ..SimCounters::default()
            },
            scenario: scenario.clone(),
        }
    }

    /// Returns the next event, or `None` once all clients on live nodes have finished or are stuck.
    pub fn advance(&mut self) -> Option<(Nanos, SimEvent)> {
        if self.left == 0 {
            return None;
        }
        let (at, event) = self.agenda.take()?;
        if at > nanos(self.scenario.timeout) {
            return None;
        }
        self.now = at;
        self.peer_traffic.events += 1;
        Some((at, event))
    }

    /// Returns the current virtual time as an `Instant`.
    pub(crate) fn instant(&self) -> Instant {
        self.start + Duration::from_nanos(self.now)
    }

    pub(crate) fn nanos(&self, instant: Instant) -> Nanos {
        instant.saturating_duration_since(self.start).as_nanos() as Nanos
    }

    /// Returns the pieces that a node holds of a started layer.
    pub(crate) fn held(&self, node: NodeNumber, layer: LayerNumber) -> Option<&Bitmap> {
        let pull = self.cores[node as usize].pull_of(&self.layers[layer as usize].id);
        let pulled = pull.map(|pull| pull.downloader.stored_pieces());
        pulled.or_else(|| self.nodes[node as usize].stored.get(&layer))
    }

    /// Returns the client and registry state of a node's layer.
    pub(crate) fn pull(&mut self, node: NodeNumber, layer: LayerNumber) -> &mut SimPull {
        self.nodes[node as usize].pulls.entry(layer).or_default()
    }

    /// Schedules an event after `delay`.
    pub(crate) fn after(&mut self, delay: Nanos, event: SimEvent) {
        self.agenda.put(self.now + delay, event);
    }

    /// Draws a message's delay, including retransmissions.
    pub(crate) fn delay(&mut self) -> Nanos {
        let mut delay = self.scenario.latency.as_nanos() as Nanos;
        while self.scenario.loss > 0.0 && self.rng.random_bool(self.scenario.loss) {
            delay += RESENT_AFTER;
        }
        delay
    }

    /// Sends a message of this size.
    pub(crate) fn send(&mut self, bytes: u64, event: SimEvent) {
        self.peer_traffic.control_bytes += bytes + PACKET_BYTES;
        let delay = self.delay();
        self.after(delay, event);
    }

    /// Handles an event.
    pub fn happen(&mut self, event: SimEvent) {
        match (event.node(), self.scenario.cores) {
            (Some(node), Some(cores)) => self.enqueue(node, event, cores),
            (Some(node), None) => self.deliver(node, event),
            (None, _) => self.happen_to_world(event),
        }
    }

    /// Passes an event to its node, unless that is frozen, dead or cut off from the sender.
    pub(crate) fn deliver(&mut self, node: NodeNumber, event: SimEvent) {
        let sender = match event {
            SimEvent::Said(_, from, ..)
            | SimEvent::HaveLate(_, from, ..)
            | SimEvent::Packet(_, from, _) => Some(from),
            SimEvent::ChunkArrived(_, flow, _) => self.links.flow(flow).map(|flow| flow.from),
            _ => None,
        };
        if sender.is_some_and(|from| from != self.registry && self.is_apart(node, from)) {
            return;
        }
        let this = &mut self.nodes[node as usize];
        if let Some(waiting) = &mut this.frozen {
            waiting.push(event);
        } else if this.alive {
            self.happen_to_node(event);
        }
    }

    fn happen_to_world(&mut self, event: SimEvent) {
        match event {
            SimEvent::Ran(node) => self.run_thread(node),
            SimEvent::ChunkLeft(place) => self.chunk_left(place),
            SimEvent::Kill(node) => self.kill(node, DETECTED),
            SimEvent::Restart(node, spare) => self.restart(node, spare),
            SimEvent::Split(first) => self.split(first),
            SimEvent::Freeze(node, frozen) => self.freeze(node, frozen),
            SimEvent::Have(from, layer, peers, pieces) => self.have(from, layer, &peers, &pieces),
            _ => {}
        }
    }
}

/// Ranks as many members as may be needed, per view and layer. Each view lacks the homes of the
/// earlier ones.
fn ranks(scenario: &Scenario, plan: &SimPlan, layers: &[LayerContent], names: &[NodeId]) -> Ranks {
    // Keep enough for the homes that are called or notified, the node itself, and all that may
    // fail.
    let kept = HOME_CANDIDATE_COUNT.max(Tuning::DEFAULT.notified_home_candidates + 1)
        + plan.killed.len()
        + plan.frozen.len()
        + UNPLANNED_FAULTS_MAX;
    let mut hidden: BTreeSet<NodeId> = BTreeSet::new();
    (0..scenario.views)
        .map(|_| {
            let members: Vec<NodeId> = names
                .iter()
                .filter(|name| !hidden.contains(name))
                .copied()
                .collect();
            let ranks: Vec<Vec<NodeId>> = layers
                .iter()
                .map(|layer| {
                    let mut order = rendezvous::rank_as_homes(
                        &layer.id,
                        members.iter().map(|id| (*id, Role::Node)),
                    );
                    order.truncate(kept);
                    order
                })
                .collect();
            hidden.extend(
                ranks
                    .iter()
                    .flat_map(|rank| rank.iter().take(HOME_CANDIDATE_COUNT)),
            );
            ranks
        })
        .collect()
}

impl SimNode {
    fn new(id: NodeId, plan: plan::PlannedNode) -> Self {
        Self {
            id,
            plan,
            thread: Thread::default(),
            connections: BTreeMap::new(),
            serving: BTreeMap::new(),
            pulls: BTreeMap::new(),
            stored: BTreeMap::new(),
            unasked: VecDeque::new(),
            ahead: PrefetchPlanner::default(),
            looks_ahead: None,
            gone: BTreeSet::new(),
            wake: 0,
            upload_rate: None,
            claims_everything: false,
            has_client: true,
            alive: true,
            frozen: None,
            still_since: None,
            heard: HomeLoad::default(),
            first_piece: None,
            behind_gaps: 0,
            done: None,
        }
    }

    /// Returns whether the node sends anything, even just acknowledgements.
    pub(crate) fn shows_life(&self) -> bool {
        self.alive && self.frozen.is_none()
    }

    /// Returns a layer's ranked members, except those that this node knows to be down.
    pub(crate) fn ranked(&self, ranks: &Ranks, layer: LayerNumber) -> impl Iterator<Item = NodeId> {
        let known = |id: &NodeId| *id == self.id || !self.gone.contains(&plan::number(*id));
        ranks[self.plan.view as usize][layer as usize]
            .iter()
            .copied()
            .filter(known)
    }

    /// Returns whether this node's view contains `other`.
    pub(crate) fn knows(&self, ranks: &Ranks, other: NodeId) -> bool {
        let mut homes = ranks
            .iter()
            .take(self.plan.view as usize)
            .flatten()
            .flat_map(|rank| rank.iter().take(HOME_CANDIDATE_COUNT));
        other == self.id
            || !self.gone.contains(&plan::number(other)) && !homes.any(|home| *home == other)
    }
}
