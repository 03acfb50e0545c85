//! A seed anchors the cluster. Nodes find each other through it, it is the home of every blob, and
//! the cluster survives its loss.

use std::net::SocketAddr;

use darter_demo::image::DemoBlob;
use futures_util::future::{join, join_all};
use serde_json::json;

use crate::stage::{
    MIB, Stage, StagePlan, at_rate, homes, metric, published, reconfigure, written_at_once,
};
use crate::{wait, wire};

/// Bytes per second and blob, slow enough to interrupt a pull.
const RATE: u64 = 12 * MIB;

/// The share that the registry may resend. Without an agreed home it would resend everything.
const AGAIN_PERCENT_MAX: u64 = 25;

#[tokio::test(start_paused = true)]
async fn a_seed_introduces_nodes_and_can_then_leave() {
    let plan = StagePlan {
        agents: 3,
        layers: vec![8 * MIB, 24 * MIB, 8 * MIB],
        registry: at_rate(RATE),
        ..StagePlan::default()
    };
    let mut stage = Stage::start_unready(plan).await;
    let seed = 0;
    let nodes = [1, 2];
    let meet = stage.agent(seed).addresses().gossip;
    for at in 0..3 {
        stage.stop(at).await;
        let agent = stage.agent(at);
        // This also removes the members that the agent remembers.
        let _ = std::fs::remove_dir_all(agent.cache_dir());
        reconfigure(agent, |config| {
            if at == seed {
                config["node"]["role"] = json!("seed");
                config["discovery"] = json!([]);
            } else {
                config["discovery"] = json!([{"static": {"addresses": [meet]}}]);
            }
        });
    }
    for at in 0..3 {
        stage.launch(at).await;
    }
    // All three find each other, although the nodes only know the seed's address.
    stage.ready().await;
    every_home_is(&stage, stage.agent(seed).addresses().peer).await;

    let [calm, rough, alone] = [0, 1, 2].map(|at| stage.image.layers()[at].clone());
    get_all(&stage, &nodes, &calm).await;
    once(&stage, &calm);

    // The seed dies mid-pull. Both clients finish, and the nodes stay connected.
    let path = stage.blob_path(&rough.digest());
    let right = rough.read(0..rough.length());
    let gets = nodes.map(|at| stage.through(at)).map(async |way| {
        let reply = wire::get(&way, &path, &[]).await;
        assert!(reply.status == 200 && reply.whole().await == right);
    });
    let kill = async {
        let sent = wait::within(wait::PATIENCE, "the pull has begun", async || {
            Some(stage.sent(&rough).body_bytes).filter(|sent| *sent >= 4 * MIB)
        })
        .await;
        stage.kill(seed).await;
        sent
    };
    let (sent, _) = join(kill, join_all(gets)).await;
    assert!(
        sent < 20 * MIB,
        "{sent} bytes sent: it was killed too late to matter"
    );
    for at in nodes {
        let agent = stage.agent(at);
        wait::until(
            "the seed is known to be dead, the other node to be alive",
            async || metric(agent, "darter_members").await == 2,
        )
        .await;
    }
    get_all(&stage, &nodes, &alone).await;
    once(&stage, &alone);

    // The restarted seed rejoins and becomes the home again.
    stage.launch(seed).await;
    stage.ready().await;
    every_home_is(&stage, stage.agent(seed).addresses().peer).await;
}

/// The second node finds the blob in the swarm after the first has left.
#[tokio::test(start_paused = true)]
async fn a_seed_keeps_blobs_for_others() {
    let mut stage = Stage::start(StagePlan {
        agents: 3,
        layers: vec![8 * MIB],
        overrides: written_at_once(),
        ..StagePlan::default()
    })
    .await;
    stage.make_home(0).await;
    let layer = stage.image.layers()[0].clone();
    stage.get(1, &layer).await;
    wait::until("the seed has it", async || {
        published(stage.agent(0), &layer.digest()).exists()
    })
    .await;
    stage.stop(1).await;
    stage.get(2, &layer).await;
    assert_eq!(
        stage.sent(&layer).body_bytes,
        layer.length(),
        "{}",
        stage.logs()
    );
}

/// Fetches and verifies a blob through several agents at once.
async fn get_all(stage: &Stage, agents: &[usize], blob: &DemoBlob) {
    join_all(agents.iter().map(|at| stage.get(*at, blob))).await;
}

/// Asserts that the registry has sent the blob about once.
fn once(stage: &Stage, blob: &DemoBlob) {
    let sent = stage.sent(blob).body_bytes;
    let most = blob.length() * (100 + AGAIN_PERCENT_MAX) / 100;
    assert!(
        (blob.length()..=most).contains(&sent),
        "{sent} bytes of {}\n{}",
        blob.length(),
        stage.logs()
    );
}

async fn every_home_is(stage: &Stage, home: SocketAddr) {
    for agent in stage.agents() {
        for blob in stage.image.blobs() {
            let homes = homes(agent, blob.digest()).await;
            assert_eq!(
                (homes.first(), homes.len()),
                (Some(&home), 3),
                "{}: {homes:?}",
                agent.name()
            );
        }
    }
}
