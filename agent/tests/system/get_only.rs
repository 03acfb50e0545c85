//! A source that describes its content to anybody, and checks the login only for a GET.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use darter_swarm::times;
use darter_testing::{ScriptedReply, ScriptedServer, digest, manifest, reply, said, serve};
use darter_tools::client::MANIFEST_TYPE;
use http::{Method, StatusCode};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::stage::{KIB, Stage, StagePlan};
use crate::wire::{self, RequestPath};

/// Longer than a grant lasts.
const LATER: Duration = Duration::from_secs(61);

async fn start(agents: usize) -> Stage {
    Stage::start(StagePlan {
        agents,
        layers: vec![KIB],
        tls: false,
        overrides: json!({
            "registries": {"{host}": {"insecure_http": true}},
            "rules": [
                {"regex": "/files/"},
                {"regex": "/links/", "filter": "token"},
                {"regex": "blobs/sha256"},
            ],
        }),
        ..StagePlan::default()
    })
    .await
}

async fn start_without_filter() -> Stage {
    let mut stage = start(1).await;
    stage
        .restart_all(|it| it["rules"] = json!([{"regex": "/files/"}]))
        .await;
    stage
}

async fn ask(way: &RequestPath, method: Method, path: &str, login: Option<&str>) -> StatusCode {
    let headers = Vec::from_iter(login.map(|it| ("authorization", it)));
    let reply = wire::send(way, method, path, &headers).await;
    let status = reply.status;
    reply.end().await;
    status
}

#[tokio::test(start_paused = true)]
async fn a_head_opens_no_cached_bytes() {
    let mut stage = start(1).await;
    let content = vec![7; 200_000];
    let name = digest("sha256", &content);
    let commit = "a".repeat(40);
    let tag = format!("\"{}\"", name.trim_start_matches("sha256:"));
    let model = format!("/hf/org/model/resolve/{commit}/weights");
    let mut source = stage
        .origin(move |seen| {
            let login = seen.header("authorization").unwrap_or_default();
            if seen.method == "GET" && login == "Bearer stranger" {
                return ScriptedReply::Say(reply(
                    200,
                    &[("content-type", "text/html")],
                    b"Sign in",
                ));
            }
            if seen.method == "GET"
                && !login.starts_with("Bearer good")
                && !seen.path.ends_with("token=good")
            {
                return ScriptedReply::Say(reply(403, &[], b""));
            }
            let mut headers = vec![("etag", &*tag), ("cache-control", "public")];
            if seen.path.contains("/resolve/") {
                headers.extend([
                    ("x-linked-etag", &*tag),
                    ("x-linked-size", "200000"),
                    ("x-repo-commit", &commit),
                ]);
            }
            serve(seen, &content, &headers)
        })
        .await;
    let endpoints = json!({"hf": source.url("/")});
    stage
        .restart_all(|config| config["endpoints"] = endpoints.clone())
        .await;
    let proxy = stage.way(0, source.address);
    let mirror = stage.mirror(0);
    for (way, path) in [
        (&proxy, format!("/v2/team/app/blobs/{name}")),
        (&proxy, "/files/data".to_owned()),
        (&mirror, model.clone()),
    ] {
        let before = stage.sum("darter_registry_received_bytes_total").await;
        for login in ["Bearer good-1", "Bearer good-2"] {
            let status = ask(way, Method::GET, &path, Some(login)).await;
            assert_eq!(status, StatusCode::OK, "{path}");
        }
        for login in [None, Some("Bearer bad")] {
            assert_eq!(ask(way, Method::HEAD, &path, login).await, StatusCode::OK);
            let status = ask(way, Method::GET, &path, login).await;
            assert_eq!(status, StatusCode::FORBIDDEN, "{path}, {login:?}");
        }
        let page = wire::get(way, &path, &[("authorization", "Bearer stranger")]).await;
        assert!(page.end().await.bytes.len() < 1000, "{path}");
        let fetched = stage.sum("darter_registry_received_bytes_total").await - before;
        // Only content with a digest is shared by two logins, even if it is called `public`.
        let copies = if path == "/files/data" { 2 } else { 1 };
        assert_eq!(fetched, copies * 200_000, "{path}");
    }
    for (path, status) in [("/links/a?token=good", 200), ("/links/a", 403)] {
        assert_eq!(ask(&proxy, Method::GET, path, None).await, status);
    }
    let unfiltered = wire::get(&proxy, "/links/a", &[("darter-file", "")]).await;
    assert_eq!(unfiltered.status, StatusCode::FORBIDDEN);
    for (token, mark, status) in [
        ("good", "filter=token", 206),
        ("bad", "", 403),
        ("bad", "filter=token", 403),
    ] {
        let headers = [("darter-file", mark), ("range", "bytes=0-999")];
        let reply = wire::get(&proxy, &format!("/files/b?token={token}"), &headers).await;
        assert_eq!(reply.status, status, "{token}, {mark}");
    }
    sleep(LATER).await;
    assert_eq!(
        ask(&mirror, Method::HEAD, &model, Some("Bearer bad")).await,
        200
    );
    source.stop().await;
    for (login, is_served) in [("Bearer good-1", true), ("Bearer bad", false)] {
        let status = ask(&mirror, Method::GET, &model, Some(login)).await;
        assert_eq!(status.is_success(), is_served, "{login}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_manifest_opens_no_layer_to_a_login_that_may_only_push() {
    let stage = start(2).await;
    let layer = vec![7; 200_000];
    let name = digest("sha256", &layer);
    let image = manifest([(&name, &layer)].into_iter());
    let tag = "/v2/app/manifests/1";
    let blob = format!("/v2/app/blobs/{name}");
    let is_down = Arc::new(AtomicBool::new(false));
    let has_failed = is_down.clone();
    let registry = stage
        .origin(move |seen| {
            let login = seen.header("authorization").unwrap_or_default();
            if has_failed.load(Ordering::Relaxed) {
                ScriptedReply::Say(reply(503, &[], b""))
            } else if seen.path.contains("/manifests/") {
                let root = digest("sha256", &image);
                let kind = ("content-type", MANIFEST_TYPE);
                serve(seen, &image, &[kind, ("docker-content-digest", &root)])
            } else if seen.method == "GET" && login.contains("pusher") {
                ScriptedReply::Say(reply(403, &[], b""))
            } else if seen.path.ends_with(&name) {
                serve(seen, &layer, &[])
            } else {
                serve(seen, b"{}", &[])
            }
        })
        .await;
    let ways = [0, 1].map(|at| stage.way(at, registry.address));
    let pull = async |way, login| {
        ask(way, Method::GET, tag, Some(login)).await;
        ask(way, Method::GET, &blob, Some(login)).await
    };
    assert_eq!(pull(&ways[0], "Basic reader").await, 200);
    for way in &ways {
        assert_eq!(pull(way, "Basic pusher").await, 403);
    }
    // These ask for no blob while the registry is up.
    for login in ["Basic quiet-reader", "Basic quiet-pusher"] {
        assert_eq!(ask(&ways[0], Method::HEAD, tag, Some(login)).await, 200);
    }
    sleep(LATER).await;
    is_down.store(true, Ordering::Relaxed);
    for login in [
        "Basic reader",
        "Basic quiet-reader",
        "Basic pusher",
        "Basic quiet-pusher",
    ] {
        let status = pull(&ways[1], login).await;
        assert_eq!(status.is_success(), login.contains("reader"), "{login}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_gateways_message_is_no_byte_of_a_blob() {
    const MESSAGE: &[u8] = br#"{"error":"denied"}"#;
    let stage = start(1).await;
    for kind in ["application/json", "text/plain", "application/octet-stream"] {
        // The pusher has given its blob the length of the message.
        let blobs = [vec![b' '; MESSAGE.len()], vec![7; 200_000]];
        let names = blobs.each_ref().map(|it| digest("sha256", it));
        let paths = names.each_ref().map(|it| format!("/v2/app/blobs/{it}"));
        let image = manifest(names.iter().zip(&blobs));
        let registry = stage
            .origin(move |seen| {
                let headers = [("content-type", kind)];
                let is_pusher = seen.header("authorization") == Some("Basic pusher");
                match names.iter().position(|it| seen.path.ends_with(it)) {
                    _ if seen.path.contains("/manifests/") => {
                        serve(seen, &image, &[("content-type", MANIFEST_TYPE)])
                    }
                    // A static file, which has ranges.
                    _ if is_pusher && kind != "application/json" => serve(seen, MESSAGE, &headers),
                    _ if is_pusher => ScriptedReply::Say(reply(200, &headers, MESSAGE)),
                    Some(at) => serve(seen, &blobs[at], &headers),
                    None => serve(seen, b"{}", &headers),
                }
            })
            .await;
        let way = stage.way(0, registry.address);
        // A long text that names no digest could be a message too, so it is forwarded.
        let is_binary = kind == "application/octet-stream";
        let for_reader = if is_binary { 200_018 } else { 18 };
        for (login, expected) in [("Basic reader", for_reader), ("Basic pusher", 0)] {
            ask(&way, Method::GET, "/v2/app/manifests/1", Some(login)).await;
            let before = stage.sum("darter_client_sent_bytes_total").await;
            for path in &paths {
                ask(&way, Method::GET, path, Some(login)).await;
            }
            let shared = stage.sum("darter_client_sent_bytes_total").await - before;
            assert_eq!(shared, expected, "{kind}, {login}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_loses_a_file_with_its_get_and_needs_only_one_to_fetch_it() {
    let stage = start(2).await;
    for (path, login) in [
        ("/files/a", Some("Bearer a")),
        ("/files/a", None),
        ("/links/a", None),
    ] {
        let is_used = AtomicBool::new(false);
        let source = stage
            .origin(move |seen| {
                if seen.method == "GET" && is_used.swap(true, Ordering::Relaxed) {
                    ScriptedReply::Say(reply(403, &[], b""))
                } else {
                    serve(seen, &[7; 200_000], &[("etag", "\"1\"")])
                }
            })
            .await;
        for (at, expected) in [(0, 200), (1, 403), (0, 403)] {
            let status = ask(&stage.way(at, source.address), Method::GET, path, login).await;
            assert_eq!(status, expected, "{path}, {login:?}, node {at}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_source_without_ranges_is_shared_at_one_get_for_each_download() {
    let stage = start(1).await;
    let date = ("date", "Tue, 22 Dec 2026 12:00:00 GMT");
    let modified = ("last-modified", "Mon, 21 Dec 2026 12:00:00 GMT");
    for version in [("etag", "\"1\""), modified] {
        let source = stage
            .origin(move |seen| {
                ScriptedReply::Say(said(seen, reply(200, &[date, version], &[7; 200_000])))
            })
            .await;
        let before = stage.sum("darter_client_sent_bytes_total").await;
        for _ in 0..3 {
            let way = stage.way(0, source.address);
            assert_eq!(ask(&way, Method::GET, "/files/a", None).await, 200);
        }
        let gets = source.seen().into_iter().filter(|it| it.method == "GET");
        assert_eq!(gets.count(), 3);
        let shared = stage.sum("darter_client_sent_bytes_total").await - before;
        assert_eq!(shared, 3 * 200_000);
    }
}

#[tokio::test(start_paused = true)]
async fn a_cached_file_does_not_wait_for_a_dead_home() {
    let mut stage = start(2).await;
    stage.make_home(1).await;
    let source = stage
        .origin(|seen| serve(seen, &[7; 200_000], &[("etag", "\"1\"")]))
        .await;
    let way = stage.way(0, source.address);
    assert_eq!(ask(&way, Method::GET, "/files/a", None).await, 200);
    sleep(LATER).await;
    stage.kill(1).await;
    // A host that is down refuses no connection.
    let _silent = std::net::TcpListener::bind(stage.agent(1).addresses().peer).unwrap();
    let began = Instant::now();
    assert_eq!(ask(&way, Method::GET, "/files/a", None).await, 200);
    assert!(began.elapsed() < times::SILENCE, "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn the_304_of_an_older_sign_in_page_opens_no_file() {
    let stage = start_without_filter().await;
    let is_used = AtomicBool::new(false);
    let headers = [
        ("date", "Tue, 22 Dec 2026 12:00:00 GMT"),
        ("last-modified", "Mon, 21 Dec 2026 12:00:00 GMT"),
    ];
    let source = stage
        .origin(move |seen| {
            ScriptedReply::Say(if seen.path == "/sign-in" {
                reply(304, &[], b"")
            } else if seen.method == "GET" && is_used.swap(true, Ordering::Relaxed) {
                reply(302, &[("location", "/sign-in")], b"")
            } else {
                said(seen, reply(200, &headers, &[7; 200_000]))
            })
        })
        .await;
    for expected in [200, 302] {
        let way = stage.way(0, source.address);
        let status = ask(&way, Method::GET, "/files/a", Some("Bearer a")).await;
        assert_eq!(status, expected);
        sleep(LATER).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_sign_in_page_in_the_place_of_a_file_opens_nothing() {
    let stage = start_without_filter().await;
    let headers = [
        ("date", "Tue, 22 Dec 2026 12:00:00 GMT"),
        ("last-modified", "Mon, 21 Dec 2026 12:00:00 GMT"),
    ];
    for login in [&[("authorization", "Bearer a")][..], &[]] {
        let is_used = AtomicBool::new(false);
        let source = stage
            .origin(move |seen| {
                let is_served = seen.method == "HEAD" || !is_used.swap(true, Ordering::Relaxed);
                ScriptedReply::Say(match seen.header("if-modified-since") {
                    _ if is_served => said(seen, reply(200, &headers, &[7; 200_000])),
                    Some(_) => reply(304, &[], b""),
                    None => reply(200, &[], b"Sign in"),
                })
            })
            .await;
        for length in [200_000, 7] {
            let reply = wire::get(&stage.way(0, source.address), "/files/a", login).await;
            assert_eq!(reply.whole().await.len(), length, "{login:?}");
            sleep(LATER).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_date_opens_no_bytes_that_a_filtered_url_has_fetched() {
    let headers = [
        ("date", "Tue, 22 Dec 2026 12:00:00 GMT"),
        ("last-modified", "Mon, 21 Dec 2026 12:00:00 GMT"),
    ];
    for has_rule in [true, false] {
        let stage = if has_rule {
            start(1).await
        } else {
            start_without_filter().await
        };
        let source = stage
            .origin(move |seen| {
                ScriptedReply::Say(if seen.method == "HEAD" || seen.path.ends_with("=good") {
                    said(seen, reply(200, &headers, &[7; 200_000]))
                } else if seen.header("if-modified-since").is_some() {
                    reply(304, &[], b"")
                } else {
                    reply(200, &[], b"Sign in")
                })
            })
            .await;
        let way = stage.way(0, source.address);
        for (path, mark, length) in [
            ("/links/a?token=good", "filter=token", 200_000),
            ("/links/a", "filter=token", 7),
            ("/links/a", "", 7),
        ] {
            let reply = wire::get(&way, path, &[("darter-file", mark)]).await;
            assert_eq!(
                reply.whole().await.len(),
                length,
                "{has_rule}, {path}, {mark}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_challenge_has_its_text_and_a_wrong_login_is_tried_once() {
    let stage = start(1).await;
    let source = stage
        .origin(|seen| ScriptedReply::Say(said(seen, reply(401, &[], b"Sign in"))))
        .await;
    let way = stage.way(0, source.address);
    let assert_text = async |path, login: Option<&str>| {
        let headers = Vec::from_iter(login.map(|it| ("authorization", it)));
        let reply = wire::get(&way, path, &headers).await;
        let answer = (reply.status.as_u16(), reply.whole().await);
        assert_eq!(answer, (401, "Sign in".into()), "{path}, {login:?}");
    };
    for (path, login) in [
        ("/files/a", Some("Basic a")),
        ("/files/a", Some("Bearer a")),
        ("/files/a?token=a", None),
    ] {
        let before = source.seen().len();
        match login {
            Some("Basic a") => assert_text(path, login).await,
            _ => assert_eq!(ask(&way, Method::GET, path, login).await, 401),
        }
        assert_text(path, login).await;
        assert_text(path, login).await;
        assert_eq!(source.seen().len() - before, 3, "{path}, {login:?}");
    }
    assert_text("/files/a", None).await;
}

#[tokio::test(start_paused = true)]
async fn a_failed_connection_names_its_cause() {
    let stage = start(1).await;
    let mut stopped = stage.origin(|seen| serve(seen, b"", &[])).await;
    stopped.stop().await;
    let unnamed = ScriptedServer::start(|seen| serve(seen, b"", &[])).await;
    let text = async |source| {
        wire::get(&stage.way(0, source), "/v2/", &[])
            .await
            .whole()
            .await
    };
    let document: serde_json::Value = serde_json::from_slice(&text(stopped.address).await).unwrap();
    let cause = format!("{}: connection refused", stopped.address);
    assert_eq!(document["errors"][0]["message"], cause);
    let refusal = format!("{} is blocked by darter\n", unnamed.address);
    assert_eq!(text(unnamed.address).await, refusal);
}
