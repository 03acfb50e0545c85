//! CONNECT: blind tunnels, TLS termination and forbidden targets.

use darter_upstream::ConnectionPolicy;
use http_body_util::BodyExt;
use rustls_pki_types::CertificateDer;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::client::TlsStream;

use super::support::{
    HELLO, ProxySetup, RecordingRegistry, RunningProxy, TIMEOUT, TestCa, blob_path, exchange,
    hello, request, server_name, tls_client, trusting,
};
use crate::hijack::HijackSettings;
use crate::tls::{CertificatePair, ServerIdentity};

/// Large enough for a handshake.
const BUFFER: usize = 64 * 1024;

fn certificate(stream: &TlsStream<TcpStream>) -> CertificateDer<'static> {
    stream.get_ref().1.peer_certificates().unwrap()[0]
        .clone()
        .into_owned()
}

/// Opens TLS through a tunnel, as a client that trusts `ca` and requests `name`.
pub(super) async fn connect_tls(
    proxy: &RunningProxy,
    to: &str,
    name: &str,
    ca: &CertificateDer<'static>,
) -> std::io::Result<TlsStream<TcpStream>> {
    let (stream, status) = proxy.connect(to).await;
    assert_eq!(status, 200, "{to}");
    timeout(
        TIMEOUT,
        tls_client(&trusting(&[ca])).connect(server_name(name), stream),
    )
    .await
    .unwrap()
}

fn hijack(pair: &CertificatePair, hosts: &[&str]) -> Option<HijackSettings> {
    Some(HijackSettings {
        certificate_pair: pair.clone(),
        hosts: hosts.iter().map(|host| host.parse().unwrap()).collect(),
    })
}

#[tokio::test]
async fn a_tunnel_shows_the_origins_own_certificate() {
    let ca = TestCa::new();
    let own = ca.certificate(&["registry.example"]);
    let registry = RecordingRegistry::start(Some(&own), hello).await;
    let mut setup = ProxySetup::of(&registry);
    setup.settings.hijack = hijack(
        &TestCa::new().pair,
        &["other.example", "registry.example:5000"],
    );
    let proxy = setup.start().await;
    let stream = connect_tls(
        &proxy,
        "registry.example:443",
        "registry.example",
        &ca.pair.chain[0],
    )
    .await
    .unwrap();
    let answer = exchange(stream, request("GET", &blob_path(), &[]))
        .await
        .unwrap();
    assert_eq!(
        &answer.into_body().collect().await.unwrap().to_bytes()[..],
        HELLO
    );
    assert_eq!(proxy.opened(), 0);
    assert!(proxy.metrics.forwarded_bytes.get() > 17);
}

#[test]
fn an_entry_without_a_port_leaves_the_other_ports_of_its_host_alone() {
    let hosts = ["a.example", "*.b.example", "c.example:5000"];
    let settings = hijack(&TestCa::new().pair, &hosts).unwrap();
    let interceptor = crate::hijack::TlsInterceptor::new(&settings).unwrap();
    for (authority, is_intercepted) in [
        ("a.example:443", true),
        ("a.example:8083", false),
        ("x.b.example:443", true),
        ("x.b.example:8083", false),
        ("c.example:5000", true),
        ("c.example:443", false),
    ] {
        let server = darter_common::server::Server::https(authority).unwrap();
        assert_eq!(
            interceptor.intercepts(&server),
            is_intercepted,
            "{authority}"
        );
    }
}

#[tokio::test]
async fn each_end_of_a_tunnel_closes_as_the_other_does() {
    let registry = RecordingRegistry::start(None, hello).await;
    let far = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut setup = ProxySetup::of(&registry);
    setup
        .hosts
        .insert("far.example:443".into(), far.local_addr().unwrap());
    let proxy = setup.start().await;
    let (mut near, status) = proxy.connect("far.example:443").await;
    assert_eq!(status, 200);
    let (mut far, _) = far.accept().await.unwrap();
    near.write_all(b"ping").await.unwrap();
    near.shutdown().await.unwrap();
    let mut received = Vec::new();
    timeout(TIMEOUT, far.read_to_end(&mut received))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(
        received, b"ping",
        "the far end sees the end and can still answer"
    );
    far.write_all(b"pong!").await.unwrap();
    drop(far);
    received.clear();
    timeout(TIMEOUT, near.read_to_end(&mut received))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(
        (&received[..], proxy.metrics.forwarded_bytes.get()),
        (&b"pong!"[..], 5)
    );
}

// S31.
#[tokio::test]
async fn tunnels_reach_only_allowed_targets() {
    let registry = RecordingRegistry::start(None, hello).await;
    let closed = TcpListener::bind("127.0.0.1:0")
        .await
        .unwrap()
        .local_addr()
        .unwrap();
    let untrusted =
        RecordingRegistry::start(Some(&TestCa::new().certificate(&["odd.example"])), hello).await;
    let setup = |listen| {
        let mut setup = ProxySetup::of(&registry);
        setup.listen = listen;
        setup.settings.trusted_registries = vec![
            "named.example:5000".parse().unwrap(),
            "plain.example".parse().unwrap(),
        ];
        for host in [
            "named.example:5000",
            "named.example:443",
            "plain.example:443",
            "plain.example:22",
        ]
        .into_iter()
        .chain([
            "any.example:443",
            "any.example:5001",
            "any.example:9000",
            "any.example:22",
            "any.example:6443",
        ]) {
            setup.hosts.insert(host.into(), registry.server.address);
        }
        setup.hosts.insert("dead.example:443".into(), closed);
        setup
            .hosts
            .insert("odd.example:443".into(), untrusted.server.address);
        setup
    };
    let local = setup("127.0.0.1:0").start().await;
    let everywhere = setup("0.0.0.0:0").start().await;
    let filtered = registry.server.address.to_string();
    for (to, on_loopback, elsewhere) in [
        ("named.example:5000", 200, 200),
        ("plain.example:443", 200, 200),
        ("any.example:443", 200, 403),
        ("named.example:443", 200, 403),
        ("plain.example:22", 403, 403),
        ("any.example:5001", 200, 403),
        ("any.example:9000", 200, 403),
        ("any.example:22", 403, 403),
        ("any.example:25", 403, 403),
        ("any.example:6443", 403, 403),
        ("dead.example:443", 503, 403),
        (&filtered, 403, 403),
        ("registry.example:80", 200, 200),
        ("any.example:0", 400, 400),
        ("u@any.example:443", 400, 400),
    ] {
        assert_eq!(local.connect(to).await.1, on_loopback, "{to} on loopback");
        assert_eq!(everywhere.connect(to).await.1, elsewhere, "{to} elsewhere");
    }
    for (url, on_loopback, elsewhere) in [
        ("http://registry.example/", 200, 200),
        ("http://named.example:5000/", 200, 200),
        ("http://plain.example:22/", 200, 403),
        ("http://any.example:443/", 200, 403),
        ("/v2/?ns=odd.example", 502, 403),
    ] {
        assert_eq!(
            local.get(url, &[]).await.0.status,
            on_loopback,
            "{url} on loopback"
        );
        assert_eq!(
            everywhere.get(url, &[]).await.0.status,
            elsewhere,
            "{url} elsewhere"
        );
    }
}

#[tokio::test]
async fn a_hijacked_host_is_served_with_the_operators_certificate() {
    let ca = TestCa::new();
    let real = TestCa::new();
    let registry =
        RecordingRegistry::start(Some(&real.certificate(&["registry.example"])), hello).await;
    let mut setup = ProxySetup::of(&registry);
    setup.settings.hijack = hijack(
        &ca.certificate(&["registry.example"]),
        &["registry.example"],
    );
    let policy = ConnectionPolicy {
        ca_certificates: real.pair.chain.clone(),
        ..ConnectionPolicy::default()
    };
    setup.policies = vec![("registry.example", policy)];
    let proxy = setup.start().await;
    for (path, length) in [(blob_path(), 1500), ("/v2/".into(), HELLO.len())] {
        let stream = connect_tls(
            &proxy,
            "registry.example:443",
            "registry.example",
            &ca.pair.chain[0],
        )
        .await
        .unwrap();
        let answer = exchange(
            stream,
            request("GET", &path, &[("host", "registry.example")]),
        )
        .await
        .unwrap();
        assert_eq!(answer.status(), 200, "{path}");
        assert_eq!(
            answer.into_body().collect().await.unwrap().to_bytes().len(),
            length,
            "{path}"
        );
    }
    assert_eq!(registry.one().headers["host"], "registry.example");
}

#[tokio::test]
async fn a_ca_mints_a_leaf_for_every_host_once() {
    let ca = TestCa::new();
    let registry = RecordingRegistry::start(None, hello).await;
    let mut setup = ProxySetup::of(&registry);
    setup.settings.hijack = hijack(&ca.pair, &["*.example", "127.0.0.7"]);
    let proxy = setup.start().await;
    let mut leaves = Vec::new();
    for host in ["a.example", "b.example", "a.example", "127.0.0.7"] {
        let stream = connect_tls(&proxy, &format!("{host}:443"), host, &ca.pair.chain[0])
            .await
            .unwrap();
        assert_eq!(
            stream.get_ref().1.alpn_protocol(),
            None,
            "this client offered none"
        );
        leaves.push(certificate(&stream));
    }
    assert!(leaves[0] != leaves[1] && leaves[0] == leaves[2] && leaves[3] != leaves[0]);
    assert!(
        connect_tls(
            &proxy,
            "a.example:443",
            "a.example",
            &TestCa::new().pair.chain[0]
        )
        .await
        .is_err()
    );
}

#[tokio::test]
async fn a_rejected_certificate_is_distinguished_from_a_disconnect() {
    let shown = ServerIdentity::for_tunnel(TestCa::new().certificate(&["a.example"])).unwrap();
    let (near, far) = tokio::io::duplex(BUFFER);
    let client = tls_client(&trusting(&[])).connect(server_name("a.example"), near);
    let (client, accepted) = tokio::join!(client, shown.accept(far, Some("a.example")));
    assert!(client.is_err() && accepted.unwrap_err().is_certificate_rejected());
    let (near, far) = tokio::io::duplex(BUFFER);
    drop(near);
    assert!(
        !shown
            .accept(far, Some("a.example"))
            .await
            .unwrap_err()
            .is_certificate_rejected()
    );
}

// S31: a tunnel leads to one host, whatever the requests inside it name.
#[tokio::test]
async fn a_hijacked_tunnel_is_for_its_host_alone() {
    let ca = TestCa::new();
    let registry = RecordingRegistry::start(None, hello).await;
    let mut setup = ProxySetup::of(&registry);
    setup.settings.hijack = hijack(&ca.pair, &["*.example"]);
    let proxy = setup.start().await;
    let inside = async |method: &str, uri: &str, headers: &[(&str, &str)]| {
        let stream = connect_tls(&proxy, "a.example:443", "a.example", &ca.pair.chain[0])
            .await
            .unwrap();
        exchange(stream, request(method, uri, headers))
            .await
            .unwrap()
            .status()
            .as_u16()
    };
    assert!(
        connect_tls(&proxy, "a.example:443", "b.example", &ca.pair.chain[0])
            .await
            .is_err(),
        "another name"
    );
    for (uri, host, status) in [
        (blob_path(), "a.example", 200),
        (blob_path(), "A.example:443", 200),
        (
            format!("https://a.example{}", blob_path()),
            "a.example",
            200,
        ),
        (blob_path(), "b.example", 421),
        (blob_path(), "a.example:444", 421),
        (
            format!("https://b.example{}", blob_path()),
            "a.example",
            421,
        ),
        (format!("http://a.example{}", blob_path()), "a.example", 421),
    ] {
        assert_eq!(
            inside("GET", &uri, &[("host", host)]).await,
            status,
            "{uri} {host}"
        );
    }
    assert_eq!(
        inside("GET", "/", &[("host", "a.example"), ("host", "b.example")]).await,
        400,
        "two hosts"
    );
    assert_eq!(
        inside("CONNECT", "a.example:443", &[("host", "a.example")]).await,
        400,
        "a tunnel inside"
    );
    assert!(registry.take().is_empty());
}
