//! The output of `darter status`, `peers`, `tasks` and `why`.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Stdio;

use darter_common::sizes::BuiltInLimits;
use darter_testing::serve;
use darter_tools::client::TransferProgress;
use http::StatusCode;
use serde_json::json;

use crate::stage::{
    MIB, Stage, StagePlan, admin, command, is_ready, log, outside, program, run, samples,
};
use crate::wait;
use crate::wire;

async fn said(stage: &Stage, at: usize, words: &[&str]) -> String {
    let output = run(stage.agent(at), words).await;
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[tokio::test(start_paused = true)]
async fn commands_show_health_and_why_the_registry_was_used() {
    let mut stage = Stage::start(StagePlan {
        agents: 3,
        layers: vec![4 * MIB],
        ..StagePlan::default()
    })
    .await;
    stage.pull([0]).await;
    stage.pull([1]).await;
    stage.settled().await;
    let repository = stage.image.repository().to_owned();
    let digest = stage.image.layers()[0].digest().to_string();

    let status = said(&stage, 1, &["status"]).await;
    for expected in [
        "All checks pass on this node, but no container runtime is connected.\n",
        "`darter node configure` connects one",
        "[+]members ok: 2 besides this node",
        "100 % saved",
        ": all from peers",
    ] {
        assert!(status.contains(expected), "{expected} in {status}");
    }
    let output = run(stage.agent(1), &["status", "--json", "--check"]).await;
    let status: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let well = status["checks"]
        .as_array()
        .unwrap()
        .iter()
        .all(|check| check["well"] == true);
    assert!(
        status["from_members"].as_u64() >= Some(4 * MIB) && output.status.success() == well,
        "{status}"
    );
    let first = said(
        &stage,
        0,
        &[
            "why",
            &format!("{}/{repository}:latest", stage.registry.address()),
        ],
    )
    .await;
    assert!(
        first.contains(&repository) && first.contains("50 % from the registry"),
        "{first}"
    );
    let json = said(&stage, 0, &["why", &digest, "--json"]).await;
    let pulls: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!(
        (pulls.as_array().unwrap().len(), &pulls[0]["from_source"]),
        (1, &(4 * MIB).into()),
        "{json}"
    );
    let other = said(&stage, 0, &["why", &format!("{repository}:older")]).await;
    assert!(other.starts_with("No node has pulled"), "{other}");
    let nothing = said(&stage, 0, &["why", "elsewhere/b"]).await;
    assert!(
        nothing.starts_with("No node has pulled elsewhere/b through darter"),
        "{nothing}"
    );

    let peers = said(&stage, 1, &["peers"]).await;
    let tasks = said(&stage, 1, &["tasks"]).await;
    assert!(
        peers.lines().count() == 4 && peers.contains("alive") && peers.contains("4.0 MiB"),
        "{peers}"
    );
    let names = peers
        .lines()
        .skip(1)
        .map(|line| line.split(' ').next().unwrap());
    assert_eq!(
        names.collect::<BTreeSet<_>>(),
        ["agent-1", "agent-2", "agent-3"].into(),
        "{peers}"
    );
    let row = |tasks: &str| {
        tasks
            .lines()
            .find(|line| line.contains(&digest[..19]))
            .unwrap_or_default()
            .to_owned()
    };
    let name = format!(
        "{}/{repository}:{}",
        stage.registry.address(),
        stage.image.tag()
    );
    assert!(
        row(&tasks).contains("100 %") && row(&tasks).ends_with(&name),
        "{tasks}"
    );
    // Query a node that has no piece of the layer.
    wait::until("the third agent knows who has the layer", async || {
        let row = row(&said(&stage, 2, &["tasks"]).await);
        row.contains(" 0 %") && row.ends_with(" 2")
    })
    .await;
    // Only image names may wrap in a terminal.
    let tasks = tasks
        .lines()
        .map(|line| line.strip_suffix(&name).unwrap_or(line));
    assert!(
        peers
            .lines()
            .chain(tasks)
            .all(|line| line.chars().count() <= 80),
        "{peers}"
    );

    // A closed pipe, as with `| head`, is not an error.
    for words in [
        &["status"][..],
        &["peers"],
        &["tasks"],
        &["why", "elsewhere/b"],
    ] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let mut command = command(program());
        command
            .args(words)
            .args(["--admin", &stage.agent(0).addresses().admin.to_string()])
            .stdout(writer)
            .stderr(Stdio::piped());
        let output = outside(command.spawn().unwrap().wait_with_output())
            .await
            .unwrap();
        assert!(
            output.status.success() && output.stderr.is_empty(),
            "{words:?}: {output:?}"
        );
    }

    stage.kill(2).await;
    let output = run(stage.agent(2), &["status"]).await;
    assert!(
        output.status.code() == Some(1)
            && String::from_utf8_lossy(&output.stderr).contains("no agent answers")
    );

    // The error names the configured admin port, if that is another one than the command has tried.
    let configured = stage.agent(2).addresses().admin;
    let tried = stage.agent(2).addresses().proxy;
    let mut status = command(program());
    status.args(["status", "--admin", &tried.to_string()]);
    status.env("DARTER_CONFIG", stage.agent(2).config_file());
    let error = String::from_utf8(outside(status.output()).await.unwrap().stderr).unwrap();
    assert!(error.contains(&format!("--admin {configured}")), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_explain_why_a_pull_saved_nothing() {
    let overrides = json!({"rules": [{"regex": "//other\\.example/"}]});
    let mut stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![4 * MIB],
        overrides,
        ..StagePlan::default()
    })
    .await;
    let image = format!(
        "{}/{}:{}",
        stage.registry.address(),
        stage.image.repository(),
        stage.image.tag()
    );
    let status = said(&stage, 0, &["status"]).await;
    assert!(
        status.contains("[+]clients ok: not connected yet"),
        "{status}"
    );
    let images = said(&stage, 0, &["images"]).await;
    assert!(images.contains("No node has pulled an image"), "{images}");
    stage.pull_all().await;
    let status = said(&stage, 0, &["status"]).await;
    let why = said(&stage, 0, &["why", &image]).await;
    for expected in [
        "\n0 % saved",
        "MiB bypassed darter.",
        "[+]requests ok",
        &format!("{image}: 4.0 MiB bypassed darter, because none of the `rules` matches"),
        "{regex: /blobs/sha256}",
    ] {
        assert!(status.contains(expected), "{expected} in {status}");
    }
    assert!(
        why.contains(": 4.0 MiB bypassed darter on agent-1")
            && why.contains("none of the `rules` matches"),
        "{why}"
    );

    // Remove the registry's CA.
    stage
        .restart(0, &[], |config| {
            for registry in config["registries"].as_object_mut().unwrap().values_mut() {
                registry["ca_file"] = serde_json::Value::Null;
            }
        })
        .await;
    is_ready(stage.agent(0)).await;
    let repository = stage.image.repository();
    let tag = stage.image.tag();
    assert!(
        stage
            .client(0)
            .pull(repository, tag, &TransferProgress::default())
            .await
            .is_err()
    );
    let status = said(&stage, 0, &["status"]).await;
    let why = said(&stage, 0, &["why", &image]).await;
    for text in [status, why] {
        assert!(
            text.contains("failed")
                && text.contains("a certificate of no trusted CA; name the CA's file"),
            "{text}"
        );
    }
    // This name resembles a URL with a secret.
    let client = stage.client(0);
    let progress = TransferProgress::default();
    assert!(client.pull("priv/app", "1", &progress).await.is_err());
    let image = format!("{}/priv/app:1", stage.registry.address());
    let why = said(&stage, 0, &["why", &image]).await;
    assert!(why.contains("a certificate of no trusted CA"), "{why}");
    let samples = samples(stage.agent(0)).await;
    assert!(samples["darter_misses_total{reason=\"Failed\"}"] > 0);
    assert_eq!(samples["darter_check_failing{check=\"requests\"}"], 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_send_the_token_and_other_clients_are_refused() {
    let mut stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![MIB],
        ..StagePlan::default()
    })
    .await;
    let file = stage.cluster.directory().join("admin-token");
    std::fs::write(&file, "0123456789abcdef\n").unwrap();
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
    stage
        .restart(0, &[], |config| config["admin"]["token_file"] = json!(file))
        .await;
    let agent = stage.agent(0);
    is_ready(agent).await;
    for path in [
        "/",
        "/page/page.js",
        "/api/v1/tasks?cluster=true",
        "/api/v1/pulls",
        "/api/v1/why?what=app",
        "/env",
        "/args",
        "/preheats/1",
    ] {
        let (status, said) = admin(agent, path).await.unwrap();
        assert!(
            status == StatusCode::UNAUTHORIZED && said.contains("admin.token_file"),
            "{path}: {said}"
        );
    }
    for (path, says) in [
        ("/livez", "ok\n"),
        ("/readyz", "ok\n"),
        ("/readyz?verbose", "ok\nfor more: "),
        ("/metrics", "# "),
    ] {
        let (status, said) = admin(agent, path).await.unwrap();
        assert!(
            status == StatusCode::OK && said.starts_with(says),
            "{path}: {said}"
        );
    }
    // This agent has no other member.
    let (_, report) = admin(agent, "/readyz?verbose").await.unwrap();
    let checks: Vec<&str> = report.lines().filter(|it| it.starts_with('[')).collect();
    let is_bare = |line: &&str| line.ends_with(" ok") || line.ends_with(": reason withheld");
    assert!(checks.iter().all(is_bare), "{report}");
    assert!(
        checks.contains(&"[-]members failed: reason withheld"),
        "{report}"
    );
    let file = file.to_str().unwrap();
    for words in [["status"], ["peers"], ["tasks"]] {
        let refused = run(agent, &words).await;
        let says = String::from_utf8_lossy(&refused.stderr);
        assert!(
            refused.status.code() == Some(1) && says.contains("--token-file"),
            "{says}"
        );
        said(&stage, 0, &[&words[..], &["--token-file", file]].concat()).await;
        // A user who can read the agent's configuration does not need `--token-file`.
        let mut command = command(program());
        command
            .args(words)
            .args(["--admin", &agent.addresses().admin.to_string()]);
        let found = command
            .env("DARTER_CONFIG", agent.config_file())
            .output()
            .await
            .unwrap();
        let says = String::from_utf8_lossy(&found.stdout);
        assert!(
            found.status.success() && (words != ["status"] || says.contains("[+]cache ok")),
            "{found:?}"
        );
    }
}

/// A client can put any character into a URL.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn control_characters_of_a_url_are_never_shown() {
    let overrides =
        json!({"registries": {"{host}": {"insecure_http": true}}, "rules": [{"regex": "/files/"}]});
    let stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![MIB],
        overrides,
        ..StagePlan::default()
    })
    .await;
    let source = stage
        .origin(|seen| serve(seen, &[7; 100_000], &[("etag", "\"1\"")]))
        .await;
    let path = "/files/\u{9b}2J\u{202e}txt.exe";
    assert_eq!(
        wire::get(&stage.way(0, source.address), path, &[])
            .await
            .whole()
            .await
            .len(),
        100_000
    );
    let host = format!("{}/...", source.address.ip());
    let hidden = |c: char| c != '\n' && c.is_control() || c == '\u{202e}';
    wait::until("the pull is told of", async || {
        let status = said(&stage, 0, &["status"]).await;
        assert!(!status.contains(hidden), "{status:?}");
        status.contains(&host)
    })
    .await;
    for words in [
        &["why", "files"][..],
        &["why", "txt.exe", "--json"],
        &["tasks"],
    ] {
        let text = said(&stage, 0, words).await;
        assert!(!text.contains(hidden), "{text:?}");
    }
    let log = log(stage.agent(0));
    assert!(log.contains(&host) && !log.contains(hidden), "{log:?}");
    let mut events = wire::get(&stage.admin_port(0), "/api/v1/events", &[]).await;
    let first = String::from_utf8(events.next().await.unwrap().unwrap().to_vec()).unwrap();
    assert!(
        first.contains(&host) && !first.contains(hidden),
        "{first:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_layer_that_bypasses_a_small_cache_fails_a_check_although_others_fit() {
    let stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![40 * MIB, MIB],
        // One part would fit, but a blob of two is not split.
        built_in_limits: BuiltInLimits {
            part_bytes: 20 * MIB,
            ..BuiltInLimits::DEFAULT
        },
        overrides: json!({"cache": {"max_size": "32MiB"}}),
        ..StagePlan::default()
    })
    .await;
    for layer in stage.image.layers() {
        stage.get(0, layer).await;
        let status = said(&stage, 0, &["status"]).await;
        assert!(status.contains("[-]requests"), "{status}");
    }
}
