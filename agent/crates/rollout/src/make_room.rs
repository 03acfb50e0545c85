//! Lets a rollout proceed on a *full* node, which lacks the resources for a second agent pod.
//!
//! With `maxSurge`, the new pod starts beside the old one. The new pod is called the *successor*,
//! like the agent that it will run. That pod evicts no other, because its PriorityClass forbids
//! preemption. So on a full node it stays pending and holds up the rollout. The old agent then
//! fails its readiness probe on purpose. The DaemonSet controller deletes an unready old pod, and
//! the new one gets its place.
//!
//! Between the two pods the node has no agent for some seconds, so the old agent waits until its
//! clients are idle.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use darter_discovery::kubernetes::{ApiError, Pod, PodState};
use tokio::time::sleep;

use super::{all_agent_pods, is_on_lost_node, unscheduled_agent_pods};
use darter_admin::AdminState;

/// How long the agent must have been without a client's transfer before it makes room.
const IDLE_MIN: Duration = Duration::from_secs(30);

/// The shortest time between two checks of whether to make room. A decision to make room must last
/// until the kubelet sees it, which takes three failed readiness probes, 5 s apart.
const INTERVAL_MIN: Duration = Duration::from_secs(20);

/// The time between two checks is this value times the number of peers, but at least
/// `INTERVAL_MIN`. All agents together thus make about five checks a second at most, however large
/// the cluster is.
const INTERVAL_PER_NODE: Duration = Duration::from_millis(200);

/// Keeps [`AdminState::is_yielding_to_new_pod`] up to date for this agent's pod. While that flag is
/// set, the readiness probe fails. Never returns.
pub async fn run(own_pod_name: String, admin: Arc<AdminState>) {
    loop {
        let gossip = admin.gossip.as_ref();
        let peer_count = gossip.map_or(0, |gossip| gossip.roster().borrow().other_members.len());
        let interval = INTERVAL_PER_NODE * u32::try_from(peer_count).unwrap_or(u32::MAX);
        sleep(interval.max(INTERVAL_MIN)).await;

        let is_idle = admin.proxy.transfers.is_idle_for(IDLE_MIN);
        let node_name = &admin.node_name;
        let should_make_room = is_idle
            && list_pods_and_decide(&own_pod_name, node_name)
                .await
                .unwrap_or_else(|error| {
                    tracing::debug!(%error, "cannot list the agents' pods");
                    false
                });
        let was_making_room = admin
            .is_yielding_to_new_pod
            .swap(should_make_room, Ordering::Relaxed);
        if should_make_room && !was_making_room {
            tracing::info!("the node has no room for the new pod, so this one asks to be deleted");
        }
    }
}

/// Lists the agents' pods, and returns whether this agent's pod, which runs on `node`, should make
/// room now.
async fn list_pods_and_decide(own_pod_name: &str, node: &str) -> Result<bool, ApiError> {
    // The list of all pods is large, so only a node that holds up a rollout asks for it.
    // An unscheduled pod's `node` is the one that it is meant for.
    if unscheduled_agent_pods()
        .await?
        .iter()
        .all(|pod| pod.node != node)
    {
        return Ok(false);
    }
    Ok(should_make_room(
        own_pod_name,
        &all_agent_pods().await?,
        SystemTime::now(),
    ))
}

/// Returns whether this agent's pod should give its place to its successor now.
fn should_make_room(own_pod_name: &str, pods: &[Pod], now: SystemTime) -> bool {
    let Some(own_pod) = pods.iter().find(|pod| pod.name == own_pod_name) else {
        return false;
    };
    // A pod's `revision` is the version of the DaemonSet from which it was created.
    let is_successor = |pod: &&Pod| {
        pod.node == own_pod.node && pod.revision != own_pod.revision && !pod.is_terminating
    };
    let Some(successor) = pods.iter().find(is_successor) else {
        return false;
    };
    // If the two pods' resource requests differ, the successor might not fit even after this
    // agent's pod has left.
    successor.state == PodState::Unschedulable
        && successor.requests == own_pod.requests
        && !is_starting_elsewhere(successor, pods, now)
}

/// Returns whether another node is changing to the successor's revision of the DaemonSet, and its
/// new pod is not ready yet. *Lost* nodes, whose kubelet does not respond, are ignored.
///
/// A node without an old pod no longer counts towards `maxSurge`, so the controller moves on to the
/// next node even if the new pod never gets ready. If full nodes did not wait for each other, a
/// release that crashes would therefore reach all of them.
///
/// A stricter rule, to wait until the new revision is ready somewhere, could block the first node
/// of a rollout for ever. That node's pending pod may use up `maxSurge`, so that the controller
/// starts the new revision nowhere else.
fn is_starting_elsewhere(successor: &Pod, pods: &[Pod], now: SystemTime) -> bool {
    let lost_pods = pods.iter().filter(|pod| is_on_lost_node(pod, now));
    let lost_nodes = BTreeSet::from_iter(lost_pods.map(|pod| &pod.node));
    let mut others = pods
        .iter()
        .filter(|pod| pod.node != successor.node && !lost_nodes.contains(&pod.node));
    others.any(|pod| {
        if pod.revision != successor.revision {
            // If an old pod is terminating, its node is about to start the new revision.
            return pod.is_terminating;
        }
        match pod.state {
            // These two states say something about the node, and nothing about the revision.
            // `Failed` means that the kubelet has rejected or evicted the pod.
            PodState::Unschedulable | PodState::Failed(_) => false,
            PodState::Ready => false,
            _ => true,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::super::test_pod;
    use super::*;

    fn unschedulable_new_pod(node: &str) -> Pod {
        test_pod(node, "new", PodState::Unschedulable)
    }

    /// Returns whether the old pod on node `a` makes room, given the cluster's other agent pods.
    fn makes_room_beside(others: &[Pod]) -> bool {
        let mut pods = vec![test_pod("a", "old", PodState::Ready)];
        pods.extend_from_slice(others);
        should_make_room("a-old", &pods, SystemTime::now())
    }

    #[test]
    fn a_full_node_makes_room_unless_the_new_revision_is_starting_elsewhere() {
        let terminating_old_pod = |state| Pod {
            is_terminating: true,
            ..test_pod("b", "old", state)
        };
        let crashing = PodState::Waiting("CrashLoopBackOff".to_owned());
        for (other, should_make_room) in [
            (test_pod("b", "old", PodState::Ready), true),
            (test_pod("b", "new", PodState::Ready), true),
            (unschedulable_new_pod("b"), true),
            // `Assigned` means that the kubelet has yet to report on the pod. `test_pod` dates
            // every pod long ago, so this one's node counts as lost.
            (test_pod("b", "new", PodState::Assigned), true),
            (terminating_old_pod(PodState::NodeLost), true),
            (terminating_old_pod(PodState::NotReady), false),
            (test_pod("b", "new", PodState::NotReady), false),
            (test_pod("b", "new", crashing), false),
        ] {
            let pods = [unschedulable_new_pod("a"), other];
            assert_eq!(makes_room_beside(&pods), should_make_room, "{:?}", pods[1]);
        }
    }

    #[test]
    fn only_a_successor_that_will_fit_gets_the_room() {
        let larger = Pod {
            requests: vec![[("cpu".to_owned(), "64".to_owned())].into()],
            ..unschedulable_new_pod("a")
        };
        let starting = test_pod("a", "new", PodState::NotReady);
        for new_pod in [larger, starting, unschedulable_new_pod("b")] {
            assert!(!makes_room_beside(&[new_pod]));
        }
    }
}
