//! A file behind a redirect is identified by where the redirect leads.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use darter_testing::{ScriptedReply, ScriptedServer, SeenRequest, reply, serve};
use serde_json::json;

use crate::stage::{KIB, Stage, StagePlan};
use crate::wire;

const LENGTH: usize = 256 * KIB as usize;

async fn start() -> Stage {
    Stage::start(StagePlan {
        layers: vec![64 * KIB],
        tls: false,
        overrides: json!({
            "registries": {"{host}": {"insecure_http": true}},
            "rules": [{"regex": "/latest", "filter": "visit"}],
        }),
        ..StagePlan::default()
    })
    .await
}

/// Serves a file that repeats the byte `version`. All versions have the same validator.
fn file(seen: &SeenRequest, version: usize) -> ScriptedReply {
    serve(seen, &[version as u8; LENGTH], &[("etag", "\"1\"")])
}

fn redirect(location: &str) -> ScriptedReply {
    ScriptedReply::Say(reply(302, &[("location", location)], b""))
}

async fn get(stage: &Stage, at: usize, source: &ScriptedServer) -> Vec<u8> {
    let reply = wire::get(&stage.way(at, source.address), "/latest", &[]).await;
    reply.whole().await.into()
}

#[tokio::test(start_paused = true)]
async fn a_moved_redirect_leads_to_the_new_file_and_a_new_signature_to_the_cached_one() {
    let stage = start().await;
    let stores = [0, 1].map(|version| stage.origin(move |seen| file(seen, version)));
    let stores = futures_util::future::join_all(stores).await;
    // `{v}` is the version, `{n}` differs in each redirect, and `{store}` has only that version.
    for location in [
        "/v{v}/file",
        "/file?tokenizer=v{v}",
        "/file?token=v{v}&Expires={n}&Signature={n}",
        "/v{v}/file?X-Amz-Date={n}&X-Amz-Signature={n}",
        "/v{v}/file?visit={n}",
        "/again/v{v}/file",
        "{store}/file?Expires={n}&Signature={n}",
    ] {
        let current = Arc::new(AtomicUsize::new(0));
        let version = current.clone();
        let redirects = AtomicUsize::new(0);
        let urls = [0, 1].map(|version| stores[version].url(""));
        let source = stage.origin(move |seen| {
            let version = version.load(Ordering::SeqCst);
            match seen.path.strip_prefix("/again") {
                Some(next) => redirect(next),
                None if seen.path == "/latest" => redirect(
                    &location
                        .replace("{v}", &version.to_string())
                        .replace("{n}", &redirects.fetch_add(1, Ordering::SeqCst).to_string())
                        .replace("{store}", &urls[version]),
                ),
                None => file(seen, seen.path.contains("v1").into()),
            }
        });
        let source = source.await;
        let before = stage.sum("darter_registry_received_bytes_total").await;
        for version in [0, 1, 0] {
            current.store(version, Ordering::SeqCst);
            for at in 0..2 {
                let bytes = get(&stage, at, &source).await;
                assert!(bytes == [version as u8; LENGTH], "{location} {version}");
            }
        }
        let fetched = stage.sum("darter_registry_received_bytes_total").await - before;
        assert_eq!(fetched, 2 * LENGTH as u64, "{location}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_redirect_that_moves_after_the_check_puts_no_wrong_bytes_into_the_cache() {
    let stage = start().await;
    let fetched_version = Arc::new(AtomicUsize::new(1));
    let version = fetched_version.clone();
    let source = stage.origin(move |seen| match &*seen.path {
        "/latest" if seen.is_check() => redirect("/v0"),
        "/latest" => redirect(&format!("/v{}", version.load(Ordering::SeqCst))),
        path => file(seen, (path == "/v1").into()),
    });
    let source = source.await;
    let moved = wire::get(&stage.way(0, source.address), "/latest", &[]).await;
    assert_eq!(moved.status, 302);
    fetched_version.store(0, Ordering::SeqCst);
    assert!(get(&stage, 1, &source).await == [0; LENGTH]);
}

#[tokio::test(start_paused = true)]
async fn a_redirect_that_changes_its_host_after_the_check_is_fetched_from_the_checked_host() {
    let stage = start().await;
    let checked = stage.origin(|seen| file(seen, 0)).await;
    let other = stage.origin(|seen| file(seen, 1)).await;
    let urls = [checked.url("/file"), other.url("/file")];
    let source = stage.origin(move |seen| redirect(&urls[usize::from(!seen.is_check())]));
    let source = source.await;
    for at in 0..2 {
        assert!(get(&stage, at, &source).await == [0; LENGTH]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_destination_that_redirects_only_downloads_to_its_storage_is_shared() {
    let stage = start().await;
    let storage = stage.origin(|seen| file(seen, 0)).await;
    let signed = storage.url("/object?sig=1");
    let source = stage.origin(move |seen| match &*seen.path {
        "/latest" => redirect("/file?name=v0"),
        _ if seen.is_check() => file(seen, 0),
        _ => redirect(&signed),
    });
    let source = source.await;
    for at in 0..2 {
        assert!(get(&stage, at, &source).await == [0; LENGTH]);
    }
    let fetched = stage.sum("darter_registry_received_bytes_total").await;
    assert_eq!(fetched, LENGTH as u64);
}
