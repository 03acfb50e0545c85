//! Piece transfers. Peers serve a few pieces at a time, and the registry is read as credit allows.

use darter_swarm::batch;
use darter_swarm::retry::ErrorClass;
use darter_swarm::task::RunId;
use darter_swarm::times;
use darter_swarm::upload::TurnTicket;
use darter_tracker::{PieceIndex, PieceRange};
use std::time::Duration;

use super::agenda::{Nanos, nanos};
use super::event::{LayerNumber, NodeNumber, SimEvent};
use super::links::{FlowId, FlowPayload};
use super::plan::Character;
use super::world::SimWorld;

/// Bytes that a registry connection buffers ahead of its reader. Linux begins with this receive
/// buffer (`tcp_rmem`), and enlarges it only for a reader that is fast.
const SOCKET_BYTES: u64 = 128 * 1024;

/// The size of a registry request and its response head, counted as control bytes.
const REQUEST_BYTES: u64 = 800;

/// The size of a piece's header: digest, signer and signature.
const PROOF_BYTES: u64 = 160;

impl SimWorld {
    // === peers ===

    pub(crate) fn serve(
        &mut self,
        node: NodeNumber,
        ticket: TurnTicket,
        (to, layer, pieces): (NodeNumber, LayerNumber, PieceRange),
    ) {
        let bytes = u64::from(batch::length_in_bytes(
            &self.layers[layer as usize].geometry,
            pieces,
        ));
        self.peer_traffic.control_bytes += PROOF_BYTES * u64::from(pieces.count);
        let flow = self.links.open(
            node,
            to,
            bytes,
            FlowPayload::Piece {
                layer,
                pieces,
                ticket,
            },
        );
        let this = &mut self.nodes[node as usize];
        this.serving.insert(ticket, (flow, self.now));
        self.links.hinder(flow, this.upload_rate, None);
        self.begin(node);
    }

    pub(crate) fn stop_serving(&mut self, node: NodeNumber, ticket: TurnTicket) {
        let serving = self.nodes[node as usize].serving.remove(&ticket);
        if let Some(cut) = serving.and_then(|(flow, _)| self.links.close(flow)) {
            self.peer_traffic.wasted_bytes += cut.sent;
        }
    }

    pub(crate) fn acknowledged(&mut self, node: NodeNumber, ticket: TurnTicket) {
        let Some((_, since)) = self.nodes[node as usize].serving.remove(&ticket) else {
            return;
        };
        let took = Duration::from_nanos(self.now - since);
        let now = self.instant();
        self.with(node, |core, view| {
            core.handle_uploaded(ticket, took, view, now)
        });
    }

    // === links ===

    /// Starts an endpoint's next chunk if its uplink is idle.
    pub(crate) fn begin(&mut self, place: NodeNumber) {
        if let Some(sending) = self.links.begin(place, self.now) {
            self.agenda.put(sending.until, SimEvent::ChunkLeft(place));
        }
    }

    pub(crate) fn chunk_left(&mut self, place: NodeNumber) {
        let latency = self.scenario.latency.as_nanos() as Nanos;
        if let Some(left) = self.links.left(place, latency, self.now) {
            if place == self.registry {
                self.peer_traffic.registry_bytes += left.bytes;
            } else if let Some(gave) = self.peer_traffic.held_bytes.get_mut(place as usize) {
                *gave += left.bytes;
            }
            if let Some(flow) = self.links.flow(left.flow) {
                let zone = self.scenario.zone_of(flow.to);
                if place == self.registry || self.scenario.zone_of(place) != zone {
                    self.peer_traffic.zone_bytes[usize::from(zone)] += left.bytes;
                }
                self.agenda.put(
                    left.arrives,
                    SimEvent::ChunkArrived(flow.to, left.flow, left.bytes),
                );
            }
        }
        self.begin(place);
    }

    pub(crate) fn chunk_arrived(&mut self, node: NodeNumber, id: FlowId, bytes: u64) {
        let Some(flow) = self.links.arrived(id, bytes) else {
            return;
        };
        self.begin(flow.from);
        match flow.cargo {
            FlowPayload::Piece {
                layer,
                pieces,
                ticket,
            } => {
                if flow.received
                    == u64::from(batch::length_in_bytes(
                        &self.layers[layer as usize].geometry,
                        pieces,
                    ))
                {
                    self.links.close(id);
                    let latency = self.scenario.latency.as_nanos() as Nanos;
                    self.after(latency, SimEvent::Acknowledged(flow.from, ticket));
                    if self.nodes[flow.from as usize].plan.character != Character::Withholding {
                        self.pieces_came(node, flow.from, layer, pieces);
                    }
                }
            }
            FlowPayload::Run { layer, run } => self.run_comes(node, layer, run, flow.received),
        }
    }

    // === the registry ===

    /// Grants a run credit for one more batch. The first credit sends the request.
    pub(crate) fn read_run(
        &mut self,
        node: NodeNumber,
        layer: LayerNumber,
        run: RunId,
        count: u32,
    ) {
        let stores_single_pieces = self.stores_single_pieces;
        let Some(open) = self.pull(node, layer).runs.get_mut(&run) else {
            return;
        };
        open.credit += count;
        let step = if stores_single_pieces { 1 } else { count };
        open.batches.extend((0..count / step).map(|_| step));
        if !std::mem::replace(&mut open.asked, true) {
            self.peer_traffic.registry_requests += 1;
            self.peer_traffic.control_bytes += REQUEST_BYTES;
            let wait =
                (self.scenario.latency * 2 + self.scenario.registry_latency).as_nanos() as Nanos;
            return self.after(wait, SimEvent::RegistryAnswers(node, layer, run));
        }
        self.allow(node, layer, run);
    }

    fn allow(&mut self, node: NodeNumber, layer: LayerNumber, run: RunId) {
        let geometry = self.layers[layer as usize].geometry;
        let Some(open) = self.pull(node, layer).runs.get_mut(&run) else {
            return;
        };
        let Some(flow) = open.flow else { return };
        let counted = std::mem::replace(&mut open.counted, open.credit);
        let read = (open.pieces.first.0..open.pieces.end()).take(open.credit as usize);
        let bytes = |pieces: u32| {
            let first = open.pieces.first;
            let end = (first.0 + pieces.min(open.pieces.count)).min(geometry.pieces());
            let until = if end == geometry.pieces() {
                geometry.length()
            } else {
                geometry.offset(PieceIndex(end))
            };
            until - geometry.offset(first)
        };
        let whole = bytes(open.pieces.count);
        let credited = bytes(open.credit);
        for piece in read.skip(counted as usize) {
            *self
                .peer_traffic
                .registry_reads
                .entry((layer, piece))
                .or_default() += 1;
        }
        self.links.allow(flow, whole.min(credited + SOCKET_BYTES));
        self.begin(self.registry);
    }

    pub(crate) fn registry_answers(&mut self, node: NodeNumber, layer: LayerNumber, run: RunId) {
        let geometry = self.layers[layer as usize].geometry;
        let Some(pieces) = self
            .pull(node, layer)
            .runs
            .get(&run)
            .map(|open| open.pieces)
        else {
            return;
        };
        if let Some(why) = self.refusal(node, pieces.count < geometry.pieces()) {
            self.peer_traffic.registry_refusals += 1;
            return self.run_fails(node, layer, run, why);
        }
        let faults = &mut self.registry_faults;
        if self.now < faults.prepared_at {
            faults.requests_while_preparing += 1;
            self.agenda.put(
                faults.prepared_at,
                SimEvent::RegistryAnswers(node, layer, run),
            );
            return self.after(
                nanos(times::SILENCE),
                SimEvent::RegistryPrepares(node, layer, run),
            );
        }
        self.registry_open += 1;
        let flow = self
            .links
            .open(self.registry, node, 0, FlowPayload::Run { layer, run });
        let rate = faults.next_rates.pop().or(self.scenario.connection_rate);
        let halt = faults.halt.filter(|(piece, _)| pieces.contains(*piece));
        let offset = |piece| geometry.offset(piece) - geometry.offset(pieces.first);
        self.links
            .hinder(flow, rate, halt.map(|(piece, time)| (offset(piece), time)));
        if let Some(open) = self.pull(node, layer).runs.get_mut(&run) {
            open.flow = Some(flow);
        }
        self.allow(node, layer, run);
    }

    pub(crate) fn registry_prepares(&mut self, node: NodeNumber, layer: LayerNumber, run: RunId) {
        if self.now < self.registry_faults.prepared_at {
            let now = self.instant();
            self.tell(node, layer, |task| task.handle_upstream_preparing(run, now));
            self.after(
                nanos(times::PULSE),
                SimEvent::RegistryPrepares(node, layer, run),
            );
        }
    }

    /// Handles new bytes of a run and delivers each completed batch.
    fn run_comes(&mut self, node: NodeNumber, layer: LayerNumber, run: RunId, received: u64) {
        let now = self.instant();
        let geometry = self.layers[layer as usize].geometry;
        let mut whole = false;
        while let Some(open) = self.pull(node, layer).runs.get_mut(&run) {
            let Some(&count) = open.batches.front() else {
                break;
            };
            let first = PieceIndex(open.next);
            let pieces = PieceRange { first, count };
            let end = geometry.offset(first) + u64::from(batch::length_in_bytes(&geometry, pieces));
            if received < end - geometry.offset(open.pieces.first) {
                break;
            }
            open.batches.pop_front();
            open.next += count;
            whole = true;
            if open.next == open.pieces.end() {
                self.stop_run(node, layer, run);
            }
            for piece in pieces.iter() {
                if self
                    .held(node, layer)
                    .is_some_and(|have| have.contains(piece))
                {
                    self.peer_traffic.wasted_bytes += u64::from(geometry.piece_length(piece));
                }
            }
            self.tell(node, layer, |task| {
                task.handle_upstream_pieces(run, pieces, now)
            });
            self.came(node, layer);
        }
        if !whole {
            self.tell(node, layer, |task| task.handle_upstream_progress(run, now));
        }
    }

    /// Ends a run with a failure.
    fn run_fails(&mut self, node: NodeNumber, layer: LayerNumber, run: RunId, why: ErrorClass) {
        let now = self.instant();
        self.stop_run(node, layer, run);
        self.tell(node, layer, |task| {
            task.handle_upstream_failed(run, why, now)
        });
        self.judge(node);
    }

    pub(crate) fn stop_run(&mut self, node: NodeNumber, layer: LayerNumber, run: RunId) {
        let Some(open) = self.pull(node, layer).runs.remove(&run) else {
            return;
        };
        if let Some(flow) = open.flow {
            self.links.close(flow);
            self.registry_open -= 1;
        }
    }
}
