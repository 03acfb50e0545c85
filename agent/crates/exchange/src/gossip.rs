//! Gossips who the members are, and which of them hold which tasks. This module supplies the
//! socket, the clock and the randomness for [`darter_swarm::membership`] and
//! [`darter_swarm::holdings`].
//!
//! One tokio task owns all state. In `drive`, that *gossip task* feeds datagrams, deadlines and
//! requests to the membership state machine, and executes its outputs. The [`Gossip`] handle only
//! reads the state that the gossip task publishes, or sends that task a request.
//!
//! - `socket` has the UDP socket, and the TCP tunnels for networks that drop UDP.
//! - `join_status` tells the operator when this node finds no other member.
//! - `search` asks all members for the holders of a task.
//! - [`tracker`] lets other tokio tasks call homes.
//! - `view` is the one read-only view through which the node's loop looks up both the members and
//!   this node's stored blobs.
//!
//! To *announce* a task is to gossip that this node has or pulls it. A task's home lets only three
//! nodes do so, so that gossip does not grow with the cluster. Discovery supplies the *bootstrap
//! addresses*, which this node contacts to join the cluster. Pulls detect dead members with their
//! own timeouts, and do not wait for gossip.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use darter_discovery::Seeds;
use darter_metrics::Metrics;
use darter_swarm::membership::MembershipError;
use darter_swarm::rendezvous;
use darter_tracker::{Geometry, NodeId, Role, TaskId};
use tokio::sync::{Mutex, broadcast, mpsc, watch};
use tokio_util::task::AbortOnDropHandle;

pub(crate) mod search;
pub mod tracker;
pub(crate) mod view;

mod drive;
mod join_status;
mod socket;

pub use darter_swarm::membership::{Member, MembershipEvent, Roster};
pub use join_status::AloneStatus;

use drive::{GossipCommand, GossipState};

/// The longest time that leaving the cluster takes, regardless of the network.
pub const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// The gossip configuration.
#[derive(Debug, Clone)]
pub struct GossipSettings {
    /// The listen address. Port 0 picks a free port.
    pub listen: SocketAddr,
    /// The address at which other members reach this node.
    pub advertise: IpAddr,
    /// Whether the agent detected `advertise` itself. If so, gossip may replace it with the local
    /// address from which this node reaches the bootstrap addresses.
    pub advertise_is_detected: bool,
    /// Whether gossip uses TCP where UDP is dropped.
    pub falls_back_to_tcp: bool,
    /// The port on which this node serves peers.
    pub peer_port: u16,
    /// Whether this node is a seed or an ordinary member.
    pub role: Role,
    /// The [`zone_number`] of this node's zone, or 0 for no zone.
    pub zone: u16,
}

/// Returns the number that represents `node.zone` in gossip. It is never 0, which means no zone.
/// If the numbers of two zones collide, the only effect is that members treat them as one zone.
#[must_use]
pub fn zone_number(name: &str) -> u16 {
    let hash = blake3::hash(name.as_bytes());
    u16::from_le_bytes([hash.as_bytes()[0], hash.as_bytes()[1]]).max(1)
}

/// The reason gossip failed to start. Nothing is left running.
#[derive(Debug, thiserror::Error)]
pub enum GossipError {
    /// The address is in use or does not belong to this host. The operator has to fix it.
    #[error("cannot listen for gossip at {address}")]
    Bind {
        /// The requested address.
        address: SocketAddr,
        /// The error from the operating system.
        source: io::Error,
    },
    /// The advertised address cannot receive packets. This is a configuration error.
    #[error("{0} is not an address at which other members can reach this node")]
    Advertise(IpAddr),
    /// The system's random number generator failed.
    #[error("the system's random number generator failed")]
    Randomness,
    /// The membership state machine could not be created, because the crypto library failed.
    #[error(transparent)]
    Membership(#[from] MembershipError),
}

/// A handle to the gossip task. Dropping it stops that tokio task without notifying other members;
/// [`Self::leave`] shuts down gracefully.
pub struct Gossip {
    bound_address: SocketAddr,
    commands: mpsc::Sender<GossipCommand>,
    roster: watch::Receiver<Arc<Roster>>,
    state: GossipState,
    membership_events: broadcast::Sender<MembershipEvent>,
    metrics: Arc<Metrics>,
    /// Discovery calls these addresses seeds. They have nothing to do with a member's role as a
    /// seed.
    bootstrap_addresses: Seeds,
    /// The gossip task. `None` after `leave` or `abort`.
    gossip_task: Mutex<Option<AbortOnDropHandle<()>>>,
}

impl Gossip {
    /// Returns the address that the socket is bound to.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.bound_address
    }

    /// Returns a receiver that always has the current live members.
    #[must_use]
    pub fn roster(&self) -> watch::Receiver<Arc<Roster>> {
        self.roster.clone()
    }

    /// Whether `peer` is known to be in another zone than this node. It is `false` if either has no
    /// `node.zone`, although the swarm treats all such members as one further zone.
    pub(crate) fn is_in_other_zone(&self, peer: NodeId) -> bool {
        let roster = self.roster.borrow();
        let own_zone = roster.me.zone;
        let peer_zone = roster
            .other_members
            .get(&peer)
            .map_or(0, |member| member.zone);
        own_zone != 0 && peer_zone != 0 && own_zone != peer_zone
    }

    /// Returns the current live members.
    pub(crate) fn current_roster(&self) -> Arc<Roster> {
        self.roster.borrow().clone()
    }

    /// Returns how long this node has been alone, the bootstrap addresses that it tries, and the
    /// discovery sources that yield no address. Returns `None` while a peer is known.
    #[must_use]
    pub fn alone_status(&self) -> Option<AloneStatus> {
        let since = *self.state.alone_since.borrow();
        since.map(|since| {
            AloneStatus::new(
                since,
                &self.bootstrap_addresses,
                self.roster.borrow().me.gossip_address,
                *self.state.other_version_at.borrow(),
            )
        })
    }

    /// Returns the members whose latest gossip came over TCP, because their UDP datagrams were
    /// dropped or late. They share pieces like any other member.
    #[must_use]
    pub fn members_over_tcp(&self) -> BTreeSet<NodeId> {
        self.state.members_over_tcp.borrow().clone()
    }

    /// Subscribes to future events. A lagging receiver misses the oldest events and gets an error.
    #[must_use]
    pub fn subscribe_to_membership(&self) -> broadcast::Receiver<MembershipEvent> {
        self.membership_events.subscribe()
    }

    /// Announces how much of a task this node has, in `quarters` of its pieces: from 0 (started) to
    /// 4 (complete). The announcement is dropped if it exceeds the rate that
    /// [`darter_swarm::announce`] allows, or if the gossip task's queue is full.
    pub fn announce(&self, task: TaskId, geometry: Geometry, quarters: u8) {
        let command = GossipCommand::Announce(task, geometry, quarters);
        if self.commands.try_send(command).is_err() {
            self.metrics.gossip_events_dropped.inc();
        }
    }

    /// Withdraws this node's announcement of a task, if it has made one.
    pub async fn withdraw_announcement(&self, task: TaskId) {
        // An error means that the gossip task has ended, so no member can be told of the
        // withdrawal.
        let _ = self.commands.send(GossipCommand::Withdraw(task)).await;
    }

    /// Sets this node's zone number, and tells the other members. It is meant for a zone that
    /// becomes known only after startup.
    pub async fn set_zone(&self, zone: u16) {
        // An error means that the gossip task has ended, so no member can be told.
        let _ = self.commands.send(GossipCommand::SetZone(zone)).await;
    }

    /// Returns the other live members that have announced `task`, with their progress in
    /// quarters: 0 is started, 4 is complete.
    #[must_use]
    pub fn announced_quarters_by_peer(&self, task: &TaskId) -> Vec<(NodeId, u8)> {
        let mut holders = self
            .state
            .holdings
            .borrow()
            .announced_quarters_by_member(task);
        let roster = self.roster.borrow();
        holders.retain(|(node, _)| roster.other_members.contains_key(node));
        holders
    }

    /// Returns whether `node`, which may be this one, has announced that it holds or pulls `task`.
    pub(crate) fn has_announced(&self, node: NodeId, task: &TaskId) -> bool {
        let holdings = self.state.holdings.borrow();
        holdings.quarters_announced_by(node, task).is_some()
    }

    /// Returns how many quarters of each task the other live members have announced. A member is
    /// identified by the address of its peer port.
    #[must_use]
    pub fn progress_by_task(&self) -> BTreeMap<TaskId, BTreeMap<SocketAddr, u8>> {
        let holdings = self.state.holdings.borrow();
        let roster = self.roster.borrow();
        let with_peer_address =
            |(node, quarters)| Some((roster.other_members.get(&node)?.peer_address, quarters));
        let tasks = holdings.tasks().map(|(task, holders)| {
            (
                task,
                holders.into_iter().filter_map(with_peer_address).collect(),
            )
        });
        tasks
            .filter(|(_, holders): &(TaskId, BTreeMap<_, _>)| !holders.is_empty())
            .collect()
    }

    /// Returns the `HOME_CANDIDATE_COUNT` members that rank highest as homes of `task`, best first,
    /// each by the address of its peer port. This node may be among them, and so may members that
    /// do not respond.
    #[must_use]
    pub fn ranked_home_addresses(&self, task: &TaskId) -> Vec<SocketAddr> {
        let roster = self.roster.borrow();
        let mut members = roster.other_members.clone();
        members.insert(roster.me.id, roster.me);
        let ranked = crate::members::in_rendezvous_order(&members, task).into_iter();
        ranked
            .take(rendezvous::HOME_CANDIDATE_COUNT)
            .map(|member| member.peer_address)
            .collect()
    }

    /// Returns the piece layout of `task`, if a member has announced it.
    #[must_use]
    pub fn geometry(&self, task: &TaskId) -> Option<Geometry> {
        self.state.holdings.borrow().geometry(task)
    }

    /// Tells the other members that this node is leaving, and closes the socket. Takes at most
    /// `LEAVE_TIMEOUT`. Calling it again does nothing.
    pub async fn leave(&self) {
        let Some(mut gossip_task) = self.gossip_task.lock().await.take() else {
            return;
        };
        let leaving = async {
            if self.commands.send(GossipCommand::Leave).await.is_ok()
                && let Err(error) = (&mut gossip_task).await
            {
                tracing::error!(%error, "gossip had failed");
            }
        };
        if tokio::time::timeout(LEAVE_TIMEOUT, leaving).await.is_err() {
            tracing::warn!("other members may not have been notified that this node is leaving");
        }
    }

    /// Stops gossip without notifying the other members, as a crash would.
    pub async fn abort(&self) {
        // Dropping the `AbortOnDropHandle` stops the gossip task.
        self.gossip_task.lock().await.take();
    }
}

#[cfg(test)]
mod tests;
