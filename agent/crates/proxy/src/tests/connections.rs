//! Connections: limits, timeouts, TLS on the listener, and shutdown.

use std::time::Duration;

use bytes::Bytes;
use darter_testing::ScriptedReply;
use http_body_util::BodyExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use super::support::{
    ProxySetup, RecordingRegistry, TIMEOUT, TestCa, answer, blob_path, exchange, hello, mirror_of,
    mirrored, request, server_name, tls_client, trusting,
};
use crate::Proxy;
use crate::settings::{ProxyError, ProxySettings};

/// Sends raw bytes and reads until the proxy closes the connection.
async fn raw(stream: &mut TcpStream, bytes: &[u8]) -> String {
    stream.write_all(bytes).await.unwrap();
    let mut received = Vec::new();
    // Treat a reset as the end. Only the data before it matters.
    let _ = timeout(TIMEOUT, stream.read_to_end(&mut received))
        .await
        .unwrap();
    String::from_utf8_lossy(&received).into_owned()
}

// S26, S29.
#[tokio::test]
async fn oversized_and_ambiguous_requests_are_refused() {
    let (registry, proxy) = mirrored().await;
    for (headers, status) in [
        (format!("x: {}\r\n", "a".repeat(33 * 1024)), "431"),
        ("x: y\r\n".repeat(101), "431"),
        ("content-length: 1\r\ncontent-length: 2\r\n".into(), "400"),
        ("a: b\r\n folded\r\n".into(), "400"),
        ("no colon\r\n".into(), "400"),
    ] {
        let request = format!("GET /v2/ HTTP/1.1\r\nhost: localhost\r\n{headers}\r\n");
        let answer = raw(&mut proxy.dial().await, request.as_bytes()).await;
        assert!(
            answer.starts_with(&format!("HTTP/1.1 {status} ")),
            "{status} {answer}"
        );
    }
    let chunked = b"POST /v2/ HTTP/1.0\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n";
    assert!(
        raw(&mut proxy.dial().await, chunked)
            .await
            .contains(" 400 ")
    );
    assert!(registry.take().is_empty());
}

#[tokio::test(start_paused = true)]
async fn silent_clients_are_disconnected() {
    let (_registry, proxy) = mirrored().await;
    let start = Instant::now();
    let mut silent = proxy.dial().await;
    let mut received = Vec::new();
    silent.read_to_end(&mut received).await.unwrap();
    assert!(
        (10..60).contains(&start.elapsed().as_secs()),
        "{:?}",
        start.elapsed()
    );

    let mut idle = proxy.dial().await;
    idle.write_all(b"GET /v2/a/blobs/x HTTP/1.1\r\nhost: localhost\r\n\r\n")
        .await
        .unwrap();
    let start = Instant::now();
    idle.read_to_end(&mut received).await.unwrap();
    assert!(
        (60..120).contains(&start.elapsed().as_secs()),
        "{:?}",
        start.elapsed()
    );
    assert!(received.starts_with(b"HTTP/1.1 400 "));
}

#[tokio::test(start_paused = true)]
async fn a_stalled_request_body_times_out() {
    let (_registry, proxy) = mirrored().await;
    let mut stalled = proxy.dial().await;
    let start = Instant::now();
    let authority = "registry.example";
    let head = format!(
        "POST http://{authority}/v2/a/blobs/uploads/ HTTP/1.1\r\nhost: \
         {authority}\r\ncontent-length: 10\r\n\r\n12345"
    );
    stalled.write_all(head.as_bytes()).await.unwrap();
    let mut received = Vec::new();
    stalled.read_to_end(&mut received).await.unwrap();
    assert!(
        (60..120).contains(&start.elapsed().as_secs()),
        "{:?}",
        start.elapsed()
    );
    assert!(
        received.starts_with(b"HTTP/1.1 408 "),
        "{}",
        String::from_utf8_lossy(&received)
    );
}

/// The connection to the registry closes too.
#[tokio::test(start_paused = true)]
async fn a_client_that_stops_reading_is_disconnected() {
    const LENGTH: usize = 64 << 20;
    let registry = RecordingRegistry::start(None, |seen| {
        ScriptedReply::Say(answer(seen, 200, &[], &vec![0; LENGTH]))
    })
    .await;
    let proxy = ProxySetup::of(&registry).start().await;
    let mut stalled = proxy.dial().await;
    stalled
        .write_all(b"GET http://registry.example/x HTTP/1.1\r\nhost: registry.example\r\n\r\n")
        .await
        .unwrap();
    tokio::time::sleep(Duration::from_secs(20 * 60)).await;
    // Container runtimes may pause a layer for minutes.
    let mut some = vec![0; LENGTH / 4];
    stalled.read_exact(&mut some).await.unwrap();
    // The stall begins once the kernel has filled its buffers again, which takes real time.
    let refill = darter_testing::bound_jumps_to(Duration::from_millis(2));
    let _ = tokio::time::timeout(Duration::from_secs(59), refill).await;
    tokio::time::sleep(Duration::from_secs(30 * 60 + 1)).await;
    let mut rest = Vec::new();
    let _ = stalled.read_to_end(&mut rest).await;
    assert!(
        some.len() + rest.len() < LENGTH,
        "{} bytes came",
        some.len() + rest.len()
    );
}

#[tokio::test]
async fn a_tls_proxy_accepts_plain_http_only_on_loopback_and_from_pods() {
    let ca = TestCa::new();
    let registry = RecordingRegistry::start(None, hello).await;
    let mut setup = ProxySetup::of(&registry);
    setup.settings.tls = Some(ca.certificate(&["localhost"]));
    let proxy = setup.start().await;
    let everywhere = proxy.listen("0.0.0.0:0", crate::ListenerKind::Proxy).await;
    let plain = b"GET /v2/ HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
    let answer = raw(&mut everywhere.dial().await, plain).await;
    assert!(!answer.starts_with("HTTP/"), "{answer}");
    assert!(registry.take().is_empty());
    for listener in [&proxy, &proxy.for_pods().await] {
        let answer = raw(&mut listener.dial().await, plain).await;
        assert!(answer.starts_with("HTTP/"), "{answer}");
    }
    let tls = tls_client(&trusting(&[&ca.pair.chain[0]]));
    let stream = tls
        .connect(server_name("localhost"), proxy.dial().await)
        .await
        .unwrap();
    let answer = exchange(stream, request("GET", &blob_path(), &[]))
        .await
        .unwrap();
    assert_eq!(
        answer.into_body().collect().await.unwrap().to_bytes().len(),
        1500
    );
}

#[tokio::test]
async fn one_port_serves_plain_http_and_the_nodes_latest_certificate() {
    let cache = tempfile::tempdir().unwrap();
    let file = cache.path().join("listener.pem");
    let registry = RecordingRegistry::start(None, hello).await;
    let mut setup = ProxySetup::of(&registry);
    setup.settings.node_certificate_files = vec![file.clone()];
    let proxy = setup.start().await;
    let is_served_with = async |certificate: &crate::NodeCertificate| {
        let tls = tls_client(&trusting(&[certificate.der()]));
        let connected = tls.connect(server_name("localhost"), proxy.dial().await);
        let Ok(stream) = connected.await else {
            return false;
        };
        let answer = exchange(stream, request("GET", &blob_path(), &[])).await;
        answer.unwrap().status().is_success()
    };
    let [first, second] = [(); 2].map(|()| crate::NodeCertificate::generate(&[]).unwrap());
    assert!(!is_served_with(&first).await);
    std::fs::write(&file, first.secret_pem()).unwrap();
    assert!(is_served_with(&first).await && !is_served_with(&second).await);
    std::fs::write(&file, second.secret_pem()).unwrap();
    assert!(is_served_with(&second).await);
    std::fs::remove_file(&file).unwrap();
    assert!(is_served_with(&second).await);
    let plain = exchange(proxy.dial().await, request("GET", &blob_path(), &[])).await;
    assert!(plain.unwrap().status().is_success());
}

#[tokio::test]
async fn a_mismatched_key_is_rejected_at_startup() {
    let ca = TestCa::new();
    let mut pair = ca.certificate(&["localhost"]);
    pair.key = ca.certificate(&["localhost"]).key;
    let settings = ProxySettings {
        tls: Some(pair),
        ..mirror_of("http://registry.example".into())
    };
    let running = ProxySetup::of(&RecordingRegistry::start(None, hello).await)
        .start()
        .await;
    let made = Proxy::new(
        &settings,
        running.proxy.pipeline.services().upstream.clone(),
        running.blobs,
        darter_facts::FactStore::without_peers_or_disk().into(),
        running.metrics,
    );
    assert!(matches!(made, Err(ProxyError::Tls(_))));
}

#[tokio::test]
async fn shutdown_drains_responses_and_refuses_new_clients() {
    let registry = RecordingRegistry::start(None, hello).await;
    let (mut proxy, chunk_tx) = ProxySetup::of(&registry).start_slow().await;
    let mut body = proxy
        .send(request("GET", &blob_path(), &[]))
        .await
        .into_body();
    body.frame().await.unwrap().unwrap();
    proxy.stop.cancel();
    let deadline = Instant::now() + TIMEOUT;
    while TcpStream::connect(proxy.address).await.is_ok() {
        assert!(Instant::now() < deadline, "the listener is still open");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    chunk_tx.send(Ok(Bytes::from(vec![2; 1000]))).await.unwrap();
    assert_eq!(
        timeout(TIMEOUT, body.collect())
            .await
            .unwrap()
            .unwrap()
            .to_bytes()
            .len(),
        1000
    );
    timeout(TIMEOUT, proxy.task.take().unwrap())
        .await
        .unwrap()
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn shutdown_aborts_unfinished_responses() {
    let registry = RecordingRegistry::start(None, hello).await;
    let (mut proxy, _chunk_tx) = ProxySetup::of(&registry).start_slow().await;
    let answer = proxy.send(request("GET", &blob_path(), &[])).await;
    proxy.stop.cancel();
    let start = Instant::now();
    proxy.task.take().unwrap().await.unwrap();
    assert!(
        (10..20).contains(&start.elapsed().as_secs()),
        "{:?}",
        start.elapsed()
    );
    assert!(answer.into_body().collect().await.is_err());
}
