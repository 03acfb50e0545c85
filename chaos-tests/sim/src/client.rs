//! A node's client, which reads a few layers at a time. Further layers are prefetched as in
//! the agent.

use std::collections::BTreeMap;

use darter_swarm::holdings::{QUARTERS_ALL, quarters};
use darter_swarm::node::PullStart;
use darter_swarm::prefetch::{PrefetchAction, RequestOrder};
use darter_swarm::task::ReaderId;
use darter_tracker::{Bitmap, PieceIndex, RegisterRequest, TaskId};
use rand::RngExt as _;

use super::agenda::Nanos;
use super::event::{LayerNumber, NodeNumber, SimEvent};
use super::plan;
use super::world::{LayerContent, SimPull, SimWorld};

/// The client's only reader of a layer.
const READER: ReaderId = ReaderId(1);

/// With `--any-order`, a request may be overtaken by fewer than this many later ones.
const OVERTAKEN: u32 = 6;

impl SimWorld {
    /// Starts a client that has the manifest on its first layers.
    pub(crate) fn join(&mut self, node: NodeNumber) {
        if node < self.scenario.holders {
            return self.hold(node);
        }
        if !self.nodes[node as usize].has_client {
            return;
        }
        let now = self.instant();
        let manifest: Vec<(TaskId, u64)> = self
            .layers
            .iter()
            .map(|layer| (layer.id, layer.geometry.length()))
            .collect();
        let mut layers: Vec<LayerNumber> = (0..self.scenario.layers).collect();
        let order = if self.scenario.any_order {
            layers.sort_by_cached_key(|layer| {
                u32::from(*layer) + self.rng.random_range(0..OVERTAKEN)
            });
            // Go runs the goroutine that was started last before the others.
            layers.retain(|layer| *layer != self.scenario.layers - 1);
            layers.insert(0, self.scenario.layers - 1);
            RequestOrder::Any
        } else {
            RequestOrder::Manifest
        };
        let this = &mut self.nodes[node as usize];
        this.unasked = layers.into();
        this.ahead.record_manifest((), order, &manifest, now);
        self.read_on(node);
        self.finish_if_read(node);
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
                    .state_as_home()
                    .register(this.id, request, now);
            }
        }
    }

    /// Requests the next layers, up to the client's concurrency.
    fn read_on(&mut self, node: NodeNumber) {
        let now = self.now;
        let instant = self.instant();
        loop {
            let this = &mut self.nodes[node as usize];
            let reading = this.pulls.values().filter(|pull| pull.reading.is_some());
            if reading.count() >= usize::from(self.scenario.readers) {
                break;
            }
            let Some(layer) = this.unasked.pop_front() else {
                break;
            };
            let task = self.layers[layer as usize].id;
            let asked = this.ahead.record_request(&(), task, true, (), instant);
            self.begin_layer(node, layer);
            self.pull(node, layer).asked = asked;
            let Some(have) = self.held(node, layer) else {
                return;
            };
            let piece = have.prefix();
            let complete = have.is_full();
            if piece > 0 {
                self.given(node, layer);
            }
            if complete {
                self.end_request(node, layer);
                continue;
            }
            self.pull(node, layer).reading = Some((piece, now));
            self.tell(node, layer, |task| {
                task.set_is_prefetch(false, instant);
                task.handle_reader_waiting(READER, PieceIndex(piece), instant);
            });
        }
        self.read_ahead(node);
    }

    /// Notes that the client has received a piece of a requested layer.
    fn given(&mut self, node: NodeNumber, layer: LayerNumber) {
        if let Some(asked) = self.pull(node, layer).asked {
            self.nodes[node as usize].ahead.record_first_piece(asked);
        }
    }

    /// Notes that the client has received the whole layer.
    fn end_request(&mut self, node: NodeNumber, layer: LayerNumber) {
        let now = self.instant();
        if let Some(asked) = self.pull(node, layer).asked.take() {
            self.nodes[node as usize]
                .ahead
                .record_request_end(asked, now);
        }
    }

    /// Prefetches layers as the agent would, or a fixed number if the scenario sets one.
    fn read_ahead(&mut self, node: NodeNumber) {
        if let Some(most) = self.scenario.ahead {
            let this = &self.nodes[node as usize];
            let waits = this
                .pulls
                .values()
                .any(|pull| matches!(pull.reading, Some((0, _))));
            let next = this.unasked.iter().take(usize::from(most)).copied();
            let next: Vec<_> = next
                .filter(|layer| !waits && !this.pulls.contains_key(layer))
                .collect();
            for layer in next {
                self.begin_ahead(node, layer);
            }
            return;
        }
        let now = self.instant();
        loop {
            let layers = &self.layers;
            let core = &self.cores[node as usize];
            let ahead = &mut self.nodes[node as usize].ahead;
            let place = |task: &TaskId| layers.iter().position(|layer| layer.id == *task);
            let lacks = |task: &TaskId| {
                let task = &core.pull_of(task)?.downloader;
                let pieces = task.stored_pieces().pieces() - task.stored_pieces().count();
                (pieces > 0)
                    .then(|| u64::from(pieces) * u64::from(task.geometry().piece_size().bytes()))
            };
            let is_spreading = |task: &TaskId| {
                let news = place(task).into_iter().flat_map(|at| &self.gossip[at]);
                let heard = news.filter(|(at, ..)| *at <= self.now);
                let latest: BTreeMap<_, _> =
                    heard.map(|(_, author, held)| (author, held)).collect();
                latest
                    .into_values()
                    .any(|quarters| *quarters < QUARTERS_ALL)
            };
            match ahead.poll(lacks, is_spreading, now) {
                Some(PrefetchAction::Start { id, task, .. }) => {
                    let Some(layer) = place(&task).map(|layer| layer as LayerNumber) else {
                        continue;
                    };
                    self.begin_ahead(node, layer);
                    self.pull(node, layer).ahead = Some(id);
                }
                // The client has taken over the pull, which continues.
                Some(PrefetchAction::Stop { id }) => ahead.record_prefetch_stopped(id, 0, now),
                None => break,
            }
        }
        let ahead = &mut self.nodes[node as usize].ahead;
        self.peer_traffic.wasted_bytes += ahead.take_wasted_bytes(now);
        let deadline = ahead.deadline().map(|at| self.nanos(at));
        if std::mem::replace(&mut self.nodes[node as usize].looks_ahead, deadline) != deadline
            && let Some(at) = deadline
        {
            self.agenda.put(at, SimEvent::LookAhead(node, at));
        }
    }

    /// Handles the prefetch timer, unless it has been rescheduled.
    pub(crate) fn look_ahead(&mut self, node: NodeNumber, at: Nanos) {
        let looks_ahead = &mut self.nodes[node as usize].looks_ahead;
        if *looks_ahead == Some(at) {
            *looks_ahead = None;
            self.read_ahead(node);
        }
    }

    /// Finishes a prefetch if its layer is complete.
    pub(crate) fn end_ahead(&mut self, node: NodeNumber, layer: LayerNumber) {
        let now = self.instant();
        let complete = self.held(node, layer).is_some_and(Bitmap::is_full);
        if complete && let Some(id) = self.pull(node, layer).ahead.take() {
            let length = self.layers[layer as usize].geometry.length();
            self.nodes[node as usize]
                .ahead
                .record_prefetch_end(id, true, length, now);
            self.read_ahead(node);
        }
    }

    fn begin_ahead(&mut self, node: NodeNumber, layer: LayerNumber) {
        self.begin_layer(node, layer);
        let now = self.instant();
        self.tell(node, layer, |task| task.set_is_prefetch(true, now));
    }

    /// Starts pulling a layer unless it has already started.
    fn begin_layer(&mut self, node: NodeNumber, layer: LayerNumber) {
        if self.nodes[node as usize].pulls.contains_key(&layer) {
            return;
        }
        let LayerContent { id, geometry } = self.layers[layer as usize];
        let stored = self.nodes[node as usize].stored.remove(&layer);
        let have = stored.unwrap_or_else(|| Bitmap::new(geometry.pieces()));
        let now = self.instant();
        let start = PullStart::whole(id, geometry, have, self.rng.random());
        self.nodes[node as usize]
            .pulls
            .insert(layer, SimPull::default());
        self.with(node, |core, view| core.start_pull(start, view, now));
        self.end_if_whole(node, layer);
    }

    /// Delivers the available pieces to the client.
    pub(crate) fn client_reads(&mut self, node: NodeNumber, layer: LayerNumber) {
        let now = self.now;
        let Some(have) = self.held(node, layer) else {
            return;
        };
        let next = have.prefix();
        let complete = have.is_full();
        let pull = self.pull(node, layer);
        let Some((piece, since)) = pull.reading.filter(|(piece, _)| *piece != next) else {
            return;
        };
        pull.stall = pull.stall.max(now - since);
        pull.reading = (!complete).then_some((next, now));
        if layer == 0 {
            self.nodes[node as usize].first_piece.get_or_insert(now);
        }
        let instant = self.instant();
        self.tell(node, layer, |task| {
            task.handle_reader_waiting(READER, PieceIndex(next), instant)
        });
        self.given(node, layer);
        if complete {
            self.end_request(node, layer);
            self.read_on(node);
        } else if piece == 0 {
            self.read_ahead(node);
        }
        self.finish_if_read(node);
    }

    fn finish_if_read(&mut self, node: NodeNumber) {
        let this = &mut self.nodes[node as usize];
        let all = this.unasked.is_empty() && this.pulls.values().all(|pull| pull.reading.is_none());
        if all && this.done.is_none() {
            this.done = Some(self.now);
            self.left -= 1;
        }
    }
}
