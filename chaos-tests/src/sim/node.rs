//! Delivers events to a node and carries out its outputs.

use std::rc::Rc;

use darter_swarm::node::{Node as Core, NodeMessage, NodeOutput};
use darter_swarm::task::{Action, Downloader};
use darter_swarm::times;
use darter_swarm::wire::Call;
use darter_tracker::{ErrorKind, PieceIndex, PieceRange, TaskId};
use rand::RngExt as _;
use serde::Serialize;

use super::agenda::{Nanos, SECOND};
use super::disturb::GOSSIP;
use super::event::{LayerNumber, NodeNumber, SimEvent};
use super::plan::{self, Character};
use super::world::{PACKET_BYTES, SimRun, SimWorld};

/// The interval of liveness checks, as in an agent.
pub(super) const PULSE: Nanos = times::PULSE.as_nanos() as Nanos;

/// The timeout for a call to a silent member, as in an agent.
const CALL_FAILS: Nanos = times::GONE.as_nanos() as Nanos;

/// The timeout for an unanswered handshake.
const HANDSHAKE_FAILS: Nanos = 3 * SECOND;

/// The size of a turn offer or its response, excluding the packet.
const TURN_BYTES: u64 = 12;

/// Returns a message's size on the wire. A message that cannot be encoded is never sent.
fn bytes_of(message: &impl Serialize) -> u64 {
    postcard::experimental::serialized_size(message).unwrap_or(0) as u64
}

impl SimWorld {
    pub(super) fn happen_to_node(&mut self, event: SimEvent) {
        let now = self.instant();
        match event {
            SimEvent::Join(node) => self.join(node),
            SimEvent::Wake(node, at) => {
                let wake = &mut self.nodes[node as usize].wake;
                if *wake == at {
                    // Clear the timer, so that the next one is scheduled even for the same time.
                    *wake = Nanos::MAX;
                    self.with(node, |core| core.handle_timeout(now));
                }
            }
            SimEvent::Pulse(node) => self.pulse(node),
            SimEvent::LookAhead(node, at) => self.look_ahead(node, at),
            SimEvent::Said(node, from, layer, message) => self.said(node, from, layer, message),
            SimEvent::Unanswered(node, by, layer, number) => {
                let (by, task) = (self.nodes[by as usize].id, self.layers[layer as usize].id);
                self.with(node, |core| core.handle_unanswered(by, &task, number, now));
            }
            SimEvent::Parted(node, peer) => {
                if !self.nodes[peer as usize].shows_life() {
                    let peer = self.nodes[peer as usize].id;
                    self.with(node, |core| core.handle_disconnected(peer, now));
                }
            }
            SimEvent::HaveLate(node, from, layer, pieces) => {
                self.have_one(node, from, layer, &pieces)
            }
            SimEvent::Lapsed(node, ticket) => {
                self.with(node, |core| core.handle_turn_expired(ticket, now))
            }
            SimEvent::ChunkArrived(node, flow, bytes) => self.chunk_arrived(node, flow, bytes),
            SimEvent::Acknowledged(node, ticket) => self.acknowledged(node, ticket),
            SimEvent::RegistryAnswers(node, layer, run) => self.registry_answers(node, layer, run),
            SimEvent::Gone(node, other) => self.gone(node, other),
            SimEvent::ChunkLeft(_)
            | SimEvent::Kill(_)
            | SimEvent::Freeze(..)
            | SimEvent::Have(..) => {}
        }
    }

    /// Applies an input to a node and carries out the resulting outputs.
    pub(super) fn with(&mut self, node: NodeNumber, tell: impl FnOnce(&mut Core)) {
        tell(&mut self.cores[node as usize]);
        while let Some(output) = self.cores[node as usize].poll_output() {
            self.carry_out(node, output);
        }
        let wake = self.cores[node as usize]
            .wake()
            .map_or(Nanos::MAX, |wake| self.nanos(wake).max(self.now));
        if std::mem::replace(&mut self.nodes[node as usize].wake, wake) != wake {
            self.agenda.put(wake, SimEvent::Wake(node, wake));
        }
    }

    /// Does the same for one layer's task, for input from the registry or a reader.
    pub(super) fn tell(
        &mut self,
        node: NodeNumber,
        layer: LayerNumber,
        tell: impl FnOnce(&mut Downloader),
    ) {
        let (task, now) = (self.layers[layer as usize].id, self.instant());
        self.with(node, |core| core.tell(&task, now, tell));
    }

    fn pulse(&mut self, node: NodeNumber) {
        let (now, nodes) = (self.instant(), &self.nodes);
        let core = &mut self.cores[node as usize];
        core.handle_pulse(|peer| nodes[plan::number(peer) as usize].shows_life(), now);
        self.compare_homes(node);
        self.forsake_the_silent(node);
        self.after(PULSE, SimEvent::Pulse(node));
    }

    /// Lets a node's home compare its state with other homes.
    fn compare_homes(&mut self, node: NodeNumber) {
        let (now, layers, ranks, this) = (
            self.instant(),
            &self.layers,
            &self.ranks,
            &self.nodes[node as usize],
        );
        let rank = |task: &TaskId| {
            let layer = layers
                .iter()
                .position(|layer| layer.id == *task)
                .unwrap_or_default();
            this.ranked(ranks, layer as LayerNumber)
                .filter(|other| *other != this.id)
                .collect()
        };
        self.cores[node as usize].compare_homes(rank, now);
    }

    fn said(
        &mut self,
        node: NodeNumber,
        from: NodeNumber,
        layer: LayerNumber,
        message: NodeMessage,
    ) {
        if matches!(message, NodeMessage::Ask(_))
            && self.nodes[node as usize].plan.character == Character::Lazy
        {
            return;
        }
        let called = matches!(message, NodeMessage::Call(..));
        if matches!(&message, NodeMessage::Call(_, call) if matches!(**call, Call::Register(_))) {
            self.teach(node, layer);
        }
        let (peer, task, now) = (
            self.nodes[from as usize].id,
            self.layers[layer as usize].id,
            self.instant(),
        );
        self.cores[node as usize].handle_message(peer, task, message, now);
        if called {
            self.compare_homes(node);
        }
        self.with(node, |_| ());
    }

    /// Passes gossip about a layer to a node's home.
    fn teach(&mut self, node: NodeNumber, layer: LayerNumber) {
        let (content, now, seed) = (
            &self.layers[layer as usize],
            self.instant(),
            self.scenario.seed,
        );
        // A home learns of its own earlier holdings from its store.
        let counts = |other: NodeNumber| other != node || node < self.scenario.holders;
        let heard = self.gossip[layer as usize]
            .iter()
            .filter(|(heard, other, _)| *heard <= self.now && counts(*other));
        let known = heard
            .map(|(_, other, quarters)| (plan::name(*other, seed), *quarters, content.geometry));
        self.cores[node as usize]
            .home()
            .teach(content.id, known, now);
    }

    pub(super) fn have(
        &mut self,
        from: NodeNumber,
        layer: LayerNumber,
        peers: &[NodeNumber],
        pieces: &Rc<[PieceRange]>,
    ) {
        for peer in peers {
            if self.scenario.loss > 0.0 && self.rng.random_bool(self.scenario.loss) {
                let delay = self.delay();
                self.after(
                    delay,
                    SimEvent::HaveLate(*peer, from, layer, pieces.clone()),
                );
            } else if self.nodes[*peer as usize].shows_life() {
                self.have_one(*peer, from, layer, pieces);
            } else if self.nodes[*peer as usize].frozen.is_some() {
                self.after(0, SimEvent::HaveLate(*peer, from, layer, pieces.clone()));
            }
        }
    }

    fn have_one(
        &mut self,
        node: NodeNumber,
        from: NodeNumber,
        layer: LayerNumber,
        pieces: &[PieceRange],
    ) {
        let (now, from, task) = (
            self.instant(),
            self.nodes[from as usize].id,
            self.layers[layer as usize].id,
        );
        self.with(node, |core| core.handle_have(from, &task, pieces, now));
    }

    fn carry_out(&mut self, node: NodeNumber, output: NodeOutput) {
        let layer_of = |task: &TaskId| {
            self.layers
                .iter()
                .position(|layer| layer.id == *task)
                .unwrap_or_default() as LayerNumber
        };
        match output {
            NodeOutput::Send { to, task, message } => {
                self.say(node, plan::number(to), layer_of(&task), message)
            }
            NodeOutput::Have {
                peers,
                task,
                pieces,
            } => {
                let (layer, count) = (layer_of(&task), peers.len() as u64);
                self.tally.news += count;
                self.tally.control_bytes += count * (bytes_of(&pieces) + PACKET_BYTES);
                let (latency, peers) = (
                    self.scenario.latency.as_nanos() as Nanos,
                    peers.into_iter().map(plan::number),
                );
                self.after(
                    latency,
                    SimEvent::Have(node, layer, peers.collect(), pieces.into()),
                );
            }
            NodeOutput::Announce(task, quarters) => {
                let layer = layer_of(&task);
                self.gossip[layer as usize].push((self.now + GOSSIP, node, quarters));
            }
            NodeOutput::Registry(task, action) => {
                let layer = layer_of(&task);
                match action {
                    Action::Fetch { run, pieces } => {
                        let fetched = SimRun {
                            pieces,
                            credit: 0,
                            flow: None,
                            asked: false,
                            next: pieces.first.0,
                        };
                        self.pull(node, layer).runs.insert(run, fetched);
                    }
                    Action::ReadOn { run } => self.read_run(node, layer, run),
                    Action::Stop { run } => self.stop_run(node, layer, run),
                    _ => self.tally.fallbacks += 1,
                }
            }
            NodeOutput::Serve {
                ticket,
                to,
                task,
                piece,
            } => {
                let layer = layer_of(&task);
                self.serve(node, ticket, (plan::number(to), layer, piece));
            }
            NodeOutput::Stop(ticket) => self.stop_serving(node, ticket),
        }
    }

    fn say(&mut self, node: NodeNumber, to: NodeNumber, layer: LayerNumber, message: NodeMessage) {
        // The homes whose load this message counts towards.
        let (both, now) = ([node, to], self.now);
        let (bytes, homes) = match &message {
            NodeMessage::Call(_, call) if matches!(**call, Call::Compare(_)) => {
                (bytes_of(call), &both[..])
            }
            NodeMessage::Call(_, call) => (bytes_of(call), &both[1..]),
            NodeMessage::Reply(_, reply) => (bytes_of(reply), &both[..1]),
            NodeMessage::Offer(_, offer) | NodeMessage::Offered(_, offer) => {
                (bytes_of(offer), &[][..])
            }
            NodeMessage::Ask(holds) => {
                (bytes_of(&(self.layers[layer as usize].id, holds)), &[][..])
            }
            NodeMessage::Turn(..) | NodeMessage::Take(..) => (TURN_BYTES, &[][..]),
            NodeMessage::NoTurn(_) | NodeMessage::NoPiece(..) => (1, &[][..]),
            NodeMessage::Leave | NodeMessage::Pass(_) | NodeMessage::Cancel(_) => (0, &[][..]),
        };
        for home in homes {
            self.nodes[*home as usize]
                .heard
                .note(bytes + PACKET_BYTES, now);
        }
        match &message {
            NodeMessage::Call(..) => self.tally.calls += 1,
            NodeMessage::Ask(_) => self.tally.asked += 1,
            NodeMessage::Pass(_) => self.tally.declined += 1,
            NodeMessage::NoTurn(None) => self.tally.busy += 1,
            NodeMessage::Turn(ticket, _) => self.after(
                times::GONE.as_nanos() as Nanos,
                SimEvent::Lapsed(node, *ticket),
            ),
            _ => {}
        }
        if let Some(number) = message.awaited() {
            let fails = if matches!(message, NodeMessage::Offer(..)) {
                HANDSHAKE_FAILS
            } else {
                CALL_FAILS
            };
            self.after(fails, SimEvent::Unanswered(node, to, layer, number));
        }
        self.send(bytes, SimEvent::Said(to, node, layer, message));
    }

    /// Handles a piece from a peer.
    pub(super) fn piece_came(
        &mut self,
        node: NodeNumber,
        from: NodeNumber,
        layer: LayerNumber,
        piece: PieceIndex,
    ) {
        let (now, content) = (self.instant(), &self.layers[layer as usize]);
        let (task, bytes) = (content.id, u64::from(content.geometry.piece_length(piece)));
        let (peer, character) = (
            self.nodes[from as usize].id,
            self.nodes[from as usize].plan.character,
        );
        if character == Character::Lying {
            self.tally.wasted_bytes += bytes;
            return self.with(node, |core| {
                core.handle_piece_failed(peer, &task, piece, Some(ErrorKind::Mismatch), now)
            });
        }
        self.tally.peer_bytes += bytes;
        self.tally.peer_pieces += 1;
        let mut wanted = false;
        self.with(node, |core| {
            wanted = core.handle_piece(peer, &task, piece, now)
        });
        if !wanted {
            self.tally.wasted_bytes += bytes;
        }
        self.came(node, layer);
    }

    /// Advances the client after a layer has gained pieces.
    pub(super) fn came(&mut self, node: NodeNumber, layer: LayerNumber) {
        self.client_reads(node, layer);
        self.end_ahead(node, layer);
        // Count the bytes that the node holds behind a gap and cannot deliver yet.
        let behind = |task: &Downloader| {
            let have = task.have();
            u64::from(have.count() - have.prefix())
                * u64::from(task.geometry().piece_size().bytes())
        };
        let behind = self.cores[node as usize].tasks().map(behind).sum();
        let this = &mut self.nodes[node as usize];
        this.behind_gaps = this.behind_gaps.max(behind);
        self.middle(node);
    }
}
