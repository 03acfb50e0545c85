//! Cold pulls, warm pulls and agents that join late.

use std::time::Duration;

use darter_common::sizes::BuiltInLimits;
use tokio::time::MissedTickBehavior;

use crate::stage::{KIB, MIB, Stage, StagePlan, WHOLE, at_rate, holders, metric, pieces, run};
use crate::wait;

/// Polling interval for child processes. A process per layer would be seen or leave a zombie.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// Pieces that the registry may send twice on a busy machine; see [`Stage::sent_once`].
const AGAIN_MAX: usize = 2;

/// Layer sizes, from two pieces to many.
const LAYERS: [u64; 4] = [300 * KIB, 3 * MIB + 17, 9 * MIB, 16 * MIB];

#[tokio::test(start_paused = true)]
async fn each_piece_leaves_the_registry_once() {
    let stage = Stage::start(StagePlan {
        agents: 5,
        layers: LAYERS.to_vec(),
        ..StagePlan::default()
    })
    .await;
    // Cold: five agents pull at once, and the registry sends the image once.
    stage.pull_all().await;
    let cold = stage.sent_once().await;
    let mut again = Vec::new();
    for blob in stage.image.blobs() {
        let sent = &cold.blobs[&blob.digest()];
        for piece in pieces(stage.geometry(blob)) {
            let times = sent.times_sent(&piece);
            assert!(
                (1..=2).contains(&times),
                "{blob:?}: the piece at {} was sent {times} times",
                piece.start
            );
            again.extend((times == 2).then_some((blob.digest(), piece)));
        }
    }
    assert!(again.len() <= AGAIN_MAX, "sent twice: {again:?}");
    // The registry authorizes each client's request for a blob.
    let request_count = 5 * stage.image.blobs().count() as u64;
    assert_eq!(cold.blob_access_checks(), request_count);
    let from_peers = stage.sum("darter_peer_received_bytes_total").await;
    // Near the end, a piece may be requested from two peers and arrive from both.
    assert!(
        from_peers + cold.blob_bytes() >= 5 * stage.image.blob_bytes(),
        "peers sent {from_peers} of what the registry did not send"
    );
    assert_eq!(stage.sum("darter_peer_wrong_bytes_total").await, 0);

    // Warm: every agent has the image.
    stage.pull_all().await;
    let warm = stage.settled().await;
    assert_eq!(warm.blob_bytes(), cold.blob_bytes());
    assert_eq!(warm.blob_access_checks(), 2 * request_count);
}

#[tokio::test(start_paused = true)]
async fn a_latecomer_needs_no_registry() {
    late(false).await;
}

/// The newcomer is the home of every layer and missed the announcements, so the holders repeat
/// them. This takes a few milliseconds, during which it would fetch from the registry.
#[tokio::test(start_paused = true)]
async fn a_latecomer_that_is_home_needs_no_registry() {
    late(true).await;
}

async fn late(is_home: bool) {
    let layers = (0..12).map(|at| 900 * KIB + at).collect();
    let mut stage = Stage::start(StagePlan {
        agents: 4,
        layers,
        ..StagePlan::default()
    })
    .await;
    let late = 3;
    if !is_home {
        stage.make_home(0).await;
    }
    stage.stop(late).await;
    stage.pull(0..late).await;
    let before = stage.sent_once().await;
    if is_home {
        stage.make_home(late).await;
        // The home gossips each holder that it learns of. Gossip about an unfinished pull does not
        // count.
        for blob in stage.image.blobs() {
            wait::until("the newcomer is told who has the blob", async || {
                holders(stage.agent(late), blob.digest())
                    .await
                    .values()
                    .any(|quarters| *quarters == WHOLE)
            })
            .await;
        }
    } else {
        stage.launch(late).await;
        stage.ready().await;
    }
    stage.pull([late]).await;
    assert_eq!(
        stage.registry.stats().blob_bytes(),
        before.blob_bytes(),
        "a latecomer fetches nothing from the registry"
    );
    assert!(
        metric(stage.agent(late), "darter_peer_received_bytes_total").await
            >= stage.image.blob_bytes()
    );
}

/// A lease that makes progress is not a stall, even if the registry is slower than any reader's
/// timeout.
#[tokio::test(start_paused = true)]
async fn a_slow_registry_sends_each_piece_once() {
    let registry = at_rate(2 * MIB);
    let plan = StagePlan {
        agents: 4,
        layers: vec![10 * MIB],
        registry,
        piece_bytes: Some(MIB),
        ..StagePlan::default()
    };
    let stage = Stage::start(plan).await;
    stage.pull_all().await;
    stage.sent_once().await;
}

async fn hundred_layers() -> Stage {
    Stage::start(StagePlan {
        agents: 2,
        layers: (0..100).map(|at| 20 * KIB + at).collect(),
        ..StagePlan::default()
    })
    .await
}

#[tokio::test(start_paused = true)]
async fn a_hundred_layers_leave_the_registry_once() {
    let stage = hundred_layers().await;
    stage.pull_all().await;
    stage.sent_once().await;
}

/// v1 started a process for each layer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hundred_layers_need_one_process() {
    let stage = hundred_layers().await;
    let agents: Vec<u32> = stage
        .agents()
        .iter()
        .filter_map(|agent| agent.process_id())
        .collect();
    assert_eq!(agents.len(), 2);
    let watch = async {
        let mut look = tokio::time::interval(LOOK_EVERY);
        // A scan may outlast the interval on a busy machine, which would starve the pull.
        look.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            look.tick().await;
            for agent in &agents {
                assert_eq!(
                    children(*agent),
                    Vec::<u32>::new(),
                    "an agent has no children, dead or alive"
                );
            }
        }
    };
    tokio::select! {
        () = stage.pull_all() => {}
        () = watch => {}
    }
    let still: Vec<u32> = stage
        .agents()
        .iter()
        .filter_map(|agent| agent.process_id())
        .collect();
    assert_eq!(still, agents);
}

/// Returns the children of `parent`, including zombies.
fn children(parent: u32) -> Vec<u32> {
    let processes = std::fs::read_dir("/proc").unwrap().filter_map(Result::ok);
    let numbers = processes.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let is_child = |process: &u32| {
        let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
        // The name is in parentheses and may contain anything. The state and the parent follow it.
        let after = stat.rsplit_once(')').map_or("", |(_, after)| after);
        after
            .split_whitespace()
            .nth(1)
            .and_then(|parent| parent.parse().ok())
            == Some(parent)
    };
    numbers.filter(is_child).collect()
}

#[tokio::test(start_paused = true)]
async fn a_layer_larger_than_the_cache_leaves_the_registry_once() {
    let overrides = serde_json::json!({"cache": {"max_size": "38MiB"}});
    let stage = Stage::start(StagePlan {
        layers: vec![64 * MIB + 400 * KIB],
        built_in_limits: BuiltInLimits {
            part_bytes: 8 * MIB,
            ..BuiltInLimits::DEFAULT
        },
        tls: false,
        // Without a rate no time passes, so all parts are equally old and any may be evicted.
        registry: at_rate(32 * MIB),
        overrides,
        ..StagePlan::default()
    })
    .await;
    stage.pull_all().await;
    let copies = stage.settled().await.blob_bytes() as f64 / stage.image.blob_bytes() as f64;
    assert!(copies <= 1.1, "{copies} copies\n{}", stage.logs());
    assert!(stage.sum("darter_cache_bytes").await <= 2 * 38 * MIB);
    let why = run(stage.agent(0), &["why", "demo/app:latest"]).await;
    let why = String::from_utf8_lossy(&why.stdout);
    assert!(
        why.contains("demo/app:latest: 2 nodes pulled 128.8 MiB"),
        "{why}"
    );
    assert!(why.contains("waited mainly for"), "{why}");
}
