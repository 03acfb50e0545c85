//! Registries behind a proxy that the agent's own environment names.

use darter_testing::upstream_through;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;
use crate::dial::proxies::Proxies;

const REGISTRY: &str = "registry.example.org";

/// Parses `HTTPS_PROXY`, `http_proxy` and `NO_PROXY` for an agent that listens on port 65001.
fn behind(https: &str, http: &str, exceptions: &str) -> Proxies {
    let variables = [
        ("HTTPS_PROXY", https),
        ("http_proxy", http),
        ("NO_PROXY", exceptions),
    ];
    Proxies::read(
        |name| {
            variables
                .iter()
                .find(|(own, _)| *own == name)
                .map(|(_, value)| (*value).to_owned())
        },
        &["[::]:65001".parse().unwrap()],
    )
}

async fn fetch(upstream: &Upstream, url: &str) -> Result<Vec<u8>, UpstreamError> {
    read_all(upstream.fetch(&origin(url, SECRETS), 0..9, LENGTH).await?).await
}

fn request_lines(proxy: &ScriptedServer) -> Vec<String> {
    proxy
        .seen()
        .iter()
        .map(|seen| format!("{} {}", seen.method, seen.path))
        .collect()
}

#[tokio::test]
async fn registries_and_their_storage_are_reached_through_the_proxy() {
    let ca = TestAuthority::new();
    let storage = ScriptedServer::start_at(
        "127.0.0.1:0",
        Some(ca.server("minio.example.org")),
        |seen| serve(seen, BLOB, &[]),
    )
    .await;
    let registry =
        ScriptedServer::start_at("127.0.0.1:0", Some(ca.server(REGISTRY)), |seen| match seen
            .path
            .as_str()
        {
            "/far" => redirect("https://minio.example.org:9000/b"),
            _ => serve(seen, BLOB, &[]),
        })
        .await;
    let ends = [registry.address, storage.address];
    let handler = move |seen: &SeenRequest| match seen.path.as_str() {
        "registry.example.org:443" => ScriptedReply::Tunnel(ends[0]),
        "minio.example.org:9000" => ScriptedReply::Tunnel(ends[1]),
        other => panic!("{other}"),
    };
    let plain = ScriptedServer::start(handler).await;
    let secure =
        ScriptedServer::start_at("127.0.0.1:0", Some(ca.server("localhost")), handler).await;
    for (proxy, url) in [
        (&plain, format!("http://user:p%40ss@{}", plain.address)),
        (
            &secure,
            format!("https://user:p%40ss@localhost:{}", secure.address.port()),
        ),
    ] {
        let (upstream, _) = upstream_through(
            behind(&url, "", ""),
            &[(REGISTRY, ca.policy()), ("localhost", ca.policy())],
        );
        assert_eq!(
            fetch(&upstream, "https://registry.example.org/near")
                .await
                .unwrap(),
            &BLOB[..9]
        );
        assert_eq!(
            fetch(&upstream, "https://registry.example.org/far")
                .await
                .unwrap(),
            &BLOB[..9]
        );
        assert_eq!(
            request_lines(proxy),
            [
                "CONNECT registry.example.org:443",
                "CONNECT minio.example.org:9000"
            ]
        );
        for seen in proxy.seen() {
            // The proxy sees only its own credentials.
            assert_eq!(
                seen.header("proxy-authorization"),
                Some("Basic dXNlcjpwQHNz")
            );
            assert!(!format!("{seen:?}").contains("s3cret"), "{seen:?}");
        }
    }
    for seen in [registry.seen(), storage.seen()].concat() {
        assert_eq!(seen.header("proxy-authorization"), None);
    }
}

#[tokio::test]
async fn plain_http_is_sent_to_the_proxy_without_a_tunnel() {
    let proxy = ScriptedServer::start(|seen| serve(seen, BLOB, &[])).await;
    let url = format!("http://user:pass@{}", proxy.address);
    let policy = ConnectionPolicy {
        insecure_http: true,
        ..ConnectionPolicy::default()
    };
    let (upstream, _) = upstream_through(behind("", &url, ""), &[(REGISTRY, policy)]);
    assert_eq!(
        fetch(&upstream, "https://registry.example.org:5000/b")
            .await
            .unwrap(),
        &BLOB[..9]
    );
    assert_eq!(
        request_lines(&proxy),
        ["GET http://registry.example.org:5000/b"]
    );
    let seen = proxy.seen().remove(0);
    assert_eq!(
        seen.header("proxy-authorization"),
        Some("Basic dXNlcjpwYXNz")
    );
    assert_eq!(seen.header("host"), Some("registry.example.org:5000"));
}

#[tokio::test]
async fn blind_tunnels_use_the_proxy_and_lose_no_data() {
    let far = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = far.local_addr().unwrap();
    let ca = TestAuthority::new();
    for tls in [None, Some(ca.server("localhost"))] {
        let proxy =
            ScriptedServer::start_at("127.0.0.1:0", tls, move |_| ScriptedReply::Tunnel(address))
                .await;
        let (upstream, _) = upstream_through(
            behind(&proxy.url(""), "", ""),
            &[("localhost", ca.policy())],
        );
        greet(&upstream, &far).await;
        assert_eq!(request_lines(&proxy), ["CONNECT any.example.org:5001"]);
    }
}

/// Opens a tunnel to a server that sends first, and echoes its greeting.
async fn greet(upstream: &Upstream, far: &tokio::net::TcpListener) {
    let near = async {
        let mut near = upstream
            .dial_for_tunnel("any.example.org", 5001)
            .await
            .unwrap();
        let mut received = [0; 5];
        near.read_exact(&mut received).await.unwrap();
        near.write_all(&received).await.unwrap();
        near.flush().await.unwrap();
        received
    };
    let far = async {
        let (mut far, _) = far.accept().await.unwrap();
        far.write_all(b"hello").await.unwrap();
        let mut received = [0; 5];
        far.read_exact(&mut received).await.unwrap();
        received
    };
    assert_eq!(
        futures_util::future::join(near, far).await,
        (*b"hello", *b"hello")
    );
}

// S2
#[tokio::test]
async fn the_dial_filter_also_applies_through_a_proxy() {
    let proxy = ScriptedServer::start(|seen| panic!("{seen:?}")).await;
    let here = ScriptedServer::start(|seen| serve(seen, BLOB, &[])).await;
    let (upstream, _) = upstream_through(
        behind(&proxy.url(""), &proxy.url(""), ""),
        &[("127.0.0.1", <_>::default())],
    );
    // If the filter failed, each request would end at the proxy or at this port.
    let port = here.address.port();
    for host in [
        "169.254.169.254",
        "metadata.google.internal",
        "[fd00:ec2::254]",
        "169.254.1.1",
        "0xa9fea9fe",
        "localhost",
    ] {
        for url in ["http", "https"].map(|scheme| format!("{scheme}://{host}:{port}/b")) {
            let error = fetch(&upstream, &url).await.unwrap_err();
            assert!(error.status() == 403, "{url}: {error}");
        }
        let host = host.trim_matches(['[', ']']);
        assert!(
            upstream
                .dial_for_tunnel(host, port)
                .await
                .unwrap_err()
                .status()
                == 403,
            "{host}"
        );
    }
    // A loopback registry is not proxied.
    assert_eq!(fetch(&upstream, &here.url("/b")).await.unwrap(), &BLOB[..9]);
    assert_eq!(proxy.connections(), 0);
}

#[tokio::test]
async fn proxy_errors_name_the_proxy_and_the_reason() {
    let mut closed = ScriptedServer::start(|_| ScriptedReply::Close(Vec::new())).await;
    closed.stop().await;
    for (answer, reason) in [
        (reply(403, &[], b"no"), "403"),
        (
            reply(407, &[("proxy-authenticate", "Basic")], b""),
            "USER:PASSWORD",
        ),
        (reply(503, &[], b""), "503"),
        (b"SSH-2.0-x\r\n\r\n".to_vec(), "no valid HTTP response"),
        (Vec::new(), "no valid HTTP response"),
    ] {
        let proxy = ScriptedServer::start(move |_| ScriptedReply::Close(answer.clone())).await;
        check(&proxy, reason).await;
    }
    check(&closed, "cannot be reached").await;

    async fn check(proxy: &ScriptedServer, reason: &str) {
        let (upstream, _) = upstream_through(behind(&proxy.url(""), "", ""), &[]);
        let error = fetch(&upstream, "https://registry.example.org/b")
            .await
            .unwrap_err();
        assert!(error.error_class().is_outage_or_rate_limit(), "{error}");
        let DialError::Proxy { reason: actual, .. } = dial_error(&error) else {
            panic!("{error}")
        };
        assert!(actual.to_string().contains(reason), "{actual}");
        assert!(
            dial_error(&error)
                .to_string()
                .contains(&proxy.address.to_string()),
            "{}",
            dial_error(&error)
        );
    }
}
