//! The main loop of the process. It replaces its agent in a reload, lets another process take over
//! in a hot restart, or stops.
//!
//! The *agent* here is the set of running components, which the process can replace without
//! exiting. In a *hot restart*, the agent of another process, the *successor*, takes over the
//! listening sockets. The *drain* is the time in which a stopping agent waits for its clients'
//! transfers. An agent whose configuration is unusable may run in *pass-through mode*, in which it
//! only forwards requests.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::anyhow;
use darter_config::env_variables;
use darter_config::{Config, DRAIN_MIN, Problems};
use futures_util::FutureExt as _;
use futures_util::future::OptionFuture;
use tokio::net::UnixStream;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until};
use tokio_util::task::AbortOnDropHandle;

use super::credential_watch::CredentialWatch;
use super::hold_watch::HoldWatch;
use super::hot_restart::{HotRestart, HotRestartSocket, Step};
use super::notify::{self, ServiceState};
use super::running::RunningAgent;
use super::standby::Standby;
use super::telemetry::LogHandle;
use darter_admin::Degradation;

/// The interval between two checks of whether the configuration, a certificate or a secret has
/// changed.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// An attempt to leave pass-through mode replaces the agent, and new clients wait meanwhile. After
/// a failed attempt, the next one therefore waits this many times as long as the attempt took.
const PASS_THROUGH_RETRY_DELAY_FACTOR: u32 = 10;

/// How long the health checks show the failure of a successor in another container. The kubelet
/// restarts that container within five minutes, and another failure starts this time again. So the
/// failure expires only if that container has stopped trying, as after a rollback.
const CONTAINER_FAILURE_TTL: Duration = Duration::from_secs(6 * 60);

/// The handlers for SIGTERM, SIGINT and SIGHUP.
pub(super) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hang_up: Signal,
}

impl Signals {
    pub(super) fn install() -> io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hang_up: signal(SignalKind::hangup())?,
        })
    }

    /// Waits for SIGTERM or SIGINT.
    pub(super) async fn wait_for_stop(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

/// Reads a configuration file, and the environment.
pub(super) fn load_config(file: &Path) -> Result<Config, Problems> {
    Config::load(file, env_variables())
}

/// The state of the main loop.
pub(super) struct Service {
    pub(super) agent: RunningAgent,
    pub(super) config_file: PathBuf,
    pub(super) log: LogHandle,
    pub(super) signals: Signals,
    pub(super) hot_restart_socket: HotRestartSocket,
    pub(super) credential_watch: CredentialWatch,
    /// Watches the configuration file for changes of its section `hold`. It is `None` unless the
    /// file is a mounted ConfigMap.
    pub(super) hold_watch: Option<HoldWatch>,
    /// The latest end of the drain. It is `None` until a stop signal has arrived.
    pub(super) stop_deadline: Option<Instant>,
}

impl Service {
    /// Runs until the agent has stopped, or has been replaced in a hot restart and will not be
    /// started again.
    pub(super) async fn run(mut self) -> anyhow::Result<()> {
        let watchdog = AbortOnDropHandle::new(tokio::spawn(notify::feed_watchdog()));
        let mut next_poll = Instant::now() + POLL_INTERVAL;
        loop {
            let drained = self
                .stop_deadline
                .map(|deadline| self.agent.wait_for_drain(deadline).map(move |()| deadline));
            tokio::select! {
                Some(deadline) = OptionFuture::from(drained) => {
                    drop(self.hot_restart_socket);
                    self.agent.drain_until_then_stop(deadline).await;
                    return Ok(());
                }
                _ = self.signals.terminate.recv() => self.begin_stop("told to stop"),
                _ = self.signals.interrupt.recv() => match &mut self.stop_deadline {
                    // An interrupt during the drain leaves it at most `DRAIN_MIN`.
                    Some(deadline) => {
                        *deadline = (*deadline).min(Instant::now() + DRAIN_MIN);
                        tracing::info!(
                            "interrupted while stopping: the running transfers end within {DRAIN_MIN:?}"
                        );
                    }
                    None => self.begin_stop(
                        "interrupted: waiting for the running transfers; press Ctrl-C again to end \
                         them"
                    ),
                },
                _ = self.signals.hang_up.recv(), if self.stop_deadline.is_none() => {
                    // SIGHUP asks for a reload.
                    self.replace_agent(Degradation::ReloadOrHotRestart).await?;
                }
                () = sleep_until(next_poll), if self.stop_deadline.is_none() => {
                    let poll_started_at = Instant::now();
                    let is_still_pass_through = self.poll_files().await?;
                    let delay = if is_still_pass_through {
                        poll_started_at.elapsed() * PASS_THROUGH_RETRY_DELAY_FACTOR
                    } else {
                        Duration::ZERO
                    };
                    next_poll = Instant::now() + POLL_INTERVAL.max(delay);
                }
                stream = self.hot_restart_socket.accept() => {
                    if let Some(successor) = self.serve_hot_restart(stream).await? {
                        // The successor's process ID is only known if it runs in the same PID
                        // namespace. Such a successor becomes the main process of the systemd
                        // service, and feeds systemd's watchdog from now on.
                        if successor.other_agent_pid.is_some() {
                            drop(watchdog);
                            self.retire(successor).await;
                            return Ok(());
                        }
                        match self.stand_by(successor).await? {
                            Some(resumed) => self = resumed,
                            None => return Ok(()),
                        }
                    }
                }
            }
        }
    }

    /// Starts the drain. A repeated call does not move its deadline.
    fn begin_stop(&mut self, cause: &str) {
        tracing::info!(
            transfers = self.agent.proxy.transfers.running_count(),
            "{cause}"
        );
        notify::report(ServiceState::Stopping);
        self.stop_deadline
            .get_or_insert(Instant::now() + self.agent.setup.config.drain_timeout);
    }

    /// Applies changes of `hold`, of certificates and of secrets. In pass-through mode, it tries to
    /// start with the configuration again. Returns whether the agent is still in pass-through mode.
    async fn poll_files(&mut self) -> anyhow::Result<bool> {
        self.hot_restart_socket.rebind_if_needed();
        self.apply_hold_changes().await;
        if self.agent.setup.is_pass_through_mode {
            self.replace_agent(Degradation::Configuration).await?;
        } else if self.credential_watch.poll_for_change().await {
            tracing::info!("a certificate, a key or a secret has changed");
            self.replace_agent(Degradation::CredentialReload).await?;
        }
        Ok(self.agent.setup.is_pass_through_mode)
    }

    /// Passes a change of the configuration's section `hold` to the running agent. That section
    /// lists the images, models and files that this node must always have.
    async fn apply_hold_changes(&mut self) {
        let Some(watch) = &mut self.hold_watch else {
            return;
        };
        let hold = &self.agent.admin.hold;
        match watch.load_if_changed().await {
            Some(Ok(changed_config)) => {
                // `setup` has the configuration with which this process would restart its agent.
                // That agent must not go back to the earlier entries of `hold`.
                self.agent.setup.adopt_hold_entries(changed_config);
                hold.set_wanted_list(self.agent.setup.hold_list());
            }
            Some(Err(problems)) => hold.reject_list(&problems),
            None => {}
        }
    }

    /// Replaces the agent within this process. A failure is recorded as the degradation
    /// `kind_if_failed`, which the health checks then show. That argument also decides which files
    /// are read again. Returns an error only if the old agent cannot be restarted either.
    async fn replace_agent(&mut self, kind_if_failed: Degradation) -> anyhow::Result<()> {
        let running_config = self.agent.setup.config.clone();
        let file = self.config_file.clone();
        let read_config = spawn_blocking(move || match kind_if_failed {
            // Only the certificates and secrets are read again. An edit of the configuration takes
            // effect only when the operator reloads it.
            Degradation::CredentialReload => running_config.reload_files(),
            Degradation::Configuration | Degradation::ReloadOrHotRestart => load_config(&file),
        });
        let replaced = async {
            let config = read_config.await??;
            let credential_watch = CredentialWatch::new(config.credential_files()).await;
            let log_output = LogHandle::open(&config)?;
            self.agent.replace(config).await?;
            self.log.set(log_output, &self.agent.setup.config);
            self.credential_watch = credential_watch;
            anyhow::Ok(())
        };
        let replaced = replaced.await;
        let degradations = &self.agent.setup.degradations;
        match replaced {
            Ok(()) => {
                let reload_kind = kind_if_failed;
                degradations.clear_resolved_by(reload_kind);
                if matches!(reload_kind, Degradation::CredentialReload) {
                    tracing::info!(
                        "the certificates and secrets were read again: the new content is in force"
                    );
                } else {
                    tracing::info!("the configuration was read again: all of it is in force");
                }
            }
            Err(error) => {
                let ttl = None;
                degradations.record(kind_if_failed, &error, ttl);
            }
        }
        self.agent.restart_if_cache_released().await
    }

    /// Runs the old agent's side of a hot restart, and returns the successor if it has started.
    /// Returns an error only if the successor has failed and the old agent cannot be restarted.
    async fn serve_hot_restart(
        &mut self,
        stream: UnixStream,
    ) -> anyhow::Result<Option<HotRestart>> {
        let successor = HotRestart::new(stream).inspect_err(|error| tracing::warn!("{error:#}"));
        let Ok(mut successor) = successor else {
            return Ok(None);
        };
        // The successor asks for its *inheritance*, which is what it takes over, such as the
        // listening sockets. It is *prepared* once it has all of its listeners. This agent then
        // *releases*: it unlocks the cache and leaves the cluster. The module `hot_restart` has a
        // table of these steps.
        let started = async {
            successor.expect_step(Step::Ask).await?;
            successor.send_inheritance(&self.agent.inheritance).await?;
            successor.expect_step(Step::Prepared).await?;
            let successor_start = async {
                // A failure to send can be ignored: if the successor has ended, `expect_step` fails
                // too.
                let _ = successor.send_step(Step::Released).await;
                successor.expect_step(Step::Started).await
            };
            self.agent.release_cache_then_run(successor_start).await
        };
        let Err(error) = started.await else {
            return Ok(Some(successor));
        };
        // Without a known process ID, the successor is in another container.
        let ttl = successor
            .other_agent_pid
            .is_none()
            .then_some(CONTAINER_FAILURE_TTL);
        self.agent
            .setup
            .degradations
            .record(Degradation::ReloadOrHotRestart, &error, ttl);
        if self.agent.has_released_cache() {
            successor.kill_if_stuck().await;
        }
        self.agent.restart_if_cache_released().await.map(|()| None)
    }

    /// Finishes the transfers after a hot restart whose successor is in the same PID namespace.
    async fn retire(mut self, mut successor: HotRestart) {
        self.hot_restart_socket.close();
        if let Some(process) = successor.other_agent_pid {
            notify::report(ServiceState::ReplacedBy(process));
        }
        // If the successor has ended since, systemd restarts the service as after any crash.
        let _ = successor.send_step(Step::Retired).await;
        // Cancelling this token closes idle tunnels, so that they do not delay the exit.
        let stop_token = self.agent.proxy.transfers.stopping.clone();
        // `retired_agents` also tracks the agents that earlier reloads have replaced, while they
        // have clients. Its `close` stops none of them. It only allows `wait` to return once all of
        // them have finished.
        let retired_agents = self.agent.setup.retired_agents.clone();
        retired_agents.spawn(self.agent.retire());
        retired_agents.close();
        if self.stop_deadline.is_none() {
            tokio::select! {
                () = self.signals.wait_for_stop() => stop_token.cancel(),
                () = retired_agents.wait() => {}
            }
        }
        retired_agents.wait().await;
    }

    /// Finishes the transfers after a hot restart whose successor is in another container, and
    /// waits to be stopped. Returns the service with a new agent if the successor ends first.
    async fn stand_by(mut self, mut successor: HotRestart) -> anyhow::Result<Option<Self>> {
        self.hot_restart_socket.close();
        // If the successor has ended since, `Standby::wait_until_no_successor` notices that.
        let _ = successor.send_step(Step::Retired).await;
        // The standby keeps only the listeners that the successor uses too.
        let mut standby = Standby::new(&self.agent, &successor.receive_listener_addresses().await);
        let stop_token = self.agent.proxy.transfers.stopping.clone();
        let retired_agents = self.agent.setup.retired_agents.clone();
        retired_agents.spawn(self.agent.retire());
        let is_told_to_stop = self.stop_deadline.is_some()
            || tokio::select! {
                () = self.signals.wait_for_stop() => true,
                () = standby.wait_until_no_successor() => false,
            };
        if is_told_to_stop {
            drop(standby);
            stop_token.cancel();
            retired_agents.close();
            retired_agents.wait().await;
            return Ok(None);
        }

        // The successor may have applied changes of `hold`, which the new agent must keep.
        if let Some(watch) = &mut self.hold_watch {
            if let Some(Ok(changed_config)) = watch.load_if_changed().await {
                standby.setup.adopt_hold_entries(changed_config);
            }
            // An invalid file was ignored just now. The next poll loads the file again, so that the
            // new agent reports its problems.
            watch.treat_file_as_changed();
        }
        self.agent = standby.restart_agent().await?;
        let cause = anyhow!("the successor has ended after it took over");
        let degradations = &self.agent.setup.degradations;
        degradations.record(
            Degradation::ReloadOrHotRestart,
            &cause,
            Some(CONTAINER_FAILURE_TTL),
        );
        self.hot_restart_socket.rebind_if_needed();
        self.agent.serve();
        Ok(Some(self))
    }
}
