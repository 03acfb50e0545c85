//! Registers a stored blob with its home outside a pull.

use darter_swarm::holdings::quarters;
use darter_tracker::{NodeId, RegisterRequest, TaskId, Tracker as _};

use super::pulls::Pulls;

impl Pulls {
    /// Registers a stored blob with its current home, and announces it in gossip if the home
    /// requests that.
    pub async fn announce_to_home(&self, task: TaskId) {
        if let Some(home) = self.context.tracker.home(&task) {
            self.register_stored(home, task, true).await;
        }
    }

    /// Registers what the store now has of a blob with `home`. Also announces it in gossip if
    /// `may_gossip` is set and the home requests it. Returns whether the home has accepted the
    /// registration.
    pub async fn register_stored(&self, home: NodeId, task: TaskId, may_gossip: bool) -> bool {
        let Some((geometry, have)) = self.context.store.peek(&task) else {
            return false;
        };
        // Gossip carries only how many quarters of the blob this node has, not which pieces.
        let quarters = quarters(&have);
        let request = RegisterRequest::new(task, Some(geometry), Some(have));
        match self.context.tracker.register(home, request).await {
            Ok(response) => {
                let is_requested = response.advertise && response.geometry == Some(geometry);
                if let Some(gossip) = self.context.gossip.as_ref()
                    && may_gossip
                    && is_requested
                {
                    gossip.announce(task, geometry, quarters);
                }
                true
            }
            Err(error) => {
                tracing::debug!(%task, %home, %error, "registering a blob with its home failed");
                false
            }
        }
    }
}
