//! One agent's process, and what it tells.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Output, Stdio};

use darter_tools::client::Client;
use darter_tools::demo::cluster::Agent;
use darter_tracker::Digest;
use http::{HeaderMap, Method, StatusCode};
use rustix::process::{Pid, Signal, kill_process};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::process::Command;

use crate::wait;

/// The binary under test.
pub(crate) fn program() -> PathBuf {
    PathBuf::from(env!("CARGO_BIN_EXE_darter"))
}

/// A program in an environment that tells agents nothing. It is killed with its handle.
pub(crate) fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in
        std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("DARTER_"))
    {
        command.env_remove(name);
    }
    command.stdin(Stdio::null()).kill_on_drop(true);
    command
}

/// Has a subcommand ask an agent.
pub(crate) async fn run(agent: &Agent, words: &[&str]) -> Output {
    let mut command = command(program());
    command
        .args(words)
        .args(["--admin", &agent.addresses().admin.to_string()]);
    command
        .env("DOCKER_CONFIG", "/nonexistent")
        .output()
        .await
        .unwrap()
}

/// Sends a signal to a process of this test.
pub(crate) fn signal(process: Option<u32>, signal: Signal) {
    kill_process(Pid::from_raw(process.unwrap() as i32).unwrap(), signal).unwrap();
}

/// Where a complete blob is kept.
pub(crate) fn published(agent: &Agent, digest: &Digest) -> PathBuf {
    let text = digest.to_string();
    let (algorithm, hex) = text.split_once(':').unwrap();
    agent
        .cache_dir()
        .join("blobs")
        .join(algorithm)
        .join(&hex[..2])
        .join(hex)
}

/// An answer of the admin port.
pub(crate) async fn admin(agent: &Agent, path: &str) -> Option<(StatusCode, String)> {
    let client = Client::direct(agent.addresses().admin, None);
    let reply = client
        .request(Method::GET, path, HeaderMap::new())
        .await
        .ok()?;
    Some((
        reply.status(),
        String::from_utf8_lossy(reply.body()).into_owned(),
    ))
}

/// What the admin port says in JSON.
pub(crate) async fn ask<T: DeserializeOwned>(agent: &Agent, path: &str) -> T {
    let (status, json) = admin(agent, path).await.unwrap();
    assert_eq!(status, StatusCode::OK, "{path}: {json}");
    serde_json::from_str(&json).unwrap()
}

/// The members that would coordinate a blob, by their addresses for peers; the first one does.
pub(crate) async fn homes(agent: &Agent, blob: Digest) -> Vec<SocketAddr> {
    ask(agent, &format!("/api/v1/homes?digest={blob}")).await
}

/// Who has a blob, as far as an agent has heard: how many quarters of it, by addresses for peers.
pub(crate) async fn holders(agent: &Agent, blob: Digest) -> BTreeMap<SocketAddr, u8> {
    let mut known: BTreeMap<String, BTreeMap<SocketAddr, u8>> =
        ask(agent, "/api/v1/holdings").await;
    known.remove(&blob.to_string()).unwrap_or_default()
}

/// In quarters: all of it.
pub(crate) const WHOLE: u8 = 4;

/// Waits until an agent says that it is ready, whomever it knows.
pub(crate) async fn is_ready(agent: &Agent) {
    wait::until("the agent is ready", async || {
        admin(agent, "/readyz").await.is_some_and(|it| it.0 == 200)
    })
    .await;
}

/// All samples of `/metrics`, by name with labels; rounded down.
pub(crate) async fn samples(agent: &Agent) -> BTreeMap<String, u64> {
    let (status, text) = admin(agent, "/metrics").await.unwrap_or_default();
    assert_eq!(
        status,
        StatusCode::OK,
        "{}: {}",
        agent.name(),
        agent.log_tail()
    );
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    lines
        .filter_map(|line| line.rsplit_once(' '))
        .map(|(name, value)| (name.to_owned(), value.parse::<f64>().unwrap() as u64))
        .collect()
}

/// The sum of a metric's series; 0 if it has none yet.
pub(crate) async fn metric(agent: &Agent, name: &str) -> u64 {
    let samples = samples(agent).await;
    samples
        .iter()
        .filter(|(series, _)| *series == name || series.split('{').next() == Some(name))
        .map(|(_, value)| value)
        .sum()
}

/// An agent's whole log.
pub(crate) fn log(agent: &Agent) -> String {
    std::fs::read_to_string(agent.log_file()).unwrap_or_default()
}

/// Changes an agent's configuration file, to be read at its next start.
pub(crate) fn reconfigure(agent: &Agent, change: impl FnOnce(&mut Value)) {
    let text = std::fs::read_to_string(agent.config_file()).unwrap();
    let mut config: Value = serde_saphyr::from_str(&text).unwrap();
    change(&mut config);
    std::fs::write(
        agent.config_file(),
        serde_saphyr::to_string(&config).unwrap(),
    )
    .unwrap();
}
