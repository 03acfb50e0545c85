//! A source that describes its content to anybody, and checks the login only for a GET.

use darter_testing::{ScriptedReply, digest, reply, serve};
use http::{Method, StatusCode};
use serde_json::json;

use crate::stage::{KIB, Stage, StagePlan};
use crate::wire::{self, RequestPath};

#[tokio::test(start_paused = true)]
async fn a_head_opens_no_cached_bytes() {
    let mut stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![KIB],
        tls: false,
        overrides: json!({
            "registries": {"{host}": {"insecure_http": true}},
            "rules": [{"regex": "/files/"}, {"regex": "blobs/sha256"}],
        }),
        ..StagePlan::default()
    })
    .await;
    let content = vec![7; 200_000];
    let (name, commit) = (digest("sha256", &content), "a".repeat(40));
    let tag = format!("\"{}\"", name.trim_start_matches("sha256:"));
    let model = format!("/hf/org/model/resolve/{commit}/weights");
    let source = stage
        .origin(move |seen| {
            let login = seen.header("authorization").unwrap_or_default();
            if seen.method == "GET" && login == "Bearer stranger" {
                return ScriptedReply::Say(reply(
                    200,
                    &[("content-type", "text/html")],
                    b"Sign in",
                ));
            }
            if seen.method == "GET" && !login.starts_with("Bearer good") {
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
    let (proxy, mirror) = (stage.way(0, source.address), stage.mirror(0));
    let ask = async |way: &RequestPath, method, path: &str, login: Option<&str>| {
        let headers = Vec::from_iter(login.map(|it| ("authorization", it)));
        let reply = wire::send(way, method, path, &headers).await;
        let status = reply.status;
        reply.end().await;
        status
    };
    for (way, path) in [
        (&proxy, format!("/v2/team/app/blobs/{name}")),
        (&proxy, "/files/data".to_owned()),
        (&mirror, model),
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
        assert_eq!(fetched, 200_000, "{path} is shared by the two logins");
    }
}
