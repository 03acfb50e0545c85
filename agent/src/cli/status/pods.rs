//! The health check `pod` of `darter status`: what Kubernetes knows about agent pods that fail or
//! cannot start.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use darter_common::terminal::print_to_stderr;
use tokio::time::Instant;

use darter_rollout::problems;
use darter_rollout::problems::PodProblem;

pub(super) const HEALTH_CHECK_NAME: &str = "pod";

/// The shortest time between two reads of the pods from the Kubernetes API server, while
/// `darter status --watch` runs. The list of a large cluster's pods is several megabytes long.
const REFRESH_INTERVAL: Duration = Duration::from_secs(15);

/// The problems of the agents' pods.
#[derive(Default)]
pub(super) struct PodProblems {
    /// Each problem, by the name of its node.
    pub(super) by_node: BTreeMap<String, PodProblem>,
    last_read_at: Option<Instant>,
}

impl PodProblems {
    /// Reads the problems of the agent pods on `node`, or on all nodes if `node` is `None`. Does
    /// nothing within `REFRESH_INTERVAL` of the last read.
    pub(super) async fn refresh(&mut self, node: Option<&str>) {
        if self
            .last_read_at
            .is_some_and(|at| at.elapsed() < REFRESH_INTERVAL)
        {
            return;
        }
        let pods = match node {
            Some(node) => darter_rollout::agent_pods_of_node(node).await,
            None => darter_rollout::all_agent_pods().await,
        };
        let pods = pods.unwrap_or_else(|error| {
            print_to_stderr(&format!("the agents' pods were not checked: {error}"));
            Vec::new()
        });
        self.by_node = problems::by_node(&pods, SystemTime::now());
        self.last_read_at = Some(Instant::now());
    }
}
