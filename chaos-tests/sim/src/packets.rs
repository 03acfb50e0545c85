//! The packets between nodes, if the scenario has `--cores`: one for each message, and the
//! acknowledgements and keepalives that an agent adds. They are then the only signs of life.
//!
//! The durations are those of the agent's QUIC transport.

use darter_swarm::times;

use super::agenda::{MILLISECOND, Nanos, SECOND, nanos};
use super::connection::{Connection, Packet};
use super::event::{NodeNumber, SimEvent};
use super::world::SimWorld;

/// How long an acknowledgement waits for a packet that can carry it.
const ACK_DELAY: Nanos = 25 * MILLISECOND;

/// A connection without packets for this long gets a keepalive.
const PING_AFTER: Nanos = 20 * SECOND;

/// A connection on which nothing has arrived for this long is dead.
pub(crate) const IDLE: Nanos = 30 * SECOND;

/// A connection without messages for this long is closed.
const UNUSED: Nanos = 60 * SECOND;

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
            } else if now >= connection.sent_at.max(connection.received_at) + PING_AFTER {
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

    pub(crate) fn send_packet(&mut self, node: NodeNumber, to: NodeNumber, packet: Packet) {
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
        self.peer_traffic.keepalives +=
            u64::from(matches!(packet, Packet::Keepalive | Packet::Probe));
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

    /// Tells a node that its connection to a peer has died.
    pub(crate) fn disconnect(&mut self, node: NodeNumber, peer: NodeNumber) {
        self.nodes[node as usize].connections.remove(&peer);
        self.peer_traffic.disconnections += 1;
        let peer = self.nodes[peer as usize].id;
        let now = self.instant();
        self.with(node, |core, view| core.handle_disconnected(peer, view, now));
    }

    /// Returns the connection that carries a packet. Only a message or a probe opens one.
    fn connection(
        &mut self,
        node: NodeNumber,
        peer: NodeNumber,
        packet: Packet,
    ) -> Option<&mut Connection> {
        self.scenario.cores.filter(|_| node != peer)?;
        let connections = &mut self.nodes[node as usize].connections;
        if !matches!(packet, Packet::Message | Packet::Probe) {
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
