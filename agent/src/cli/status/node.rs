//! `darter status`: whether this node works, how much traffic to upstreams it has saved, and its
//! recent pulls.

use std::cmp::Reverse;
use std::fmt::Write as _;

use darter_common::readable::{ByteSize, INDENT, sanitized, sanitized_and_indented};
use darter_exchange::pull::DownloadSummary;
use darter_exchange::traffic::TrafficTotals;
use serde_json::{Value, json};

use super::pods::{self, PodProblems};
use super::{StatusArgs, StatusView, cross_zone_line, describe_savings};
use crate::cli::query::{fetch_misses, fetch_outages, parse_or_default};
use crate::cli::words::{count_with_noun, format_duration_ms, name_with_short_digest};
use darter_admin::pull_summary::PullSummary;
use darter_admin::{
    MissView, OutagesView, RUNTIME_NOT_CONNECTED_MESSAGE_START, UNSHARED_DOWNLOADS_MESSAGE_START,
};

/// The health checks that are hidden while they pass, because they rarely say anything of interest
/// then. `--verbose` always shows them.
const QUIET_CHECKS: [&str; 5] = ["proxy", "secret", "isolation", "tcp", "tunnels"];

/// Without `--verbose`, the list of pulls has at most this many lines. One line sums up the pulls
/// of an image, a model or a file.
const SHOWN_PULLS_MAX: usize = 3;

/// Without `--verbose`, the list of misses and the list of stale responses each have at most this
/// many lines.
const LINES_PER_LIST_MAX: usize = 5;

/// The `reason` of a miss for a file or range that has bypassed the swarm because it is small. No
/// operator needs to act on such a miss.
const SMALL_FILE_REASON: &str = "Small";

/// The agent's responses from which the status is written.
#[derive(Default)]
struct NodeState {
    /// The text of `/readyz?verbose`.
    health: String,
    /// The node's byte counts, from `/api/v1/sources`.
    traffic: Value,
    /// The pulls that have ended, as a list of `DownloadSummary`.
    pulls: Value,
    /// The misses, as a list of `MissView`.
    misses: Value,
    outages: OutagesView,
}

/// One health check in the text of `/readyz?verbose`.
struct HealthCheck<'a> {
    name: &'a str,
    ok: bool,
    message: String,
}

impl HealthCheck<'_> {
    /// Returns whether the check says nothing of interest. The check `tunnels` may pass even if
    /// the blind tunnels to one host have carried 10 MiB or more. Peers cannot share those bytes,
    /// so the check is then of interest.
    fn is_quiet(&self) -> bool {
        self.ok
            && QUIET_CHECKS.contains(&self.name)
            && !self.message.starts_with(UNSHARED_DOWNLOADS_MESSAGE_START)
    }
}

/// Returns the status of this node. `pods` has what Kubernetes reports about agent pods that fail
/// or cannot start. Each of those problems is shown as a failed check.
pub(super) async fn view(args: &StatusArgs, pods: &PodProblems) -> anyhow::Result<StatusView> {
    let agent = &args.agent;
    let mut health = agent.get_text("/readyz?verbose").await?;
    // In this text, a line that starts with `[-]` is a failed check.
    for problem in pods.by_node.values() {
        let _ = writeln!(
            health,
            "\n[-]{} {}",
            pods::HEALTH_CHECK_NAME,
            sanitized(&problem.text)
        );
    }
    let state = NodeState {
        health,
        traffic: agent.get("/api/v1/sources").await?,
        pulls: agent.get("/api/v1/pulls").await?,
        misses: fetch_misses(agent).await,
        outages: fetch_outages(agent).await,
    };
    // The status names the node, because `kubectl exec daemonset/darter` does not say which node's
    // pod it has chosen.
    let node_name = args.pod.pod_node.as_deref().unwrap_or("this node");
    Ok(StatusView {
        text: state.text(node_name, args.verbose),
        json: state.json(),
        has_failure: parse_checks(&state.health).iter().any(|check| !check.ok),
    })
}

impl NodeState {
    fn text(&self, node_name: &str, is_verbose: bool) -> String {
        let mut lines = self.health_lines(node_name, is_verbose);
        lines.extend(self.outage_lines(is_verbose));
        lines.push(String::new());
        lines.extend(self.traffic_lines());
        let history = self.history_lines(is_verbose);
        if !history.is_empty() {
            lines.push("\nRecent pulls (`darter why NAME` explains one):".to_owned());
            lines.extend(history);
        }
        lines.join("\n") + "\n"
    }

    /// Returns a summary line, the checks that fail, and then those that pass.
    fn health_lines(&self, node_name: &str, is_verbose: bool) -> Vec<String> {
        let mut checks = parse_checks(&self.health);
        let failures = checks.iter().filter(|check| !check.ok).count();
        // The check `clients` passes even if no runtime is connected, and its message then begins
        // with `RUNTIME_NOT_CONNECTED_MESSAGE_START`.
        let lacks_runtime = checks.iter().any(|check| {
            check
                .message
                .starts_with(RUNTIME_NOT_CONNECTED_MESSAGE_START)
        });
        let summary = match failures {
            0 => format!("All checks pass on {node_name}"),
            1 => format!("1 check fails on {node_name}"),
            _ => format!("{failures} checks fail on {node_name}"),
        };
        let caveat = match (lacks_runtime, failures) {
            (false, _) => "",
            (true, 0) => ", but no container runtime is connected",
            (true, _) => ", and no container runtime is connected",
        };
        let mut lines = vec![format!("{summary}{caveat}.")];
        checks.retain(|check| is_verbose || !check.is_quiet());
        checks.sort_by_key(|check| check.ok);
        for check in checks {
            let name = sanitized(check.name);
            let message = sanitized_and_indented(&check.message);
            lines.push(if check.ok {
                format!("[+]{name} ok: {message}")
            } else {
                format!("[-]{name} {message}")
            });
        }
        lines
    }

    fn outage_lines(&self, is_verbose: bool) -> Vec<String> {
        let mut lines = self.outages.lines();
        if !is_verbose {
            // `sources_down` lists the upstreams that are down. Each has a line, before the lines
            // about stale responses.
            lines.truncate(self.outages.sources_down.len() + LINES_PER_LIST_MAX);
        }
        lines
    }

    fn traffic_lines(&self) -> Vec<String> {
        // `spare_bytes` are the bytes from peers that this node has downloaded only to serve other
        // nodes, and not for its own clients.
        let bytes_for_other_nodes: u64 = parse_or_default(&self.traffic["spare_bytes"]);
        let traffic: TrafficTotals = parse_or_default(&self.traffic);
        let bytes_from_peers: u64 = traffic.bytes_by_peer.values().sum();
        let mut lines = vec![describe_savings(
            bytes_from_peers.saturating_sub(bytes_for_other_nodes),
            traffic.upstream_bytes,
            traffic.bypassed_bytes,
        )];
        let cross_zone_bytes: u64 = parse_or_default(&self.traffic["cross_zone_bytes"]);
        lines.extend(cross_zone_line(cross_zone_bytes));
        if bytes_for_other_nodes > 0 {
            lines.push(format!(
                "This node has also copied {} for other nodes, which does not count as saved.",
                ByteSize(bytes_for_other_nodes)
            ));
        }
        lines
    }

    /// Returns the recent pulls and misses, newest first.
    fn history_lines(&self, is_verbose: bool) -> Vec<String> {
        let ended: Vec<DownloadSummary> = parse_or_default(&self.pulls);
        // The status does not show running pulls.
        let running: [DownloadSummary; 0] = [];
        let mut pulls = PullSummary::group_by_image_or_model(&running, &ended);
        let mut misses: Vec<MissView> = parse_or_default(&self.misses);
        if !is_verbose {
            pulls.truncate(SHOWN_PULLS_MAX);
            misses.retain(|miss| miss.reason != SMALL_FILE_REASON);
            misses.truncate(LINES_PER_LIST_MAX);
        }
        // `ended` and `last_request_at` are RFC 3339 times, which are sorted as text.
        let pulls = pulls.iter().map(|pull| (&pull.ended, pull_line(pull)));
        let misses = misses
            .iter()
            .map(|miss| (&miss.last_request_at, miss_line(miss)));
        let mut events = Vec::from_iter(pulls.chain(misses));
        events.sort_by_key(|(time, _)| Reverse(*time));
        let line = |(time, text)| sanitized(&format!("{time}  {text}")).into_owned();
        events.into_iter().map(line).collect()
    }

    fn json(&self) -> Value {
        let check_json = |check: HealthCheck<'_>| {
            json!({
                "name": check.name,
                "well": check.ok,
                "says": check.message,
            })
        };
        let traffic: TrafficTotals = parse_or_default(&self.traffic);
        json!({
            "checks": Vec::from_iter(parse_checks(&self.health).into_iter().map(check_json)),
            "from_members": traffic.bytes_by_peer.values().sum::<u64>(),
            "from_registries": self.traffic["registry_bytes"],
            "past_swarm": self.traffic["passed_bytes"],
            "pulls": self.pulls,
            "missed": self.misses,
            "sources_down": self.outages.sources_down,
            "stand_ins": self.outages.stale_responses,
        })
    }
}

/// Parses the checks in the text of `/readyz?verbose`. An indented line continues the message of
/// the check before it.
fn parse_checks(health: &str) -> Vec<HealthCheck<'_>> {
    let mut checks: Vec<HealthCheck<'_>> = Vec::new();
    for line in health.lines() {
        if let Some((continuation, previous_check)) =
            line.strip_prefix(INDENT).zip(checks.last_mut())
        {
            previous_check.message.extend(["\n", continuation]);
        } else if let Some((sign @ ("[+]" | "[-]"), rest)) = line.split_at_checked("[+]".len())
            && let Some((name, message)) = rest.split_once(' ')
        {
            let message = message.strip_prefix("ok: ").unwrap_or(message).to_owned();
            checks.push(HealthCheck {
                name,
                ok: sign == "[+]",
                message,
            });
        }
    }
    checks
}

fn pull_line(pull: &PullSummary) -> String {
    let mut line = format!(
        "{}, {} in {}: {}",
        name_with_short_digest(&pull.name),
        ByteSize(pull.bytes),
        format_duration_ms(pull.duration_ms),
        pull.describe_details()
    );
    if let Some(error) = &pull.error {
        line += &format!("; did not finish: {error}");
    }
    line
}

/// Describes one `MissView`, which sums up the misses of one host and reason. The line names the
/// image or file of the latest of them.
fn miss_line(miss: &MissView) -> String {
    let mut subject = name_with_short_digest(miss.names.back().unwrap_or(&miss.host));
    if miss.names.len() > 1 {
        subject += &format!(" and others of {}", miss.host);
    }
    let requests = count_with_noun(miss.requests, "request");
    let message = &miss.message;
    if miss.is_bypass {
        let size = ByteSize(miss.bytes);
        format!("{subject}: {size} bypassed darter, because {message} ({requests})")
    } else if miss.names.len() > 1 {
        // The other requests may have had other errors, which the agent does not report.
        format!("{subject} failed ({requests}). The latest error: {message}")
    } else {
        format!("{subject} failed: {message} ({requests})")
    }
}

#[cfg(test)]
mod tests;
