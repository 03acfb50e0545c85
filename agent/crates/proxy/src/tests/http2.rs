//! How HTTP/2 connections in a tunnel end. The corpus in `tests/system` covers request validation.

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::{BodyExt, Empty};
use hyper::client::conn::http2::SendRequest;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::ClientConfig;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::support::{
    ProxySetup, RecordingRegistry, RunningProxy, TIMEOUT, TestCa, blob_path, hello, server_name,
    tls_client, trusting,
};
use crate::hijack::HijackSettings;

/// Sets up a proxy that hijacks `a.example`.
fn hijacking(registry: &RecordingRegistry, ca: &TestCa) -> ProxySetup {
    let mut setup = ProxySetup::of(registry);
    setup.settings.hijack = Some(HijackSettings {
        certificate_pair: ca.pair.clone(),
        hosts: vec!["a.example".parse().unwrap()],
    });
    setup
}

async fn tls(proxy: &RunningProxy, ca: &TestCa) -> TlsStream<TcpStream> {
    let (stream, status) = proxy.connect("a.example:443").await;
    assert_eq!(status, 200);
    let mut config = ClientConfig::clone(tls_client(&trusting(&[&ca.pair.chain[0]])).config());
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let stream = TlsConnector::from(Arc::new(config))
        .connect(server_name("a.example"), stream)
        .await
        .unwrap();
    assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
    stream
}

type Http2Sender = SendRequest<Empty<Bytes>>;

/// Returns a client, and a task that completes when its connection ends.
async fn client(
    proxy: &RunningProxy,
    ca: &TestCa,
) -> (Http2Sender, JoinHandle<Result<(), hyper::Error>>) {
    let io = TokioIo::new(tls(proxy, ca).await);
    let (sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), io)
        .await
        .unwrap();
    (sender, tokio::spawn(connection))
}

fn get(path: &str) -> http::Request<Empty<Bytes>> {
    http::Request::get(format!("https://a.example{path}"))
        .body(Empty::new())
        .unwrap()
}

#[tokio::test]
async fn shutdown_drains_responses_and_refuses_new_requests() {
    let registry = RecordingRegistry::start(None, hello).await;
    let ca = TestCa::new();
    let (mut proxy, chunk_tx) = hijacking(&registry, &ca).start_slow().await;
    let (mut sender, ended) = client(&proxy, &ca).await;
    let mut body = sender
        .send_request(get(&blob_path()))
        .await
        .unwrap()
        .into_body();
    body.frame().await.unwrap().unwrap();
    proxy.stop.cancel();
    // Once notified, the client sends no more requests on this connection.
    let refused = async {
        while sender.send_request(get("/v2/")).await.is_ok() {
            tokio::task::yield_now().await;
        }
    };
    timeout(TIMEOUT, refused).await.unwrap();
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
    timeout(TIMEOUT, ended).await.unwrap().unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn shutdown_aborts_unfinished_responses() {
    let registry = RecordingRegistry::start(None, hello).await;
    let ca = TestCa::new();
    let (mut proxy, chunk_tx) = hijacking(&registry, &ca).start_slow().await;
    let (mut sender, _ended) = client(&proxy, &ca).await;
    let answer = sender.send_request(get(&blob_path())).await.unwrap();
    proxy.stop.cancel();
    let start = Instant::now();
    proxy.task.take().unwrap().await.unwrap();
    assert!(
        (10..20).contains(&start.elapsed().as_secs()),
        "{:?}",
        start.elapsed()
    );
    assert!(answer.into_body().collect().await.is_err());
    // The body's receiver has been dropped.
    timeout(TIMEOUT, chunk_tx.closed()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn silent_clients_are_disconnected() {
    let registry = RecordingRegistry::start(None, hello).await;
    let ca = TestCa::new();
    let proxy = hijacking(&registry, &ca).start().await;
    let start = Instant::now();
    let mut nothing = tls(&proxy, &ca).await;
    let _ = nothing.read_to_end(&mut Vec::new()).await;
    assert!(
        (10..60).contains(&start.elapsed().as_secs()),
        "{:?} without a word",
        start.elapsed()
    );

    let start = Instant::now();
    let (_sender, ended) = client(&proxy, &ca).await;
    let _ = ended.await.unwrap();
    assert!(
        (10..60).contains(&start.elapsed().as_secs()),
        "{:?} without a request",
        start.elapsed()
    );

    let (mut sender, ended) = client(&proxy, &ca).await;
    sender
        .send_request(get(&blob_path()))
        .await
        .unwrap()
        .into_body()
        .collect()
        .await
        .unwrap();
    let start = Instant::now();
    let _ = ended.await.unwrap();
    assert!(
        (60..120).contains(&start.elapsed().as_secs()),
        "{:?} after a request",
        start.elapsed()
    );
}
