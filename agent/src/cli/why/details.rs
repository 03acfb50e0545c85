//! The second part of the output of `darter why`: a row for each pull, then causes and next steps.
//! The module `answer` writes the first part. A *pull* here is the download of a whole image, model
//! or file on one node.
//!
//! A report's `latest_rollout_pulls` are those of the latest *rollout*: pulls of the same content,
//! on any nodes, with gaps of at most five minutes between them. A pull's `upstream_reason` says
//! why it has used the upstream although peers may have had the bytes. A pull without that reason
//! has fetched from the upstream only what no peer offered yet.

use std::collections::{BTreeMap, BTreeSet};

use darter_common::readable::{ByteSize, abbreviated_list, sanitized, sanitized_and_indented};
use darter_exchange::pull::Wait;
use darter_tools::advice;

use super::answer::WhyReport;
use crate::cli::words::{format_duration_ms, name_with_short_digest, table};
use darter_admin::OutagesView;
use darter_admin::pull_summary::{PullSummary, percent};
use darter_admin::why::{WhyQuery, WhyView};

/// The most pulls that the table shows without `--verbose`.
const ROWS_MAX: usize = 10;

/// The table leaves out waits that took a smaller share of a pull's waiting time.
const WAIT_PERCENT_MIN: u64 = 10;

/// A pull that is quicker than this gets no advice on speed.
const SLOW_PULL_MS_MIN: u64 = 3000;

/// The health checks about whether the container runtime pulls through the agent. If one of them
/// fails, `advice_without_pulls` gives no advice for an image, because the check names the cause.
const RUNTIME_CHECKS: [&str; 2] = ["clients", "runtime"];

/// Returns the table of pulls, or nothing if there are none.
pub(super) fn pull_table(report: &WhyReport<'_>, is_verbose: bool) -> String {
    if report.latest_rollout_pulls.is_empty() {
        return String::new();
    }
    let row = |(node, pull): &(&str, &PullSummary)| {
        let mut node_cell = (*node).to_owned();
        if report.has_several_names {
            node_cell += &format!(" {}", name_with_short_digest(&pull.name));
        }
        let end_time_cell = if pull.is_running {
            "still running"
        } else {
            &pull.ended
        };
        let received_bytes = pull.from_peers.saturating_add(pull.from_upstream);
        let cells = [
            node_cell,
            end_time_cell.to_owned(),
            ByteSize(pull.bytes).to_string(),
            format_duration_ms(pull.duration_ms),
            format!("{} %", percent(pull.from_peers, received_bytes)),
            waits_cell(pull),
        ];
        cells.map(|cell| sanitized(&cell).into_owned())
    };
    let header = ["NODE", "ENDED", "SIZE", "TIME", "FROM PEERS", "WAITED FOR"];
    let rows_max = if is_verbose { usize::MAX } else { ROWS_MAX };
    let pulls = [
        &report.latest_rollout_pulls[..],
        &report.pulls_outside_rollout,
    ]
    .concat();
    let mut text = table(header, pulls.iter().take(rows_max).map(row));
    if pulls.len() > rows_max {
        let more = pulls.len() - rows_max;
        text += &format!("and {more} more, which --verbose lists");
    }
    text.trim_end().to_owned()
}

/// Lists what a pull has waited for, each with its share of the waiting time. The cell is a dash if
/// the pull has no `main_wait`, because it took less than 500 ms, or because the measured waits
/// cover less than half of its duration.
fn waits_cell(pull: &PullSummary) -> String {
    if pull.main_wait().is_none() {
        return "-".to_owned();
    }
    let total_ms = pull.waited_ms.total_ms();
    let mut shares = Vec::new();
    for (wait, ms) in pull.waited_ms.longest_first() {
        let share = percent(ms, total_ms);
        if share >= WAIT_PERCENT_MIN {
            shares.push(format!("{} ({share} %)", pull.wait_name(wait)));
        }
    }
    shares.join(", ")
}

/// Returns the causes, the next steps, the outages, the nodes that the report lacks, and the failed
/// health checks.
pub(super) fn notes(report: &WhyReport<'_>) -> Vec<String> {
    let view = report.view;
    let mut notes = upstream_reasons(report);
    notes.extend(speed_advice(report));
    notes.extend(OutagesView::merged(view.nodes.iter().map(|node| &node.outages)).lines());
    if report.has_no_record_of_name() && report.tunnel_to_queried_host().is_none() {
        notes.extend(tunnelled_hosts_note(view));
        notes.extend(advice_without_pulls(report));
    }
    notes.extend(missing_node_notes(view));
    let mut notes = Vec::from_iter(notes.iter().map(|note| sanitized(note).into_owned()));
    notes.extend(failed_check_lines(view));
    notes
}

/// Says why nodes have used the upstream instead of peers.
fn upstream_reasons(report: &WhyReport<'_>) -> Vec<String> {
    if matches!(&report.latest_rollout_pulls[..], [(_, only)] if only.upstream_reason.is_some()) {
        // For a single pull, the first lines of the output have the reason already.
        return Vec::new();
    }
    let mut nodes_by_reason = BTreeMap::<_, BTreeSet<_>>::new();
    for (node, pull) in &report.latest_rollout_pulls {
        if pull.from_upstream > 0 {
            let key = (&pull.upstream, &pull.upstream_reason);
            nodes_by_reason.entry(key).or_default().insert(node);
        }
    }
    let mut notes = Vec::new();
    for ((upstream, reason), nodes) in nodes_by_reason {
        let nodes = abbreviated_list(nodes);
        notes.push(match reason {
            Some(reason) => format!("{nodes} used {upstream} because {reason}."),
            None => format!("{nodes} used {upstream} for bytes that no peer offered yet."),
        });
    }
    notes
}

/// Says what would speed up the rollout's slowest pull. If any pulls are still running, it takes
/// the slowest of those, which is first in `latest_rollout_pulls`.
fn speed_advice(report: &WhyReport<'_>) -> Option<String> {
    let (node, slowest) = report.latest_rollout_pulls.first()?;
    if slowest.duration_ms < SLOW_PULL_MS_MIN {
        return None;
    }
    let upstream = &slowest.upstream;
    let advice = match slowest.main_wait()? {
        // The output already says why the upstream was used, and the remedy is to remove that
        // cause.
        Wait::Upstream if slowest.upstream_reason.is_some() => return None,
        // `DownloadByPeers` means that other members were downloading the blob too, and none had
        // the next piece yet. `Peers` means that a peer had that piece, but had not sent it yet.
        Wait::Upstream | Wait::DownloadByPeers => {
            format!("run `darter preheat` first, so that a rollout does not wait for {upstream}")
        }
        Wait::UpstreamRetry => format!("the agent's log on {node} has the errors of {upstream}"),
        Wait::Peers => {
            "check the links, disks and CPUs of the nodes that have it, and their `limits.upload`"
                .to_owned()
        }
        Wait::Home => "`darter status --cluster` names the nodes that do not answer".to_owned(),
        Wait::Limit => format!("raise `limits.download` or `limits.per_task` on {node}"),
        Wait::Storing => format!("check the load of the CPUs and of the cache's disk on {node}"),
        Wait::Unknown => return None,
    };
    Some(format!("If that was too slow: {advice}."))
}

/// Names the hosts that may have served the queried name through a blind tunnel.
fn tunnelled_hosts_note(view: &WhyView) -> Option<String> {
    let hosts = view.nodes.iter().flat_map(|node| &node.tunnelled_hosts);
    let hosts = BTreeSet::from_iter(hosts);
    if hosts.is_empty() {
        return None;
    }
    Some(format!(
        "darter cannot share traffic from these hosts, because hijack.hosts does not name them: {}.",
        abbreviated_list(hosts)
    ))
}

/// Lists the possible reasons why no node has a record of the queried name.
fn advice_without_pulls(report: &WhyReport<'_>) -> Option<String> {
    let mut failed_checks = report.view.nodes.iter().flat_map(|node| &node.problems);
    let has_failed_runtime_check =
        failed_checks.any(|check| RUNTIME_CHECKS.contains(&check.name.as_str()));
    let is_file_url = ["http://", "https://"]
        .iter()
        .any(|scheme| report.queried_name.starts_with(scheme));
    if is_file_url {
        return Some(
            "Check the URL against the recent pulls that `darter status --verbose` lists. Perhaps \
             the client does not use darter for this file, or the server has answered with an \
             error. A node remembers only its last 256 layers and files, and forgets failed \
             requests when its agent restarts."
                .to_owned(),
        );
    }
    let causes = match report.query {
        query if query.is_digest() => {
            return Some(
                "Give the image or URL instead, to see requests that failed or bypassed darter."
                    .to_owned(),
            );
        }
        WhyQuery::ImageOrFile(_) if has_failed_runtime_check => return None,
        // A name without a host may also lack the beginning of its path.
        query if query.lacks_host() => "the name lacks a part of its path, the container runtime \
             already had it, or the runtime does not use darter for its registry. Give the whole \
             name, with its registry. `darter status` lists a node's recent pulls"
            .to_owned(),
        WhyQuery::ImageOrFile(_) => format!(
            "the container runtime already had it, or does not use darter for its registry. {}",
            advice::use_the_agent(Some(report.queried_name))
        ),
        WhyQuery::Model(_) => "the program already had it, or its HF_ENDPOINT is not the agent's \
             /hf. A renamed repository goes by its new name"
            .to_owned(),
        WhyQuery::S3Object(..) => "the program does not reach its store through darter".to_owned(),
    };
    Some(format!(
        "Each node remembers only its last 256 layers and files. If the pull is too recent to have \
         been forgotten, {causes}."
    ))
}

fn missing_node_notes(view: &WhyView) -> Vec<String> {
    let mut notes = Vec::new();
    if !view.silent.is_empty() {
        notes.push(format!(
            "Not included, for lack of an answer: {}. Run `darter status` there.",
            abbreviated_list(&view.silent)
        ));
    }
    notes
}

/// Lists the failed health checks as `darter status --cluster` does.
fn failed_check_lines(view: &WhyView) -> Vec<String> {
    let mut nodes_by_problem = BTreeMap::<_, Vec<_>>::new();
    for node in &view.nodes {
        for check in &node.problems {
            let problem = format!(
                "{} {}",
                sanitized(&check.name),
                sanitized_and_indented(&check.message)
            );
            let nodes = nodes_by_problem.entry(problem).or_default();
            nodes.push(sanitized(&node.name));
        }
    }
    let mut lines = Vec::new();
    if !nodes_by_problem.is_empty() {
        lines.push("These checks fail, which can keep pulls from being shared:".to_owned());
    }
    for (problem, nodes) in nodes_by_problem {
        lines.push(format!("[-]{}: {problem}", abbreviated_list(nodes)));
    }
    lines
}
