//! The UDP socket, and the TCP tunnels that replace it on networks that drop UDP. Both serve IPv4
//! and IPv6 when they listen on all addresses.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use darter_swarm::membership::TcpTransmit;
use darter_transport::{DatagramTunnels, TunnelDatagram};
use socket2::{Domain, Protocol, Type};
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

/// The requested kernel buffer size. It holds one 1200-byte datagram, with overhead, from each of a
/// thousand members. That many may arrive while a node is briefly busy, if all members join the
/// cluster through its address.
const BUFFER_BYTES: usize = 4 * 1024 * 1024;

pub(super) struct GossipSocket {
    udp: UdpSocket,
    /// Whether this is an IPv6 socket, which needs IPv4 addresses in their mapped form.
    v6: bool,
}

impl GossipSocket {
    pub(super) fn bind(listen: SocketAddr) -> io::Result<Self> {
        let socket = socket2::Socket::new(
            Domain::for_address(listen),
            Type::DGRAM,
            Some(Protocol::UDP),
        )?;
        if listen.is_ipv6() && listen.ip().is_unspecified() {
            socket.set_only_v6(false)?;
        }
        // The kernel may silently grant less. An error is not fatal either.
        for result in [
            socket.set_recv_buffer_size(BUFFER_BYTES),
            socket.set_send_buffer_size(BUFFER_BYTES),
        ] {
            if let Err(error) = result {
                tracing::debug!(%error, "the gossip socket keeps its small buffers");
            }
        }
        socket.set_nonblocking(true)?;
        socket.bind(&listen.into())?;
        Ok(Self {
            udp: UdpSocket::from_std(socket.into())?,
            v6: listen.is_ipv6(),
        })
    }

    pub(super) fn local_addr(&self) -> io::Result<SocketAddr> {
        self.udp.local_addr()
    }

    /// Waits for a datagram. Cancel safe.
    pub(super) async fn receive(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        let (length, from) = self.udp.recv_from(buffer).await?;
        Ok((length, canonical(from)))
    }

    /// Returns the next datagram if one has arrived.
    pub(super) fn try_receive(&self, buffer: &mut [u8]) -> Option<(usize, SocketAddr)> {
        let (length, from) = self.udp.try_recv_from(buffer).ok()?;
        Some((length, canonical(from)))
    }

    /// Sends a datagram, waiting only for space in the kernel's queue. Delivery is not confirmed.
    pub(super) async fn send(&self, to: SocketAddr, datagram: &[u8]) {
        let to = match to.ip() {
            IpAddr::V4(ip) if self.v6 => SocketAddr::new(ip.to_ipv6_mapped().into(), to.port()),
            _ => to,
        };
        if let Err(error) = self.udp.send_to(datagram, to).await {
            tracing::debug!(%error, %to, "a gossip datagram was not sent");
        }
    }
}

/// Gossip over TCP. It uses the same port number as the UDP socket.
pub(super) struct GossipTunnels {
    tunnels: Arc<DatagramTunnels>,
    received: mpsc::Receiver<TunnelDatagram>,
    _listener: Option<AbortOnDropHandle<()>>,
}

impl GossipTunnels {
    /// Listens on TCP at `local`, the UDP socket's address. If the port is taken, this node can
    /// still open tunnels to others.
    pub(super) fn bind(local: SocketAddr) -> Self {
        let (tunnels, received) = DatagramTunnels::new(local);
        let listener = tunnels.clone().listen().inspect_err(|error| {
            tracing::warn!(
                %error,
                "cannot listen for gossip on TCP at {local}, so members need UDP to reach this node"
            );
        });
        Self {
            tunnels,
            received,
            _listener: listener.ok(),
        }
    }

    /// Waits for a datagram. Returns `None` at once if `this` is `None`, which means that gossip
    /// over TCP is disabled. Cancel safe.
    pub(super) async fn receive(this: Option<&mut Self>) -> Option<TunnelDatagram> {
        this?.received.recv().await
    }

    /// Queues a datagram on the tunnel whose remote address is `via` if that is open, or else on a
    /// new tunnel to `to`. Delivery is not confirmed.
    pub(super) fn send(
        &self,
        TcpTransmit {
            connection_address: via,
            to,
            datagram,
        }: &TcpTransmit,
    ) {
        if !self.tunnels.send(*via, datagram) {
            self.tunnels.dial(*to);
            self.tunnels.send(*to, datagram);
        }
    }
}

/// Converts an IPv4-mapped address from a dual-stack socket to plain IPv4.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}
