//! The composition root: starts the agent's components and stops them in order.
//!
//! - `start` builds the components, and [`wiring`] derives their settings from the configuration.
//! - `housekeeping` maintains the cache, and `seed` keeps blobs for other members.
//! - [`epoch`] distinguishes restarts, and `acquaintances` helps a restarted node rejoin.
//! - `inform` reports local blobs to their homes.
//! - [`telemetry`] sets up logging, and `descriptors` raises the open file limit.
//! - `zone` finds the node's zone, and `taint` removes its startup taint.
//! - [`activation`] takes listeners from systemd, and [`notify`] reports the agent's state to it.
//! - `reload` applies and reports configuration changes.

mod acquaintances;
pub mod activation;
mod descriptors;
pub mod epoch;
mod housekeeping;
mod inform;
pub mod notify;
mod reload;
mod seed;
mod start;
mod taint;
pub mod telemetry;
pub mod wiring;
mod zone;

use std::sync::Arc;
use std::time::Duration;

use darter_common::metrics::Metrics;
use darter_config::{Config, DRAIN, Problems};
use darter_discovery::Discovery;
use darter_exchange::gossip::tracker::GossipTracker;
use darter_exchange::gossip::{Gossip, LEAVE_TIMEOUT};
use darter_exchange::pull::Pulls;
use darter_exchange::tally::SourceTally;
use darter_images::Images;
use darter_store::Store;
use darter_transport::{CLOSE_MAX, Transport};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use activation::InheritedListeners;

/// The time allowed for pulls to end. Their goodbyes take at most a second.
const PULL_STOP_TIMEOUT: Duration = Duration::from_millis(1500);

/// The time allowed for client connections to close after their pulls have ended.
const DISCONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// The time allowed for uploads after that.
const UPLOAD_DRAIN: Duration = Duration::from_secs(2);

/// The limit for the whole shutdown with the default `drain`. Service units and documents rely on
/// it.
const STOP_MAX: Duration = Duration::from_secs(10);

/// A reserve for the steps without a timeout: ending loops and closing files.
const STOP_RESERVE: Duration = Duration::from_millis(500);

// Leaving the cluster overlaps with draining clients. All other steps are sequential.
const _: () = {
    assert!(LEAVE_TIMEOUT.as_millis() <= DRAIN.as_millis());
    let steps = [
        DRAIN,
        PULL_STOP_TIMEOUT,
        DISCONNECT_TIMEOUT,
        UPLOAD_DRAIN,
        CLOSE_MAX,
        STOP_RESERVE,
    ];
    let (mut at, mut sum_ms) = (0, 0);
    while at < steps.len() {
        sum_ms += steps[at].as_millis();
        at += 1;
    }
    assert!(sum_ms < STOP_MAX.as_millis());
};

/// The membership and the transport to other members.
type PeerNetwork = (Arc<Gossip>, Transport);

/// A running agent.
pub struct RunningAgent {
    /// The time that clients get to finish at shutdown.
    drain: Duration,
    metrics: Arc<Metrics>,
    tally: Arc<SourceTally>,
    /// `None` without a secret, as is `discovery`.
    peers: Option<PeerNetwork>,
    discovery: Option<Discovery>,
    tracker: Arc<GossipTracker>,
    pulls: Arc<Pulls>,
    images: Arc<Images>,
    store: Arc<Store>,
    node_loop: JoinHandle<()>,
    tasks: AgentTasks,
}

/// The agent's background tasks and their cancellation tokens.
#[derive(Default)]
struct AgentTasks {
    /// Stops the tasks that accept work from clients.
    stop_clients: CancellationToken,
    client_tasks: TaskTracker,
    /// Stops the tasks that serve peers, and the housekeeping.
    stop_peers: CancellationToken,
    peer_tasks: TaskTracker,
}

impl AgentTasks {
    /// Spawns a cancel-safe task that runs until the agent stops serving peers.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.peer_tasks
            .spawn(self.stop_peers.clone().run_until_cancelled_owned(task));
    }
}

/// Runs the agent until SIGTERM or SIGINT. `inherited` comes from [`activation::take`]. On
/// SIGHUP, `read` reloads the configuration and `log` applies its filter.
///
/// # Errors
/// Fails if a component cannot start. The components that did start are stopped.
pub async fn run(
    mut config: Config,
    inherited: InheritedListeners,
    read: impl Fn() -> Result<Config, Problems> + Clone + Send + 'static,
    log: telemetry::LogHandle,
) -> anyhow::Result<()> {
    // Install the handlers first, so that a signal during startup stops the agent right afterwards.
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hang_up = signal(SignalKind::hangup())?;
    descriptors::raise();
    let running = start::start(&config, inherited).await?;
    notify::report(notify::ServiceState::Ready);
    loop {
        tokio::select! {
            _ = terminate.recv() => break tracing::info!("told to stop"),
            _ = interrupt.recv() => break tracing::info!("interrupted"),
            _ = hang_up.recv() => {
                let read = tokio::task::spawn_blocking(read.clone()).await?;
                reload::apply(&mut config, read, &log, &running.pulls.limits());
            }
        }
    }
    notify::report(notify::ServiceState::Stopping);
    running.stop().await;
    Ok(())
}

impl RunningAgent {
    /// Starts an agent on the current runtime, without signal handlers. One process can run many.
    ///
    /// # Errors
    /// Fails if a component cannot start.
    pub async fn start(config: &Config) -> anyhow::Result<Self> {
        descriptors::raise();
        start::start(config, InheritedListeners::new()).await
    }

    /// Returns the agent's metrics.
    #[must_use]
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// Stops without a goodbye, which the other members cannot tell from a crash.
    pub async fn vanish(self) {
        if let Some((gossip, transport)) = &self.peers {
            gossip.vanish().await;
            transport.close().await;
        }
        self.stop().await;
    }

    /// Leaves the cluster, drains clients and peers, and closes everything.
    pub async fn stop(self) {
        let AgentTasks {
            stop_clients,
            client_tasks,
            stop_peers,
            peer_tasks,
        } = &self.tasks;
        stop_clients.cancel();
        client_tasks.close();
        peer_tasks.close();
        // The node keeps serving peers during this part of the drain.
        let _ = tokio::time::timeout(self.drain.saturating_sub(DRAIN), client_tasks.wait()).await;
        let leave = async {
            if let Some((gossip, _)) = &self.peers {
                gossip.leave().await;
            }
        };
        // Leave now, so that peers stop sending requests while the last clients finish.
        let drained = tokio::time::timeout(DRAIN, client_tasks.wait());
        let (drained, ()) = tokio::join!(drained, leave);
        if drained.is_err() {
            tracing::warn!("disconnecting clients that did not finish in time");
        }
        if tokio::time::timeout(PULL_STOP_TIMEOUT, self.pulls.stop())
            .await
            .is_err()
        {
            tracing::warn!("aborting pulls that did not end in time");
        }
        // Streamed responses have ended with their pulls.
        let _ = tokio::time::timeout(DISCONNECT_TIMEOUT, client_tasks.wait()).await;
        stop_peers.cancel();
        peer_tasks.wait().await;
        if let Some((_, transport)) = self.peers {
            transport.close().await;
        }
        if let Some(discovery) = self.discovery {
            discovery.shutdown().await;
        }
        self.node_loop.abort();
        let _ = self.node_loop.await;
        tokio::join!(self.images.close(), self.store.close());
        tracing::info!("stopped");
    }
}
