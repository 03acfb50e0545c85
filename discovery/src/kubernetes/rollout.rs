//! Finishes a DaemonSet whose pods do a job once on each node: waits until all its pods are ready,
//! which is taken to mean that their job is done, and then deletes it.

use std::time::Duration;

use k8s_openapi::api::apps::v1;
use kube::Resource as _;
use kube::api::{DeleteParams, GetParams};
use kube::core::Request;
use tokio::time::{sleep, timeout};

use super::api::{OBJECT_BYTES_MAX, RESPONSE_TIMEOUT, RequestError, connect, read_json_body, send};
use super::types::{DaemonSet, DaemonSetStatus};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Waits until a DaemonSet in the namespace of this process's own pod is ready on all its nodes,
/// then deletes it. Returns the number of those nodes, or 0 at once if the DaemonSet does not exist.
/// Any other failure is retried, without a time limit.
pub async fn finish_and_count(name: &str) -> u32 {
    loop {
        match timeout(RESPONSE_TIMEOUT, delete_if_complete(name))
            .await
            .unwrap_or(Err(RequestError::Timeout))
        {
            Ok(Some(nodes)) => return nodes,
            Err(RequestError::OtherErrorStatus { code: 404, .. }) => return 0,
            Ok(None) => {}
            Err(failure) => {
                tracing::debug!(name, %failure, "cannot query the DaemonSet, retrying")
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Deletes the DaemonSet if it is ready on all its nodes, and then returns the number of those
/// nodes. Returns `None` if it is not ready yet.
async fn delete_if_complete(name: &str) -> Result<Option<u32>, RequestError> {
    let kubeconfig = None;
    let client = connect(kubeconfig).await?;
    let daemon_sets = Request::new(v1::DaemonSet::url_path(
        &(),
        Some(client.default_namespace()),
    ));
    let set: DaemonSet = read_json_body(
        send(&client, daemon_sets.get(name, &GetParams::default())).await?,
        OBJECT_BYTES_MAX,
    )
    .await?;
    if !is_complete(&set) {
        return Ok(None);
    }
    send(&client, daemon_sets.delete(name, &DeleteParams::default())).await?;
    Ok(set.status.map(|status| status.number_ready.unsigned_abs()))
}

/// Returns whether the DaemonSet is ready on all its nodes. Its status is ignored until the
/// controller has observed the current generation.
fn is_complete(set: &DaemonSet) -> bool {
    let is_current =
        |status: &&DaemonSetStatus| status.observed_generation >= set.metadata.generation;
    let status = set.status.as_ref().filter(is_current);
    status.is_some_and(|status| status.number_ready == status.desired_number_scheduled)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_daemon_set_is_complete_when_every_node_has_a_ready_pod() {
        let earlier_generation = 1;
        let current_generation = 2;
        let complete = |observed_generation: i64, desired: i32, ready: i32| {
            let status = json!({"observedGeneration": observed_generation,
                "desiredNumberScheduled": desired, "numberReady": ready,
                "currentNumberScheduled": desired, "numberMisscheduled": 0});
            let set = json!({"metadata": {"generation": current_generation}, "status": status});
            is_complete(&serde_json::from_value(set).unwrap())
        };
        assert!(complete(current_generation, 3, 3) && complete(current_generation, 0, 0));
        assert!(!complete(current_generation, 3, 2), "a node is missing");
        assert!(
            !complete(earlier_generation, 0, 0),
            "the controller has not looked yet"
        );
        assert!(!is_complete(
            &serde_json::from_value(json!({"metadata": {"generation": 1}})).unwrap()
        ));
    }
}
