//! Provides data for two health checks. The check `clients` says whether the container runtime
//! pulls through this agent, and shows the text of [`describe_last_use`] when it passes. The check
//! `runtime` lists the problems with the runtime's configuration, and appears only if there are
//! any.
//!
//! The agent does not test the runtime's configuration itself. `darter node configure` and the Helm
//! chart's init container do, and save the problems that they could not fix in the *problems file*,
//! in the cache directory. One such problem is that a runtime is not *connected* for a registry: it
//! does not pull from that registry through the agent. A later request of that runtime for that
//! registry can disprove the problem, and the agent then drops it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::{Duration, SystemTime};

use darter_common::lock::lock;
use darter_common::readable::abbreviated_list;
use darter_metrics::RuntimeRequest;
use darter_runtimes::problem::{self, Condition, SavedProblems};
use tokio::time::{sleep, timeout};

use super::state::AdminState;

const READ_INTERVAL: Duration = Duration::from_secs(5);

/// If reading the problems file takes longer than this, a health report uses the contents that were
/// read before.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);

/// The variables that make the agent reach registries through an outbound HTTP proxy.
const PROXY_VARIABLES: [&str; 4] = ["https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"];

/// What is known about the runtime's configuration.
#[derive(Clone, Debug)]
pub(super) enum RuntimeConfigStatus {
    /// No runtime has been configured, or the problems file is unreadable.
    Unknown,
    /// No problem remains. The time is when the problems file was last written.
    Configured(SystemTime),
    /// A text that gives the cause and the remedy of each problem.
    Problems(String),
}

/// The latest contents of the problems file, or `None` if it is missing or invalid.
#[derive(Debug, Default)]
pub struct RuntimeConfigProblems(Mutex<Option<SavedProblems>>);

impl AdminState {
    /// Returns the problems that apply now. `has_registry_failed` says whether a registry has given
    /// this agent no usable response within the last hour (`health::MISS_WINDOW`).
    pub(super) fn runtime_config_status(&self, has_registry_failed: bool) -> RuntimeConfigStatus {
        let Some(mut saved) = lock(&self.runtime_problems.0).clone() else {
            return RuntimeConfigStatus::Unknown;
        };
        // Requests may have disproved further problems since the file was last read. If a problem
        // concerns the unnamed registries, a request for any registry outside `trusted_registries`
        // can disprove it.
        saved.drop_connected_registries(
            &self
                .metrics
                .runtime_requests
                .latest_per_runtime_and_registry(),
            &self.trusted_registries,
        );
        let mut variables = PROXY_VARIABLES.into_iter();
        let has_outbound_proxy = variables.any(|name| std::env::var_os(name).is_some());
        // `AgentLacksProxy` says that the runtime has an outbound proxy and the agent has none.
        // That matters only while a registry does not respond to the agent.
        if has_outbound_proxy || !has_registry_failed {
            let problems = &mut saved.problems;
            problems.retain(|problem| problem.condition != Condition::AgentLacksProxy);
        }
        if saved.problems.is_empty() {
            return RuntimeConfigStatus::Configured(saved.saved_at);
        }
        let texts: Vec<_> = saved.problems.iter().map(ToString::to_string).collect();
        RuntimeConfigStatus::Problems(texts.join("\n"))
    }

    /// Reads the problems file at intervals. Never returns.
    pub(super) async fn follow_runtime_problems(&self) {
        loop {
            self.read_runtime_problems().await;
            sleep(READ_INTERVAL).await;
        }
    }

    /// Reads the problems file now, so that a health report right after `darter node configure`
    /// shows that command's result.
    pub(super) async fn refresh_runtime_problems(&self) {
        let _ = timeout(REFRESH_TIMEOUT, self.read_runtime_problems()).await;
    }

    /// Reads the problems file. If a runtime's requests for a registry have disproved a problem, it
    /// writes the file again without that problem, so that the problem does not return when the
    /// agent restarts.
    async fn read_runtime_problems(&self) {
        let cache_dir = self.store.path().to_owned();
        let requests = self
            .metrics
            .runtime_requests
            .latest_per_runtime_and_registry();
        let trusted = self.trusted_registries.clone();
        let load_and_prune = move || {
            let mut saved = problem::load(&cache_dir)?;
            if saved.drop_connected_registries(&requests, &trusted)
                && let Err(error) = problem::save(&cache_dir, &saved.problems)
            {
                tracing::debug!(
                    %error,
                    "the runtime now uses the agent, but the saved list of its problems cannot be \
                     updated"
                );
            }
            Some(saved)
        };
        let saved = tokio::task::spawn_blocking(load_and_prune).await;
        let saved = saved.unwrap_or_default();
        let mut last_read = lock(&self.runtime_problems.0);
        // `darter node configure --undo` removes the file. The runtime's earlier requests then no
        // longer show that it pulls through this agent.
        if last_read.is_some() && saved.is_none() {
            self.metrics.runtime_requests.forget();
        }
        *last_read = saved;
    }
}

/// Says when each runtime has last used this agent, and for which registries. Returns `None` if
/// none has. A runtime's settings may have changed since, so the text does not claim that the
/// runtime still uses the agent.
pub(super) fn describe_last_use(requests: &[RuntimeRequest]) -> Option<String> {
    let mut by_runtime = BTreeMap::<_, (u64, BTreeSet<_>)>::new();
    for request in requests {
        let (last_unix_ms, registries) = by_runtime.entry(request.runtime).or_default();
        *last_unix_ms = request.at_ms.max(*last_unix_ms);
        registries.insert(problem::registry_label(&request.registry));
    }
    let clauses = by_runtime
        .into_iter()
        .map(|(runtime, (last_unix_ms, registries))| {
            let registries = abbreviated_list(registries);
            let last = SystemTime::UNIX_EPOCH + Duration::from_millis(last_unix_ms);
            let last = humantime::format_rfc3339_seconds(last);
            format!("{runtime} has used this agent for {registries}, last at {last}")
        });
    let clauses: Vec<_> = clauses.collect();
    (!clauses.is_empty()).then(|| clauses.join("; "))
}
