//! What the transport knows of the load on its peers. A handshake that is given up and repeated, or
//! raced by another, makes a busy peer busier.

use std::time::Duration;

/// The times by which timeouts grow. Both are zero in a small, idle cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// How long a peer may need if all members contact it at once.
    pub herd_time: Duration,
    /// How much longer than on an idle cluster any peer may take to respond.
    pub slack: Duration,
}

impl Load {
    /// The extra time for a peer that all members may be contacting.
    #[must_use]
    pub fn allowance(self) -> Duration {
        self.herd_time + self.slack
    }
}
