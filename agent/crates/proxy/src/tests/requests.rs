//! Routing of requests to registries, and unchanged forwarding of those that the swarm does not
//! serve.

use bytes::Bytes;
use darter_common::http::BoxError;
use darter_config::RuleConfig;
use darter_testing::{ScriptedReply, reply};
use futures_util::future::join_all;
use futures_util::stream;
use http::StatusCode;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Frame;
use tokio::sync::mpsc;

use super::support::{
    BLOB, HELLO, IMAGE, LATE, ProxySetup, RecordingRegistry, answer, blob_path, hello, manifest,
    mirrored, request,
};
use crate::settings::MirrorSettings;

#[tokio::test]
async fn absolute_urls_are_proxied() {
    let (registry, proxy) = mirrored().await;
    let (head, body) = proxy
        .get("http://registry.example/f?a=b", &[("x-a", "b")])
        .await;
    assert_eq!((head.status, &body[..]), (StatusCode::OK, HELLO));
    assert_eq!(head.headers["x-from"], "registry");
    let seen = registry.one();
    assert_eq!(
        (seen.path.as_str(), &seen.headers["x-a"]),
        ("/f?a=b", &"b".parse().unwrap())
    );
    assert_eq!(
        seen.headers["host"], "registry.example",
        "the URL names the host, not the header"
    );

    assert_eq!(
        proxy
            .get(&format!("http://registry.example{}", blob_path()), &[])
            .await
            .1
            .len(),
        1500
    );
    let unnamed = format!("http://{}/", registry.server.address);
    assert_eq!(
        proxy.get(&unnamed, &[]).await.0.status,
        403,
        "the dial filter's word"
    );
    assert_eq!(
        proxy.get("ftp://registry.example/", &[]).await.0.status,
        400
    );
    assert_eq!(proxy.send(request("OPTIONS", "*", &[])).await.status(), 400);
    assert!(registry.take().is_empty());
}

/// Two rounds of ten identical clients, plus one with other credentials.
#[tokio::test]
async fn each_client_gets_its_own_tag_and_token() {
    let token = "http://registry.example/token?service=registry.example&scope=repository:a/b:pull";
    let cases = [
        ("GET", token),
        ("POST", token),
        ("GET", "http://registry.example/v2/a/b/manifests/latest"),
        ("HEAD", "http://registry.example/v2/a/b/manifests/latest"),
        ("GET", "http://registry.example/v2/a/b/tags/list"),
    ];
    let check = |(method, uri): (&'static str, &'static str)| async move {
        let (registry, proxy) = without_grants().await;
        for _ in 0..2 {
            let proxy = &proxy;
            let asked = |credential: &'static str| async move {
                let headers = [("authorization", credential), (LATE, "yes")];
                let answer = proxy.send(request(method, uri, &headers)).await;
                assert_eq!(answer.headers()["x-from"], "registry");
                answer.into_body().collect().await.unwrap().to_bytes()
            };
            let (same, other) = tokio::join!(
                join_all((0..10).map(|_| asked("Basic one"))),
                asked("Basic other")
            );
            let whole = if method == "HEAD" {
                ""
            } else {
                "from the registry"
            };
            assert!(same.iter().chain([&other]).all(|body| body == whole));
            assert_eq!(registry.take().len(), 11, "{method} {uri}");
        }
    };
    join_all(cases.map(check)).await;
}

#[tokio::test]
async fn each_client_hears_the_sources_own_retry_after() {
    let registry = RecordingRegistry::start(None, |_| {
        ScriptedReply::Say(reply(503, &[("retry-after", "30")], b""))
    })
    .await;
    let proxy = ProxySetup::of(&registry).start().await;
    let blob = format!("/v2/other/image/blobs/{BLOB}");
    for (path, who) in [
        (blob.as_str(), "Basic alice"),
        (blob.as_str(), "Basic bob"),
        ("/v2/other/image/manifests/latest", "Basic alice"),
        ("/v2/", "Basic bob"),
    ]
    .repeat(2)
    {
        let (answer, _) = proxy.get(path, &[("authorization", who)]).await;
        let wait: u64 = answer.headers["retry-after"]
            .to_str()
            .unwrap()
            .parse()
            .unwrap();
        assert!(answer.status == 503 && wait == 30, "{path} {answer:?}");
    }
    assert_eq!(registry.server.seen().len(), 8);
}

#[tokio::test]
async fn a_dead_registry_is_503() {
    let registry = RecordingRegistry::start(None, hello).await;
    let mut setup = ProxySetup::of(&registry);
    // This port was free a moment ago, so nothing listens on it.
    let free = tokio::net::TcpListener::bind("127.0.0.1:0")
        .await
        .unwrap()
        .local_addr()
        .unwrap();
    setup.hosts.insert("dead.example:80".into(), free);
    let proxy = setup.start().await;
    let (head, body) = proxy.get("http://dead.example/", &[]).await;
    assert_eq!(
        (head.status, &body[..]),
        (
            StatusCode::SERVICE_UNAVAILABLE,
            &b"dead.example did not answer\n"[..]
        )
    );
}

#[tokio::test]
async fn a_mirror_asks_its_remote_or_the_namespace() {
    let registry = RecordingRegistry::start(None, hello).await;
    let other = RecordingRegistry::start(None, hello).await;
    let mut setup = ProxySetup::of(&registry);
    setup.settings.mirror.remote = Some("http://other.example".into());
    setup
        .hosts
        .insert("other.example:80".into(), other.server.address);
    setup.granted = false;
    let proxy = setup.start().await;
    for path in ["/v2/", "/v2/library/busybox/tags/list?n=1"] {
        assert_eq!(proxy.get(path, &[]).await.0.status, 200);
        let seen = other.one();
        assert_eq!(
            (seen.path.as_str(), &seen.headers["host"]),
            (path, &"other.example".parse().unwrap())
        );
    }
    assert_eq!(
        proxy
            .get("/v2/?ns=other.example:80&x=y", &[])
            .await
            .0
            .status,
        200
    );
    assert_eq!(other.one().path, "/v2/?x=y");
    assert_eq!(proxy.get("/v2/?ns=a/b", &[]).await.0.status, 400);
    let unnamed = format!("/v2/?ns={}", registry.server.address);
    assert_eq!(
        proxy.get(&unnamed, &[]).await.0.status,
        403,
        "the dial filter's word"
    );
    proxy.grant("https://registry.example:443", "library/busybox", &[]);
    assert_eq!(
        proxy
            .get(&format!("{}?ns=registry.example", blob_path()), &[])
            .await
            .1
            .len(),
        1500
    );
    assert!(registry.take().is_empty());
}

#[tokio::test]
async fn rules_apply_to_proxied_gets_but_not_the_mirror() {
    let registry = RecordingRegistry::start(None, hello).await;
    let new = RecordingRegistry::start(None, hello).await;
    let rule = |regex: &str, direct, redirect: Option<&str>| RuleConfig {
        regex: regex.parse().unwrap(),
        direct,
        use_https: false,
        replacement_host: redirect.map(|host| host.parse().unwrap()),
        ignored_query_params: None,
    };
    let mut setup = ProxySetup::of(&registry);
    setup
        .hosts
        .insert("new.example:5000".into(), new.server.address);
    setup.settings.rules = vec![
        rule("private", true, None),
        rule("//old[.]example/.*/blobs/", true, Some("new.example:5000")),
        rule("library/busybox/blobs/sha256", false, None),
    ];
    let proxy = setup.start().await;
    let at = |host: &str, path: &str| format!("http://{host}{path}");
    let length = async |url: String| proxy.get(&url, &[]).await.1.len();
    let passed = HELLO.len();
    assert_eq!(length(at("registry.example", &blob_path())).await, 1500);
    assert_eq!(
        length(at("registry.example", &blob_path()) + "?private").await,
        passed,
        "the first rule decides"
    );
    assert_eq!(
        length(at(
            "registry.example",
            &blob_path().replace("busybox", "mysql")
        ))
        .await,
        passed,
        "no rule"
    );
    assert_eq!(registry.take().len(), 2);
    assert_eq!(
        length(at("old.example", &blob_path())).await,
        passed,
        "redirected, and direct"
    );
    assert_eq!(new.one().headers["host"], "new.example:5000");
    let post = proxy
        .send(request("POST", &at("old.example", &blob_path()), &[]))
        .await;
    assert_eq!(
        post.status(),
        503,
        "only GETs are rewritten, and there is no old.example"
    );
    proxy.grant("http://registry.example:80", "library/mysql", &[]);
    assert_eq!(
        length(blob_path().replace("busybox", "mysql")).await,
        1500,
        "a mirror goes by digests alone"
    );
}

#[tokio::test]
async fn a_direct_mirror_bypasses_the_swarm() {
    let registry = RecordingRegistry::start(None, hello).await;
    let mut setup = ProxySetup::of(&registry);
    setup.settings.mirror = MirrorSettings {
        bypasses_swarm: true,
        ..setup.settings.mirror
    };
    let proxy = setup.start().await;
    assert_eq!(&proxy.get(&blob_path(), &[]).await.1[..], HELLO);
    assert_eq!((proxy.opened(), registry.take().len()), (0, 1));
}

#[tokio::test]
async fn a_malformed_digest_is_refused_as_the_specification_says() {
    let (registry, proxy) = mirrored().await;
    for path in [
        "/v2/a/blobs/sha256:zz",
        "http://registry.example/v2/a/blobs/nonsense",
    ] {
        let (head, body) = proxy.get(path, &[]).await;
        assert_eq!(
            (head.status, &head.headers["content-type"]),
            (
                StatusCode::BAD_REQUEST,
                &"application/json".parse().unwrap()
            )
        );
        let document: serde_json::Value = serde_json::from_slice(&body).unwrap();
        assert_eq!(document["errors"][0]["code"], "DIGEST_INVALID");
        assert_eq!(proxy.send(request("HEAD", path, &[])).await.status(), 400);
    }
    assert!(registry.take().is_empty());
    assert_eq!(proxy.metrics.client_refusals.get(), 4);
}

// S28: ambiguous paths go to the registry, byte for byte.
async fn without_grants() -> (RecordingRegistry, super::support::RunningProxy) {
    let registry = RecordingRegistry::start(None, hello).await;
    let mut setup = ProxySetup::of(&registry);
    setup.granted = false;
    (registry, setup.start().await)
}

#[tokio::test]
async fn everything_else_passes_untouched() {
    let (registry, proxy) = without_grants().await;
    let blob = blob_path();
    for (method, path) in [
        ("HEAD", blob.clone()),
        ("DELETE", blob.clone()),
        ("GET", blob.replace("/blobs", "//blobs")),
        ("GET", blob.replace("library/", "library/../library/")),
        ("GET", blob.replace("library/", "library%2f")),
        ("GET", blob.replace("sha256:", "sha256%3A")),
        ("GET", "/v2/a/blobs/uploads/1?_state=x%3D".into()),
        ("GET", "/v2/a/tags/list?n=2&last=b".into()),
        ("HEAD", "/v2/a/manifests/latest".into()),
        ("GET", "/token?service=a&scope=repository:b:pull".into()),
        ("POST", "/v2/a/blobs/uploads/?mount=x&from=y".into()),
    ] {
        let answer = proxy
            .send(request(method, &path, &[("authorization", "Basic eA==")]))
            .await;
        assert_eq!(
            (
                answer.status(),
                answer.headers()["x-from"].to_str().unwrap()
            ),
            (StatusCode::OK, "registry")
        );
        let seen = registry.one();
        assert_eq!(
            (seen.method.as_str(), seen.path.as_str()),
            (method, path.as_str())
        );
        assert_eq!(seen.headers["authorization"], "Basic eA==");
    }
    assert_eq!(proxy.opened(), 0);
}

#[tokio::test]
async fn a_push_streams_through() {
    let registry = RecordingRegistry::start(None, |seen| {
        let status = if seen.method == "PATCH" { 202 } else { 201 };
        ScriptedReply::Say(reply(status, &[("location", "/v2/a/blobs/uploads/1")], b""))
    })
    .await;
    let proxy = ProxySetup {
        granted: false,
        ..ProxySetup::of(&registry)
    }
    .start()
    .await;

    let (chunk_tx, mut chunk_rx) = mpsc::channel::<Bytes>(1);
    let chunks = stream::poll_fn(move |cx| chunk_rx.poll_recv(cx));
    let chunks =
        futures_util::StreamExt::map(chunks, |chunk| Ok::<_, BoxError>(Frame::data(chunk)));
    let body = BodyExt::boxed(StreamBody::new(chunks));
    let (mut patch, _) = request(
        "PATCH",
        "/v2/a/blobs/uploads/1",
        &[("content-type", "application/octet-stream")],
    )
    .into_parts();
    patch.headers.remove("content-length");
    let answer = proxy.send(http::Request::from_parts(patch, body));
    let sending = async {
        let mut sent = Vec::new();
        for byte in 0..200_u8 {
            let chunk = Bytes::from(vec![byte; 7001]);
            sent.extend_from_slice(&chunk);
            chunk_tx.send(chunk).await.unwrap();
        }
        drop(chunk_tx);
        sent
    };
    let (answer, sent) = tokio::join!(answer, sending);
    assert_eq!(
        (answer.status().as_u16(), &answer.headers()["location"]),
        (202, &"/v2/a/blobs/uploads/1".parse().unwrap())
    );
    let seen = registry.one();
    assert!(seen.body == sent && !seen.headers.contains_key("content-length"));

    let put = request(
        "PUT",
        "/v2/library/busybox/manifests/latest",
        &[("content-type", IMAGE)],
    )
    .map(|_| {
        Full::from(format!("{:60000}", manifest()))
            .map_err(|never| match never {})
            .boxed()
    });
    assert_eq!(proxy.send(put).await.status(), 201);
    let seen = registry.one();
    assert_eq!(
        (seen.body.len(), &seen.headers["content-length"]),
        (60_000, &"60000".parse().unwrap())
    );
    proxy.get(&blob_path(), &[]).await;
    assert!(
        registry.take()[0].is_check(),
        "what is pushed was not granted"
    );
}

#[tokio::test]
async fn a_manifest_is_seen_by_the_authorizer_before_the_client_has_it() {
    let registry = RecordingRegistry::start(None, |seen| {
        let (folder, tag) = seen.path.rsplit_once('/').unwrap();
        let kind = if tag == "page" {
            "text/html"
        } else {
            "Application/vnd.oci.image.manifest.v1+json; charset=utf-8"
        };
        let mut headers = vec![("content-type", kind)];
        headers.extend((tag == "packed").then_some(("content-encoding", "gzip")));
        let status = if tag == "missing" || folder.ends_with("blobs") {
            404
        } else {
            200
        };
        let body = if tag == "huge" {
            manifest() + &" ".repeat(5_000_000)
        } else {
            manifest()
        };
        ScriptedReply::Say(answer(seen, status, &headers, body.as_bytes()))
    })
    .await;
    let proxy = ProxySetup::of(&registry).start().await;
    let blob = blob_path().replace("library/busybox", "a/b");
    for tag in ["missing", "packed", "page", "huge", "latest?token=x"] {
        proxy.get(&format!("/v2/a/b/manifests/{tag}"), &[]).await;
        assert_eq!(proxy.get(&blob, &[]).await.0.status, 404, "{tag}");
    }
    let (head, body) = proxy.get("/v2/a/b/manifests/latest", &[]).await;
    assert_eq!(
        (head.status, &body[..]),
        (StatusCode::OK, manifest().as_bytes())
    );
    assert_eq!(proxy.get(&blob, &[]).await.1.len(), 1500);
}
