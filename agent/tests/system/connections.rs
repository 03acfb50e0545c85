//! The connections of an agent to a source.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use darter_common::sizes::Sizes;
use darter_testing::{ScriptedReply, digest, manifest, reply, right, said, serve};
use darter_tools::client::MANIFEST_TYPE;
use darter_tools::demo::image::DemoBlob;
use serde_json::json;
use tokio::time::Instant;

use crate::stage::{KIB, MIB, Stage, StagePlan};
use crate::wire;

async fn stage() -> Stage {
    Stage::start(StagePlan {
        agents: 1,
        layers: vec![KIB],
        tls: false,
        overrides: json!({
            "registries": {"{host}": {"insecure_http": true}},
            "rules": [{"regex": "/files/|blobs/sha256"}],
        }),
        ..StagePlan::default()
    })
    .await
}

#[tokio::test(start_paused = true)]
async fn a_large_file_gets_more_connections_from_a_source_that_limits_each() {
    const STEPS: u32 = 256;
    let mut stage = stage().await;
    let pause = Duration::from_millis(100);
    stage.resize(Sizes {
        whole_bytes_max: 4 * MIB,
        part_bytes: 2 * MIB,
        ..Sizes::DEFAULT
    });
    stage.restart_all(|_| {}).await;
    let length = u64::from(STEPS) * 256 * KIB;
    let file = DemoBlob::layer(1, length).read(0..length).to_vec();
    let held = file.clone();
    let source = stage
        .origin(move |seen| ScriptedReply::Dribble {
            bytes: right(seen, &held, &[("etag", "\"1\"")]),
            step: 256 << 10,
            pause,
        })
        .await;
    let began = Instant::now();
    let reply = wire::get(&stage.way(0, source.address), "/files/a", &[]).await;
    assert!(reply.whole().await == file);
    assert!(began.elapsed() < pause * STEPS / 4, "{:?}", began.elapsed());
    assert_eq!(
        stage.sum("darter_registry_received_bytes_total").await,
        length
    );
}

/// Downloads a file of 64 MiB without a digest from a source that limits each connection, and that
/// replaces the file after `gets_before_change` requests for its bytes. Returns the time over that
/// of one response, the copies that the agent has received, and the source's number of such requests.
async fn download_without_digest(gets_before_change: usize) -> (f64, f64, usize) {
    const STEPS: u32 = 256;
    let stage = stage().await;
    let pause = Duration::from_millis(15);
    let length = u64::from(STEPS) * 256 * KIB;
    let old = DemoBlob::layer(1, length).read(0..length);
    let new = DemoBlob::layer(2, length).read(0..length);
    let expected = old.clone();
    let gets = Arc::new(AtomicUsize::new(0));
    let counter = gets.clone();
    let source = stage
        .origin(move |seen| {
            let has_bytes = seen.method == "GET" && seen.header("range") != Some("bytes=0-0");
            let earlier = counter.fetch_add(usize::from(has_bytes), Ordering::SeqCst);
            let bytes = if earlier < gets_before_change {
                right(seen, &old, &[("etag", "\"old\"")])
            } else {
                right(seen, &new, &[("etag", "\"new\"")])
            };
            ScriptedReply::Dribble {
                bytes,
                step: 256 << 10,
                pause,
            }
        })
        .await;
    let began = Instant::now();
    let reply = wire::get(&stage.way(0, source.address), "/files/a", &[]).await;
    assert!(reply.whole().await == expected);
    let time = began.elapsed().div_duration_f64(pause * STEPS);
    let received = stage.sum("darter_registry_received_bytes_total").await;
    let copies = received as f64 / length as f64;
    (time, copies, gets.load(Ordering::SeqCst))
}

#[tokio::test(start_paused = true)]
async fn a_file_without_a_digest_gets_more_connections_too() {
    let (time, copies, _) = download_without_digest(usize::MAX).await;
    assert!(time < 0.25 && copies < 1.07, "{time} {copies}");
}

#[tokio::test(start_paused = true)]
async fn a_file_with_several_connections_arrives_whole_if_it_is_replaced() {
    // The file changes before the first tail run, during the probe, and while all of them open.
    for gets_before_change in [1, 2, 8] {
        let (time, _, gets) = download_without_digest(gets_before_change).await;
        assert!(time < 1.05, "{gets_before_change}: {time}");
        assert!((gets_before_change + 1..=18).contains(&gets), "{gets}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_small_pull_with_a_token_takes_one_connection_and_two_probes() {
    let stage = stage().await;
    let layer = vec![7; 2000];
    let name = digest("sha256", &layer);
    let manifest = manifest([(&name, &layer)].into_iter());
    let (anonymous, challenged) = std::sync::mpsc::sync_channel(16);
    let registry = stage
        .origin(move |seen| match seen.header("authorization") {
            None => {
                anonymous.try_send(seen.connection).unwrap();
                let host = seen.header("host").unwrap();
                let challenge = format!("Bearer realm=\"http://{host}/token\"");
                ScriptedReply::Say(said(
                    seen,
                    reply(401, &[("www-authenticate", &challenge)], &[b' '; 12_000]),
                ))
            }
            Some("Basic YTpi") => serve(seen, br#"{"token":"a"}"#, &[]),
            Some(_) if seen.path.contains("/blobs/") => serve(seen, &layer, &[]),
            Some(_) => serve(seen, &manifest, &[("content-type", MANIFEST_TYPE)]),
        })
        .await;
    let way = stage.way(0, registry.address);
    let tag = "/v2/app/manifests/1";
    let challenge = wire::get(&way, tag, &[]).await;
    let realm = darter_upstream::token::url_without_scope(&challenge.headers).unwrap();
    challenge.end().await;
    for (path, login) in [
        (
            format!("{}?scope=repository:app:pull", realm.path()),
            "Basic YTpi",
        ),
        (tag.to_owned(), "Bearer a"),
        (format!("/v2/app/blobs/{name}"), "Bearer a"),
    ] {
        let reply = wire::get(&way, &path, &[("authorization", login)]).await;
        assert_eq!(reply.status, 200, "{path}");
        reply.whole().await;
    }
    let seen = registry.seen();
    let connections = BTreeSet::from_iter(seen.iter().map(|it| it.connection));
    assert_eq!((seen.len(), connections.len()), (4, 1), "{seen:?}");
    assert_eq!(
        Vec::from_iter(challenged.try_iter()),
        [seen[0].connection; 1 + 2]
    );
}
