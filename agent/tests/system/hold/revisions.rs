//! A revision is held whole: the selected files and no others, verified, and loadable in an outage.

use std::os::unix::fs::PermissionsExt as _;
use std::sync::Mutex;

use super::hub::{EXPLANATION, QUOTA_WINDOW};
use super::*;
use crate::stage::{KIB, command, outside, program};

async fn hold(stage: &mut Stage, entry: &Value) {
    stage
        .restart_all(|config| config["hold"] = json!({"model": entry}))
        .await;
}

/// Loads a model through `/hf` with the requests of huggingface_hub.
async fn load(stage: &Stage, at: usize) -> Files {
    let token = format!("Bearer {TOKEN}");
    let get = async |path: String| {
        let response = wire::get(&stage.mirror(at), &path, &[("authorization", &token)]).await;
        assert_eq!(response.status, 200, "{path}");
        response.whole().await.to_vec()
    };
    let json = async |path| serde_json::from_slice::<Value>(&get(path).await).unwrap();
    let description = json("/hf/api/models/org/model/revision/main".into()).await;
    let commit = description["sha"].as_str().unwrap();
    let tree = json(format!(
        "/hf/api/models/org/model/tree/{commit}?recursive=true"
    ))
    .await;
    let mut files = Files::new();
    for entry in tree
        .as_array()
        .unwrap()
        .iter()
        .filter(|entry| entry["type"] == "file")
    {
        let path = entry["path"].as_str().unwrap();
        files.insert(
            path.into(),
            get(format!("/hf/org/model/resolve/{commit}/{path}")).await,
        );
    }
    files
}

#[tokio::test(start_paused = true)]
async fn patterns_select_the_files_and_their_absence_gets_advice() {
    let (mut stage, hub) = start(1).await;
    let mut entry = model(&stage);
    hold(&mut stage, &entry).await;
    says(&stage, "model", r#"save 1.0 MiB, exclude [\"onnx/*\"]"#).await;
    assert!(read(&folder(&stage, 0, "model")) == hub.files);

    entry["include"] = json!(["*.json", "*.safetensors", "*.onnx"]);
    entry["exclude"] = json!(["onnx/"]);
    hold(&mut stage, &entry).await;
    says(&stage, "model", r#"ready at 0aaaaaa"]"#).await;
    let selected = read(&folder(&stage, 0, "model"));
    assert!(
        selected
            .keys()
            .eq(["config.json", WEIGHTS, "tokenizer.json"])
    );

    entry["include"] = json!(["*.gguf"]);
    hold(&mut stage, &entry).await;
    says(&stage, "model", "select none of the 5 files").await;
    // New pods wait, because the folder is not what the entry names.
    assert!(!folder(&stage, 0, "model").exists());
}

#[tokio::test(start_paused = true)]
async fn a_preheat_fetches_only_the_selected_files() {
    let (mut stage, hub) = start(1).await;
    stage.restart_all(|_| {}).await;
    let request = json!({
        "type": "model", "url": SOURCE, "exclude": ["*.safetensors"],
        "headers": {"Authorization": format!("Bearer {TOKEN}")},
    });
    let status = crate::preheat::run_to_end(&stage, &request).await;
    let selected = length(&hub.files) - hub.files[WEIGHTS].len() as u64;
    assert_eq!(
        (&status["status"], &status["done"]),
        (&json!("SUCCESS"), &json!(selected))
    );
    assert!(stored(&stage, 0) < 2 * MIB);
}

#[tokio::test(start_paused = true)]
async fn a_model_loads_in_an_outage_after_the_cache_has_been_filled_and_reaches_a_new_node() {
    for is_folder in [true, false] {
        let (mut stage, hub) = start(2).await;
        let mut entry = model(&stage);
        entry["folder"] = json!(is_folder);
        entry["nodes"] = json!("gpu=a100");
        reconfigure(stage.agent(0), label);
        for agent in stage.agents() {
            reconfigure(agent, |config| config["cache"]["max_size"] = json!("20MiB"));
        }
        hold(&mut stage, &entry).await;
        ready_on(&stage, "model", 1).await;
        // A client's call replaces the pinned descriptions with ones that the cache may evict.
        hub.count_download();
        let token = format!("Bearer {TOKEN}");
        for query in ["", "?blobs=true"] {
            let path = format!("/hf/api/models/org/model/revision/main{query}");
            let response = wire::get(&stage.mirror(0), &path, &[("authorization", &token)]).await;
            response.whole().await;
        }
        let data = bytes(7, 2 * MIB);
        let site = stage
            .origin(move |seen| serve(seen, &data, &[("etag", "\"1\"")]))
            .await;
        for number in 0..20 {
            let request = json!({"type": "file", "url": site.url(&format!("/{number}"))});
            assert_eq!(
                crate::preheat::run_to_end(&stage, &request).await["status"],
                "SUCCESS"
            );
        }

        hub.set_down(true);
        assert!(load(&stage, 0).await == hub.files, "{is_folder}");
        stage.restart(1, &[], label).await;
        ready_on(&stage, "model", 2).await;
        stage.stop(0).await;
        assert!(load(&stage, 1).await == hub.files, "{is_folder}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_cluster_calls_the_api_once_for_each_page_and_not_for_a_refresh() {
    let (mut stage, hub) = start(6).await;
    hub.set_page_entries(2);
    let entry = model(&stage);
    hold(&mut stage, &entry).await;
    for commit in ["0aaaaaa", "1aaaaaa"] {
        for _ in 0..3 {
            refreshed(&stage).await;
        }
        says(&stage, "model", commit).await;
        let mut calls = hub.api_calls();
        calls.retain(|call| call.contains(commit));
        // The listing has three pages, and the description has two forms.
        assert_eq!(calls.len(), 5, "{calls:#?}");
        hub.push(&hub.files);
    }
    assert!(hub.api_calls().iter().all(|call| call.contains("aaaaaa")));
    assert!(read(&folder(&stage, 5, "model")) == hub.files);
}

#[tokio::test(start_paused = true)]
async fn the_calls_for_a_single_file_do_not_grow_with_the_cluster() {
    let (mut stage, hub) = start(6).await;
    let mut entry = model(&stage);
    entry["source"] = json!(format!("{SOURCE}/{WEIGHTS}"));
    hold(&mut stage, &entry).await;
    ready_on(&stage, "model", 6).await;
    // They are the two descriptions, the listing of the file's folder, and the whole listing.
    assert!(hub.api_calls().len() <= 4, "{:#?}", hub.api_calls());
}

#[tokio::test(start_paused = true)]
async fn a_revision_arrives_over_several_windows_of_a_rate_limit_and_a_restart() {
    for is_folder in [true, false] {
        let (mut stage, hub) = start(1).await;
        let file = |number| (format!("data/{number:02}.json"), bytes(number, KIB));
        let files = Files::from_iter((0..40).map(file));
        hub.push(&files);
        // Each file takes a HEAD and a GET.
        hub.set_quota(30);
        let mut entry = model(&stage);
        entry["folder"] = json!(is_folder);
        hold(&mut stage, &entry).await;
        says(
            &stage,
            "model",
            "waits for the end of its source's rate limit",
        )
        .await;
        stage.restart(0, &[], |_| {}).await;
        let is_ready = async || (view(&stage, "model").await["is_ready"] == true).then_some(());
        wait::within(4 * QUOTA_WINDOW, "the entry is ready", is_ready).await;
        assert!(hub.refusals() <= 16, "{}", hub.refusals());
        let first = hub
            .server
            .seen()
            .into_iter()
            .filter(|seen| seen.path.ends_with("/00.json"));
        assert_eq!(first.count(), 2, "{is_folder}");
        assert!(!is_folder || read(&folder(&stage, 0, "model")) == files);
    }
}

#[tokio::test(start_paused = true)]
async fn a_wait_outlasts_a_rate_limit_that_hides_a_new_commit() {
    let (mut stage, hub) = start(1).await;
    let entry = model(&stage);
    hold(&mut stage, &entry).await;
    ready_on(&stage, "model", 1).await;
    hub.push(&hub.files);
    hub.set_quota(0);
    let began = tokio::time::Instant::now();
    let as_a_wait_sees_it = async || {
        let path = format!("/api/v1/hold?age_max_ms={}", began.elapsed().as_millis());
        ask::<Vec<Value>>(stage.agent(0), &path).await.remove(0)
    };
    let is_waiting = async || as_a_wait_sees_it().await.to_string().contains("rate limit");
    wait::until("the limit is met", is_waiting).await;
    assert_eq!(as_a_wait_sees_it().await["is_ready"], false);
    hub.set_quota(1000);
    let ready = async || Some(as_a_wait_sees_it().await).filter(|view| view["is_ready"] == true);
    let view = wait::within(2 * QUOTA_WINDOW, "the entry is ready", ready).await;
    assert!(view.to_string().contains("1aaaaaa"), "{view}");
}

#[tokio::test(start_paused = true)]
async fn a_refusal_has_the_hubs_explanation_and_a_token_challenge_is_no_failure() {
    let (mut stage, _hub) = start(1).await;
    let entries = json!({"model": {"source": SOURCE}, "app": image(&stage, "login")});
    stage
        .restart_all(|config| config["hold"] = entries.clone())
        .await;
    says(&stage, "model", EXPLANATION).await;
    says(&stage, "model", "No token was sent").await;
    ready_on(&stage, "app", 1).await;
    let missed: Vec<Value> = ask(stage.agent(0), "/api/v1/missed").await;
    assert!(missed.is_empty(), "{missed:?}");
}

#[tokio::test(start_paused = true)]
async fn a_file_is_stored_once_whichever_token_fetched_it() {
    let (mut stage, _hub) = start(1).await;
    let data = bytes(7, 3 * MIB);
    let site = stage
        .origin(move |seen| serve(seen, &data, &[("etag", "\"1\"")]))
        .await;
    let mut entry = model(&stage);
    entry["source"] = json!(site.url("/set.bin"));
    hold(&mut stage, &entry).await;
    ready_on(&stage, "model", 1).await;
    let first = folder(&stage, 0, "model").canonicalize().unwrap();
    for token in ["second", "third"] {
        fs::write(login(&stage, "token"), token).unwrap();
        refreshed(&stage).await;
    }
    let received = stage.sum("darter_registry_received_bytes_total").await;
    refreshed(&stage).await;
    assert_eq!(
        stage.sum("darter_registry_received_bytes_total").await,
        received
    );
    assert_eq!(folder(&stage, 0, "model").canonicalize().unwrap(), first);
    assert!(stored(&stage, 0) < 4 * MIB, "{}", stored(&stage, 0));
}

#[tokio::test(start_paused = true)]
async fn a_gateways_response_does_not_replace_a_file() {
    let (mut stage, _hub) = start(1).await;
    let data = bytes(7, MIB);
    let gateway = Arc::new(Mutex::new(None::<Vec<u8>>));
    let served = data.clone();
    let answer = gateway.clone();
    let html = ("content-type", "text/html");
    let site = stage
        .origin(move |seen| match answer.lock().unwrap().clone() {
            Some(response) => ScriptedReply::Say(darter_testing::said(seen, response)),
            // Some servers label every unknown type as HTML.
            None if seen.path == "/mislabelled.bin" => serve(seen, &served, &[html]),
            None => serve(seen, &served, &[("etag", "\"1\"")]),
        })
        .await;
    hold(
        &mut stage,
        &json!({"source": site.url("/set.bin"), "folder": true, "refresh": "10s"}),
    )
    .await;
    for (response, reason) in [
        (
            reply(200, &[html, ("etag", "\"page\"")], b"\n<!doctype html>"),
            "but not the file",
        ),
        (
            reply(200, &[], br#"{"error": "expired"}"#),
            "no longer has an ETag",
        ),
    ] {
        *gateway.lock().unwrap() = None;
        ready_on(&stage, "model", 1).await;
        *gateway.lock().unwrap() = Some(response);
        says(&stage, "model", reason).await;
        assert!(fs::read(folder(&stage, 0, "model/set.bin")).unwrap() == data);
    }
    *gateway.lock().unwrap() = None;
    hold(
        &mut stage,
        &json!({"source": site.url("/mislabelled.bin"), "folder": true}),
    )
    .await;
    ready_on(&stage, "model", 1).await;
}

#[tokio::test(start_paused = true)]
async fn the_scrub_repairs_every_folder_that_has_a_damaged_file() {
    let (mut stage, hub) = start(1).await;
    let entry = model(&stage);
    stage
        .restart_all(|config| {
            config["hold"] = json!({"model": entry, "twin": entry});
            config["cache"]["scrub"] = json!("5s");
        })
        .await;
    for name in ["model", "twin"] {
        ready_on(&stage, name, 1).await;
    }
    for file in [WEIGHTS, "config.json"] {
        let path = folder(&stage, 0, "model").join(file);
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        let mut damaged = hub.files[file].clone();
        damaged[1] ^= 1;
        fs::write(path, damaged).unwrap();
    }
    for name in ["model", "twin"] {
        let is_whole = async || {
            let revision = folder(&stage, 0, name).canonicalize().ok()?;
            (read(&revision) == hub.files).then_some(())
        };
        wait::within(READY_MAX, "the folder is whole", is_whole).await;
    }
}

#[tokio::test(start_paused = true)]
async fn get_selects_files_finds_the_saved_token_and_explains_a_refusal() {
    let (_stage, hub) = start(1).await;
    hub.set_page_entries(2);
    let home = tempfile::tempdir().unwrap();
    let get = async |options: &[&str]| {
        let output = command(program())
            .current_dir(home.path())
            .env_clear()
            .env("HOME", home.path())
            .env("HF_ENDPOINT", hub.server.url("/"))
            .args(["get", SOURCE, "--agent", "none"])
            .args(options)
            .output();
        let output = outside(output).await.unwrap();
        (
            output.status.success(),
            String::from_utf8(output.stderr).unwrap(),
        )
    };
    let (is_done, said) = get(&[]).await;
    assert!(!is_done && said.contains("hf auth login"), "{said}");
    assert_eq!(said.matches(EXPLANATION).count(), 1, "{said}");
    assert!(said.contains("several formats"), "{said}");

    let saved = home.path().join(".cache/huggingface");
    fs::create_dir_all(&saved).unwrap();
    fs::write(saved.join("token"), TOKEN).unwrap();
    assert_eq!(get(&["--exclude", "onnx/*"]).await, (true, String::new()));
    let mut selected = hub.files.clone();
    selected.remove("onnx/model.onnx");
    assert!(read(&home.path().join("model")) == selected);
}
