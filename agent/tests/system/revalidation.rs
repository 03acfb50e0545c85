//! A file without a SHA-256 is served from the cluster only if its source would send those bytes.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use darter_testing::{FakeHub, ScriptedReply, ScriptedServer, SeenRequest, reply, serve};
use serde_json::json;

use crate::stage::{KIB, Stage, StagePlan};
use crate::wire;

const LENGTH: usize = 600 * KIB as usize;

/// The validator of every file.
const TAG: (&str, &str) = ("etag", "\"1\"");

async fn start() -> Stage {
    Stage::start(StagePlan {
        layers: vec![KIB],
        tls: false,
        overrides: json!({
            "registries": {"{host}": {"insecure_http": true}},
            "rules": [{"regex": "/file"}],
        }),
        ..StagePlan::default()
    })
    .await
}

async fn get(stage: &Stage, at: usize, source: &ScriptedServer, path: &str) -> Vec<u8> {
    let reply = wire::get(&stage.way(at, source.address), path, &[]).await;
    reply.whole().await.into()
}

#[tokio::test(start_paused = true)]
async fn a_file_with_another_start_or_end_is_a_new_version_despite_its_validator() {
    let stage = start().await;
    let file = Arc::new(Mutex::new(vec![0; LENGTH]));
    let served = file.clone();
    let source = stage.origin(move |seen| serve(seen, &served.lock().unwrap(), &[TAG]));
    let source = source.await;
    for (versions, changed) in (1..).zip([LENGTH / 2, LENGTH - 1, 0]) {
        file.lock().unwrap()[changed] = 1;
        let current = file.lock().unwrap().clone();
        for at in [1, 0, 1] {
            assert!(get(&stage, at, &source, "/file").await == current);
        }
        let fetched = stage.sum("darter_registry_received_bytes_total").await;
        assert_eq!(fetched, versions * LENGTH as u64);
    }
}

#[tokio::test(start_paused = true)]
async fn a_file_is_not_cached_within_the_second_of_its_date() {
    let stage = start().await;
    let written_at = tokio::time::Instant::now() + std::time::Duration::from_millis(900);
    let date = "Sun, 06 Nov 1994 08:49:37 GMT";
    let source = stage.origin(move |seen| {
        let mut file = vec![1; LENGTH];
        file[LENGTH / 2] = u8::from(tokio::time::Instant::now() >= written_at);
        serve(seen, &file, &[TAG, ("date", date), ("last-modified", date)])
    });
    let source = source.await;
    for at in [0, 1] {
        assert!(get(&stage, at, &source, "/file").await == [1; LENGTH]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_public_file_of_one_login_reaches_no_other() {
    let stage = start().await;
    let export = |login: &str| {
        let mut file = vec![0; LENGTH];
        file[LENGTH / 2..][..login.len()].copy_from_slice(login.as_bytes());
        file
    };
    let source = stage.origin(move |seen| {
        let file = export(seen.header("authorization").unwrap());
        serve(seen, &file, &[TAG, ("cache-control", "public")])
    });
    let source = source.await;
    for (at, login) in [(0, "Bearer alice"), (1, "Bearer bob")] {
        let way = stage.way(at, source.address);
        let reply = wire::get(&way, "/file", &[("authorization", login)]).await;
        assert!(reply.whole().await == export(login), "{login}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_link_that_works_once_is_left_for_its_download() {
    let stage = start().await;
    for allows_head in [true, false] {
        for path in ["/file?once=1", "/file?Expires=1&Signature=2"] {
            let is_used = AtomicBool::new(false);
            let source = stage.origin(move |seen| match &*seen.method {
                "HEAD" if !allows_head => ScriptedReply::Say(reply(405, &[], b"")),
                "GET" if is_used.swap(true, Ordering::SeqCst) => {
                    ScriptedReply::Say(reply(410, &[], b""))
                }
                _ => serve(seen, &vec![7; LENGTH], &[TAG]),
            });
            let file = get(&stage, 0, &source.await, path).await;
            assert!(file == vec![7; LENGTH], "{path}, {allows_head}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_source_that_refuses_a_head_is_shared_and_a_missing_file_costs_one_get() {
    let stage = start().await;
    let source = stage.origin(|seen| match (&*seen.method, &*seen.path) {
        ("HEAD", _) => ScriptedReply::Say(reply(405, &[], b"")),
        (_, "/file") => serve(seen, &vec![7; LENGTH], &[TAG]),
        _ => ScriptedReply::Say(reply(404, &[], b"missing")),
    });
    let source = source.await;
    assert_eq!(get(&stage, 0, &source, "/file2").await, b"missing");
    assert_eq!(source.seen().len(), 2);
    for at in [0, 1] {
        assert!(get(&stage, at, &source, "/file").await == vec![7; LENGTH]);
    }
    let fetched = stage.sum("darter_registry_received_bytes_total").await;
    assert_eq!(fetched, LENGTH as u64);
}

/// Downloads a file with this tag on two nodes. Returns how often the hub has sent its middle.
async fn copies_of_tokenizer(tag: &str, damages_once: bool) -> usize {
    let mut stage = start().await;
    let tag = format!("\"{tag}\"");
    let commit = FakeHub::commit(0);
    let damages = AtomicBool::new(damages_once);
    let has_middle = |seen: &SeenRequest| {
        seen.method == "GET"
            && seen.path.contains("/resolve/")
            && seen.range().is_none_or(|it| it.contains(&(LENGTH / 2)))
    };
    let respond = move |seen: &SeenRequest| {
        if !seen.path.contains("/resolve/") {
            return ScriptedReply::Say(reply(404, &[], b""));
        }
        let mut file = vec![7; LENGTH];
        file[LENGTH / 2] ^= u8::from(has_middle(seen) && damages.swap(false, Ordering::SeqCst));
        serve(seen, &file, &[("etag", &tag), ("x-repo-commit", &commit)])
    };
    let hub = stage.origin(respond).await;
    let endpoints = json!({"hf": hub.url("/")});
    stage
        .restart_all(|config| config["endpoints"] = endpoints.clone())
        .await;
    for at in [0, 1, 0] {
        let path = "/hf/org/model/resolve/main/tokenizer.json";
        let reply = wire::get(&stage.mirror(at), path, &[]).await;
        assert!(reply.whole().await == vec![7; LENGTH], "node {at}");
    }
    hub.seen().into_iter().filter(has_middle).count()
}

#[tokio::test(start_paused = true)]
async fn a_models_small_file_is_verified_by_gits_hash() {
    let hash = FakeHub::git_hash(&vec![7; LENGTH]);
    assert_eq!(copies_of_tokenizer(&hash, false).await, 1);
    // The damaged response, the one that shows the damage, and the new copy.
    assert_eq!(copies_of_tokenizer(&hash, true).await, 3);
}

#[tokio::test(start_paused = true)]
async fn a_tag_that_only_looks_like_gits_hash_costs_one_more_copy() {
    assert_eq!(copies_of_tokenizer(&"1".repeat(40), false).await, 2);
}
