//! `darter status`, `peers` and `tasks`: show the state of a running agent as text or JSON.
//!
//! The module `node` builds the status of one node, and `cluster` that of all nodes. The module
//! `pods` finds the agents' pods that fail or cannot start on Kubernetes.

mod cluster;
mod node;
mod pods;

use std::fmt::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use darter_common::readable::{ByteSize, sanitized, sanitized_json};
use darter_common::terminal;
use darter_common::terminal::{EXIT_FAILED, print};
use darter_exchange::traffic::TrafficTotals;
use darter_tools::admin_client::AdminArgs;
use serde_json::{Value, json};

use self::pods::PodProblems;
use super::hold;
use super::pod::PodEnvironment;
use super::query::{ListArgs, parse, parse_or_default};
use super::words::{abbreviate, json_name, name_with_short_digest, table};
use darter_admin::pull_summary::percent;
use darter_admin::{MemberView, TaskView};

/// The refresh interval of `status --watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);

/// Arguments of `darter status`.
#[derive(Clone, Debug, clap::Args)]
pub struct StatusArgs {
    /// The agent to contact.
    #[command(flatten)]
    pub agent: AdminArgs,
    /// Show all nodes: what each one saves, and its problems.
    #[arg(long)]
    pub cluster: bool,
    /// Show all checks and more pulls. With --cluster, list every node.
    #[arg(long, short, conflicts_with = "json")]
    pub verbose: bool,
    /// Refresh every two seconds until interrupted.
    #[arg(long)]
    pub watch: bool,
    /// Print JSON.
    #[arg(long, conflicts_with = "watch")]
    pub json: bool,
    /// Exit with status 1 if any check fails, for monitoring.
    #[arg(long, conflicts_with = "watch")]
    pub check: bool,
    /// The pod in which this command runs.
    #[command(flatten)]
    pub pod: PodEnvironment,
}

/// Prints the agent's health, the registry traffic it saved, and recent pulls.
///
/// # Errors
/// Fails if a request to the agent fails.
pub async fn status(args: &StatusArgs) -> anyhow::Result<ExitCode> {
    let mut pod_problems = PodProblems::default();

    loop {
        if let Some(node_name) = &args.pod.pod_node {
            // Only a command that runs in a pod can ask Kubernetes about the agents' pods. With
            // `--cluster`, it asks about those of all nodes.
            pod_problems
                .refresh((!args.cluster).then_some(node_name))
                .await;
        }
        let mut view = if args.cluster {
            cluster::view(args, &pod_problems).await?
        } else {
            node::view(args, &pod_problems).await?
        };
        // The empty list of names selects all entries of the node's hold. The call fails if the
        // hold is empty. Unlike `darter hold --wait`, the status accepts the entries however long
        // ago the agent has checked their revisions.
        let required_freshness = None;
        if let Ok(entries) = hold::fetch_entries(&args.agent, &[], required_freshness).await {
            let _ = writeln!(view.text, "\n{}", hold::entries_as_text(&entries));
            if !args.cluster {
                view.json["hold"] = json!(entries);
            }
        }
        // This says how much disk space the held folders take.
        if let Some(space) = hold::folder_space_summary(&args.agent).await {
            let _ = writeln!(view.text, "{space}");
        }
        if args.watch {
            // The escape codes clear the screen. A closed stdout ends the watch normally.
            if terminal::write(&format!("\x1b[2J\x1b[H{}", view.text)).is_err() {
                return Ok(ExitCode::SUCCESS);
            }
            tokio::time::sleep(WATCH_INTERVAL).await;
            continue;
        }
        let print_exit_code = if args.json {
            print(&sanitized_json(&view.json))
        } else {
            print(view.text.trim_end())
        };
        return Ok(if args.check && view.has_failure {
            ExitCode::from(EXIT_FAILED)
        } else {
            print_exit_code
        });
    }
}

/// The status of a node or of the cluster.
struct StatusView {
    text: String,
    json: Value,
    /// Whether any health check fails.
    has_failure: bool,
}

/// Says what share of the traffic came from peers, and how much came from where. The arguments are
/// numbers of bytes.
fn describe_savings(from_peers: u64, from_upstreams: u64, bypassed: u64) -> String {
    let all = [from_peers, from_upstreams, bypassed];
    let total = all.into_iter().fold(0, u64::saturating_add);
    if total == 0 {
        return "Nothing has been downloaded through darter yet.".to_owned();
    }
    let mut text = format!(
        "{} % saved: {} came from peers, and {} from registries and other upstreams.",
        percent(from_peers, total),
        ByteSize(from_peers),
        ByteSize(from_upstreams)
    );
    // Less than a kibibyte of bypassed bytes is not worth a sentence.
    if bypassed >= 1024 {
        text += &format!(" Another {} bypassed darter.", ByteSize(bypassed));
    }
    text
}

/// Says how much has come from other zones, unless nothing has.
fn cross_zone_line(bytes: u64) -> Option<String> {
    (bytes > 0).then(|| format!("{} came from peers in other zones.", ByteSize(bytes)))
}

/// Prints the cluster's members and the bytes received from each.
///
/// # Errors
/// Fails if a request to the agent fails.
pub async fn peers(args: &ListArgs) -> anyhow::Result<ExitCode> {
    let members = args.agent.get("/api/v1/members").await?;
    let traffic = args.agent.get("/api/v1/sources").await?;
    if args.json {
        return Ok(print(&sanitized_json(&members)));
    }
    Ok(print(&peers_text(
        parse(&members)?,
        &parse_or_default(&traffic),
    )))
}

fn peers_text(members: Vec<MemberView>, traffic: &TrafficTotals) -> String {
    let row = |member: MemberView| {
        // This is `None` for a bootstrap address at which no member is known. The table shows its
        // state as `silent`.
        let details_if_known = member.details.as_ref();
        // Gossip has only a number for each zone, and 0 for none. The number is shown if the name
        // is unknown.
        let zone_number = details_if_known
            .filter(|details| details.zone > 0)
            .map(|details| details.zone.to_string());
        let peer_port_address = details_if_known.map(|details| details.peer);
        let received = peer_port_address.and_then(|address| traffic.bytes_by_peer.get(&address));
        let cells = [
            details_if_known.and_then(|details| details.name.clone()),
            Some(json_name(member.state)),
            Some(member.gossip_address.to_string()),
            details_if_known.map(|details| json_name(details.role)),
            details_if_known
                .and_then(|details| details.zone_name.clone())
                .or(zone_number),
            received.map(|bytes| ByteSize(*bytes).to_string()),
        ];
        cells.map(|cell| sanitized(cell.as_deref().unwrap_or("-")).into_owned())
    };
    let column_titles = [
        "NAME",
        "STATE",
        "GOSSIP ADDRESS",
        "ROLE",
        "ZONE",
        "RECEIVED",
    ];
    let text = table(column_titles, members.into_iter().map(row));
    text.trim_end().to_owned()
}

/// Prints the tasks that this node has, and those that it knows only from gossip. Each row says
/// where this node's bytes came from, and how many other members have all or some of the task.
///
/// # Errors
/// Fails if a request to the agent fails.
pub async fn tasks(args: &ListArgs) -> anyhow::Result<ExitCode> {
    let tasks = args.agent.get("/api/v1/tasks?cluster=true").await?;
    if args.json {
        return Ok(print(&sanitized_json(&tasks)));
    }
    let row = |task: TaskView| {
        let other_member_count = task.members.unwrap_or_default().len();
        [
            abbreviate(&sanitized(&task.task)).to_owned(),
            ByteSize(task.bytes).to_string(),
            format!("{} %", task.cached_bytes * 100 / task.bytes.max(1)),
            ByteSize(task.from_peers).to_string(),
            ByteSize(task.from_upstream).to_string(),
            other_member_count.to_string(),
            name_with_short_digest(&task.name.unwrap_or_default()),
        ]
    };
    let rows = parse_or_default::<Vec<TaskView>>(&tasks)
        .into_iter()
        .map(row);
    Ok(print(
        table(
            [
                "TASK",
                "SIZE",
                "CACHED",
                "FROM PEERS",
                "FROM SOURCE",
                "ON PEERS",
                "NAME",
            ],
            rows,
        )
        .trim_end(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::snapshot;

    #[test]
    fn peers_lists_members_and_addresses_that_do_not_answer() {
        let member = |number: u8, state: &str| {
            json!({
                "state": state, "name": format!("node-{number}"), "role": "node",
                "gossip": format!("10.0.0.{number}:8002"), "peer": format!("10.0.0.{number}:15001"),
                "node": "", "zone": 1, "zone_name": "eu-west-1a", "epoch": 1,
            })
        };
        let silent = json!({"state": "silent", "gossip": "10.0.0.3:8002"});
        let members = parse(&json!([member(1, "me"), member(2, "alive"), silent])).unwrap();
        let traffic = json!({"registry_bytes": 0, "peers": {"10.0.0.2:15001": 900 << 20}});
        snapshot::assert_matches("peers", &peers_text(members, &parse(&traffic).unwrap()));
    }
}
