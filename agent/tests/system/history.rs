//! The savings and the recent pulls continue over hand-overs and restarts.

use serde_json::Value;

use crate::stage::{MIB, Stage, StagePlan, ask, metric, run};

/// Returns what the node's status, and the other node's view of the cluster, say about its pulls.
async fn figures(stage: &Stage) -> [Value; 5] {
    let status = run(stage.agent(1), &["status", "--json"]).await.stdout;
    let status: Value = serde_json::from_slice(&status).unwrap();
    let nodes: Vec<Value> = ask(stage.agent(0), "/api/v1/cluster").await;
    let name = stage.agent(1).name();
    let node = nodes.iter().find(|it| it["name"] == name).unwrap();
    let why = run(stage.agent(1), &["why", stage.image.repository()]).await;
    [
        status["from_members"].clone(),
        status["from_registries"].clone(),
        status["pulls"].clone(),
        node["from_members"].clone(),
        String::from_utf8(why.stdout).unwrap().into(),
    ]
}

#[tokio::test(start_paused = true)]
async fn savings_and_pulls_survive_a_hand_over_and_a_restart_and_metrics_start_afresh() {
    let mut stage = Stage::start(StagePlan {
        agents: 2,
        layers: vec![4 * MIB],
        ..StagePlan::default()
    })
    .await;
    stage.pull([0]).await;
    stage.pull([1]).await;
    stage.settled().await;
    let before = figures(&stage).await;
    assert!(before[0].as_u64() >= Some(4 * MIB), "{before:?}");
    assert!(
        before[4].to_string().contains("2 nodes pulled"),
        "{before:?}"
    );

    stage.hand_over(1, |_| {}).await.unwrap();
    stage.ready().await;
    assert_eq!(figures(&stage).await, before);

    stage.restart(1, &[], |_| {}).await;
    stage.ready().await;
    assert_eq!(figures(&stage).await, before);
    let counter = metric(stage.agent(1), "darter_peer_received_bytes_total").await;
    assert_eq!(counter, 0);
}
