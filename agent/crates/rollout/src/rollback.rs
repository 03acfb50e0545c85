//! Stops `darter status` from showing a failed successor, once a rollback of the Kubernetes rollout
//! has deleted the successor's pod. A *successor* is the new agent that was to replace this one.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::agent_pods_of_node;
use darter_admin::AdminState;

/// The time between two checks. It can be short without burdening Kubernetes's API server, because
/// only the few nodes with a failed successor send a request.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Forgets a failed successor whenever its pod is gone. Never returns.
pub async fn run(own_pod_name: String, admin: Arc<AdminState>) {
    loop {
        sleep(CHECK_INTERVAL).await;
        // A *container successor* is a successor that was started in another container, which here
        // means another pod. That pod is gone if this agent's pod is the only agent pod on the
        // node.
        if admin.degradations.has_failed_container_successor()
            && let Ok(pods) = agent_pods_of_node(&admin.node_name).await
            && let [only_pod] = pods.as_slice()
            && only_pod.name == own_pod_name
        {
            admin.degradations.forget_failed_container_successor();
        }
    }
}
