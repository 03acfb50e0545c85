//! Helpers to control and query one agent process.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Output, Stdio};

use darter_demo::cluster::{
    AgentProcess, command_without_user_env, disable_default_internet_servers,
};
use darter_tools::client::RegistryClient;
use darter_tracker::Digest;
use http::{HeaderMap, Method, StatusCode};
use rustix::process::{Pid, Signal, kill_process};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::process::Command;

use super::local::{is_paused, outside};
use crate::wait;

/// The binary under test.
pub(crate) fn program() -> PathBuf {
    PathBuf::from(env!("CARGO_BIN_EXE_darter"))
}

/// Builds a command without any `DARTER_` variables. The process is killed when its handle drops.
pub(crate) fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = command_without_user_env(program);
    command.stdin(Stdio::null()).kill_on_drop(true);
    command
}

/// Runs a subcommand against an agent.
pub(crate) async fn run(agent: &AgentProcess, words: &[&str]) -> Output {
    let mut command = command(program());
    command
        .args(words)
        .args(["--admin", &agent.addresses().admin.to_string()]);
    command.env("DOCKER_CONFIG", "/nonexistent");
    outside(command.output()).await.unwrap()
}

/// Sends a signal to a process of this test.
pub(crate) fn signal(process: Option<u32>, signal: Signal) {
    kill_process(Pid::from_raw(process.unwrap() as i32).unwrap(), signal).unwrap();
}

/// Returns the path of a complete blob in an agent's cache.
pub(crate) fn published(agent: &AgentProcess, digest: &Digest) -> PathBuf {
    let text = digest.to_string();
    let (algorithm, hex) = text.split_once(':').unwrap();
    agent
        .cache_dir()
        .join("blobs")
        .join(algorithm)
        .join(&hex[..2])
        .join(hex)
}

/// Sends a GET to the admin port.
pub(crate) async fn admin(agent: &AgentProcess, path: &str) -> Option<(StatusCode, String)> {
    let client = RegistryClient::direct(agent.addresses().admin, None);
    let reply = client
        .request(Method::GET, path, HeaderMap::new())
        .await
        .ok()?;
    Some((
        reply.status(),
        String::from_utf8_lossy(reply.body()).into_owned(),
    ))
}

/// Fetches JSON from the admin port.
pub(crate) async fn ask<T: DeserializeOwned>(agent: &AgentProcess, path: &str) -> T {
    let (status, json) = admin(agent, path).await.unwrap();
    assert_eq!(status, StatusCode::OK, "{path}: {json}");
    serde_json::from_str(&json).unwrap()
}

/// Returns the peer addresses of a blob's candidate homes. The first is the current home.
pub(crate) async fn homes(agent: &AgentProcess, blob: Digest) -> Vec<SocketAddr> {
    ask(agent, &format!("/api/v1/homes?digest={blob}")).await
}

/// Returns the holders of a blob that an agent knows, as peer address and quarters held.
pub(crate) async fn holders(agent: &AgentProcess, blob: Digest) -> BTreeMap<SocketAddr, u8> {
    let mut known: BTreeMap<String, BTreeMap<SocketAddr, u8>> =
        ask(agent, "/api/v1/holdings").await;
    known.remove(&blob.to_string()).unwrap_or_default()
}

/// A whole blob, in quarters.
pub(crate) const WHOLE: u8 = 4;

/// Waits until an agent reports ready, even if it knows no members.
pub(crate) async fn is_ready(agent: &AgentProcess) {
    wait::until("the agent is ready", async || {
        admin(agent, "/readyz").await.is_some_and(|it| it.0 == 200)
    })
    .await;
}

/// Returns all samples of `/metrics` by name and labels, rounded down.
pub(crate) async fn samples(agent: &AgentProcess) -> BTreeMap<String, u64> {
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

/// Sums the series of a metric. Returns 0 if there are none yet.
pub(crate) async fn metric(agent: &AgentProcess, name: &str) -> u64 {
    let samples = samples(agent).await;
    samples
        .iter()
        .filter(|(series, _)| *series == name || series.split('{').next() == Some(name))
        .map(|(_, value)| value)
        .sum()
}

/// Returns an agent's whole log.
pub(crate) fn log(agent: &AgentProcess) -> String {
    assert!(!is_paused(), "only a process has a log of its own");
    std::fs::read_to_string(agent.log_file()).unwrap_or_default()
}

/// Edits an agent's configuration file, which it reads at its next start.
pub(crate) fn reconfigure(agent: &AgentProcess, change: impl FnOnce(&mut Value)) {
    let text = std::fs::read_to_string(agent.config_file()).unwrap();
    let mut config: Value = serde_saphyr::from_str(&text).unwrap();
    change(&mut config);
    disable_default_internet_servers(&mut config);
    std::fs::write(
        agent.config_file(),
        serde_saphyr::to_string(&config).unwrap(),
    )
    .unwrap();
}
