//! Prefetching of layers, including layers that the client never requests.

use std::time::Duration;

use darter_tools::client::LAYERS_AT_ONCE;
use futures_util::future::join_all;

use crate::stage::{KIB, MIB, Stage, StagePlan, at_rate, metric};
use crate::{wait, wire};

/// An image of ten layers, each of several pieces.
const LAYERS: [u64; 10] = [MIB; 10];

/// Limit on unread bytes, in thousandths of the image, when clients lack only one layer.
const UNREAD_PERMILLE_MAX: u64 = 10;

/// Time limit for abandoned bytes to show in the metrics; see `swarm::prefetch`.
const COUNTED_MAX: Duration = Duration::from_secs(40);

#[tokio::test(start_paused = true)]
async fn next_layers_are_prefetched() {
    // The registry needs a second per layer, whether it serves three at a time or six.
    let registry = at_rate(MIB);
    let stage = Stage::start(StagePlan {
        agents: 2,
        layers: LAYERS.to_vec(),
        registry,
        ..StagePlan::default()
    })
    .await;
    stage.pull_all().await;
    assert!(
        stage.sum("darter_layers_ahead_total").await >= LAYERS.len() as u64 - LAYERS_AT_ONCE as u64
    );
    let sent = stage.sent_once().await;
    let blob_count = stage.image.blobs().count() as u64;
    assert_eq!(sent.blob_access_checks(), 2 * blob_count);
    assert_eq!(stage.sum("darter_unread_bytes_total").await, 0);
}

#[tokio::test(start_paused = true)]
async fn sixteen_clients_missing_one_layer_fetch_only_that_layer() {
    let stage = Stage::start(StagePlan {
        agents: 16,
        layers: LAYERS.to_vec(),
        ..StagePlan::default()
    })
    .await;
    let blobs: Vec<_> = stage.image.blobs().cloned().collect();
    // Pick a middle layer: docker can only hold a prefix, containerd and CRI-O any subset.
    let config = &blobs[0];
    let lacked = &blobs[5];
    join_all((0..16).map(async |at| {
        wire::get(&stage.through(at), &stage.manifest_path(), &[])
            .await
            .whole()
            .await;
        for blob in [config, lacked] {
            stage.get(at, blob).await;
        }
    }))
    .await;
    let sent = stage.settled().await;
    let wanted = config.length() + lacked.length();
    let asked: u64 = [config, lacked]
        .iter()
        .map(|blob| sent.blobs[&blob.digest()].body_bytes)
        .sum();
    let unread = sent.blob_bytes() - asked;
    assert!(
        unread * 1000 <= stage.image.blob_bytes() * UNREAD_PERMILLE_MAX,
        "{unread} bytes that nobody asked for"
    );
    assert!(asked < 2 * wanted, "{asked} of {wanted}");
    assert_eq!(stage.sum("darter_layers_ahead_total").await, 0);
}

#[tokio::test(start_paused = true)]
async fn unused_prefetches_are_abandoned_and_counted() {
    // A layer takes longer than a prefetch waits for its client.
    let registry = at_rate(192 * KIB);
    let stage = Stage::start(StagePlan {
        agents: 1,
        layers: LAYERS.to_vec(),
        registry,
        ..StagePlan::default()
    })
    .await;
    let blobs: Vec<_> = stage.image.blobs().cloned().collect();
    let way = stage.through(0);
    wire::get(&way, &stage.manifest_path(), &[])
        .await
        .whole()
        .await;
    let paths: Vec<String> = blobs[1..4]
        .iter()
        .map(|blob| stage.blob_path(&blob.digest()))
        .collect();
    // The client disconnects after it has started to read three layers.
    let mut replies = join_all(paths.iter().map(|path| wire::get(&way, path, &[]))).await;
    for reply in &mut replies {
        reply.next().await.unwrap().unwrap();
    }
    // The remaining layers are small, so all of them are prefetched.
    let ahead: Vec<_> = blobs[4..].iter().map(|blob| blob.digest()).collect();
    let started =
        async || metric(stage.agent(0), "darter_layers_ahead_total").await == ahead.len() as u64;
    wait::until("layers are started", started).await;
    wait::until("bytes of them come", async || {
        let stats = stage.registry.stats();
        ahead
            .iter()
            .any(|digest| stats.blobs[digest].body_bytes > 256 * KIB)
    })
    .await;
    drop(replies);
    wait::until("all pulls have ended", async || {
        stage.sum("darter_active_tasks").await == 0
    })
    .await;
    wait::within(COUNTED_MAX, "what nobody reads is counted", async || {
        (metric(stage.agent(0), "darter_unread_bytes_total").await >= 256 * KIB).then_some(())
    })
    .await;
    let stats = stage.registry.stats();
    assert!(
        ahead
            .iter()
            .all(|digest| stats.blobs[digest].body_bytes < MIB),
        "they were not fetched to their end"
    );
}

/// containerd can read a layer in chunks. Each request is for the rest of the layer, and is closed
/// after its chunk.
#[tokio::test(start_paused = true)]
async fn a_layer_that_is_read_in_chunks_is_fetched_whole() {
    let stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![4 * MIB],
        registry: at_rate(2 * MIB),
        ..StagePlan::default()
    })
    .await;
    let blob = stage.image.layers()[0].clone();
    let way = stage.through(0);
    let path = stage.blob_path(&blob.digest());
    let mut first = wire::get(&way, &path, &[("range", "bytes=0-")]).await;
    first.next().await.unwrap().unwrap();
    drop(first);
    let from = blob.length() - KIB;
    let last = wire::get(&way, &path, &[("range", &format!("bytes={from}-"))]).await;
    assert!(last.whole().await == blob.read(from..blob.length()));
    wait::until("the pull has ended", async || {
        stage.sum("darter_active_tasks").await == 0
    })
    .await;
    let sent = stage.settled().await.blobs[&blob.digest()].body_bytes;
    assert!(sent >= blob.length(), "{sent}");
}
