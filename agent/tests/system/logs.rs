//! The content and destination of the agent's log.

use std::os::unix::fs::MetadataExt as _;

use darter_common::sizes::BuiltInLimits;
use darter_testing::{ScriptedReply, right};
use rustix::process::Signal;
use serde_json::json;

use crate::stage::{LocalLog, MIB, Stage, StagePlan, admin, log, reconfigure, signal};
use crate::{wait, wire};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn journal_lines_carry_a_priority() {
    let mut stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![MIB],
        ..StagePlan::default()
    })
    .await;
    stage.agent_mut(0).stop().await;
    let before = log(stage.agent(0)).len();
    let file = std::fs::metadata(stage.agent(0).log_file()).unwrap();
    let stream = format!("{}:{}", file.dev(), file.ino());
    stage
        .restart(
            0,
            &[("JOURNAL_STREAM", &stream), ("DARTER_LOG", "Debug")],
            |_| {},
        )
        .await;
    stage.ready().await;
    let log = log(stage.agent(0));
    let (plain, weighed) = log.split_at(before);
    assert!(!plain.contains("<6>"), "{plain}");
    let lines = || weighed.lines();
    let weights = ["<4> WARN ", "<6> INFO ", "<7>DEBUG "];
    assert!(
        lines().all(|line| weights.iter().any(|weight| line.starts_with(weight))),
        "{weighed}"
    );
    assert!(
        lines().any(|line| line.starts_with("<6>") && line.contains("the agent runs")),
        "{weighed}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_goes_to_the_configured_file() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("logs").join("darter.log");
    let overrides = json!({"log_file": file});
    let stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![MIB],
        overrides,
        ..StagePlan::default()
    })
    .await;
    assert_eq!(log(stage.agent(0)), "");
    let said = std::fs::read_to_string(&file).unwrap();
    assert!(
        said.contains(" INFO the agent runs name=") && !said.contains('\u{1b}'),
        "{said}"
    );
}

/// `grep 'downloading piece'` shows whether the swarm was used. One more line summarises the whole
/// blob.
#[tokio::test(start_paused = true)]
async fn each_piece_is_logged_with_its_source() {
    let stage = Stage::start(StagePlan {
        layers: vec![2 * MIB],
        overrides: json!({"piece_size": "256KiB"}),
        ..StagePlan::default()
    })
    .await;
    let layer = stage.image.layers()[0].digest().to_string();
    let holder = stage.agent(0).addresses().peer.to_string();
    for (at, from, peer) in [
        (0, "100 % from the registry", "registry"),
        (1, "100 % from 1 peer", &holder),
    ] {
        let log = LocalLog::capture("info,darter_exchange::pull=debug");
        stage.pull([at]).await;
        stage.settled().await;
        let line = wait::within(wait::PATIENCE, "the pull is told of", async || {
            log.text()
                .lines()
                .find(|line| line.contains(&layer) && line.contains(" from_registry="))
                .map(str::to_owned)
        })
        .await;
        assert!(
            line.contains(" INFO ") && line.contains("demo/app 2.0 MiB in ") && line.contains(from),
            "{line}"
        );
        let log = log.text().replace('"', "");
        let pieces = log
            .lines()
            .filter(|line| line.contains("downloading piece"));
        let sources: std::collections::BTreeSet<_> = pieces
            .filter_map(|line| line.split("peer=").nth(1)?.split_whitespace().next())
            .collect();
        assert_eq!(sources, [peer].into());
        for piece in 0..8 {
            let line = format!("downloading piece task={layer} piece={piece} ");
            assert!(log.contains(&line), "{line}\n{log}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_file_in_parts_is_logged_with_the_reason_for_using_its_source() {
    let mut stage = Stage::start(StagePlan {
        overrides: json!({
            "registries": {"{host}": {"insecure_http": true}},
            "rules": [{"regex": "/files/"}],
            "piece_size": "256KiB",
        }),
        built_in_limits: BuiltInLimits {
            unsplit_file_bytes_max: 2 * MIB,
            part_bytes: MIB,
            ..BuiltInLimits::DEFAULT
        },
        ..StagePlan::default()
    })
    .await;
    let file = stage.image.layers()[0].read(0..4 * MIB);
    let source = stage
        .origin(move |seen| ScriptedReply::Say(right(seen, &file, &[("etag", "\"1\"")])))
        .await;
    let download = async |stage: &Stage, at, path, summary| {
        let log = LocalLog::capture("info");
        let way = stage.way(at, source.address);
        let body = wire::get(&way, path, &[]).await.whole().await;
        assert_eq!(body.len() as u64, 4 * MIB);
        wait::until("a summary", async || log.text().contains(" from_registry=")).await;
        assert!(log.text().contains(summary), "{}", log.text());
    };
    let other_size = |it: &mut serde_json::Value| it["piece_size"] = "512KiB".into();
    stage.restart(1, &[], other_size).await;
    stage.ready().await;
    download(&stage, 0, "/files/a", "from the registry task=").await;
    download(&stage, 1, "/files/a", "a different piece_size)").await;
    stage.stop(1).await;
    download(&stage, 0, "/files/b", "(no other member is known)").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sighup_reloads_the_configuration_without_stopping() {
    let stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![MIB],
        ..StagePlan::default()
    })
    .await;
    let agent = stage.agent(0);
    let process = agent.process_id();
    let told = async |what: &str| {
        let count = || log(agent).matches(what).count();
        let before = count();
        signal(process, Signal::HUP);
        wait::until(what, async || count() > before).await;
    };
    told("all of it is in force").await;
    reconfigure(agent, |config| config["log"] = "debug".into());
    told("all of it is in force").await;
    stage.pull_all().await;
    wait::until("more is logged", async || log(agent).contains("DEBUG")).await;
    reconfigure(agent, |config| config["verify"] = "before_stream".into());
    told("all of it is in force").await;
    let good = std::fs::read(agent.config_file()).unwrap();
    std::fs::write(agent.config_file(), "verify: [never").unwrap();
    told("the agent goes on with its earlier configuration").await;
    wait::until("the problem is told", async || {
        log(agent).contains("darter.yaml:1:")
    })
    .await;
    std::fs::write(agent.config_file(), good).unwrap();
    stage.pull_all().await;
    assert_eq!(admin(agent, "/readyz").await.unwrap().0, 200);
    assert_eq!(agent.process_id(), process);
}

#[tokio::test(start_paused = true)]
async fn a_failed_request_names_the_task_of_its_pull() {
    let stage = Stage::start(StagePlan {
        overrides: json!({"registries": {"{host}": {"insecure_http": true}}}),
        ..StagePlan::default()
    })
    .await;
    let digest = stage.image.layers()[0].digest().to_string();
    let reported = digest.clone();
    let registry = stage
        .origin(move |seen| {
            let headers = [("docker-content-digest", reported.as_str())];
            ScriptedReply::Say(right(seen, &[0; 1000], &headers))
        })
        .await;
    let log = LocalLog::capture("warn");
    let way = stage.way(0, registry.address);
    wire::get(&way, &format!("/v2/a/blobs/{digest}"), &[]).await;
    let log = log.text();
    let task = format!("task={}}}", &digest[.."sha256:".len() + 12]);
    for span in ["request{", "pull{"] {
        let is_named = |line: &str| line.contains(span) && line.contains(&task);
        assert!(log.lines().any(is_named), "{span}{task}\n{log}");
    }
}
