//! The tracker through which an agent's `darter_swarm::node::Node` calls homes: each call travels
//! to its home over the transport, or into a queue if the home is this node.

use std::sync::Arc;
use std::time::Duration;

use darter_swarm::wire::{Call, Reply};
use darter_tracker::{NodeId, TrackerError};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::gossip::view::AgentView;
use crate::messages::{tracker_by_messages, unreachable_home_error};
use crate::peer;

/// The timeout after which the stream of an unanswered call is closed. It only frees the stream,
/// because the `Node` has given up on the call before then.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// A call for which this node is itself the home, with the channel for its reply.
pub(super) type CallToOwnHome = (Call, oneshot::Sender<Reply>);

/// The [`darter_tracker::Tracker`] that sends calls to other members.
pub(super) struct WireTracker {
    /// This node's view of the cluster, which has its own ID and the transports to its peers.
    pub(super) node_view: Arc<AgentView>,
    /// The queue for the calls whose home is this node. It does not fill up, because the node's
    /// loop takes each such call out right after starting it.
    pub(super) own_home: mpsc::Sender<CallToOwnHome>,
}

impl WireTracker {
    /// Sends a call of any kind to a home, and returns the home's reply.
    pub(super) async fn call(&self, home: NodeId, call: Call) -> Result<Reply, TrackerError> {
        if home == self.node_view.me {
            let (reply_sender, reply) = oneshot::channel();
            let queued = self.own_home.try_send((call, reply_sender));
            queued.map_err(|_| TrackerError::Overloaded)?;
            return reply.await.map_err(unreachable_home_error);
        }
        let transport_and_peer = self
            .node_view
            .transport_to(home)
            .ok_or("it is not a known member");
        let (transport, peer) = transport_and_peer.map_err(unreachable_home_error)?;
        let reply = timeout(CALL_TIMEOUT, peer::call(transport, peer, call)).await;
        let reply = reply.map_err(|_| unreachable_home_error("no answer in time"))?;
        reply.map_err(unreachable_home_error)
    }
}

// This implements the five methods of `Tracker` through `WireTracker::call`.
tracker_by_messages!(WireTracker);
