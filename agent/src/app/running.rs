//! A running agent: how it serves, hands over to a successor, and stops. A retired agent reaches
//! the newest agent through the *back channel*, a socket pair. Each successor gets that channel
//! and the listening sockets in its `Inheritance`. A *transfer* is a client's running request or
//! tunnel.
//!
//! | tokio task | owner |
//! |---|---|
//! | the proxy, and each client's connection | `AgentTasks::client_tasks` |
//! | a pull's sessions, pieces and runs | its `PullIo`, which the node's loop owns |
//! | hashing, disk work and write-back | the store's `StoreContext::jobs` |
//! | uploads, the repair of corrupt pieces, images, the admin server | `AgentTasks::peer_tasks` |
//! | gossip and the node's loop | `RunningAgent` |
//!
//! The agent's locks guard only brief accesses to shared state, and are not held across an `await`.
//! The exceptions are tokio's own locks, which serialise work such as starting a pull.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use darter_config::{Config, DRAIN_MIN};
use darter_discovery::Discovery;
use darter_exchange::gossip::tracker::GossipTracker;
use darter_exchange::gossip::{Gossip, LEAVE_TIMEOUT};
use darter_exchange::pull::Pulls;
use darter_images::Images;
use darter_metrics::Metrics;
use darter_placement::keep::Keeper;
use darter_proxy::{ListenerKind, Proxy, REQUEST_GAP_MAX};
use darter_store::Store;
use darter_tracker::NodeId;
use darter_transport::{TRANSPORT_CLOSE_TIMEOUT, Transport};
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join, maybe_done};
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use super::activation::InheritedListeners;
use super::descriptors;
use super::hold_watch::ChangedFile;
use super::inheritance::Inheritance;
use super::start::{start, start_with_retries};
use crate::cli::pod::PodEnvironment;
use darter_admin::{AdminState, Degradations};
use darter_placement::hold::HoldList;

/// The time allowed for pulls to end. Their last messages to homes and neighbours take at most a
/// second.
const PULL_STOP_TIMEOUT: Duration = Duration::from_millis(1500);

/// The time allowed for client connections to close after their pulls have ended.
const DISCONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// The time allowed for uploads to end, after the clients have disconnected.
pub(super) const UPLOAD_DRAIN: Duration = Duration::from_secs(2);

/// The limit for the whole shutdown, if the configuration key `drain` is at its minimum,
/// `DRAIN_MIN`. That key says how long a stopping agent waits for its clients. The systemd units
/// and the manual rely on this limit.
pub(super) const STOP_MAX_WITH_SHORTEST_DRAIN: Duration = Duration::from_secs(10);

/// The time reserved for the steps of a shutdown that have no timeout: ending loops and closing
/// files.
const STOP_RESERVE: Duration = Duration::from_millis(500);

/// How long new clients are left waiting in the kernel's backlog, before this agent resumes
/// accepting connections. They wait there for a successor, or while a stopping agent looks for a
/// moment without transfers. huggingface_hub gives up after ten seconds.
const BACKLOG_TIME_MAX: Duration = Duration::from_secs(4);

/// The maximum length of the last phase of a drain. In that phase, the agent waits only for single
/// transfers, and no longer for whole image pulls.
const FINAL_PHASE_MAX: Duration = Duration::from_secs(60);

/// How long a new agent waits to learn who the other members are, before it accepts clients anyway.
const JOIN_WAIT_MAX: Duration = Duration::from_secs(2);

// Leaving the cluster overlaps with draining clients. All other steps are sequential.
const _: () = {
    assert!(LEAVE_TIMEOUT.as_millis() <= DRAIN_MIN.as_millis());
    let steps = [
        DRAIN_MIN,
        PULL_STOP_TIMEOUT,
        DISCONNECT_TIMEOUT,
        UPLOAD_DRAIN,
        TRANSPORT_CLOSE_TIMEOUT,
        STOP_RESERVE,
    ];
    let mut index = 0;
    let mut sum_ms = 0;
    while index < steps.len() {
        sum_ms += steps[index].as_millis();
        index += 1;
    }
    assert!(sum_ms < STOP_MAX_WITH_SHORTEST_DRAIN.as_millis());
};

/// The membership and the transport to other members.
pub(super) type PeerNetwork = (Arc<Gossip>, Transport);

/// The configuration of an agent, and the state that survives when a reload replaces the agent
/// within its process.
#[derive(Clone)]
pub(super) struct AgentSetup {
    pub(super) config: Arc<Config>,
    /// Whether the agent only forwards requests, because it could not start with its configuration.
    pub(super) is_pass_through_mode: bool,
    /// The failed starts, reloads and hot restarts, which the health checks report.
    pub(super) degradations: Degradations,
    /// The retired agents in this process that still have clients.
    pub(super) retired_agents: TaskTracker,
    /// What the agent knows of its own Kubernetes pod, if it runs in one.
    pub(super) pod: PodEnvironment,
    /// The hash of the mounted file from which the configuration's section `hold` was taken. It is
    /// `None` until `HoldWatch`, which watches that file for changes, has loaded it.
    pub(super) hold_hash: Option<blake3::Hash>,
    /// Whether the entries of `hold` are used without their credentials. This is set if Kubernetes
    /// has already updated the file for the next agent pod. That pod's environment may name another
    /// model hub, and this agent's hub must not get the credentials that are meant for the other
    /// hub.
    pub(super) omits_hold_credentials: bool,
}

impl AgentSetup {
    pub(super) fn new(config: Config) -> Self {
        Self {
            config: config.into(),
            is_pass_through_mode: false,
            degradations: Degradations::default(),
            retired_agents: TaskTracker::new(),
            pod: PodEnvironment::default(),
            hold_hash: None,
            omits_hold_credentials: false,
        }
    }

    /// Applies a configuration file in which the section `hold` has changed.
    pub(super) fn adopt_hold_entries(&mut self, file: ChangedFile) {
        self.config = file.config.into();
        self.hold_hash = Some(file.hash);
        self.omits_hold_credentials = false;
    }

    /// Returns the entries of `hold` that the agent is to apply.
    pub(super) fn hold_list(&self) -> HoldList {
        let mut entries = self.config.hold.clone();
        if self.omits_hold_credentials {
            for entry in &mut entries {
                entry.login_file = None;
            }
        }
        HoldList {
            entries: entries.into(),
            file_hash: self.hold_hash,
        }
    }
}

/// A running agent.
pub struct RunningAgent {
    pub(super) setup: AgentSetup,
    pub(super) inheritance: Inheritance,
    /// The kind of each client listener, in the order of the listeners in `inheritance`.
    pub(super) listener_kinds: Vec<ListenerKind>,
    pub(super) proxy: Arc<Proxy>,
    pub(super) admin: Arc<AdminState>,
    pub(super) backend: Backend,
}

/// The components behind the proxy and the admin port.
pub(super) struct Backend {
    pub(super) id: NodeId,
    pub(super) metrics: Arc<Metrics>,
    /// `None` without the cluster's secret, as is `discovery`.
    pub(super) peers: Option<PeerNetwork>,
    pub(super) discovery: Option<Discovery>,
    pub(super) tracker: Arc<GossipTracker>,
    pub(super) pulls: Arc<Pulls>,
    pub(super) images: Arc<Images>,
    pub(super) keeper: Arc<Keeper>,
    pub(super) store: Arc<Store>,
    pub(super) node_loop: AbortOnDropHandle<()>,
    pub(super) tasks: AgentTasks,
}

/// The agent's background tokio tasks and their cancellation tokens.
#[derive(Default)]
pub(super) struct AgentTasks {
    /// Stops the tokio tasks that accept work from clients.
    pub(super) stop_clients: CancellationToken,
    pub(super) client_tasks: TaskTracker,
    /// Stops the tokio tasks that serve peers, and all other background work. It is cancelled after
    /// `stop_clients`.
    pub(super) stop_peers: CancellationToken,
    pub(super) peer_tasks: TaskTracker,
}

impl AgentTasks {
    /// Spawns a cancel-safe tokio task that runs until the agent stops serving peers.
    pub(super) fn spawn_until_stop_peers(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.peer_tasks
            .spawn(self.stop_peers.clone().run_until_cancelled_owned(task));
    }

    fn stop_accepting(&self) {
        self.stop_clients.cancel();
        self.client_tasks.close();
    }

    /// Waits until the clients' connections have closed, or carry no transfer any more. A client
    /// may be between two requests of an image's pull or push, so the check for transfers begins
    /// only after the longest such gap, `REQUEST_GAP_MAX`.
    async fn wait_for_clients(&self, proxy: &Proxy) {
        let idle = async {
            sleep(REQUEST_GAP_MAX).await;
            proxy.transfers.wait_until_idle().await;
        };
        tokio::select! {
            () = self.client_tasks.wait() => {}
            () = idle => {}
        }
    }
}

impl RunningAgent {
    /// Starts an agent on the current tokio runtime, without signal handlers. One process can run
    /// many.
    ///
    /// # Errors
    /// Fails if a component cannot start.
    pub async fn start(config: &Config) -> anyhow::Result<Self> {
        descriptors::raise_limit();
        let no_systemd_listeners = InheritedListeners::new();
        let inheritance = Inheritance::new(no_systemd_listeners)?;
        let agent = start_with_retries(&AgentSetup::new(config.clone()), &inheritance).await?;
        agent.serve();
        Ok(agent)
    }

    /// Returns the agent's metrics.
    #[must_use]
    pub fn metrics(&self) -> &Metrics {
        &self.backend.metrics
    }

    /// Returns the sockets on which the agent accepts clients and admin requests, so that a test
    /// can set their options.
    pub fn listeners(&self) -> impl Iterator<Item = &std::net::TcpListener> {
        let listeners = self.inheritance.listeners.iter();
        listeners.map(|(_, socket)| &**socket)
    }

    /// Waits until the agent knows the other members, for at most `JOIN_WAIT_MAX`. An agent that
    /// does not know them would ask the upstream for blobs that they already have.
    pub(super) async fn wait_briefly_for_members(&self) {
        let _ = timeout(JOIN_WAIT_MAX, self.admin.readiness.wait()).await;
    }

    /// Starts to accept connections: from clients, on the admin port, and from retired agents.
    pub(super) fn serve(&self) {
        let Backend {
            tasks,
            pulls,
            peers,
            ..
        } = &self.backend;
        let config = &self.setup.config;
        for warning in &config.warnings {
            tracing::warn!("{warning}");
        }
        tracing::info!(
            name = config.node.name, node = %self.backend.id, cluster = config.node.cluster,
            proxy = %config.proxy.listen, peers = peers.is_some(),
            transport = ?config.peer.transport, version = env!("CARGO_PKG_VERSION"),
            "the agent runs"
        );
        for serve in self.client_servers(&tasks.stop_clients) {
            tasks.client_tasks.spawn(serve);
        }
        if let Some(serve) = self.admin_server(&tasks.stop_peers) {
            tasks.peer_tasks.spawn(serve);
        }
        let back_channel = self.inheritance.back_channel.clone();
        let serve_retired_agents = back_channel.serve(
            pulls.clone(),
            self.backend.images.facts().clone(),
            self.proxy.transfers.clone(),
        );
        tasks.client_tasks.spawn(
            tasks
                .stop_clients
                .clone()
                .run_until_cancelled_owned(serve_retired_agents),
        );
    }

    /// Returns a future for each client listener, which serves it until `stop`.
    fn client_servers(&self, stop: &CancellationToken) -> Vec<BoxFuture<'static, ()>> {
        let server = |(index, kind): (usize, &ListenerKind)| {
            Some(
                self.proxy
                    .clone()
                    .serve(self.listener(index)?, kind.clone(), stop.clone()),
            )
        };
        self.listener_kinds
            .iter()
            .enumerate()
            .filter_map(server)
            .collect()
    }

    /// Returns the future that serves the admin port. In `inheritance`, its listener follows those
    /// for clients.
    fn admin_server(&self, stop: &CancellationToken) -> Option<BoxFuture<'static, ()>> {
        let listener = self.listener(self.listener_kinds.len())?;
        Some(Box::pin(self.admin.clone().run(listener, stop.clone())))
    }

    /// Returns a new handle to an inherited listener.
    fn listener(&self, index: usize) -> Option<TcpListener> {
        let (listener_info, socket) = self.inheritance.listeners.get(index)?;
        let listener = socket.try_clone().and_then(TcpListener::from_std);
        listener
            .inspect_err(|error| tracing::error!(%error, "cannot serve {}", listener_info.address))
            .ok()
    }

    /// Hands over to a successor in this process, which then takes the place of `self`.
    ///
    /// # Errors
    /// Fails if the successor cannot start. Call [`Self::restart_if_cache_released`] then.
    pub async fn replace(&mut self, config: Config) -> anyhow::Result<()> {
        let inheritance = self.inheritance.with_listeners_for(&config)?;
        let setup = AgentSetup {
            config: config.into(),
            is_pass_through_mode: false,
            ..self.setup.clone()
        };
        self.replace_by(start(&setup, &inheritance)).await
    }

    /// Starts again with the same configuration, if the agent has released the cache for a
    /// successor that then failed.
    ///
    /// # Errors
    /// Fails if an agent with that configuration no longer starts either.
    pub async fn restart_if_cache_released(&mut self) -> anyhow::Result<()> {
        if !self.has_released_cache() {
            return Ok(());
        }
        let setup = self.setup.clone();
        let inheritance = self.inheritance.clone();
        self.replace_by(start_with_retries(&setup, &inheritance))
            .await
    }

    /// Releases the cache, starts the successor, and retires this agent in the background.
    async fn replace_by(
        &mut self,
        start: impl Future<Output = anyhow::Result<Self>>,
    ) -> anyhow::Result<()> {
        let start_and_join = Box::pin(async {
            let successor = start.await?;
            successor.wait_briefly_for_members().await;
            anyhow::Ok(successor)
        });
        let successor = self.release_cache_then_run(start_and_join).await?;
        successor.serve();
        let retired = std::mem::replace(self, successor);
        self.setup.retired_agents.spawn(retired.retire());
        Ok(())
    }

    /// Returns whether the agent has given up the cache and its place in the cluster.
    pub(super) fn has_released_cache(&self) -> bool {
        self.backend.tasks.stop_peers.is_cancelled()
    }

    /// Gives up the cache and this agent's place in the cluster, and then runs `start`, which
    /// starts the successor. New clients and the kubelet's probes meanwhile wait in the kernel's
    /// backlog. If all this takes longer than [`BACKLOG_TIME_MAX`], this agent accepts connections
    /// again until `start` has finished.
    pub(super) async fn release_cache_then_run<T>(&mut self, start: impl Future<Output = T>) -> T {
        // `wait_for_drain` may have paused the listeners, if the agent was about to stop.
        self.proxy.transfers.resume_accepting();
        let start_finished = CancellationToken::new();
        for serve in self
            .client_servers(&start_finished)
            .into_iter()
            .chain(self.admin_server(&start_finished))
        {
            let backlog_timeout = start_finished
                .clone()
                .run_until_cancelled_owned(sleep(BACKLOG_TIME_MAX));
            self.backend.tasks.client_tasks.spawn(async move {
                // `backlog_timeout` yields `None` if `start` has finished in time.
                if backlog_timeout.await.is_some() {
                    serve.await;
                }
            });
        }
        let _cancel_on_return = start_finished.drop_guard();
        if !self.has_released_cache() {
            tracing::info!("handing over to a successor");
            let backend = &mut self.backend;
            backend.tasks.stop_accepting();
            // A busy client may be about to send its next request. The wait lets that request still
            // use the peers.
            let stop_at = Instant::now() + REQUEST_GAP_MAX;
            // The pulls' runs try to end by `stop_at`, at a boundary between two pieces, so that no
            // piece is left half read.
            backend.pulls.running.announce_stop(stop_at.into_std());
            sleep_until(stop_at).await;
            // The upstreams that are down are saved as a fact on this node, for the successor.
            self.proxy.save_outages();
            // From here on, this agent sends new facts to the successor, and reads the rest of each
            // running response from the successor's cache.
            let back_channel_sender = self.inheritance.back_channel.sender.clone();
            tokio::spawn(
                back_channel_sender
                    .clone()
                    .send_facts(backend.images.facts().start_forwarding_to_successor()),
            );
            backend
                .pulls
                .successor
                .set_connector(move || Box::pin(back_channel_sender.clone().connect_for_read()));
            backend.stop_pulls().await;
            backend.close().await;
        }
        start.await
    }

    /// Finishes the transfers of an agent that has been replaced.
    pub(super) async fn retire(self) {
        let back_channel_sender = self.inheritance.back_channel.sender.clone();
        // This closes the agent's copies of the listeners, and of the back channel's receiving end.
        drop(self.inheritance);
        let tasks = &self.backend.tasks;
        let finished = async {
            loop {
                tasks.wait_for_clients(&self.proxy).await;
                // The connections get up to `DRAIN_MIN` to flush their buffers. A connection that
                // has just been accepted may send its first request in that time, and the loop then
                // waits for that transfer too.
                let _ = timeout(DRAIN_MIN, tasks.client_tasks.wait()).await;
                if self.proxy.transfers.running_count() == 0 {
                    break;
                }
            }
        };
        // `keep_current_agent_waiting` never returns. It keeps the newest agent from stopping
        // before this retired agent has finished its transfers.
        tokio::select! {
            () = finished => {}
            () = back_channel_sender.keep_current_agent_waiting(&self.proxy.transfers) => {}
        }
        tracing::info!("the replaced agent has ended");
    }

    /// Returns a future that completes when a stop would interrupt no client, or at the latest
    /// `DRAIN_MIN` before `deadline`. At `deadline`, the agent stops waiting for its clients.
    ///
    /// It first waits for the running image pulls and pushes (*jobs*), and then for a moment
    /// without any transfer. If systemd owns all client listeners (socket activation), the first
    /// wait is skipped, because the remaining requests of a pull can wait in those listeners'
    /// backlogs for the next agent. The first wait also ends when the drain's last phase begins
    /// (see `FINAL_PHASE_MAX`).
    pub(super) fn wait_for_drain(&self, deadline: Instant) -> impl Future<Output = ()> + use<> {
        let transfers = self.proxy.transfers.clone();
        let can_clients_queue =
            self.inheritance.socket_activated_addresses().len() == self.listener_kinds.len();
        let final_phase_start = deadline - FINAL_PHASE_MAX.min(self.setup.config.drain_timeout / 2);
        // This tells the proxy that the agent is stopping, so that it closes idle tunnels. It
        // cancels no transfer.
        transfers.stopping.cancel();
        // The future of an earlier call may have been dropped while it had the listeners paused.
        transfers.resume_accepting();
        let drained = async move {
            // The last `DRAIN_MIN` before the deadline is reserved for `drain_until_then_stop`,
            // which leaves the cluster in that time.
            if Instant::now() + DRAIN_MIN >= deadline {
                return;
            }
            if !can_clients_queue {
                let _ = timeout_at(final_phase_start, transfers.wait_for_current_jobs()).await;
            }
            transfers.pause_accepting_until_idle(BACKLOG_TIME_MAX).await;
        };
        timeout_at(deadline - DRAIN_MIN, drained).map(drop)
    }

    /// Stops without announcing it, so the other members cannot tell this from a crash.
    pub async fn vanish(self) {
        if let Some((gossip, transport)) = &self.backend.peers {
            gossip.abort().await;
            transport.close().await;
        }
        self.drain_until_then_stop(Instant::now() + DRAIN_MIN).await;
    }

    /// Serves until the clients' running image pulls and pushes have ended, for at most the time
    /// that the setting `drain` allows. Then leaves the cluster, and closes everything.
    pub async fn stop(self) {
        let deadline = Instant::now() + self.setup.config.drain_timeout;
        self.wait_for_drain(deadline).await;
        self.drain_until_then_stop(deadline).await;
    }

    /// Waits for the clients' remaining transfers until `deadline`, leaves the cluster, and closes
    /// everything. Unlike `wait_for_drain`, it does not wait for whole image pulls.
    pub(super) async fn drain_until_then_stop(self, deadline: Instant) {
        let Self {
            inheritance,
            proxy,
            mut backend,
            ..
        } = self;
        drop(inheritance);
        backend.drain(&proxy, deadline).await;
        backend.stop_pulls().await;
        // Streamed responses have ended with their pulls.
        let _ = timeout(DISCONNECT_TIMEOUT, backend.tasks.client_tasks.wait()).await;
        backend.close().await;
        tracing::info!("stopped");
    }
}

impl Backend {
    /// Serves clients until their transfers end or `deadline` comes, and leaves the cluster.
    async fn drain(&self, proxy: &Proxy, deadline: Instant) {
        proxy.transfers.stopping.cancel();
        let mut finished = pin!(maybe_done(async {
            proxy.transfers.wait_until_idle().await;
            self.tasks.stop_accepting();
            self.tasks.wait_for_clients(proxy).await;
        }));
        let _ = timeout_at(deadline - DRAIN_MIN, &mut finished).await;
        // The agent leaves the cluster now, so that peers stop sending requests while the last
        // clients finish.
        let closed = timeout(DRAIN_MIN, join(finished, self.tasks.client_tasks.wait()));
        if let (Err(_), ()) = tokio::join!(closed, self.leave()) {
            tracing::warn!("disconnecting clients that did not finish in time");
        }
        self.tasks.stop_accepting();
    }

    async fn leave(&self) {
        if let Some((gossip, _)) = &self.peers {
            gossip.leave().await;
        }
    }

    async fn stop_pulls(&self) {
        if timeout(PULL_STOP_TIMEOUT, self.pulls.running.stop())
            .await
            .is_err()
        {
            tracing::warn!("aborting pulls that did not end in time");
        }
    }

    /// Leaves the cluster, ends all background tasks, and releases the cache and the ports for
    /// gossip and peers.
    pub(super) async fn close(&mut self) {
        self.leave().await;
        self.tasks.stop_peers.cancel();
        self.tasks.peer_tasks.close();
        self.tasks.peer_tasks.wait().await;
        if let Some((_, transport)) = &self.peers {
            transport.close().await;
        }
        if let Some(discovery) = self.discovery.take() {
            discovery.shutdown().await;
        }
        self.node_loop.abort();
        let _ = (&mut self.node_loop).await;
        // `store.close` writes the buffered pieces, but leaves the cache locked. A successor must
        // not get the cache before `images` has saved its state too.
        tokio::join!(self.images.close(), self.store.close());
        self.store.close_and_unlock().await;
    }
}
