//! The QUIC connection pool. One tokio task owns all connections. It dials and accepts them, hands
//! them to callers that want to open a stream, closes idle ones, and removes dead ones. `tasks` has
//! the further tokio tasks that it spawns: dials, handshakes, and the accepting of streams. A
//! *link* is a connection with the count of its users. It is *idle* while it has no stream, and the
//! *idle timeout* after which it is closed derives from `Timing::unused_timeout`.
//!
//! Two members that dial each other at the same time end up with two connections. Both stay usable,
//! because either side may already have streams on either one. Each side opens new streams on the
//! one that it saw first. A connection that neither side uses is closed after its idle timeout.

mod tasks;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use darter_common::readable::error_chain;
use darter_metrics::Metrics;
use darter_tracker::NodeId;
use quinn::{Connection, ConnectionError, Endpoint, VarInt};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinError;
use tokio::time::{Duration, MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use tracing::{debug, error};

use super::error::{NetError, close, is_certificate_refusal};
use super::keyed::KeyedTasks;
use super::link::{LinkGuard, LiveConnections, QuicLink};
use super::load::Load;
use super::quic::{self, CONNECTIONS_MAX, HANDSHAKES_MAX, HANDSHAKES_UNVALIDATED_MAX, Timing};
use super::refusals::RefusalLog;
use super::selection;
use super::tls::TlsConfigs;
use super::tunnelled::TunnelledEndpoint;
use crate::frame::IncomingStream;
use crate::peer::Peer;
use tasks::Dialled;

/// Limit on concurrent dials. Further callers fail at once, and can use the upstream instead of
/// waiting.
const DIALS_MAX: usize = 256;
/// Limit on the callers that wait for one dial. Further callers fail at once.
const WAITERS_PER_DIAL_MAX: usize = 1024;
/// Limit on the connections per peer: two if both sides dial at once, and two more while dead
/// connections are still undetected. Further ones are closed.
const CONNECTIONS_PER_PEER_MAX: usize = 4;
/// How many times per idle timeout the pool looks for idle connections to close. Each such look is
/// a *sweep*.
const SWEEPS_PER_TIMEOUT: u32 = 12;
/// How long a closing transport waits for its peers to be notified.
pub const TRANSPORT_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A call of `Transport::open` that needs a connection.
#[derive(Debug)]
pub(super) struct QuicOpenRequest {
    pub(super) peer: Peer,
    pub(super) reply: QuicOpenReply,
}

type QuicOpenReply = oneshot::Sender<Result<LinkGuard, NetError>>;

/// The state of one peer.
#[derive(Default)]
struct QuicPeerEntry {
    /// Live connections. New streams use the first that is usable.
    links: Vec<Arc<QuicLink>>,
    /// Callers that wait for a dial.
    waiting: Vec<QuicOpenReply>,
}

/// All QUIC connections of one agent, and the dials and handshakes in progress.
pub(super) struct QuicPool {
    endpoint: Endpoint,
    /// A second endpoint, whose datagrams travel through *tunnels*: TCP connections that carry
    /// QUIC where the network drops UDP. They are not the other transport, TLS over TCP, whose
    /// streams do not pass through this pool. `None` if TCP is disabled.
    tunnelled: Option<TunnelledEndpoint>,
    /// Whether the last successful dial, to any peer, has connected through a TCP tunnel. A dial
    /// tries UDP first, so this suggests that the network drops UDP.
    last_dial_was_tunnelled: bool,
    tls: Arc<TlsConfigs>,
    timing: Timing,
    load: watch::Receiver<Load>,
    /// Logs the handshakes in which either side has refused the other's certificate.
    refusals: RefusalLog,
    incoming_streams: mpsc::Sender<IncomingStream>,
    /// The index of connections that shows whether a peer is alive. The pool keeps it up to date.
    live_connections: Arc<LiveConnections>,
    peers: BTreeMap<NodeId, QuicPeerEntry>,
    /// The receive window of each connection: its share of the total for all connections.
    receive_window: VarInt,
    dials: KeyedTasks<Peer, Result<Dialled, NetError>>,
    /// The handshakes of incoming connections, by the address that each comes from.
    handshakes: KeyedTasks<IpAddr, Result<Connection, ConnectionError>>,
    /// All live connections, each with the tokio task that accepts its streams.
    serving: KeyedTasks<Arc<QuicLink>, ConnectionError>,
}

impl QuicPool {
    /// Creates an empty pool that sends the streams that peers open to `incoming_streams`.
    pub(super) fn new(
        endpoint: Endpoint,
        tunnelled: Option<TunnelledEndpoint>,
        tls: Arc<TlsConfigs>,
        (timing, load): (Timing, watch::Receiver<Load>),
        metrics: Arc<Metrics>,
        incoming_streams: mpsc::Sender<IncomingStream>,
        live_connections: Arc<LiveConnections>,
    ) -> Self {
        Self {
            endpoint,
            tunnelled,
            last_dial_was_tunnelled: false,
            tls,
            timing,
            load,
            refusals: RefusalLog::new(metrics),
            incoming_streams,
            live_connections,
            peers: BTreeMap::new(),
            receive_window: quic::receive_window(1),
            dials: KeyedTasks::new(),
            handshakes: KeyedTasks::new(),
            serving: KeyedTasks::new(),
        }
    }

    /// Serves `requests` until `closing` is cancelled, all senders are dropped, or the socket
    /// fails.
    pub(super) async fn run(
        mut self,
        mut requests: mpsc::Receiver<QuicOpenRequest>,
        closing: CancellationToken,
    ) {
        let mut sweep = tokio::time::interval(self.timing.unused_timeout / SWEEPS_PER_TIMEOUT);
        sweep.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = closing.cancelled() => break,
                request = requests.recv() => match request {
                    Some(request) => self.open(request),
                    None => break,
                },
                incoming = self.endpoint.accept() => match incoming {
                    Some(incoming) => self.handle_incoming(incoming),
                    None => {
                        error!("the peer socket has failed");
                        break;
                    }
                },
                Some(incoming) = accept_tunnelled(self.tunnelled.as_ref()) => {
                    self.handle_incoming(incoming);
                }
                (remote, result) = self.handshakes.next_ended() => self.handle_handshake(remote, result),
                (peer, dialled) = self.dials.next_ended() => self.handle_dial(peer, dialled),
                (link, ended) = self.serving.next_ended() => self.handle_closed(&link, ended),
                _ = sweep.tick() => self.close_idle(),
            }
            self.rebalance_windows();
        }
        drop(requests);
        self.close().await;
    }

    /// Replies with a usable connection, or queues the caller for a dial.
    fn open(&mut self, QuicOpenRequest { peer, reply }: QuicOpenRequest) {
        if let Some(link) = self.usable_link(peer.id) {
            // The send fails if the caller has stopped waiting.
            let _ = reply.send(Ok(link.mark_in_use()));
            return;
        }
        let is_dialling = self.dials.count(|other| other.id == peer.id) > 0;
        if !is_dialling
            && (self.dials.len() >= DIALS_MAX || (self.is_full() && self.oldest_idle().is_none()))
        {
            let _ = reply.send(Err(NetError::LimitReached));
            return;
        }
        let waiting = &mut self.peers.entry(peer.id).or_default().waiting;
        waiting.retain(|reply| !reply.is_closed());
        if waiting.len() >= WAITERS_PER_DIAL_MAX {
            let _ = reply.send(Err(NetError::LimitReached));
            return;
        }
        waiting.push(reply);
        if !is_dialling {
            let udp = self.endpoint.clone();
            let tunnelled = self.tunnelled.clone();
            let load = *self.load.borrow();
            let udp_head_start = selection::udp_head_start(self.last_dial_was_tunnelled, load);
            let dial = tasks::dial(
                udp,
                tunnelled,
                udp_head_start,
                self.tls.clone(),
                peer,
                self.timing.under(load),
            );
            self.dials.spawn(peer, dial);
        }
    }

    /// Starts the handshake of an incoming connection, unless `HANDSHAKES_MAX` are in progress.
    fn handle_incoming(&mut self, incoming: quinn::Incoming) {
        let handshake_count = self.handshakes.len();
        if handshake_count >= HANDSHAKES_MAX {
            incoming.ignore();
        } else if handshake_count >= HANDSHAKES_UNVALIDATED_MAX && incoming.may_retry() {
            // A QUIC Retry packet makes the peer prove its address before it gets a handshake.
            // `retry` fails only if `may_retry` is false.
            let _ = incoming.retry();
        } else {
            let remote = incoming.remote_address().ip().to_canonical();
            let timing = self.timing.under(*self.load.borrow());
            self.handshakes.spawn(
                remote,
                tasks::handshake(incoming, timing.quic_handshake_timeout),
            );
        }
    }

    fn handle_handshake(
        &mut self,
        remote: IpAddr,
        result: Result<Result<Connection, ConnectionError>, JoinError>,
    ) {
        match result {
            Ok(Ok(connection)) => self.handle_accepted(remote, connection),
            Ok(Err(error)) if is_certificate_refusal(&error) => {
                self.refusals.record(remote, &error)
            }
            Ok(Err(error)) => debug!(%remote, %error, "an incoming connection failed"),
            Err(panic) => debug!(%panic, "a handshake task failed"),
        }
    }

    /// Identifies the peer of an accepted connection, and adds the connection to the pool.
    fn handle_accepted(&mut self, remote: IpAddr, connection: Connection) {
        match self
            .tls
            .peer_identity(&tasks::peer_certificates(&connection))
        {
            Ok(peer) => {
                // The accepting side's idle timeout is a quarter longer. The dialling side should
                // close first, because it knows whether it is about to use the connection.
                self.add_unless_full(
                    peer,
                    connection,
                    self.timing.unused_timeout + self.timing.unused_timeout / 4,
                );
                // An incoming connection also serves the callers that wait for a dial to this peer.
                // A usable connection exists, so the error that is passed here is never sent.
                if self.usable_link(peer).is_some() {
                    self.reply_to_waiters(peer, &NetError::LimitReached);
                }
            }
            Err(refusal) => {
                connection.close(close::NOT_A_MEMBER, b"stranger");
                self.refusals.record(remote, &refusal);
            }
        }
    }

    /// Adds a dialled connection to the pool, and replies to the callers that wait for it.
    fn handle_dial(&mut self, peer: Peer, dialled: Result<Result<Dialled, NetError>, JoinError>) {
        let dialled = dialled.unwrap_or(Err(NetError::Unreachable));
        if let Ok(dialled) = &dialled {
            self.last_dial_was_tunnelled = dialled.is_tunnelled;
        }
        // The waiting callers get this error only if the pool has no usable connection afterwards.
        // After a successful dial, that means that the pool had reached its limit on all
        // connections, or on those with this peer.
        let fallback_error = match dialled.map(|dialled| dialled.connection) {
            Ok(connection)
                if self
                    .tls
                    .peer_identity(&tasks::peer_certificates(&connection))
                    == Ok(peer.id) =>
            {
                self.add_unless_full(peer.id, connection, self.timing.unused_timeout);
                NetError::LimitReached
            }
            Ok(connection) => {
                // The TLS verifier has already checked the peer's identity. It is checked again
                // here, because the pool relies on it.
                connection.close(close::NOT_A_MEMBER, b"stranger");
                NetError::Protocol
            }
            Err(error) => error,
        };
        if let NetError::PeerCertificateRefused(_) | NetError::RefusedByPeer = &fallback_error {
            self.refusals
                .record(peer.addr.ip(), &error_chain(&fallback_error));
        }
        self.reply_to_waiters(peer.id, &fallback_error);
    }

    /// Adds a connection with `peer` to the pool. A full pool first closes the connection that has
    /// been idle longest. The new connection is closed instead if none is idle, or if the pool
    /// already has `CONNECTIONS_PER_PEER_MAX` connections with the peer.
    fn add_unless_full(&mut self, peer: NodeId, connection: Connection, idle_timeout: Duration) {
        let link_count = self.peers.get(&peer).map_or(0, |entry| entry.links.len());
        if link_count >= CONNECTIONS_PER_PEER_MAX || (self.is_full() && !self.close_oldest_idle()) {
            connection.close(close::FULL, b"full");
            return;
        }
        connection.set_receive_window(self.receive_window);
        let link = QuicLink::new(connection, peer, idle_timeout);
        self.live_connections.insert_quic(&link);
        self.serving.spawn(
            link.clone(),
            tasks::serve(link.clone(), self.incoming_streams.clone()),
        );
        self.peers.entry(peer).or_default().links.push(link);
    }

    fn handle_closed(&mut self, link: &Arc<QuicLink>, ended: Result<ConnectionError, JoinError>) {
        let peer = link.peer;
        if let Some(entry) = self.peers.get_mut(&peer) {
            entry.links.retain(|other| !Arc::ptr_eq(other, link));
        }
        self.remove_if_empty(peer);
        self.live_connections.remove_quic(link);
        if let Ok(error) = ended {
            let remote = link.connection.remote_address();
            debug!(%peer, %remote, %error, "a connection ended");
            // In TLS 1.3, the dialling side's handshake completes before the peer has checked its
            // certificate. A rejection by the peer therefore shows up here, as the end of a
            // connection.
            if is_certificate_refusal(&error) {
                self.refusals.record(remote.ip().to_canonical(), &error);
            }
        }
    }

    /// Replies to all callers that wait for `peer`, with a connection if there is a usable one, and
    /// otherwise with `fallback_error`.
    fn reply_to_waiters(&mut self, peer: NodeId, fallback_error: &NetError) {
        let link = self.usable_link(peer).cloned();
        let waiting = self
            .peers
            .get_mut(&peer)
            .map(|entry| std::mem::take(&mut entry.waiting));
        for reply in waiting.into_iter().flatten() {
            let response = link
                .as_ref()
                .map(QuicLink::mark_in_use)
                .ok_or_else(|| fallback_error.clone());
            let _ = reply.send(response);
        }
        self.remove_if_empty(peer);
    }

    /// Returns the connection for new streams to `peer`.
    fn usable_link(&self, peer: NodeId) -> Option<&Arc<QuicLink>> {
        self.peers.get(&peer)?.links.iter().find(|link| {
            let idle_for = link
                .idle_since()
                .map_or(Duration::ZERO, |since| since.elapsed());
            // A connection is skipped once it is within one sweep of the dialling side's idle
            // timeout, because that side may be closing it.
            link.is_open()
                && idle_for
                    < self.timing.unused_timeout - self.timing.unused_timeout / SWEEPS_PER_TIMEOUT
        })
    }

    fn close_idle(&mut self) {
        for link in self.serving.keys() {
            if link
                .idle_since()
                .is_some_and(|since| since.elapsed() > link.idle_timeout)
            {
                link.connection.close(close::UNUSED, b"unused");
            }
        }
    }

    fn is_full(&self) -> bool {
        self.serving.len() >= CONNECTIONS_MAX
    }

    /// Returns the open connection that has been idle longest.
    fn oldest_idle(&self) -> Option<&Arc<QuicLink>> {
        let open = self.serving.keys().filter(|link| link.is_open());
        open.filter_map(|link| Some((link.idle_since()?, link)))
            .min_by_key(|(since, _)| *since)
            .map(|(_, link)| link)
    }

    /// Closes the connection that has been idle longest. Returns `false` if all are in use.
    fn close_oldest_idle(&self) -> bool {
        let oldest = self.oldest_idle();
        if let Some(link) = oldest {
            link.connection.close(close::UNUSED, b"unused");
        }
        oldest.is_some()
    }

    /// Divides the fixed total of all receive windows among the current connections.
    fn rebalance_windows(&mut self) {
        let window = quic::receive_window(self.serving.len());
        if window != self.receive_window {
            self.receive_window = window;
            for link in self.serving.keys() {
                link.connection.set_receive_window(window);
            }
        }
    }

    fn remove_if_empty(&mut self, peer: NodeId) {
        if self
            .peers
            .get(&peer)
            .is_some_and(|entry| entry.links.is_empty() && entry.waiting.is_empty())
        {
            self.peers.remove(&peer);
        }
    }

    /// Closes all connections, and waits up to [`TRANSPORT_CLOSE_TIMEOUT`] for the peers to be
    /// notified.
    async fn close(mut self) {
        self.dials.shutdown().await;
        self.handshakes.shutdown().await;
        let tunnelled = self.tunnelled.map(|tunnelled| tunnelled.endpoint);
        let endpoints: Vec<_> = tunnelled.into_iter().chain([self.endpoint]).collect();
        for endpoint in &endpoints {
            endpoint.close(close::STOPPING, b"ending");
        }
        // These tokio tasks end because their connections are closed.
        self.serving.wait_for_all().await;
        self.peers.clear();
        self.live_connections.clear_quic();
        let notified = futures_util::future::join_all(endpoints.iter().map(Endpoint::wait_idle));
        if tokio::time::timeout(TRANSPORT_CLOSE_TIMEOUT, notified)
            .await
            .is_err()
        {
            debug!("some peers may not have been notified that this agent is stopping");
        }
    }
}

/// Accepts a connection through a tunnel, or returns `None` at once if TCP is disabled.
async fn accept_tunnelled(tunnelled: Option<&TunnelledEndpoint>) -> Option<quinn::Incoming> {
    tunnelled?.endpoint.accept().await
}
