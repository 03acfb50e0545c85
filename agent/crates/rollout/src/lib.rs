//! The agents' own DaemonSet, as the Kubernetes API server reports it.
//!
//! This crate is internal: its items may change in any release.
//!
//! An agent that does not run cannot say why, so the module `problems` finds the reason in its
//! pod's state. `make_room` lets a rollout proceed on a node that has no room for two agent pods,
//! and `rollback` notices that the pod of a failed successor is gone. A *successor* is the new
//! agent that is meant to replace this one.

pub mod make_room;
pub mod problems;
pub mod rollback;

use std::time::{Duration, SystemTime};

use darter_discovery::kubernetes::{self, ApiError, Pod, PodState};

/// The labels of the agents' pods, which the Helm chart and the Kustomize manifests both set.
const AGENT_LABELS: &str = "app.kubernetes.io/name=darter,app.kubernetes.io/component=agent";

/// How long a pod may lack a status from its kubelet before its node counts as lost. A working
/// kubelet reports on a new pod within seconds.
const KUBELET_REPORT_MAX: Duration = Duration::from_secs(60);

/// Lists the agents' pods on all nodes.
pub async fn all_agent_pods() -> Result<Vec<Pod>, ApiError> {
    let no_field_selector = "";
    kubernetes::pods(AGENT_LABELS, no_field_selector).await
}

/// Lists the agents' pods that have no node yet. Outside a rollout there are usually none.
async fn unscheduled_agent_pods() -> Result<Vec<Pod>, ApiError> {
    kubernetes::pods(AGENT_LABELS, "spec.nodeName=").await
}

/// Lists the agents' pods that run on one node or are meant for it.
pub async fn agent_pods_of_node(node: &str) -> Result<Vec<Pod>, ApiError> {
    let mut pods = unscheduled_agent_pods().await?;
    // For a pod that is not scheduled yet, `pod.node` is the node that its affinity names.
    pods.retain(|pod| pod.node == node);
    pods.extend(kubernetes::pods(AGENT_LABELS, &format!("spec.nodeName={node}")).await?);
    Ok(pods)
}

/// Returns whether a pod shows that its node's kubelet does not respond.
fn is_on_lost_node(pod: &Pod, now: SystemTime) -> bool {
    match pod.state {
        PodState::NodeLost => true,
        // The pod has a node, but no status from that node's kubelet yet.
        PodState::Assigned => age(pod.created, now) > KUBELET_REPORT_MAX,
        _ => false,
    }
}

/// Returns the time since `at`. It is zero if `at` is unknown or in the future.
fn age(at: Option<SystemTime>, now: SystemTime) -> Duration {
    let age = at.and_then(|at| now.duration_since(at).ok());
    age.unwrap_or_default()
}

/// Returns a pod of one `revision` of the DaemonSet. The pod is older than `KUBELET_REPORT_MAX`, so
/// `is_on_lost_node` is true for it if `state` is `Assigned`.
#[cfg(test)]
fn test_pod(node: &str, revision: &str, state: PodState) -> Pod {
    Pod {
        name: format!("{node}-{revision}"),
        namespace: "kube-system".to_owned(),
        node: node.to_owned(),
        revision: revision.to_owned(),
        created: Some(SystemTime::UNIX_EPOCH),
        state,
        ..Pod::default()
    }
}
