//! Two or more transports over real sockets on loopback.

#![allow(clippy::unwrap_used, clippy::panic)]

mod tcp;
mod trust;

use super::*;
use crate::tcp::TcpOpenError;
use bytes::Bytes;
use darter_tracker::PieceSize;
use std::net::Ipv4Addr;
use std::time::Duration;
use tokio::time::timeout;

/// The timeout for every wait. A test that reaches it has failed.
const DEADLINE: Duration = Duration::from_secs(20);

/// The agent's timeouts, shortened where a test waits for them.
const TIMING: Timing = Timing {
    handshake_timeout: Duration::from_secs(5),
    quic_handshake_timeout: Duration::from_millis(667),
    connection_timeout: Duration::from_secs(2),
    silence_timeout: Duration::from_secs(2),
    keep_alive_interval: Duration::from_millis(200),
    unused_timeout: Duration::from_secs(60),
};

/// A transport and its state for assertions.
struct TransportNode {
    transport: Transport,
    metrics: Arc<Metrics>,
    id: NodeId,
    /// The transport that its outgoing streams use.
    way: TransportKind,
}

fn cluster_keys(byte: u8) -> Arc<ClusterKeys> {
    Arc::new(ClusterKeys::new("lab", &[[byte; 32]]).unwrap())
}

fn key(cluster_keys: &ClusterKeys, seed: u8) -> NodeKey {
    NodeKey::new(cluster_keys, &[seed; 32], 1).unwrap()
}

fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

impl TransportNode {
    /// Starts a member of the cluster with the secret `cluster_keys(1)`.
    fn start(way: TransportKind, seed: u8) -> Self {
        Self::with(way, seed, TIMING)
    }

    fn with(way: TransportKind, seed: u8, timing: Timing) -> Self {
        let cluster_keys = cluster_keys(1);
        let key = key(&cluster_keys, seed);
        Self::with_tls(
            way,
            TlsConfigs::new(cluster_keys, &key).unwrap(),
            key.id(),
            timing,
            0,
        )
    }

    fn with_tls(
        way: TransportKind,
        tls: TlsConfigs,
        id: NodeId,
        timing: Timing,
        port: u16,
    ) -> Self {
        let metrics = Arc::new(Metrics::default());
        let mode = if way == TransportKind::Tcp {
            TransportMode::Tcp
        } else {
            TransportMode::Quic
        };
        let transport =
            Transport::with_tls(loopback(port), mode, tls, metrics.clone(), timing).unwrap();
        Self {
            transport,
            metrics,
            id,
            way,
        }
    }

    fn peer(&self) -> Peer {
        Peer {
            id: self.id,
            addr: self.transport.local_addr(),
        }
    }

    async fn open(&self, to: &TransportNode) -> Result<PeerStream, NetError> {
        self.open_to(to.peer()).await
    }

    /// Opens a stream over this node's transport, without fallback.
    async fn open_to(&self, peer: Peer) -> Result<PeerStream, NetError> {
        let opening = async {
            match self.way {
                TransportKind::Quic => self.transport.open_quic(peer).await,
                TransportKind::Tcp => {
                    self.transport
                        .open_tcp(peer)
                        .await
                        .map_err(|failure| match failure {
                            TcpOpenError::IdentityRejected(error) => error,
                            TcpOpenError::PortClosed
                            | TcpOpenError::Silent
                            | TcpOpenError::StillDialling
                            | TcpOpenError::FailedRecently => NetError::Unreachable,
                            TcpOpenError::LimitReached => NetError::LimitReached,
                            TcpOpenError::Broken => NetError::Protocol,
                            TcpOpenError::TransportClosing => NetError::TransportClosed,
                        })
                }
            }
        };
        timeout(DEADLINE, opening).await.unwrap()
    }

    async fn accept(&self) -> IncomingStream {
        timeout(DEADLINE, self.transport.accept())
            .await
            .unwrap()
            .unwrap()
    }

    /// Opens a stream to `to` and returns both ends.
    async fn pair(&self, to: &TransportNode) -> (PeerStream, PeerStream) {
        let mut near = self.open(to).await.unwrap();
        near.send(&()).await.unwrap();
        let mut far = to.accept().await.stream;
        assert_eq!(far.receive().await.unwrap(), Some(()));
        (near, far)
    }

    fn dialled(&self) -> u64 {
        self.transport.shared.endpoint.stats().outgoing_handshakes
    }

    fn connections(&self) -> usize {
        match self.way {
            TransportKind::Quic => self.transport.shared.endpoint.open_connections(),
            TransportKind::Tcp => self.metrics.tcp_connections.get().try_into().unwrap(),
        }
    }
}

/// Runs tests for each transport.
macro_rules! over_both {
    ($($test:ident),* $(,)?) => {
        mod over_quic {
            $(#[tokio::test]
            async fn $test() {
                super::$test(super::TransportKind::Quic).await;
            })*
        }
        mod over_tcp {
            $(#[tokio::test]
            async fn $test() {
                super::$test(super::TransportKind::Tcp).await;
            })*
        }
    };
}
pub(crate) use over_both;

over_both!(
    frames_and_bytes_travel_both_ways,
    frame_and_largest_piece_are_sent_together,
    a_cancelled_receive_loses_nothing,
    lengths_are_checked_before_allocation,
    truncated_and_malformed_frames_are_errors,
    a_dead_connection_is_replaced,
    close_ends_all_streams_and_calls,
    only_idle_connections_are_closed,
    dual_stack_socket_reports_plain_ipv4_addresses,
    a_peer_that_vanishes_is_noticed,
);

/// Polls until `condition` holds, because the library's counters send no notifications.
async fn until(what: &str, condition: impl Fn() -> bool) {
    let reached = timeout(DEADLINE, async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
    assert!(reached.await.is_ok(), "never: {what}");
}

/// Keeps the jumps of a paused clock so short that a handshake fits in a timeout of 200 ms.
fn bound_jumps_tightly() {
    tokio::spawn(darter_testing::bound_jumps_to(Duration::from_millis(1)));
}

/// Returns `length` bytes that repeat with a prime period, so that a misplaced chunk is noticed.
fn patterned(length: usize) -> Bytes {
    let period: Vec<u8> = (0..251).collect();
    Bytes::from(period.repeat(length.div_ceil(period.len()))).slice(..length)
}

async fn frames_and_bytes_travel_both_ways(way: TransportKind) {
    let piece = patterned(8 << 20);
    let a = TransportNode::start(way, 1);
    let b = TransportNode::start(way, 2);
    let mut near = a.open(&b).await.unwrap();
    near.send(&(7u32, "hello".to_owned())).await.unwrap();
    let IncomingStream {
        peer,
        remote,
        stream: mut far,
    } = b.accept().await;
    assert_eq!((peer, remote.ip()), (a.id, a.transport.local_addr().ip()));
    assert_eq!(
        remote == a.transport.local_addr(),
        way == TransportKind::Quic
    );
    assert_eq!((near.transport_kind(), far.transport_kind()), (way, way));
    assert_eq!(
        far.receive().await.unwrap(),
        Some((7u32, "hello".to_owned()))
    );

    let sent = piece.clone();
    let sending = tokio::spawn(async move {
        far.send(&sent.len()).await.unwrap();
        far.send_bytes(sent).await.unwrap();
        far.finish();
        far.receive::<()>().await
    });
    let len = near.receive::<usize>().await.unwrap().unwrap();
    assert!(near.receive_bytes(len).await.unwrap() == piece);
    assert_eq!(near.receive::<()>().await.unwrap(), None);
    near.finish();
    assert_eq!(sending.await.unwrap().unwrap(), None);
}

/// The piece exceeds one chunk and the buffers between the two sides.
async fn frame_and_largest_piece_are_sent_together(way: TransportKind) {
    let piece = patterned(PieceSize::MAX_BYTES as usize);
    let a = TransportNode::start(way, 1);
    let b = TransportNode::start(way, 2);
    let (mut near, mut far) = a.pair(&b).await;
    let sent = piece.clone();
    let sending = tokio::spawn(async move {
        far.send_last_with_bytes(&sent.len(), sent).await.unwrap();
        far.finish_and_wait().await
    });
    let len = near.receive::<usize>().await.unwrap().unwrap();
    assert!(near.receive_bytes(len).await.unwrap() == piece);
    assert_eq!(near.receive::<()>().await.unwrap(), None);
    drop(near);
    timeout(DEADLINE, sending).await.unwrap().unwrap().unwrap();
}

async fn a_cancelled_receive_loses_nothing(way: TransportKind) {
    let a = TransportNode::start(way, 1);
    let b = TransportNode::start(way, 2);
    let (mut near, mut far) = a.pair(&b).await;
    let frame = [&[6u8, 0, 0, 0][..], &[5], b"split"].concat();
    for byte in frame {
        let nothing = timeout(Duration::from_millis(1), far.receive::<String>()).await;
        assert!(nothing.is_err());
        near.send_bytes(Bytes::from(vec![byte])).await.unwrap();
    }
    assert_eq!(far.receive().await.unwrap(), Some("split".to_owned()));
    let (mut sender, _receiver) = near.split();
    sender.send(&"whole").await.unwrap();
    assert_eq!(far.receive().await.unwrap(), Some("whole".to_owned()));
}

async fn lengths_are_checked_before_allocation(way: TransportKind) {
    let a = TransportNode::start(way, 1);
    let b = TransportNode::start(way, 2);
    let (mut near, mut far) = a.pair(&b).await;
    let huge = near.send(&vec![0u8; FRAME_BYTES_MAX]).await;
    assert!(matches!(huge, Err(NetError::FrameTooLong { bytes }) if bytes > FRAME_BYTES_MAX));

    // The announced bytes are never sent, so a receiver that waited or allocated for them would
    // hang.
    near.send_bytes(Bytes::from_static(&[0xff; 4]))
        .await
        .unwrap();
    for _ in 0..2 {
        let refused = timeout(DEADLINE, far.receive::<Vec<u8>>()).await.unwrap();
        assert!(
            matches!(refused, Err(NetError::FrameTooLong { bytes }) if bytes == u32::MAX as usize)
        );
    }
    let bytes = PieceSize::MAX_BYTES as usize + 1;
    assert!(matches!(
        far.receive_bytes(bytes).await,
        Err(NetError::PieceTooLong { .. })
    ));
}

async fn truncated_and_malformed_frames_are_errors(way: TransportKind) {
    let a = TransportNode::start(way, 1);
    let b = TransportNode::start(way, 2);
    let (mut near, mut far) = a.pair(&b).await;
    near.send(&(1u8, 2u8)).await.unwrap();
    assert!(
        matches!(far.receive::<u8>().await, Err(NetError::Malformed)),
        "left-over bytes"
    );
    near.send(&200u8).await.unwrap();
    assert!(matches!(
        far.receive::<bool>().await,
        Err(NetError::Malformed)
    ));
    near.send_bytes(Bytes::from_static(&[3, 0, 0, 0, 1]))
        .await
        .unwrap();
    near.finish();
    assert!(matches!(
        far.receive::<u8>().await,
        Err(NetError::Truncated)
    ));
    assert!(matches!(
        near.send(&1u8).await,
        Err(NetError::SendAfterFinish)
    ));
    drop(far);
    let (near, mut far) = a.pair(&b).await;
    drop(near);
    assert!(matches!(
        far.receive_bytes(1).await,
        Err(NetError::Truncated)
    ));
}

#[tokio::test]
async fn many_callers_share_one_connection() {
    let a = TransportNode::start(TransportKind::Quic, 1);
    let b = TransportNode::start(TransportKind::Quic, 2);
    let open_tx = (0..64u8).map(|number| {
        let transport = a.transport.clone();
        let peer = b.peer();
        tokio::spawn(async move {
            let mut stream = transport.open(peer).await.unwrap();
            stream.send(&number).await.unwrap();
            stream.receive::<u8>().await.unwrap().unwrap()
        })
    });
    let open_tx: Vec<_> = open_tx.collect();
    for _ in 0..open_tx.len() {
        let mut incoming = b.accept().await;
        let number = incoming.stream.receive::<u8>().await.unwrap().unwrap();
        incoming.stream.send(&number).await.unwrap();
        incoming.stream.finish();
    }
    for (number, open) in open_tx.into_iter().enumerate() {
        assert_eq!(usize::from(open.await.unwrap()), number);
    }
    assert_eq!(a.dialled(), 1);
    // The other direction uses the same connection.
    let _streams = b.pair(&a).await;
    assert_eq!((b.dialled(), a.connections(), b.connections()), (0, 1, 1));
}

#[tokio::test]
async fn both_may_dial_at_once() {
    let a = TransportNode::start(TransportKind::Quic, 1);
    let b = TransportNode::start(TransportKind::Quic, 2);
    for _ in 0..8 {
        let (one, other) = tokio::join!(a.pair(&b), b.pair(&a));
        drop((one, other));
    }
    assert!(
        a.dialled() <= 1 && b.dialled() <= 1,
        "a later stream needs no new connection"
    );
}

#[tokio::test]
async fn dial_to_absent_peer_fails_fast() {
    let silent_socket = std::net::UdpSocket::bind(loopback(0)).unwrap();
    let a = TransportNode::with(
        TransportKind::Quic,
        1,
        Timing {
            handshake_timeout: Duration::from_millis(200),
            ..TIMING
        },
    );
    let peer = Peer {
        id: NodeId::from_bytes([7; 16]),
        addr: silent_socket.local_addr().unwrap(),
    };
    let (first, second) = tokio::join!(a.transport.open(peer), a.transport.open(peer));
    for outcome in [first, second] {
        assert!(matches!(outcome, Err(NetError::Unreachable)));
    }
    assert_eq!((a.dialled(), a.metrics.peers_refused.get()), (1, 0));
    let elsewhere = Peer {
        addr: "[::1]:9".parse().unwrap(),
        ..peer
    };
    assert!(matches!(
        a.transport.open(elsewhere).await,
        Err(NetError::Unreachable)
    ));
}

async fn a_peer_that_vanishes_is_noticed(way: TransportKind) {
    let a = TransportNode::start(way, 1);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let b = {
        let _entered = runtime.enter();
        TransportNode::start(way, 2)
    };
    let mut near = a.open(&b).await.unwrap();
    near.send(&1u8).await.unwrap();
    let mut far = b.accept().await.stream;
    assert_eq!(far.receive().await.unwrap(), Some(1u8));
    // Stop the runtime first, so that the peer cannot close its connections.
    runtime.shutdown_background();
    let gone = timeout(DEADLINE, near.receive::<u8>()).await.unwrap();
    // A frozen process looks the same: its kernel keeps accepting data.
    assert!(matches!(gone, Err(NetError::Silent)), "{gone:?}");
    assert!(matches!(near.send(&1u8).await, Err(NetError::Silent)));
    drop((far, b));
}

async fn a_dead_connection_is_replaced(way: TransportKind) {
    let cluster_keys = cluster_keys(1);
    let a = TransportNode::start(way, 1);
    let again = |port| {
        let key = key(&cluster_keys, 2);
        TransportNode::with_tls(
            way,
            TlsConfigs::new(cluster_keys.clone(), &key).unwrap(),
            key.id(),
            TIMING,
            port,
        )
    };
    let b = again(0);
    let (mut near, far) = a.pair(&b).await;
    let port = b.transport.local_addr().port();
    b.transport.close().await;
    assert!(matches!(
        timeout(DEADLINE, near.receive::<u8>()).await.unwrap(),
        Err(NetError::ClosedByPeer)
    ));
    drop((near, far, b));
    until("the port is free", || {
        std::net::UdpSocket::bind(loopback(port)).is_ok()
    })
    .await;
    let b = again(port);
    let _streams = a.pair(&b).await;
    assert_eq!(a.dialled(), if way == TransportKind::Quic { 2 } else { 0 });
}

async fn close_ends_all_streams_and_calls(way: TransportKind) {
    let a = TransportNode::start(way, 1);
    let b = TransportNode::start(way, 2);
    let (mut near, mut far) = a.pair(&b).await;
    let waiting = b.transport.clone();
    let closing = b.transport.clone();
    let accept = tokio::spawn(async move { waiting.accept().await.is_none() });
    timeout(DEADLINE, async {
        tokio::join!(b.transport.close(), closing.close())
    })
    .await
    .unwrap();
    assert!(timeout(DEADLINE, accept).await.unwrap().unwrap());
    assert!(b.transport.accept().await.is_none());
    assert!(matches!(b.open(&a).await, Err(NetError::TransportClosed)));
    assert!(matches!(
        far.receive::<u8>().await,
        Err(NetError::TransportClosed)
    ));
    assert!(matches!(
        timeout(DEADLINE, near.receive::<u8>()).await.unwrap(),
        Err(NetError::ClosedByPeer)
    ));
}

async fn only_idle_connections_are_closed(way: TransportKind) {
    tokio::time::pause();
    bound_jumps_tightly();
    let timing = Timing {
        unused_timeout: Duration::from_millis(240),
        ..TIMING
    };
    let a = TransportNode::with(way, 1, timing);
    let b = TransportNode::with(way, 2, timing);
    let c = TransportNode::with(way, 3, timing);
    let (mut near, mut far) = a.pair(&b).await;
    // This connection closing proves that the timeout has passed.
    drop(a.pair(&c).await);
    until("the unused connection is closed", || c.connections() == 0).await;
    near.send(&5u8).await.unwrap();
    assert_eq!(far.receive().await.unwrap(), Some(5u8));
    drop((near, far));
    until("the other is unused as well", || {
        a.connections() == 0 && b.connections() == 0
    })
    .await;
    let _streams = a.pair(&b).await;
    assert_eq!(a.dialled(), if way == TransportKind::Quic { 3 } else { 0 });
}

async fn dual_stack_socket_reports_plain_ipv4_addresses(way: TransportKind) {
    let cluster_keys = cluster_keys(1);
    let a = TransportNode::start(way, 1);
    let key = key(&cluster_keys, 2);
    let listen = "[::]:0".parse().unwrap();
    // The test is skipped on a machine without IPv6.
    let mode = if way == TransportKind::Tcp {
        TransportMode::Tcp
    } else {
        TransportMode::Quic
    };
    let Ok(transport) = Transport::bind(listen, mode, cluster_keys, &key, Arc::default()) else {
        return;
    };
    let addr = loopback(transport.local_addr().port());
    let mut near = a.open_to(Peer { id: key.id(), addr }).await.unwrap();
    near.send(&()).await.unwrap();
    let incoming = timeout(DEADLINE, transport.accept())
        .await
        .unwrap()
        .unwrap();
    assert_eq!(incoming.remote.ip(), a.transport.local_addr().ip());
    assert_eq!(
        transport.open(a.peer()).await.unwrap().transport_kind(),
        way
    );
}

#[tokio::test(start_paused = true)]
async fn open_fails_at_the_stream_limit() {
    bound_jumps_tightly();
    let a = TransportNode::with(
        TransportKind::Quic,
        1,
        Timing {
            handshake_timeout: Duration::from_millis(500),
            ..TIMING
        },
    );
    let b = TransportNode::start(TransportKind::Quic, 2);
    let mut streams = Vec::new();
    let full = loop {
        match a.open(&b).await {
            Ok(mut stream) => {
                stream.send(&()).await.unwrap();
                streams.push(stream);
            }
            Err(error) => break error,
        }
    };
    assert!(matches!(full, NetError::LimitReached));
    assert_eq!(streams.len(), 256);
    // Finished streams free capacity, which is announced to the peer in batches.
    for mut done in streams.drain(..64) {
        done.finish();
        let mut far = b.accept().await.stream;
        assert_eq!(far.receive().await.unwrap(), Some(()));
        assert_eq!(far.receive::<()>().await.unwrap(), None);
        far.finish();
        assert_eq!(done.receive::<()>().await.unwrap(), None);
    }
    assert!(a.open(&b).await.is_ok());
}
