//! Listens, accepts and connects, with the options that members need.

use std::io;
use std::net::SocketAddr;

use socket2::{Domain, Protocol, SockRef, Socket, Type};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::Duration;

use crate::quic::Timing;

/// The kernel's accept queue. Beyond this, the peer's kernel retries.
const BACKLOG: u32 = 128;

/// The receive buffer of accepted connections, which only receive requests of up to
/// [`crate::FRAME_BYTES_MAX`]. Dialled connections use the kernel's autotuning (up to
/// `net.ipv4.tcp_rmem`), because a fixed size would be capped at `net.core.rmem_max`, which is too
/// small for a fast network. A large buffer is safe for a dialled connection, because it receives
/// only data that this agent has requested.
const ACCEPTED_BUFFER_BYTES: usize = 128 * 1024;

/// Consecutive TCP keep-alive probes that may be lost before an idle connection is dead.
const KEEP_ALIVE_PROBES: u32 = 3;

/// The delay after a failed accept, such as for lack of descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Listens on `listen`. An unspecified IPv6 address also accepts IPv4.
pub(crate) fn listen(listen: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(
        Domain::for_address(listen),
        Type::STREAM,
        Some(Protocol::TCP),
    )?;
    if listen.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    // Allow binding while connections from the agent's previous run linger on the port.
    socket.set_reuse_address(true)?;
    // Accepted sockets inherit this from the listener.
    socket.set_recv_buffer_size(ACCEPTED_BUFFER_BYTES)?;
    socket.set_nonblocking(true)?;
    socket.bind(&listen.into())?;
    socket.listen(BACKLOG.cast_signed())?;
    TcpListener::from_std(socket.into())
}

/// Accepts the next connection.
pub(super) async fn accept(listener: &TcpListener) -> (TcpStream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(error) => tracing::debug!(%error, "a TCP connection was not accepted"),
        }
        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
    }
}

/// Connects to `remote`, from this agent's listen address if that is a specific one.
pub(super) async fn connect(
    listen: SocketAddr,
    remote: SocketAddr,
    timing: &Timing,
) -> io::Result<TcpStream> {
    let socket = if remote.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    if !listen.ip().is_unspecified() && listen.is_ipv4() == remote.is_ipv4() {
        socket.bind(SocketAddr::new(listen.ip(), 0))?;
    }
    let stream = socket.connect(remote).await?;
    configure_socket(&stream, timing)?;
    Ok(stream)
}

/// Disables Nagle's algorithm, and has the kernel give up on a dead or unreachable host after the
/// same silence as QUIC. The kernel of a frozen agent still answers probes, so `conn` has
/// keep-alives of its own.
pub(super) fn configure_socket(stream: &TcpStream, timing: &Timing) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let timeout_ms = u32::try_from(timing.silence_timeout.as_millis()).unwrap_or(u32::MAX);
    // This also ends a connection with unanswered probes, regardless of the probe count.
    rustix::net::sockopt::set_tcp_user_timeout(stream, timeout_ms)?;
    rustix::net::sockopt::set_tcp_keepcnt(stream, KEEP_ALIVE_PROBES)?;
    // The kernel counts in seconds.
    let interval = (timing.silence_timeout / (KEEP_ALIVE_PROBES + 1)).max(Duration::from_secs(1));
    rustix::net::sockopt::set_tcp_keepidle(stream, interval)?;
    rustix::net::sockopt::set_tcp_keepintvl(stream, interval)?;
    SockRef::from(stream).set_keepalive(true)
}
