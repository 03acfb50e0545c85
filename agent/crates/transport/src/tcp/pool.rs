//! The TCP connection pool. One tokio task owns all connections. It dials, accepts, checks
//! connections out for streams, takes them back, and closes idle ones. It also remembers for
//! `FAILURE_BACKOFF` which peers are unreachable over TCP.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::sync::Arc;

use darter_common::expiring::Expiring;
use darter_common::readable::error_chain;
use darter_metrics::Metrics;
use darter_tracker::NodeId;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinError;
use tokio::time::{Duration, Instant, MissedTickBehavior};
use tokio_rustls::{TlsAcceptor, server};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::closed;
use super::conn::{ChunkKind, Conn, tls_error};
use super::half::open_halves;
use super::read_ahead::{BufferedTcp, READ_AHEAD_BYTES_MAX, READ_AHEAD_BYTES_MIN};
use super::socket::accept;
use super::tasks::{self, Accepted};
use super::tunnel::DatagramTunnels;
use crate::error::NetError;
use crate::frame::{IncomingStream, PeerStream};
use crate::keyed::KeyedTasks;
use crate::link::LiveConnections;
use crate::load::Load;
use crate::peer::{Peer, unmap_ipv4};
use crate::quic::Timing;
use crate::refusals::RefusalLog;
use crate::selection::TCP_DIAL_WAIT;
use crate::tls::TlsConfigs;

/// Limit on concurrent connections, dialled and accepted. At the limit, this agent makes room for a
/// new connection by closing an idle one that it has dialled. If it has no such connection, the new
/// one is rejected, and its stream uses QUIC.
pub(super) const CONNECTIONS_MAX: usize = 256;

/// Limit on the connections that this agent dials to one peer, and on those that it accepts from
/// one. A connection carries one stream at a time, so this allows two piece requests for each of
/// several layers that are pulled at once. Further streams use QUIC.
const CONNECTIONS_PER_PEER_MAX: usize = 16;

/// Limit on concurrent incoming handshakes. Further connections are closed.
const HANDSHAKES_MAX: usize = 64;

/// Limit on concurrent incoming handshakes per IP address, so that one slow host cannot lock out
/// the others.
const HANDSHAKES_PER_ADDRESS_MAX: usize = 16;

/// Limit on concurrent dials, including their handshakes. Further streams use QUIC.
const DIALS_MAX: usize = 64;

/// Limit on the bytes that all connections together have read from their sockets and not yet
/// decrypted (see `tcp::read_ahead`). QUIC has the same limit on the sum of its receive windows.
const RECEIVE_BUDGET_BYTES: usize = 32 * 1024 * 1024;

/// How long TCP is not tried with a peer after a dial to it has failed, or a stream with it has
/// stalled. A restarted peer has a new id, so it is tried at once. The only cost of a long backoff
/// is that a change in the network, such as an opened firewall, is noticed late.
const FAILURE_BACKOFF: Duration = Duration::from_secs(300);
/// Limit on the failed peers that are remembered. Beyond it, the least recently used entry is
/// forgotten, and its peer may be dialled again before its backoff has ended.
const FAILED_PEERS_MAX: NonZeroUsize = NonZeroUsize::new(4096).unwrap();
/// Limit on the callers that wait for a connection with one peer. Further callers use QUIC. Each
/// waiting caller needs a dial in progress, so the lower `CONNECTIONS_PER_PEER_MAX` applies first.
const WAITING_CALLERS_MAX: usize = 64;
/// The idle timeout of a TCP connection is that of a QUIC connection, `Timing::unused_timeout`,
/// divided by this. It is shorter because a TCP connection carries only one stream at a time, so
/// there are more of them, and because a new one takes only milliseconds to open.
const IDLE_TIMEOUT_DIVISOR: u32 = 3;
/// How many times per idle timeout the pool looks for idle connections to close.
const SWEEPS_PER_TIMEOUT: u32 = 12;

const _: () = assert!(CONNECTIONS_MAX * READ_AHEAD_BYTES_MAX <= RECEIVE_BUDGET_BYTES);
const _: () = assert!(
    READ_AHEAD_BYTES_MIN < READ_AHEAD_BYTES_MAX && HANDSHAKES_PER_ADDRESS_MAX < HANDSHAKES_MAX
);

/// A request for a stream. Without `reply`, it only asks the pool to connect in advance.
#[derive(Debug)]
pub(crate) struct TcpOpenRequest {
    pub(crate) peer: Peer,
    pub(crate) reply: Option<TcpOpenReply>,
}

type TcpOpenReply = oneshot::Sender<Result<PeerStream, TcpOpenError>>;

/// The reason a stream cannot use TCP.
#[derive(Debug, Clone)]
pub(crate) enum TcpOpenError {
    /// The peer's port is closed, for example because the member has stopped, runs an earlier
    /// release, or is configured for QUIC only.
    PortClosed,
    /// The handshake has not ended within `Timing::handshake_timeout`, or the address is
    /// unreachable.
    Silent,
    /// The dial is still in progress after `TCP_DIAL_WAIT`, the longest time that a caller waits
    /// for it.
    StillDialling,
    /// One side has reached a limit on connections, dials or waiting callers.
    LimitReached,
    /// One side rejected the other's identity.
    IdentityRejected(NetError),
    /// The connection failed before authentication.
    Broken,
    /// A dial failed or a stream stalled within the last `FAILURE_BACKOFF`, so no new attempt was
    /// made.
    FailedRecently,
    /// This transport is being closed.
    TransportClosing,
}

/// The state of one peer.
#[derive(Default)]
struct TcpPeerEntry {
    /// Idle connections that this agent dialled, each with the time since which it is idle. The
    /// most recently used is last.
    idle: Vec<(Instant, Conn)>,
    /// Callers that wait for a connection.
    waiting: VecDeque<TcpOpenReply>,
}

/// All TCP connections of one agent, and the dials and handshakes in progress.
pub(crate) struct TcpPool {
    listener: TcpListener,
    /// The address on which this agent listens. It dials from the same IP address, with any port.
    listen: SocketAddr,
    /// Receives the accepted connections that turn out to be *tunnels*: they carry QUIC's datagrams
    /// where the network drops UDP.
    tunnels: Arc<DatagramTunnels>,
    acceptor: TlsAcceptor,
    tls: Arc<TlsConfigs>,
    timing: Timing,
    /// The timeout for the first bytes on a stream that this agent opened.
    first_byte_timeout: Duration,
    load: watch::Receiver<Load>,
    metrics: Arc<Metrics>,
    /// Reports the handshakes in which one side has rejected the other.
    refusals: RefusalLog,
    incoming_streams: mpsc::Sender<IncomingStream>,
    /// Knows which peers have answered a TCP dial, and counts the reads on each peer's connections,
    /// as signs that the peer is alive.
    live_connections: Arc<LiveConnections>,
    closing: CancellationToken,
    peers: BTreeMap<NodeId, TcpPeerEntry>,
    /// The peers with which TCP is not tried for [`FAILURE_BACKOFF`].
    failed_peers: Expiring<NodeId>,
    /// Dials in progress, with their start times.
    dials: KeyedTasks<(Peer, Instant), Result<Conn, TcpOpenError>>,
    /// Incoming handshakes in progress, by remote address.
    handshakes: KeyedTasks<SocketAddr, io::Result<Accepted>>,
    /// The probes of peers to which a dial has failed. A probe finds out whether the peer is alive
    /// and still accepts no TCP connection, and reports that in the metrics. It yields `true` if
    /// the port was closed and has opened since.
    port_probes: KeyedTasks<Peer, bool>,
    /// One task for each connection that this agent dialled and that carries a stream. The task
    /// returns the connection when the stream has ended.
    checked_out: KeyedTasks<NodeId, Result<Conn, NetError>>,
    /// One task for each connection that a peer dialled. The task returns the reason that the
    /// connection has ended.
    serving: KeyedTasks<NodeId, NetError>,
}

impl TcpPool {
    /// Creates a pool without connections.
    pub(crate) fn new(
        (listener, listen, tunnels): (TcpListener, SocketAddr, Arc<DatagramTunnels>),
        (server_config, tls): (rustls::ServerConfig, Arc<TlsConfigs>),
        (timing, first_byte_timeout, load): (Timing, Duration, watch::Receiver<Load>),
        metrics: Arc<Metrics>,
        incoming_streams: mpsc::Sender<IncomingStream>,
        live_connections: Arc<LiveConnections>,
        closing: CancellationToken,
    ) -> Self {
        Self {
            listener,
            listen,
            tunnels,
            acceptor: Arc::new(server_config).into(),
            tls,
            timing,
            first_byte_timeout,
            load,
            refusals: RefusalLog::new(metrics.clone()),
            metrics,
            incoming_streams,
            live_connections,
            closing,
            peers: BTreeMap::new(),
            failed_peers: Expiring::new(FAILED_PEERS_MAX, FAILURE_BACKOFF),
            dials: KeyedTasks::new(),
            handshakes: KeyedTasks::new(),
            port_probes: KeyedTasks::new(),
            checked_out: KeyedTasks::new(),
            serving: KeyedTasks::new(),
        }
    }

    /// Serves `requests` until the transport closes or all senders are dropped. Then closes all
    /// connections.
    pub(crate) async fn run(mut self, mut requests: mpsc::Receiver<TcpOpenRequest>) {
        let mut sweep = tokio::time::interval(
            self.timing.unused_timeout / IDLE_TIMEOUT_DIVISOR / SWEEPS_PER_TIMEOUT,
        );
        sweep.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = self.closing.cancelled() => break,
                request = requests.recv() => match request {
                    Some(request) => self.open(request),
                    None => break,
                },
                (stream, remote) = accept(&self.listener) => self.handle_incoming(stream, remote),
                (remote, result) = self.handshakes.next_ended() => self.handle_handshake(remote, result),
                ((peer, _), dialled) = self.dials.next_ended() => self.handle_dial(peer, dialled),
                (peer, returned) = self.checked_out.next_ended() => self.handle_returned(peer, returned),
                (peer, ended) = self.serving.next_ended() => {
                    debug!(%peer, ?ended, "an accepted TCP connection ended");
                    self.remove_if_empty(peer);
                }
                (peer, opened) = self.port_probes.next_ended() => if matches!(opened, Ok(true)) {
                    self.failed_peers.remove(&peer.id);
                },
                _ = sweep.tick() => self.close_expired_idle(),
            }
            self.metrics
                .tcp_connections
                .set(i64::try_from(self.connection_count()).unwrap_or(i64::MAX));
        }
        drop(requests);
        // The loop may also have ended because all senders were dropped.
        self.closing.cancel();
        self.dials.shutdown().await;
        self.handshakes.shutdown().await;
        self.port_probes.shutdown().await;
        // The cancelled token ends these tasks.
        self.checked_out.wait_for_all().await;
        self.serving.wait_for_all().await;
        self.live_connections.clear_tcp();
        self.metrics.tcp_connections.set(0);
    }

    fn load(&self) -> Load {
        *self.load.borrow()
    }

    // === Connections that this agent dials ===

    /// Serves a request from an idle connection, or queues it for a dial.
    fn open(&mut self, TcpOpenRequest { peer, reply }: TcpOpenRequest) {
        let now = Instant::now();
        let has_failed = self.failed_peers.contains(&peer.id);
        let Some(reply) = reply else {
            if !has_failed && self.outgoing_count(peer.id) == 0 {
                // A later request for a stream reports any failure.
                let _ = self.dial(peer, now);
            }
            return;
        };
        if reply.is_closed() {
            return;
        }
        if has_failed {
            // The caller may be gone.
            let _ = reply.send(Err(TcpOpenError::FailedRecently));
            return;
        }
        // A dial that has lasted `TCP_DIAL_WAIT` has already kept earlier callers waiting in vain,
        // so this caller does not wait for it. If another dial has succeeded, TCP works and a
        // connection may be free, so the slow dial is ignored.
        let dial_wait = TCP_DIAL_WAIT + self.load().slack;
        let is_slow = |(other, since): &(Peer, Instant)| {
            other.id == peer.id && now.duration_since(*since) >= dial_wait
        };
        if self.dials.keys().any(is_slow) && !self.live_connections.has_dialled_over_tcp(peer.id) {
            let _ = reply.send(Err(TcpOpenError::StillDialling));
            return;
        }
        let dial_count = self.dial_count(peer.id);
        let entry = self.peers.entry(peer.id).or_default();
        while let Some((since, mut conn)) = entry.idle.pop() {
            if now.duration_since(since) < self.timing.unused_timeout / IDLE_TIMEOUT_DIVISOR
                && conn.is_usable()
            {
                return self.check_out(peer.id, conn, reply);
            }
        }
        entry.waiting.retain(|reply| !reply.is_closed());
        // If more dials are in progress than callers wait, one of those dials serves this caller.
        let dial_started = if entry.waiting.len() < dial_count {
            Ok(())
        } else if entry.waiting.len() < WAITING_CALLERS_MAX {
            self.dial(peer, now)
        } else {
            Err(TcpOpenError::LimitReached)
        };
        match dial_started {
            Ok(()) => self
                .peers
                .entry(peer.id)
                .or_default()
                .waiting
                .push_back(reply),
            Err(failure) => {
                let _ = reply.send(Err(failure));
                self.remove_if_empty(peer.id);
            }
        }
    }

    /// Starts a dial, unless a limit on connections is reached.
    fn dial(&mut self, peer: Peer, now: Instant) -> Result<(), TcpOpenError> {
        let has_capacity =
            self.outgoing_count(peer.id) < CONNECTIONS_PER_PEER_MAX && self.dials.len() < DIALS_MAX;
        if !has_capacity || (self.is_full() && !self.close_oldest_idle()) {
            return Err(TcpOpenError::LimitReached);
        }
        let dial = tasks::dial(
            self.listen,
            peer,
            self.tls.clone(),
            self.live_connections.tcp_read_counter(peer.id),
            self.timing.under(self.load()),
        );
        self.dials.spawn((peer, now), dial);
        Ok(())
    }

    fn handle_dial(&mut self, peer: Peer, dialled: Result<Result<Conn, TcpOpenError>, JoinError>) {
        let failure = match dialled.unwrap_or(Err(TcpOpenError::Broken)) {
            Ok(conn) => return self.assign_or_store_idle(peer.id, conn),
            Err(failure) => failure,
        };
        if matches!(failure, TcpOpenError::PortClosed | TcpOpenError::Silent) {
            self.probe_port(peer);
        }
        debug!(peer = %peer.id, ?failure, "no TCP connection");
        if let TcpOpenError::IdentityRejected(error) = &failure {
            self.refusals.record(peer.addr.ip(), &error_chain(error));
        }
        // TCP is not tried with the peer for `FAILURE_BACKOFF`, unless the dial has only met a
        // limit, or another dial to it has succeeded.
        if !matches!(failure, TcpOpenError::LimitReached)
            && !self.live_connections.has_dialled_over_tcp(peer.id)
        {
            self.failed_peers.insert(peer.id, ());
        }
        let dial_count = self.dial_count(peer.id);
        if let Some(entry) = self.peers.get_mut(&peer.id) {
            // The remaining dials may still succeed, so one caller keeps waiting for each of them.
            // The other callers get the failure.
            for reply in entry
                .waiting
                .drain(..entry.waiting.len().saturating_sub(dial_count))
            {
                let _ = reply.send(Err(failure.clone()));
            }
        }
        self.remove_if_empty(peer.id);
    }

    /// Starts to probe a peer's TCP port, unless that port is being probed already, or
    /// `closed::WATCHED_PORTS_MAX` probes are running.
    fn probe_port(&mut self, peer: Peer) {
        let is_probed = self.port_probes.keys().any(|other| other.addr == peer.addr);
        if !is_probed && self.port_probes.len() < closed::WATCHED_PORTS_MAX {
            let connections = self.live_connections.clone();
            let metrics = self.metrics.clone();
            let probe = closed::report_until_port_opens(
                self.listen,
                peer,
                connections,
                metrics,
                self.timing,
            );
            self.port_probes.spawn(peer, probe);
        }
    }

    /// Takes back a connection whose stream has ended.
    fn handle_returned(
        &mut self,
        peer: NodeId,
        returned: Result<Result<Conn, NetError>, JoinError>,
    ) {
        match returned {
            Ok(Ok(conn)) => return self.assign_or_store_idle(peer, conn),
            // The peer has fallen silent, at the start of the stream or later. `tasks::supervise`
            // applies the timeouts.
            Ok(Err(NetError::Silent)) => {
                debug!(%peer, "a TCP stream stalled");
                self.failed_peers.insert(peer, ());
            }
            Ok(Err(error)) => debug!(%peer, %error, "a TCP connection ended"),
            Err(panic) => debug!(%panic, "a TCP connection was lost"),
        }
        self.remove_if_empty(peer);
    }

    /// Hands a connection to a waiting caller, or keeps it as idle.
    fn assign_or_store_idle(&mut self, peer: NodeId, conn: Conn) {
        self.live_connections.record_tcp_dial(peer);
        let entry = self.peers.entry(peer).or_default();
        while let Some(reply) = entry.waiting.pop_front() {
            if !reply.is_closed() {
                return self.check_out(peer, conn, reply);
            }
        }
        entry.idle.push((Instant::now(), conn));
    }

    /// Opens a stream on `conn` for a caller, and supervises the connection until it comes back.
    fn check_out(&mut self, peer: NodeId, conn: Conn, reply: TcpOpenReply) {
        let (send, receive, checked_out_conn) = open_halves(conn);
        self.checked_out.spawn(
            peer,
            tasks::supervise(
                checked_out_conn,
                self.timing.under(self.load()),
                self.first_byte_timeout + self.load().slack,
                self.closing.clone(),
            ),
        );
        // If the caller is gone, dropping the stream returns the connection.
        let _ = reply.send(Ok(PeerStream::tcp(send, receive)));
    }

    // === Connections that peers dial ===

    fn handle_incoming(&mut self, stream: TcpStream, remote: SocketAddr) {
        // A dual-stack listener reports an IPv4 peer by its IPv4-mapped address.
        let remote = unmap_ipv4(remote);
        let count_from_address = self.handshakes.count(|other| other.ip() == remote.ip());
        // Beyond either limit, the connection is dropped, and its dialler falls back to QUIC.
        if self.handshakes.len() < HANDSHAKES_MAX && count_from_address < HANDSHAKES_PER_ADDRESS_MAX
        {
            self.handshakes.spawn(
                remote,
                tasks::handshake(
                    stream,
                    self.acceptor.clone(),
                    self.timing.under(self.load()),
                ),
            );
        }
    }

    fn handle_handshake(
        &mut self,
        remote: SocketAddr,
        result: Result<io::Result<Accepted>, JoinError>,
    ) {
        match result {
            Ok(Ok(Accepted::Tls(stream))) => self.handle_accepted(remote, *stream),
            Ok(Ok(Accepted::Tunnel(stream))) => self.tunnels.accept_connection(stream, remote),
            Ok(Err(error)) => match tls_error(&error) {
                Some(reason) => self.refusals.record(remote.ip(), reason),
                None => debug!(%remote, %error, "an incoming TCP connection failed"),
            },
            Err(panic) => debug!(%panic, "a handshake task failed"),
        }
    }

    /// Identifies the peer of an accepted connection, and serves its streams if there is capacity.
    fn handle_accepted(&mut self, remote: SocketAddr, stream: server::TlsStream<BufferedTcp>) {
        let (_, tls_state) = stream.get_ref();
        let certificates = tls_state.peer_certificates().unwrap_or_default();
        let peer = match self.tls.peer_identity(certificates) {
            Ok(peer) => peer,
            Err(refusal) => return self.refusals.record(remote.ip(), &refusal),
        };
        let mut conn = Conn::new(stream.into(), self.live_connections.tcp_read_counter(peer));
        let accepted_count = self.serving.count(|other| *other == peer);
        if accepted_count >= CONNECTIONS_PER_PEER_MAX
            || (self.is_full() && !self.close_oldest_idle())
        {
            // Tell the peer that this agent has no capacity for the connection.
            conn.send_control(ChunkKind::Full);
            return self.remove_if_empty(peer);
        }
        // The accepting side's idle timeout is a quarter longer. The dialling side should close
        // first, because it knows whether it is about to use the connection.
        let idle_timeout = self.timing.unused_timeout / IDLE_TIMEOUT_DIVISOR * 5 / 4;
        let streams = self.incoming_streams.clone();
        let closing = self.closing.clone();
        self.serving.spawn(
            peer,
            tasks::serve(
                conn,
                peer,
                remote,
                streams,
                idle_timeout,
                self.timing.under(self.load()),
                closing,
            ),
        );
    }

    // === All connections ===

    /// Counts all connections, including the dials in progress.
    fn connection_count(&self) -> usize {
        self.checked_out.len() + self.serving.len() + self.dials.len() + self.idle().count()
    }

    /// Counts the dials in progress to one peer.
    fn dial_count(&self, peer: NodeId) -> usize {
        self.dials.count(|(other, _)| other.id == peer)
    }

    /// Counts the connections that this agent has dialled or is dialling to one peer.
    fn outgoing_count(&self, peer: NodeId) -> usize {
        let idle = self.peers.get(&peer).map_or(0, |entry| entry.idle.len());
        idle + self.dial_count(peer) + self.checked_out.count(|other| *other == peer)
    }

    /// Returns the peer and idle start time of each idle connection that this agent has dialled.
    fn idle(&self) -> impl Iterator<Item = (NodeId, Instant)> {
        self.peers
            .iter()
            .flat_map(|(peer, entry)| entry.idle.iter().map(|(since, _)| (*peer, *since)))
    }

    fn is_full(&self) -> bool {
        self.connection_count() >= CONNECTIONS_MAX
    }

    /// Closes the dialled connection that has been idle longest. Returns `false` if none is idle.
    /// Accepted connections are never closed to make room.
    fn close_oldest_idle(&mut self) -> bool {
        let oldest = self.idle().min_by_key(|(_, since)| *since);
        let Some(entry) = oldest.and_then(|(peer, _)| self.peers.get_mut(&peer)) else {
            return false;
        };
        drop(entry.idle.remove(0));
        true
    }

    fn close_expired_idle(&mut self) {
        let idle_timeout = self.timing.unused_timeout / IDLE_TIMEOUT_DIVISOR;
        for entry in self.peers.values_mut() {
            entry
                .idle
                .retain_mut(|(since, conn)| since.elapsed() < idle_timeout && conn.is_usable());
        }
        let peers: Vec<NodeId> = self.peers.keys().copied().collect();
        for peer in peers {
            self.remove_if_empty(peer);
        }
    }

    /// Removes a peer's entry if it has no connection, dial or waiting caller. `live_connections`
    /// then forgets that the peer has answered a dial, and drops its count of reads.
    fn remove_if_empty(&mut self, peer: NodeId) {
        let has_waiting_callers = self
            .peers
            .get(&peer)
            .is_some_and(|entry| !entry.waiting.is_empty());
        if !has_waiting_callers
            && self.outgoing_count(peer) + self.serving.count(|other| *other == peer) == 0
        {
            self.peers.remove(&peer);
            self.live_connections.remove_tcp(peer);
        }
    }
}
