//! The read-only view through which the node's loop looks up the members, the traffic received from
//! them, and the cache.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use darter_store::{BlobStatus, Store};
use darter_swarm::node::{NodeView, StoredBlob};
use darter_swarm::rendezvous;
use darter_tracker::{NodeId, TaskId};
use darter_transport::{Peer, Transport};

use super::Gossip;

/// The [`NodeView`] of an agent.
pub(crate) struct AgentView {
    pub(crate) me: NodeId,
    pub(crate) store: Arc<Store>,
    /// `None` for an agent without the cluster's secret: it has no peers, and is itself the home of
    /// every task.
    pub(crate) gossip_and_transport: Option<(Arc<Gossip>, Transport)>,
}

impl AgentView {
    pub(crate) fn gossip(&self) -> Option<&Gossip> {
        self.gossip_and_transport
            .as_ref()
            .map(|(gossip, _)| &**gossip)
    }

    /// Returns the transport and the address for a peer, or `None` if gossip does not know the
    /// peer.
    pub(crate) fn transport_to(&self, id: NodeId) -> Option<(&Transport, Peer)> {
        let (gossip, transport) = self.gossip_and_transport.as_ref()?;
        let addr = gossip.roster.borrow().other_members.get(&id)?.peer_address;
        Some((transport, Peer { id, addr }))
    }

    /// Returns how much longer than on an idle cluster a member may take to respond.
    pub(crate) fn slack(&self) -> Duration {
        self.gossip_and_transport
            .as_ref()
            .map_or(Duration::ZERO, |(_, transport)| transport.load().slack)
    }

    /// Returns the zone of each member that has one. A zone is identified by a number that stands
    /// for its name.
    pub(crate) fn zones(&self) -> BTreeMap<NodeId, u16> {
        let roster = self.gossip().map(Gossip::current_roster);
        let members = roster
            .iter()
            .flat_map(|roster| roster.other_members.values().chain([&roster.me]));
        // Zone 0 means no zone.
        members
            .filter(|member| member.zone != 0)
            .map(|member| (member.id, member.zone))
            .collect()
    }
}

impl NodeView for AgentView {
    /// Returns the number of members, including this node.
    fn member_count(&self) -> usize {
        let gossip = self.gossip();
        let peer_count = gossip.map_or(0, |gossip| gossip.roster.borrow().other_members.len());
        peer_count + 1
    }

    fn is_member(&self, node: NodeId) -> bool {
        node == self.me || self.transport_to(node).is_some()
    }

    /// Returns the members in their order as homes of `task`. The list is empty without gossip, and
    /// the node then takes itself for the home.
    fn ranked(&self, task: &TaskId) -> Vec<NodeId> {
        let roster = self.gossip().map(Gossip::current_roster);
        let members = roster
            .iter()
            .flat_map(|roster| roster.other_members.values().chain([&roster.me]));
        rendezvous::rank_as_homes(task, members.map(|member| (member.id, member.role)))
    }

    /// Returns the number of packets that have arrived from `node`.
    fn packets_received_from(&self, node: NodeId) -> u64 {
        self.gossip_and_transport
            .as_ref()
            .map_or(0, |(_, transport)| transport.packets_received(node))
    }

    /// Returns the geometry and the pieces that the cache has of a task. Returns `None` if it has
    /// no such blob, or none that it can serve, as when the blob is poisoned.
    fn stored(&self, task: &TaskId) -> Option<StoredBlob> {
        let blob = self.store.find(task)?;
        let status = blob.status();
        matches!(status, BlobStatus::Complete | BlobStatus::Incomplete).then(|| StoredBlob {
            geometry: *blob.geometry(),
            stored_pieces: blob.stored_pieces(),
            is_complete: status == BlobStatus::Complete,
        })
    }
}
