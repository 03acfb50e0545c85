//! What a client has directly, and keeps through a cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::time::Duration;

use bytes::Bytes;
use darter_common::image::OCI_MANIFEST;
use darter_demo::image::DemoBlob;
use darter_testing::{ScriptedReply, SeenRequest, digest, manifest, reply, right, said, serve};
use futures_util::future::join_all;
use serde_json::json;

use crate::stage::{KIB, MIB, Stage, StagePlan};
use crate::{wait, wire};

async fn start(agents: usize) -> Stage {
    Stage::start(StagePlan {
        agents,
        layers: vec![64 * KIB],
        tls: false,
        overrides: json!({
            "registries": {"{host}": {"insecure_http": true}},
            "rules": [{"regex": "[.]bin$"}, {"regex": "/blobs/"}],
        }),
        ..StagePlan::default()
    })
    .await
}

async fn set_endpoint(stage: &mut Stage, name: &str, url: &str) {
    stage
        .restart_all(|config| config["endpoints"] = json!({name: url}))
        .await;
}

fn content(length: u64) -> Bytes {
    DemoBlob::layer(3, length).read(0..length)
}

/// Returns the hub's redirect to its storage for a file.
fn link(seen: &SeenRequest, file: &[u8], location: &str) -> ScriptedReply {
    let length = file.len().to_string();
    let tag = digest("sha256", file).replace("sha256:", "");
    let headers = [
        ("x-linked-size", length.as_str()),
        ("x-linked-etag", &tag),
        ("location", location),
    ];
    ScriptedReply::Say(said(seen, reply(302, &headers, b"")))
}

const MODEL: &str = "/hf/org/model/resolve/main/weights";

#[tokio::test(start_paused = true)]
async fn an_object_that_fails_its_checksum_reaches_nobody_as_a_success() {
    let mut stage = start(2).await;
    let good = content(2 * MIB);
    let checksum = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &good);
    let checksum = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, checksum);
    let object = good.clone();
    let damages = AtomicBool::new(true);
    let respond = move |seen: &SeenRequest| {
        if seen.range().is_some() {
            return serve(seen, &object, &[("etag", "\"1\"")]);
        }
        let mut sent = object.to_vec();
        sent[9] ^= u8::from(damages.swap(false, Ordering::SeqCst));
        serve(
            seen,
            &sent,
            &[("etag", "\"1\""), ("x-amz-checksum-sha256", &checksum)],
        )
    };
    let store = stage.origin(respond).await;
    set_endpoint(&mut stage, "s3", &store.url("/")).await;
    let read = async |at| {
        let headers = [("user-agent", "aws-sdk-go-v2/1.30")];
        let body = wire::get(&stage.mirror(at), "/models/w", &headers)
            .await
            .end()
            .await;
        assert!(body.cut || body.bytes == good, "{}", stage.logs());
        body.cut
    };
    assert!(join_all([0, 1].map(read)).await.contains(&true));
    assert_eq!([read(0).await, read(1).await], [false; 2]);
}

#[tokio::test(start_paused = true)]
async fn a_damaged_download_in_long_chunks_fails_on_every_node() {
    const CHUNK_BYTES: u64 = 9 * MIB;
    let mut stage = start(3).await;
    let good = content(2 * CHUNK_BYTES);
    let mut bad = good.to_vec();
    bad[9] ^= 1;
    let respond = move |seen: &SeenRequest| {
        if seen.path.contains("/resolve/") {
            link(seen, &good, "/storage")
        } else {
            serve(seen, &bad, &[])
        }
    };
    let hub = stage.origin(respond).await;
    set_endpoint(&mut stage, "hf", &hub.url("/")).await;
    let ends_well = async |at| {
        let range = format!("bytes=0-{}", CHUNK_BYTES - 1);
        let reply = wire::get(&stage.mirror(at), MODEL, &[("range", &range)]).await;
        reply.status == 206 && !reply.end().await.cut
    };
    assert_eq!(join_all([0, 1, 2, 0].map(ends_well)).await, [false; 4]);
}

#[tokio::test(start_paused = true)]
async fn a_link_that_is_bound_to_its_range_costs_the_hub_no_further_requests() {
    let mut stage = start(1).await;
    let file = content(40 * MIB);
    let stored = file.clone();
    let storage = stage.origin(move |seen| match seen.path.split_once('?') {
        Some((_, bound)) if seen.header("range") != Some(bound) => {
            ScriptedReply::Say(reply(403, &[], b""))
        }
        _ => serve(seen, &stored, &[]),
    });
    let storage = storage.await;
    let linked = file.clone();
    let url = storage.url("/w");
    let hub = stage.origin(move |seen| {
        let bound = seen.header("range").map(|it| format!("?{it}"));
        link(seen, &linked, &(url.clone() + &bound.unwrap_or_default()))
    });
    let hub = hub.await;
    set_endpoint(&mut stage, "hf", &hub.url("/")).await;
    assert!(wire::get(&stage.mirror(0), MODEL, &[]).await.whole().await == file);
    assert!(storage.seen().len() > 2);
    assert!(hub.seen().iter().all(|it| it.header("range").is_none()));
    assert!(hub.seen().len() <= 3, "{}", hub.seen().len());
}

#[tokio::test(start_paused = true)]
async fn the_registry_sees_each_pull_of_a_cached_image() {
    let mut stage = start(2).await;
    let bytes = manifest([].into_iter());
    let path = format!("/v2/app/manifests/{}", digest("sha256", &bytes));
    let registry = stage.origin(move |seen| serve(seen, &bytes, &[("content-type", OCI_MANIFEST)]));
    let registry = registry.await;
    let pulls = || {
        registry
            .seen()
            .iter()
            .filter(|it| it.method == "GET" && !it.is_probe())
            .count()
    };
    for expected in [3, 6] {
        for at in [0, 1, 0] {
            wire::get(&stage.way(at, registry.address), &path, &[])
                .await
                .whole()
                .await;
        }
        assert_eq!(pulls(), expected);
        stage.restart_all(|_| {}).await;
    }
}

#[tokio::test(start_paused = true)]
async fn one_clients_limit_or_login_is_not_that_of_another() {
    let stage = start(1).await;
    let layer = content(MIB);
    let path = format!("/v2/app/blobs/{}", digest("sha256", &layer));
    let held = layer.clone();
    let respond = move |seen: &SeenRequest| match seen.header("authorization") {
        _ if seen.path.contains("/manifests/") => {
            ScriptedReply::Say(said(seen, reply(429, &[("retry-after", "300")], b"")))
        }
        Some("Basic Ym9iOmI=") if seen.method == "GET" => ScriptedReply::Say(reply(403, &[], b"")),
        _ if seen.path.ends_with("0000") => serve(seen, b"other", &[]),
        _ => serve(seen, &held, &[]),
    };
    let registry = stage.origin(respond).await;
    let way = stage.way(0, registry.address);
    let other = format!("/v2/app/blobs/sha256:{}", "0".repeat(64));
    let bob = wire::get(&way, &path, &[("authorization", "Basic Ym9iOmI=")]);
    let alice = wire::get(&way, &other, &[("authorization", "Basic YWxpY2U6YQ==")]);
    let limited = wire::get(&way, "/v2/app/manifests/1", &[]).await;
    assert_eq!(limited.status, 429);
    assert_eq!(tokio::join!(bob, alice).0.status, 403);
    assert!(wire::get(&way, &path, &[]).await.whole().await == layer);
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_download_of_a_generated_file_fails_no_later_one() {
    let stage = start(2).await;
    let builds = Arc::new(AtomicU8::new(0));
    let respond = move |seen: &SeenRequest| {
        let mut bytes =
            b"HTTP/1.1 200 OK\r\netag: \"1\"\r\ntransfer-encoding: chunked\r\n\r\n".to_vec();
        if seen.method == "GET" {
            let build = vec![builds.fetch_add(1, Ordering::SeqCst); 2 << 20];
            bytes.extend([b"200000\r\n", &build[..], b"\r\n0\r\n\r\n"].concat());
        }
        let step = 64 << 10;
        let pause = Duration::from_millis(100);
        ScriptedReply::Dribble { bytes, step, pause }
    };
    let source = stage.origin(respond).await;
    let download = async |at| wire::get(&stage.way(at, source.address), "/export.bin", &[]).await;
    assert!(download(0).await.next().await.unwrap().is_ok());
    let is_over = async || crate::stage::metric(stage.agent(0), "darter_cache_bytes").await == 0;
    wait::until("the start is discarded", is_over).await;
    for at in [1, 0] {
        let bytes = download(at).await.whole().await;
        assert!(bytes.len() == 2 << 20 && bytes.iter().all(|it| *it == 1));
    }
}

#[tokio::test(start_paused = true)]
async fn a_replaced_file_can_be_read_beyond_the_bytes_that_were_cut() {
    let stage = start(2).await;
    let version = AtomicU8::new(0);
    let respond = move |seen: &SeenRequest| {
        let current = version.fetch_max(u8::from(seen.method == "GET"), Ordering::SeqCst);
        let tag = format!("\"{current}\"");
        let mut bytes = right(seen, &vec![current; 4 << 20], &[("etag", &tag)]);
        if current == 1 || seen.method == "HEAD" {
            return ScriptedReply::Say(bytes);
        }
        bytes.truncate(2 << 20);
        ScriptedReply::Close(bytes)
    };
    let source = stage.origin(respond).await;
    let get =
        async |at, headers| wire::get(&stage.way(at, source.address), "/t.bin", headers).await;
    assert!(get(0, &[]).await.end().await.cut);
    assert_eq!(get(0, &[("range", "bytes=1000-")]).await.status, 502);
    assert_eq!(get(0, &[("range", "bytes=3000000-")]).await.status, 206);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_resumes_at_a_redirects_target_gets_that_redirect() {
    let stage = start(1).await;
    let file = content(MIB);
    let respond = move |seen: &SeenRequest| match &*seen.path {
        "/latest.bin" => ScriptedReply::Say(said(seen, reply(302, &[("location", "/v1")], b""))),
        _ => serve(seen, &file, &[("etag", "\"1\"")]),
    };
    let server = stage.origin(respond).await;
    let way = stage.way(0, server.address);
    let get = async |program| wire::get(&way, "/latest.bin", &[("user-agent", program)]).await;
    assert_eq!(get("Wget/1.21").await.header("location"), "/v1");
    let target = wire::get(&way, "/v1", &[("user-agent", "Wget/1.21")]).await;
    assert!(target.whole().await == content(MIB));
    assert_eq!(stage.sum("darter_client_sent_bytes_total").await, MIB);
    assert!(get("curl/8").await.whole().await == content(MIB));
}

#[tokio::test(start_paused = true)]
async fn a_layer_outlasts_a_token_that_the_agent_can_neither_read_nor_renew() {
    let stage = start(1).await;
    let layer = content(24 * MIB);
    let held = layer.clone();
    let has_ended = AtomicBool::new(false);
    let respond = move |seen: &SeenRequest| {
        if !seen.is_check()
            && seen.path.contains("/blobs/")
            && has_ended.swap(true, Ordering::SeqCst)
        {
            ScriptedReply::Say(reply(401, &[], b""))
        } else {
            serve(seen, &held, &[])
        }
    };
    let registry = stage.origin(respond).await;
    let path = format!("/v2/app/blobs/{}", digest("sha256", &layer));
    let way = stage.way(0, registry.address);
    let reply = wire::get(&way, &path, &[("authorization", "Bearer opaque")]).await;
    assert!(reply.whole().await == layer);
}

#[tokio::test(start_paused = true)]
async fn a_wrong_signature_opens_nothing_at_a_source_that_checks_only_a_get() {
    let stage = start(1).await;
    let file = content(MIB);
    let respond = move |seen: &SeenRequest| {
        if seen.method == "GET" && seen.path.ends_with("=wrong") {
            ScriptedReply::Say(reply(403, &[], b""))
        } else {
            serve(seen, &file, &[("etag", "\"1\"")])
        }
    };
    let source = stage.origin(respond).await;
    let way = stage.way(0, source.address);
    for (signature, status) in [("right", 200), ("wrong", 403), ("another", 200)] {
        let path = format!("/blobs/a?Expires=1&Signature={signature}");
        let answer = wire::get(&way, &path, &[]).await;
        assert_eq!(answer.status, status);
        answer.whole().await;
    }
    let seen = source.seen();
    let last = seen.iter().filter(|it| it.path.ends_with("=another"));
    assert_eq!(
        Vec::from_iter(last.map(|it| it.header("range"))),
        [None, Some("bytes=0-16383"), Some("bytes=1032192-1048575")]
    );
}

#[tokio::test(start_paused = true)]
async fn a_session_cookie_does_not_keep_a_package_from_being_shared() {
    let mut stage = start(2).await;
    let wheel = content(MIB);
    let held = wheel.clone();
    let respond = move |seen: &SeenRequest| match seen.header("cookie") {
        None | Some("lb=stranger") if seen.method == "GET" => {
            ScriptedReply::Say(reply(403, &[], b""))
        }
        _ => serve(seen, &held, &[("etag", "\"1\"")]),
    };
    let index = stage.origin(respond).await;
    set_endpoint(&mut stage, "pypi", &index.url("/")).await;
    let path = format!(
        "/pypi/files/{}/{}/a.whl",
        digest("sha256", &wheel).replace("sha256:", ""),
        index.address
    );
    for (at, cookie) in [(0, "lb=a"), (1, "lb=b")] {
        let reply = wire::get(&stage.mirror(at), &path, &[("cookie", cookie)]).await;
        assert!(reply.whole().await == wheel);
    }
    assert_eq!(stage.sum("darter_registry_received_bytes_total").await, MIB);
    for stranger in [&[("cookie", "lb=stranger")][..], &[]] {
        assert_eq!(
            wire::get(&stage.mirror(0), &path, stranger).await.status,
            403
        );
    }
}
