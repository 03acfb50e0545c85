//! Lets tokio tasks outside the node's loop call homes. Each call passes through the loop, which
//! applies a timeout to it and so learns which members respond. [`tags`] resolves image tags at
//! their homes.

pub mod tags;

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;

use darter_common::clock;
use darter_metrics::Metrics;
use darter_swarm::node::{NodeView as _, Reachability, SearchProgress};
use darter_swarm::times;
use darter_swarm::wire::{Call, Reply};
use darter_tracker::{Geometry, NodeId, TaskId, TrackerError};
use futures_util::StreamExt as _;
use tokio::sync::{broadcast, mpsc, oneshot, watch};

use super::search::HolderSearch;
use super::view::AgentView;
use crate::messages::{tracker_by_messages, unreachable_home_error};

/// The limit on the blobs of one manifest to whose homes [`GossipTracker::preconnect`] connects in
/// advance. It is more blobs than a client requests at once, and keeps a manifest with a thousand
/// layers from causing a thousand handshakes.
const PRECONNECTED_BLOBS_MAX: usize = 16;

/// An input to the node's loop.
pub(crate) enum TrackerEvent {
    /// A call to a home, with the channel for its reply.
    Call(NodeId, Box<Call>, oneshot::Sender<Reply>),
    /// A caller has stopped waiting, and has closed the channel for its reply.
    CallAbandoned,
    /// A member has answered a probe.
    ProbeAnswered(NodeId),
}

/// The [`darter_tracker::Tracker`] whose homes are the members that gossip has found.
#[derive(Clone)]
pub struct GossipTracker {
    pub(crate) node_view: Arc<AgentView>,
    pub(crate) search: Arc<HolderSearch>,
    /// Tells subscribers within this agent when a member reports that it has completed a task whose
    /// home is this node.
    pub(crate) completed: broadcast::Sender<(TaskId, Geometry)>,
    pub(crate) events: mpsc::Sender<TrackerEvent>,
    /// The loop's latest knowledge of which members respond.
    pub(crate) reachability: watch::Receiver<Reachability>,
    pub(crate) metrics: Arc<Metrics>,
}

impl GossipTracker {
    /// Returns the homes to try for a task, best first. A member that has not answered a call is
    /// skipped for up to `times::STALE`. This node is the last resort. While this node is isolated
    /// (see [`Self::is_isolated`]), the list is empty.
    #[must_use]
    pub fn homes(&self, task: &TaskId) -> Vec<NodeId> {
        let reachability = self.reachability.borrow().clone();
        reachability.homes_unless_isolated(self.node_view.me, task, &*self.node_view, clock::now())
    }

    /// Returns the first of [`Self::homes`].
    #[must_use]
    pub fn home(&self, task: &TaskId) -> Option<NodeId> {
        self.homes(task).first().copied()
    }

    /// Connects to the homes of tasks that may be requested soon, so that the first call needs no
    /// handshake. Nothing is sent about the tasks. A failure is only logged. If a home does not
    /// respond, the later calls to it will detect that.
    pub async fn preconnect(&self, tasks: &[TaskId]) {
        let homes = tasks
            .iter()
            .take(PRECONNECTED_BLOBS_MAX)
            .filter_map(|task| self.home(task));
        // Only the packets on live connections are counted, so 0 means that there is no connection.
        let not_connected: BTreeSet<NodeId> = homes
            .filter(|home| self.node_view.packets_received_from(*home) == 0)
            .collect();
        // Opening a stream sets up the connection. The stream itself is dropped unused.
        let dials = not_connected
            .into_iter()
            .filter_map(|home| self.node_view.transport_to(home))
            .map(|(transport, peer)| transport.open(peer));
        for dialled in futures_util::future::join_all(dials).await {
            if let Err(error) = dialled {
                tracing::debug!(%error, "no connection to a home yet");
            }
        }
    }

    /// Subscribes to members' reports that they have completed a task whose home is this node.
    #[must_use]
    pub fn subscribe_to_completed_tasks(&self) -> broadcast::Receiver<(TaskId, Geometry)> {
        self.completed.subscribe()
    }

    /// Asks all members for a complete copy of a task, and returns its length. Returns `None` if no
    /// member reports one within [`times::SILENCE`].
    pub(crate) async fn search_cluster_for_length(&self, task: TaskId) -> Option<u64> {
        let search = self.search.find(task, self.node_view.me);
        let mut search = pin!(search.take_until(tokio::time::sleep(times::SILENCE)));
        loop {
            match search.next().await? {
                SearchProgress::Holder(holder) if holder.have.is_full() => {
                    return Some(holder.geometry.length());
                }
                SearchProgress::Holder(_) | SearchProgress::VerifyingRuntimeBlob => {}
                // Members that have failed to answer an earlier search are not waited for.
                SearchProgress::ResponsiveMembersAnswered | SearchProgress::Over => return None,
            }
        }
    }

    /// Returns whether this node is isolated: it has failed to reach several members in a row, and
    /// so uses only the upstream. That lasts until a member responds, or a backoff has passed.
    #[must_use]
    pub fn is_isolated(&self) -> bool {
        self.reachability
            .borrow()
            .isolation
            .is_isolated(clock::now())
    }

    /// Returns how many times this node has isolated itself.
    #[must_use]
    pub fn isolation_count(&self) -> u64 {
        self.metrics.isolations.get()
    }

    /// Waits until this node is isolated, and then until it no longer is. An isolation ends when a
    /// member responds, or when this node is due to try the members again.
    pub async fn wait_for_isolation_and_its_end(&self) {
        let mut reachability = self.reachability.clone();
        let is_isolated =
            |reachability: &Reachability| reachability.isolation.is_isolated(clock::now());
        loop {
            let ends_at = reachability
                .wait_for(is_isolated)
                .await
                .map(|reachability| reachability.isolation.period_end());
            let Ok(Some(ends_at)) = ends_at else {
                // The node has stopped.
                return std::future::pending().await;
            };
            let isolation_changed = reachability
                .wait_for(|reachability| reachability.isolation.period_end() != Some(ends_at));
            let _ = tokio::time::timeout_at(ends_at.into(), isolation_changed).await;
            // A second isolation may have started in the meantime.
            if !self.is_isolated() {
                return;
            }
        }
    }

    /// Passes a call to the node's loop, and waits for the home's reply.
    async fn call(&self, home: NodeId, call: Call) -> Result<Reply, TrackerError> {
        let (reply_sender, reply) = oneshot::channel();
        let event = TrackerEvent::Call(home, Box::new(call), reply_sender);
        // If the loop has ended, the event is dropped, and waiting for the reply fails below.
        let _ = self.events.send(event).await;
        let mut pending = PendingReply {
            reply,
            events: &self.events,
        };
        match (&mut pending.reply).await {
            Ok(Reply::Failed(error)) => Err(error),
            Ok(reply) => Ok(reply),
            Err(_) => Err(unreachable_home_error("the agent is stopping")),
        }
    }
}

/// A caller's wait for a home's reply. If it is dropped before the reply has come, it tells the
/// node's loop that the call is abandoned.
struct PendingReply<'a> {
    reply: oneshot::Receiver<Reply>,
    events: &'a mpsc::Sender<TrackerEvent>,
}

impl Drop for PendingReply<'_> {
    fn drop(&mut self) {
        if !self.reply.is_terminated() {
            self.reply.close();
            // If the queue of events is full, the loop ends the call at its timeout instead.
            let _ = self.events.try_send(TrackerEvent::CallAbandoned);
        }
    }
}

// Implements the methods of `Tracker` on top of `GossipTracker::call`.
tracker_by_messages!(GossipTracker);
