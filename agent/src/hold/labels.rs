//! This node's labels: those of its Kubernetes node, its zone, and those of its configuration.

use std::path::PathBuf;
use std::time::Duration;

use darter_common::labels::{LabelSelector, Labels, ZONE_LABEL};
use darter_config::Config;
use darter_discovery::kubernetes;
use darter_tracker::Role;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// How long the labels from the API server are cached. They are polled, because a watch would need
/// the permission to list all nodes.
pub(super) const LABELS_TTL: Duration = Duration::from_secs(20);

/// How long an entry's files stay after the Kubernetes node has lost a label that the entry's
/// selector needs. Programs that label nodes remove their labels while they restart.
const LABELS_GRACE: Duration = Duration::from_secs(300);

/// Decides whether the label selector of an entry of `hold` matches this node.
pub(super) struct NodeLabels {
    is_seed: bool,
    configured: Labels,
    /// The name of the Kubernetes node, and the kubeconfig for its API server if one is configured.
    /// It is `None` if the agent knows of no Kubernetes node.
    node: Option<(String, Option<PathBuf>)>,
    /// The time of the last request to the API server, and the last labels that any request has
    /// returned. It has an error only while no request has succeeded.
    cached: Mutex<Option<(Instant, Result<Labels, String>)>>,
}

impl NodeLabels {
    /// `pod_node` is the Kubernetes node of the agent's pod, if the agent runs in one.
    pub(super) fn new(config: &Config, pod_node: Option<String>) -> Self {
        let mut configured = config.node.labels.clone();
        configured.extend(
            config
                .node
                .zone
                .clone()
                .map(|zone| (ZONE_LABEL.to_owned(), zone)),
        );
        let node = config.node.kubernetes_node.clone().or(pod_node);
        Self {
            is_seed: config.node.role == Role::Seed,
            configured,
            node: node.map(|node| (node, config.kubeconfig())),
            cached: Mutex::default(),
        }
    }

    /// Returns whether a selector matches this node. No selector matches a seed, which is an agent
    /// that only stores blobs for the others and runs no workloads.
    pub(super) async fn is_node_selected(&self, selector: &LabelSelector) -> Result<bool, String> {
        if self.is_seed {
            return Ok(false);
        }
        if selector.selects_every_node() {
            return Ok(true);
        }
        let mut labels = self.kubernetes_labels().await?;
        // A selector may name Kubernetes' `topology.kubernetes.io/zone` as just `zone`.
        if let Some(zone) = labels.get(kubernetes::ZONE).cloned() {
            labels.insert(ZONE_LABEL.to_owned(), zone);
        }
        labels.extend(self.configured.clone());
        Ok(selector.matches(&labels))
    }

    /// Returns how long the files of an entry stay after it has ceased to select this node.
    pub(super) fn removal_delay(&self) -> Duration {
        if self.node.is_some() {
            LABELS_GRACE
        } else {
            Duration::ZERO
        }
    }

    /// Returns the labels of the Kubernetes node. If the API server fails, the last known labels
    /// are used.
    async fn kubernetes_labels(&self) -> Result<Labels, String> {
        let Some((node, kubeconfig)) = &self.node else {
            return Ok(Labels::new());
        };
        let mut cached = self.cached.lock().await;
        if let Some((_, labels)) = cached.as_ref().filter(|(at, _)| at.elapsed() < LABELS_TTL) {
            return labels.clone();
        }
        let last_known = cached.as_ref().and_then(|(_, labels)| labels.clone().ok());
        let labels = kubernetes::labels(node, kubeconfig.as_deref()).await;
        let labels = labels.or_else(|error| {
            last_known.ok_or(format!("the node's labels cannot be read: {error}"))
        });
        *cached = Some((Instant::now(), labels.clone()));
        labels
    }
}
