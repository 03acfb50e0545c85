//! Tracks the live connections with peers. A *link* is one QUIC connection, with a count of the
//! guards that keep it in use. `LiveConnections` indexes the QUIC and TCP connections by peer.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use darter_common::lock::lock;
use darter_tracker::NodeId;
use tokio::time::{Duration, Instant};

/// A live, mutually authenticated connection.
#[derive(Debug)]
pub(super) struct QuicLink {
    pub(super) connection: quinn::Connection,
    /// The member at its other end.
    pub(super) peer: NodeId,
    /// How long it stays open without streams.
    pub(super) idle_timeout: Duration,
    usage: Mutex<LinkUsage>,
}

/// The live connections by peer, with the counters that show whether a peer is alive. The
/// connection pools of QUIC and of TCP keep this index up to date.
#[derive(Debug, Default)]
pub(super) struct LiveConnections {
    quic: Mutex<BTreeMap<NodeId, Vec<quinn::Connection>>>,
    tcp: Mutex<BTreeMap<NodeId, TcpLiveness>>,
}

/// The TCP connections with one peer.
#[derive(Debug, Default)]
struct TcpLiveness {
    /// The number of non-empty reads. It counts data from the peer's process, not packets from its
    /// kernel.
    read_count: Arc<AtomicU64>,
    /// Whether this agent has connected to the peer. A connection that the peer has opened does not
    /// count.
    has_dialled: bool,
}

impl LiveConnections {
    pub(super) fn insert_quic(&self, link: &QuicLink) {
        lock(&self.quic)
            .entry(link.peer)
            .or_default()
            .push(link.connection.clone());
    }

    pub(super) fn remove_quic(&self, link: &QuicLink) {
        let mut by_peer = lock(&self.quic);
        if let Some(connections) = by_peer.get_mut(&link.peer) {
            connections.retain(|connection| connection.stable_id() != link.connection.stable_id());
            if connections.is_empty() {
                by_peer.remove(&link.peer);
            }
        }
    }

    pub(super) fn clear_quic(&self) {
        lock(&self.quic).clear();
    }

    /// Counts the UDP datagrams received on the live QUIC connections with `peer`, plus the reads
    /// on its TCP connections.
    pub(super) fn packets_received(&self, peer: NodeId) -> u64 {
        let reads = lock(&self.tcp)
            .get(&peer)
            .map_or(0, |tcp| tcp.read_count.load(Ordering::Relaxed));
        let quic = lock(&self.quic);
        let connections = quic.get(&peer).into_iter().flatten();
        let datagrams = connections.map(|connection| connection.stats().udp_rx.datagrams);
        reads + datagrams.sum::<u64>()
    }

    /// Returns the counter of TCP reads for `peer`. It is part of `packets_received` until
    /// `remove_tcp` or `clear_tcp` removes the peer.
    pub(super) fn tcp_read_counter(&self, peer: NodeId) -> Arc<AtomicU64> {
        lock(&self.tcp).entry(peer).or_default().read_count.clone()
    }

    /// Records that a TCP dial to `peer` has succeeded.
    pub(super) fn record_tcp_dial(&self, peer: NodeId) {
        lock(&self.tcp).entry(peer).or_default().has_dialled = true;
    }

    /// Returns whether a TCP dial to `peer` has succeeded. That is forgotten once no TCP connection
    /// with the peer is left.
    pub(super) fn has_dialled_over_tcp(&self, peer: NodeId) -> bool {
        lock(&self.tcp)
            .get(&peer)
            .is_some_and(|tcp| tcp.has_dialled)
    }

    pub(super) fn remove_tcp(&self, peer: NodeId) {
        lock(&self.tcp).remove(&peer);
    }

    pub(super) fn clear_tcp(&self) {
        lock(&self.tcp).clear();
    }
}

#[derive(Debug)]
struct LinkUsage {
    guard_count: usize,
    /// The time at which the link was created, or `guard_count` last became zero.
    idle_since: Instant,
}

impl QuicLink {
    pub(super) fn new(
        connection: quinn::Connection,
        peer: NodeId,
        idle_timeout: Duration,
    ) -> Arc<Self> {
        let usage = Mutex::new(LinkUsage {
            guard_count: 0,
            idle_since: Instant::now(),
        });
        Arc::new(Self {
            connection,
            peer,
            idle_timeout,
            usage,
        })
    }

    /// Marks the link as in use. It is not closed as idle until the guard and all its clones are
    /// dropped.
    pub(super) fn mark_in_use(self: &Arc<Self>) -> LinkGuard {
        lock(&self.usage).guard_count += 1;
        LinkGuard(self.clone())
    }

    /// Returns the time at which the link became idle, or `None` while it is in use.
    pub(super) fn idle_since(&self) -> Option<Instant> {
        let usage = lock(&self.usage);
        (usage.guard_count == 0).then_some(usage.idle_since)
    }

    pub(super) fn is_open(&self) -> bool {
        self.connection.close_reason().is_none()
    }
}

/// A guard that keeps a link in use. The sending half and the receiving half of each stream have
/// one each.
#[derive(Debug)]
pub(super) struct LinkGuard(Arc<QuicLink>);

impl LinkGuard {
    pub(super) fn connection(&self) -> &quinn::Connection {
        &self.0.connection
    }
}

impl Clone for LinkGuard {
    fn clone(&self) -> Self {
        self.0.mark_in_use()
    }
}

impl Drop for LinkGuard {
    fn drop(&mut self) {
        let mut usage = lock(&self.0.usage);
        usage.guard_count = usage.guard_count.saturating_sub(1);
        if usage.guard_count == 0 {
            usage.idle_since = Instant::now();
        }
    }
}
