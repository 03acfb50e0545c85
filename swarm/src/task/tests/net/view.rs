//! What a node of the toy network knows of its cluster and its cache.

use super::*;
use crate::node::{NodeView, StoredBlob};

struct NetView<'a> {
    net: &'a Net,
    node: usize,
}

impl Net {
    /// Calls a node with its view.
    pub(super) fn with<T>(
        &mut self,
        node: usize,
        call: impl FnOnce(&mut Core, &dyn NodeView) -> T,
    ) -> T {
        let mut cores = std::mem::take(&mut self.cores);
        let result = call(&mut cores[node], &NetView { net: self, node });
        self.cores = cores;
        result
    }
}

impl NodeView for NetView<'_> {
    fn member_count(&self) -> usize {
        self.net.nodes[self.node].view.len()
    }

    fn is_member(&self, node: NodeId) -> bool {
        let view = &self.net.nodes[self.node].view;
        view.contains(&self.net.index(node))
    }

    fn ranked(&self, _: &TaskId) -> Vec<NodeId> {
        self.net.ranked(self.node)
    }

    /// A member that can be heard sends a packet every microsecond.
    fn packets_received_from(&self, node: NodeId) -> u64 {
        let net = self.net;
        let other = self.net.index(node);
        let parted_at = net.is_apart(self.node, other).then_some(net.parted_at);
        let silences = [net.nodes[other].silent_since, parted_at];
        let last = silences.into_iter().flatten().fold(net.now, Instant::min);
        (last - net.start).as_micros() as u64
    }

    fn stored(&self, _: &TaskId) -> Option<StoredBlob> {
        let have = &self.net.nodes[self.node].stored;
        (!have.is_empty()).then(|| StoredBlob {
            geometry: self.net.geometry,
            stored_pieces: have.clone(),
            is_complete: have.is_full(),
        })
    }
}
