//! Finds out whether the running runtime is *connected*, which means that it pulls through the
//! agent. Each registry is tested separately.
//!
//! The runtime's configuration files cannot show that: the runtime may not have read them, or may
//! have settings that override them. So `api` tells the runtime to pull an image that cannot exist,
//! and `observer` reports whether the runtime's request has arrived at the agent. If it has not,
//! the files serve to find the *likely cause* of that failure.

mod api;
mod observer;

use std::collections::BTreeSet;
use std::time::Duration;

use darter_common::readable::abbreviated_list;
use darter_common::runtime::{CONNECTION_TEST_DIGEST, CONNECTION_TEST_REPOSITORY, Runtime};
use darter_config::HostPort;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use self::api::{CriDisabled, RuntimeApi};
use self::observer::Observer;
use super::names::registry_name;
use super::problem::{
    Condition, ConnectionEvidence, LikelyCause, Problem, UNNAMED_TEST_REGISTRY, registry_label,
    unnamed_test_host,
};
use super::setup::{ALL_REGISTRIES_LABEL, RuntimePlan, RuntimeSetup};
use super::{containerd, docker, restart};

/// How long the runtime's requests may take to arrive. The test ends earlier once all its pulls
/// have ended. For containerd, it also ends once each registry's request has arrived.
const TEST_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The result of the test.
#[derive(Debug, Default)]
pub(super) struct ConnectionTestResult {
    /// Whether the test has run, whatever its outcome. If so, the remedies in `problems` are all
    /// that the operator still has to do to connect the runtime.
    pub(super) is_tested: bool,
    /// Whether the test was left out for the reason `NoTestReason::Unobservable`.
    pub(super) was_skipped_as_unobservable: bool,
    /// A line for the operator. It names the connected registries, or says why the runtime's
    /// requests could not be observed.
    pub(super) summary: Option<String>,
    /// The registries that are not connected yet, by likely cause.
    pub(super) problems: Vec<Problem>,
}

/// Tests each registry of `setup`, after the configuration files in `plan` have been written.
pub(super) async fn test(setup: &RuntimeSetup<'_>, plan: &RuntimePlan) -> ConnectionTestResult {
    let runtime = setup.runtime();
    let hosts = hosts_to_test(setup, plan);
    let mut unconnected_registries: Vec<_> = hosts.iter().map(HostPort::image_name_host).collect();
    // Each unconnected registry gets the first cause that explains it. The causes in
    // `plan.hosts_before_agent` say that the runtime asks another host before the agent.
    let mut causes = [
        &plan.hosts_before_agent[..],
        &plan.likely_test_failure_causes,
    ]
    .concat();
    let mut result = ConnectionTestResult::default();
    match run_test(setup, &hosts).await {
        Ok(Observations {
            mut requested_registries,
            docker_causes,
        }) => {
            // If the runtime asks another host first, the registry is not connected even if its
            // request has arrived. The other host lacks the test image, but would serve real ones.
            requested_registries.retain(|name| {
                !plan
                    .hosts_before_agent
                    .iter()
                    .any(|cause| cause.explains(name))
            });
            let connected: Vec<_> = unconnected_registries
                .extract_if(.., |name| requested_registries.contains(name))
                .collect();
            result.is_tested = true;
            result.summary = summary(setup, &connected);
            causes.extend(docker_causes);
            let default_cause = plan.default_test_failure_cause.clone();
            causes.push(LikelyCause::for_all_registries(
                default_cause.unwrap_or_else(|| usual_cause(setup)),
            ));
        }
        Err(NoTestReason::NoResponse(error)) => causes.push(LikelyCause::for_all_registries(
            untestable_problem(setup, &error),
        )),
        Err(NoTestReason::Unobservable(error)) => {
            result.was_skipped_as_unobservable = true;
            result.summary = Some(format!(
                "{runtime} was not tested, because no agent reports its requests: {error:#}"
            ));
        }
        Err(NoTestReason::NoRuntime) => {}
    }
    // The caller saves the problems in a file for the agent's health checks. The agent reports an
    // unconnected registry until it sees `evidence` that the runtime pulls from that registry
    // through it.
    //
    // containerd's CRI plugin reads its settings only at its start. So after a failed test, a
    // request before containerd's next start proves nothing: it may come from `ctr` or nerdctl.
    let evidence = if result.is_tested && runtime == Runtime::Containerd && !setup.is_in_pod {
        ConnectionEvidence::after_restart(containerd::socket(setup))
    } else {
        ConnectionEvidence::Request
    };
    for (index, cause) in causes.into_iter().enumerate() {
        let registries: Vec<_> = unconnected_registries
            .extract_if(.., |name| cause.explains(name))
            .collect();
        // `causes` begins with `plan.hosts_before_agent`.
        let asks_other_host_first = index < plan.hosts_before_agent.len();
        if !registries.is_empty() {
            result.problems.push(Problem {
                condition: Condition::NotConnected {
                    runtime,
                    registries,
                    // If the runtime asks another host first, the agent still gets the requests
                    // that fail there. So a request proves nothing, and only a new test does.
                    evidence: if asks_other_host_first {
                        ConnectionEvidence::Test
                    } else {
                        evidence.clone()
                    },
                },
                ..cause.problem
            });
        }
    }
    result
}

/// Returns the problem to report if `error` has kept the test from running.
fn untestable_problem(setup: &RuntimeSetup<'_>, error: &anyhow::Error) -> Problem {
    let runtime = setup.runtime();
    let remedy = if error.is::<CriDisabled>() {
        format!(
            "pull an image from each registry with nerdctl. If this host is for Kubernetes, turn \
             on the CRI plugin of {runtime} instead"
        )
    } else {
        format!("make sure that {runtime} and the agent run, or pull an image from each registry")
    };
    Problem::new(
        format!("{error:#}, so the connection could not be tested"),
        remedy,
    )
}

fn hosts_to_test(setup: &RuntimeSetup<'_>, plan: &RuntimePlan) -> Vec<HostPort> {
    let mut hosts = setup.registries.clone();
    // In an image's name, a runtime reads a host without a dot or a port as a user name at Docker
    // Hub, unless it is `localhost`. So no image can name such a host, and it cannot be tested.
    hosts.retain(|host| registry_name(host).contains(['.', ':']) || host.host == "localhost");
    // One made-up host stands for all registries that `setup.registries` does not list. The plan
    // skips those registries if the runtime's settings keep them from using the agent, even if the
    // operator has asked for them.
    if setup.includes_unnamed_registries && !plan.skips_unnamed_registries {
        hosts.push(unnamed_test_host());
    }
    hosts
}

struct Observations {
    /// The registries whose request has arrived, as image names spell them.
    requested_registries: BTreeSet<String>,
    /// The likely causes that the output of `docker info` suggests.
    docker_causes: Vec<LikelyCause>,
}

enum NoTestReason {
    /// There is no runtime to test, which is no fault in two cases. Either `--root` names a
    /// directory other than `/`, and no runtime is found there. Or podman is not installed, and its
    /// configuration files are meant for other clients that read them, such as skopeo.
    NoRuntime,
    /// This process is the init container of an agent's pod, and nobody can tell it which requests
    /// arrive at the agent's ports. That can happen without a fault, so it is never reported as a
    /// problem. The previous pod's agent may lack the node's certificate. Or no agent runs yet, and
    /// this process cannot listen in its place, because of `proxy.tls`.
    Unobservable(anyhow::Error),
    /// The runtime or the agent does not respond.
    NoResponse(anyhow::Error),
}

async fn run_test(
    setup: &RuntimeSetup<'_>,
    hosts: &[HostPort],
) -> Result<Observations, NoTestReason> {
    let api = RuntimeApi::find(setup);
    let is_runtime_expected = setup.host_fs.is_own_root() && setup.runtime() != Runtime::Podman;
    if !api.exists() && !is_runtime_expected {
        return Err(NoTestReason::NoRuntime);
    }
    let observer_error = |error| {
        if setup.is_in_pod {
            NoTestReason::Unobservable(error)
        } else {
            NoTestReason::NoResponse(error)
        }
    };
    // The check of docker also returns the output of `docker info`. Other runtimes return `None`.
    let docker_info = api
        .check_accepts_pulls()
        .await
        .map_err(NoTestReason::NoResponse)?;
    let observer = Observer::start(setup).await.map_err(observer_error)?;
    let mut pulls = JoinSet::new();
    for host in hosts {
        // `registry_name` keeps an explicit port 443, except for Docker Hub. `image_name_host`, the
        // spelling in the test's results, always drops it.
        let repository = format!("{}/{CONNECTION_TEST_REPOSITORY}", registry_name(host));
        pulls.spawn(api.clone().pull(repository, CONNECTION_TEST_DIGEST));
    }
    let deadline = Instant::now() + TEST_TIMEOUT;
    let requested_registries = loop {
        sleep(POLL_INTERVAL).await;
        while pulls.try_join_next().is_some() {}
        let requested_registries = observer
            .requested_registries()
            .await
            .map_err(observer_error)?;
        let have_all_arrived = hosts
            .iter()
            .all(|host| requested_registries.contains(&host.image_name_host()));
        // The agent must not mistake a registry's 401 in the test for the refusal of a private
        // image. So `Observer::finish` makes the agent forget those responses, and no further 401
        // may follow. Runtimes other than containerd go on to send requests that may get one, so
        // the test waits for their pulls to end.
        let may_cancel_pulls = have_all_arrived && setup.runtime() == Runtime::Containerd;
        if may_cancel_pulls || pulls.is_empty() || Instant::now() > deadline {
            break requested_registries;
        }
    };
    observer.finish(setup, &requested_registries).await;
    let docker_causes = docker_info.map(|info| docker::likely_causes(setup, &info));
    Ok(Observations {
        requested_registries,
        docker_causes: docker_causes.unwrap_or_default(),
    })
}

/// Returns the line that names the `connected` registries. If `UNNAMED_TEST_REGISTRY`, the made-up
/// host of `hosts_to_test`, is among them, it is the last.
fn summary(setup: &RuntimeSetup<'_>, connected: &[String]) -> Option<String> {
    let names = match connected {
        [] => return None,
        [last] if last == UNNAMED_TEST_REGISTRY && setup.registries.is_empty() => {
            ALL_REGISTRIES_LABEL.to_owned()
        }
        [named @ .., last] if last == UNNAMED_TEST_REGISTRY && !named.is_empty() => {
            format!("{} and {}", abbreviated_list(named), registry_label(last))
        }
        _ => abbreviated_list(connected.iter().map(|name| registry_label(name))),
    };
    let runtime = setup.runtime();
    Some(format!("{runtime} now pulls through darter from {names}"))
}

/// Returns the likely cause for a registry that is not connected, although its settings look right.
fn usual_cause(setup: &RuntimeSetup<'_>) -> Problem {
    let (cause, remedy) = match setup.runtime() {
        Runtime::Containerd => (
            "containerd has not read its settings since they changed, was started with a different \
             configuration file, or rejects the agent's entry in hosts.toml",
            format!(
                "look for errors in containerd's log, check config_path in `crictl info`, and run \
                 on the node: {} (containers keep running)",
                containerd::restart_command(setup)
            ),
        ),
        Runtime::Docker => (
            "docker has the agent as its proxy, so the agent has probably not loaded hijack.hosts \
             or its CA since they changed",
            "run `systemctl reload darter`".to_owned(),
        ),
        Runtime::Crio if setup.uses_agent_as_proxy() => (
            "CRI-O or the agent has not read its settings since they changed",
            format!("reload the agent, and {}", restart::CRIO_RESTART_STEP),
        ),
        Runtime::Podman => (
            "podman has other settings for it, or the agent has not opened its mirror port",
            "check the registries that `podman info` shows, and reload the agent".to_owned(),
        ),
        Runtime::Crio => (
            "CRI-O has not read its settings since they changed",
            "run on the node: systemctl restart crio (containers keep running)".to_owned(),
        ),
    };
    Problem::new(cause.to_owned(), remedy)
}
