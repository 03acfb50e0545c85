//! Gossip events that announce which member has gained or lost a blob.

use darter_demo::registry::RegistryStats;
use darter_swarm::home::swarm::ADVERTISERS_MAX;
use darter_tracker::Digest;
use futures_util::future::join_all;
use http::{Method, StatusCode};
use serde_json::json;

use crate::stage::{
    LocalLog, MIB, Stage, StagePlan, WHOLE, admin, holders, homes, metric, published,
};
use crate::wait;
use crate::wire;

/// A member that never requested a blob learns of its download and its eviction.
#[tokio::test(start_paused = true)]
async fn new_and_evicted_blobs_are_announced() {
    // The cache fits one of the two layers at a time.
    let overrides = json!({"cache": {"max_size": "24MiB", "write_delay": "0s"}});
    let layers = vec![14 * MIB, 15 * MIB];
    let mut stage = Stage::start(StagePlan {
        agents: 3,
        layers,
        overrides,
        ..StagePlan::default()
    })
    .await;
    // A third node is the home of both, so the observer can only learn from gossip.
    stage.make_home(2).await;
    let layers = stage.image.layers().to_vec();
    everybody_names_the_same_homes(&stage, layers[0].digest()).await;

    stage.get(0, &layers[0]).await;
    hears(&stage, layers[0].digest(), true).await;
    // A layer bypasses the cache while the other is still in use.
    wait::until("the first layer is evicted", async || {
        stage.get(0, &layers[1]).await;
        metric(stage.agent(0), "darter_evictions_total").await > 0
    })
    .await;
    hears(&stage, layers[1].digest(), true).await;
    hears(&stage, layers[0].digest(), false).await;
}

/// An operator can remove a blob from a node, but a foreign web page cannot.
#[tokio::test(start_paused = true)]
async fn manual_removals_are_announced() {
    let stage = Stage::start(StagePlan {
        agents: 2,
        layers: vec![2 * MIB],
        ..StagePlan::default()
    })
    .await;
    let layer = stage.image.layers()[0].digest();
    let path = format!("/api/v1/tasks/{layer}");
    let admin = stage.admin_port(0);
    let remove = async || wire::send(&admin, Method::DELETE, &path, &[]).await.status;
    stage.pull([0]).await;
    hears(&stage, layer, true).await;
    let by_page = wire::send(&admin, Method::DELETE, &path, &[("host", "page.example")]).await;
    assert_eq!(by_page.status, StatusCode::FORBIDDEN);
    wait::until("nobody uses it any more", async || {
        remove().await == StatusCode::OK
    })
    .await;
    hears(&stage, layer, false).await;
    assert!(!published(stage.agent(0), &layer).exists());
    assert_eq!(remove().await, StatusCode::NOT_FOUND);
}

/// Idle blobs are evicted.
#[tokio::test(start_paused = true)]
async fn idle_evictions_are_announced() {
    let overrides = json!({"cache": {"idle": "3s", "write_delay": "0s"}});
    let stage = Stage::start(StagePlan {
        agents: 2,
        layers: vec![2 * MIB],
        overrides,
        ..StagePlan::default()
    })
    .await;
    let layer = stage.image.layers()[0].digest();
    stage.pull([0]).await;
    hears(&stage, layer, true).await;
    hears(&stage, layer, false).await;
    assert!(!published(stage.agent(0), &layer).exists());
}

/// Waits until the second agent knows whether the first holds the whole blob.
async fn hears(stage: &Stage, blob: Digest, holds: bool) {
    let holder = stage.agent(0).addresses().peer;
    let expected = holds.then_some(WHOLE);
    wait::until(
        &format!("the other hears that {blob} is held: {holds}"),
        async || holders(stage.agent(1), blob).await.get(&holder).copied() == expected,
    )
    .await;
}

/// Asserts that all agents rank the seed first and the other two in the same order.
async fn everybody_names_the_same_homes(stage: &Stage, blob: Digest) {
    let all = join_all(stage.agents().iter().map(|agent| homes(agent, blob))).await;
    assert!(all.iter().all(|homes| *homes == all[0]), "{all:?}");
    assert_eq!(
        (all[0].len(), all[0][0]),
        (3, stage.agent(2).addresses().peer)
    );
    let refused = admin(stage.agent(0), "/api/v1/homes?digest=sha256:1")
        .await
        .unwrap();
    assert_eq!(refused.0, StatusCode::BAD_REQUEST);
}

/// A new home may take over after the old home and all announced holders are gone. It then searches
/// the cluster.
#[tokio::test(start_paused = true)]
async fn an_unannounced_holder_is_found_when_the_others_are_gone() {
    let layers = (0..8).map(|at| MIB + at).collect();
    let mut stage = Stage::start(StagePlan {
        agents: ADVERTISERS_MAX + 2,
        layers,
        ..StagePlan::default()
    })
    .await;
    let announced = 0..ADVERTISERS_MAX;
    let silent = ADVERTISERS_MAX;
    let newcomer = ADVERTISERS_MAX + 1;
    stage.pull(announced.clone()).await;
    stage.settled().await;
    let log = LocalLog::capture("darter=info");
    stage.pull([silent]).await;
    stage.settled().await;
    assert!(log.text().contains(" % from "));
    for at in announced {
        stage.kill(at).await;
    }
    for at in [silent, newcomer] {
        wait::until("the dead are known", async || {
            metric(stage.agent(at), "darter_members").await == 2
        })
        .await;
    }
    let before = stage.registry.stats();
    // Each of the two survivors is the home of some layers.
    stage.pull([newcomer]).await;
    let after = stage.settled().await;
    for layer in stage.image.layers() {
        let sent = |stats: &RegistryStats| stats.blobs[&layer.digest()].body_bytes;
        let sent = sent(&after) - sent(&before);
        assert!(
            sent == 0,
            "{sent} bytes of {}\n{}",
            layer.length(),
            log.text()
        );
    }
}
