//! Runs several agent processes on this machine, each with its own addresses, configuration and
//! cache.
//!
//! They run the real binary over real sockets. All their files are in one directory, which is
//! removed with the cluster.

use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use base64::Engine as _;
use tempfile::TempDir;
use tokio::time::Instant;

use super::authority::CertificateAuthority;

mod address;
mod agent;
mod config;

pub use address::{Addresses, Subnet};
pub use agent::{AgentProcess, AgentTraffic, command_without_user_env};
use config::AgentConfig;
pub use config::disable_default_internet_servers;

/// The limit on the agents in a cluster. Larger clusters need the simulator in `chaos-tests/sim`.
pub const AGENTS_MAX: usize = 64;

/// The length of the cluster secret, the minimum that an agent accepts.
const SECRET_BYTES: usize = darter_swarm::identity::SECRET_BYTES_MIN;

/// The polling interval for readiness. The request is local, and startup takes about a second.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Readable and writable by the owner only.
const PRIVATE_MODE: u32 = 0o600;
/// Readable by all: certificates and configurations.
const PUBLIC_MODE: u32 = 0o644;

/// The options for a cluster.
#[derive(Debug)]
pub struct ClusterOptions {
    /// The number of agents, 1 to [`AGENTS_MAX`].
    pub agent_count: usize,
    /// The `darter` binary.
    pub program: PathBuf,
    /// The registry that the agents trust, and whose TLS they intercept.
    pub registry: UpstreamRegistry,
    /// Settings merged into every agent's configuration, or `null`.
    pub config_overrides: serde_json::Value,
}

/// A registry as it appears in the agents' configuration.
#[derive(Clone, Debug)]
pub struct UpstreamRegistry {
    /// The registry's address.
    pub address: SocketAddr,
    /// The PEM certificate of its CA, or `None` for plain HTTP.
    pub authority_pem: Option<String>,
}

/// Running agents. Dropping the cluster kills them; [`LocalCluster::stop`] stops them gracefully.
#[derive(Debug)]
pub struct LocalCluster {
    // Declared before the directory, so that the agents are killed before it is removed.
    agents: Vec<AgentProcess>,
    directory: TempDir,
}

impl LocalCluster {
    /// Writes the agents' files and starts their processes. The agents get loopback addresses in
    /// `subnet`.
    ///
    /// # Errors
    /// Fails if a file, a port or the binary is unavailable. [`LocalCluster::wait_until_ready`]
    /// detects later failures.
    pub fn start(options: &ClusterOptions, subnet: &Subnet) -> anyhow::Result<Self> {
        let mut cluster = Self::prepare(options, subnet)?;
        cluster
            .agents
            .iter_mut()
            .try_for_each(AgentProcess::start)?;
        Ok(cluster)
    }

    /// Writes the agents' files, without starting their processes.
    ///
    /// # Errors
    /// Fails if a file or a port is unavailable.
    pub fn prepare(options: &ClusterOptions, subnet: &Subnet) -> anyhow::Result<Self> {
        if !(1..=AGENTS_MAX).contains(&options.agent_count) {
            bail!(
                "cannot start {} agents: the range is 1 to {AGENTS_MAX}",
                options.agent_count
            );
        }
        let directory = tempfile::Builder::new().prefix("darter-demo-").tempdir();
        let directory = directory
            .with_context(|| format!("cannot write {}", std::env::temp_dir().display()))?;
        // No agent gets the registry's port number, because on some hosts the agents and the
        // registry all share 127.0.0.1.
        let addresses =
            subnet.agent_addresses(options.agent_count, options.registry.address.port());
        let addresses = addresses.context("cannot find addresses for the agents")?;
        let secret_file = directory.path().join("secret");
        create_file(&secret_file, &generate_secret()?, PRIVATE_MODE)?;
        let mut ca_file = None;
        if let Some(pem) = &options.registry.authority_pem {
            let path = directory.path().join("registry-ca.crt");
            create_file(&path, pem, PUBLIC_MODE)?;
            ca_file = Some(path);
        }
        let mut cluster = Self {
            agents: Vec::with_capacity(options.agent_count),
            directory,
        };
        for (own_addresses, number) in addresses.iter().zip(1..) {
            let name = format!("agent-{number}");
            let agent_dir = cluster.directory.path().join(&name);
            std::fs::create_dir(&agent_dir)
                .with_context(|| format!("cannot write {}", agent_dir.display()))?;
            let only_permitted_host = options.registry.address.ip().to_string();
            let interception_ca =
                CertificateAuthority::new(&format!("{name} hijack"), &[&only_permitted_host])?;
            create_file(
                &agent_dir.join("hijack.crt"),
                interception_ca.certificate_pem(),
                PUBLIC_MODE,
            )?;
            create_file(
                &agent_dir.join("hijack.key"),
                interception_ca.key_pem(),
                PRIVATE_MODE,
            )?;
            let config = AgentConfig {
                name: &name,
                directory: &agent_dir,
                secret_file: &secret_file,
                own_addresses,
                all_agent_addresses: &addresses,
                registry: options.registry.address,
                ca_file: ca_file.as_deref(),
                overrides: &options.config_overrides,
            };
            let yaml = config.yaml().context("cannot render a configuration")?;
            create_file(&agent_dir.join("darter.yaml"), &yaml, PUBLIC_MODE)?;
            let agent = AgentProcess::new(
                name,
                *own_addresses,
                agent_dir,
                options.program.clone(),
                interception_ca.client_config()?,
            );
            cluster.agents.push(agent);
        }
        Ok(cluster)
    }

    /// Waits until every agent is ready and knows all the others.
    ///
    /// # Errors
    /// Fails if an agent exits or is not ready within `timeout`.
    pub async fn wait_until_ready(&mut self, timeout: Duration) -> anyhow::Result<()> {
        let deadline = Instant::now() + timeout;
        let member_count = self.agents.len() as u64;
        for agent in &mut self.agents {
            loop {
                agent.fail_if_exited()?;
                let result =
                    tokio::time::timeout_at(deadline, agent.fail_unless_joined(member_count)).await;
                // `missing` says what the agent still lacks to be ready.
                let Err(missing) = result.unwrap_or_else(|_| bail!("it does not answer")) else {
                    break;
                };
                if Instant::now() >= deadline {
                    bail!(
                        "{} was not ready after {timeout:?}: {missing}\n{}",
                        agent.name(),
                        agent.log_tail()
                    );
                }
                tokio::time::sleep(READY_POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Returns the agents in the order of their numbers, from `agent-1`.
    #[must_use]
    pub fn agents(&self) -> &[AgentProcess] {
        &self.agents
    }

    /// Returns an agent to kill or restart. Index 0 is `agent-1`.
    pub fn agent_mut(&mut self, index: usize) -> Option<&mut AgentProcess> {
        self.agents.get_mut(index)
    }

    /// Returns the directory with the files of all agents.
    #[must_use]
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Stops all agents, kills any that do not exit within `agent::STOP_TIMEOUT`, and removes their
    /// files.
    ///
    /// # Errors
    /// Fails if the files cannot be removed.
    pub async fn stop(mut self) -> io::Result<()> {
        futures_util::future::join_all(self.agents.iter_mut().map(AgentProcess::stop)).await;
        self.directory.close()
    }
}

/// Generates a cluster secret, in the format of the file that the setting `secret_file` names.
fn generate_secret() -> anyhow::Result<String> {
    let mut bytes = [0; SECRET_BYTES];
    aws_lc_rs::rand::fill(&mut bytes)
        .map_err(|_| anyhow!("the system's random number generator failed"))?;
    Ok(base64::engine::general_purpose::STANDARD.encode(bytes) + "\n")
}

/// Writes a new file with the Unix permissions `mode`. Fails if the file exists.
fn create_file(path: &Path, text: &str, mode: u32) -> anyhow::Result<()> {
    let file = std::fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(path);
    let written = file.and_then(|mut file| file.write_all(text.as_bytes()));
    written.with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests;
