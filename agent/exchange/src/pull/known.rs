//! Registers a stored blob with its home outside a pull.

use darter_swarm::holdings::QUARTERS_ALL;
use darter_tracker::{Bitmap, EventBody, Geometry, NodeId, RegisterRequest, TaskId, Tracker as _};

use super::Pulls;

impl Pulls {
    /// Registers a blob with `home`. Also announces it to the cluster if `announce` is set and the
    /// home requests it. Returns whether the home received the call.
    pub async fn announce_stored(
        &self,
        home: NodeId,
        (task, geometry, have): (TaskId, Geometry, Bitmap),
        announce: bool,
    ) -> bool {
        let quarters = (u64::from(have.count()) * u64::from(QUARTERS_ALL)
            / u64::from(geometry.pieces())) as u8;
        let request = RegisterRequest::new(task, Some(geometry), Some(have));
        match self.context.tracker.register(home, request).await {
            Ok(response) => {
                let wanted = announce && response.advertise && response.geometry == Some(geometry);
                if let Some(gossip) = self.context.gossip.as_ref().filter(|_| wanted) {
                    gossip.publish(EventBody::Length { task, geometry });
                    // Less than one quarter is announced as a start.
                    gossip.publish(match quarters {
                        0 => EventBody::Start { task },
                        quarters => EventBody::Progress { task, quarters },
                    });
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
