//! The identity and address of a peer.

use std::net::SocketAddr;

use darter_tracker::NodeId;

/// A member to which this node can connect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Peer {
    /// The member that the handshake must authenticate.
    pub id: NodeId,
    /// The address to dial.
    pub addr: SocketAddr,
}

/// Converts an IPv4-mapped address to plain IPv4.
pub(crate) fn unmap_ipv4(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}
