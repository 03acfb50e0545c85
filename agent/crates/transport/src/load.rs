//! What the transport knows of the load on its peers. A handshake that is given up and repeated, or
//! raced by another, makes a busy peer busier.

use std::time::Duration;

/// The circumstances with which the transport's timeouts grow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// The size of the cluster. All members may dial one peer at once.
    pub member_count: usize,
    /// How much longer than on an idle cluster a peer may take to respond.
    pub slack: Duration,
}
