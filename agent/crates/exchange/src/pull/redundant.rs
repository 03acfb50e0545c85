//! Decides which new layers this node need not write to its cache.
//!
//! A container runtime does not ask for a layer twice, so the cached copy serves only other nodes.
//! A task's home already picks a few holders to advertise it, which means to announce it in gossip.
//! Those holders store the layer whatever other nodes do, so this rule does not drop the last copy,
//! in whichever order the nodes decide.

use std::sync::Arc;

use darter_swarm::holdings::QUARTERS_ALL;
use darter_swarm::home::swarm::ADVERTISERS;
use darter_tracker::TaskId;

use super::pulls::Pulls;

impl Pulls {
    /// Has the store drop a runtime's layers instead of writing them, if other nodes store them.
    pub fn enable_dropping_redundant_layers(self: &Arc<Self>) {
        let pulls = Arc::downgrade(self);
        let is_redundant = move |task: &TaskId| {
            pulls
                .upgrade()
                .is_some_and(|pulls| pulls.is_redundant(task))
        };
        self.context.store.set_redundancy_rule(is_redundant);
    }

    /// Returns whether enough other members advertise all of a layer, this node does not advertise
    /// it, and only container runtimes have read it here.
    fn is_redundant(&self, task: &TaskId) -> bool {
        let Some(gossip) = &self.context.gossip else {
            return false;
        };
        let mut advertisers = gossip.announced_quarters_by_peer(task);
        // Gossip reports how many quarters of a task's pieces each member has.
        advertisers.retain(|(_, quarters)| *quarters == QUARTERS_ALL);
        advertisers.len() >= ADVERTISERS
            && !gossip.has_announced(self.context.node_key.id(), task)
            && self.reads.is_read_by_runtimes_only(task)
    }
}
