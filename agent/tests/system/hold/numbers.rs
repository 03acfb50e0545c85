//! An entry for a number of nodes.

use super::*;

/// Returns the running agents that have the folder of the entry `name`.
fn holders(stage: &Stage, name: &str) -> Vec<usize> {
    let has_folder = |at: &usize| stage.is_running(*at) && folder(stage, *at, name).exists();
    (0..stage.agents().len()).filter(has_folder).collect()
}

async fn held_by(stage: &Stage, name: &str, count: usize) -> Vec<usize> {
    wait::within(READY_MAX, "as many nodes as wanted hold it", async || {
        Some(holders(stage, name)).filter(|holders| holders.len() == count)
    })
    .await
}

#[tokio::test(start_paused = true)]
async fn a_holder_that_leaves_is_replaced_from_its_peers() {
    let (mut stage, hub) = start(4).await;
    let mut entry = model(&stage);
    entry["nodes"] = json!(2);
    stage
        .restart_all(|config| config["hold"] = json!({"model": entry}))
        .await;
    let first_holders = held_by(&stage, "model", 2).await;
    ready_on(&stage, "model", 2).await;

    hub.set_down(true);
    stage.stop(first_holders[0]).await;
    for at in held_by(&stage, "model", 2).await {
        assert!(read(&folder(&stage, at, "model")) == hub.files);
    }

    stage.launch(first_holders[0]).await;
    held_by(&stage, "model", 2).await;
}

#[tokio::test(start_paused = true)]
async fn nodes_that_join_move_no_copy() {
    let (mut stage, _hub) = start(5).await;
    let mut entry = model(&stage);
    entry["nodes"] = json!(1);
    for at in 0..5 {
        stage.stop(at).await;
        reconfigure(stage.agent(at), |config| {
            config["hold"] = json!({"model": entry})
        });
    }
    stage.launch(0).await;
    ready_on(&stage, "model", 1).await;
    for at in 1..5 {
        stage.launch(at).await;
    }
    stage.ready().await;
    tokio::time::sleep(READY_MAX).await;
    assert_eq!(holders(&stage, "model"), [0]);
}

#[tokio::test(start_paused = true)]
async fn a_copy_outlives_a_pool_at_zero() {
    let (mut stage, hub) = start(4).await;
    let mut entries = json!({"model": model(&stage), "spare": model(&stage)});
    entries["model"]["nodes"] = json!("gpu=a100");
    entries["spare"]["nodes"] = json!("1,gpu!=a100");
    for at in [2, 3] {
        reconfigure(stage.agent(at), label);
    }
    stage
        .restart_all(|config| config["hold"] = entries.clone())
        .await;
    ready_on(&stage, "model", 2).await;
    ready_on(&stage, "spare", 1).await;
    assert!(held_by(&stage, "spare", 1).await[0] < 2);

    for at in [2, 3] {
        stage.stop(at).await;
    }
    hub.set_down(true);
    fs::remove_dir_all(stage.agent(3).cache_dir()).unwrap();
    stage.launch(3).await;
    ready_on(&stage, "model", 1).await;
    assert!(read(&folder(&stage, 3, "model")) == hub.files);
}

#[tokio::test(start_paused = true)]
async fn a_holder_that_new_conditions_exclude_passes_its_copy_on_first() {
    let (mut stage, hub) = start(2).await;
    let mut entry = model(&stage);
    entry["nodes"] = json!("1,gpu=a100");
    reconfigure(stage.agent(1), label);
    stage
        .restart_all(|config| config["hold"] = json!({"model": entry}))
        .await;
    assert_eq!(held_by(&stage, "model", 1).await, [1]);
    ready_on(&stage, "model", 1).await;

    hub.set_down(true);
    for at in [1, 0] {
        let exclude_gpus =
            |config: &mut Value| config["hold"]["model"]["nodes"] = json!("1,gpu!=a100");
        stage.restart(at, &[], exclude_gpus).await;
    }
    wait::within(READY_MAX, "the copy has moved", async || {
        (holders(&stage, "model") == [0]).then_some(())
    })
    .await;
    assert!(read(&folder(&stage, 0, "model")) == hub.files);
}

#[tokio::test(start_paused = true)]
async fn nodes_without_room_leave_the_entry_to_the_next() {
    let (mut stage, _hub) = start(4).await;
    let mut entry = image(&stage, "login");
    entry["nodes"] = json!(2);
    for at in [0, 1] {
        reconfigure(stage.agent(at), |config| {
            config["cache"]["max_size"] = json!("16MiB")
        });
    }
    stage
        .restart_all(|config| config["hold"] = json!({"app": entry}))
        .await;
    ready_on(&stage, "app", 2).await;
    for at in [2, 3] {
        let samples = samples(stage.agent(at)).await;
        assert_eq!(samples[r#"darter_hold_ready{entry="app"}"#], 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_number_beyond_the_cluster_is_not_ready_and_says_why() {
    let (mut stage, _hub) = start(2).await;
    let mut entry = image(&stage, "login");
    entry["nodes"] = json!(3);
    stage
        .restart_all(|config| config["hold"] = json!({"app": entry}))
        .await;
    says(
        &stage,
        "app",
        r#""is_ready":false,"name":"app","nodes":3,"ready":2"#,
    )
    .await;
    says(&stage, "app", "only 2 of the cluster's nodes can hold it").await;
}
