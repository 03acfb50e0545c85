//! An entry changes its version on all nodes together, and cheaply.

use darter_testing::FakeHub;

use super::*;

fn with_config(files: &Files, config: &str) -> Files {
    let mut files = files.clone();
    files.insert("config.json".to_owned(), config.into());
    files
}

#[tokio::test(start_paused = true)]
async fn a_new_node_shows_a_new_commit_only_together_with_the_pool() {
    let (mut stage, hub) = start(2).await;
    let mut entry = model(&stage);
    entry["refresh"] = json!("24h");
    entry["nodes"] = json!("gpu=a100");
    reconfigure(stage.agent(0), label);
    stage
        .restart_all(|it| it["hold"] = json!({"m": entry}))
        .await;
    ready_on(&stage, "m", 1).await;

    let mut next = with_config(&hub.files, "2");
    next.insert(WEIGHTS.to_owned(), bytes(9, 6 * MIB));
    hub.push(&next);
    stage.restart(1, &[], label).await;
    let weights = |at| fs::metadata(folder(&stage, at, "m").join(WEIGHTS)).map(|file| file.len());
    wait::until("the new node has a folder", async || weights(1).is_ok()).await;
    let shown_at = tokio::time::Instant::now();
    wait::until("the pool has moved", async || {
        weights(0).ok() == Some(6 * MIB)
    })
    .await;
    assert!(shown_at.elapsed() < Duration::from_secs(5));
    ready_on(&stage, "m", 2).await;
    assert_eq!(view(&stage, "m").await["version"], FakeHub::commit(1)[..7]);
}

#[tokio::test(start_paused = true)]
async fn two_versions_are_not_ready() {
    let (mut stage, hub) = start(2).await;
    let entry = model(&stage);
    stage
        .restart_all(|it| it["hold"] = json!({"m": entry}))
        .await;
    ready_on(&stage, "m", 2).await;
    let mut stuck = entry.clone();
    let token = login(&stage, "own token");
    fs::write(&token, "hf_refused").unwrap();
    stuck["login_file"] = json!(token);
    stage
        .restart(1, &[], |it| it["hold"] = json!({"m": stuck}))
        .await;
    hub.push(&with_config(&hub.files, "2"));
    says(
        &stage,
        "m",
        &format!(r#""version":"{}""#, &FakeHub::commit(1)[..7]),
    )
    .await;
    let view = view(&stage, "m").await;
    assert!(view["is_ready"] == false && view["ready"] == 1, "{view}");
}

#[tokio::test(start_paused = true)]
async fn a_commit_costs_only_its_changed_files_and_a_rollback_no_hub() {
    let (mut stage, hub) = start(1).await;
    let mut first = hub.files.clone();
    first.extend((0..50).map(|number| (format!("small/{number}"), bytes(number, 100))));
    let second = with_config(&first, "2");
    hub.push(&first);
    hub.push(&second);
    let mut entry = model(&stage);
    entry["keep_old"] = json!("24h");
    for (commit, files, is_down, requests_max) in [
        (1, &first, false, usize::MAX),
        (2, &second, false, 15),
        (1, &first, true, usize::MAX),
    ] {
        hub.set_down(is_down);
        let requests_before = hub.server.seen().len();
        entry["source"] = json!(format!("{SOURCE}@{}", FakeHub::commit(commit)));
        stage
            .restart_all(|it| it["hold"] = json!({"m": entry}))
            .await;
        ready_on(&stage, "m", 1).await;
        assert!(read(&folder(&stage, 0, "m")) == *files, "{commit}");
        let requests = hub.server.seen().len() - requests_before;
        assert!(requests <= requests_max, "{requests}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_wait_ends_at_once_for_a_pool_at_zero() {
    let (mut stage, _) = start(1).await;
    let entries = for_gpus(&stage);
    stage.restart_all(|it| it["hold"] = entries.clone()).await;
    let output = run(stage.agent(0), &["hold", "--wait", "1h"]).await;
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && said.contains("no node matches"),
        "{said}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_client_is_authorized_once_for_a_commit_and_a_preheat_outlives_its_node() {
    let (mut stage, hub) = start(3).await;
    let shards = (0..20).map(|number| (format!("{number}.safetensors"), bytes(number, MIB / 8)));
    let mut files = hub.files.clone();
    files.extend(shards);
    hub.push(&files);
    stage.restart_all(|_| {}).await;
    let admin = stage.agent(0).addresses().admin.to_string();
    let preheat = ["preheat", SOURCE, "--nodes", "all", "--admin", &admin];
    let hub_url = hub.server.url("");
    let (is_done, said) = darter(&preheat, &[("HF_TOKEN", TOKEN), ("HF_ENDPOINT", &hub_url)]).await;
    assert!(is_done, "{said}");
    stage.stop(0).await;

    let get = async |at: usize, token: &str| {
        let output = login(&stage, &format!("output {at} {token}"));
        let endpoint = format!("http://{}/hf", stage.agent(at).addresses().proxy);
        let words = [
            "get",
            SOURCE,
            "--agent",
            &endpoint[..endpoint.len() - 3],
            "-o",
            output.to_str().unwrap(),
        ];
        darter(&words, &[("HF_TOKEN", token), ("HF_ENDPOINT", &endpoint)]).await;
        read(&output)
    };
    let shard_requests = || {
        let seen = hub.server.seen().into_iter();
        seen.filter(|seen| seen.path.ends_with(".safetensors"))
            .count()
    };
    let requests_before = shard_requests();
    assert!(get(1, TOKEN).await == files);
    let requests = shard_requests() - requests_before;
    assert!(requests < 10, "{requests}");
    assert!(get(1, "hf_refused").await.is_empty());

    hub.set_down(true);
    assert!(get(2, TOKEN).await == files);
}

#[tokio::test(start_paused = true)]
async fn nodes_that_fail_at_a_version_do_not_wake_each_other() {
    let (mut stage, hub) = start(3).await;
    let entry = model(&stage);
    stage
        .restart_all(|it| it["hold"] = json!({"m": entry}))
        .await;
    ready_on(&stage, "m", 3).await;
    let mut next = hub.files.clone();
    next.insert("../outside".to_owned(), Vec::new());
    hub.push(&next);
    says(&stage, "m", "it keeps its last revision").await;
    let requests_before = hub.server.seen().len();
    let began = tokio::time::Instant::now();
    wait::within(READY_MAX, "a minute has passed", async || {
        (began.elapsed() > Duration::from_secs(60)).then_some(())
    })
    .await;
    let requests = hub.server.seen().len() - requests_before;
    assert!(requests < 60, "{requests}");
}
