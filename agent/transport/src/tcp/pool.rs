//! Which TCP connections there are. One task owns them all: it dials, accepts, hands them out for streams, takes them back,
//! closes those that nobody uses, and remembers for a while who cannot be reached in this way.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::sync::Arc;

use darter_common::metrics::Metrics;
use darter_tracker::NodeId;
use lru::LruCache;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinError;
use tokio::time::{Duration, Instant, MissedTickBehavior};
use tokio_rustls::{TlsAcceptor, server};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::conn::{Conn, Kind, tls_error};
use super::half::open_halves;
use super::tasks;
use super::wire::Wire;
use super::{
    CONNECTIONS_MAX, DIALS_MAX, HANDSHAKES_MAX, HANDSHAKES_PER_ADDRESS_MAX, LINKS_PER_PEER_MAX,
};
use crate::error::{Chain, NetError};
use crate::frame::Stream;
use crate::keyed::Keyed;
use crate::link::Census;
use crate::quic::Timing;
use crate::refusals::Refusals;
use crate::tls::Tls;
use crate::way::PATIENCE;
use crate::{Incoming, Peer, canonical};

/// How long a peer that could not be reached, or whose stream has stalled, is not dialled again. It has another name when it was restarted, so this is
/// about what lies between: a firewall that is being changed.
const FAILED_FOR: Duration = Duration::from_secs(300);
/// Peers that this is remembered of; of more, the one that it was remembered of first is dialled again.
const FAILED_MAX: NonZeroUsize = NonZeroUsize::new(4096).unwrap();
/// Callers that wait for a connection with one peer.
const WAITING_MAX: usize = 64;
/// A connection is unused no longer than this part of the time that a QUIC connection may be: one is for one stream, so
/// there are more of them, and a new one takes milliseconds.
const UNUSED_PART: u32 = 3;
/// How often unused connections are looked for, in parts of that time; see the QUIC pool.
const SWEEPS: u32 = 12;
/// Pause after the system could not accept a connection, such as for want of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A call for a stream, or merely for a connection that there is none of.
#[derive(Debug)]
pub(crate) struct OpenRequest {
    pub(crate) peer: Peer,
    pub(crate) reply: Option<Reply>,
}

type Reply = oneshot::Sender<Result<Stream, Failure>>;

/// Why there is no stream over TCP.
#[derive(Debug, Clone)]
pub(crate) enum Failure {
    /// Nobody listens there: the member is of an earlier version, or has been told to use QUIC.
    Closed,
    /// Nobody answers: something in between lets nothing through.
    Silent,
    /// It has taken longer than a stream waits, and goes on.
    Slow,
    /// One of the two has no connection to spare.
    Full,
    /// One of the two did not accept who the other is.
    Refused(NetError),
    /// It did not get as far as that.
    Broken,
    /// It was one of the above a while ago, or a stream has stalled, and it has not been tried again.
    Remembered,
    /// This transport is being closed.
    Ending,
}

/// What is known of one peer.
#[derive(Default)]
struct Entry {
    /// Connections that this agent dialled and nobody uses, the one used last at the end.
    idle: Vec<(Instant, Conn)>,
    /// Callers that wait for one.
    waiting: VecDeque<Reply>,
}

pub(crate) struct Pool {
    listener: TcpListener,
    listen: SocketAddr,
    acceptor: TlsAcceptor,
    tls: Arc<Tls>,
    timing: Timing,
    /// How long a stream that this agent opened may bring nothing at all.
    first_max: Duration,
    metrics: Arc<Metrics>,
    refusals: Refusals,
    streams: mpsc::Sender<Incoming>,
    census: Arc<Census>,
    closing: CancellationToken,
    peers: BTreeMap<NodeId, Entry>,
    /// Who could not be reached, and when.
    failed: LruCache<NodeId, Instant>,
    /// Dials, and when they began.
    dials: Keyed<(Peer, Instant), Result<Conn, Failure>>,
    handshakes: Keyed<SocketAddr, io::Result<server::TlsStream<Wire>>>,
    /// Connections that this agent dialled and uses.
    lent: Keyed<NodeId, Result<Conn, NetError>>,
    /// Connections that peers dialled.
    serving: Keyed<NodeId, NetError>,
}

impl Pool {
    /// A pool without connections that puts the streams of peers into `streams`.
    pub(crate) fn new(
        (listener, listen): (TcpListener, SocketAddr),
        (server, tls): (rustls::ServerConfig, Arc<Tls>),
        (timing, first_max): (Timing, Duration),
        metrics: Arc<Metrics>,
        streams: mpsc::Sender<Incoming>,
        census: Arc<Census>,
        closing: CancellationToken,
    ) -> Self {
        Self {
            listener,
            listen,
            acceptor: Arc::new(server).into(),
            tls,
            timing,
            first_max,
            refusals: Refusals::new(metrics.clone()),
            metrics,
            streams,
            census,
            closing,
            peers: BTreeMap::new(),
            failed: LruCache::new(FAILED_MAX),
            dials: Keyed::new(),
            handshakes: Keyed::new(),
            lent: Keyed::new(),
            serving: Keyed::new(),
        }
    }

    /// Serves `requests` until the transport closes, or until nobody is left to ask. Then all connections are cut.
    pub(crate) async fn run(mut self, mut requests: mpsc::Receiver<OpenRequest>) {
        let mut sweep = tokio::time::interval(self.timing.unused / UNUSED_PART / SWEEPS);
        sweep.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = self.closing.cancelled() => break,
                request = requests.recv() => match request {
                    Some(request) => self.open(request),
                    None => break,
                },
                (stream, remote) = accept(&self.listener) => self.knock(stream, remote),
                (remote, shaken) = self.handshakes.next() => self.shaken(remote, shaken),
                ((peer, _), dialled) = self.dials.next() => self.dialled(peer, dialled),
                (peer, back) = self.lent.next() => self.take_back(peer, back),
                (peer, ended) = self.serving.next() => {
                    debug!(%peer, ?ended, "an accepted TCP connection ended");
                    self.forget_if_gone(peer);
                }
                _ = sweep.tick() => self.close_unused(),
            }
            self.metrics
                .tcp_connections
                .set(i64::try_from(self.connections()).unwrap_or(i64::MAX));
        }
        drop(requests);
        // Also where it ends for want of somebody to ask.
        self.closing.cancel();
        self.dials.shutdown().await;
        self.handshakes.shutdown().await;
        // The token ends them.
        self.lent.drain().await;
        self.serving.drain().await;
        self.census.clear_tcp();
        self.metrics.tcp_connections.set(0);
    }

    // === Streams of this agent ===

    fn open(&mut self, OpenRequest { peer, reply }: OpenRequest) {
        let now = Instant::now();
        let failed = self
            .failed
            .peek(&peer.id)
            .is_some_and(|since| now.duration_since(*since) < FAILED_FOR);
        let Some(reply) = reply else {
            if !failed && self.dialled_to(peer.id) == 0 {
                // Why not, whoever wants a stream is told.
                let _ = self.dial(peer, now);
            }
            return;
        };
        if reply.is_closed() {
            return;
        }
        if failed {
            // A caller that is gone drops what it gets.
            let _ = reply.send(Err(Failure::Remembered));
            return;
        }
        // Nobody waits anew for what others have waited for in vain.
        let is_slow = |(other, since): &(Peer, Instant)| {
            other.id == peer.id && now.duration_since(*since) >= PATIENCE
        };
        if self.dials.keys().any(is_slow) && !self.census.is_proven(peer.id) {
            let _ = reply.send(Err(Failure::Slow));
            return;
        }
        let dialling = self.dialling(peer.id);
        let entry = self.peers.entry(peer.id).or_default();
        while let Some((since, mut conn)) = entry.idle.pop() {
            if now.duration_since(since) < self.timing.unused / UNUSED_PART && conn.is_usable() {
                return self.lend(peer.id, conn, reply);
            }
        }
        entry.waiting.retain(|reply| !reply.is_closed());
        // One that is being dialled, and that nobody waits for, is for this caller.
        let dialled = if entry.waiting.len() < dialling {
            Ok(())
        } else if entry.waiting.len() < WAITING_MAX {
            self.dial(peer, now)
        } else {
            Err(Failure::Full)
        };
        match dialled {
            Ok(()) => self
                .peers
                .entry(peer.id)
                .or_default()
                .waiting
                .push_back(reply),
            Err(failure) => {
                let _ = reply.send(Err(failure));
                self.forget_if_gone(peer.id);
            }
        }
    }

    fn dial(&mut self, peer: Peer, now: Instant) -> Result<(), Failure> {
        let room = self.dialled_to(peer.id) < LINKS_PER_PEER_MAX && self.dials.len() < DIALS_MAX;
        if !room || (self.is_full() && !self.make_room()) {
            return Err(Failure::Full);
        }
        let dial = tasks::dial(
            self.listen,
            peer,
            self.tls.clone(),
            self.census.tcp(peer.id),
            self.timing,
        );
        self.dials.spawn((peer, now), dial);
        Ok(())
    }

    fn dialled(&mut self, peer: Peer, dialled: Result<Result<Conn, Failure>, JoinError>) {
        let failure = match dialled.unwrap_or(Err(Failure::Broken)) {
            Ok(conn) => {
                self.metrics.closed_ports.note(peer.addr, true);
                return self.put(peer.id, conn);
            }
            Err(failure) => failure,
        };
        if matches!(failure, Failure::Closed | Failure::Silent) {
            self.metrics.closed_ports.note(peer.addr, false);
        }
        debug!(peer = %peer.id, ?failure, "no TCP connection");
        if let Failure::Refused(error) = &failure {
            self.refusals.note(peer.addr.ip(), &Chain(error));
        }
        if !matches!(failure, Failure::Full) && !self.census.is_proven(peer.id) {
            self.failed.put(peer.id, Instant::now());
        }
        let dialling = self.dialling(peer.id);
        if let Some(entry) = self.peers.get_mut(&peer.id) {
            // Further dials may end better than this one; each of them is for one caller.
            for reply in entry
                .waiting
                .drain(..entry.waiting.len().saturating_sub(dialling))
            {
                let _ = reply.send(Err(failure.clone()));
            }
        }
        self.forget_if_gone(peer.id);
    }

    fn take_back(&mut self, peer: NodeId, back: Result<Result<Conn, NetError>, JoinError>) {
        match back {
            Ok(Ok(conn)) => return self.put(peer, conn),
            Ok(Err(NetError::Silent)) => {
                debug!(%peer, "nothing more came over TCP");
                self.failed.put(peer, Instant::now());
            }
            Ok(Err(error)) => debug!(%peer, %error, "a TCP connection ended"),
            Err(panic) => debug!(%panic, "a TCP connection was lost"),
        }
        self.forget_if_gone(peer);
    }

    /// Gives a connection to whoever waits for one, or keeps it.
    fn put(&mut self, peer: NodeId, conn: Conn) {
        self.census.prove(peer);
        let entry = self.peers.entry(peer).or_default();
        while let Some(reply) = entry.waiting.pop_front() {
            if !reply.is_closed() {
                return self.lend(peer, conn, reply);
            }
        }
        entry.idle.push((Instant::now(), conn));
    }

    fn lend(&mut self, peer: NodeId, conn: Conn, reply: Reply) {
        let (send, receive, lent) = open_halves(conn);
        self.lent.spawn(
            peer,
            tasks::over(lent, self.timing, self.first_max, self.closing.clone()),
        );
        // A caller that is gone drops the stream, which brings the connection back.
        let _ = reply.send(Ok(Stream::tcp(send, receive)));
    }

    // === Connections of peers ===

    fn knock(&mut self, stream: TcpStream, remote: SocketAddr) {
        let remote = canonical(remote);
        let of_address = self.handshakes.count(|other| other.ip() == remote.ip());
        // Dropped, the connection is closed. A member uses QUIC meanwhile.
        if self.handshakes.len() < HANDSHAKES_MAX && of_address < HANDSHAKES_PER_ADDRESS_MAX {
            self.handshakes.spawn(
                remote,
                tasks::shake(stream, self.acceptor.clone(), self.timing),
            );
        }
    }

    fn shaken(
        &mut self,
        remote: SocketAddr,
        shaken: Result<io::Result<server::TlsStream<Wire>>, JoinError>,
    ) {
        match shaken {
            Ok(Ok(stream)) => self.accepted(remote, stream),
            Ok(Err(error)) => match tls_error(&error) {
                Some(reason) => self.refusals.note(remote.ip(), reason),
                None => debug!(%remote, %error, "an incoming TCP connection was not made"),
            },
            Err(panic) => debug!(%panic, "a handshake was lost"),
        }
    }

    fn accepted(&mut self, remote: SocketAddr, stream: server::TlsStream<Wire>) {
        let peer = match self
            .tls
            .bearer(stream.get_ref().1.peer_certificates().unwrap_or_default())
        {
            Ok(peer) => peer,
            Err(refusal) => return self.refusals.note(remote.ip(), &refusal),
        };
        let mut conn = Conn::new(stream.into(), self.census.tcp(peer));
        let of_peer = self.serving.count(|other| *other == peer);
        if of_peer >= LINKS_PER_PEER_MAX || (self.is_full() && !self.make_room()) {
            conn.say(Kind::Full);
            return self.forget_if_gone(peer);
        }
        // The side that dialled closes an unused connection first: it knows whether it is about to use it.
        let unused_max = self.timing.unused / UNUSED_PART * 5 / 4;
        let (streams, closing) = (self.streams.clone(), self.closing.clone());
        self.serving.spawn(
            peer,
            tasks::serve(
                conn,
                peer,
                remote,
                streams,
                unused_max,
                self.timing,
                closing,
            ),
        );
    }

    // === All of them ===

    fn connections(&self) -> usize {
        self.lent.len() + self.serving.len() + self.dials.len() + self.idle().count()
    }

    /// Dials to one peer.
    fn dialling(&self, peer: NodeId) -> usize {
        self.dials.count(|(other, _)| other.id == peer)
    }

    /// Connections with one peer that this agent has dialled, or is dialling.
    fn dialled_to(&self, peer: NodeId) -> usize {
        let idle = self.peers.get(&peer).map_or(0, |entry| entry.idle.len());
        idle + self.dialling(peer) + self.lent.count(|other| *other == peer)
    }

    /// Unused connections, with their peers and since when they are unused.
    fn idle(&self) -> impl Iterator<Item = (NodeId, Instant)> {
        self.peers
            .iter()
            .flat_map(|(peer, entry)| entry.idle.iter().map(|(since, _)| (*peer, *since)))
    }

    fn is_full(&self) -> bool {
        self.connections() >= CONNECTIONS_MAX
    }

    /// Closes the connection that was unused for longest; false if all are in use.
    fn make_room(&mut self) -> bool {
        let longest = self.idle().min_by_key(|(_, since)| *since);
        let Some(entry) = longest.and_then(|(peer, _)| self.peers.get_mut(&peer)) else {
            return false;
        };
        drop(entry.idle.remove(0));
        true
    }

    fn close_unused(&mut self) {
        let unused_max = self.timing.unused / UNUSED_PART;
        for entry in self.peers.values_mut() {
            entry
                .idle
                .retain_mut(|(since, conn)| since.elapsed() < unused_max && conn.is_usable());
        }
        let peers: Vec<NodeId> = self.peers.keys().copied().collect();
        peers.into_iter().for_each(|peer| self.forget_if_gone(peer));
    }

    /// Forgets a peer that there is no connection with. What is counted of it is not taken away while there is one.
    fn forget_if_gone(&mut self, peer: NodeId) {
        let waiting = self
            .peers
            .get(&peer)
            .is_some_and(|entry| !entry.waiting.is_empty());
        if !waiting && self.dialled_to(peer) + self.serving.count(|other| *other == peer) == 0 {
            self.peers.remove(&peer);
            self.census.strike_tcp(peer);
        }
    }
}

/// The next connection that somebody opens.
async fn accept(listener: &TcpListener) -> (TcpStream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(error) => debug!(%error, "a TCP connection was not accepted"),
        }
        tokio::time::sleep(ACCEPT_PAUSE).await;
    }
}
