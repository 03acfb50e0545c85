//! The agents of a test on the paused clock, which run in its own process.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use darter_agent::app::RunningAgent;
use darter_common::sizes::BuiltInLimits;
use darter_demo::cluster::AgentProcess;
use tempfile::NamedTempFile;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio_util::task::AbortOnDropHandle;
use tracing::subscriber::DefaultGuard;

use crate::in_process;

/// Returns whether the test has `start_paused`. Any other test with a stage is `multi_thread`.
pub(super) fn is_paused() -> bool {
    Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread
}

/// Waits for another process, which needs the real clock.
pub(crate) async fn outside<T>(future: impl Future<Output = T>) -> T {
    if is_paused() {
        in_process::in_real_time(future).await
    } else {
        future.await
    }
}

/// Lets a moment pass on the paused clock, so that one request is later than the one before.
pub(crate) async fn tick() {
    if is_paused() {
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// The common log of all agents in this process, without the lines of their blocking threads.
pub(crate) struct LocalLog {
    file: NamedTempFile,
    _default: DefaultGuard,
}

impl LocalLog {
    /// Takes the log over from a stage that has started.
    pub(crate) fn capture(filter: &str) -> Self {
        let file = NamedTempFile::new().unwrap();
        let log = tracing_subscriber::fmt()
            .with_env_filter(filter)
            .with_ansi(false)
            .with_writer(file.reopen().unwrap());
        Self {
            file,
            _default: tracing::subscriber::set_default(log.finish()),
        }
    }

    pub(crate) fn text(&self) -> String {
        fs::read_to_string(&self.file).unwrap()
    }
}

pub(super) struct LocalAgents {
    pub(super) running: BTreeMap<usize, RunningAgent>,
    pub(super) built_in_limits: BuiltInLimits,
    _ticker: AbortOnDropHandle<()>,
    _log: DefaultGuard,
}

impl LocalAgents {
    /// All agents log to the test's output.
    pub(super) fn new(built_in_limits: BuiltInLimits) -> Self {
        let filter = std::env::var("DARTER_LOG").unwrap_or_else(|_| "warn,darter=info".to_owned());
        let log = tracing_subscriber::fmt()
            .with_env_filter(filter)
            .with_ansi(false);
        Self {
            running: BTreeMap::new(),
            built_in_limits,
            _ticker: AbortOnDropHandle::new(tokio::spawn(darter_testing::bound_jumps())),
            _log: tracing::subscriber::set_default(log.with_test_writer().finish()),
        }
    }

    pub(super) async fn hand_over(&mut self, at: usize, config: &str) -> anyhow::Result<()> {
        let agent = self.running.get_mut(&at).unwrap();
        let replaced =
            Box::pin(agent.replace(in_process::config(config, self.built_in_limits))).await;
        Box::pin(agent.restart_if_cache_released()).await.unwrap();
        replaced
    }

    pub(super) async fn start(&mut self, at: usize, files: &AgentProcess) {
        let config = fs::read_to_string(files.config_file()).unwrap();
        self.running
            .insert(at, in_process::start(&config, self.built_in_limits).await);
    }
}
