//! Repeated `kill -9`: data on disk is never fetched again.

use std::collections::BTreeSet;

use darter_demo::registry::{BlobStats, RegistryStats};
use futures_util::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::stage::{
    KIB, MIB, Stage, StagePlan, WHOLE, at_rate, holders, homes, metric, published, written_at_once,
};
use crate::wait;

const KILLS: u64 = 20;

/// Three layers that download concurrently.
const LAYERS: [u64; 3] = [10 * MIB + 99, 8 * MIB + 7, 7 * MIB + 1];

/// Large enough to dwarf socket buffers.
const PIECE_BYTES: u64 = MIB;

/// Bytes that are sent but unread at a kill: the socket buffers on both sides.
const SOCKET_BYTES: u64 = 512 << 10;

/// Bytes per second of each layer, so that kills hit at many offsets.
const RATE: u64 = 24 * MIB;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pull_outlives_twenty_kills_and_stays_cached() {
    pull_through_kills(|_, _| {}).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "the agent must keep up with the registry, so CI runs it alone"]
async fn twenty_kills_cost_a_piece_per_open_layer_each() {
    pull_through_kills(|again, interrupted| {
        assert!(
            again <= interrupted * (PIECE_BYTES + SOCKET_BYTES),
            "{again} bytes again for {interrupted} interrupted layers"
        );
    })
    .await;
}

/// Gives `check_cost` the resent bytes and the interrupted layers of each kill, and then of all.
async fn pull_through_kills(check_cost: impl Fn(u64, u64)) {
    let registry = at_rate(RATE);
    let piece_bytes = Some(PIECE_BYTES);
    let plan = StagePlan {
        agents: 1,
        layers: LAYERS.to_vec(),
        registry,
        piece_bytes,
        overrides: written_at_once(),
        ..StagePlan::default()
    };
    let mut stage = Stage::start(plan).await;
    let mut rng = StdRng::seed_from_u64(1);
    let total: u64 = LAYERS.iter().sum();
    let step = total / (KILLS + 1);
    for kill in 0..KILLS {
        // Increasing offsets, one at random in each twentieth of the image.
        let offset = kill * step + rng.random_range(0..step);
        let before = stage.registry.stats();
        // Bytes resent in this round were lost at the previous kill, when these layers were open.
        let agent = stage.agent(0);
        let open = stage
            .image
            .blobs()
            .filter(|blob| !published(agent, &blob.digest()).exists())
            .count() as u64;
        {
            let layers = stage.image.layers().iter();
            let sent = || layers.clone().map(|blob| distinct(&stage.sent(blob)));
            let is_reached = async || sent().sum::<u64>() >= offset;
            // The client's result does not matter, since its agent is about to be killed.
            tokio::select! {
                biased;
                () = wait::until("the registry sends more", is_reached) => {}
                pulled = stage.try_pull(0) => {
                    pulled.unwrap();
                    assert!(is_reached().await, "the pull ended before byte {offset}");
                }
            }
        }
        let agent = stage.agent_mut(0);
        agent.kill().await;
        agent.start().unwrap();
        stage.ready().await;
        let again = repeated(&stage.registry.stats()) - repeated(&before);
        println!("killed at {offset}");
        check_cost(again, open);
    }
    stage.pull([0]).await;
    let stats = stage.registry.stats();
    for blob in stage.image.blobs() {
        assert_eq!(distinct(&stats.blobs[&blob.digest()]), blob.length());
    }
    check_cost(repeated(&stats), KILLS * LAYERS.len() as u64);
    // The cache is now complete, so a final restart fetches nothing.
    let agent = stage.agent_mut(0);
    agent.kill().await;
    agent.start().unwrap();
    stage.ready().await;
    let gets = stage.registry.stats().blob_gets();
    stage.pull([0]).await;
    assert_eq!(
        stage.registry.stats().blob_gets(),
        gets,
        "what is complete is asked for no more"
    );
}

/// The number of times that an agent loses its cache.
const LOSSES: usize = 4;

/// The restarted agent is the home of some blobs and has forgotten their holders. The holder is the
/// home of the rest. Each start creates a new member ID, so the split changes every time.
#[tokio::test(start_paused = true)]
async fn a_node_restarted_with_an_empty_cache_pulls_from_peers() {
    let layers: Vec<u64> = (0..12).map(|at| 900 * KIB + at).collect();
    let mut stage = Stage::start(StagePlan {
        agents: 2,
        layers,
        ..StagePlan::default()
    })
    .await;
    let holder = 0;
    let loser = 1;
    stage.pull([holder]).await;
    let before = stage.settled().await;
    // Wait for the announcements. This test does not cover a member that dies while a pull signs
    // off.
    wait::until(
        "the other hears that the holder has everything",
        async || everything_is_held(&stage, loser).await,
    )
    .await;
    let mut home_of = BTreeSet::new();
    for loss in 0..LOSSES {
        if loss % 2 == 0 {
            stage.kill(loser).await
        } else {
            stage.stop(loser).await
        }
        std::fs::remove_dir_all(stage.agent(loser).cache_dir()).unwrap();
        stage.launch(loser).await;
        stage.ready().await;
        for blob in stage.image.blobs() {
            home_of.insert(homes(stage.agent(loser), blob.digest()).await[0]);
        }
        stage.pull([loser]).await;
        let after = stage.settled().await;
        for blob in stage.image.blobs() {
            let [before, after] =
                [&before, &after].map(|stats| stats.blobs[&blob.digest()].body_bytes);
            let home = homes(stage.agent(loser), blob.digest()).await[0];
            assert_eq!(
                after,
                before,
                "loss {loss}: {} came from the registry, home {home}\n{}",
                blob.digest(),
                stage.logs()
            );
        }
        let got = metric(stage.agent(loser), "darter_peer_received_bytes_total").await;
        assert!(
            got >= stage.image.blob_bytes(),
            "{got} bytes from the holder"
        );
    }
    let all = stage
        .agents()
        .iter()
        .map(|agent| agent.addresses().peer)
        .collect();
    assert_eq!(home_of, all, "both were homes");
}

/// Returns whether an agent knows another full holder of every blob.
async fn everything_is_held(stage: &Stage, at: usize) -> bool {
    let known = join_all(
        stage
            .image
            .blobs()
            .map(|blob| holders(stage.agent(at), blob.digest())),
    )
    .await;
    known
        .iter()
        .all(|holders| holders.values().any(|held| *held == WHOLE))
}

/// Returns the number of distinct bytes sent of a blob.
fn distinct(blob: &BlobStats) -> u64 {
    blob.body_bytes - blob.repeated_bytes()
}

/// Returns the number of bytes that were resent.
fn repeated(stats: &RegistryStats) -> u64 {
    stats.blobs.values().map(BlobStats::repeated_bytes).sum()
}
