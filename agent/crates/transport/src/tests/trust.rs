//! Peer authentication.

use super::*;
use crate::identity::forge;
use crate::tls::RefusalSlot;
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::sign::CertifiedKey;

super::over_both!(
    another_cluster_is_refused_in_both_directions,
    unknown_new_secret_is_refused,
    unexpected_member_is_refused,
    a_forged_certificate_is_refused,
    a_client_without_certificate_is_refused,
    other_protocol_version_is_refused,
);

fn member(way: TransportKind, tls: TlsConfigs, id: NodeId) -> TransportNode {
    TransportNode::with_tls(way, tls, id, TIMING, 0)
}

/// Starts a member of another cluster, with the secret `cluster_keys(2)`.
fn stranger(way: TransportKind, seed: u8) -> TransportNode {
    let cluster_keys = cluster_keys(2);
    let key = key(&cluster_keys, seed);
    member(way, TlsConfigs::new(cluster_keys, &key).unwrap(), key.id())
}

/// Asserts that both ends count the refusal and that no stream was accepted.
async fn assert_refused(
    dialler: &TransportNode,
    listener: &TransportNode,
    outcome: Result<PeerStream, NetError>,
) {
    match outcome {
        Err(NetError::PeerCertificateRefused(_) | NetError::RefusedByPeer) => {}
        // The client's handshake completes before the server has checked its certificate.
        Ok(mut stream) => {
            let _ = stream.send(&()).await;
            let refused = timeout(DEADLINE, stream.receive::<()>()).await.unwrap();
            assert!(
                matches!(refused, Err(NetError::RefusedByPeer)),
                "{refused:?}"
            );
        }
        Err(other) => panic!("{other:?}"),
    }
    until("both count it", || {
        dialler.metrics.peers_refused.get() == 1 && listener.metrics.peers_refused.get() == 1
    })
    .await;
    let mut queue = listener.transport.shared.incoming.lock().await;
    assert!(queue.try_recv().is_err(), "a stream of a stranger");
}

async fn another_cluster_is_refused_in_both_directions(way: TransportKind) {
    let a = TransportNode::start(way, 1);
    let b = stranger(way, 2);
    let outcome = a.open(&b).await;
    assert!(
        matches!(
            outcome,
            Err(NetError::PeerCertificateRefused(
                CertificateRefusal::NotAMember
            ))
        ),
        "{outcome:?}"
    );
    assert_refused(&a, &b, outcome).await;
    let a = stranger(way, 1);
    let b = TransportNode::start(way, 2);
    let outcome = a.open(&b).await;
    assert_refused(&a, &b, outcome).await;
}

async fn unknown_new_secret_is_refused(way: TransportKind) {
    // The dialler sends with the new secret and still accepts the old one. The listener has only
    // the old one.
    let both = Arc::new(ClusterKeys::new("lab", &[[2; 32], [1; 32]]).unwrap());
    let node = key(&both, 1);
    let a = member(way, TlsConfigs::new(both, &node).unwrap(), node.id());
    let b = TransportNode::start(way, 2);
    let outcome = a.open(&b).await;
    assert_refused(&a, &b, outcome).await;
}

async fn unexpected_member_is_refused(way: TransportKind) {
    let a = TransportNode::start(way, 1);
    let b = TransportNode::start(way, 2);
    let expected = NodeId::from_bytes([9; 16]);
    let outcome = a
        .open_to(Peer {
            id: expected,
            ..b.peer()
        })
        .await;
    let Err(NetError::PeerCertificateRefused(refusal)) = outcome else {
        panic!("{outcome:?}")
    };
    assert_eq!(
        refusal,
        CertificateRefusal::WrongMember {
            expected,
            found: b.id
        }
    );
    assert_refused(&a, &b, Err(refusal.into())).await;
    // Dialling the correct id still works.
    let _streams = a.pair(&b).await;
}

async fn a_forged_certificate_is_refused(way: TransportKind) {
    let cluster_keys = cluster_keys(1);
    let victim = key(&cluster_keys, 3);
    let thief = key(&cluster_keys, 4);
    let forged = |credentials| {
        member(
            way,
            TlsConfigs::with_credentials(cluster_keys.clone(), credentials).unwrap(),
            victim.id(),
        )
    };
    // First the victim's tag on the thief's key, then the victim's certificate without its key.
    let copied_tag = || forge::with_tag_of(&thief, &victim.signer());
    let copied_certificate = || forge::with_certificate_of(&thief, &victim);
    let makers: [&dyn Fn() -> identity::TlsCredentials; 2] = [&copied_tag, &copied_certificate];
    for make in makers {
        let a = forged(make());
        let listener = TransportNode::start(way, 2);
        let outcome = a.open(&listener).await;
        assert!(
            !matches!(outcome, Err(NetError::Unreachable)),
            "{outcome:?}"
        );
        assert_refused_by_server(&listener, outcome).await;

        let a = TransportNode::start(way, 1);
        let listener = forged(make());
        let outcome = a.open(&listener).await;
        assert!(
            matches!(
                outcome,
                Err(NetError::PeerCertificateRefused(_) | NetError::Protocol)
            ),
            "{outcome:?}"
        );
        until("the listener learns of it", || {
            listener.metrics.peers_refused.get() == 1
        })
        .await;
    }
}

async fn assert_refused_by_server(listener: &TransportNode, outcome: Result<PeerStream, NetError>) {
    if let Ok(mut stream) = outcome {
        let refused = timeout(DEADLINE, stream.receive::<()>()).await.unwrap();
        assert!(
            matches!(refused, Err(NetError::RefusedByPeer)),
            "{refused:?}"
        );
    }
    until("the listener counts it", || {
        listener.metrics.peers_refused.get() == 1
    })
    .await;
}

/// A client that presents no certificate.
#[derive(Debug)]
struct NoCertificate;

impl ResolvesClientCert for NoCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        None
    }
    fn has_certs(&self) -> bool {
        false
    }
}

/// Dials with an agent's TLS configuration, modified by `change`, and asserts that it is refused.
async fn dial_raw(to: &TransportNode, change: impl FnOnce(&mut rustls::ClientConfig)) {
    let cluster_keys = cluster_keys(1);
    let tls = TlsConfigs::new(cluster_keys.clone(), &key(&cluster_keys, 1)).unwrap();
    let (mut config, _): (_, RefusalSlot) = tls.client_config(to.id).unwrap();
    change(&mut config);
    timeout(DEADLINE, async {
        match to.way {
            TransportKind::Quic => dial_quic(to, config).await,
            TransportKind::Tcp => dial_tcp(to, config).await,
        }
    })
    .await
    .unwrap();
}

async fn dial_quic(to: &TransportNode, config: rustls::ClientConfig) {
    let endpoint = quinn::Endpoint::client(loopback(0)).unwrap();
    let config = quic::client_config(config, &TIMING).unwrap();
    let error = match endpoint
        .connect_with(config, to.transport.local_addr(), "darter")
        .unwrap()
        .await
    {
        Ok(connection) => connection.closed().await,
        Err(error) => error,
    };
    assert!(error::is_certificate_refusal(&error), "{error:?}");
}

async fn dial_tcp(to: &TransportNode, config: rustls::ClientConfig) {
    let stream = tokio::net::TcpStream::connect(to.transport.local_addr())
        .await
        .unwrap();
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    let error = match connector
        .connect("darter".try_into().unwrap(), stream)
        .await
    {
        Ok(mut stream) => tokio::io::AsyncReadExt::read_u8(&mut stream)
            .await
            .unwrap_err(),
        Err(error) => error,
    };
    let got_alert = error
        .get_ref()
        .is_some_and(|inner| inner.is::<rustls::Error>());
    // A client that offers no protocol gets no alert.
    assert!(
        got_alert || error.kind() == std::io::ErrorKind::UnexpectedEof,
        "{error:?}"
    );
}

async fn a_client_without_certificate_is_refused(way: TransportKind) {
    let b = TransportNode::start(way, 2);
    dial_raw(&b, |config| {
        config.client_auth_cert_resolver = Arc::new(NoCertificate)
    })
    .await;
    until("it is counted", || b.metrics.peers_refused.get() == 1).await;
}

async fn other_protocol_version_is_refused(way: TransportKind) {
    let b = TransportNode::start(way, 2);
    for protocols in [vec![b"darter/999".to_vec()], vec![]] {
        let before = b.metrics.peers_refused.get();
        dial_raw(&b, |config| config.alpn_protocols = protocols).await;
        // The server keeps no state for a rejected first packet, so a retransmission is counted
        // again.
        until("it is counted", || b.metrics.peers_refused.get() > before).await;
    }
}

#[tokio::test]
async fn sessions_are_not_resumed() {
    // The client offers to resume, but the second connection must still present its certificate.
    let b = TransportNode::start(TransportKind::Quic, 2);
    let cluster_keys = cluster_keys(1);
    let tls = TlsConfigs::new(cluster_keys.clone(), &key(&cluster_keys, 1)).unwrap();
    let (mut config, _) = tls.client_config(b.id).unwrap();
    config.resumption = rustls::client::Resumption::in_memory_sessions(8);
    let endpoint = quinn::Endpoint::client(loopback(0)).unwrap();
    for _ in 0..2 {
        let config = quic::client_config(config.clone(), &TIMING).unwrap();
        let connecting = endpoint
            .connect_with(config, b.transport.local_addr(), "darter")
            .unwrap();
        let connecting = connecting.into_0rtt().err().unwrap();
        let connection = timeout(DEADLINE, connecting).await.unwrap().unwrap();
        let (mut send, _receive) = connection.open_bi().await.unwrap();
        send.write_all(&[0, 0, 0, 0]).await.unwrap();
        let mut incoming = b.accept().await;
        assert_eq!(incoming.stream.receive().await.unwrap(), Some(()));
        assert_eq!(incoming.peer, key(&cluster_keys, 1).id());
        connection.close(0u32.into(), b"");
    }
}
