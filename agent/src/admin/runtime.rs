//! Provides data for two health checks. The check `clients` says whether the container runtime
//! pulls through this agent, and shows the text of [`describe_last_use`] when it passes. The check
//! `runtime` lists the problems with the runtime's configuration, and appears only if there are
//! any.
//!
//! The agent does not test the runtime's configuration itself. `darter node configure` and the Helm
//! chart's init container do, and save the problems that remain in a file in the cache directory.
//! The agent drops a problem once it has seen the requests that disprove it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::{Duration, SystemTime};

use darter_common::lock::lock;
use darter_common::metrics::RuntimeRequest;
use darter_common::readable::abbreviated_list;
use darter_runtimes::problem::{self, Condition, SavedProblems};
use tokio::time::{sleep, timeout};

use super::state::AdminState;

const READ_INTERVAL: Duration = Duration::from_secs(5);

/// A health report uses the earlier contents of the file with the problems if the disk takes longer
/// than this.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);

/// The variables that make the agent reach registries through an outbound HTTP proxy.
const PROXY_VARIABLES: [&str; 4] = ["https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"];

/// What is known about the runtime's configuration.
#[derive(Clone, Debug)]
pub(super) enum RuntimeConfigStatus {
    /// No runtime has been configured, or the file with its problems is unreadable.
    Unknown,
    /// No problem remains. The time is when the file with the problems was last written.
    Configured(SystemTime),
    /// Each cause with its remedy.
    Problems(String),
}

/// The latest contents of the file with the runtime's problems.
#[derive(Debug, Default)]
pub struct RuntimeProblems(Mutex<Option<SavedProblems>>);

impl AdminState {
    /// Returns the problems that apply now. `has_failures` says whether a registry has recently
    /// failed to respond to this agent.
    pub(super) fn runtime_config_status(&self, has_failures: bool) -> RuntimeConfigStatus {
        let Some(mut saved) = lock(&self.runtime_problems.0).clone() else {
            return RuntimeConfigStatus::Unknown;
        };
        // A runtime counts as connected for a registry once its requests have reached this agent.
        saved.drop_connected(
            &self.metrics.runtime_requests.latest(),
            &self.trusted_registries,
        );
        let mut variables = PROXY_VARIABLES.into_iter();
        let has_outbound_proxy = variables.any(|name| std::env::var_os(name).is_some());
        // `AgentLacksProxy` says that the runtime has an outbound proxy and the agent has none.
        // That matters only while a registry does not respond to the agent.
        if has_outbound_proxy || !has_failures {
            let problems = &mut saved.problems;
            problems.retain(|problem| problem.condition != Condition::AgentLacksProxy);
        }
        if saved.problems.is_empty() {
            return RuntimeConfigStatus::Configured(saved.saved_at);
        }
        let texts: Vec<_> = saved.problems.iter().map(ToString::to_string).collect();
        RuntimeConfigStatus::Problems(texts.join("\n"))
    }

    /// Reads the file at intervals. Never returns.
    pub(super) async fn follow_runtime_problems(&self) {
        loop {
            self.read_runtime_problems().await;
            sleep(READ_INTERVAL).await;
        }
    }

    /// Reads the file now, so that a health report right after `darter node configure` has its
    /// result.
    pub(super) async fn refresh_runtime_problems(&self) {
        let _ = timeout(REFRESH_TIMEOUT, self.read_runtime_problems()).await;
    }

    /// Reads the file. If a runtime's requests for a registry have disproved a problem, it writes
    /// the file again without that problem, so that the problem does not return when the agent
    /// restarts.
    async fn read_runtime_problems(&self) {
        let cache = self.store.path().to_owned();
        let requests = self.metrics.runtime_requests.latest();
        let trusted = self.trusted_registries.clone();
        let refresh = move || {
            let mut saved = problem::load(&cache)?;
            if saved.drop_connected(&requests, &trusted)
                && let Err(error) = problem::save(&cache, &saved.problems)
            {
                tracing::debug!(%error, "cannot save that the runtime is connected");
            }
            Some(saved)
        };
        let saved = tokio::task::spawn_blocking(refresh).await;
        let saved = saved.unwrap_or_default();
        let mut known = lock(&self.runtime_problems.0);
        // `darter node configure --undo` removes the file. The runtime's earlier requests then no
        // longer show that it pulls through this agent.
        if known.is_some() && saved.is_none() {
            self.metrics.runtime_requests.forget();
        }
        *known = saved;
    }
}

/// Says when each runtime has last used this agent, and for which registries. Returns `None` if
/// none has. A runtime's settings may have changed since, so the sentence claims nothing more.
pub(super) fn describe_last_use(requests: &[RuntimeRequest]) -> Option<String> {
    let mut by_runtime = BTreeMap::<_, (u64, BTreeSet<_>)>::new();
    for request in requests {
        let (last_ms, registries) = by_runtime.entry(request.runtime).or_default();
        *last_ms = request.at_ms.max(*last_ms);
        registries.insert(problem::registry_label(&request.registry));
    }
    let clauses = by_runtime
        .into_iter()
        .map(|(runtime, (last_ms, registries))| {
            let registries = abbreviated_list(registries);
            let last = SystemTime::UNIX_EPOCH + Duration::from_millis(last_ms);
            let last = humantime::format_rfc3339_seconds(last);
            format!("{runtime} has used this agent for {registries}, last at {last}")
        });
    let clauses: Vec<_> = clauses.collect();
    (!clauses.is_empty()).then(|| clauses.join("; "))
}
