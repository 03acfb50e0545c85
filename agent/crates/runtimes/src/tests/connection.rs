//! The test of a connection in the first pod on a node, where no agent runs yet.

use bytes::Bytes;
use darter_common::runtime::Runtime;
use darter_metrics::RuntimeRequest;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UnixListener};
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;

use super::platforms::{MAIN, main_file};
use super::*;
use crate::problem::UNNAMED_TEST_REGISTRY;

const NAMED: &str = "registries: {a.example: {}, 'b.example:5000': {}}";

/// Returns a port that the init container can listen on, and no other test.
fn reserve_port() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}

/// Serves the CRI at `socket`. A pull from one of `registries` sends a request to `mirror`.
fn runtime(
    socket: &Path,
    mirror: SocketAddr,
    registries: &'static [&'static str],
) -> AbortOnDropHandle<()> {
    fs::create_dir_all(socket.parent().unwrap()).unwrap();
    let listener = UnixListener::bind(socket).unwrap();
    let answer = move |request: http::Request<Incoming>| async move {
        let message = request.into_body().collect().await.unwrap().to_bytes();
        let message = String::from_utf8_lossy(&message);
        for registry in registries.iter().filter(|name| message.contains(**name)) {
            let mut stream = TcpStream::connect(mirror).await.unwrap();
            let line = format!(
                "HEAD /v2/a?ns={} HTTP/1.1\r\n",
                registry.replace(':', "%3A")
            );
            let _ = stream.write_all(line.as_bytes()).await;
            let _ = stream.read_u8().await;
        }
        let response = http::Response::builder().header("grpc-status", "0");
        response.body(Full::new(Bytes::new()))
    };
    AbortOnDropHandle::new(tokio::spawn(async move {
        let mut connections = JoinSet::new();
        loop {
            let stream = TokioIo::new(listener.accept().await.unwrap().0);
            let server = http2::Builder::new(TokioExecutor::new());
            connections.spawn(server.serve_connection(stream, service_fn(answer)));
        }
    }))
}

/// Runs the init container beside a runtime that uses the port `proxy` for `registries`. Returns
/// its report and the saved problems.
async fn run_pod(
    node: &NodeFixture,
    kind: RuntimeKind,
    yaml: &str,
    proxy: SocketAddr,
    registries: &'static [&'static str],
) -> (String, String) {
    let socket = match kind {
        RuntimeKind::Crio => "/run/crio/crio.sock",
        _ => "/run/containerd/containerd.sock",
    };
    let _runtime = runtime(&node.root.rooted_path(Path::new(socket)), proxy, registries);
    let (_port, admin) = reserve_port();
    let cache = &node.cache();
    let yaml = format!(
        "cache: {{dir: {}}}\nproxy: {{listen: '{proxy}'}}\nadmin: {{listen: '{admin}'}}\n{yaml}",
        cache.display()
    );
    let config = Config::parse("f", &yaml, std::iter::empty()).unwrap();
    let report = unattended::configure(&node.args(kind), config, "restart the pod").await;
    let problems = problem::load(cache)
        .into_iter()
        .flat_map(|saved| saved.problems);
    (
        report,
        problems.map(|problem| problem.to_string()).collect(),
    )
}

#[tokio::test]
async fn only_a_registry_whose_request_arrives_is_connected() {
    let node = NodeFixture::new();
    node.write(MAIN, &main_file(""));
    let (_port, proxy) = reserve_port();
    let kind = RuntimeKind::Containerd;
    let (report, problems) = run_pod(&node, kind, NAMED, proxy, &["b.example:5000"]).await;
    let connected = "\ncontainerd now pulls through darter from b.example:5000\n";
    assert!(report.contains(connected), "{report}");
    assert!(
        problems.starts_with("containerd is not connected yet for a.example: ")
            && problems.contains("systemctl restart containerd"),
        "{problems}"
    );
}

#[tokio::test]
async fn the_test_overrules_the_files() {
    // These files suggest that no pull uses the agent.
    let node = NodeFixture::new();
    node.write("/etc/cri/containerd.toml", "");
    let (_port, proxy) = reserve_port();
    let kind = RuntimeKind::Containerd;
    let (report, problems) = run_pod(&node, kind, "", proxy, &[UNNAMED_TEST_REGISTRY]).await;
    assert_eq!(
        report,
        "containerd now pulls through darter from all registries"
    );
    assert_eq!(problems, "");
}

#[tokio::test]
async fn an_agent_in_second_place_is_not_connected_although_the_test_reaches_it() {
    let node = NodeFixture::new();
    node.write(MAIN, &main_file(""));
    let (_port, proxy) = reserve_port();
    let hosts = format!("[host.'https://a.example']\n[host.'http://{proxy}']");
    node.write("/etc/containerd/certs.d/a.example/hosts.toml", &hosts);
    let both = &["a.example", "b.example:5000"];
    let (_, problems) = run_pod(&node, RuntimeKind::Containerd, NAMED, proxy, both).await;
    assert!(
        problems.starts_with("containerd is not connected yet for a.example: ")
            && problems.contains("lists https://a.example before the agent"),
        "{problems}"
    );
    let fallen_through = RuntimeRequest {
        runtime: Runtime::Containerd,
        registry: "a.example".to_owned(),
        at_ms: u64::MAX,
    };
    let mut saved = problem::load(&node.cache()).unwrap();
    assert!(!saved.drop_connected_registries(&[fallen_through], &[]));
}

#[tokio::test]
async fn crio_is_connected_once_it_uses_the_port_of_the_registry() {
    let yaml = "registry_mirror: {remote: https://a.example}";
    for (registries, is_connected) in [(&[][..], false), (&["a.example"], true)] {
        let node = NodeFixture::new();
        let (_port, proxy) = reserve_port();
        let (report, problems) = run_pod(&node, RuntimeKind::Crio, yaml, proxy, registries).await;
        assert_eq!(problems.is_empty(), is_connected, "{report}");
        assert_eq!(report.contains("systemctl restart crio"), !is_connected);
    }
}

#[tokio::test]
async fn an_agent_that_reports_no_requests_raises_no_alarm() {
    let node = NodeFixture::new();
    node.write(MAIN, &main_file(""));
    let earlier = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy = earlier.local_addr().unwrap();
    let (report, problems) = run_pod(&node, RuntimeKind::Containerd, NAMED, proxy, &[]).await;
    assert!(report.starts_with("containerd was not tested"), "{report}");
    assert_eq!(problems, "");
    assert!(
        problem::load(&node.cache()).is_none(),
        "it counts as connected"
    );
}

#[tokio::test]
async fn a_run_for_one_registry_keeps_the_problem_of_another() {
    let node = NodeFixture::new();
    node.write("/etc/cri/containerd.toml", "");
    node.write("/config.yaml", "cache: {dir: /cache}");
    node.write("/cache/epoch", "");
    for name in ["a.example", "b.example", "a.example"] {
        let args = NodeConfigureArgs {
            registries: hosts(&[name]),
            ..node.args(RuntimeKind::Containerd)
        };
        configure(&args).await.unwrap();
    }
    let problems = problem::load(&node.cache()).unwrap().problems;
    let texts: Vec<_> = problems.iter().map(ToString::to_string).collect();
    assert_eq!(texts.len(), 2, "{texts:?}");
    assert!(texts[0].contains("for a.example:") && texts[1].contains("for b.example:"));
}

#[tokio::test]
async fn a_failed_test_of_the_cri_is_disproved_only_by_a_request_after_a_restart() {
    let node = NodeFixture::new();
    node.write(MAIN, &main_file(""));
    // This agent has seen no request.
    let admin = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = admin.local_addr().unwrap();
    let _agent = AbortOnDropHandle::new(tokio::spawn(async move {
        loop {
            let mut stream = admin.accept().await.unwrap().0;
            let _ = stream.read(&mut [0; 1024]).await;
            let _ = stream
                .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n[]")
                .await;
        }
    }));
    let yaml = format!(
        "cache: {{dir: /cache}}\nadmin: {{listen: '{address}'}}\nregistries: {{a.example: {{}}}}"
    );
    node.write("/config.yaml", &yaml);
    node.write("/cache/epoch", "");
    let socket = node
        .root
        .rooted_path(Path::new("/run/containerd/containerd.sock"));
    let _before = runtime(&socket, address, &[]);
    configure(&node.args(RuntimeKind::Containerd))
        .await
        .unwrap();

    let requests = [RuntimeRequest {
        runtime: Runtime::Containerd,
        registry: "a.example".to_owned(),
        at_ms: u64::MAX,
    }];
    let mut saved = problem::load(&node.cache()).unwrap();
    assert!(
        !saved.drop_connected_registries(&requests, &[]),
        "{saved:?}"
    );
    fs::remove_file(&socket).unwrap();
    let _after = runtime(&socket, address, &[]);
    assert!(saved.drop_connected_registries(&requests, &[]), "{saved:?}");
}
