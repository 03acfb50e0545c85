//! HTTP/2 through an agent: the same responses as over HTTP/1.1, concurrently, at similar speed and
//! with bounded memory. `corpus` tests invalid requests.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use darter_demo::image::DemoBlob;
use darter_testing::{ScriptedReply, reply};
use futures_util::future::join_all;
use http::request::Builder;
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2::SendRequest;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls_pki_types::ServerName;
use serde_json::json;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::task::AbortOnDropHandle;

use crate::corpus::http2::{frame, over_http2, preface, string};
use crate::crowd::sent_at_last;
use crate::stage::{MIB, Stage, StagePlan, metric};
use crate::wait;
use crate::wire;

/// The agent's limit on concurrent streams per connection.
const STREAMS: u64 = 100;

/// Limit on the agent's memory per request of a slow client.
const SLOW_BYTES_MAX: u64 = MIB;

/// The factor by which a cached blob may be slower over HTTP/2. Framing has some cost, but a too
/// small window would cost many times this.
const SLOWER_MAX: u32 = 3;

/// An HTTP/2 connection to a hijacked host.
pub(crate) struct Http2Client {
    to: SocketAddr,
    sender: SendRequest<Full<Bytes>>,
    _driver: AbortOnDropHandle<()>,
}

impl Http2Client {
    async fn connect(stage: &Stage, at: usize, to: SocketAddr) -> Self {
        Self::over(tunnel(stage, at, to).await, to).await
    }

    /// Creates a client on a connection to `to` that has negotiated HTTP/2.
    pub(crate) async fn over(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        to: SocketAddr,
    ) -> Self {
        let io = TokioIo::new(stream);
        let (sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), io)
            .await
            .unwrap();
        let driver = AbortOnDropHandle::new(tokio::spawn(async move {
            // Pending requests see the same error.
            let _ = connection.await;
        }));
        Self {
            to,
            sender,
            _driver: driver,
        }
    }

    pub(crate) fn request(&self, method: &Method, path: &str) -> Builder {
        Request::builder()
            .method(method)
            .uri(format!("https://{}{path}", self.to))
    }

    async fn send(&self, request: Builder, body: Bytes) -> (http::response::Parts, Incoming) {
        let answer = self
            .sender
            .clone()
            .send_request(request.body(Full::new(body)).unwrap());
        tokio::time::timeout(wait::PATIENCE, answer)
            .await
            .expect("an answer")
            .unwrap()
            .into_parts()
    }

    pub(crate) async fn whole(&self, request: Builder) -> (http::response::Parts, Bytes) {
        let (head, body) = self.send(request, Bytes::new()).await;
        (head, body.collect().await.unwrap().to_bytes())
    }
}

/// Opens a tunnel and negotiates HTTP/2 in it.
async fn tunnel(stage: &Stage, at: usize, to: SocketAddr) -> TlsStream<TcpStream> {
    let (status, stream) = wire::tunnel(stage.agent(at).addresses().proxy, &to.to_string()).await;
    assert_eq!(status, 200);
    let tls = TlsConnector::from(over_http2(&stage.agent(at).client_tls_config()));
    let stream = tls
        .connect(ServerName::IpAddress(to.ip().into()), stream)
        .await
        .unwrap();
    assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
    stream
}

fn blob(stage: &Stage) -> (DemoBlob, String) {
    let blob = stage.image.layers()[0].clone();
    let path = stage.blob_path(&blob.digest());
    (blob, path)
}

#[tokio::test(start_paused = true)]
async fn a_hundred_concurrent_responses_match_http1() {
    let stage = Stage::start(StagePlan {
        agents: 2,
        layers: vec![5 * MIB + 3],
        ..StagePlan::default()
    })
    .await;
    let (blob, path) = blob(&stage);
    let client = Http2Client::connect(&stage, 0, stage.registry.address()).await;
    let manifest = stage.manifest_path();
    let unknown = format!(
        "/v2/{}/blobs/sha256:{}",
        stage.image.repository(),
        "0".repeat(64)
    );
    for (method, path, range) in [
        (Method::GET, "/v2/", None),
        (Method::HEAD, &*manifest, None),
        (Method::GET, &manifest, None),
        (Method::HEAD, &path, None),
        (Method::GET, &unknown, None),
        (Method::GET, &path, Some("bytes=100-199")),
        (Method::GET, &path, Some("bytes=-5")),
        (Method::POST, "/v2/demo/app/blobs/uploads/", None),
        (Method::DELETE, &manifest, None),
        (Method::GET, "/v2/no/such/manifests/latest", None),
        (Method::GET, &path, None),
    ] {
        let case = format!("{method} {path} {range:?}");
        let headers: Vec<_> = range.iter().map(|range| ("range", *range)).collect();
        let own = wire::send(&stage.direct(), method.clone(), path, &headers).await;
        let mut request = client.request(&method, path);
        for (name, value) in &headers {
            request = request.header(*name, *value);
        }
        let (head, bytes) = client.whole(request).await;
        assert_eq!(head.status, own.status, "{case}");
        let meant = |name: &str| !["date", "connection", "transfer-encoding"].contains(&name);
        for (name, value) in own.headers.iter().filter(|(name, _)| meant(name.as_str())) {
            assert_eq!(
                head.headers.get(name),
                Some(value),
                "{case}: {name} in {:?}",
                head.headers
            );
        }
        assert!(bytes == own.whole().await, "{case}");
    }

    let ranges = (0..STREAMS).map(|at| at * 50_000..(at + 1) * 50_000);
    let parts = ranges.map(|range| {
        let said = format!("bytes={}-{}", range.start, range.end - 1);
        let request = client.request(&Method::GET, &path).header("range", said);
        async { (client.whole(request).await, range) }
    });
    for ((head, bytes), range) in join_all(parts).await {
        assert_eq!(head.status, StatusCode::PARTIAL_CONTENT);
        assert!(bytes == blob.read(range));
    }
    // The second agent fetches the blob from the first.
    let before = stage.settled().await.blob_bytes();
    let other = Http2Client::connect(&stage, 1, stage.registry.address()).await;
    let (head, bytes) = other.whole(other.request(&Method::GET, &path)).await;
    assert!(head.status == StatusCode::OK && bytes == blob.read(0..blob.length()));
    assert_eq!(stage.settled().await.blob_bytes(), before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn uploads_arrive_as_they_were_sent() {
    let mut stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![MIB],
        ..StagePlan::default()
    })
    .await;
    let registry = stage
        .origin(|seen| ScriptedReply::Say(reply(202, &[("location", &seen.path)], b"")))
        .await;
    let host = registry.address.to_string();
    stage
        .restart_all(|config| {
            config["hijack"]["hosts"] = json!([host]);
            config["registries"][&host] = json!({"insecure_http": true});
        })
        .await;
    let client = Http2Client::connect(&stage, 0, registry.address).await;
    let uploads = (0..20_usize).map(|at| {
        let body = Bytes::from(vec![u8::try_from(at).unwrap(); 300_000 * at]);
        let request = client.request(&Method::PATCH, &format!("/v2/a/blobs/uploads/{at}"));
        async { (client.send(request, body.clone()).await.0.status, body) }
    });
    for (at, (status, body)) in join_all(uploads).await.into_iter().enumerate() {
        assert_eq!(status, StatusCode::ACCEPTED, "{at}");
        let seen: Vec<_> = registry
            .seen()
            .into_iter()
            .filter(|seen| seen.path.ends_with(&format!("/{at}")))
            .collect();
        assert!(
            seen.len() == 1 && seen[0].method == "PATCH" && seen[0].body == body,
            "{at}"
        );
    }
}

/// Returns the best time of three runs.
async fn quickest(mut get: impl AsyncFnMut() -> Bytes, length: u64) -> Duration {
    let mut best = Duration::MAX;
    for _ in 0..3 {
        let start = Instant::now();
        assert_eq!(get().await.len() as u64, length);
        best = best.min(start.elapsed());
    }
    best
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "it measures speed, so CI runs it alone"]
async fn a_cached_blob_is_about_as_fast_as_over_http1() {
    let stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![128 * MIB],
        ..StagePlan::default()
    })
    .await;
    let (blob, path) = blob(&stage);
    let way = stage.through(0);
    let one = quickest(
        async || wire::get(&way, &path, &[]).await.whole().await,
        blob.length(),
    )
    .await;
    let client = Http2Client::connect(&stage, 0, stage.registry.address()).await;
    let two = quickest(
        async || client.whole(client.request(&Method::GET, &path)).await.1,
        blob.length(),
    )
    .await;
    println!("128 MiB: {one:?} over HTTP/1.1, {two:?} over HTTP/2");
    assert!(
        two <= one * SLOWER_MAX,
        "{one:?} over HTTP/1.1, {two:?} over HTTP/2"
    );
}

/// Sends a hundred requests for a large blob with maximal windows, and reads nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_reads_nothing_is_sent_little() {
    let stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![64 * MIB],
        ..StagePlan::default()
    })
    .await;
    let (blob, path) = blob(&stage);
    stage.get(0, &blob).await;
    let before = metric(stage.agent(0), "darter_client_sent_bytes_total").await;
    let to = stage.registry.address();
    let host = to.to_string();
    let fields = [
        (":method", "GET"),
        (":scheme", "https"),
        (":authority", &*host),
        (":path", &*path),
    ];
    let block: Vec<u8> = fields
        .iter()
        .flat_map(|(name, value)| [vec![0], string(name), string(value)].concat())
        .collect();
    let wide = (u32::MAX >> 1).to_be_bytes();
    let mut said = preface();
    said.extend(frame(4, 0, 0, &[&[0, 4][..], &wide].concat()));
    said.extend(frame(8, 0, 0, &((u32::MAX >> 1) - 65_535).to_be_bytes()));
    (0..STREAMS as u32).for_each(|at| said.extend(frame(1, 5, at * 2 + 1, &block)));
    let mut silent = tunnel(&stage, 0, to).await;
    silent.write_all(&said).await.unwrap();
    silent.flush().await.unwrap();

    let sent = sent_at_last(&stage, before).await;
    println!(
        "{} KiB for {STREAMS} requests of which nothing is read",
        sent >> 10
    );
    assert!(sent <= STREAMS * SLOW_BYTES_MAX, "{sent} bytes");
    // Other clients are still served.
    stage.get(0, &blob).await;
    drop(silent);
}
