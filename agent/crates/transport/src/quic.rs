//! Sets up the QUIC endpoint for connections between members: its socket, its flow-control windows
//! and its timers.
//!
//! quinn's defaults suit the internet. These settings suit machines that are a millisecond apart.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use darter_tracker::PieceSize;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{
    AckFrequencyConfig, AsyncUdpSocket, ClientConfig, Endpoint, EndpointConfig, IdleTimeout,
    MtuDiscoveryConfig, Runtime as _, ServerConfig, TransportConfig, VarInt,
};
use socket2::{Domain, Protocol, Socket, Type};
use tracing::debug;

use super::identity::CertifyError;
use crate::load::Load;
use crate::weak_socket::WeakSocket;

/// The timeouts of a connection, in one struct so that tests can shorten them.
#[derive(Debug, Clone, Copy)]
pub(super) struct Timing {
    /// The timeout of a TCP handshake. Pieces use QUIC meanwhile.
    pub(super) handshake_timeout: Duration,
    /// It is longer, because a QUIC dial has nothing to fall back to.
    pub(super) quic_handshake_timeout: Duration,
    /// A connection on which nothing has arrived for this long is dead. Callers find silent members
    /// far sooner. A short timeout would only make starved agents repeat their handshakes, and idle
    /// ones send more keep-alives.
    pub(super) connection_timeout: Duration,
    /// A TCP stream on which nothing has arrived for this long is aborted.
    pub(super) silence_timeout: Duration,
    /// The keep-alive interval of a TCP stream.
    pub(super) keep_alive_interval: Duration,
    /// How long a connection without streams stays open. This time covers the gap between the
    /// downloads of two layers of one image. The value applies to the side that has dialled a QUIC
    /// connection. The accepting side and the TCP transport derive their timeouts from it.
    pub(super) unused_timeout: Duration,
}

impl Timing {
    /// The values that an agent uses outside tests.
    pub(super) const DEFAULT: Self = Self {
        handshake_timeout: Duration::from_secs(3),
        quic_handshake_timeout: Duration::from_secs(10),
        connection_timeout: Duration::from_secs(30),
        silence_timeout: Duration::from_secs(5),
        keep_alive_interval: Duration::from_millis(1500),
        unused_timeout: Duration::from_secs(60),
    };

    pub(super) fn under(self, load: Load) -> Self {
        Self {
            handshake_timeout: self.handshake_timeout + load.slack,
            quic_handshake_timeout: self.quic_handshake_timeout + load.slack,
            silence_timeout: self.silence_timeout + load.slack,
            ..self
        }
    }
}

/// Concurrent streams that a peer may open on one connection: enough for the concurrent requests of
/// several pulls. Further streams wait at the peer.
const STREAMS_MAX: u32 = 256;
/// The receive window of one stream. It has space for the bytes that arrive in 30 ms at 1 Gb/s. A
/// piece that exceeds the window does not stall, because it is read as it arrives.
const STREAM_WINDOW_BYTES: u32 = 4 * 1024 * 1024;
/// The largest receive window of a connection. The connection pool (`pool`) gives each connection
/// its share of [`RECEIVE_BUDGET_BYTES`].
const WINDOW_BYTES_MAX: u32 = 8 * 1024 * 1024;
/// The smallest receive window, which every connection has until it is authenticated, and which is
/// the share of each of `CONNECTIONS_MAX` connections. It allows 64 MB/s at a round trip of 1 ms.
const WINDOW_BYTES_MIN: u32 = 64 * 1024;
/// The *receive budget*, which limits the sum of all receive windows, and so the memory for bytes
/// that have arrived but have not been read.
const RECEIVE_BUDGET_BYTES: u32 = 32 * 1024 * 1024;
/// The limit on concurrent connections, dialled and accepted together. At the limit, a new
/// connection replaces one that has no stream, or is rejected if all have streams.
pub(super) const CONNECTIONS_MAX: usize = 512;
/// The limit on the bytes of one connection that are sent but not acknowledged. It matches the
/// peer's largest receive window.
const SEND_WINDOW_BYTES: u64 = 8 * 1024 * 1024;
/// The socket buffer size, if the system permits it. It has space for the packets that arrive at 1
/// Gb/s during 30 ms in which the process is not scheduled.
const SOCKET_BUFFER_BYTES: usize = 4 * 1024 * 1024;
/// The estimate of the round-trip time until the first measurement. The first packet is
/// retransmitted after three times this, so less would multiply the packets of a herd that dials one
/// busy home.
const INITIAL_RTT: Duration = Duration::from_millis(40);
/// The least step of path MTU discovery. It is over half the way from QUIC's 1200 bytes to
/// [`UDP_PAYLOAD_BYTES_MAX`], so that Ethernet costs one probe instead of four.
const MTU_STEP_BYTES_MIN: u16 = 127;
/// The largest UDP payload that path MTU discovery tries. It fits in an Ethernet frame with IPv6.
const UDP_PAYLOAD_BYTES_MAX: u16 = 1452;
/// The largest UDP payload that works with segmentation offload (GSO). quinn 0.11 sends up to ten
/// payloads as one segmented datagram, which may have at most 64 KiB. Larger payloads are silently
/// lost. See `MAX_TRANSMIT_SEGMENTS` in
/// <https://github.com/quinn-rs/quinn/blob/eaec0db4bcb6/quinn/src/connection.rs>
const GSO_PAYLOAD_BYTES_MAX: u16 = 6550;
/// The number of packets that the peer may leave unacknowledged before it must acknowledge at once.
/// The default of one costs CPU time at both ends, with no benefit on a path without long queues.
const ACK_THRESHOLD: u32 = 10;
/// The longest delay of an acknowledgement that [`ACK_THRESHOLD`] does not trigger. Most traffic is
/// single small messages, and the delay lets their acknowledgements travel in a later packet that
/// is sent anyway. The acknowledgement of a piece's last packet is not delayed, because it travels
/// in the packet with which the downloader then closes its side of the stream.
///
/// A higher value would have no effect: quinn-proto 0.11 caps the delay at 25 ms unless the round
/// trip takes longer. See `MIN_AUTOMATIC_ACK_DELAY` in
/// <https://github.com/quinn-rs/quinn/blob/8192ed399a26/quinn-proto/src/connection/ack_frequency.rs>
const ACK_DELAY_MAX: Duration = Duration::from_millis(25);
/// Beyond this many concurrent handshakes, a new peer must first prove its address with a Retry
/// packet (RFC 9000, section 8.1.2). That doubles the packets of a handshake, so the limit has room
/// for the members that dial one home in a rollout.
pub(super) const HANDSHAKES_UNVALIDATED_MAX: usize = 256;
/// Concurrent incoming handshakes. Further ones are ignored, and their peers retry.
pub(super) const HANDSHAKES_MAX: usize = 384;

const _: () = assert!(UDP_PAYLOAD_BYTES_MAX <= GSO_PAYLOAD_BYTES_MAX);
const _: () = assert!(CONNECTIONS_MAX * WINDOW_BYTES_MIN as usize <= RECEIVE_BUDGET_BYTES as usize);
const _: () =
    assert!(STREAM_WINDOW_BYTES <= WINDOW_BYTES_MAX && STREAM_WINDOW_BYTES <= PieceSize::MAX_BYTES);

/// Returns the share of the receive budget for each of `connections`.
pub(super) fn receive_window(connections: usize) -> VarInt {
    let connections = u32::try_from(connections.max(1)).unwrap_or(u32::MAX);
    // The share is rounded down to a power of two, so that it rarely changes as connections come
    // and go.
    let share = 1 << (RECEIVE_BUDGET_BYTES / connections).max(1).ilog2();
    VarInt::from_u32(share.clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX))
}

/// Creates an endpoint on `listen` that accepts connections with the `server` configuration.
pub(super) fn endpoint(listen: SocketAddr, server: ServerConfig) -> io::Result<UdpEndpoint> {
    let socket = quinn::TokioRuntime.wrap_udp_socket(bind_socket(listen)?)?;
    let endpoint = Endpoint::new_with_abstract_socket(
        EndpointConfig::default(),
        Some(server),
        Arc::new(WeakSocket(Arc::downgrade(&socket))),
        Arc::new(quinn::TokioRuntime),
    )?;
    Ok(UdpEndpoint { endpoint, socket })
}

/// A QUIC endpoint and its socket. The endpoint has only a weak reference to the socket.
pub(super) struct UdpEndpoint {
    pub(super) endpoint: Endpoint,
    /// Dropping the socket frees the port at once, even if connections still exist.
    pub(super) socket: Arc<dyn AsyncUdpSocket>,
}

/// Returns the QUIC configuration for accepted connections. If quinn cannot use `tls`, the error is
/// a `CertifyError`, as after a failure to create the agent's certificate.
pub(super) fn server_config(
    tls: rustls::ServerConfig,
    timing: &Timing,
) -> Result<ServerConfig, CertifyError> {
    let mut server = ServerConfig::with_crypto(Arc::new(
        QuicServerConfig::try_from(tls).map_err(|_| CertifyError)?,
    ));
    // Disable migration: members keep their addresses, and a connection must not be redirected.
    server
        .transport_config(transport_config(timing))
        .max_incoming(HANDSHAKES_MAX)
        .migration(false);
    Ok(server)
}

/// Returns the QUIC configuration for dialled connections.
pub(super) fn client_config(
    tls: rustls::ClientConfig,
    timing: &Timing,
) -> Result<ClientConfig, CertifyError> {
    let mut client = ClientConfig::new(Arc::new(
        QuicClientConfig::try_from(tls).map_err(|_| CertifyError)?,
    ));
    client.transport_config(transport_config(timing));
    Ok(client)
}

/// Returns the windows, limits and timers that both sides use.
fn transport_config(timing: &Timing) -> Arc<TransportConfig> {
    let mut mtu_discovery = MtuDiscoveryConfig::default();
    mtu_discovery
        .upper_bound(UDP_PAYLOAD_BYTES_MAX)
        .minimum_change(MTU_STEP_BYTES_MIN);
    let mut acks = AckFrequencyConfig::default();
    acks.ack_eliciting_threshold(VarInt::from_u32(ACK_THRESHOLD))
        .max_ack_delay(Some(ACK_DELAY_MAX));
    let idle_timeout_ms =
        VarInt::from_u32(u32::try_from(timing.connection_timeout.as_millis()).unwrap_or(u32::MAX));

    let mut transport = TransportConfig::default();
    transport
        .max_concurrent_bidi_streams(VarInt::from_u32(STREAMS_MAX))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        // This disables QUIC's unreliable datagrams.
        .datagram_receive_buffer_size(None)
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW_BYTES))
        .receive_window(VarInt::from_u32(WINDOW_BYTES_MIN))
        .send_window(SEND_WINDOW_BYTES)
        .initial_rtt(INITIAL_RTT)
        .mtu_discovery_config(Some(mtu_discovery))
        .ack_frequency_config(Some(acks))
        .max_idle_timeout(Some(IdleTimeout::from(idle_timeout_ms)))
        .keep_alive_interval(Some(timing.connection_timeout * 2 / 3));
    Arc::new(transport)
}

/// Binds a UDP socket with large buffers. An IPv6 socket also serves IPv4.
fn bind_socket(listen: SocketAddr) -> io::Result<std::net::UdpSocket> {
    let socket = Socket::new(
        Domain::for_address(listen),
        Type::DGRAM,
        Some(Protocol::UDP),
    )?;
    if listen.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    // The system may grant less (net.core.rmem_max), which only slows transfers down.
    for (direction, granted) in [
        (
            "receive",
            socket
                .set_recv_buffer_size(SOCKET_BUFFER_BYTES)
                .and_then(|()| socket.recv_buffer_size()),
        ),
        (
            "send",
            socket
                .set_send_buffer_size(SOCKET_BUFFER_BYTES)
                .and_then(|()| socket.send_buffer_size()),
        ),
    ] {
        match granted {
            Ok(bytes) if bytes >= SOCKET_BUFFER_BYTES => {}
            Ok(bytes) => debug!(
                what = direction,
                bytes,
                wanted = SOCKET_BUFFER_BYTES,
                "the UDP buffer is smaller than requested"
            ),
            Err(error) => debug!(what = direction, %error, "the UDP buffer cannot be set"),
        }
    }
    socket.bind(&listen.into())?;
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_windows_of_any_number_of_connections_fit_into_the_receive_budget() {
        for connections in 1..=CONNECTIONS_MAX {
            let share = receive_window(connections).into_inner();
            assert!(
                share * connections as u64 <= u64::from(RECEIVE_BUDGET_BYTES),
                "{connections} x {share}"
            );
        }
        assert_eq!(receive_window(0), receive_window(1));
        assert_eq!(receive_window(1).into_inner(), u64::from(WINDOW_BYTES_MAX));
        assert_eq!(
            receive_window(CONNECTIONS_MAX).into_inner(),
            u64::from(WINDOW_BYTES_MIN)
        );
    }
}
