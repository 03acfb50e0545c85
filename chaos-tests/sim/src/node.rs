//! Delivers events to a node and carries out its outputs.

use std::collections::VecDeque;

use std::rc::Rc;

use darter_swarm::batch;
use darter_swarm::node::{Node as Core, NodeView, PullEnding, SearchProgress};
use darter_swarm::node::{NodeMessage, NodeOutput, SessionAnswer};
use darter_swarm::retry::ClientAndNeighbourStatus;
use darter_swarm::task::{Action, Downloader};
use darter_swarm::times;
use darter_swarm::wire::{Call, Holder, Reply};
use darter_tracker::{Bitmap, ErrorKind, NodeId, PieceIndex, PieceRange, TaskId};
use rand::RngExt as _;
use serde::Serialize;

use super::agenda::{Nanos, SECOND, nanos};
use super::connection::Packet;
use super::disturb::GOSSIP;
use super::event::{LayerNumber, NodeNumber, SimEvent};
use super::plan::{self, Character};
use super::registry::EXPIRY_WARNING;
use super::world::{PACKET_BYTES, SimNode, SimRun, SimWorld};

/// The timeout for an unanswered handshake.
const HANDSHAKE_FAILS: Nanos = 10 * SECOND;

/// The size of a turn offer or its response, excluding the packet.
const TURN_BYTES: u64 = 12;

/// Returns a message's size on the wire. A message that cannot be encoded is never sent.
fn bytes_of(message: &impl Serialize) -> u64 {
    postcard::serialized_size(message).unwrap_or(0) as u64
}

impl SimWorld {
    pub(crate) fn happen_to_node(&mut self, event: SimEvent) {
        let now = self.instant();
        match event {
            SimEvent::Join(node) => self.join(node),
            SimEvent::Wake(node, at) => {
                let wake = &mut self.nodes[node as usize].wake;
                if *wake == at {
                    // Clear the timer, so that the next one is scheduled even for the same time.
                    *wake = Nanos::MAX;
                    self.with(node, |core, view| core.handle_timeout(view, now));
                    self.judge(node);
                }
            }
            SimEvent::LookAhead(node, at) => self.look_ahead(node, at),
            SimEvent::Said(node, from, layer, message) => self.said(node, from, layer, message),
            SimEvent::Packet(node, from, packet) => self.record_received(node, from, packet),
            SimEvent::AckDue(node, peer) => self.ack_due(node, peer),
            SimEvent::PulseConnections(node) => self.pulse_connections(node),
            SimEvent::NoHandshake(node, number) => self.with(node, |core, view| {
                core.handle_unanswered(number, String::new(), view, now);
            }),
            SimEvent::Parted(node, peer) => {
                if !self.hears(node, peer) {
                    self.disconnect(node, peer);
                }
            }
            SimEvent::HaveLate(node, from, layer, pieces) => {
                self.have_one(node, from, layer, &pieces)
            }
            SimEvent::ChunkArrived(node, flow, bytes) => self.chunk_arrived(node, flow, bytes),
            SimEvent::Acknowledged(node, ticket) => self.acknowledged(node, ticket),
            SimEvent::RegistryAnswers(node, layer, run) => self.registry_answers(node, layer, run),
            SimEvent::RegistryPrepares(node, layer, run) => {
                self.registry_prepares(node, layer, run)
            }
            SimEvent::Found(node, layer, progress) => {
                let task = self.layers[layer as usize].id;
                self.with(node, |core, view| {
                    core.handle_search_progress(task, progress, view, now)
                });
            }
            SimEvent::Come(node, other) => self.come(node, other),
            SimEvent::Gone(node, other) => self.gone(node, other),
            SimEvent::ChunkLeft(_)
            | SimEvent::Ran(_)
            | SimEvent::Kill(_)
            | SimEvent::Freeze(..)
            | SimEvent::Restart(..)
            | SimEvent::Split(_)
            | SimEvent::Have(..) => {}
        }
    }

    /// Counts the pulls that an agent would give up. They go on, as if their clients had retried.
    pub(crate) fn judge(&mut self, node: NodeNumber) {
        let now = self.instant();
        let core = &mut self.cores[node as usize];
        for layer in &self.layers {
            let Some(pull) = core.pull_of(&layer.id) else {
                continue;
            };
            let stakes = ClientAndNeighbourStatus {
                has_client_received_bytes: pull.downloader.stored_pieces().contains(PieceIndex(0)),
                has_neighbours_or_exporters: pull.downloader.neighbours().next().is_some(),
            };
            if core.poll_give_up(&layer.id, stakes, now).is_some() {
                self.peer_traffic.given_up.insert((node, layer.id));
            }
        }
    }

    /// Applies an input to a node and carries out the resulting outputs.
    pub(crate) fn with(&mut self, node: NodeNumber, tell: impl FnOnce(&mut Core, &dyn NodeView)) {
        self.call(node, tell);
        while let Some(output) = self.call(node, |core, view| core.poll_output(view)) {
            self.carry_out(node, output);
        }
        let wake = self
            .nanos(self.cores[node as usize].next_deadline())
            .max(self.now);
        if std::mem::replace(&mut self.nodes[node as usize].wake, wake) != wake {
            self.agenda.put(wake, SimEvent::Wake(node, wake));
        }
    }

    /// Does the same for one layer's task, for input from the registry or a reader.
    pub(crate) fn tell(
        &mut self,
        node: NodeNumber,
        layer: LayerNumber,
        tell: impl FnOnce(&mut Downloader),
    ) {
        let task = self.layers[layer as usize].id;
        let now = self.instant();
        self.with(node, |core, _| core.with_downloader(&task, now, tell));
    }

    fn said(
        &mut self,
        node: NodeNumber,
        from: NodeNumber,
        layer: LayerNumber,
        message: NodeMessage,
    ) {
        self.record_received(node, from, Packet::Message);
        if matches!(message, NodeMessage::RequestTurn(_))
            && self.nodes[node as usize].plan.character == Character::Lazy
        {
            return;
        }
        let peer = self.nodes[from as usize].id;
        let task = self.layers[layer as usize].id;
        let now = self.instant();
        self.with(node, |core, view| {
            core.handle_message(peer, task, message, view, now)
        });
    }

    pub(crate) fn have(
        &mut self,
        from: NodeNumber,
        layer: LayerNumber,
        peers: &[NodeNumber],
        pieces: &Rc<[PieceRange]>,
    ) {
        for peer in peers {
            if self.loses_news && self.rng.random() {
                continue;
            }
            if self.scenario.loss > 0.0 && self.rng.random_bool(self.scenario.loss) {
                let delay = self.delay();
                self.after(
                    delay,
                    SimEvent::HaveLate(*peer, from, layer, pieces.clone()),
                );
            } else {
                self.happen(SimEvent::HaveLate(*peer, from, layer, pieces.clone()));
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
        self.record_received(node, from, Packet::Message);
        let now = self.instant();
        let from = self.nodes[from as usize].id;
        let task = self.layers[layer as usize].id;
        self.with(node, |core, _| core.handle_have(from, &task, pieces, now));
    }

    fn carry_out(&mut self, node: NodeNumber, output: NodeOutput) {
        match output {
            NodeOutput::Send { to, task, message } => {
                self.say(node, plan::number(to), self.layer_of(&task), message)
            }
            NodeOutput::Have {
                peers,
                task,
                pieces,
            } => {
                let layer = self.layer_of(&task);
                let count = peers.len() as u64;
                self.peer_traffic.news += count;
                self.peer_traffic.control_bytes += count * (bytes_of(&pieces) + PACKET_BYTES);
                let latency = self.scenario.latency.as_nanos() as Nanos;
                let peers: Rc<[_]> = peers.into_iter().map(plan::number).collect();
                for peer in peers.iter() {
                    self.record_sent(node, *peer, Packet::Message);
                }
                self.after(latency, SimEvent::Have(node, layer, peers, pieces.into()));
            }
            NodeOutput::Probe(to) => self.send_packet(node, plan::number(to), Packet::Probe),
            NodeOutput::GossipProgress(task, _, quarters) => {
                let layer = self.layer_of(&task);
                self.gossip[layer as usize].push((self.now + GOSSIP, node, quarters));
            }
            NodeOutput::UpstreamAction(task, action) => {
                let layer = self.layer_of(&task);
                match action {
                    Action::StartRun { run, pieces } => {
                        let fetched = SimRun {
                            pieces,
                            credit: 0,
                            batches: VecDeque::new(),
                            flow: None,
                            asked: false,
                            counted: 0,
                            next: pieces.first.0,
                        };
                        self.pull(node, layer).runs.insert(run, fetched);
                    }
                    Action::ReadBatch { run, count } => self.read_run(node, layer, run, count),
                    Action::StopRun { run } => self.stop_run(node, layer, run),
                    _ => self.peer_traffic.fallbacks += 1,
                }
            }
            NodeOutput::Serve {
                ticket,
                to,
                task,
                pieces,
            } => {
                let layer = self.layer_of(&task);
                self.serve(node, ticket, (plan::number(to), layer, pieces));
            }
            NodeOutput::StopUpload(ticket) => self.stop_serving(node, ticket),
            NodeOutput::Search { task, caller, .. } => self.search(node, task, caller),
            // There are no seeds, and only pulls make calls.
            NodeOutput::MemberCompleted(..) | NodeOutput::Replied(..) => {}
        }
    }

    /// Asks the members that a home knows for a task.
    fn search(&mut self, home: NodeNumber, task: TaskId, caller: NodeId) {
        let layer = self.layer_of(&task);
        let geometry = self.layers[layer as usize].geometry;
        let round_trip = 2 * nanos(self.scenario.latency);
        let mut findings = Vec::new();
        let mut over = round_trip;
        for other in 0..self.scenario.nodes {
            let SimNode {
                id: member,
                claims_everything,
                ..
            } = self.nodes[other as usize];
            if member == caller || self.nodes[home as usize].gone.contains(&other) {
                continue;
            }
            let claimed = claims_everything.then(|| Bitmap::full(geometry.pieces()));
            let have = claimed.or_else(|| self.held(other, layer).cloned());
            if !self.hears(home, other) {
                over = nanos(times::GONE);
            } else if let Some(have) = have.filter(|have| !have.is_empty()) {
                let holder = SearchProgress::Holder(Holder {
                    member,
                    geometry,
                    have,
                });
                findings.push((round_trip, holder));
            }
        }
        let now = self.instant();
        for (delay, finding) in findings.into_iter().chain([(over, SearchProgress::Over)]) {
            if self.searches_take_time {
                self.after(delay, SimEvent::Found(home, layer, finding));
            } else {
                self.call(home, |core, view| {
                    core.handle_search_progress(task, finding, view, now)
                });
            }
        }
    }

    fn say(
        &mut self,
        node: NodeNumber,
        to: NodeNumber,
        layer: LayerNumber,
        mut message: NodeMessage,
    ) {
        let expiry = self.registry_faults.credentials_expire;
        if expiry.is_some_and(|at| self.now + EXPIRY_WARNING >= at)
            && let NodeMessage::Call(_, call) = &mut message
            && let Call::PullPiece(request) = &mut **call
        {
            request.options.is_final_request = request.can_fetch;
        }
        // The homes whose load this message counts towards.
        let both = [node, to];
        let now = self.now;
        let (bytes, homes) = match &message {
            NodeMessage::Call(_, call) if matches!(**call, Call::ExchangeHomeState(_)) => {
                (bytes_of(call), &both[..])
            }
            NodeMessage::Call(_, call) => (bytes_of(call), &both[1..]),
            NodeMessage::Reply(_, reply) if matches!(**reply, Reply::HomeState(_)) => {
                (bytes_of(reply), &both[..])
            }
            NodeMessage::Reply(_, reply) => (bytes_of(reply), &both[..1]),
            NodeMessage::OfferSession(_, offer) => (bytes_of(offer), &[][..]),
            NodeMessage::OfferAnswer(_, answer) => match &**answer {
                SessionAnswer::Open(offer) | SessionAnswer::StoredPiecesOnly(offer) => {
                    (bytes_of(offer), &[][..])
                }
                SessionAnswer::Declined => (0, &[][..]),
            },
            NodeMessage::RequestTurn(holds) => {
                (bytes_of(&(self.layers[layer as usize].id, holds)), &[][..])
            }
            NodeMessage::Turn(..) | NodeMessage::TakeTurn(..) => (TURN_BYTES, &[][..]),
            NodeMessage::NoTurn(_)
            | NodeMessage::NoPiece(..)
            | NodeMessage::SessionEnded { .. } => (1, &[][..]),
            NodeMessage::WithdrawTurnRequest
            | NodeMessage::PassUpTurn(_)
            | NodeMessage::CancelBatch(_) => (0, &[][..]),
        };
        for home in homes {
            self.nodes[*home as usize]
                .heard
                .note(bytes + PACKET_BYTES, now);
        }
        match &message {
            NodeMessage::Call(..) => self.peer_traffic.calls += 1,
            NodeMessage::RequestTurn(_) => self.peer_traffic.asked += 1,
            NodeMessage::PassUpTurn(_) => self.peer_traffic.declined += 1,
            NodeMessage::NoTurn(None) => self.peer_traffic.busy += 1,
            NodeMessage::OfferSession(number, _) => {
                self.after(HANDSHAKE_FAILS, SimEvent::NoHandshake(node, *number));
            }
            _ => {}
        }
        self.record_sent(node, to, Packet::Message);
        self.send(bytes, SimEvent::Said(to, node, layer, message));
    }

    /// Handles a batch from a peer.
    pub(crate) fn pieces_came(
        &mut self,
        node: NodeNumber,
        from: NodeNumber,
        layer: LayerNumber,
        pieces: PieceRange,
    ) {
        let now = self.instant();
        let content = &self.layers[layer as usize];
        let task = content.id;
        let bytes = u64::from(batch::length_in_bytes(&content.geometry, pieces));
        let peer = self.nodes[from as usize].id;
        let character = self.nodes[from as usize].plan.character;
        if character == Character::Lying {
            self.peer_traffic.wasted_bytes += bytes;
            return self.with(node, |core, view| {
                core.handle_batch_failed(
                    peer,
                    &task,
                    pieces.first,
                    Some(ErrorKind::Mismatch),
                    view,
                    now,
                )
            });
        }
        self.peer_traffic.peer_bytes += bytes;
        self.peer_traffic.peer_pieces += u64::from(pieces.count);
        if self.cores[node as usize].awaits_batch_starting_at(peer, &task, pieces.first) {
            self.with(node, |core, _| {
                core.handle_stored_pieces(peer, &task, pieces, now)
            });
        } else {
            self.peer_traffic.wasted_bytes += bytes;
        }
        self.came(node, layer);
    }

    /// Moves a layer to the cache once all its pieces have arrived.
    pub(crate) fn end_if_whole(&mut self, node: NodeNumber, layer: LayerNumber) {
        let task = self.layers[layer as usize].id;
        let now = self.instant();
        let pull = self.cores[node as usize].pull_of(&task);
        let Some(pull) = pull.filter(|pull| pull.downloader.is_complete()) else {
            return;
        };
        let stored = &mut self.nodes[node as usize].stored;
        stored.insert(layer, pull.downloader.stored_pieces().clone());
        self.with(node, |core, view| {
            core.end_pull(&task, PullEnding::Complete, view, now)
        });
    }

    /// Advances the client after a layer has gained pieces.
    pub(crate) fn came(&mut self, node: NodeNumber, layer: LayerNumber) {
        self.end_if_whole(node, layer);
        self.client_reads(node, layer);
        self.end_ahead(node, layer);
        // Count the bytes that the node holds behind a gap and cannot deliver yet.
        let behind = |task: &Downloader| {
            let have = task.stored_pieces();
            u64::from(have.count() - have.prefix())
                * u64::from(task.geometry().piece_size().bytes())
        };
        let behind = self.cores[node as usize].downloaders().map(behind).sum();
        let this = &mut self.nodes[node as usize];
        this.behind_gaps = this.behind_gaps.max(behind);
        self.middle(node);
    }
}
