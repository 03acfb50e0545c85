//! Explains the agent pods that crash, cannot start, or hold up a rollout.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use darter_discovery::kubernetes::{Crash, Pod, PodState};

use super::{age, is_on_lost_node};

/// A crash is reported for this long after it has happened, even if the container is running again.
/// The kubelet restarts a crashing container within five minutes, so a crash loop is reported
/// without gaps.
const CRASH_WINDOW: Duration = Duration::from_secs(6 * 60);

/// The exit reason that containerd reports for a container that was running when its node
/// restarted. Such an exit is not reported as a crash.
const NODE_RESTART_REASON: &str = "Unknown";

/// Limit on the characters that are shown of a container's termination message. The container's log
/// has the whole message.
const MESSAGE_CHARS_MAX: usize = 500;

/// What is wrong with the agent's pod on one node.
#[derive(Clone)]
pub struct PodProblem {
    /// The node's address. `darter status` matches the problem to a member by this address if that
    /// member has never sent its node's name.
    pub host_ip: Option<IpAddr>,
    /// A description that begins with the pod's name.
    pub text: String,
}

/// Returns each node's problem, by the node's name.
pub fn by_node(pods: &[Pod], now: SystemTime) -> BTreeMap<String, PodProblem> {
    let mut pods_by_node = BTreeMap::<&str, Vec<&Pod>>::new();
    for pod in pods {
        pods_by_node.entry(&pod.node).or_default().push(pod);
    }
    let problems = pods_by_node.into_iter().filter_map(|(node, pods)| {
        let problem = PodProblem {
            host_ip: pods.iter().find_map(|pod| pod.host_ip),
            text: node_problem(&pods, now)?,
        };
        Some((node.to_owned(), problem))
    });
    problems.collect()
}

/// Describes the problem of one node, given its agent pods.
fn node_problem(pods: &[&Pod], now: SystemTime) -> Option<String> {
    if let Some(pod) = pods.iter().find(|pod| is_on_lost_node(pod, now)) {
        return Some(format!(
            "{} is on a node whose kubelet does not respond. A rollout cannot finish before the \
             node is back or deleted",
            pod.name
        ));
    }
    let mut non_terminating = pods.iter().filter(|pod| !pod.is_terminating);
    non_terminating.find_map(|pod| {
        let other_pod = pods.iter().find(|other| other.name != pod.name);
        pod_problem(pod, other_pod.copied(), now)
    })
}

/// Describes the problem of one pod. `other_pod` is any other agent pod on the same node. If the
/// node has no room for `pod`, `other_pod` is assumed to be the old pod that `pod` is to replace.
fn pod_problem(pod: &Pod, other_pod: Option<&Pod>, now: SystemTime) -> Option<String> {
    let name = &pod.name;
    let crash = pod.last_crash.as_ref();
    let recent_crash = crash
        .filter(|crash| crash.reason != NODE_RESTART_REASON && age(crash.at, now) < CRASH_WINDOW);
    match (&pod.state, recent_crash) {
        (PodState::Unschedulable, _) => describe_lack_of_room(pod, other_pod),
        (PodState::Failed(reason), _) => Some(format!("{name} was ended by the kubelet: {reason}")),
        (_, Some(crash)) => Some(describe_crash(pod, crash)),
        (PodState::Waiting(reason), None) => Some(format!(
            "{name} cannot start ({reason}). `kubectl -n {} describe pod {name}` shows why",
            pod.namespace
        )),
        _ => None,
    }
}

fn describe_crash(pod: &Pod, crash: &Crash) -> String {
    let Pod {
        name, namespace, ..
    } = pod;
    let one_line = Vec::from_iter(crash.message.split_whitespace()).join(" ");
    let message = if one_line.is_empty() {
        String::new()
    } else {
        format!(": {one_line:.MESSAGE_CHARS_MAX$}")
    };
    format!(
        "{name} has crashed ({}, exit code {}){message}. If an upgrade has caused this, roll it \
         back. `kubectl -n {namespace} logs {name} -c {} --previous` shows the log",
        crash.reason, crash.exit_code, crash.container
    )
}

fn describe_lack_of_room(pod: &Pod, old: Option<&Pod>) -> Option<String> {
    let Pod {
        name, namespace, ..
    } = pod;
    match old {
        // The old pod is terminating, so the node is about to have room.
        Some(old) if old.is_terminating => None,
        // An agent makes room by getting its own pod deleted (see `make_room`). An agent that is
        // docker's proxy must stay, because docker could not pull the new pod's image without that
        // proxy.
        Some(old) => Some(format!(
            "{name} has no room beside the running agent, so the rollout waits. That agent makes \
             room once its clients are idle, unless it serves docker. If the rollout keeps \
             waiting, run `kubectl -n {namespace} delete pod {}`",
            old.name
        )),
        None => Some(format!(
            "{name} has no room on its node, and does not preempt other pods. Until another pod \
             leaves, the node has no agent, which slows down or stops a rollout. `kubectl -n \
             {namespace} describe pod {name}` shows what is lacking"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::super::test_pod;
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn problem_of_node_a(pods: &[Pod]) -> String {
        let mut problems = by_node(pods, SystemTime::UNIX_EPOCH + HOUR);
        problems
            .remove("a")
            .map(|problem| problem.text)
            .unwrap_or_default()
    }

    fn crashed_pod(reason: &str, ago: Duration) -> Pod {
        let crash = Crash {
            container: "agent".to_owned(),
            reason: reason.to_owned(),
            exit_code: 137,
            message: "cache.max_size:\n  is no size\n".to_owned(),
            at: Some(SystemTime::UNIX_EPOCH + HOUR - ago),
        };
        Pod {
            last_crash: Some(crash),
            ..test_pod("a", "new", PodState::Ready)
        }
    }

    #[test]
    fn each_kind_of_failure_of_a_new_pod_is_described() {
        let old = test_pod("a", "old", PodState::Ready);
        let new = |state| test_pod("a", "new", state);
        for (pod, words) in [
            (
                crashed_pod("OOMKilled", Duration::ZERO),
                "a-new has crashed (OOMKilled, exit code 137): cache.max_size: is no size. If",
            ),
            (
                new(PodState::Waiting("ErrImagePull".to_owned())),
                "a-new cannot start (ErrImagePull)",
            ),
            (
                new(PodState::Unschedulable),
                "kubectl -n kube-system delete pod a-old",
            ),
            // `problem_of_node_a` checks the pods an hour after their creation. `Assigned` means
            // that no kubelet has reported on the pod in that time.
            (new(PodState::Assigned), "kubelet does not respond"),
        ] {
            let problem = problem_of_node_a(&[old.clone(), pod]);
            assert!(problem.contains(words), "{words}: {problem}");
        }
    }

    #[test]
    fn a_full_node_without_an_agent_is_reported() {
        let pending = test_pod("a", "new", PodState::Unschedulable);
        assert!(problem_of_node_a(&[pending]).contains("the node has no agent"));
    }

    #[test]
    fn an_ordinary_rollout_and_old_crashes_are_no_problem() {
        let leaving = Pod {
            is_terminating: true,
            ..test_pod("a", "old", PodState::NotReady)
        };
        for pod in [
            test_pod("a", "new", PodState::NotReady),
            test_pod("a", "new", PodState::Unschedulable),
            crashed_pod("Error", CRASH_WINDOW),
            crashed_pod(NODE_RESTART_REASON, Duration::ZERO),
        ] {
            assert_eq!(problem_of_node_a(&[leaving.clone(), pod]), "");
        }
    }
}
