//! `darter status --cluster`: the problems and the savings of all nodes, and a row for each node.
//! The *savings* are the bytes that came from peers instead of upstreams.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use darter_common::readable::{ByteSize, abbreviated_list, sanitized, sanitized_and_indented};
use darter_exchange::reports::{FailedCheck, NodeReport};
use darter_images::ImageListing;
use darter_tools::admin_client::AdminArgs;
use futures_util::future::OptionFuture;
use tokio::time::timeout;

use super::pods::{self, PodProblems};
use super::{StatusArgs, StatusView, cross_zone_line, describe_savings};
use crate::cli::images;
use crate::cli::query::parse as parse_response;
use crate::cli::words::{json_name, table};
use darter_admin::pull_summary::percent;
use darter_admin::{ClusterStatusEntry, DownUpstreamView, NodeHealthState};
use darter_rollout::problems::PodProblem;

/// The problem that is shown for a node that does not answer.
const SILENT_NODE_PROBLEM: &str =
    "no answer. If the agent runs, `darter status` on that node names the cause";

/// How long the status waits for the list of images. Meanwhile the agent collects the nodes'
/// reports with the same timeout, so the list delays the status no more than a silent node does.
const IMAGES_TIMEOUT: Duration = Duration::from_millis(1500);

/// The most nodes that the table has without `--verbose`. Nodes with problems come first.
const ROWS_MAX: usize = 20;

/// Returns the status of the cluster. `pods` has the problems of the agents' pods on Kubernetes.
pub(super) async fn view(args: &StatusArgs, pods: &PodProblems) -> anyhow::Result<StatusView> {
    let agent = &args.agent;
    // Listing the images costs each member several requests, which is too much for each refresh of
    // `--watch`. The JSON has no place for the result.
    let lists_images = !args.json && !args.watch;
    let (json, images) = tokio::join!(
        agent.get("/api/v1/cluster"),
        OptionFuture::from(lists_images.then(|| image_summary(agent)))
    );
    let mut json = json?;
    let mut nodes: Vec<ClusterStatusEntry> = parse_response(&json)?;
    if !pods.by_node.is_empty() {
        add_pod_problems(&mut nodes, &pods.by_node);
        json = serde_json::to_value(&nodes)?;
    }
    let mut text = overview(&nodes, args.verbose);
    if let Some(note) = unused_nodes_note(&nodes) {
        let _ = writeln!(text, "\n{note}");
    }
    if let Some(summary) = images.flatten() {
        let _ = writeln!(text, "\n{summary}");
    }
    Ok(StatusView {
        text,
        has_failure: !nodes_by_problem(&nodes).is_empty(),
        json,
    })
}

/// Returns a note that names the healthy nodes that have downloaded nothing. If a node's container
/// runtime does not pull through the agent, no health check need fail, because the agent may be
/// there only for models. Without the note, that node would look like any other.
fn unused_nodes_note(nodes: &[ClusterStatusEntry]) -> Option<String> {
    let is_unused = |node: &&ClusterStatusEntry| {
        let report = &node.report;
        let traffic = [
            report.bytes_from_peers,
            report.bytes_from_upstreams,
            report.bypassed_bytes,
        ];
        node.state == NodeHealthState::Healthy && traffic == [0; 3]
    };
    let unused = nodes.iter().filter(is_unused);
    let names = Vec::from_iter(unused.map(|node| sanitized(&node.report.name)));
    (!names.is_empty()).then(|| {
        format!(
            "Nothing has been downloaded through darter yet on {}. `darter status` there says \
             whether a container runtime is connected.",
            abbreviated_list(names)
        )
    })
}

/// Returns the line that says how many images are available offline. If listing the images takes
/// longer than `IMAGES_TIMEOUT`, the line only refers to `darter images`. Returns `None` if the
/// listing fails or is empty.
async fn image_summary(agent: &AdminArgs) -> Option<String> {
    let Ok(listing) = timeout(IMAGES_TIMEOUT, agent.get("/api/v1/images")).await else {
        let advice =
            "`darter images` says which images a new node would start in a registry outage.";
        return Some(advice.to_owned());
    };
    let listing: ImageListing = parse_response(&listing.ok()?).ok()?;
    images::available_offline_summary(&listing.images)
}

/// Adds the problem of each agent pod to the pod's node. `problems` is keyed by the node's name. A
/// node that is not among `nodes` gets a row of its own.
fn add_pod_problems(nodes: &mut Vec<ClusterStatusEntry>, problems: &BTreeMap<String, PodProblem>) {
    for (name, problem) in problems {
        // A node that has never sent its name is known only by its address, the field `gossip`.
        let is_its_node = |node: &ClusterStatusEntry| match node.gossip {
            Some(address) if node.report.name.is_empty() => Some(address.ip()) == problem.host_ip,
            _ => node.report.name == *name,
        };
        let index = match nodes.iter().position(is_its_node) {
            Some(index) => index,
            None => {
                nodes.push(ClusterStatusEntry {
                    state: NodeHealthState::Failing,
                    gossip: None,
                    report: NodeReport::default(),
                    sources_down: Vec::new(),
                });
                nodes.len() - 1
            }
        };
        let node = &mut nodes[index];
        node.state = NodeHealthState::Failing;
        node.report.name.clone_from(name);
        node.report.problems.push(FailedCheck {
            name: pods::HEALTH_CHECK_NAME.to_owned(),
            message: problem.text.clone(),
        });
    }
    // The worst condition sorts first.
    nodes.sort_by_cached_key(|node| (node.state, node.report.name.clone()));
}

/// Returns the number of healthy nodes, the problems, the outages, the savings, and the table of
/// nodes.
fn overview(nodes: &[ClusterStatusEntry], is_verbose: bool) -> String {
    let healthy = nodes
        .iter()
        .filter(|node| node.state == NodeHealthState::Healthy)
        .count();
    let mut text = format!("{healthy} of {} nodes are well.\n", nodes.len());
    for (problem, names) in nodes_by_problem(nodes) {
        let _ = writeln!(text, "[-]{}: {problem}", abbreviated_list(names));
    }
    for (down, names) in outages(nodes).into_values() {
        let _ = writeln!(text, "{down} (seen by {})", abbreviated_list(names));
    }
    let [from_peers, from_upstreams, bypassed] = traffic(nodes);
    let _ = writeln!(
        text,
        "{}",
        describe_savings(from_peers, from_upstreams, bypassed)
    );
    let bytes_from_other_zones = nodes.iter().filter_map(|node| node.report.cross_zone_bytes);
    if let Some(line) = cross_zone_line(bytes_from_other_zones.fold(0, u64::saturating_add)) {
        // The sum lacks the bytes of nodes without a report.
        let is_sum_complete = nodes
            .iter()
            .all(|node| node.report.cross_zone_bytes.is_some());
        let prefix = if is_sum_complete { "" } else { "At least " };
        let _ = writeln!(text, "{prefix}{line}");
    }
    text.push('\n');
    let column_titles = [
        "NODE",
        "STATE",
        "SAVED",
        "FROM PEERS",
        "FROM UPSTREAMS",
        "BYPASSED",
    ];
    let rows_max = if is_verbose { usize::MAX } else { ROWS_MAX };
    text += &table(column_titles, nodes.iter().take(rows_max).map(row));
    if nodes.len() > rows_max {
        let _ = writeln!(
            text,
            "and {} more, which --verbose lists",
            nodes.len() - rows_max
        );
    }
    text
}

fn row(node: &ClusterStatusEntry) -> [String; 6] {
    let bytes = traffic(std::slice::from_ref(node));
    let [bytes_from_peers, ..] = bytes;
    let total_bytes = bytes.into_iter().fold(0, u64::saturating_add);
    let saved = percent(bytes_from_peers, total_bytes);
    let [from_peers, from_upstreams, bypassed] = bytes.map(|count| ByteSize(count).to_string());
    let mut cells = [
        name(node),
        json_name(node.state),
        format!("{saved} %"),
        from_peers,
        from_upstreams,
        bypassed,
    ];
    // A node that has sent no `NodeReport` has an empty version, and no figures to show.
    if node.report.version.is_empty() {
        cells[2..].fill("-".to_owned());
    }
    cells
}

/// Returns, for each upstream that is down, the outage as the node that saw it first describes it,
/// and the names of all nodes that see it.
fn outages(nodes: &[ClusterStatusEntry]) -> BTreeMap<&str, (&DownUpstreamView, Vec<String>)> {
    let mut by_upstream = BTreeMap::new();
    for node in nodes {
        // In the names of these JSON fields, a *source* is an upstream.
        for down in &node.sources_down {
            let upstream = &*down.source;
            let (earliest, names) = by_upstream.entry(upstream).or_insert((down, Vec::new()));
            if down.since < earliest.since {
                *earliest = down;
            }
            names.push(name(node));
        }
    }
    by_upstream
}

/// Returns the bytes from peers, those from upstreams, and those that have bypassed the swarm.
fn traffic(nodes: &[ClusterStatusEntry]) -> [u64; 3] {
    let sum = |count: fn(&NodeReport) -> u64| {
        let counts = nodes.iter().map(|node| count(&node.report));
        counts.fold(0, u64::saturating_add)
    };
    [
        sum(|report| report.bytes_from_peers),
        sum(|report| report.bytes_from_upstreams),
        sum(|report| report.bypassed_bytes),
    ]
}

/// Returns the text of each problem, with the names of the nodes that have it.
fn nodes_by_problem(nodes: &[ClusterStatusEntry]) -> BTreeMap<String, Vec<String>> {
    let mut names_by_problem = BTreeMap::<_, Vec<_>>::new();
    for node in nodes {
        let line = |check: &FailedCheck| {
            format!(
                "{} {}",
                sanitized(&check.name),
                sanitized_and_indented(&check.message)
            )
        };
        let silence =
            (node.state == NodeHealthState::Silent).then(|| SILENT_NODE_PROBLEM.to_owned());
        for problem in node.report.problems.iter().map(line).chain(silence) {
            names_by_problem
                .entry(problem)
                .or_default()
                .push(name(node));
        }
    }
    names_by_problem
}

/// Returns a node's name, or its address if the name is unknown.
fn name(node: &ClusterStatusEntry) -> String {
    match node.gossip {
        Some(address) if node.report.name.is_empty() => address.to_string(),
        _ => sanitized(&node.report.name).into_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;
    use crate::cli::snapshot;

    #[test]
    fn a_node_whose_pod_fails_is_not_healthy() {
        let healthy = |name: &str| ClusterStatusEntry {
            state: NodeHealthState::Healthy,
            gossip: None,
            report: NodeReport {
                name: name.to_owned(),
                ..NodeReport::default()
            },
            sources_down: Vec::new(),
        };
        let address = SocketAddr::from(([10, 0, 0, 4], 8002));
        let silent = ClusterStatusEntry {
            state: NodeHealthState::Silent,
            gossip: Some(address),
            ..healthy("")
        };
        let mut nodes = vec![healthy("a"), healthy("b"), silent];
        let names_and_host_ips = [("b", None), ("c", None), ("d", Some(address.ip()))];
        let problems = names_and_host_ips.map(|(node, host_ip)| {
            let text = "crashes".to_owned();
            (node.to_owned(), PodProblem { host_ip, text })
        });
        add_pod_problems(&mut nodes, &problems.into());
        let is_verbose = false;
        let text = overview(&nodes, is_verbose);
        assert!(!text.contains(SILENT_NODE_PROBLEM), "{text}");
        for line in ["1 of 4 nodes", "[-]b, c, d: pod crashes"] {
            assert!(text.contains(line), "{text}");
        }
    }

    #[test]
    fn nodes_with_the_same_problem_share_a_line() {
        let failing = |name: &str| ClusterStatusEntry {
            state: NodeHealthState::Failing,
            gossip: None,
            sources_down: vec![DownUpstreamView {
                source: "r.example".to_owned(),
                since: if name == "a" { "12:05" } else { "12:00" }.to_owned(),
                cause: "503".to_owned(),
            }],
            report: NodeReport {
                name: name.to_owned(),
                version: "1".to_owned(),
                bytes_from_peers: 3 << 20,
                bytes_from_upstreams: 1 << 20,
                bypassed_bytes: 0,
                cross_zone_bytes: Some(1 << 20),
                problems: vec![FailedCheck {
                    name: "cache".to_owned(),
                    message: "is\nfull".to_owned(),
                }],
            },
        };
        let silent = ClusterStatusEntry {
            state: NodeHealthState::Silent,
            gossip: Some(([10, 0, 0, 9], 8002).into()),
            report: NodeReport::default(),
            sources_down: Vec::new(),
        };
        let is_verbose = false;
        let text = overview(&[silent, failing("a"), failing("b")], is_verbose);
        let problems = format!(
            "0 of 3 nodes are well.\n[-]a, b: cache is\n    full\n\
             [-]10.0.0.9:8002: {SILENT_NODE_PROBLEM}\n\
             r.example is down, since 12:00: 503 (seen by a, b)\n"
        );
        assert!(text.starts_with(&problems), "{text}");
        assert!(text.contains("\nAt least 2.0 MiB came from"), "{text}");
        assert!(text.contains("\n10.0.0.9:8002  silent   -  "), "{text}");
    }

    #[test]
    fn a_healthy_cluster_is_a_few_lines_at_any_size() {
        let node = |number: usize| ClusterStatusEntry {
            state: NodeHealthState::Healthy,
            gossip: None,
            sources_down: Vec::new(),
            report: NodeReport {
                name: format!("node-{number}"),
                version: "1".to_owned(),
                bytes_from_peers: 800 << 20,
                bytes_from_upstreams: 400 << 20,
                ..NodeReport::default()
            },
        };
        let nodes = Vec::from_iter((1..=500).map(node));
        let is_verbose = false;
        snapshot::assert_matches("status-cluster", &overview(&nodes[..3], is_verbose));
        assert!(overview(&nodes, is_verbose).ends_with("and 480 more, which --verbose lists\n"));
        let is_verbose = true;
        assert!(overview(&nodes, is_verbose).contains("node-500"));
    }
}
