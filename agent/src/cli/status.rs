//! `darter status`, `peers` and `tasks`: show the state of a running agent as text or JSON.

mod cluster;
mod pods;

use std::fmt::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use darter_common::readable::{ByteSize, INDENT, sanitized, sanitized_json};
use darter_common::terminal;
use darter_common::terminal::{EXIT_FAILED, print};
use darter_exchange::pull::EndedPull;
use darter_exchange::traffic::TrafficTotals;
use darter_tools::admin_client::AdminArgs;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use self::pods::PodProblems;
use super::hold;
use super::pod::PodEnvironment;
use crate::admin::{MemberView, MissView, OutagesView, TaskView};

/// The refresh interval of `status --watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);

/// The number of pulls that `status` shows.
const RECENT_PULLS: usize = 5;

/// The length of an abbreviated digest.
const SHORT_DIGEST_CHARS: usize = 19;

/// Arguments of `darter status`.
#[derive(Clone, Debug, clap::Args)]
pub struct StatusArgs {
    /// The agent to contact.
    #[command(flatten)]
    pub agent: AdminArgs,
    /// Show all nodes: what each one saves, and its problems.
    #[arg(long)]
    pub cluster: bool,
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

/// Arguments of `darter peers` and `darter tasks`.
#[derive(Clone, Debug, clap::Args)]
pub struct ListArgs {
    /// The agent to contact.
    #[command(flatten)]
    pub agent: AdminArgs,
    /// Print JSON.
    #[arg(long)]
    pub json: bool,
}

/// Prints the agent's health, the registry traffic it saved, and recent pulls.
///
/// # Errors
/// Fails if a request to the agent fails.
pub async fn status(args: &StatusArgs) -> anyhow::Result<ExitCode> {
    let mut pods = PodProblems::default();

    loop {
        if let Some(node) = &args.pod.pod_node {
            // Only a command that runs in a pod can ask the API server.
            pods.refresh((!args.cluster).then_some(node)).await;
        }
        let mut view = if args.cluster {
            // Listing the images costs each member several requests.
            let lists_images = !args.json && !args.watch;
            cluster::view(&args.agent, &pods, lists_images).await?
        } else {
            node_view(&args.agent, &pods).await?
        };
        if let Ok(entries) = hold::entries(&args.agent, &[], None).await {
            let _ = writeln!(view.text, "\n{}", hold::text(&entries));
            if !args.cluster {
                view.json["hold"] = json!(entries);
            }
        }
        if args.watch {
            // The escape codes clear the screen. A closed stdout ends the watch normally.
            if terminal::write(&format!("\x1b[2J\x1b[H{}", view.text)).is_err() {
                return Ok(ExitCode::SUCCESS);
            }
            tokio::time::sleep(WATCH_INTERVAL).await;
            continue;
        }
        let printed = if args.json {
            print(&sanitized_json(&view.json))
        } else {
            print(view.text.trim_end())
        };
        return Ok(if args.check && view.has_failure {
            ExitCode::from(EXIT_FAILED)
        } else {
            printed
        });
    }
}

/// The status of a node or of the cluster.
struct StatusView {
    text: String,
    json: Value,
    has_failure: bool,
}

/// Returns the status of this node.
async fn node_view(agent: &AdminArgs, pods: &PodProblems) -> anyhow::Result<StatusView> {
    let mut health = agent.text("/readyz?verbose").await?;
    for problem in pods.by_node.values() {
        let _ = writeln!(health, "\n[-]{} {}", pods::CHECK, sanitized(&problem.text));
    }
    let traffic = agent.get("/api/v1/sources").await?;
    let pulls = agent.get("/api/v1/pulls").await?;
    let missed = missed(agent).await;
    let outages = outages(agent).await;
    let mut text = overview(&health, &traffic, &pulls, &missed);
    for line in outages
        .lines()
        .iter()
        .take(outages.sources_down.len() + RECENT_PULLS)
    {
        let _ = writeln!(text, "{line}");
    }
    let mut json = summary(&health, &traffic, &pulls, &missed);
    json["sources_down"] = json!(outages.sources_down);
    json["stand_ins"] = json!(outages.stale_responses);
    Ok(StatusView {
        text,
        json,
        has_failure: checks(&health).iter().any(|check| !check.ok),
    })
}

/// Fetches the requests that failed or bypassed the swarm. An older agent returns none.
pub(super) async fn missed(agent: &AdminArgs) -> Value {
    agent.get("/api/v1/missed").await.unwrap_or_default()
}

/// Fetches the upstreams that are down, and the stale responses. An older agent returns none.
pub(super) async fn outages(agent: &AdminArgs) -> OutagesView {
    parse_or_default(&agent.get("/api/v1/outages").await.unwrap_or_default())
}

/// A line of `/readyz?verbose`.
struct ReadinessCheck<'a> {
    name: &'a str,
    ok: bool,
    message: String,
}

/// Parses the checks in the text of `/readyz?verbose`.
fn checks(health: &str) -> Vec<ReadinessCheck<'_>> {
    let mut checks: Vec<ReadinessCheck<'_>> = Vec::new();
    for line in health.lines() {
        if let Some((more, last)) = line.strip_prefix(INDENT).zip(checks.last_mut()) {
            last.message.extend(["\n", more]);
        } else if let Some((mark @ ("[+]" | "[-]"), rest)) = line.split_at_checked("[+]".len())
            && let Some((name, message)) = rest.split_once(' ')
        {
            let message = message.strip_prefix("ok: ").unwrap_or(message).to_owned();
            checks.push(ReadinessCheck {
                name,
                ok: mark == "[+]",
                message,
            });
        }
    }
    checks
}

/// Returns [`overview`] as JSON.
fn summary(health: &str, traffic: &Value, pulls: &Value, missed: &Value) -> Value {
    let checks = checks(health).into_iter().map(
        |ReadinessCheck { name, ok, message }| json!({"name": name, "well": ok, "says": message}),
    );
    json!({
        "checks": checks.collect::<Vec<_>>(),
        "from_members": parse_or_default::<TrafficTotals>(traffic).peers.values().sum::<u64>(),
        "from_registries": traffic["registry_bytes"],
        "past_swarm": traffic["passed_bytes"],
        "pulls": pulls,
        "missed": missed,
    })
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
    let traffic: TrafficTotals = parse_or_default(&traffic);
    let row = |member: MemberView| {
        let known = member.known.as_ref();
        let number = known
            .filter(|details| details.zone > 0)
            .map(|details| details.zone.to_string());
        let received = known.and_then(|details| traffic.peers.get(&details.peer));
        let cells = [
            known.and_then(|details| details.name.clone()),
            Some(json_name(member.state)),
            Some(member.gossip.to_string()),
            known.map(|details| json_name(details.role)),
            known
                .and_then(|details| details.zone_name.clone())
                .or(number),
            received.map(|bytes| ByteSize(*bytes).to_string()),
        ];
        cells.map(|cell| sanitized(cell.as_deref().unwrap_or("-")).into_owned())
    };
    let rows = parse::<Vec<MemberView>>(&members)?.into_iter().map(row);
    Ok(print(
        table(
            [
                "NAME",
                "STATE",
                "GOSSIP ADDRESS",
                "ROLE",
                "ZONE",
                "RECEIVED",
            ],
            rows,
        )
        .trim_end(),
    ))
}

/// Prints this node's tasks, where their bytes came from, and how many other members have each.
///
/// # Errors
/// Fails if a request to the agent fails.
pub async fn tasks(args: &ListArgs) -> anyhow::Result<ExitCode> {
    let tasks = args.agent.get("/api/v1/tasks?cluster=true").await?;
    if args.json {
        return Ok(print(&sanitized_json(&tasks)));
    }
    let row = |task: TaskView| {
        [
            abbreviate(&sanitized(&task.task)).to_owned(),
            ByteSize(task.bytes).to_string(),
            format!("{} %", task.held * 100 / task.bytes.max(1)),
            ByteSize(task.from_peers).to_string(),
            ByteSize(task.from_source).to_string(),
            task.members.unwrap_or_default().len().to_string(),
            short_name(&task.name.unwrap_or_default()),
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
                "HERE",
                "FROM PEERS",
                "FROM SOURCE",
                "OTHERS",
                "NAME",
            ],
            rows,
        )
        .trim_end(),
    ))
}

/// Returns the text of `darter status`: the checks, the traffic, and the recent pulls and missed
/// requests.
fn overview(health: &str, traffic: &Value, pulls: &Value, missed: &Value) -> String {
    let mut text = String::new();
    for line in health
        .lines()
        .filter(|line| line.starts_with('[') || line.starts_with(INDENT))
    {
        let _ = writeln!(text, "{}", sanitized(line));
    }
    let for_other_nodes: u64 = parse_or_default(&traffic["spare_bytes"]);
    let traffic: TrafficTotals = parse_or_default(traffic);
    let peers = traffic
        .peers
        .values()
        .sum::<u64>()
        .saturating_sub(for_other_nodes);
    let registry = traffic.registry_bytes;
    let passed = traffic.passed_bytes;
    let saved_percent = percent(peers, peers + registry + passed);
    let peers = ByteSize(peers);
    let registry = ByteSize(registry);
    let _ = if passed > 0 {
        let passed = ByteSize(passed);
        writeln!(
            text,
            "\nreceived {peers} from members, {registry} from registries, and {passed} outside the \
             swarm: {saved_percent} % saved"
        )
    } else {
        writeln!(
            text,
            "\nreceived {peers} from members and {registry} from registries: \
             {saved_percent} % saved"
        )
    };
    if for_other_nodes > 0 {
        let _ = writeln!(
            text,
            "copied another {} for other nodes",
            ByteSize(for_other_nodes)
        );
    }
    let pulls: Vec<EndedPull> = parse_or_default(pulls);
    let missed: Vec<MissView> = parse_or_default(missed);
    let pulls = pulls.iter().map(pull_line);
    let missed = missed.iter().map(missed_line);
    for line in pulls.take(RECENT_PULLS).chain(missed.take(RECENT_PULLS)) {
        let _ = writeln!(text, "{line}");
    }
    text
}

/// Returns a percentage. It is 0 or 100 only if that is exact.
fn percent(part: u64, whole: u64) -> u64 {
    if part == 0 {
        return 0;
    }
    if part == whole {
        return 100;
    }
    let rounded_down = u128::from(part) * 100 / u128::from(whole.max(1));
    (rounded_down as u64).clamp(1, 99)
}

/// Reads a response as the type that the agent wrote.
pub(super) fn parse<T: DeserializeOwned>(response: &Value) -> anyhow::Result<T> {
    T::deserialize(response)
        .context("the agent's answer cannot be read; use the agent's own release")
}

/// Like [`parse`], but returns the default if the response cannot be read, as when an older agent
/// lacks the route.
pub(super) fn parse_or_default<T: DeserializeOwned + Default>(response: &Value) -> T {
    parse(response).unwrap_or_default()
}

/// Describes one host's missed requests in a line.
pub(super) fn missed_line(missed: &MissView) -> String {
    let requests = if missed.requests == 1 {
        "request"
    } else {
        "requests"
    };
    let outcome = if missed.passed {
        format!("bypassed the swarm with {}", ByteSize(missed.bytes))
    } else {
        "failed".to_owned()
    };
    let last = missed
        .names
        .back()
        .map(|name| format!(", the last for {}", sanitized(name)));
    format!(
        "{} {}: {} {requests} {outcome}{}: {}",
        sanitized(&missed.last),
        sanitized(&missed.host),
        missed.requests,
        last.unwrap_or_default(),
        sanitized(&missed.message)
    )
}

/// Describes one pull in a line.
pub(super) fn pull_line(pull: &EndedPull) -> String {
    let percent = percent(pull.from_peers, pull.from_peers + pull.from_source);
    let peers = pull.peers;
    let noun = if pull.peers == 1 { "peer" } else { "peers" };
    let summary = match (pull.from_peers, pull.from_source) {
        (0, 0) => "this pull fetched nothing".to_owned(),
        (_, 0) => format!("{percent} % from {peers} {noun}"),
        _ => format!("{percent} % from {peers} {noun}; the registry was used"),
    };
    let mut line = format!(
        "{} {} {} {} in {:.1} s: {summary}",
        sanitized(&pull.ended),
        short_name(pull_name(pull)),
        abbreviate(&sanitized(&pull.task)),
        ByteSize(pull.bytes),
        pull.ms as f64 / 1000.0,
    );
    if let Some(reason) = &pull.reason {
        let _ = write!(line, ", at least partly because {}", sanitized(reason));
    }
    if let Some(error) = &pull.error {
        let _ = write!(line, "; unfinished, since {}", sanitized(error));
    }
    line
}

/// Returns the name of a pull's image or file. An agent of an earlier release sends only the
/// repository.
pub(super) fn pull_name(pull: &EndedPull) -> &str {
    if pull.name.is_empty() {
        &pull.what
    } else {
        &pull.name
    }
}

/// Returns a name for the terminal, with its digest abbreviated.
pub(super) fn short_name(name: &str) -> String {
    let name = sanitized(name);
    match name.split_once('@') {
        Some((name, digest)) => format!("{name}@{}", abbreviate(digest)),
        None => name.into_owned(),
    }
}

/// Returns the name that an enum's variant has in JSON.
pub(super) fn json_name(variant: impl Serialize) -> String {
    json!(variant).as_str().unwrap_or_default().to_owned()
}

/// Abbreviates a digest or the name of a task.
pub(super) fn abbreviate(task: &str) -> &str {
    task.get(..SHORT_DIGEST_CHARS).unwrap_or(task)
}

/// Renders a table with columns sized to fit.
pub(super) fn table<const N: usize>(
    head: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    let rows: Vec<[String; N]> = std::iter::once(head.map(str::to_owned))
        .chain(rows)
        .collect();
    let widths: [usize; N] = std::array::from_fn(|column| {
        let widths = rows.iter().map(|row| row[column].chars().count());
        widths.max().unwrap_or(0)
    });
    let mut text = String::new();
    for row in &rows {
        let cells = row
            .iter()
            .zip(widths)
            .map(|(cell, width)| format!("{cell:width$}"));
        let _ = writeln!(text, "{}", cells.collect::<Vec<_>>().join("  ").trim_end());
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Measuring each column again for each row would take this test minutes.
    #[test]
    fn a_long_table_is_aligned() {
        let rows = (0..100_000).map(|row| [row.to_string(), "x".to_owned()]);
        let text = table(["A", "B"], rows);
        assert!(text.starts_with("A      B\n0      x\n") && text.ends_with("\n99999  x\n"));
    }

    #[test]
    fn json_matches_the_text_output() {
        let health = "[+]proxy ok: listens on 127.0.0.1:65001\n[-]secret none: this node\n    only caches\n\
             readyz check passed\n";
        let traffic = json!({
            "registry_bytes": 10, "passed_bytes": 5,
            "peers": {"10.0.0.1:15001": 20, "10.0.0.2:15001": 1}
        });
        let expected = json!({
            "checks": [
                {"name": "proxy", "well": true, "says": "listens on 127.0.0.1:65001"},
                {"name": "secret", "well": false, "says": "none: this node\nonly caches"},
            ],
            "from_members": 21,
            "from_registries": 10,
            "past_swarm": 5,
            "pulls": [],
            "missed": [],
        });
        assert_eq!(summary(health, &traffic, &json!([]), &json!([])), expected);
    }

    #[test]
    fn bypassed_bytes_do_not_count_as_saved() {
        let traffic = json!({
            "registry_bytes": 0, "passed_bytes": 54 << 20, "peers": {"10.0.0.1:15001": 1 << 19}
        });
        let missed = json!([{
            "host": "r.example", "passed": true, "requests": 2, "bytes": 54 << 20,
            "last": "2026-12-21T12:00:00Z",
            "names": ["r.example/a:1", "r.example/b:1"], "says": "no pull could begin",
        }]);
        assert_eq!(
            overview("", &traffic, &json!([]), &missed),
            "\nreceived 512.0 KiB from members, 0.0 KiB from registries, and 54.0 MiB outside the \
             swarm: 1 % saved\n2026-12-21T12:00:00Z r.example: 2 requests bypassed the swarm \
             with 54.0 MiB, the last for r.example/b:1: no pull could begin\n"
        );
        assert_eq!(
            [(0, 0), (0, 5), (5, 5), (1, 1000), (999, 1000)].map(|(part, all)| percent(part, all)),
            [0, 0, 100, 1, 99]
        );
    }

    #[test]
    fn a_cold_pull_differs_from_a_cache_hit() {
        let mut pull = EndedPull::default();
        assert!(pull_line(&pull).ends_with("s: this pull fetched nothing"));
        pull.from_source = 1;
        assert!(pull_line(&pull).ends_with("; the registry was used"));
    }

    #[test]
    fn output_is_readable_and_escaped() {
        let pull = json!({
            "task": "sha256:0123456789abcdef", "what": "app/b", "ended": "2026-12-21T12:00:00Z",
            "bytes": 41_943_040, "ms": 940,
            "from_peers": 30_000_000, "from_source": 10_000_000, "peers": 2,
            "reason": "peers were slow", "error": null,
        });
        let traffic = json!({"registry_bytes": 10 << 20, "peers": {"10.0.0.1:15001": 30 << 20}});
        let text = overview(
            "[+]proxy ok: x\nreadyz check passed\n",
            &traffic,
            &json!([pull]),
            &Value::Null,
        );
        assert_eq!(
            text,
            "[+]proxy ok: x\n\nreceived 30.0 MiB from members and 10.0 MiB from registries: 75 % \
             saved\n2026-12-21T12:00:00Z app/b sha256:0123456789ab 40.0 MiB in 0.9 s: 75 % from 2 \
             peers; the registry was used, at least partly because peers were slow\n"
        );
        let pull = json!({"what": "a\u{9b}2Jb\u{202e}c\n[+]cache ok", "error": "\u{1b}]0;x\u{7}"});
        let text = overview(
            "[+]tunnels \u{9b}1m\n",
            &traffic,
            &json!([pull]),
            &Value::Null,
        );
        let hidden = |c: char| c != '\n' && c.is_control() || c == '\u{202e}';
        assert!(
            !text.contains(hidden) && text.lines().count() == 4,
            "{text:?}"
        );
        let rows = [
            ["a".to_owned(), "bbb".to_owned()],
            ["cccc".to_owned(), "d".to_owned()],
        ];
        assert_eq!(
            table(["X", "Y"], rows.into_iter()),
            "X     Y\na     bbb\ncccc  d\n"
        );
    }
}
