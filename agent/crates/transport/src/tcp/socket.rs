//! Creates the TCP sockets between members, and sets their socket options.

use std::io;
use std::net::SocketAddr;

use socket2::{Domain, Protocol, SockRef, Socket, Type};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::Duration;

use crate::quic::Timing;

/// The length of the kernel's accept queue. While the queue is full, the kernel of a connecting
/// peer retries.
const BACKLOG: u32 = 128;

/// The size of the receive buffer of accepted connections. Only the dialling side opens streams, so
/// an accepted connection receives only requests, of up to [`crate::FRAME_BYTES_MAX`].
///
/// Dialled connections, which this agent has opened, use the kernel's autotuning (up to
/// `net.ipv4.tcp_rmem`), because a fixed size would be capped at `net.core.rmem_max`, which is too
/// small for a fast network. A large buffer is safe for a dialled connection, because it receives
/// only data that this agent has requested.
const ACCEPTED_BUFFER_BYTES: usize = 128 * 1024;

/// The number of TCP keep-alive probes that an idle connection sends to an unresponsive host. They
/// are spread over `Timing::connection_timeout`, after which the connection counts as dead.
const KEEP_ALIVE_PROBES: u32 = 3;

/// The delay after a failed accept, as when the process has no free file descriptor.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Listens on `address`. An unspecified IPv6 address also accepts IPv4.
pub(crate) fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::STREAM,
        Some(Protocol::TCP),
    )?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    // Allow binding while the connections of an earlier agent process linger on the port.
    socket.set_reuse_address(true)?;
    // Accepted sockets inherit the buffer size from the listener.
    socket.set_recv_buffer_size(ACCEPTED_BUFFER_BYTES)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG.cast_signed())?;
    TcpListener::from_std(socket.into())
}

/// Accepts the next connection. After an error, it tries again without limit.
pub(super) async fn accept(listener: &TcpListener) -> (TcpStream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(error) => tracing::debug!(%error, "a TCP connection was not accepted"),
        }
        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
    }
}

/// Connects to `remote`. The source IP address is that of `listen_address`, on which this agent
/// listens, unless that is a wildcard or of the other address family.
pub(super) async fn connect(
    listen_address: SocketAddr,
    remote: SocketAddr,
    timing: &Timing,
) -> io::Result<TcpStream> {
    let socket = if remote.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    if !listen_address.ip().is_unspecified() && listen_address.is_ipv4() == remote.is_ipv4() {
        socket.bind(SocketAddr::new(listen_address.ip(), 0))?;
    }
    let stream = socket.connect(remote).await?;
    configure_socket(&stream, timing)?;
    Ok(stream)
}

/// Disables Nagle's algorithm, and has the kernel give up on a dead or unreachable host after
/// `timing.connection_timeout`, as the QUIC transport does. A frozen agent's kernel still answers
/// TCP keep-alive probes, so the module `conn` sends keep-alives of its own.
pub(super) fn configure_socket(stream: &TcpStream, timing: &Timing) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let timeout_ms = u32::try_from(timing.connection_timeout.as_millis()).unwrap_or(u32::MAX);
    // This timeout, and not the count of probes, also decides when the kernel ends a connection
    // whose keep-alive probes go unanswered. The interval below fits the probes into it.
    rustix::net::sockopt::set_tcp_user_timeout(stream, timeout_ms)?;
    rustix::net::sockopt::set_tcp_keepcnt(stream, KEEP_ALIVE_PROBES)?;
    // The kernel takes this interval in whole seconds, so it must be at least one.
    let interval =
        (timing.connection_timeout / (KEEP_ALIVE_PROBES + 1)).max(Duration::from_secs(1));
    rustix::net::sockopt::set_tcp_keepidle(stream, interval)?;
    rustix::net::sockopt::set_tcp_keepintvl(stream, interval)?;
    SockRef::from(stream).set_keepalive(true)
}
