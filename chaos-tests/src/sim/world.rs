//! Everything there is, and what happens to it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use darter_swarm::ahead::{Ahead, AheadId, Asked};
use darter_swarm::node::Node as Core;
use darter_swarm::rendezvous::{self, HOMES};
use darter_swarm::task::{RunId, Task};
use darter_swarm::tuning::Tuning;
use darter_swarm::upload::Ticket;
use darter_tracker::{Geometry, NodeId, PieceRange, Role, TaskId};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::agenda::{Agenda, MILLISECOND, Nanos};
use super::event::{Event, Layer, NodeNumber};
use super::links::{FlowId, Links};
use super::plan::{self, Plan};
use super::report::Tally;
use super::scenario::Scenario;

/// A message that is lost is sent again after this: what QUIC's probe timeout comes to between machines a millisecond apart.
const RESENT_AFTER: Nanos = 25 * MILLISECOND;

/// Bytes of packet headers and seals that a message costs beside itself, if it travels alone.
pub(super) const PACKET_BYTES: u64 = 64;

/// A pull that is not over by then never will be.
const LONGEST: Duration = Duration::from_secs(3600);

/// What a layer is.
#[derive(Clone, Copy)]
pub struct Content {
    /// Its name.
    pub id: TaskId,
    /// Its cut.
    pub geometry: Geometry,
}

/// The members in the order in which they are home for a layer, as far as anybody asks: per view and layer.
pub(super) type Ranks = Vec<Vec<Vec<NodeId>>>;

/// What is around a node: its client, its links, and what it knows of others.
pub struct Node {
    /// Its name.
    pub id: NodeId,
    /// What was drawn for it.
    pub plan: plan::Planned,
    /// The pieces that it is giving, and since when.
    pub(super) serving: BTreeMap<Ticket, (FlowId, Nanos)>,
    /// Its pulls of the layers that are begun, from the first on.
    pub pulls: Vec<Pull>,
    /// Layers that its client has asked for, from the first on.
    pub(super) asked: usize,
    /// Which are begun before that.
    pub(super) ahead: Ahead<(), ()>,
    /// When to look at that again.
    pub(super) looks_ahead: Option<Nanos>,
    /// Members that it knows to be down.
    pub(super) gone: BTreeSet<NodeNumber>,
    /// The next wake-up; earlier ones ring in vain.
    pub(super) wake: Nanos,
    /// Whether it lives.
    pub alive: bool,
    /// While it stands still: what has come for it.
    pub(super) frozen: Option<Vec<Event>>,
    /// Since when nothing comes from it.
    pub(super) still_since: Option<Nanos>,
    /// Control bytes that came to it in the present second, and in its worst.
    pub(super) heard: Heard,
    /// When its client has the first piece of its first layer.
    pub first_piece: Option<Nanos>,
    /// The most bytes that it has had at a time behind a piece that it lacked: nobody can read or hash them yet.
    pub behind_gaps: u64,
    /// When its client has everything.
    pub done: Option<Nanos>,
}

/// What a node's home had to take in and give out.
#[derive(Clone, Copy, Debug, Default)]
pub struct Heard {
    second: Nanos,
    bytes: u64,
    /// The most in one second.
    pub worst: u64,
}

impl Heard {
    pub(super) fn note(&mut self, bytes: u64, now: Nanos) {
        let second = now / super::agenda::SECOND;
        if second != self.second {
            (self.second, self.bytes) = (second, 0);
        }
        self.bytes += bytes;
        self.worst = self.worst.max(self.bytes);
    }
}

/// A layer that a node is getting.
#[derive(Default)]
pub struct Pull {
    pub(super) runs: BTreeMap<RunId, Run>,
    /// The piece that the client waits for, if it reads this layer, and since when.
    pub(super) reading: Option<(u32, Nanos)>,
    /// The client's request.
    pub(super) asked: Option<Asked>,
    /// Its name, if it was begun before that.
    pub(super) ahead: Option<AheadId>,
    /// The longest that the client has waited for a piece.
    pub stall: Nanos,
}

/// A response that is being read.
pub(super) struct Run {
    pub(super) pieces: PieceRange,
    /// How many pieces of it may be read.
    pub(super) credit: u32,
    pub(super) flow: Option<FlowId>,
    pub(super) asked: bool,
    /// The piece that comes next.
    pub(super) next: u32,
}

/// All of it.
pub struct World {
    pub(super) scenario: Scenario,
    pub(super) now: Nanos,
    start: Instant,
    pub(super) agenda: Agenda,
    pub(super) rng: StdRng,
    pub(super) layers: Vec<Content>,
    /// The nodes.
    pub(super) cores: Vec<Core>,
    /// What is around each of them.
    pub(super) nodes: Vec<Node>,
    pub(super) links: Links,
    pub(super) registry: NodeNumber,
    pub(super) registry_open: u32,
    pub(super) ranks: Ranks,
    /// What was gossiped of a layer: when everybody has heard it, by whom, how many quarters.
    pub(super) gossip: Vec<Vec<(Nanos, NodeNumber, u8)>>,
    pub(super) plan: Plan,
    pub(super) disturbed: bool,
    pub(super) left: u32,
    /// What is counted.
    pub tally: Tally,
}

impl World {
    /// The world before anything has happened.
    ///
    /// # Panics
    /// With a scenario that [`Scenario::check`] refuses.
    #[must_use]
    #[allow(
        clippy::expect_used,
        reason = "whoever plays a scenario has checked it"
    )]
    pub fn new(scenario: &Scenario) -> Self {
        let geometry = scenario.geometry().expect("the scenario was checked");
        let tuning = scenario.tuning().expect("the scenario was checked");
        let mut rng = StdRng::seed_from_u64(scenario.seed);
        let plan = Plan::draw(scenario, &mut rng);
        let layers: Vec<Content> = (0..scenario.layers)
            .map(|layer| Content {
                id: plan::task(layer, scenario.seed),
                geometry,
            })
            .collect();
        let names: Vec<NodeId> = (0..scenario.nodes)
            .map(|number| plan::name(number, scenario.seed))
            .collect();
        // A sender hears that a chunk has arrived when it does.
        let wire = u128::from(scenario.rate) * scenario.latency.as_nanos()
            / (8 * u128::from(super::agenda::SECOND));
        let mut links = Links::new(u64::from(geometry.piece_size().bytes()), wire as u64);
        let mut agenda = Agenda::default();
        let (mut cores, mut nodes) = (
            Vec::with_capacity(names.len()),
            Vec::with_capacity(names.len()),
        );
        for (number, (id, planned)) in (0..).zip(names.iter().zip(&plan.nodes)) {
            links.add(planned.out, scenario.rate);
            let mut core = Core::new(*id, tuning, rng.random());
            core.home().set_cluster_size(names.len());
            cores.push(core);
            nodes.push(Node::new(*id, *planned));
            agenda.put(planned.begins, Event::Join(number));
        }
        let registry = links.add(scenario.registry_rate, scenario.registry_rate);
        Self {
            now: 0,
            // Only differences matter, and those are virtual.
            start: Instant::now(),
            agenda,
            ranks: ranks(scenario, &layers, &names),
            gossip: vec![Vec::new(); layers.len()],
            layers,
            left: scenario.nodes - scenario.holders,
            cores,
            nodes,
            links,
            registry,
            registry_open: 0,
            plan,
            disturbed: false,
            rng,
            tally: Tally {
                held_bytes: vec![0; scenario.holders as usize],
                ..Tally::default()
            },
            scenario: scenario.clone(),
        }
    }

    /// The next event; `None` when every client whose node lives has everything, or never will.
    pub fn advance(&mut self) -> Option<(Nanos, Event)> {
        if self.left == 0 {
            return None;
        }
        let (at, event) = self.agenda.take()?;
        if at > LONGEST.as_nanos() as Nanos {
            return None;
        }
        self.now = at;
        self.tally.events += 1;
        Some((at, event))
    }

    /// The present moment, as the parts see it.
    pub(super) fn instant(&self) -> Instant {
        self.start + Duration::from_nanos(self.now)
    }

    pub(super) fn nanos(&self, instant: Instant) -> Nanos {
        instant.saturating_duration_since(self.start).as_nanos() as Nanos
    }

    /// What a node has of a layer that it has begun.
    pub(super) fn task(&self, node: NodeNumber, layer: Layer) -> Option<&Task> {
        self.cores[node as usize].tasks().nth(layer.into())
    }

    /// The same from its client's side, and the registry's.
    pub(super) fn pull(&mut self, node: NodeNumber, layer: Layer) -> &mut Pull {
        &mut self.nodes[node as usize].pulls[layer as usize]
    }

    /// Lets an event happen after `delay`.
    pub(super) fn after(&mut self, delay: Nanos, event: Event) {
        self.agenda.put(self.now + delay, event);
    }

    /// How late a message is; it may have to be sent more than once.
    pub(super) fn delay(&mut self) -> Nanos {
        let mut delay = self.scenario.latency.as_nanos() as Nanos;
        while self.scenario.loss > 0.0 && self.rng.random_bool(self.scenario.loss) {
            delay += RESENT_AFTER;
        }
        delay
    }

    /// Sends a message of so many bytes.
    pub(super) fn send(&mut self, bytes: u64, event: Event) {
        self.tally.control_bytes += bytes + PACKET_BYTES;
        let delay = self.delay();
        self.after(delay, event);
    }

    /// Lets an event happen.
    pub fn happen(&mut self, event: Event) {
        if let Some(node) = event.node() {
            let this = &mut self.nodes[node as usize];
            if let Some(waiting) = &mut this.frozen {
                waiting.push(event);
                return;
            }
            if !this.alive {
                return;
            }
        }
        match event {
            Event::ChunkLeft(place) => self.chunk_left(place),
            Event::Kill(node) => self.kill(node),
            Event::Freeze(node, frozen) => self.freeze(node, frozen),
            Event::Have(from, layer, peers, pieces) => self.have(from, layer, &peers, &pieces),
            event => self.happen_to_node(event),
        }
    }
}

/// For each view and layer: the members in order, as many as may ever be asked. Each view lacks the homes of those before it.
fn ranks(scenario: &Scenario, layers: &[Content], names: &[NodeId]) -> Ranks {
    // Homes are asked, others are told, itself left out; so many may die and be passed over.
    let kept =
        HOMES.max(Tuning::DEFAULT.homes_told + 1) + (scenario.kill + scenario.freeze) as usize;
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
                    let mut order =
                        rendezvous::order(&layer.id, members.iter().map(|id| (*id, Role::Node)));
                    order.truncate(kept);
                    order
                })
                .collect();
            hidden.extend(ranks.iter().flat_map(|rank| rank.iter().take(HOMES)));
            ranks
        })
        .collect()
}

impl Node {
    fn new(id: NodeId, plan: plan::Planned) -> Self {
        Self {
            id,
            plan,
            serving: BTreeMap::new(),
            pulls: Vec::new(),
            asked: 0,
            ahead: Ahead::default(),
            looks_ahead: None,
            gone: BTreeSet::new(),
            wake: Nanos::MAX,
            alive: true,
            frozen: None,
            still_since: None,
            heard: Heard::default(),
            first_piece: None,
            behind_gaps: 0,
            done: None,
        }
    }

    /// Whether something comes from it, if only acknowledgements.
    pub(super) fn shows_life(&self) -> bool {
        self.alive && self.frozen.is_none()
    }

    /// The members in rank for a layer that it does not know to be down.
    pub(super) fn ranked(&self, ranks: &Ranks, layer: Layer) -> impl Iterator<Item = NodeId> {
        let known = |id: &NodeId| *id == self.id || !self.gone.contains(&plan::number(*id));
        ranks[self.plan.view as usize][layer as usize]
            .iter()
            .copied()
            .filter(known)
    }

    /// Whether its membership has another one in it.
    pub(super) fn knows(&self, ranks: &Ranks, other: NodeId) -> bool {
        let mut homes = ranks
            .iter()
            .take(self.plan.view as usize)
            .flatten()
            .flat_map(|rank| rank.iter().take(HOMES));
        other == self.id
            || !self.gone.contains(&plan::number(other)) && !homes.any(|home| *home == other)
    }
}
