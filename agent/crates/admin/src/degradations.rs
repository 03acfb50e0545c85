//! Records failed starts, reloads and hot restarts. After such a failure, the agent runs in a
//! degraded state, and not as its operator has asked.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use darter_common::lock::lock;
use tokio::time::Instant;

/// What has failed: a start, a replacement of the agent, or a reload of certificates and secrets.
/// Each kind has a health check of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Degradation {
    /// The agent could not start with its configuration. It runs in pass-through mode, and reloads
    /// the configuration at intervals.
    Configuration,
    /// A new agent could not take over from the running one, in a hot restart or in a reload that
    /// the operator has asked for. A reload starts the new agent within the same process.
    ReloadOrHotRestart,
    /// Changed certificates or secrets could not be used. The agent reloads them whenever their
    /// files change, and does not read the configuration file for that.
    CredentialReload,
}

impl Degradation {
    pub(super) const ALL: [Self; 3] = [
        Self::Configuration,
        Self::ReloadOrHotRestart,
        Self::CredentialReload,
    ];

    /// Returns the name of the health check.
    pub(super) fn check_name(self) -> &'static str {
        match self {
            Self::Configuration => "configuration",
            Self::ReloadOrHotRestart => "hand-over",
            Self::CredentialReload => "renewal",
        }
    }

    /// Returns the start of the check's message, which says how the agent runs instead.
    fn consequence(self) -> &'static str {
        match self {
            Self::Configuration => {
                "the agent only passes local clients' traffic through, until this is corrected"
            }
            Self::ReloadOrHotRestart => {
                "a successor has failed, so the agent goes on with its earlier configuration"
            }
            Self::CredentialReload => "the agent goes on with its earlier certificates and secrets",
        }
    }
}

/// The current degradations. Clones share them, so they survive when a reload replaces the agent
/// within its process.
#[derive(Clone, Debug, Default)]
pub struct Degradations(Arc<Mutex<BTreeMap<Degradation, DegradationRecord>>>);

#[derive(Debug)]
struct DegradationRecord {
    message: String,
    /// Set only for the failure of a successor in another container, such as the node's new agent
    /// pod in a rolling update.
    expires_at: Option<Instant>,
}

impl Degradations {
    /// Records a degradation until it is cleared or its `ttl` ends. Pass a `ttl` only for the
    /// failure of a successor in another container: `has_failed_container_successor` assumes that
    /// every record with a `ttl` is such a failure.
    pub fn record(&self, degradation: Degradation, cause: &anyhow::Error, ttl: Option<Duration>) {
        let cause = Vec::from_iter(format!("{cause:#}").lines().map(str::trim)).join("; ");
        let message = format!("{}: {cause}", degradation.consequence());
        let mut records = lock(&self.0);
        // An unusable configuration is retried at intervals. Its error is logged only when it
        // changes, so that the retries do not fill the log.
        let is_repeated = records
            .get(&degradation)
            .is_some_and(|record| record.message == message);
        if !is_repeated || degradation != Degradation::Configuration {
            tracing::error!("{message}");
        }
        let expires_at = ttl.map(|ttl| Instant::now() + ttl);
        records.insert(
            degradation,
            DegradationRecord {
                message,
                expires_at,
            },
        );
    }

    /// Clears the degradations that a successful reload resolves. `reload_kind` is the degradation
    /// that this reload would have recorded if it had failed.
    pub fn clear_resolved_by(&self, reload_kind: Degradation) {
        let mut records = lock(&self.0);
        if reload_kind == Degradation::CredentialReload {
            records.remove(&reload_kind);
        } else {
            // The whole configuration was read again, including its certificates and secrets.
            records.clear();
        }
    }

    /// Returns whether an agent in another container has failed to replace this one, and the `ttl`
    /// of that failure has not ended.
    #[must_use]
    pub fn has_failed_container_successor(&self) -> bool {
        let is_recent_container_failure = |record: &DegradationRecord| {
            record
                .expires_at
                .is_some_and(|expires_at| Instant::now() < expires_at)
        };
        lock(&self.0).values().any(is_recent_container_failure)
    }

    /// Clears the failure of an agent in another container. Call it once that container's pod has
    /// been deleted.
    pub fn forget_failed_container_successor(&self) {
        lock(&self.0).retain(|_, record| record.expires_at.is_none());
    }

    /// Returns the name and the message of each health check that fails.
    pub(super) fn failures(&self) -> Vec<(&'static str, String)> {
        let mut records = lock(&self.0);
        records.retain(|_, record| {
            record
                .expires_at
                .is_none_or(|expires_at| Instant::now() < expires_at)
        });
        records
            .iter()
            .map(|(degradation, record)| (degradation.check_name(), record.message.clone()))
            .collect()
    }
}
