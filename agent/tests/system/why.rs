//! `darter why` answers for the cluster, and names what a pull has waited for.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use darter_admin::why::Why;
use darter_common::runtime::{CONNECTION_TEST_DIGEST, CONNECTION_TEST_REPOSITORY};
use darter_exchange::questions::Question as _;
use darter_swarm::wire::OpeningFrame;
use darter_testing::{ScriptedReply, ScriptedServer, reply, serve};
use futures_util::future::join;
use http::StatusCode;
use serde_json::json;

use crate::member::TestMember;
use crate::stage::{
    KIB, MIB, Stage, StagePlan, admin, at_rate, command, metric, outside, private, program, run,
};
use crate::{wait, wire};

const DOCKER: (&str, &str) = ("user-agent", "docker/28");

/// Returns what an agent says about the stage's image.
async fn why(stage: &Stage, at: usize) -> String {
    let image = format!("{}/{}", stage.registry.address(), stage.image.repository());
    let output = run(stage.agent(at), &["why", &image]).await;
    assert!(output.status.success(), "{output:?}");
    let text = String::from_utf8(output.stdout).unwrap();
    println!("{text}");
    text
}

/// Returns the first line of [`why`].
async fn answer(stage: &Stage, at: usize) -> String {
    why(stage, at).await.lines().next().unwrap().to_owned()
}

#[tokio::test(start_paused = true)]
async fn every_node_gives_the_same_answer_about_a_slow_registry() {
    let stage = Stage::start(StagePlan {
        agents: 3,
        layers: vec![4 * MIB],
        registry: at_rate(MIB),
        ..StagePlan::default()
    })
    .await;
    stage.pull([0]).await;
    stage.pull([1]).await;
    stage.settled().await;
    let text = why(&stage, 2).await;
    let first_line = text.lines().next().unwrap();
    for expected in [
        ": 2 nodes pulled 8.0 MiB, 50 % from peers and 50 % from the registry.",
        "The slowest pull took 4.",
        "on agent-1. It waited mainly for the registry.",
    ] {
        assert!(first_line.contains(expected), "{expected} in {text}");
    }
    assert_eq!(why(&stage, 0).await, text);
}

#[tokio::test(start_paused = true)]
async fn a_slow_peer_and_a_bandwidth_limit_are_told_apart() {
    for (at, limit, expected) in [
        (0, "upload", "It waited mainly for peers."),
        (
            1,
            "download",
            "It waited mainly for the configured bandwidth limit.",
        ),
    ] {
        let mut stage = Stage::start(StagePlan {
            layers: vec![4 * MIB, 4 * MIB, 4 * MIB, 4 * MIB],
            registry: at_rate(MIB),
            ..StagePlan::default()
        })
        .await;
        stage
            .restart(at, &[], |config| config["limits"] = json!({limit: "2M"}))
            .await;
        stage.ready().await;
        stage.pull([0]).await;
        stage.pull([1]).await;
        stage.settled().await;
        let line = answer(&stage, 0).await;
        assert!(line.ends_with(&format!("on agent-2. {expected}")), "{line}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_errors_of_a_files_server_are_named_with_its_host() {
    let overrides =
        json!({"registries": {"{host}": {"insecure_http": true}}, "rules": [{"regex": "/file"}]});
    let stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![KIB],
        overrides,
        ..StagePlan::default()
    })
    .await;
    let downloads = AtomicUsize::new(0);
    let server = stage
        .origin(move |seen| {
            if seen.method == "GET" && downloads.fetch_add(1, Ordering::Relaxed) == 0 {
                return ScriptedReply::Say(reply(503, &[("retry-after", "2")], b""));
            }
            serve(seen, &vec![7; MIB as usize], &[("etag", "\"1\"")])
        })
        .await;
    let file = wire::get(&stage.way(0, server.address), "/file", &[]).await;
    assert_eq!(file.whole().await.len() as u64, MIB);
    stage.settled().await;
    let output = run(stage.agent(0), &["why", &server.url("/file")]).await;
    let text = String::from_utf8(output.stdout).unwrap();
    let expected = format!("for retries after errors of {}.", server.address.ip());
    assert!(text.contains(&expected), "{text}");
}

#[tokio::test(start_paused = true)]
async fn a_failed_get_is_explained() {
    let stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![KIB],
        overrides: json!({"registries": {"{host}": {"insecure_http": true}}}),
        ..StagePlan::default()
    })
    .await;
    let not_found = |_: &_| ScriptedReply::Say(reply(404, &[], b""));
    let configured = stage.origin(not_found).await;
    let unconfigured = ScriptedServer::start(not_found).await;
    let folder = tempfile::tempdir().unwrap();
    let get = async |url: &str| {
        let agent = stage.agent(0).addresses().proxy.to_string();
        let mut get = command(program());
        get.current_dir(folder.path());
        get.args(["get", url, "--notbs", "--agent", &agent]);
        String::from_utf8(outside(get.output()).await.unwrap().stderr).unwrap()
    };
    let why = async |url: &str| {
        String::from_utf8(run(stage.agent(0), &["why", url]).await.stdout).unwrap()
    };

    let missing = configured.url("/file");
    let before = why(&missing).await;
    assert!(before.contains("Check the URL"), "{before}");
    let error = get(&missing).await;
    assert!(
        error.contains("(through the agent) answered 404"),
        "{error}"
    );
    assert_eq!(error.lines().count(), 1, "{error}");
    for user_info in ["", "bob:s3cret@"] {
        let after = why(&missing.replace("://", &format!("://{user_info}"))).await;
        assert!(after.contains("its server answered 404"), "{after}");
        assert!(!after.contains("s3cret"), "{after}");
    }

    let mut stopped = stage.origin(not_found).await;
    stopped.stop().await;
    let error = get(&stopped.url("/file")).await;
    assert!(error.contains("connection refused"), "{error}");

    let on_loopback = unconfigured.url("/file");
    let error = get(&on_loopback).await;
    assert!(error.contains("is blocked by darter"), "{error}");
    let reason = why(&on_loopback).await;
    let entry = format!("add `\"{}\": {{}}` to `registries`", unconfigured.address);
    assert!(reason.contains(&entry), "{reason}");
}

#[tokio::test(start_paused = true)]
async fn a_pull_that_is_still_running_is_explained() {
    let stage = Stage::start(StagePlan {
        layers: vec![4 * MIB],
        registry: at_rate(256 * KIB),
        ..StagePlan::default()
    })
    .await;
    let ask_meanwhile = async {
        wait::until("the pull has begun", async || {
            metric(stage.agent(0), "darter_registry_received_bytes_total").await >= MIB
        })
        .await;
        answer(&stage, 1).await
    };
    let (line, ()) = join(ask_meanwhile, stage.pull([0])).await;
    assert!(line.contains("agent-1 is still pulling"), "{line}");
    assert!(line.ends_with("waited mainly for the registry."), "{line}");
}

#[tokio::test(start_paused = true)]
async fn members_that_cannot_answer_are_named_and_the_rest_is_shown() {
    for is_silent in [false, true] {
        let stage = Stage::start(StagePlan {
            agents: 1,
            layers: vec![MIB],
            ..StagePlan::default()
        })
        .await;
        stage.pull([0]).await;
        stage.settled().await;
        let member = Arc::new(TestMember::join(&stage, 0).await);
        let _serving = member.serve(move |_, mut incoming| async move {
            let request: Option<OpeningFrame> = incoming.stream.receive().await?;
            if is_silent
                && matches!(request, Some(OpeningFrame::Question(asked)) if asked.name == Why::NAME)
            {
                std::future::pending::<()>().await;
            }
            Ok(())
        });
        wait::until("the agent knows the member", async || {
            metric(stage.agent(0), "darter_members").await == 2
        })
        .await;
        let text = why(&stage, 0).await;
        assert!(text.contains(": agent-1 pulled 1.0 MiB"), "{text}");
        assert!(text.contains("lack of an answer"), "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_dead_node_keeps_its_name() {
    let mut stage = Stage::start(StagePlan::default()).await;
    why(&stage, 1).await;
    stage.kill(0).await;
    wait::until("it is no member", async || {
        metric(stage.agent(1), "darter_members").await == 1
    })
    .await;
    assert!(why(&stage, 1).await.contains("an answer: agent-1."));
    let status = run(stage.agent(1), &["status", "--cluster"]).await.stdout;
    assert!(String::from_utf8_lossy(&status).contains("[-]agent-1: no answer"));
}

#[tokio::test(start_paused = true)]
async fn a_client_without_credentials_is_not_taken_for_a_fault_of_the_set_up() {
    let stage = Stage::start(StagePlan {
        layers: vec![MIB],
        registry: private(),
        ..StagePlan::default()
    })
    .await;
    // docker gives up after the first request, and containerd after the second.
    for path in ["/v2/".to_owned(), stage.manifest_path()] {
        let refused = wire::get(&stage.through(0), &path, &[DOCKER]).await;
        assert_eq!(refused.status, StatusCode::UNAUTHORIZED);
        let text = why(&stage, 1).await;
        let first_line = text.lines().next().unwrap();
        assert!(first_line.contains("demanded credentials"), "{text}");
        assert!(!text.contains("node configure"), "{text}");
    }
    stage.pull([0]).await;
    stage.settled().await;
    assert!(!why(&stage, 1).await.contains("credentials"));
}

#[tokio::test(start_paused = true)]
async fn the_probe_and_the_connection_test_are_not_taken_for_a_client_without_credentials() {
    let stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![MIB],
        registry: private(),
        ..StagePlan::default()
    })
    .await;
    let test_image = format!("/v2/{CONNECTION_TEST_REPOSITORY}/manifests/{CONNECTION_TEST_DIGEST}");
    for (path, headers, is_blamed) in [
        ("/v2/", &[][..], false),
        ("/v2/", &[DOCKER], true),
        (&test_image, &[DOCKER], false),
    ] {
        wire::get(&stage.through(0), path, headers).await;
        let text = why(&stage, 0).await;
        assert_eq!(text.contains("demanded credentials"), is_blamed, "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_missing_or_overlong_name_is_refused() {
    let stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![KIB],
        ..StagePlan::default()
    })
    .await;
    for what in [String::new(), "a".repeat(5000)] {
        let path = format!("/api/v1/why?what={what}");
        let (status, text) = admin(stage.agent(0), &path).await.unwrap();
        assert_eq!(status, StatusCode::BAD_REQUEST);
        assert!(text.contains("at most 4096 bytes"), "{text}");
    }
}
