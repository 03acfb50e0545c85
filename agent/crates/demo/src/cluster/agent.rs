//! Starts, queries, stops and kills one agent process.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use bytes::Bytes;
use http::{HeaderMap, Method, StatusCode};
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;
use tokio::process::{Child, Command};

use super::Addresses;
use darter_tools::client::RegistryClient;

/// The time allowed for an agent to exit after SIGTERM. It exceeds the `drain` of 4 s that the
/// demo's configuration sets.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// How much of the end of an agent's log is shown when the agent fails.
const LOG_TAIL_BYTES: u64 = 4096;

/// The response of `/api/v1/sources`: where an agent's blob bytes came from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct AgentTraffic {
    /// The bytes from registries.
    pub registry_bytes: u64,
    /// The bytes from each peer. The key is the address at which it listens for other members.
    #[serde(default)]
    pub peers: BTreeMap<String, u64>,
}

/// An agent of the demo's cluster. It is killed when dropped.
#[derive(Debug)]
pub struct AgentProcess {
    name: String,
    addresses: Addresses,
    /// The directory with this agent's configuration, CA, cache and log.
    directory: PathBuf,
    /// The darter binary.
    program: PathBuf,
    client_tls_config: Arc<rustls::ClientConfig>,
    child: Option<Child>,
}

impl AgentProcess {
    pub(super) fn new(
        name: String,
        addresses: Addresses,
        directory: PathBuf,
        program: PathBuf,
        client_tls_config: Arc<rustls::ClientConfig>,
    ) -> Self {
        Self {
            name,
            addresses,
            directory,
            program,
            client_tls_config,
            child: None,
        }
    }

    /// Returns the name, such as `agent-1`.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the listen addresses.
    #[must_use]
    pub fn addresses(&self) -> &Addresses {
        &self.addresses
    }

    /// Returns a TLS client configuration that trusts the CA with which this agent intercepts TLS.
    #[must_use]
    pub fn client_tls_config(&self) -> Arc<rustls::ClientConfig> {
        Arc::clone(&self.client_tls_config)
    }

    /// Returns the path of the configuration file.
    #[must_use]
    pub fn config_file(&self) -> PathBuf {
        self.directory.join("darter.yaml")
    }

    /// Returns the cache directory.
    #[must_use]
    pub fn cache_dir(&self) -> PathBuf {
        self.directory.join("cache")
    }

    /// Returns the file that collects stdout and stderr across restarts.
    #[must_use]
    pub fn log_file(&self) -> PathBuf {
        self.directory.join("log")
    }

    /// Returns the process ID, or `None` if the agent is stopped.
    #[must_use]
    pub fn process_id(&self) -> Option<u32> {
        self.child.as_ref().and_then(Child::id)
    }

    /// Starts the process, or restarts it after [`AgentProcess::stop`] or [`AgentProcess::kill`].
    ///
    /// # Errors
    /// Fails if the log cannot be opened or the binary cannot be run.
    pub fn start(&mut self) -> anyhow::Result<()> {
        self.start_with(&[])
    }

    /// Starts the process with additional environment variables.
    ///
    /// # Errors
    /// As [`AgentProcess::start`].
    pub fn start_with(&mut self, environment: &[(&str, &str)]) -> anyhow::Result<()> {
        let path = self.log_file();
        let log = File::options()
            .create(true)
            .append(true)
            .open(&path)
            .and_then(|log| Ok((log.try_clone()?, log)));
        let (stdout, stderr) = log.with_context(|| format!("cannot write {}", path.display()))?;
        let mut command = command_without_user_env(&self.program);
        command.arg("agent").arg("--config").arg(self.config_file());
        // The user's log filter is the only one of the user's `DARTER_` variables that the agents
        // inherit.
        command.envs(std::env::var_os("DARTER_LOG").map(|filter| ("DARTER_LOG", filter)));
        command.envs(environment.iter().copied());
        command
            .stdin(Stdio::null())
            .stdout(stdout)
            .stderr(stderr)
            .kill_on_drop(true);
        self.child = Some(
            command
                .spawn()
                .with_context(|| format!("cannot run {}", self.program.display()))?,
        );
        Ok(())
    }

    /// Sends SIGTERM and waits for the process, killing it after `STOP_TIMEOUT`.
    pub async fn stop(&mut self) {
        let Some(child) = &mut self.child else { return };
        // The signal cannot hit another process, because the ID is not reused until this one is
        // reaped.
        if let Some(id) = child
            .id()
            .and_then(|id| i32::try_from(id).ok())
            .and_then(Pid::from_raw)
        {
            // A failure is ignored, because a process that does not exit is killed below.
            let _ = kill_process(id, Signal::TERM);
        }
        if tokio::time::timeout(STOP_TIMEOUT, child.wait())
            .await
            .is_err()
        {
            tracing::warn!(
                agent = self.name,
                "killing an agent that did not exit in time"
            );
        }
        self.kill().await;
    }

    /// Sends SIGKILL, which simulates a crash, and waits for the process.
    pub async fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            // This only fails if the process has already exited.
            let _ = child.kill().await;
        }
    }

    pub(super) fn fail_if_exited(&mut self) -> anyhow::Result<()> {
        let exit_status = self
            .child
            .as_mut()
            .and_then(|child| child.try_wait().ok().flatten());
        match exit_status {
            Some(status) => bail!(
                "{} ended by itself: {status}\n{}",
                self.name,
                self.log_tail()
            ),
            None => Ok(()),
        }
    }

    /// Checks that the agent is ready, and that the number of members that it knows is `members`,
    /// including itself.
    pub(super) async fn fail_unless_joined(&self, members: u64) -> anyhow::Result<()> {
        self.admin_get("/readyz").await?;
        match self.metric("darter_members").await? {
            count if count == members => Ok(()),
            count => bail!("it knows {count} of {members} members"),
        }
    }

    /// Returns the value of an unlabelled counter or gauge in `/metrics`.
    ///
    /// # Errors
    /// Fails if the request fails or the metric is missing.
    pub async fn metric(&self, name: &str) -> anyhow::Result<u64> {
        const PATH: &str = "/metrics";
        let body = self.admin_get(PATH).await?;
        let value = sample_value(&String::from_utf8_lossy(&body), name);
        value.ok_or_else(|| self.request_error(PATH, format!("{name} is missing")))
    }

    /// Returns where the agent's blob bytes came from.
    ///
    /// # Errors
    /// Fails if the request fails or the response is invalid.
    pub async fn traffic(&self) -> anyhow::Result<AgentTraffic> {
        const PATH: &str = "/api/v1/sources";
        let body = self.admin_get(PATH).await?;
        serde_json::from_slice(&body).map_err(|error| self.request_error(PATH, error))
    }

    /// Returns the last lines of the log.
    #[must_use]
    pub fn log_tail(&self) -> String {
        tail(&self.log_file()).unwrap_or_else(|error| format!("(no log: {error})"))
    }

    /// Returns the body of a successful GET at the agent's admin port.
    async fn admin_get(&self, path: &str) -> anyhow::Result<Bytes> {
        // `RegistryClient::request` works with any HTTP server.
        let tls = None;
        let client = RegistryClient::direct(self.addresses.admin, tls);
        let reply = client.request(Method::GET, path, HeaderMap::new()).await;
        let reply = reply.map_err(|error| self.request_error(path, error))?;
        match reply.status() {
            StatusCode::OK => Ok(reply.into_body()),
            status => Err(self.request_error(path, status)),
        }
    }

    fn request_error(&self, path: &str, reason: impl std::fmt::Display) -> anyhow::Error {
        anyhow!("{} does not answer {path}: {reason}", self.name)
    }
}

/// Returns the value of the unlabelled metric `name` in OpenMetrics text.
fn sample_value(text: &str, name: &str) -> Option<u64> {
    let value = text
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
    value.split(' ').next()?.parse().ok()
}

/// Returns the last [`LOG_TAIL_BYTES`] of a file. If the file is longer, the first of several lines
/// is left out, because it may be incomplete.
fn tail(path: &Path) -> std::io::Result<String> {
    let mut file = File::open(path)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(LOG_TAIL_BYTES)))?;
    let mut bytes = Vec::new();
    file.take(LOG_TAIL_BYTES).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    let is_truncated = length > LOG_TAIL_BYTES;
    // Drop the partial first line.
    let text = if is_truncated {
        text.split_once('\n')
            .map_or(text.as_ref(), |(_, rest)| rest)
    } else {
        text.as_ref()
    };
    Ok(text.trim_end().to_owned())
}

/// Creates a command that does not inherit the variables with which the user may have configured an
/// installed agent, a model hub or an HTTP proxy.
pub fn command_without_user_env(program: impl AsRef<std::ffi::OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        let upper = name.to_string_lossy().to_uppercase();
        if upper.starts_with("DARTER_") || upper.starts_with("HF_") || upper.ends_with("_PROXY") {
            command.env_remove(name);
        }
    }
    command
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_found_by_their_whole_name() {
        let text = "# HELP darter_members Live members.\n# TYPE darter_members gauge\ndarter_members 3\n\
             darter_members_max 9\ndarter_pieces_total{source=\"Peer\"} 4\ndarter_x_bytes_total 7 \
             123.4\n# EOF\n";
        assert_eq!(sample_value(text, "darter_members"), Some(3));
        assert_eq!(sample_value(text, "darter_x_bytes_total"), Some(7));
        assert_eq!(sample_value(text, "darter_pieces_total"), None);
        assert_eq!(sample_value(text, "darter"), None);
        // Parse the agent's real output too, so that this test notices a change of its format.
        let metrics = darter_metrics::Metrics::default();
        metrics.members.set(5);
        metrics.registry_bytes.inc_by(1 << 40);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, metrics.exposition()).unwrap();
        assert_eq!(sample_value(&text, "darter_members"), Some(5));
        assert_eq!(
            sample_value(&text, "darter_registry_received_bytes_total"),
            Some(1 << 40)
        );
    }

    #[test]
    fn traffic_is_read_with_and_without_peers() {
        let traffic: AgentTraffic =
            serde_json::from_str(r#"{"registry_bytes": 5, "peers": {"127.0.0.1:1": 7}}"#).unwrap();
        assert_eq!(
            (traffic.registry_bytes, traffic.peers["127.0.0.1:1"]),
            (5, 7)
        );
        let traffic: AgentTraffic = serde_json::from_str(r#"{"registry_bytes": 5}"#).unwrap();
        assert!(traffic.peers.is_empty());
    }

    #[test]
    fn a_log_tail_is_short_and_starts_with_a_whole_line() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        std::fs::write(&path, "one\ntwo\n").unwrap();
        assert_eq!(tail(&path).unwrap(), "one\ntwo");
        let long: String = (0..10_000).map(|at| format!("line {at}\n")).collect();
        std::fs::write(&path, long).unwrap();
        let tail = tail(&path).unwrap();
        assert!(tail.starts_with("line ") && tail.ends_with("line 9999"));
        assert!(tail.len() as u64 <= LOG_TAIL_BYTES);
    }
}
