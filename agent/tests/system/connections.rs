//! The connections of an agent to a source.

use std::collections::BTreeSet;
use std::time::Duration;

use darter_common::sizes::Sizes;
use darter_testing::{ScriptedReply, digest, manifest, reply, right, serve};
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
    let (mut stage, pause) = (stage().await, Duration::from_millis(100));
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

#[tokio::test(start_paused = true)]
async fn a_small_pull_takes_one_connection_for_each_credential() {
    let (stage, layer) = (stage().await, vec![7; 2000]);
    let name = digest("sha256", &layer);
    let manifest = manifest([(&name, &layer)].into_iter());
    let registry = stage
        .origin(move |seen| match seen.header("authorization") {
            None => ScriptedReply::Say(reply(200, &[], b"{}")),
            Some(_) if seen.path.contains("/blobs/") => serve(seen, &layer, &[]),
            Some(_) => serve(seen, &manifest, &[("content-type", MANIFEST_TYPE)]),
        })
        .await;
    let (way, token) = (
        stage.way(0, registry.address),
        [("authorization", "Bearer a")],
    );
    for (path, headers) in [
        ("/v2/", &[][..]),
        ("/token?scope=repository:app:pull", &[]),
        ("/v2/app/manifests/1", &token),
        (&format!("/v2/app/blobs/{name}"), &token),
    ] {
        wire::get(&way, path, headers).await.whole().await;
    }
    let connections = BTreeSet::from_iter(registry.seen().iter().map(|it| it.connection));
    assert_eq!(connections.len(), 2, "{:?}", registry.seen());
}
