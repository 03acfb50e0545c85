//! A *tunnel* carries the datagrams of gossip or QUIC between two members over plain TCP, for
//! networks that drop UDP. It has no encryption or authentication, and is trusted no more than UDP.
//! That suffices, because gossip and QUIC protect their own datagrams.
//!
//! The dialler sends [`GREETING`], and the acceptor echoes it. Each side then sends datagrams, each
//! prefixed with its length as a big-endian u16. Delivery is not confirmed.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use darter_common::lock::lock;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tracing::debug;

use crate::peer::unmap_ipv4;
use crate::quic::Timing;

/// The first byte of a tunnel. No TLS handshake begins with it, so tunnels and TLS connections can
/// share a port.
pub(super) const GREETING: u8 = 0x17;
/// The largest datagram. It equals the largest that QUIC sends. A member that receives a longer one
/// closes the tunnel.
const DATAGRAM_BYTES_MAX: usize = 1452;
/// Limit on the dialled tunnels, and separately on the accepted ones. It equals the limit on QUIC
/// connections. Further tunnels are closed.
const TUNNELS_MAX: usize = crate::quic::CONNECTIONS_MAX;
/// Accepted tunnels per IP address, so that one host cannot lock out the others.
const TUNNELS_PER_ADDRESS_MAX: usize = 16;
/// Datagrams that wait for one tunnel. Further ones are dropped, as a network would.
const SEND_QUEUE_DATAGRAMS: usize = 64;
/// Datagrams from all tunnels that wait for QUIC or gossip to take them. While this queue is full,
/// the tunnels stop reading from their sockets.
const RECEIVE_QUEUE_DATAGRAMS: usize = 256;
/// The size of each tunnel's read buffer.
const READ_AHEAD_BYTES: usize = 4096;
/// Tunnels use QUIC's timeouts. A tunnel must open within the time for a handshake, and ends once
/// nothing has arrived for as long as a QUIC connection may be silent.
const TIMING: Timing = Timing::DEFAULT;

/// A datagram, and the remote end of the tunnel that carried it.
pub type TunnelDatagram = (SocketAddr, Vec<u8>);

/// The tunnels that replace one UDP socket, by their remote ends. Dropping it closes them.
#[derive(Debug)]
pub struct DatagramTunnels {
    local: SocketAddr,
    by_remote: Mutex<BTreeMap<SocketAddr, Tunnel>>,
    received_sender: mpsc::Sender<TunnelDatagram>,
}

#[derive(Debug)]
struct Tunnel {
    /// The datagrams to send, each prefixed with its length. The channel closes when the tunnel
    /// ends.
    queue: mpsc::Sender<Vec<u8>>,
    /// Whether the remote end has dialled the tunnel.
    is_inbound: bool,
    _task: AbortOnDropHandle<()>,
}

impl DatagramTunnels {
    /// Returns an empty set of tunnels for the UDP socket at `local`, and the channel on which
    /// their datagrams will arrive.
    #[must_use]
    pub fn new(local: SocketAddr) -> (Arc<Self>, mpsc::Receiver<TunnelDatagram>) {
        let (received_sender, receiver) = mpsc::channel(RECEIVE_QUEUE_DATAGRAMS);
        let tunnels = Self {
            local,
            by_remote: Mutex::default(),
            received_sender,
        };
        (Arc::new(tunnels), receiver)
    }

    /// Accepts tunnels on the TCP port with the same number as the UDP socket's, until the handle
    /// is dropped. Only gossip uses this method. The tunnels for QUIC arrive on the same port as
    /// the members' TLS connections, so `tcp::pool` accepts both.
    ///
    /// # Errors
    /// Fails if the port cannot be bound.
    pub fn listen(self: Arc<Self>) -> io::Result<AbortOnDropHandle<()>> {
        let listener = super::socket::listen(self.local)?;
        Ok(AbortOnDropHandle::new(tokio::spawn(async move {
            loop {
                let (stream, remote) = super::socket::accept(&listener).await;
                self.accept_connection(stream, unmap_ipv4(remote));
            }
        })))
    }

    /// Opens a tunnel to `remote` unless one is open. Datagrams can be queued for it at once,
    /// before it has connected.
    pub fn dial(&self, remote: SocketAddr) {
        let local = self.local;
        let is_inbound = false;
        self.start_tunnel(remote, is_inbound, async move {
            let mut stream = super::socket::connect(local, remote, &TIMING).await?;
            stream.write_u8(GREETING).await?;
            expect_greeting(&mut stream).await?;
            Ok(stream)
        });
    }

    /// Takes over an accepted connection, of which nothing has been read.
    pub(super) fn accept_connection(&self, mut stream: TcpStream, remote: SocketAddr) {
        let is_inbound = true;
        self.start_tunnel(remote, is_inbound, async move {
            super::socket::configure_socket(&stream, &TIMING)?;
            expect_greeting(&mut stream).await?;
            stream.write_u8(GREETING).await?;
            Ok(stream)
        });
    }

    /// Queues a datagram, or drops it if the queue is full. Returns `false` only if no tunnel to
    /// `remote` is open.
    pub fn send(&self, remote: SocketAddr, datagram: &[u8]) -> bool {
        let tunnels = lock(&self.by_remote);
        let Some(tunnel) = tunnels
            .get(&remote)
            .filter(|tunnel| !tunnel.queue.is_closed())
        else {
            return false;
        };
        if let Ok(length) = u16::try_from(datagram.len()) {
            let _ = tunnel
                .queue
                .try_send([&length.to_be_bytes(), datagram].concat());
        }
        true
    }

    /// Starts a tunnel on the connection that `opening` yields. Does nothing if a tunnel to
    /// `remote` exists or a limit is reached.
    fn start_tunnel(
        &self,
        remote: SocketAddr,
        is_inbound: bool,
        opening: impl Future<Output = io::Result<TcpStream>> + Send + 'static,
    ) {
        let mut tunnels = lock(&self.by_remote);
        tunnels.retain(|_, tunnel| !tunnel.queue.is_closed());
        let same_direction = || {
            tunnels
                .iter()
                .filter(|(_, tunnel)| tunnel.is_inbound == is_inbound)
        };
        let inbound_from_same_host =
            same_direction().filter(|(other, _)| is_inbound && other.ip() == remote.ip());
        if tunnels.contains_key(&remote)
            || same_direction().count() >= TUNNELS_MAX
            || inbound_from_same_host.count() >= TUNNELS_PER_ADDRESS_MAX
        {
            return;
        }
        let (queue, mut queued) = mpsc::channel(SEND_QUEUE_DATAGRAMS);
        let received_sender = self.received_sender.clone();
        let run_tunnel = async move {
            let mut stream = timeout(TIMING.handshake_timeout, opening).await??;
            let (reader, writer) = stream.split();
            tokio::select! {
                ended = read_datagrams(reader, remote, &received_sender) => ended,
                ended = write_datagrams(writer, &mut queued) => ended,
            }
        };
        let task = tokio::spawn(async move {
            if let Err(error) = run_tunnel.await {
                debug!(%remote, %error, "a tunnel ended");
            }
        });
        let tunnel = Tunnel {
            queue,
            is_inbound,
            _task: AbortOnDropHandle::new(task),
        };
        tunnels.insert(remote, tunnel);
    }
}

async fn expect_greeting(stream: &mut TcpStream) -> io::Result<()> {
    if stream.read_u8().await? == GREETING {
        Ok(())
    } else {
        Err(io::Error::other("another protocol"))
    }
}

/// Forwards a tunnel's datagrams to `received_sender`, until the tunnel fails or falls silent.
async fn read_datagrams(
    reader: ReadHalf<'_>,
    remote: SocketAddr,
    received_sender: &mpsc::Sender<TunnelDatagram>,
) -> io::Result<()> {
    let mut reader = BufReader::with_capacity(READ_AHEAD_BYTES, reader);
    loop {
        let next = async {
            let length = usize::from(reader.read_u16().await?);
            if !(1..=DATAGRAM_BYTES_MAX).contains(&length) {
                return Err(io::Error::other(format!("a datagram of {length} bytes")));
            }
            let mut datagram = vec![0; length];
            reader.read_exact(&mut datagram).await?;
            Ok(datagram)
        };
        let datagram = timeout(TIMING.connection_timeout, next).await??;
        if received_sender.send((remote, datagram)).await.is_err() {
            return Ok(());
        }
    }
}

/// Writes the queued datagrams, as many as are ready with each system call.
async fn write_datagrams(
    mut writer: WriteHalf<'_>,
    queued: &mut mpsc::Receiver<Vec<u8>>,
) -> io::Result<()> {
    let mut datagrams = Vec::new();
    while queued.recv_many(&mut datagrams, SEND_QUEUE_DATAGRAMS).await > 0 {
        let bytes = datagrams.concat();
        datagrams.clear();
        writer.write_all(&bytes).await?;
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// Connects to `tunnels`, and returns the stream if the greeting is echoed.
    async fn greet(tunnels: &DatagramTunnels, greeting: u8) -> Option<TcpStream> {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let dialled = TcpStream::connect(listener.local_addr().unwrap()).await;
        let mut dialled = dialled.unwrap();
        let (accepted, remote) = listener.accept().await.unwrap();
        dialled.write_u8(greeting).await.unwrap();
        tunnels.accept_connection(accepted, remote);
        expect_greeting(&mut dialled).await.ok().map(|()| dialled)
    }

    #[tokio::test]
    async fn datagrams_pass_both_ways_up_to_their_limit() {
        let (tunnels, mut received) = DatagramTunnels::new(([127, 0, 0, 1], 0).into());
        assert!(greet(&tunnels, b'G').await.is_none());
        let mut dialled = greet(&tunnels, GREETING).await.unwrap();
        let remote = dialled.local_addr().unwrap();
        let largest = vec![7; DATAGRAM_BYTES_MAX];
        dialled.write_u16(DATAGRAM_BYTES_MAX as u16).await.unwrap();
        dialled.write_all(&largest).await.unwrap();
        assert_eq!(received.recv().await, Some((remote, largest)));
        assert!(tunnels.send(remote, b"ab"));
        assert_eq!(
            dialled.read_u32().await.unwrap().to_be_bytes(),
            *b"\0\x02ab"
        );

        dialled
            .write_u16(DATAGRAM_BYTES_MAX as u16 + 1)
            .await
            .unwrap();
        let closed = timeout(TIMING.silence_timeout / 2, dialled.read_u8())
            .await
            .unwrap();
        assert!(closed.is_err() && !tunnels.send(remote, b"ab"));
    }

    #[tokio::test]
    async fn one_host_gets_a_limited_number_of_tunnels() {
        let (tunnels, _received) = DatagramTunnels::new(([127, 0, 0, 1], 0).into());
        let mut open = Vec::new();
        for _ in 0..=TUNNELS_PER_ADDRESS_MAX {
            open.extend(greet(&tunnels, GREETING).await);
        }
        assert_eq!(open.len(), TUNNELS_PER_ADDRESS_MAX);
    }
}
