//! The composition root: runs the parts of an agent, and takes them down in order.
//!
//! `start` builds every part from the configuration, which [`wiring`] turns into the parts' own settings; `housekeeping` looks after the
//! cache. [`epoch`] keeps a restarted node ahead of its former self, `acquaintances` lets it find its cluster again, `inform` tells
//! the homes of blobs what is here of them, `seed` keeps blobs for others. [`telemetry`] sets the log up, `descriptors` the limit of open files; `zone` finds out
//! where the node stands, `taint` lets pods come to it; [`activation`] takes listeners from systemd, [`notify`] tells it how the agent
//! is; `reload` says what has changed in the configuration.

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
use darter_exchange::pull::Flights;
use darter_exchange::tally::Tally;
use darter_images::Images;
use darter_store::Store;
use darter_transport::{CLOSE_MAX, Transport};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use activation::Passed;

/// How long pulls may take to end: their goodbyes take a second at the most.
const PULLS_END: Duration = Duration::from_millis(1500);

/// How long their clients' connections may take to end once nothing is streamed to them any more.
const CUT: Duration = Duration::from_millis(500);

/// How long uploads may take after that.
const UPLOAD_DRAIN: Duration = Duration::from_secs(2);

/// What the whole stop may take where `drain` is no longer, as service managers and the documents have it.
const STOP_MAX: Duration = Duration::from_secs(10);

/// Reserve for the steps without a timeout: ending the loops, closing files.
const STOP_REST: Duration = Duration::from_millis(500);

// Leaving goes on beside the draining of clients; all else is one after the other.
const _: () = {
    assert!(LEAVE_TIMEOUT.as_millis() <= DRAIN.as_millis());
    let steps = [DRAIN, PULLS_END, CUT, UPLOAD_DRAIN, CLOSE_MAX, STOP_REST];
    let (mut at, mut sum_ms) = (0, 0);
    while at < steps.len() {
        sum_ms += steps[at].as_millis();
        at += 1;
    }
    assert!(sum_ms < STOP_MAX.as_millis());
};

/// The others, and the way to them.
type Peers = (Arc<Gossip>, Transport);

/// An agent that runs.
struct Running {
    /// How long clients may take at the end.
    drain: Duration,
    metrics: Arc<Metrics>,
    tally: Arc<Tally>,
    /// None without a secret, and neither is discovery.
    peers: Option<Peers>,
    discovery: Option<Discovery>,
    tracker: Arc<GossipTracker>,
    flights: Arc<Flights>,
    images: Arc<Images>,
    store: Arc<Store>,
    home: JoinHandle<()>,
    tasks: Tasks,
}

/// What goes on in an agent, and what stops it.
#[derive(Default)]
struct Tasks {
    /// Stops what takes new work from clients.
    front: CancellationToken,
    fronts: TaskTracker,
    /// Stops what serves peers, and the housekeeping.
    back: CancellationToken,
    backs: TaskTracker,
}

impl Tasks {
    /// Goes on with what may be left at any moment, until peers are served no more.
    fn keep(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.backs
            .spawn(self.back.clone().run_until_cancelled_owned(task));
    }
}

/// Runs the agent until SIGTERM or SIGINT. `passed` is what [`activation::take`] found. On SIGHUP
/// `read` reads the configuration again, and `log` takes over what that says of it.
///
/// # Errors
/// If a part cannot be started: says which and why. Whatever had been started is stopped again.
pub async fn run(
    mut config: Config,
    passed: Passed,
    (read, log): (
        impl Fn() -> Result<Config, Problems> + Clone + Send + 'static,
        telemetry::Log,
    ),
) -> anyhow::Result<()> {
    // Before anything is started: a signal during the start stops it right after.
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hang_up = signal(SignalKind::hangup())?;
    descriptors::raise();
    let running = start::start(&config, passed).await?;
    notify::tell(notify::State::Ready);
    loop {
        tokio::select! {
            _ = terminate.recv() => break tracing::info!("told to stop"),
            _ = interrupt.recv() => break tracing::info!("interrupted"),
            _ = hang_up.recv() => {
                let read = tokio::task::spawn_blocking(read.clone()).await?;
                reload::take_over(&mut config, read, &log, &running.flights.limits());
            }
        }
    }
    notify::tell(notify::State::Stopping);
    running.stop().await;
    Ok(())
}

impl Running {
    /// Leaves the cluster, lets what is being served finish, and closes.
    async fn stop(self) {
        let Tasks {
            front,
            fronts,
            back,
            backs,
        } = &self.tasks;
        front.cancel();
        fronts.close();
        backs.close();
        // Until then this node is of use to others as before.
        let _ = tokio::time::timeout(self.drain.saturating_sub(DRAIN), fronts.wait()).await;
        let leave = async {
            if let Some((gossip, _)) = &self.peers {
                gossip.leave().await;
            }
        };
        // Others stop asking while the last clients are served.
        let drained = tokio::time::timeout(DRAIN, fronts.wait());
        let (drained, ()) = tokio::join!(drained, leave);
        if drained.is_err() {
            tracing::warn!("clients are cut off that were still being served");
        }
        if tokio::time::timeout(PULLS_END, self.flights.stop())
            .await
            .is_err()
        {
            tracing::warn!("pulls are cut off that had not ended");
        }
        // Responses that were being streamed have ended with their pulls.
        let _ = tokio::time::timeout(CUT, fronts.wait()).await;
        back.cancel();
        backs.wait().await;
        if let Some((_, transport)) = self.peers {
            transport.close().await;
        }
        if let Some(discovery) = self.discovery {
            discovery.shutdown().await;
        }
        self.home.abort();
        let _ = self.home.await;
        self.store.close().await;
        tracing::info!("stopped");
    }
}
