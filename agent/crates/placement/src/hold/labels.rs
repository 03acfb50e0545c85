//! This node's labels: those of its Kubernetes node, its zone, and those of its configuration.

use std::path::PathBuf;
use std::time::Duration;

use darter_common::labels::{LabelSelector, Labels, ZONE_LABEL};
use darter_config::Config;
use darter_config::hold::HoldNodes;
use darter_discovery::kubernetes::{self, ZONE as TOPOLOGY_ZONE_LABEL};
use darter_tracker::Role;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// How long the labels from the API server are cached. They are polled, because watching the node
/// through the API would need the permission to list all nodes.
pub(super) const LABELS_TTL: Duration = Duration::from_secs(20);

/// How long the removal of the files of an entry of `hold` is delayed after the Kubernetes node has
/// lost a label that the entry's selector needs. The label may soon return, because a program that
/// labels nodes may remove its labels while it restarts.
const REMOVAL_DELAY_ON_KUBERNETES: Duration = Duration::from_secs(300);

/// Decides whether the label selector of an entry of `hold` matches this node.
pub(super) struct NodeLabels {
    is_seed: bool,
    configured_labels: Labels,
    /// The name of the Kubernetes node, and the kubeconfig for its API server if one is configured.
    /// It is `None` if the agent knows of no Kubernetes node.
    kubernetes_node: Option<(String, Option<PathBuf>)>,
    /// The time of the last request to the API server, and the last labels that any request has
    /// returned. The labels are an `Err` only as long as no request has succeeded.
    cached_kubernetes_labels: Mutex<Option<(Instant, Result<Labels, String>)>>,
}

impl NodeLabels {
    /// `pod_node` names the Kubernetes node of the agent's pod, if the agent runs in a pod. It is
    /// used unless the configuration names a Kubernetes node.
    pub(super) fn new(config: &Config, pod_node: Option<String>) -> Self {
        let mut configured_labels = config.node.labels.clone();
        configured_labels.extend(
            config
                .node
                .zone
                .clone()
                .map(|zone| (ZONE_LABEL.to_owned(), zone)),
        );
        let node_name = config.node.kubernetes_node.clone().or(pod_node);
        Self {
            is_seed: config.node.role == Role::Seed,
            configured_labels,
            kubernetes_node: node_name.map(|name| (name, config.kubeconfig())),
            cached_kubernetes_labels: Mutex::default(),
        }
    }

    /// Returns whether this node may be among an entry's nodes. A seed runs no workloads, and so
    /// counts only for a number of nodes.
    pub(super) async fn is_eligible(&self, nodes: &HoldNodes) -> Result<bool, String> {
        match nodes.count {
            Some(_) => self.matches(&nodes.labels).await,
            None => self.is_node_selected(&nodes.labels).await,
        }
    }

    /// Returns whether this node has the labels, and is no seed.
    pub(super) async fn is_node_selected(&self, selector: &LabelSelector) -> Result<bool, String> {
        Ok(!self.is_seed && self.matches(selector).await?)
    }

    /// A label in the configuration overrides the Kubernetes node's label of the same name.
    async fn matches(&self, selector: &LabelSelector) -> Result<bool, String> {
        if selector.selects_every_node() {
            return Ok(true);
        }
        let mut labels = self.kubernetes_labels().await?;
        // A selector may name Kubernetes' `topology.kubernetes.io/zone` as just `zone`.
        if let Some(zone) = labels.get(TOPOLOGY_ZONE_LABEL).cloned() {
            labels.insert(ZONE_LABEL.to_owned(), zone);
        }
        labels.extend(self.configured_labels.clone());
        Ok(selector.matches(&labels))
    }

    /// Returns how long the removal of an entry's files is delayed after its selector has ceased to
    /// match this node.
    pub(super) fn removal_delay(&self) -> Duration {
        if self.kubernetes_node.is_some() {
            REMOVAL_DELAY_ON_KUBERNETES
        } else {
            Duration::ZERO
        }
    }

    /// Returns the labels of the Kubernetes node. If the API server fails, the last known labels
    /// are used.
    async fn kubernetes_labels(&self) -> Result<Labels, String> {
        let Some((node_name, kubeconfig)) = &self.kubernetes_node else {
            return Ok(Labels::new());
        };
        let mut cached = self.cached_kubernetes_labels.lock().await;
        if let Some((_, labels)) = cached
            .as_ref()
            .filter(|(requested_at, _)| requested_at.elapsed() < LABELS_TTL)
        {
            return labels.clone();
        }
        let last_known = cached.as_ref().and_then(|(_, labels)| labels.clone().ok());
        let labels = kubernetes::labels(node_name, kubeconfig.as_deref()).await;
        let labels = labels.or_else(|error| {
            last_known.ok_or(format!("the node's labels cannot be read: {error}"))
        });
        *cached = Some((Instant::now(), labels.clone()));
        labels
    }
}
