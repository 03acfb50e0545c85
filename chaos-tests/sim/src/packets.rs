//! The packets between nodes, if the scenario has `--cores`: one for each message, and the
//! acknowledgements and keepalives that an agent adds. They are then the only signs of life.
//!
//! The durations are those of the agent's QUIC transport.

use std::collections::BTreeSet;

use darter_swarm::node::NodeMessage;
use darter_swarm::times;

use super::agenda::{MILLISECOND, Nanos, SECOND, nanos};
use super::event::{LayerNumber, NodeNumber, SimEvent};
use super::world::SimWorld;

/// How long an acknowledgement waits for a packet that can carry it.
const ACK_DELAY: Nanos = 25 * MILLISECOND;

/// A connection without packets for this long gets a keepalive.
const PING_AFTER: Nanos = 1500 * MILLISECOND;

/// A connection on which nothing has arrived for this long is dead.
pub(crate) const IDLE: Nanos = 5 * SECOND;

/// A connection without messages for this long is closed.
const UNUSED: Nanos = 60 * SECOND;

/// What a packet carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Packet {
    /// A message.
    Message,
    /// Bytes of an upload. One packet per pulse stands for all of them.
    Data,
    /// Only a sign of life.
    Keepalive,
    /// Only an acknowledgement.
    Ack,
    /// The end of a dead connection.
    Close,
}

/// One end of a connection.
#[derive(Default)]
pub(crate) struct Connection {
    pub(crate) packets_received: u64,
    sent_at: Nanos,
    received_at: Nanos,
    message_at: Nanos,
    owes_ack: bool,
    /// The layers for which the peer waits for a turn.
    awaited_turns: BTreeSet<LayerNumber>,
}

impl Connection {
    fn needs_keepalive(&self, now: Nanos) -> bool {
        let is_awaited = !self.awaited_turns.is_empty();
        is_awaited && now >= self.sent_at + nanos(times::SIGN_OF_LIFE)
            || now >= self.sent_at.max(self.received_at) + PING_AFTER
    }
}

impl SimWorld {
    /// Runs the timers of a node's connections, once per pulse.
    pub(crate) fn pulse_connections(&mut self, node: NodeNumber) {
        let now = self.now;
        let this = &mut self.nodes[node as usize];
        let flows = this.serving.values();
        let flows = flows.filter_map(|(flow, _)| self.links.flow(*flow));
        let receivers: Vec<_> = flows.map(|flow| flow.to).collect();
        let mut due = Vec::new();
        this.connections.retain(|peer, connection| {
            if now >= connection.received_at + IDLE {
                due.push((*peer, Packet::Close));
            } else if receivers.contains(peer) && now >= connection.sent_at + nanos(times::PULSE) {
                due.push((*peer, Packet::Data));
            } else if now >= connection.message_at + UNUSED {
                return false;
            } else if connection.needs_keepalive(now) {
                due.push((*peer, Packet::Keepalive));
            }
            true
        });
        for (peer, packet) in due {
            self.send_packet(node, peer, packet);
            if packet == Packet::Close {
                self.disconnect(node, peer);
            }
        }
        self.after(nanos(times::PULSE), SimEvent::PulseConnections(node));
    }

    /// Sends an acknowledgement, unless another packet has carried it.
    pub(crate) fn ack_due(&mut self, node: NodeNumber, peer: NodeNumber) {
        let connection = self.nodes[node as usize].connections.get(&peer);
        if connection.is_some_and(|connection| connection.owes_ack) {
            self.send_packet(node, peer, Packet::Ack);
        }
    }

    fn send_packet(&mut self, node: NodeNumber, to: NodeNumber, packet: Packet) {
        self.record_sent(node, to, packet);
        self.send(0, SimEvent::Packet(to, node, packet));
    }

    /// Counts a packet that a node sends, and charges the node for it.
    pub(crate) fn record_sent(&mut self, node: NodeNumber, to: NodeNumber, packet: Packet) {
        let now = self.now;
        self.peer_traffic.messages += u64::from(packet == Packet::Message && node != to);
        let Some(connection) = self.connection(node, to, packet) else {
            return;
        };
        (connection.sent_at, connection.owes_ack) = (now, false);
        self.peer_traffic.packets += 1;
        self.peer_traffic.keepalives += u64::from(packet == Packet::Keepalive);
        self.charge_packet(node);
    }

    /// Does the same for a packet that a node receives.
    pub(crate) fn record_received(&mut self, node: NodeNumber, from: NodeNumber, packet: Packet) {
        let now = self.now;
        let Some(connection) = self.connection(node, from, packet) else {
            return;
        };
        connection.packets_received += 1;
        connection.received_at = now;
        if packet == Packet::Close {
            self.disconnect(node, from);
        } else if packet != Packet::Ack && !std::mem::replace(&mut connection.owes_ack, true) {
            self.after(ACK_DELAY, SimEvent::AckDue(node, from));
        }
        self.charge_packet(node);
    }

    /// Tracks whether `requester` waits for a turn of `holder`, from a message of either.
    pub(crate) fn track_turn(
        &mut self,
        holder: NodeNumber,
        requester: NodeNumber,
        layer: LayerNumber,
        message: &NodeMessage,
    ) {
        let connections = &mut self.nodes[holder as usize].connections;
        match (connections.get_mut(&requester), message) {
            (Some(connection), NodeMessage::RequestTurn(_)) => {
                connection.awaited_turns.insert(layer);
            }
            (Some(connection), _) => _ = connection.awaited_turns.remove(&layer),
            (None, _) => {}
        }
    }

    /// Tells a node that its connection to a peer has died.
    pub(crate) fn disconnect(&mut self, node: NodeNumber, peer: NodeNumber) {
        self.nodes[node as usize].connections.remove(&peer);
        self.peer_traffic.disconnections += 1;
        let peer = self.nodes[peer as usize].id;
        let now = self.instant();
        self.with(node, |core, view| core.handle_disconnected(peer, view, now));
    }

    /// Returns the connection that carries a packet. Only a message opens one.
    fn connection(
        &mut self,
        node: NodeNumber,
        peer: NodeNumber,
        packet: Packet,
    ) -> Option<&mut Connection> {
        self.scenario.cores.filter(|_| node != peer)?;
        let connections = &mut self.nodes[node as usize].connections;
        if packet != Packet::Message {
            return connections.get_mut(&peer);
        }
        let connection = connections.entry(peer).or_insert_with(|| Connection {
            received_at: self.now,
            ..Connection::default()
        });
        connection.message_at = self.now;
        Some(connection)
    }
}
