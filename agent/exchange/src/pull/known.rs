//! Tells the home of a blob what is here of it, where no pull does that.

use darter_swarm::holdings::QUARTERS_ALL;
use darter_tracker::{Bitmap, EventBody, Geometry, NodeId, RegisterRequest, TaskId, Tracker as _};

use super::Flights;

impl Flights {
    /// Tells a home, and the whole cluster if the home says so and `everybody` may be told. Returns whether the home has heard it.
    pub async fn make_known(
        &self,
        home: NodeId,
        (task, geometry, have): (TaskId, Geometry, Bitmap),
        everybody: bool,
    ) -> bool {
        let quarters = (u64::from(have.count()) * u64::from(QUARTERS_ALL)
            / u64::from(geometry.pieces())) as u8;
        let request = RegisterRequest::new(task, Some(geometry), Some(have));
        match self.context.tracker.register(home, request).await {
            Ok(response) => {
                let wanted = everybody && response.advertise && response.geometry == Some(geometry);
                if let Some(gossip) = self.context.gossip.as_ref().filter(|_| wanted) {
                    gossip.publish(EventBody::Length { task, geometry });
                    // None is no quarter: it is a start.
                    gossip.publish(match quarters {
                        0 => EventBody::Start { task },
                        quarters => EventBody::Progress { task, quarters },
                    });
                }
                true
            }
            Err(error) => {
                tracing::debug!(%task, %home, %error, "a home could not be told what is here");
                false
            }
        }
    }
}
