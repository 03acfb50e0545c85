//! Successors that signals, commands and renewed files start.

use std::fs;
use std::process::Stdio;

use darter_demo::cluster::AgentProcess;
use rustix::process::Signal;
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::process::Child;

use crate::stage::{
    MIB, Stage, StagePlan, admin, command, is_ready, log, program, reconfigure, signal,
};
use crate::{wait, wire};

/// More than fits in the buffers of a client that does not read.
const LAYER_BYTES: u64 = 16 * MIB;

async fn stage() -> Stage {
    let plan = StagePlan {
        agents: 1,
        layers: vec![LAYER_BYTES],
        overrides: json!({"drain": "10m"}),
        ..StagePlan::default()
    };
    let mut stage = Stage::start(plan).await;
    stage.restart(0, &[("TAKE_OVER", "true")], |_| {}).await;
    is_ready(stage.agent(0)).await;
    stage
}

/// Starts a successor, and waits until it has taken over.
pub(super) async fn take_over(agent: &AgentProcess) -> Child {
    let mut command = command(program());
    command
        .args(["agent", "--take-over", "--config"])
        .arg(agent.config_file());
    command.stdout(Stdio::piped()).stderr(Stdio::null());
    let mut successor = command.spawn().unwrap();
    let mut lines = BufReader::new(successor.stdout.take().unwrap()).lines();
    let line = lines.next_line().await.unwrap();
    assert_eq!(line.unwrap(), "the new agent has taken over");
    successor
}

/// Plays a successor that dies once the agent has begun to make way. A kill could come too late.
async fn die_half_way(agent: &AgentProcess) {
    let socket = agent.cache_dir().join("handover");
    let mut stream = UnixStream::connect(socket).await.unwrap();
    for step in ["Ask", "Prepared"] {
        let message = json!({"Step": step}).to_string();
        stream.write_u32(message.len() as u32).await.unwrap();
        stream.write_all(message.as_bytes()).await.unwrap();
    }
    logs(agent, "handing over", 1).await;
}

pub(super) async fn health(agent: &AgentProcess) -> String {
    admin(agent, "/readyz?verbose").await.unwrap_or_default().1
}

async fn reports(agent: &AgentProcess, text: &str) {
    wait::until(text, async || health(agent).await.contains(text)).await;
}

async fn logs(agent: &AgentProcess, text: &str, count: usize) {
    wait::until(text, async || log(agent).matches(text).count() >= count).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_response_outlasts_a_mistaken_a_killed_and_a_good_successor() {
    let stage = stage().await;
    let agent = stage.agent(0);
    let layer = &stage.image.layers()[0];
    stage.get(0, layer).await;
    let unread = wire::get(&stage.through(0), &stage.blob_path(&layer.digest()), &[]).await;

    reconfigure(agent, |it| it["limits"] = json!({"uplaod": "1M"}));
    let mut reload = command(program());
    reload.args([
        "reload",
        &agent.process_id().unwrap().to_string(),
        "--handover-dir",
    ]);
    let credentials = tempfile::tempdir().unwrap();
    fs::write(credentials.path().join("secret"), "").unwrap();
    reload.env("CREDENTIALS_DIRECTORY", credentials.path());
    let reloaded = reload.arg(agent.cache_dir()).output().await.unwrap();
    assert!(!reloaded.status.success());
    let said = String::from_utf8_lossy(&reloaded.stderr);
    assert!(
        said.contains("if the secret has changed, run `systemctl restart"),
        "{said}"
    );
    reports(agent, "uplaod").await;

    reconfigure(agent, |it| it["limits"] = json!({}));
    die_half_way(agent).await;
    reports(agent, "has closed the connection during the hot restart").await;

    let _good = take_over(agent).await;
    assert!(!health(agent).await.contains("hand-over"));
    stage.get(0, layer).await;
    assert!(unread.whole().await == layer.read(0..LAYER_BYTES));
    assert_eq!(stage.sent(layer).body_bytes, LAYER_BYTES);
    let stat = format!("/proc/{}/stat", agent.process_id().unwrap());
    wait::until("the old process has ended", async || {
        fs::read_to_string(&stat).unwrap().contains(") Z ")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewed_token_takes_effect_by_itself_and_a_bad_one_does_not() {
    let stage = stage().await;
    let agent = stage.agent(0);
    let open_files = || {
        fs::read_dir(format!("/proc/{}/fd", agent.process_id().unwrap()))
            .unwrap()
            .count()
    };
    let open_before = open_files();
    let file = tempfile::NamedTempFile::new().unwrap();
    let health_for = async |token: &str| {
        let login = format!("Bearer {token}");
        let reply = wire::get(
            &stage.admin_port(0),
            "/readyz?verbose",
            &[("authorization", &login)],
        )
        .await;
        String::from_utf8_lossy(&reply.whole().await).into_owned()
    };
    let [first, second] = ["a", "b"].map(|it| it.repeat(16));
    fs::write(&file, &first).unwrap();
    reconfigure(agent, |it| it["admin"]["token_file"] = json!(file.path()));
    signal(agent.process_id(), Signal::HUP);
    logs(agent, "is in force", 1).await;

    // An edit that nobody has put into force is no part of a renewal.
    fs::write(agent.config_file(), "[").unwrap();
    fs::write(&file, "short").unwrap();
    wait::until("the bad file is reported", async || {
        health_for(&first).await.contains("16 characters")
    })
    .await;
    fs::write(&file, &second).unwrap();
    logs(agent, "is in force", 2).await;
    assert!(health_for(&first).await.contains("for more:"));
    let health = health_for(&second).await;
    assert!(
        !health.contains("for more:") && !health.contains("renewal"),
        "{health}"
    );
    wait::until("the replaced agents have closed their files", async || {
        open_files() <= open_before
    })
    .await;
}
