//! Behaviour specific to TCP: connection reuse, and the fallback to QUIC.

use darter_metrics::TcpFallbackLabel;

use super::*;

/// The pool's limit per peer.
const LINKS_PER_PEER: usize = 16;

/// Starts a member in `mode` that opens streams as the agent does.
fn with_mode(mode: TransportMode, seed: u8) -> (Transport, Arc<Metrics>, Peer) {
    with_timing(mode, seed, TIMING)
}

fn with_timing(mode: TransportMode, seed: u8, timing: Timing) -> (Transport, Arc<Metrics>, Peer) {
    let cluster_keys = cluster_keys(1);
    let key = key(&cluster_keys, seed);
    let metrics = Arc::new(Metrics::default());
    let tls = TlsConfigs::new(cluster_keys, &key).unwrap();
    // On the usual address, another test may have the TCP port that this member leaves closed.
    let listen = match mode {
        TransportMode::Quic => SocketAddr::from(([127, 0, 0, 3], 0)),
        _ => loopback(0),
    };
    let transport = Transport::with_tls(listen, mode, tls, metrics.clone(), timing).unwrap();
    let peer = Peer {
        id: key.id(),
        addr: transport.local_addr(),
    };
    (transport, metrics, peer)
}

fn fallbacks(metrics: &Metrics, reason: FallbackToQuicReason) -> u64 {
    metrics
        .fallbacks_to_quic
        .get_or_create(&TcpFallbackLabel { reason })
        .get()
}

/// Runs a complete exchange from `a` to `b`, and returns the source address that `b` saw.
async fn exchange(a: &TransportNode, b: &TransportNode) -> SocketAddr {
    let mut near = a.open(b).await.unwrap();
    near.send(&7u8).await.unwrap();
    near.finish();
    let mut incoming = b.accept().await;
    assert_eq!(incoming.stream.receive().await.unwrap(), Some(7u8));
    incoming.stream.send(&8u8).await.unwrap();
    let received = tokio::join!(incoming.stream.finish_and_wait(), async {
        assert_eq!(near.receive().await.unwrap(), Some(8u8));
        drop(near);
    });
    received.0.unwrap();
    incoming.remote
}

#[tokio::test(start_paused = true)]
async fn connection_is_reused_after_a_complete_exchange() {
    tokio::spawn(darter_testing::bound_jumps());
    let a = TransportNode::start(TransportKind::Tcp, 1);
    let b = TransportNode::start(TransportKind::Tcp, 2);
    let first = exchange(&a, &b).await;
    for _ in 0..20 {
        // The previous stream is cleaned up in the background.
        tokio::time::sleep(Duration::from_millis(20)).await;
        assert_eq!(exchange(&a, &b).await, first);
    }
    assert_eq!((a.connections(), b.connections()), (1, 1));
}

/// The pause between two streams does not count as silence.
#[tokio::test(start_paused = true)]
async fn idle_connection_is_reused() {
    tokio::spawn(darter_testing::bound_jumps());
    let timing = Timing {
        silence_timeout: Duration::from_millis(400),
        keep_alive_interval: Duration::from_millis(50),
        ..TIMING
    };
    let a = TransportNode::with(TransportKind::Tcp, 1, timing);
    let b = TransportNode::with(TransportKind::Tcp, 2, timing);
    let first = exchange(&a, &b).await;
    tokio::time::sleep(timing.silence_timeout * 2).await;
    // Pause long enough for both sides to run their liveness checks.
    let mut near = a.open(&b).await.unwrap();
    tokio::time::sleep(timing.keep_alive_interval * 2).await;
    near.send(&7u8).await.unwrap();
    let mut incoming = b.accept().await;
    tokio::time::sleep(timing.keep_alive_interval * 2).await;
    incoming.stream.send(&8u8).await.unwrap();
    assert_eq!(near.receive().await.unwrap(), Some(8u8));
    assert_eq!(incoming.remote, first);
}

#[tokio::test]
async fn aborted_stream_closes_its_connection() {
    let a = TransportNode::start(TransportKind::Tcp, 1);
    let b = TransportNode::start(TransportKind::Tcp, 2);
    let (near, mut far) = a.pair(&b).await;
    // The piece exceeds the buffers between the two sides.
    let piece = Bytes::from(vec![1; PieceSize::MAX_BYTES as usize]);
    let sending = tokio::spawn(async move {
        let sent = far.send_bytes(piece).await;
        (sent, far)
    });
    tokio::time::sleep(Duration::from_millis(50)).await;
    drop(near);
    let (sent, far) = timeout(DEADLINE, sending).await.unwrap().unwrap();
    assert!(matches!(sent, Err(NetError::ClosedByPeer)), "{sent:?}");
    drop(far);
    until("the connection is gone", || {
        a.connections() == 0 && b.connections() == 0
    })
    .await;

    // This time the sender aborts.
    let (mut near, mut far) = a.pair(&b).await;
    let piece = Bytes::from(vec![1; PieceSize::MAX_BYTES as usize]);
    assert!(
        timeout(Duration::from_millis(50), far.send_bytes(piece))
            .await
            .is_err()
    );
    drop(far);
    let broken = timeout(DEADLINE, near.receive_bytes(PieceSize::MAX_BYTES as usize))
        .await
        .unwrap();
    assert!(matches!(broken, Err(NetError::ClosedByPeer)), "{broken:?}");
}

#[tokio::test(start_paused = true)]
async fn slow_reader_sends_keep_alives() {
    bound_jumps_tightly();
    let a = TransportNode::start(TransportKind::Tcp, 1);
    let b = TransportNode::start(TransportKind::Tcp, 2);
    let (mut near, mut far) = a.pair(&b).await;
    let length = PieceSize::MAX_BYTES as usize;
    let sending = tokio::spawn(async move {
        far.send_bytes(vec![1; length].into()).await.unwrap();
        far.finish_and_wait().await
    });
    let mut received_count = b.transport.packets_received(a.id);
    for _ in 0..8 {
        tokio::time::sleep(Duration::from_millis(150)).await;
        // The kernel refills the buffers in real time.
        darter_testing::frozen(near.receive_bytes(length / 8))
            .await
            .unwrap();
        until("a sign of life", || {
            b.transport.packets_received(a.id) > received_count
        })
        .await;
        received_count = b.transport.packets_received(a.id);
    }
    drop(near);
    timeout(DEADLINE, sending).await.unwrap().unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn connections_with_one_peer_are_bounded() {
    tokio::spawn(darter_testing::bound_jumps());
    let a = TransportNode::start(TransportKind::Tcp, 1);
    let b = TransportNode::start(TransportKind::Tcp, 2);
    let mut streams = Vec::new();
    for _ in 0..LINKS_PER_PEER {
        streams.push(a.pair(&b).await);
    }
    assert!(matches!(a.open(&b).await, Err(NetError::LimitReached)));
    // The agent then falls back to QUIC.
    let stream = timeout(DEADLINE, a.transport.open_for_piece(b.peer()))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(
        (
            stream.transport_kind(),
            fallbacks(&a.metrics, FallbackToQuicReason::Full)
        ),
        (TransportKind::Quic, 1)
    );
    streams.pop();
    until("there is room", || {
        a.connections() < LINKS_PER_PEER || b.connections() <= LINKS_PER_PEER
    })
    .await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    streams.push(a.pair(&b).await);
}

#[tokio::test(start_paused = true)]
async fn closed_tcp_port_falls_back_to_quic_and_is_remembered() {
    bound_jumps_tightly();
    let (a, metrics, _) = with_mode(TransportMode::Auto, 1);
    let (_b, _, peer) = with_mode(TransportMode::Quic, 2);
    // On the first attempt, the QUIC handshake may be slow, but the TCP one is not.
    for _ in 0..3 {
        let stream = timeout(DEADLINE, a.open_for_piece(peer))
            .await
            .unwrap()
            .unwrap();
        assert_eq!(stream.transport_kind(), TransportKind::Quic);
    }
    let closed = fallbacks(&metrics, FallbackToQuicReason::Closed);
    let slow = fallbacks(&metrics, FallbackToQuicReason::Slow);
    assert_eq!(closed + slow, 1, "one attempt");
    assert_eq!(fallbacks(&metrics, FallbackToQuicReason::Remembered), 2);
    assert_eq!(
        a.open(peer).await.unwrap().transport_kind(),
        TransportKind::Quic
    );
}

#[tokio::test(start_paused = true)]
async fn a_closed_port_is_reported_until_it_opens() {
    tokio::spawn(darter_testing::bound_jumps());
    let (a, metrics, _) = with_mode(TransportMode::Auto, 1);
    let (_b, _, peer) = with_mode(TransportMode::Quic, 2);
    drop(
        timeout(DEADLINE, a.open_for_piece(peer))
            .await
            .unwrap()
            .unwrap(),
    );
    let closed = || metrics.tcp_unreachable.addresses();
    until("it is reported", || closed() == [peer.addr].into()).await;
    let _listener = crate::tcp::listen(peer.addr).unwrap();
    until("it is no longer reported", || closed().is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn the_port_of_a_member_that_is_gone_is_not_reported() {
    tokio::spawn(darter_testing::bound_jumps());
    let timing = Timing {
        handshake_timeout: Duration::from_secs(1),
        ..TIMING
    };
    let (a, metrics, _) = with_timing(TransportMode::Auto, 1, timing);
    let (b, _, peer) = with_mode(TransportMode::Auto, 2);
    b.close().await;
    assert!(a.open_for_piece(peer).await.is_err());
    assert!(metrics.tcp_unreachable.addresses().is_empty());
}

#[tokio::test]
async fn messages_use_a_tunnel_where_udp_is_dropped() {
    let (a, _, _) = with_mode(TransportMode::Auto, 1);
    let (b, _, peer) = with_mode(TransportMode::Auto, 2);
    // This address forwards one TCP connection, and no datagram.
    let firewall = TcpListener::bind("127.0.0.2:0").await.unwrap();
    let addr = firewall.local_addr().unwrap();
    let _forward = AbortOnDropHandle::new(tokio::spawn(async move {
        let (mut near, _) = firewall.accept().await.unwrap();
        let mut far = tokio::net::TcpStream::connect(peer.addr).await.unwrap();
        tokio::io::copy_bidirectional(&mut near, &mut far).await
    }));
    let exchanges = async {
        let mut open = Vec::new();
        for number in 0..2 * LINKS_PER_PEER {
            let mut near = a.open(Peer { addr, ..peer }).await.unwrap();
            near.send(&number).await.unwrap();
            let mut far = b.accept().await.unwrap().stream;
            assert_eq!(far.receive().await.unwrap(), Some(number));
            open.push((near, far));
        }
        let (near, far) = &mut open[0];
        let bytes = Bytes::from(vec![7; 1 << 20]);
        let (sent, received) =
            tokio::join!(far.send_bytes(bytes.clone()), near.receive_bytes(1 << 20));
        assert!(sent.is_ok() && received.unwrap() == bytes);
    };
    timeout(DEADLINE, exchanges).await.unwrap();
    assert!(a.packets_received(peer.id) > 0);
}

#[tokio::test(start_paused = true)]
async fn silent_tcp_port_falls_back_to_quic_quickly() {
    tokio::spawn(darter_testing::bound_jumps());
    let (a, metrics, _) = with_mode(TransportMode::Auto, 1);
    // The listener accepts connections and stays silent. Apart from the connected socket, this
    // looks like a firewall that drops packets. A port that is free for UDP may be in use for TCP.
    let (_b, peer, silent_listener) = (0..PORT_ATTEMPTS)
        .find_map(|_| {
            let (transport, _, peer) = with_mode(TransportMode::Quic, 2);
            let listener = std::net::TcpListener::bind(peer.addr).ok()?;
            Some((transport, peer, listener))
        })
        .unwrap();
    drop(timeout(DEADLINE, a.open(peer)).await.unwrap().unwrap());
    let begin = tokio::time::Instant::now();
    let stream = timeout(DEADLINE, a.open_for_piece(peer))
        .await
        .unwrap()
        .unwrap();
    // The extra delay over a QUIC stream is a constant well below this bound.
    assert!(
        begin.elapsed() < Duration::from_secs(1),
        "{:?}",
        begin.elapsed()
    );
    assert_eq!(
        (
            stream.transport_kind(),
            fallbacks(&metrics, FallbackToQuicReason::Slow)
        ),
        (TransportKind::Quic, 1)
    );
    // The dial continues, and later callers do not wait for it.
    let begin = tokio::time::Instant::now();
    let stream = timeout(DEADLINE, a.open_for_piece(peer))
        .await
        .unwrap()
        .unwrap();
    assert!(
        begin.elapsed() < selection::TCP_DIAL_WAIT,
        "{:?}",
        begin.elapsed()
    );
    assert_eq!(
        (
            stream.transport_kind(),
            fallbacks(&metrics, FallbackToQuicReason::Slow)
        ),
        (TransportKind::Quic, 2)
    );
    drop(silent_listener);
}

#[tokio::test(start_paused = true)]
async fn stalled_stream_moves_later_streams_to_quic() {
    bound_jumps_tightly();
    let (a, metrics, _) = with_timing(
        TransportMode::Auto,
        1,
        Timing {
            silence_timeout: Duration::from_millis(600),
            ..TIMING
        },
    );
    // This peer accepts the connection and then stays silent, as on a path that passes only the
    // handshake.
    let (b, _, peer) = with_timing(
        TransportMode::Auto,
        2,
        Timing {
            keep_alive_interval: DEADLINE,
            ..TIMING
        },
    );
    a.preconnect_bulk(peer);
    until("the connection is there", || {
        a.shared.live_connections.has_dialled_over_tcp(peer.id)
    })
    .await;
    let mut stream = timeout(DEADLINE, a.open_for_piece(peer))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(stream.transport_kind(), TransportKind::Tcp);
    stream.send(&7u8).await.unwrap();
    let _served = timeout(DEADLINE, b.accept()).await.unwrap().unwrap();
    let received = timeout(DEADLINE, stream.receive::<u8>()).await.unwrap();
    assert!(matches!(received, Err(NetError::Silent)), "{received:?}");
    drop(stream);
    let next = async {
        // The connection is cleaned up in the background.
        while timeout(DEADLINE, a.open_for_piece(peer))
            .await
            .unwrap()
            .unwrap()
            .transport_kind()
            == TransportKind::Tcp
        {}
    };
    timeout(DEADLINE, next).await.unwrap();
    assert_eq!(fallbacks(&metrics, FallbackToQuicReason::Remembered), 1);
}

#[tokio::test]
async fn expect_bulk_dials_one_connection_ahead() {
    let (a, metrics, _) = with_mode(TransportMode::Auto, 1);
    let (_b, _, peer) = with_mode(TransportMode::Auto, 2);
    for _ in 0..3 {
        a.preconnect_bulk(peer);
    }
    until("the connection is there", || {
        a.shared.live_connections.has_dialled_over_tcp(peer.id)
    })
    .await;
    let stream = timeout(DEADLINE, a.open_for_piece(peer))
        .await
        .unwrap()
        .unwrap();
    a.preconnect_bulk(peer);
    assert_eq!(
        (stream.transport_kind(), metrics.tcp_connections.get()),
        (TransportKind::Tcp, 1),
        "one for all of them"
    );
}

#[tokio::test(start_paused = true)]
async fn mode_selects_the_transport() {
    tokio::spawn(darter_testing::bound_jumps());
    for (mode, talk) in [
        (TransportMode::Auto, TransportKind::Quic),
        (TransportMode::Tcp, TransportKind::Tcp),
        (TransportMode::Quic, TransportKind::Quic),
    ] {
        let (a, metrics, _) = with_mode(mode, 1);
        let (_b, _, peer) = with_mode(TransportMode::Auto, 2);
        a.preconnect_bulk(peer);
        assert_eq!(
            timeout(DEADLINE, a.open(peer))
                .await
                .unwrap()
                .unwrap()
                .transport_kind(),
            talk,
            "{mode:?}"
        );
        let mut bulk = timeout(DEADLINE, a.open_for_piece(peer))
            .await
            .unwrap()
            .unwrap();
        if mode != TransportMode::Quic && bulk.transport_kind() == TransportKind::Quic {
            // On a busy machine, the first dial took longer than a stream waits.
            until("the connection is there", || {
                metrics.tcp_connections.get() > 0
            })
            .await;
            tokio::time::sleep(Duration::from_millis(200)).await;
            bulk = timeout(DEADLINE, a.open_for_piece(peer))
                .await
                .unwrap()
                .unwrap();
        }
        assert_eq!(
            bulk.transport_kind() == TransportKind::Tcp,
            mode != TransportMode::Quic,
            "{mode:?}"
        );
        assert_eq!(
            metrics.tcp_connections.get() > 0,
            mode != TransportMode::Quic,
            "who uses QUIC alone expects nothing"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn slow_handshakes_time_out_and_block_no_other_address() {
    tokio::spawn(darter_testing::bound_jumps());
    let timing = Timing {
        handshake_timeout: Duration::from_millis(500),
        ..TIMING
    };
    let a = TransportNode::start(TransportKind::Tcp, 1);
    let b = TransportNode::with(TransportKind::Tcp, 2, timing);
    let addr = b.transport.local_addr();
    let mut slow = Vec::new();
    for _ in 0..100 {
        slow.push(tokio::net::TcpStream::connect(addr).await.unwrap());
    }
    // Another address can still connect.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.2:0".parse().unwrap()).unwrap();
    let stream = socket.connect(addr).await.unwrap();
    let cluster_keys = cluster_keys(1);
    let (config, _) = TlsConfigs::new(cluster_keys.clone(), &key(&cluster_keys, 9))
        .unwrap()
        .client_config(b.id)
        .unwrap();
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    let member = timeout(
        DEADLINE,
        connector.connect("darter".try_into().unwrap(), stream),
    )
    .await
    .unwrap();
    assert!(member.is_ok(), "{member:?}");
    // All slow connections are closed.
    for mut stream in slow {
        let ended = timeout(
            DEADLINE,
            tokio::io::AsyncReadExt::read(&mut stream, &mut [0]),
        )
        .await
        .unwrap();
        assert!(ended.is_err() || ended.unwrap() == 0);
    }
    exchange(&a, &b).await;
    assert_eq!(
        b.metrics.peers_refused.get(),
        0,
        "they said nothing that could be refused"
    );
}
