//! Cached content after rotations of the cluster's secret. `logins/rotated.rs` has the logins.

use std::fs;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use darter_demo::image::DemoBlob;
use darter_swarm::identity::verify_proof_signature;
use darter_testing::serve;
use darter_tracker::{PieceIndex, TaskId};
use darter_transport::TransportMode;
use serde_json::json;

use crate::member::{TestMember, keys};
use crate::stage::{KIB, MIB, Stage, StagePlan, metric};
use crate::{wait, wire};

/// Returns the secret file's content for each step of a rotation.
pub(crate) fn steps(stage: &Stage) -> [String; 3] {
    let old = fs::read_to_string(stage.cluster.directory().join("secret")).unwrap();
    let old = old.trim();
    let new = STANDARD.encode(rand::random::<[u8; 32]>());
    [format!("{old}\n{new}"), format!("{new}\n{old}"), new]
}

/// Restarts these agents in turn with other secrets.
pub(crate) async fn take_step(stage: &mut Stage, secrets: &str, agents: &[usize]) {
    fs::write(stage.cluster.directory().join("secret"), secrets).unwrap();
    for at in agents {
        stage.restart(*at, &[], |_| {}).await;
        let count = stage.running().count() as u64;
        wait::until("the agents have met", async || {
            stage.sum("darter_members").await == count * count
        })
        .await;
    }
}

pub(crate) async fn rotate(stage: &mut Stage, agents: &[usize]) {
    for secrets in steps(stage) {
        take_step(stage, &secrets, agents).await;
    }
}

#[tokio::test(start_paused = true)]
async fn every_kind_of_content_outlasts_two_rotations_on_a_node_that_was_off() {
    let mut stage = Stage::start(StagePlan {
        layers: vec![MIB, MIB + 1],
        tls: false,
        overrides: json!({
            "registries": {"{host}": {"insecure_http": true}},
            "rules": [{"regex": "/files/"}, {"regex": "blobs/sha256"}],
        }),
        ..StagePlan::default()
    })
    .await;
    let [whole, borrowed] = [0, 1].map(|at| stage.image.layers()[at].clone());
    let runtime = stage.cluster.directory().join("runtime");
    fs::create_dir_all(runtime.join("sha256")).unwrap();
    let path = runtime.join("sha256").join(borrowed.digest().hex());
    fs::write(path, borrowed.read(0..borrowed.length())).unwrap();
    stage
        .restart(1, &[], |config| {
            config["cache"]["runtime_blobs"] = runtime.to_str().into()
        })
        .await;
    stage.ready().await;
    let file = bytes::Bytes::copy_from_slice(&DemoBlob::layer(7, 4 * MIB).read(0..4 * MIB));
    let served = file.clone();
    let source = stage
        .origin(move |seen| serve(seen, &served, &[("etag", "\"1\"")]))
        .await;
    let read_all = async |stage: &Stage, at| {
        stage.get(at, &whole).await;
        stage.get(at, &borrowed).await;
        let way = stage.way(at, source.address);
        let range = [("range", "bytes=1048576-2097151")];
        let partial = wire::get(&way, "/files/partial", &range).await;
        assert!(partial.whole().await == file[1 << 20..2 << 20]);
        let reply = wire::get(&way, "/files/a", &[]).await;
        assert!(reply.whole().await == file);
    };
    read_all(&stage, 1).await;
    let sent = stage.settled().await.blob_bytes();

    stage.stop(1).await;
    rotate(&mut stage, &[0]).await;
    rotate(&mut stage, &[0]).await;
    stage.launch(1).await;
    stage.ready().await;
    read_all(&stage, 0).await;
    assert_eq!(stage.settled().await.blob_bytes(), sent);
    assert_eq!(stage.sum("darter_registry_received_bytes_total").await, 0);
    assert_eq!(stage.sum("darter_peer_wrong_bytes_total").await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_a_step_behind_serves_and_the_retired_secret_is_out() {
    let mut stage = Stage::start(StagePlan {
        layers: vec![512 * KIB],
        ..StagePlan::default()
    })
    .await;
    stage.pull([0]).await;
    let sent = stage.settled().await.blob_bytes();
    let retired = keys(&stage);
    let [added, swapped, deleted] = steps(&stage);
    take_step(&mut stage, &added, &[0, 1]).await;
    take_step(&mut stage, &swapped, &[0, 1]).await;
    take_step(&mut stage, &deleted, &[1]).await;
    stage.pull([1]).await;
    assert_eq!(stage.settled().await.blob_bytes(), sent);
    assert_eq!(
        metric(stage.agent(1), "darter_peer_wrong_bytes_total").await,
        0
    );
    take_step(&mut stage, &deleted, &[0]).await;

    // A complaint about these bytes would name no member.
    let member = TestMember::join(&stage, 0).await;
    let blob = &stage.image.layers()[0];
    let task = TaskId::blob(blob.digest());
    let holder = stage.agent(0).addresses().peer;
    let (proof, _) = member.take(holder, task, 0).await.unwrap();
    verify_proof_signature(
        &member.keys,
        &task,
        &stage.geometry(blob),
        PieceIndex(0),
        &proof,
    )
    .unwrap();
    assert!(
        !member
            .gossip
            .roster()
            .borrow()
            .other_members
            .contains_key(&proof.signer.node())
    );

    let seeds = [stage.agent(0).addresses().gossip].into();
    let outsider = TestMember::start(
        retired,
        stage.subnet.registry_ip(),
        TransportMode::Quic,
        seeds,
    );
    let mut roster = outsider.gossip.roster();
    let joined = roster.wait_for(|it| !it.other_members.is_empty());
    assert!(
        tokio::time::timeout(darter_swarm::times::GONE, joined)
            .await
            .is_err()
    );
}
