//! Starts the agent when the process starts. The agent either has no predecessor, or takes over
//! from an agent in another process. If its configuration is unusable, it may start in pass-through
//! mode instead, in which it only forwards requests.
//!
//! An agent that takes over is the *successor*, and the one that it replaces is its *predecessor*.

use std::path::Path;
use std::time::Duration;

use darter_common::sockets;
use darter_common::terminal::print;
use darter_config::{Config, Problems};
use rustix::process::geteuid;
use tokio::time::sleep;

use super::activation::InheritedListeners;
use super::credential_watch::CredentialWatch;
use super::hold_watch::HoldWatch;
use super::hot_restart::{GAVE_UP_MESSAGE, HotRestart, HotRestartSocket, Step, TOOK_OVER_MESSAGE};
use super::inheritance::Inheritance;
use super::notify::{self, ServiceState};
use super::running::{AgentSetup, RunningAgent};
use super::service::{Service, Signals, load_config};
use super::start::{start, start_with_retries};
use super::telemetry::LogHandle;
use super::{descriptors, pass_through};
use crate::cli::AgentArgs;
use darter_admin::Degradation;

/// How often a starting agent checks whether a predecessor has appeared, or the ports that it needs
/// have become free.
const PORT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Runs the agent until it has stopped or a successor has replaced it. `socket_activated` has the
/// listeners that systemd has passed to the process
/// ([`super::activation::take_inherited_listeners`]).
///
/// # Errors
/// Fails if no agent can start.
pub async fn run(args: &AgentArgs, socket_activated: InheritedListeners) -> anyhow::Result<()> {
    let mut signals = Signals::install()?;
    let log = LogHandle::start();
    descriptors::raise_limit();
    let config_map = args.pod.pod_config_map.as_ref();
    // An agent in a pod watches its mounted ConfigMap for changes to the section `hold`.
    // `pod_checksum` is the Helm chart's checksum of the pod's environment and extra files. A
    // configuration file is meant for this pod if its first line has the same checksum.
    let hold_watch =
        config_map.map(|_| HoldWatch::new(&args.config, args.pod.pod_checksum.clone()));
    let config = load_config(&args.config);
    // The files with certificates, keys and secrets are polled for changes too.
    let credential_files = config.iter().flat_map(Config::credential_files).collect();
    let credential_watch = CredentialWatch::new(credential_files).await;
    // An agent and its successor meet at a Unix socket in this directory.
    let socket_directory = args.handover_dir.clone().or_else(|| match &config {
        _ if !args.take_over => None,
        Ok(config) => Some(config.cache.dir.clone()),
        // A successor with an invalid configuration still needs the socket, to tell the running
        // agent why it fails. So it reads only the section `cache`.
        Err(_) => {
            pass_through::config_from_section(&args.config, "cache").map(|config| config.cache.dir)
        }
    });
    let setup = apply_log_settings(config, &log).map(|setup| AgentSetup {
        pod: args.pod.clone(),
        // A container that restarts during a rollout may read a configuration file that is meant
        // for the pod that will replace this one. That pod's environment may name another model
        // hub, and this agent's hub must not get the credentials that are meant for that other hub.
        omits_hold_credentials: hold_watch
            .as_ref()
            .is_some_and(HoldWatch::has_started_with_file_for_next_pod),
        ..setup
    });
    // An *inheritance* is what an agent starts with, mainly its listeners. `with_listeners_for`
    // binds the listeners that a configuration needs and the inheritance lacks. A fresh inheritance
    // has only the listeners from systemd, and is used if there is no predecessor.
    let fresh_inheritance = Inheritance::new(socket_activated)?;
    let (agent, has_taken_over) = match socket_directory.as_ref().filter(|_| args.take_over) {
        Some(socket_directory) => tokio::select! {
            agent = start_as_successor(socket_directory, setup, fresh_inheritance) => agent?,
            () = signals.wait_for_stop() => return Ok(()),
        },
        None => {
            let agent = start_without_predecessor(args, setup, fresh_inheritance).await?;
            let has_taken_over = false;
            (agent, has_taken_over)
        }
    };
    // This is the socket for this agent's own successor.
    let hot_restart_socket = HotRestartSocket::bind(socket_directory);
    agent.serve();
    notify::report(ServiceState::Ready);
    if has_taken_over {
        // `darter reload` waits for this line.
        _ = print(TOOK_OVER_MESSAGE);
    }
    let service = Service {
        agent,
        config_file: args.config.clone(),
        log,
        signals,
        hot_restart_socket,
        credential_watch,
        hold_watch,
        stop_deadline: None,
    };
    service.run().await
}

/// Switches the log to the configuration's settings, and returns the setup for an agent.
fn apply_log_settings(
    config: Result<Config, Problems>,
    log: &LogHandle,
) -> anyhow::Result<AgentSetup> {
    let config = config?;
    log.set(LogHandle::open(&config)?, &config);
    Ok(AgentSetup::new(config))
}

/// Starts an agent. If that fails and systemd has passed listeners to the process, starts an agent
/// in pass-through mode instead, because the clients of those listeners have no other way to their
/// upstreams.
async fn start_without_predecessor(
    args: &AgentArgs,
    setup: anyhow::Result<AgentSetup>,
    fresh_inheritance: Inheritance,
) -> anyhow::Result<RunningAgent> {
    let activated_addresses = fresh_inheritance.socket_activated_addresses();
    for address in &activated_addresses {
        tracing::info!(proxy = %address,
            "the proxy takes over the socket that the service manager holds");
    }
    let bind_and_start = async |setup: AgentSetup| {
        start(
            &setup,
            &fresh_inheritance.with_listeners_for(&setup.config)?,
        )
        .await
    };
    let error = match async { bind_and_start(setup?).await }.await {
        Err(error) if !activated_addresses.is_empty() => error,
        started => return started,
    };
    let mut setup = AgentSetup::new(pass_through::config(&args.config, &activated_addresses)?);
    setup.is_pass_through_mode = true;
    let ttl = None;
    setup
        .degradations
        .record(Degradation::Configuration, &error, ttl);
    bind_and_start(setup).await
}

/// Takes over from the agent whose socket for hot restarts is in `socket_directory`. If there is no
/// such agent, the new agent starts once its ports are free. The flag in the result says whether it
/// has taken over.
async fn start_as_successor(
    socket_directory: &Path,
    mut setup: anyhow::Result<AgentSetup>,
    fresh_inheritance: Inheritance,
) -> anyhow::Result<(RunningAgent, bool)> {
    let mut has_waited = false;
    let mut predecessor = loop {
        if let Some(predecessor) = HotRestart::connect(socket_directory).await? {
            break predecessor;
        }
        let valid_setup = setup?;
        match fresh_inheritance.with_listeners_for(&valid_setup.config) {
            Ok(inheritance) => {
                let agent = start_with_retries(&valid_setup, &inheritance).await?;
                let has_taken_over = false;
                return Ok((agent, has_taken_over));
            }
            Err(problems) if !has_waited && is_port_taken_by_other_user(&valid_setup.config) => {
                return Err(problems.into());
            }
            // The first attempt has already logged the warning below.
            Err(_) if has_waited => {}
            Err(problems) => {
                // No other user has the ports. They probably belong to an agent that does not
                // listen for a successor, and will free the ports when it stops.
                let taken = problems.to_string().replace('\n', "; ");
                tracing::warn!(
                    "waiting for the ports to become free; they are probably used by an agent that \
                     cannot hand over: {taken}"
                );
            }
        }
        has_waited = true;
        setup = Ok(valid_setup);
        sleep(PORT_RETRY_INTERVAL).await;
    };
    let agent = take_over(&mut predecessor, setup).await;
    if let Err(error) = &agent {
        predecessor.send_failure(&format!("{error:#}")).await;
        _ = print(GAVE_UP_MESSAGE);
    }
    let has_taken_over = true;
    Ok((agent?, has_taken_over))
}

/// Returns whether another user's program listens on a port of `config`. A predecessor runs as the
/// same user as its successor, so that program is not a predecessor, and waiting for it to stop is
/// pointless.
fn is_port_taken_by_other_user(config: &Config) -> bool {
    let non_client_addresses = [
        config.admin.listen,
        config.peer.listen,
        config.gossip.listen,
    ];
    let addresses = config
        .client_listeners()
        .into_iter()
        .chain(non_client_addresses);
    let mut user_ids = addresses.flat_map(sockets::listener_user_ids);
    user_ids.any(|user_id| user_id != geteuid().as_raw())
}

/// Runs the successor's side of the protocol in [`super::hot_restart`].
async fn take_over(
    predecessor: &mut HotRestart,
    setup: anyhow::Result<AgentSetup>,
) -> anyhow::Result<RunningAgent> {
    let setup = setup?;
    predecessor.send_step(Step::Ask).await?;
    let inheritance = predecessor
        .receive_inheritance()
        .await?
        .with_listeners_for(&setup.config)?;
    predecessor.send_step(Step::Prepared).await?;
    // The predecessor stops accepting clients, leaves the cluster and unlocks the cache.
    predecessor.expect_step(Step::Released).await?;
    let agent = start(&setup, &inheritance).await?;
    agent.wait_briefly_for_members().await;
    predecessor.send_step(Step::Started).await?;
    predecessor.expect_step(Step::Retired).await?;
    // A predecessor that stays as a standby closes the listeners that this agent does not use.
    predecessor.send_listener_addresses(&inheritance).await;
    Ok(agent)
}
