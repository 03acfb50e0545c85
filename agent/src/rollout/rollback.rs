//! Stops `darter status` from showing a failed successor, once a rollback has deleted the
//! successor's pod. A *successor* is the new agent that was to replace this one.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::agent_pods_of_node;
use crate::admin::AdminState;

/// The time between two checks. Only the few nodes with a failed successor ask the API server.
const INTERVAL: Duration = Duration::from_secs(5);

/// Runs for the agent in the pod `own_name`. Never returns.
pub(crate) async fn run(own_name: String, admin: Arc<AdminState>) {
    loop {
        sleep(INTERVAL).await;
        // A *container successor* ran in another container, which here means another pod. That pod
        // is gone if this agent's pod is the only one on its node. `admin.name` names the node.
        if admin.degradations.has_failed_container_successor()
            && let Ok(pods) = agent_pods_of_node(&admin.name).await
            && let [only] = pods.as_slice()
            && only.name == own_name
        {
            admin.degradations.forget_failed_container_successor();
        }
    }
}
