//! Decides which new layers this node need not write to its cache.
//!
//! A container runtime does not ask for a layer twice, so the cached copy serves only other nodes.
//! A task's home already picks a few holders to advertise it, which means to announce it in gossip.
//! Those holders store the layer whatever other nodes do, so the last copy is never lost, in
//! whichever order the nodes decide.

use std::sync::Arc;

use darter_swarm::holdings::QUARTERS_ALL;
use darter_swarm::home::swarm::ADVERTISERS;
use darter_tracker::TaskId;

use super::pulls::Pulls;

impl Pulls {
    /// Has the store drop a runtime's layers instead of writing them, if other nodes keep them.
    pub fn drop_redundant_layers(self: &Arc<Self>) {
        let pulls = Arc::downgrade(self);
        let is_redundant = move |task: &TaskId| {
            pulls
                .upgrade()
                .is_some_and(|pulls| pulls.is_redundant(task))
        };
        self.context.store.set_redundancy_rule(is_redundant);
    }

    /// Returns whether enough other members advertise a layer that only container runtimes have
    /// read here.
    fn is_redundant(&self, task: &TaskId) -> bool {
        let Some(gossip) = &self.context.gossip else {
            return false;
        };
        let mut keepers = gossip.holders(task);
        keepers.retain(|(_, quarters)| *quarters == QUARTERS_ALL);
        keepers.len() >= ADVERTISERS
            && !gossip.has_announced(self.context.node.id(), task)
            && self.reads.is_read_by_runtimes_only(task)
    }
}
