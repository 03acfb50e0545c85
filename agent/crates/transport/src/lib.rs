//! Streams between members: QUIC and TLS over TCP, both with mutual authentication.
//!
//! This crate is internal: its items may change in any release.
//!
//! A [`Transport`] has one UDP socket and, except in QUIC-only mode, one TCP listener on the same
//! port. [`Transport::open`] and [`Transport::open_for_piece`] open a stream to a peer, dialling a
//! connection if necessary. [`Transport::accept`] returns the streams that peers open. All three
//! methods return only streams whose peer is authenticated.
//!
//! Read the modules in this order:
//!
//! - `peer` has a peer's ID and address.
//! - `identity` creates and parses certificates, and `tls` authenticates peers with them.
//! - `selection` chooses the transport for a stream, and `load` has what lengthens the timeouts.
//! - `quic` configures the UDP socket and QUIC's flow-control windows. `pool` owns all QUIC
//!   connections, and `link` has the type for one connection.
//! - `tcp` is the other transport, with a pool of its own.
//! - `tunnelled` carries QUIC over TCP, on networks that drop UDP.
//! - `weak_socket` lets a closing transport free its UDP port at once.
//! - `keyed` is a set of tokio tasks, each with a key. Both pools use it.
//! - `frame` is the framing on both transports.
//! - `error` has the errors, and `refusals` logs rejected peers.
//!
//! Callers define the messages, set request deadlines, and choose peers.

mod error;
mod frame;
mod identity;
mod keyed;
mod link;
mod load;
mod peer;
mod pool;
mod quic;
mod refusals;
mod selection;
mod tcp;
mod tls;
mod tunnelled;
mod weak_socket;

#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::sync::Arc;

use darter_metrics::{FallbackToQuicReason, Metrics};
use darter_swarm::identity::{ClusterKeys, NodeKey};
use darter_tracker::NodeId;
use tokio::net::TcpListener;
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

pub use darter_metrics::TransportKind;
pub use error::{FRAME_BYTES_MAX, NetError};
pub use frame::{FrameReceiver, FrameSender, IncomingStream, PeerStream, decode, encode};
pub use identity::{CertificateRefusal, CertifyError};
pub use load::Load;
pub use peer::Peer;
pub use pool::TRANSPORT_CLOSE_TIMEOUT;
pub use selection::TransportMode;
pub use tcp::{DatagramTunnels, TunnelDatagram};

use link::LiveConnections;
use pool::{QuicOpenRequest, QuicPool};
use quic::{Timing, UdpEndpoint};
use selection::TrafficClass;
use tls::TlsConfigs;
use tunnelled::TunnelledEndpoint;

/// The most streams, from all peers together, that are queued for `accept`. Further streams wait in
/// their connection, and their senders block once the flow-control windows are full.
const ACCEPT_QUEUE_MAX: usize = 256;
/// The most requests to open a stream that are queued for one pool. Further callers wait.
const OPEN_QUEUE_MAX: usize = 256;
/// How many times `open_quic` asks the QUIC pool for a connection. It asks again because the
/// connection that the pool returns first may have died unnoticed.
const QUIC_OPEN_ATTEMPTS: usize = 2;
/// The most attempts to find an ephemeral port that is free for both UDP and TCP. A port that is
/// free for UDP may be in use for TCP.
const PORT_ATTEMPTS: usize = 16;

/// One agent's connections to its peers. Clones share the connections, which close when the last
/// clone is dropped.
#[derive(Debug, Clone)]
pub struct Transport {
    shared: Arc<TransportState>,
}

#[derive(Debug)]
struct TransportState {
    #[cfg(test)]
    endpoint: quinn::Endpoint,
    bound_address: SocketAddr,
    timing: Timing,
    live_connections: Arc<LiveConnections>,
    mode: TransportMode,
    load: watch::Sender<Load>,
    metrics: Arc<Metrics>,
    /// Sends requests for a connection to the QUIC pool.
    quic_open_tx: mpsc::Sender<QuicOpenRequest>,
    /// Sends requests for a stream to the TCP pool. `None` if TCP is disabled.
    tcp_open_tx: Option<mpsc::Sender<tcp::TcpOpenRequest>>,
    /// The streams that peers have opened, until `accept` returns them.
    incoming: Mutex<mpsc::Receiver<IncomingStream>>,
    closing: CancellationToken,
    /// The tokio tasks that run the pools.
    pools: Mutex<Vec<AbortOnDropHandle<()>>>,
}

impl Transport {
    /// Listens on `listen_address`, as the member that `node_key` identifies in the cluster that
    /// `keys` identify. Binds UDP, and also TCP unless `mode` is QUIC only. An unspecified IPv6
    /// address also accepts IPv4.
    ///
    /// # Errors
    /// [`NetError::Bind`] if the address cannot be bound, and [`NetError::Certify`] if TLS cannot
    /// be set up with `node_key`.
    ///
    /// # Panics
    /// Panics outside a tokio runtime.
    pub fn bind(
        listen_address: SocketAddr,
        mode: TransportMode,
        keys: Arc<ClusterKeys>,
        node_key: &NodeKey,
        metrics: Arc<Metrics>,
    ) -> Result<Self, NetError> {
        Self::with_tls(
            listen_address,
            mode,
            TlsConfigs::new(keys, node_key)?,
            metrics,
            Timing::DEFAULT,
        )
    }

    /// Like [`Self::bind`], with the TLS configuration and the timeouts as parameters, so that
    /// tests can replace them.
    fn with_tls(
        listen_address: SocketAddr,
        mode: TransportMode,
        tls: TlsConfigs,
        metrics: Arc<Metrics>,
        timing: Timing,
    ) -> Result<Self, NetError> {
        let (UdpEndpoint { endpoint, socket }, listener) =
            bind_sockets(listen_address, mode, &tls, &timing)?;
        let bound_address = endpoint
            .local_addr()
            .map_err(|source| bind_error(listen_address, source))?;
        let tls = Arc::new(tls);
        let (quic_open_tx, quic_requests) = mpsc::channel(OPEN_QUEUE_MAX);
        let (incoming_tx, incoming) = mpsc::channel(ACCEPT_QUEUE_MAX);
        let closing = CancellationToken::new();
        let live_connections = Arc::new(LiveConnections::default());
        let load = watch::Sender::new(Load::default());
        let mut pools = Vec::new();
        let mut tcp_open_tx = None;
        let mut tunnelled_endpoint = None;
        if let Some(listener) = listener {
            let quic_server_config = quic::server_config(tls.server_config()?, &timing)?;
            let endpoint = TunnelledEndpoint::new(bound_address, quic_server_config);
            let endpoint = endpoint.map_err(|source| bind_error(listen_address, source))?;
            let tunnels = tunnelled_endpoint.insert(endpoint).tunnels.clone();
            let tls_configs = (tls.server_config()?, tls.clone());
            let pool = tcp::TcpPool::new(
                (listener, bound_address, tunnels),
                tls_configs,
                (
                    timing,
                    // If a stream that this agent has opened receives nothing for this long, later
                    // streams to that peer use QUIC.
                    selection::first_byte_timeout(mode, timing.silence_timeout),
                    load.subscribe(),
                ),
                metrics.clone(),
                incoming_tx.clone(),
                live_connections.clone(),
                // The TCP pool cancels its token whenever it stops, to end its own tokio tasks.
                // With a child token, that does not cancel `closing`.
                closing.child_token(),
            );
            let (open_tx, requests) = mpsc::channel(OPEN_QUEUE_MAX);
            pools.push(AbortOnDropHandle::new(tokio::spawn(pool.run(requests))));
            tcp_open_tx = Some(open_tx);
        }
        let pool = QuicPool::new(
            endpoint.clone(),
            tunnelled_endpoint,
            tls,
            (timing, load.subscribe()),
            metrics.clone(),
            incoming_tx,
            live_connections.clone(),
        );
        let serving = pool.run(quic_requests, closing.clone());
        pools.push(AbortOnDropHandle::new(tokio::spawn(async move {
            serving.await;
            // The endpoint has only a weak reference to the socket, so dropping this strong
            // reference frees the port as soon as the pool has closed.
            drop(socket);
        })));
        Ok(Self {
            shared: Arc::new(TransportState {
                #[cfg(test)]
                endpoint,
                bound_address,
                timing,
                live_connections,
                mode,
                load,
                metrics,
                quic_open_tx,
                tcp_open_tx,
                incoming: Mutex::new(incoming),
                closing,
                pools: Mutex::new(pools),
            }),
        })
    }

    /// Sets the load, for the connections and streams that are opened from now on.
    pub fn set_load(&self, load: Load) {
        self.shared.load.send_replace(load);
    }

    /// Returns the load that was last set.
    pub fn load(&self) -> Load {
        *self.shared.load.borrow()
    }

    /// Returns whether [`Self::close`] has been called.
    pub fn is_closed(&self) -> bool {
        self.shared.closing.is_cancelled()
    }

    /// Returns the bound address, including a port that the system chose.
    pub fn local_addr(&self) -> SocketAddr {
        self.shared.bound_address
    }

    /// Returns the number of packets received from `peer` on its live connections. Over TCP,
    /// non-empty reads are counted.
    ///
    /// While the number rises, the peer's process is alive, even if it has not responded. A
    /// congested link delays responses by seconds, but a frozen process acknowledges nothing.
    pub fn packets_received(&self, peer: NodeId) -> u64 {
        self.shared.live_connections.packets_received(peer)
    }

    /// Opens a stream to `peer` for small messages. It uses QUIC, except in TCP mode, where QUIC is
    /// only the fallback. Fails if another member responds at the peer's address. The peer sees the
    /// stream once the first bytes are sent.
    ///
    /// A dial takes at most 10 s, plus [`Load::slack`]. If the peer allows no further stream, the
    /// call waits at most 3 s for one. A connection that turns out to be dead is replaced once, but
    /// a failed dial is not repeated. Cancel safe.
    ///
    /// # Errors
    /// Fails if no stream can be opened. Nothing has been sent to the peer.
    pub async fn open(&self, peer: Peer) -> Result<PeerStream, NetError> {
        self.open_for(peer, TrafficClass::Control).await
    }

    /// Like [`Self::open`], but for the download of a piece. Uses TCP if the peer is reachable over
    /// TCP, unless the mode is QUIC only.
    pub async fn open_for_piece(&self, peer: Peer) -> Result<PeerStream, NetError> {
        self.open_for(peer, TrafficClass::Bulk).await
    }

    /// Dials `peer` ahead of a piece request, so that the connection is ready in time. It dials
    /// only TCP. It has no effect in QUIC-only mode, if this agent already has a TCP connection
    /// that it has dialled to the peer, or if TCP to the peer has failed within the last five
    /// minutes.
    pub fn preconnect_bulk(&self, peer: Peer) {
        let needs_tcp_dial = selection::wants_tcp(self.shared.mode, TrafficClass::Bulk)
            && !self.shared.live_connections.has_dialled_over_tcp(peer.id);
        if let Some(open_tx) = self.shared.tcp_open_tx.as_ref()
            && needs_tcp_dial
        {
            // Without `reply`, the pool connects but opens no stream. If the queue is full, the
            // piece request dials instead.
            let _ = open_tx.try_send(tcp::TcpOpenRequest { peer, reply: None });
        }
    }

    /// Opens a stream over TCP if `traffic_class` prefers that, and falls back to QUIC.
    async fn open_for(
        &self,
        peer: Peer,
        traffic_class: TrafficClass,
    ) -> Result<PeerStream, NetError> {
        if !selection::wants_tcp(self.shared.mode, traffic_class) {
            return self.open_quic(peer).await;
        }
        // If this times out, the pool still completes the dial, and a later stream can use it.
        let dial_wait = selection::TCP_DIAL_WAIT + self.load().slack;
        let opened = tokio::time::timeout(dial_wait, self.open_tcp(peer)).await;
        let failure = match opened.unwrap_or(Err(tcp::TcpOpenError::StillDialling)) {
            Ok(stream) => return Ok(stream),
            Err(failure) => failure,
        };
        let reason = match failure {
            tcp::TcpOpenError::StillDialling => FallbackToQuicReason::Slow,
            tcp::TcpOpenError::PortClosed => FallbackToQuicReason::Closed,
            tcp::TcpOpenError::Silent => FallbackToQuicReason::Silent,
            // Either side has too many connections, dials or waiting callers.
            tcp::TcpOpenError::LimitReached => FallbackToQuicReason::Full,
            // Either side has rejected the other's certificate.
            tcp::TcpOpenError::IdentityRejected(_) => FallbackToQuicReason::Refused,
            tcp::TcpOpenError::Broken => FallbackToQuicReason::Broken,
            // TCP to this peer has failed within the last five minutes, so it was not tried again.
            tcp::TcpOpenError::FailedRecently => FallbackToQuicReason::Remembered,
            tcp::TcpOpenError::TransportClosing => return Err(NetError::TransportClosed),
        };
        tracing::debug!(peer = %peer.addr, ?reason, "a stream falls back from TCP to QUIC");
        self.shared.metrics.record_fallback_to_quic(reason);
        self.open_quic(peer).await
    }

    /// Opens a stream over TCP. Calls for one peer reuse its idle connections. If this node has
    /// TCP disabled, the error is `PortClosed`, as if the peer had it disabled.
    async fn open_tcp(&self, peer: Peer) -> Result<PeerStream, tcp::TcpOpenError> {
        let open_tx = self
            .shared
            .tcp_open_tx
            .as_ref()
            .ok_or(tcp::TcpOpenError::PortClosed)?;
        let (reply, reply_receiver) = oneshot::channel();
        open_tx
            .send(tcp::TcpOpenRequest {
                peer,
                reply: Some(reply),
            })
            .await
            .map_err(|_| tcp::TcpOpenError::TransportClosing)?;
        reply_receiver
            .await
            .map_err(|_| tcp::TcpOpenError::TransportClosing)?
    }

    /// Opens a stream over QUIC. Calls for one peer share one connection and one dial.
    async fn open_quic(&self, peer: Peer) -> Result<PeerStream, NetError> {
        let mut last_error = NetError::TransportClosed;
        for _ in 0..QUIC_OPEN_ATTEMPTS {
            let (reply, reply_receiver) = oneshot::channel();
            self.shared
                .quic_open_tx
                .send(QuicOpenRequest { peer, reply })
                .await
                .map_err(|_| NetError::TransportClosed)?;
            let link = reply_receiver
                .await
                .map_err(|_| NetError::TransportClosed)??;
            // This blocks only while the peer's stream limit is reached. `handshake_timeout` is
            // reused as the limit for that wait.
            match tokio::time::timeout(
                self.shared.timing.handshake_timeout,
                link.connection().open_bi(),
            )
            .await
            {
                Ok(Ok((send, receive))) => return Ok(PeerStream::quic(send, receive, link)),
                Ok(Err(error)) => last_error = error.into(),
                Err(_) => return Err(NetError::LimitReached),
            }
        }
        Err(last_error)
    }

    /// Returns the next stream that any peer has opened, or `None` once the transport is closed.
    /// Cancel safe.
    pub async fn accept(&self) -> Option<IncomingStream> {
        let mut incoming = self.shared.incoming.lock().await;
        self.shared
            .closing
            .run_until_cancelled(incoming.recv())
            .await
            .flatten()
    }

    /// Closes all connections, and waits up to a second for the peers to be notified. Open streams
    /// fail on both sides.
    pub async fn close(&self) {
        self.shared.closing.cancel();
        let mut pools = self.shared.pools.lock().await;
        while let Some(pool) = pools.last_mut() {
            // An error means that the pool panicked. The panic hook has already printed that, and
            // nothing is left to close.
            let _ = pool.await;
            // If this call is cancelled, a later one must not poll the finished task again.
            pools.pop();
        }
    }
}

/// Binds the UDP socket, and the TCP listener on the same port unless `mode` is QUIC only.
fn bind_sockets(
    listen_address: SocketAddr,
    mode: TransportMode,
    tls: &TlsConfigs,
    timing: &Timing,
) -> Result<(UdpEndpoint, Option<TcpListener>), NetError> {
    let mut attempts = 0;
    loop {
        attempts += 1;
        let server_config = quic::server_config(tls.server_config()?, timing)?;
        let endpoint = quic::endpoint(listen_address, server_config)
            .map_err(|source| bind_error(listen_address, source))?;
        if mode == TransportMode::Quic {
            return Ok((endpoint, None));
        }
        let bound_address = endpoint
            .socket
            .local_addr()
            .map_err(|source| bind_error(listen_address, source))?;
        match tcp::listen(bound_address) {
            Ok(listener) => return Ok((endpoint, Some(listener))),
            Err(error) if listen_address.port() == 0 && attempts < PORT_ATTEMPTS => {
                tracing::debug!(%error, "the port that the system chose for UDP is taken for TCP");
            }
            Err(source) => return Err(bind_error(listen_address, source)),
        }
    }
}

fn bind_error(address: SocketAddr, source: std::io::Error) -> NetError {
    NetError::Bind {
        address,
        source: Arc::new(source),
    }
}
