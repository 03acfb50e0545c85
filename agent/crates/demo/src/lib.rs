//! `darter demo`: shows a swarm at work on one machine.
//!
//! This crate is internal: its items may change in any release.
//!
//! It runs a small registry and several agent processes on loopback. Clients pull one image through
//! all agents at once, and then again. The report shows where the data came from and whether it was
//! correct.
//!
//! The agents run this same binary. Tests can reuse [`registry`], [`image`] and [`cluster`]. The
//! pulls use [`darter_tools::client`]. `authority` creates the CAs for TLS.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use darter_common::readable::error_chain;
use darter_tools::client::{RegistryClient, TransferProgress};
use darter_tools::progress::DisplayMode;
use darter_tools::signals::stop_signal;
use futures_util::future::{LocalBoxFuture, try_join_all};
use tokio::sync::Barrier;
use tokio_util::task::AbortOnDropHandle;

pub mod authority;
pub mod cluster;
pub mod image;
mod progress;
pub mod registry;
mod report;

use authority::CertificateAuthority;
use cluster::{AgentProcess, AgentTraffic, LocalCluster, Subnet, UpstreamRegistry};
use image::DemoImage;
use progress::DemoProgress;
use registry::{DemoRegistry, RegistryStats};
use report::{AgentReport, DemoReport, PullResult};

/// The default image size: 160 MiB, in layers from 300 KiB to 96 MiB.
pub const DEFAULT_IMAGE_BYTES: u64 = 160 << 20;

/// The time allowed for the agents to find each other. One second is typical, but discovery's first
/// round can take three seconds, and the machine may be busy.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// The time allowed for the counters of the registry and the agents to agree. The counters are
/// updated slightly after the last byte has been transferred.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(2);

/// The interval at which the counters are polled during `SETTLE_TIMEOUT`.
const SETTLE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The disk space needed beyond the caches, for journals, logs and file system overhead.
const DISK_OVERHEAD_BYTES: u64 = 64 << 20;

/// With `--stay` (`DemoOptions::leaves_agents_running`), the time that the user has to open the
/// first agent's web page before the pulls begin.
const OPEN_PAGE_DELAY: Duration = Duration::from_secs(5);

/// With `--stay`, the registry limits each layer to the rate at which the whole image would take
/// this many seconds. The largest layer then takes about twenty seconds, which is long enough to
/// watch.
const SLOW_PULL_SECONDS: u64 = 32;

/// The error for a panicked Tokio task, which is a bug.
const TASK_PANICKED: &str = "a task of the demo panicked";

/// The demo's options.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DemoOptions {
    /// The number of agents, 1 to [`cluster::AGENTS_MAX`].
    pub agents: usize,
    /// The approximate image size. The layers differ in size, and keep their proportions at any
    /// image size.
    pub size_bytes: u64,
    /// Print only one JSON object and any errors.
    pub json: bool,
    /// Pull slowly and leave the agents running until Ctrl-C, so that their web pages can be
    /// viewed. This is the flag `--stay`.
    pub leaves_agents_running: bool,
}

impl Default for DemoOptions {
    fn default() -> Self {
        Self {
            agents: 3,
            size_bytes: DEFAULT_IMAGE_BYTES,
            json: false,
            leaves_agents_running: false,
        }
    }
}

/// The demo could not produce or print its report, or could not remove its files.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct DemoError(#[from] anyhow::Error);

/// Runs the demo and prints the table or JSON object to stdout. Returns whether all checks passed.
///
/// # Errors
/// Fails if no report could be produced or printed, or the agents' files cannot be removed. The
/// agents are stopped in every case.
pub fn run(options: DemoOptions) -> LocalBoxFuture<'static, Result<bool, DemoError>> {
    Box::pin(async move {
        let is_quiet = options.json;
        let display_mode = DisplayMode::choose(is_quiet);
        let mut interrupted = std::pin::pin!(stop_signal().context("cannot wait for signals")?);
        let mut cluster = None;
        let report = tokio::select! {
            report = start_and_measure(options, display_mode, &mut cluster) => report,
            () = &mut interrupted => Err(anyhow!("interrupted")),
        };
        // A failed check could be any agent's fault, so all logs are shown. If an agent exits or is
        // not ready in time, the error itself includes that agent's log.
        if report
            .as_ref()
            .is_ok_and(|report| !report.all_checks_passed())
        {
            for agent in cluster.iter().flat_map(LocalCluster::agents) {
                let _ = writeln!(
                    std::io::stderr(),
                    "last log lines of {}:\n{}",
                    agent.name(),
                    agent.log_tail()
                );
            }
        }
        let outcome = report.and_then(|report| print_report(&report, options.json));
        if let Some(cluster) = cluster {
            // With `--stay`, the agents keep running after any report, even one with failed checks.
            if options.leaves_agents_running && outcome.is_ok() {
                print_page_address(&cluster, display_mode);
                print_progress_message(display_mode, "The agents keep running until Ctrl-C.");
                interrupted.await;
            }
            cluster
                .stop()
                .await
                .context("cannot remove the agents' files")?;
        }
        Ok(outcome?)
    })
}

/// Prints the table or the JSON object, and returns whether all checks passed.
fn print_report(report: &DemoReport, is_json: bool) -> anyhow::Result<bool> {
    let text = if is_json {
        for problem in report.problems() {
            let _ = writeln!(std::io::stderr(), "WRONG: {problem}");
        }
        report.json() + "\n"
    } else {
        report.to_string()
    };
    std::io::stdout()
        .write_all(text.as_bytes())
        .context("cannot write the report")?;
    Ok(report.all_checks_passed())
}

/// Prints the address of the first agent's web page. The address ends its line, so that a terminal
/// does not take punctuation for a part of the link.
fn print_page_address(cluster: &LocalCluster, display_mode: DisplayMode) {
    if let Some(agent) = cluster.agents().first() {
        let name = agent.name();
        let admin = agent.addresses().admin;
        let text = format!(
            "\nThe live page of {name}: http://{admin}/\n\
             To try in another terminal:\n    \
             darter status --cluster --admin {admin}\n    \
             darter why demo/app --admin {admin}"
        );
        print_progress_message(display_mode, &text);
    }
}

/// Starts the registry and the agents, and measures their pulls. The cluster is stored in
/// `started_cluster`, so that the caller can stop it even after a failure or an interruption.
async fn start_and_measure(
    options: DemoOptions,
    display_mode: DisplayMode,
    started_cluster: &mut Option<LocalCluster>,
) -> anyhow::Result<DemoReport> {
    check_free_space(&options)?;
    let program = std::env::current_exe().context("cannot find this program's executable")?;
    print_progress_message(display_mode, "generating an image with five layers");
    let image = tokio::task::spawn_blocking(move || DemoImage::demo(options.size_bytes))
        .await
        .context(TASK_PANICKED)?;
    let subnet = Subnet::claim().context("cannot find loopback addresses")?;
    let host = subnet.registry_ip().to_string();
    let authority = CertificateAuthority::new("darter demo registry", &[&host])?;
    let registry_options = registry::RegistryOptions {
        listen: SocketAddr::new(subnet.registry_ip(), 0),
        tls: Some(authority.server_config(&host)?),
        blob_bytes_per_second: NonZeroU64::new(options.size_bytes / SLOW_PULL_SECONDS)
            .filter(|_| options.leaves_agents_running),
        ..registry::RegistryOptions::default()
    };
    let registry = DemoRegistry::start(std::slice::from_ref(&image), registry_options).await?;
    let upstream = UpstreamRegistry {
        address: registry.address(),
        authority_pem: Some(authority.certificate_pem().to_owned()),
    };
    print_progress_message(
        display_mode,
        &format!(
            "registry at https://{}, starting {} agents",
            registry.address(),
            options.agents
        ),
    );
    let cluster_options = cluster::ClusterOptions {
        agent_count: options.agents,
        program,
        registry: upstream,
        config_overrides: serde_json::Value::Null,
    };
    let cluster = started_cluster.insert(LocalCluster::start(&cluster_options, &subnet)?);
    cluster.wait_until_ready(READY_TIMEOUT).await?;
    if options.leaves_agents_running {
        print_page_address(cluster, display_mode);
        let seconds = OPEN_PAGE_DELAY.as_secs();
        let text = format!(
            "Open it now. The pulls begin in {seconds} s, from a registry that is slow on purpose.\n"
        );
        print_progress_message(display_mode, &text);
        tokio::time::sleep(OPEN_PAGE_DELAY).await;
    }
    let report = measure_pulls(cluster, &registry, &image, display_mode).await;
    registry.stop().await;
    report
}

/// Pulls with empty caches (cold) and again with full ones (warm), and collects the counters.
async fn measure_pulls(
    cluster: &LocalCluster,
    registry: &DemoRegistry,
    image: &DemoImage,
    display_mode: DisplayMode,
) -> anyhow::Result<DemoReport> {
    let agents = cluster.agents();
    let address = registry.address();
    print_progress_message(
        display_mode,
        &format!(
            "pulling {}:{} through every agent at once",
            image.repository(),
            image.tag()
        ),
    );
    let cold = pull_through_all(agents, address, image, display_mode).await?;
    let (traffic, registry_after_cold) = settled_counters(agents, registry).await?;
    print_progress_message(display_mode, "pulling again");
    let warm = pull_through_all(agents, address, image, display_mode).await?;
    let (_, registry_after_warm) = settled_counters(agents, registry).await?;
    let reports = agents.iter().zip(traffic).zip(cold.into_iter().zip(warm));
    let reports = reports.map(|((agent, received), (cold, warm))| AgentReport {
        name: agent.name().to_owned(),
        registry_bytes: received.registry_bytes,
        peer_bytes: rekey_by_name(agents, received.peers),
        cold,
        warm,
    });
    Ok(DemoReport {
        agents: reports.collect(),
        image_bytes: image.blob_bytes(),
        registry_bytes: registry_after_cold.blob_bytes(),
        aborted_responses: registry_after_cold.unfinished_blob_gets(),
        warm_registry_bytes: registry_after_warm.blob_bytes() - registry_after_cold.blob_bytes(),
    })
}

/// Pulls `image` through all `agents` at once, each in its own Tokio task. Returns the outcomes in
/// agent order.
async fn pull_through_all(
    agents: &[AgentProcess],
    registry: SocketAddr,
    image: &DemoImage,
    display_mode: DisplayMode,
) -> anyhow::Result<Vec<PullResult>> {
    let transfers: Vec<Arc<TransferProgress>> = agents.iter().map(|_| Arc::default()).collect();
    let start_barrier = Arc::new(Barrier::new(agents.len()));
    let pulls = agents.iter().zip(&transfers).map(|(agent, transfer)| {
        // The client addresses the registry itself, as opposed to a mirror, with the agent as its
        // HTTP proxy. It trusts the CA of the agent's TLS interception.
        let client = RegistryClient::direct(registry, Some(agent.client_tls_config()))
            .with_proxy(agent.addresses().proxy);
        let repository = image.repository().to_owned();
        let tag = image.tag().to_owned();
        let start_barrier = Arc::clone(&start_barrier);
        let transfer = Arc::clone(transfer);
        AbortOnDropHandle::new(tokio::spawn(async move {
            start_barrier.wait().await;
            let started = Instant::now();
            let pulled = client.pull(&repository, &tag, &transfer).await;
            PullResult {
                elapsed: started.elapsed(),
                failure: pulled.err().map(|error| error_chain(&error)),
            }
        }))
    });
    // Collect first, so that all pulls start before any is awaited.
    let pulls: Vec<_> = pulls.collect();
    let names = agents.iter().map(|agent| agent.name().to_owned());
    let progress = DemoProgress::new(display_mode, names.zip(transfers));
    progress
        .draw_during(try_join_all(pulls))
        .await
        .context(TASK_PANICKED)
}

/// Returns the counters of the agents and the registry, once the agents have received as many bytes
/// as the registry has sent, or after `SETTLE_TIMEOUT`.
async fn settled_counters(
    agents: &[AgentProcess],
    registry: &DemoRegistry,
) -> anyhow::Result<(Vec<AgentTraffic>, RegistryStats)> {
    let deadline = Instant::now() + SETTLE_TIMEOUT;
    loop {
        let mut traffic = Vec::with_capacity(agents.len());
        for agent in agents {
            // `agent.traffic()` has this number too, but the demo checks the one in `/metrics`,
            // because operators see that one.
            let registry_bytes = agent.metric("darter_registry_received_bytes_total").await?;
            traffic.push(AgentTraffic {
                registry_bytes,
                ..agent.traffic().await?
            });
        }
        let registry_stats = registry.stats();
        let received_bytes: u64 = traffic.iter().map(|agent| agent.registry_bytes).sum();
        if received_bytes == registry_stats.blob_bytes() || Instant::now() >= deadline {
            return Ok((traffic, registry_stats));
        }
        tokio::time::sleep(SETTLE_POLL_INTERVAL).await;
    }
}

/// Returns `bytes_by_peer` with the agents' names as keys. An agent may list a peer by its name or
/// by its address.
fn rekey_by_name(
    agents: &[AgentProcess],
    bytes_by_peer: BTreeMap<String, u64>,
) -> BTreeMap<String, u64> {
    let mut bytes_by_name = BTreeMap::new();
    for (peer, bytes) in bytes_by_peer {
        let agent_at_address = agents
            .iter()
            .find(|agent| agent.addresses().peer.to_string() == peer);
        *bytes_by_name
            .entry(agent_at_address.map_or(peer, |agent| agent.name().to_owned()))
            .or_insert(0) += bytes;
    }
    bytes_by_name
}

/// Checks that all caches fit on the disk together.
fn check_free_space(options: &DemoOptions) -> anyhow::Result<()> {
    let directory = std::env::temp_dir();
    let disk = rustix::fs::statvfs(&directory).context("cannot determine the free disk space")?;
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    let needed = options
        .size_bytes
        .saturating_mul(options.agents as u64)
        .saturating_add(DISK_OVERHEAD_BYTES);
    if free < needed {
        let directory = directory.display();
        bail!(
            "the caches take {needed} bytes in {directory}, but only {free} are free; set TMPDIR \
             to use another directory"
        );
    }
    Ok(())
}

fn print_progress_message(display_mode: DisplayMode, text: &str) {
    if display_mode != DisplayMode::Silent {
        // A closed stderr must not stop the demo.
        let _ = writeln!(std::io::stderr(), "{text}");
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn an_image_larger_than_the_disk_is_refused() {
        let refused = check_free_space(&DemoOptions {
            size_bytes: u64::MAX,
            ..DemoOptions::default()
        })
        .unwrap_err();
        assert!(
            refused
                .to_string()
                .starts_with(&format!("the caches take {} bytes in ", u64::MAX)),
            "{refused}"
        );
        assert!(
            check_free_space(&DemoOptions {
                size_bytes: 0,
                agents: 1,
                ..DemoOptions::default()
            })
            .is_ok()
        );
    }
}
