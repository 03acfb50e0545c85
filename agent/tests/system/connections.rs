//! The connections of an agent to a source.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use darter_common::sizes::BuiltInLimits;
use darter_demo::image::DemoBlob;
use darter_testing::{ScriptedReply, digest, manifest, reply, right, said, serve};
use darter_tools::client::MANIFEST_TYPE;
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
    stage.resize(BuiltInLimits {
        unsplit_file_bytes_max: 4 * MIB,
        part_bytes: 2 * MIB,
        ..BuiltInLimits::DEFAULT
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

/// What a source does to one of its requests for a file's bytes, counted from 0.
#[derive(Clone, Copy)]
enum Incident {
    None,
    /// This request and all later ones get another version.
    ReplacedAt(usize),
    /// The response breaks off after the second number of bytes.
    BrokenAt(usize, usize),
}

struct Download {
    /// The time, divided by that of one response for the whole file.
    time: f64,
    copies: f64,
    requests: usize,
}

/// Downloads a file of 64 MiB without a digest from a source that limits each connection.
async fn download_without_digest(incident: Incident) -> Download {
    const STEPS: u32 = 256;
    let stage = stage().await;
    let pause = Duration::from_millis(40);
    let length = u64::from(STEPS) * 256 * KIB;
    let old = DemoBlob::layer(1, length).read(0..length);
    let new = DemoBlob::layer(2, length).read(0..length);
    let expected = old.clone();
    let requests = Arc::new(AtomicUsize::new(0));
    let counter = requests.clone();
    let source = stage
        .origin(move |seen| {
            let has_bytes = seen.method == "GET" && seen.header("range") != Some("bytes=0-0");
            let number = counter.fetch_add(usize::from(has_bytes), Ordering::SeqCst);
            let mut bytes = match incident {
                Incident::ReplacedAt(at) if number >= at => right(seen, &new, &[("etag", "\"2\"")]),
                _ => right(seen, &old, &[("etag", "\"1\"")]),
            };
            if let Incident::BrokenAt(at, sent) = incident
                && number == at
            {
                bytes.truncate(sent);
                return ScriptedReply::Close(bytes);
            }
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
    Download {
        time,
        copies: received as f64 / length as f64,
        requests: requests.load(Ordering::SeqCst),
    }
}

#[tokio::test(start_paused = true)]
async fn a_file_without_a_digest_gets_more_connections_too() {
    let Download { time, copies, .. } = download_without_digest(Incident::None).await;
    assert!(time < 0.25 && copies < 1.07, "{time} {copies}");
}

#[tokio::test(start_paused = true)]
async fn the_gap_of_a_broken_tail_run_is_fetched_again() {
    let Download { time, copies, .. } = download_without_digest(Incident::BrokenAt(5, 1000)).await;
    assert!(time < 0.35 && copies < 1.15, "{time} {copies}");
    // These bytes arrive at once, so the node concludes that further connections gain nothing.
    let Download { copies, .. } = download_without_digest(Incident::BrokenAt(5, 2 << 20)).await;
    assert!(copies < 1.15, "{copies}");
}

#[tokio::test(start_paused = true)]
async fn a_file_with_several_connections_arrives_whole_if_it_is_replaced() {
    // The file changes before the first tail run, during the step, and while all of them open.
    for at in [1, 2, 8] {
        let Download { time, requests, .. } =
            download_without_digest(Incident::ReplacedAt(at)).await;
        assert!(time < 1.05, "{at}: {time}");
        assert!((at + 1..=20).contains(&requests), "{at}: {requests}");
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
    assert_eq!((seen.len(), connections.len()), (5, 1), "{seen:?}");
    assert_eq!(
        Vec::from_iter(challenged.try_iter()),
        [seen[0].connection; 1 + 2]
    );
}
