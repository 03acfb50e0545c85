//! Tests the registry over real sockets, with this crate's client.

#![allow(clippy::unwrap_used)]

use http::header::{AUTHORIZATION, RANGE};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::Instant;

use super::*;
use crate::authority::CertificateAuthority;
use darter_tools::client::{RegistryClient, TransferProgress};

/// More than any of these tests takes on a loaded machine.
const DEADLINE: Duration = Duration::from_secs(30);

fn image() -> DemoImage {
    DemoImage::new("demo/app", "latest", &[1000, 300 << 10, 5 << 20], 1)
}

async fn registry(options: RegistryOptions) -> (DemoRegistry, RegistryClient, DemoImage) {
    let image = image();
    let registry = DemoRegistry::start(std::slice::from_ref(&image), options)
        .await
        .unwrap();
    let client = RegistryClient::direct(registry.address(), None);
    (registry, client, image)
}

async fn ask(
    client: &RegistryClient,
    method: Method,
    path: &str,
    range: Option<&str>,
) -> Response<Bytes> {
    let mut headers = HeaderMap::new();
    if let Some(range) = range {
        headers.insert(RANGE, HeaderValue::from_str(range).unwrap());
    }
    client.request(method, path, headers).await.unwrap()
}

fn header<'a>(reply: &'a Response<Bytes>, name: &str) -> &'a str {
    reply
        .headers()
        .get(name)
        .map_or("", |value| value.to_str().unwrap())
}

fn code(reply: &Response<Bytes>) -> String {
    let body: serde_json::Value = serde_json::from_slice(reply.body()).unwrap();
    body["errors"][0]["code"].as_str().unwrap().to_owned()
}

/// Waits until the registry has counted what it sent.
async fn settled(registry: &DemoRegistry, bytes: u64) -> RegistryStats {
    let end = Instant::now() + DEADLINE;
    loop {
        let stats = registry.stats();
        if stats.blob_bytes() == bytes || Instant::now() > end {
            return stats;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test]
async fn a_pull_over_https_is_counted_to_the_byte() {
    let authority = CertificateAuthority::new("registry test", &["127.0.0.1"]).unwrap();
    let tls = Some(authority.server_config("127.0.0.1").unwrap());
    let (registry, client, image) = registry(RegistryOptions {
        tls,
        ..RegistryOptions::default()
    })
    .await;
    let client = RegistryClient {
        tls: Some(authority.client_config().unwrap()),
        ..client
    };
    let transfer = TransferProgress::default();
    let pulled = client.pull("demo/app", "latest", &transfer).await.unwrap();
    assert_eq!(
        (pulled.digests_checked, pulled.blob_bytes),
        (4, image.blob_bytes())
    );
    assert_eq!(
        (transfer.done_bytes(), transfer.expected_bytes()),
        (image.blob_bytes(), image.blob_bytes())
    );
    let stats = settled(&registry, image.blob_bytes()).await;
    assert_eq!(
        (
            stats.blob_bytes(),
            stats.blob_gets(),
            stats.manifest_requests
        ),
        (image.blob_bytes(), 4, 1)
    );
    assert!(stats.blobs.values().all(|blob| blob.repeated_bytes() == 0));
    assert_eq!(stats.unfinished_blob_gets(), 0);
    registry.stop().await;
}

#[tokio::test]
async fn a_certificate_needs_a_trusted_ca_for_its_host() {
    let authority = |hosts: &[&str]| CertificateAuthority::new("registry test", hosts).unwrap();
    let own = authority(&["127.0.0.1"]);
    let elsewhere = authority(&["127.0.0.9", "example.org"]);
    for (what, server, client_trusts) in [
        ("another authority", &own, &authority(&["127.0.0.1"])),
        ("an authority for other hosts", &elsewhere, &elsewhere),
    ] {
        let tls = Some(server.server_config("127.0.0.1").unwrap());
        let (_registry, client, _) = registry(RegistryOptions {
            tls,
            ..RegistryOptions::default()
        })
        .await;
        let client = RegistryClient {
            tls: Some(client_trusts.client_config().unwrap()),
            ..client
        };
        let refused = client
            .pull("demo/app", "latest", &TransferProgress::default())
            .await;
        assert!(
            refused
                .unwrap_err()
                .to_string()
                .starts_with("the TLS handshake with "),
            "{what}"
        );
    }
}

#[tokio::test]
async fn blobs_come_whole_and_in_ranges() {
    let (registry, client, image) = registry(RegistryOptions::default()).await;
    let blob = &image.layers()[1];
    let path = format!("/v2/demo/app/blobs/{}", blob.digest());
    let length = blob.length();

    let head = ask(&client, Method::HEAD, &path, Some("bytes=0-1")).await;
    assert_eq!((head.status(), head.body().len()), (StatusCode::OK, 0));
    assert_eq!(header(&head, "content-length"), length.to_string());
    assert_eq!(
        header(&head, "docker-content-digest"),
        blob.digest().to_string()
    );
    assert_eq!(header(&head, "accept-ranges"), "bytes");
    assert_eq!(
        header(&head, "docker-distribution-api-version"),
        "registry/2.0"
    );

    let whole = ask(&client, Method::GET, &path, None).await;
    assert_eq!(
        (whole.status(), whole.body()),
        (StatusCode::OK, &blob.read(0..length))
    );

    let part = ask(&client, Method::GET, &path, Some("bytes=1000-70000")).await;
    assert_eq!(
        (part.status(), part.body()),
        (StatusCode::PARTIAL_CONTENT, &blob.read(1000..70_001))
    );
    assert_eq!(
        header(&part, "content-range"),
        format!("bytes 1000-70000/{length}")
    );
    assert_eq!(header(&part, "content-length"), "69001");

    let tail = ask(&client, Method::GET, &path, Some("bytes=-10")).await;
    assert_eq!(
        (tail.status(), tail.body()),
        (StatusCode::PARTIAL_CONTENT, &blob.read(length - 10..length))
    );

    let beyond = ask(
        &client,
        Method::GET,
        &path,
        Some(&format!("bytes={length}-")),
    )
    .await;
    assert_eq!(
        (beyond.status(), code(&beyond)),
        (
            StatusCode::RANGE_NOT_SATISFIABLE,
            "RANGE_INVALID".to_owned()
        )
    );
    assert_eq!(
        header(&beyond, "content-range"),
        format!("bytes */{length}")
    );

    let stats = settled(&registry, length + 69_001 + 10).await;
    let counted = &stats.blobs[&blob.digest()];
    assert_eq!(
        (counted.gets, counted.access_checks, counted.body_bytes),
        (3, 1, length + 69_001 + 10)
    );
    assert_eq!(
        counted.served[1],
        ServedGet {
            range: 1000..70_001,
            sent_bytes: 69_001
        }
    );
    assert_eq!(counted.repeated_bytes(), 69_001 + 10);
    assert_eq!(counted.times_sent(&(1000..1001)), 2);
}

#[tokio::test]
async fn a_stale_if_range_gets_the_whole_blob() {
    let (_registry, client, image) = registry(RegistryOptions::default()).await;
    let blob = &image.layers()[0];
    let path = format!("/v2/demo/app/blobs/{}", blob.digest());
    for (tag, status) in [
        (blob.digest().to_string(), StatusCode::PARTIAL_CONTENT),
        ("x".to_owned(), StatusCode::OK),
    ] {
        let headers = HeaderMap::from_iter([
            (RANGE, HeaderValue::from_static("bytes=0-9")),
            (
                http::header::IF_RANGE,
                HeaderValue::from_str(&format!("\"{tag}\"")).unwrap(),
            ),
        ]);
        assert_eq!(
            client
                .request(Method::GET, &path, headers)
                .await
                .unwrap()
                .status(),
            status,
            "{tag}"
        );
    }
}

#[tokio::test]
async fn manifests_come_by_tag_and_by_digest() {
    let (registry, client, image) = registry(RegistryOptions::default()).await;
    for reference in ["latest".to_owned(), image.manifest_digest().to_string()] {
        let path = format!("/v2/demo/app/manifests/{reference}");
        let reply = ask(&client, Method::GET, &path, None).await;
        assert_eq!(
            (reply.status(), reply.body()),
            (StatusCode::OK, image.manifest())
        );
        assert_eq!(
            header(&reply, "content-type"),
            darter_tools::client::MANIFEST_TYPE
        );
        assert_eq!(
            header(&reply, "docker-content-digest"),
            image.manifest_digest().to_string()
        );
        let head = ask(&client, Method::HEAD, &path, None).await;
        assert_eq!(
            header(&head, "content-length"),
            image.manifest().len().to_string()
        );
        assert!(head.body().is_empty());
    }
    let tags = ask(&client, Method::GET, "/v2/demo/app/tags/list", None).await;
    assert_eq!(tags.body(), r#"{"name":"demo/app","tags":["latest"]}"#);
    assert_eq!(
        ask(&client, Method::GET, "/v2/", None).await.status(),
        StatusCode::OK
    );
    assert_eq!(
        (
            registry.stats().manifest_requests,
            registry.stats().blob_bytes()
        ),
        (4, 0)
    );
}

#[tokio::test]
async fn not_found_errors_follow_the_specification() {
    let (registry, client, image) = registry(RegistryOptions::default()).await;
    let layer = image.layers()[0].digest();
    let other = format!("sha256:{}", "0".repeat(64));
    for (method, path, status, expected) in [
        (
            Method::GET,
            "/v2/demo/app/manifests/other".to_owned(),
            404,
            "MANIFEST_UNKNOWN",
        ),
        (
            Method::GET,
            format!("/v2/demo/app/manifests/{other}"),
            404,
            "MANIFEST_UNKNOWN",
        ),
        (
            Method::GET,
            "/v2/demo/app/manifests/sha256:xyz".to_owned(),
            400,
            "DIGEST_INVALID",
        ),
        (
            Method::GET,
            format!("/v2/demo/app/blobs/{other}"),
            404,
            "BLOB_UNKNOWN",
        ),
        (
            Method::GET,
            "/v2/demo/app/blobs/sha256:xyz".to_owned(),
            400,
            "DIGEST_INVALID",
        ),
        (
            Method::GET,
            format!("/v2/other/blobs/{layer}"),
            404,
            "NAME_UNKNOWN",
        ),
        (
            Method::GET,
            "/v2/demo/app/other".to_owned(),
            404,
            "NAME_UNKNOWN",
        ),
        (Method::GET, "/other".to_owned(), 404, "NAME_UNKNOWN"),
        (
            Method::PUT,
            "/v2/demo/app/manifests/latest".to_owned(),
            405,
            "UNSUPPORTED",
        ),
    ] {
        let reply = ask(&client, method, &path, None).await;
        assert_eq!(
            (reply.status().as_u16(), code(&reply).as_str()),
            (status, expected),
            "{path}"
        );
        assert_eq!(header(&reply, "content-type"), "application/json");
    }
    assert_eq!(registry.stats().blob_bytes(), 0);
}

#[tokio::test]
async fn nothing_is_served_without_the_password() {
    let credentials = BasicCredentials {
        user: "demo".to_owned(),
        password: "s3cret:".to_owned(),
    };
    let options = RegistryOptions {
        credentials: Some(credentials.clone()),
        ..RegistryOptions::default()
    };
    let (registry, client, image) = registry(options).await;
    let blob = format!("/v2/demo/app/blobs/{}", image.layers()[0].digest());
    for path in ["/v2/", "/v2/demo/app/manifests/latest", &blob] {
        let refused = ask(&client, Method::GET, path, None).await;
        assert_eq!(
            (refused.status(), code(&refused)),
            (StatusCode::UNAUTHORIZED, "UNAUTHORIZED".to_owned())
        );
        assert_eq!(
            header(&refused, "www-authenticate"),
            "Basic realm=\"demo registry\""
        );
    }
    let wrong = HeaderMap::from_iter([(AUTHORIZATION, HeaderValue::from_static("Basic ZGVtbzp4"))]);
    let refused = client.request(Method::GET, &blob, wrong).await.unwrap();
    assert_eq!(refused.status(), StatusCode::UNAUTHORIZED);
    assert_eq!(
        (registry.stats().unauthorized, registry.stats().blob_bytes()),
        (4, 0)
    );
    let client = RegistryClient {
        credentials: Some(credentials),
        ..client
    };
    client
        .pull("demo/app", "latest", &TransferProgress::default())
        .await
        .unwrap();
}

#[tokio::test]
async fn ranges_can_be_refused() {
    let (_registry, client, image) = registry(RegistryOptions {
        supports_ranges: false,
        ..RegistryOptions::default()
    })
    .await;
    let path = format!("/v2/demo/app/blobs/{}", image.layers()[0].digest());
    let reply = ask(&client, Method::GET, &path, Some("bytes=10-19")).await;
    assert_eq!((reply.status(), reply.body().len()), (StatusCode::OK, 1000));
    assert_eq!(header(&reply, "accept-ranges"), "");
}

#[tokio::test]
async fn a_corrupt_blob_has_its_length_and_another_hash() {
    let (registry, client, image) = registry(RegistryOptions::default()).await;
    let layer = &image.layers()[1];
    registry.corrupt(layer.digest());
    let pulled = client
        .pull("demo/app", "latest", &TransferProgress::default())
        .await;
    let digest = layer.digest();
    let refused = pulled.unwrap_err().to_string();
    assert!(refused.starts_with(&format!(
        "{digest} came with {} bytes that hash to sha256:",
        layer.length()
    )));
    assert!(!refused.ends_with(&digest.to_string()));
    // Only the one byte is wrong, and ranges without it are right.
    let path = format!("/v2/demo/app/blobs/{digest}");
    let part = ask(&client, Method::GET, &path, Some("bytes=0-999")).await;
    assert_eq!(part.body(), &layer.read(0..1000));
    registry.heal(&digest);
    client
        .pull("demo/app", "latest", &TransferProgress::default())
        .await
        .unwrap();
}

#[tokio::test]
async fn readers_of_a_blob_share_its_rate() {
    let rate = NonZeroU64::new(1 << 20);
    let (_registry, client, image) = registry(RegistryOptions {
        blob_bytes_per_second: rate,
        ..RegistryOptions::default()
    })
    .await;
    let layer = &image.layers()[1];
    let path = format!("/v2/demo/app/blobs/{}", layer.digest());
    let started = Instant::now();
    let (one, other) = tokio::join!(
        ask(&client, Method::GET, &path, None),
        ask(&client, Method::GET, &path, None)
    );
    let least = 2.0 * layer.length() as f64 / (1 << 20) as f64;
    assert_eq!(
        (one.body().len(), other.body().len()),
        (300 << 10, 300 << 10)
    );
    assert!(
        started.elapsed().as_secs_f64() >= least * 0.99,
        "{:?}",
        started.elapsed()
    );
}

#[tokio::test]
async fn answers_can_be_delayed() {
    let delay = Duration::from_millis(80);
    let (_registry, client, _) = registry(RegistryOptions {
        delay,
        ..RegistryOptions::default()
    })
    .await;
    let started = Instant::now();
    ask(&client, Method::GET, "/v2/", None).await;
    assert!(started.elapsed() >= delay);
}

#[tokio::test]
async fn a_client_that_hangs_up_is_charged_with_little_more_than_it_read() {
    let image = DemoImage::new("demo/app", "latest", &[64 << 20], 1);
    let registry = DemoRegistry::start(std::slice::from_ref(&image), RegistryOptions::default())
        .await
        .unwrap();
    let digest = image.layers()[0].digest();
    let mut stream = {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(64 << 10).unwrap();
        socket.connect(registry.address()).await.unwrap()
    };
    let request = format!("GET /v2/demo/app/blobs/{digest} HTTP/1.1\r\nhost: x\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut read = vec![0; 1 << 20];
    stream.read_exact(&mut read).await.unwrap();
    // The registry keeps sending until the buffers are full. The bound holds throughout.
    let bound = (read.len() + (1 << 20)) as u64;
    drop(stream);
    let end = Instant::now() + DEADLINE;
    // Each connection holds the state, as do the registry and its listener.
    while Arc::strong_count(&registry.state) > 2 {
        assert!(Instant::now() < end, "the connection is still served");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(registry.stats().unfinished_blob_gets(), 1);
    let sent = registry.stats().blobs[&digest].served[0].clone();
    assert_eq!(sent.range, 0..64 << 20);
    assert!(
        (900_000..bound).contains(&sent.sent_bytes),
        "{}",
        sent.sent_bytes
    );
}

#[tokio::test]
async fn a_stopped_registry_is_gone() {
    let (registry, client, _) = registry(RegistryOptions::default()).await;
    registry.stop().await;
    let refused = client
        .pull("demo/app", "latest", &TransferProgress::default())
        .await;
    assert!(
        refused
            .unwrap_err()
            .to_string()
            .starts_with("cannot connect to ")
    );
}

#[tokio::test]
async fn an_address_in_use_is_an_error() {
    let (registry, ..) = registry(RegistryOptions::default()).await;
    let options = RegistryOptions {
        listen: registry.address(),
        ..RegistryOptions::default()
    };
    let refused = DemoRegistry::start(&[], options).await.unwrap_err();
    assert_eq!(
        refused.to_string(),
        format!("cannot listen on {}", registry.address())
    );
}
