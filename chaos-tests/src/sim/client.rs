//! A node's client, which reads the layers in order, a few at a time. Later layers are prefetched
//! as in the agent.

use darter_swarm::ahead::AheadAction;
use darter_swarm::holdings::quarters;
use darter_swarm::node::PullStart;
use darter_swarm::task::ReaderId;
use darter_tracker::{Bitmap, PieceIndex, RegisterRequest, TaskId};
use rand::RngExt as _;

use super::agenda::Nanos;
use super::event::{LayerNumber, NodeNumber, SimEvent};
use super::plan;
use super::world::{LayerContent, SimNode, SimPull, SimWorld};

/// The client's only reader of a layer.
const READER: ReaderId = ReaderId(1);

impl SimWorld {
    /// Starts a client that has the manifest on its first layers.
    pub(super) fn join(&mut self, node: NodeNumber) {
        if node < self.scenario.holders {
            return self.hold(node);
        }
        let now = self.instant();
        let manifest: Vec<(TaskId, u64)> = self
            .layers
            .iter()
            .map(|layer| (layer.id, layer.geometry.length()))
            .collect();
        self.nodes[node as usize].ahead.listed((), &manifest, now);
        self.read_on(node);
    }

    /// Sets up a node that already holds the image or a prefix of each layer, and registers it with
    /// the homes. Its client requests nothing.
    fn hold(&mut self, node: NodeNumber) {
        let now = self.instant();
        for (layer, LayerContent { id, geometry }) in (0..).zip(self.layers.clone()) {
            let mut have = Bitmap::new(geometry.pieces());
            let count = (f64::from(geometry.pieces()) * self.scenario.held).ceil() as u32;
            (0..count).for_each(|piece| _ = have.insert(PieceIndex(piece)));
            self.nodes[node as usize].stored.insert(layer, have.clone());
            self.gossip[layer as usize].push((self.now, node, quarters(&have)));
            let this = &self.nodes[node as usize];
            if let Some(home) = this.ranked(&self.ranks, layer).next() {
                let request = RegisterRequest::new(id, Some(geometry), Some(have));
                let _ = self.cores[plan::number(home) as usize]
                    .home()
                    .register(this.id, request, now);
            }
        }
    }

    /// Requests the next layers, up to the client's concurrency.
    fn read_on(&mut self, node: NodeNumber) {
        let (now, instant, layers) = (self.now, self.instant(), self.layers.len());
        loop {
            let this = &self.nodes[node as usize];
            let reading = this
                .pulls
                .iter()
                .filter(|pull| pull.reading.is_some())
                .count();
            if this.asked == layers || reading >= usize::from(self.scenario.readers) {
                break;
            }
            let layer = this.asked as LayerNumber;
            self.begin_layer(node, layer);
            let this = &mut self.nodes[node as usize];
            this.asked += 1;
            let pull = &mut this.pulls[layer as usize];
            pull.asked = this
                .ahead
                .asked(&(), self.layers[layer as usize].id, true, (), instant);
            let Some(have) = self.held(node, layer) else {
                return;
            };
            let (piece, complete) = (have.prefix(), have.is_full());
            if piece > 0 {
                self.given(node, layer);
            }
            if complete {
                self.end_request(node, layer);
                continue;
            }
            self.pull(node, layer).reading = Some((piece, now));
            self.tell(node, layer, |task| {
                task.handle_background(false, instant);
                task.handle_reader(READER, PieceIndex(piece), instant);
            });
        }
        self.read_ahead(node);
    }

    /// Notes that the client has received a piece of a requested layer.
    fn given(&mut self, node: NodeNumber, layer: LayerNumber) {
        let SimNode { pulls, ahead, .. } = &mut self.nodes[node as usize];
        if let Some(asked) = pulls[layer as usize].asked {
            ahead.given(asked);
        }
    }

    /// Notes that the client has received the whole layer.
    fn end_request(&mut self, node: NodeNumber, layer: LayerNumber) {
        let now = self.instant();
        let SimNode { pulls, ahead, .. } = &mut self.nodes[node as usize];
        if let Some(asked) = pulls[layer as usize].asked.take() {
            ahead.done(asked, now);
        }
    }

    /// Prefetches layers as the agent would, or a fixed number if the scenario sets one.
    fn read_ahead(&mut self, node: NodeNumber) {
        if let Some(most) = self.scenario.ahead {
            let this = &self.nodes[node as usize];
            let waits = this
                .pulls
                .iter()
                .any(|pull| matches!(pull.reading, Some((0, _))));
            let end = if waits {
                0
            } else {
                self.layers.len().min(this.asked + usize::from(most))
            };
            (this.pulls.len()..end).for_each(|layer| self.begin_ahead(node, layer as LayerNumber));
            return;
        }
        let now = self.instant();
        loop {
            let (layers, core, ahead) = (
                &self.layers,
                &self.cores[node as usize],
                &mut self.nodes[node as usize].ahead,
            );
            let place = |task: &TaskId| layers.iter().position(|layer| layer.id == *task);
            let lacks = |task: &TaskId| {
                let task = &core.pull(task)?.task;
                let pieces = task.have().pieces() - task.have().count();
                (pieces > 0)
                    .then(|| u64::from(pieces) * u64::from(task.geometry().piece_size().bytes()))
            };
            match ahead.poll(lacks, now) {
                Some(AheadAction::Start { id, task, .. }) => {
                    let Some(layer) = place(&task).map(|layer| layer as LayerNumber) else {
                        continue;
                    };
                    self.begin_ahead(node, layer);
                    self.pull(node, layer).ahead = Some(id);
                }
                // The client has taken over the pull, which continues.
                Some(AheadAction::Stop { id }) => ahead.stopped(id, 0, now),
                None => break,
            }
        }
        let ahead = &mut self.nodes[node as usize].ahead;
        self.tally.wasted_bytes += ahead.take_unread(now);
        let deadline = ahead.deadline().map(|at| self.nanos(at));
        if std::mem::replace(&mut self.nodes[node as usize].looks_ahead, deadline) != deadline
            && let Some(at) = deadline
        {
            self.agenda.put(at, SimEvent::LookAhead(node, at));
        }
    }

    /// Handles the prefetch timer, unless it has been rescheduled.
    pub(super) fn look_ahead(&mut self, node: NodeNumber, at: Nanos) {
        let looks_ahead = &mut self.nodes[node as usize].looks_ahead;
        if *looks_ahead == Some(at) {
            *looks_ahead = None;
            self.read_ahead(node);
        }
    }

    /// Finishes a prefetch if its layer is complete.
    pub(super) fn end_ahead(&mut self, node: NodeNumber, layer: LayerNumber) {
        let now = self.instant();
        let complete = self.held(node, layer).is_some_and(Bitmap::is_full);
        let SimNode { pulls, ahead, .. } = &mut self.nodes[node as usize];
        if complete && let Some(id) = pulls[layer as usize].ahead.take() {
            ahead.ended(id, true, self.layers[layer as usize].geometry.length(), now);
            self.read_ahead(node);
        }
    }

    fn begin_ahead(&mut self, node: NodeNumber, layer: LayerNumber) {
        self.begin_layer(node, layer);
        let now = self.instant();
        self.tell(node, layer, |task| task.handle_background(true, now));
    }

    /// Starts pulling a layer unless it has already started.
    fn begin_layer(&mut self, node: NodeNumber, layer: LayerNumber) {
        if usize::from(layer) < self.nodes[node as usize].pulls.len() {
            return;
        }
        let LayerContent { id, geometry } = self.layers[layer as usize];
        let (have, now) = (Bitmap::new(geometry.pieces()), self.instant());
        let start = PullStart::whole(id, geometry, have, self.rng.random());
        self.nodes[node as usize].pulls.push(SimPull::default());
        self.with(node, |core, view| core.begin(start, view, now));
    }

    /// Delivers the available pieces to the client.
    pub(super) fn client_reads(&mut self, node: NodeNumber, layer: LayerNumber) {
        let now = self.now;
        let Some(have) = self.held(node, layer) else {
            return;
        };
        let (next, complete) = (have.prefix(), have.is_full());
        let this = &mut self.nodes[node as usize];
        let pull = &mut this.pulls[layer as usize];
        let Some((piece, since)) = pull.reading.filter(|(piece, _)| *piece != next) else {
            return;
        };
        pull.stall = pull.stall.max(now - since);
        pull.reading = (!complete).then_some((next, now));
        if layer == 0 {
            this.first_piece.get_or_insert(now);
        }
        let instant = self.instant();
        self.tell(node, layer, |task| {
            task.handle_reader(READER, PieceIndex(next), instant)
        });
        self.given(node, layer);
        if complete {
            self.end_request(node, layer);
            self.read_on(node);
        } else if piece == 0 {
            self.read_ahead(node);
        }
        let this = &mut self.nodes[node as usize];
        let all =
            this.asked == self.layers.len() && this.pulls.iter().all(|pull| pull.reading.is_none());
        if all && this.done.is_none() {
            this.done = Some(now);
            self.left -= 1;
        }
    }
}
