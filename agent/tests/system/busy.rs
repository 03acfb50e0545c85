//! Backoff from a rate-limiting registry, and limits on concurrent requests to a registry.

use std::time::Duration;

use darter_tools::client::LAYERS_AT_ONCE;

use crate::stage::{KIB, MIB, Stage, StagePlan, at_rate};
use crate::wait;

/// The backoff that the registry requests.
const REST: Duration = Duration::from_secs(6);

/// Grace period for requests in progress. On a busy machine the backoff takes a moment to spread.
const UNDER_WAY: Duration = Duration::from_secs(1);

/// Fetchers per task in a small cluster, which bounds the requests in progress.
const FETCHERS_MAX: usize = 4;

/// Concurrent fetches per agent and registry, not counting one for each layer that a client reads.
const FETCHES_MAX: u64 = 16;

#[tokio::test(start_paused = true)]
async fn one_rate_limit_response_pauses_the_whole_cluster() {
    let plan = StagePlan {
        agents: 5,
        layers: vec![24 * MIB],
        registry: at_rate(4 * MIB),
        ..StagePlan::default()
    };
    let stage = Stage::start(plan).await;
    let pull = async {
        wait::until("the pull has begun", async || {
            stage.registry.stats().blob_bytes() > 4 * MIB
        })
        .await;
        stage.registry.throttle(REST);
        wait::until("somebody has asked", async || {
            !stage.registry.throttled_requests().is_empty()
        })
        .await;
    };
    tokio::join!(stage.pull_all(), pull);
    let asked = stage.registry.throttled_requests();
    let late = asked
        .iter()
        .filter(|at| at.duration_since(asked[0]) > UNDER_WAY)
        .count();
    assert_eq!(late, 0, "{asked:?}\n{}", stage.logs());
    assert!(asked.len() <= FETCHERS_MAX, "{asked:?}");
    stage.sent_once().await;
}

/// The client requests three of forty layers at a time, and the agent prefetches three more.
#[tokio::test(start_paused = true)]
async fn concurrent_registry_requests_are_bounded() {
    const AGENTS: u64 = 3;
    let registry = at_rate(2 * MIB);
    let plan = StagePlan {
        agents: AGENTS as usize,
        layers: vec![600 * KIB; 40],
        registry,
        ..StagePlan::default()
    };
    let stage = Stage::start(plan).await;
    stage.pull_all().await;
    let sent = stage.sent_once().await;
    let most = sent.peak_concurrent_blob_gets;
    assert!(
        most <= AGENTS * (FETCHES_MAX + LAYERS_AT_ONCE as u64),
        "{most} at a time"
    );
    assert!(
        most > LAYERS_AT_ONCE as u64,
        "{most}: it is pulled by several at a time"
    );
}
