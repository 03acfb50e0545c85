//! What a simulated node knows of its cluster and its cache.

use darter_swarm::node::{Node as Core, NodeView, StoredBlob};
use darter_tracker::{NodeId, TaskId};

use super::event::{LayerNumber, NodeNumber};
use super::plan;
use super::world::{SimNode, SimWorld};

struct SimView<'a> {
    world: &'a SimWorld,
    this: &'a SimNode,
}

impl SimWorld {
    /// Calls a node with its view.
    pub(crate) fn call<T>(
        &mut self,
        node: NodeNumber,
        call: impl FnOnce(&mut Core, &dyn NodeView) -> T,
    ) -> T {
        let mut cores = std::mem::take(&mut self.cores);
        let view = SimView {
            world: self,
            this: &self.nodes[node as usize],
        };
        let result = call(&mut cores[node as usize], &view);
        self.cores = cores;
        result
    }

    pub(crate) fn layer_of(&self, task: &TaskId) -> LayerNumber {
        let layer = self.layers.iter().position(|layer| layer.id == *task);
        layer.unwrap_or_default() as LayerNumber
    }
}

impl NodeView for SimView<'_> {
    fn member_count(&self) -> usize {
        self.world.nodes.len() - self.this.gone.len()
    }

    fn is_member(&self, node: NodeId) -> bool {
        self.this.knows(&self.world.ranks, node)
    }

    fn ranked(&self, task: &TaskId) -> Vec<NodeId> {
        let layer = self.world.layer_of(task);
        self.this.ranked(&self.world.ranks, layer).collect()
    }

    /// Without `--cores`, a node that shows life sends a packet every nanosecond.
    fn packets_received_from(&self, node: NodeId) -> u64 {
        if self.world.scenario.cores.is_some() && node != self.this.id {
            let connection = self.this.connections.get(&plan::number(node));
            return connection.map_or(0, |connection| connection.packets_received);
        }
        let world = self.world;
        let other = plan::number(node);
        let split = world
            .split
            .filter(|_| world.is_apart(plan::number(self.this.id), other));
        let heard_at = split.map_or(world.now, |(_, since)| since);
        heard_at.min(world.nodes[other as usize].still_since.unwrap_or(heard_at))
    }

    fn stored(&self, task: &TaskId) -> Option<StoredBlob> {
        let layer = self.world.layer_of(task);
        let have = self.this.stored.get(&layer)?;
        Some(StoredBlob {
            geometry: self.world.layers[layer as usize].geometry,
            stored_pieces: have.clone(),
            is_complete: have.is_full(),
        })
    }
}
