//! The state of each entry of `hold` in the whole cluster, as the members report it.
//!
//! `hold` is a section of the configuration. Each of its *entries* is an image, a model or a file
//! that chosen nodes must always have.

use std::collections::BTreeMap;
use std::time::Duration;

use darter_common::readable::{ByteSize, abbreviated_list, sanitized};
use darter_common::url::redact;
use darter_config::hold::{HoldEntry, HoldSource};
use darter_exchange::command::Commander;
use darter_tracker::Role;
use futures_util::future::OptionFuture;
use humantime::format_duration;
use serde::{Deserialize, Serialize};

use super::ids::entry_id;
use super::question::{HoldQuery, HoldState, ReportHold};
use super::status::HoldStatus;

/// The line for an agent that has not applied the newest list of entries yet.
const OUTDATED_LIST_LINE: &str = "this agent has not applied the newest ConfigMap yet. That takes \
    up to two minutes. If settings other than `hold` have changed, the pod must be replaced";

/// The state of one entry in the cluster, as the admin port's `/api/v1/hold` reports it.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryView {
    pub name: String,
    /// The image, the model or the file's URL. A URL's secrets are removed.
    pub source: String,
    /// The number of nodes that the entry names, or else that its label selector matches. A node
    /// also counts if that is unknown, for example because the node does not reply.
    pub nodes: usize,
    /// The number of those nodes that have all of `version`.
    pub ready: usize,
    /// The first hex digits of the version that most nodes have, if the source names one.
    #[serde(default)]
    pub version: Option<String>,
    /// The size of that version.
    #[serde(default)]
    pub bytes: u64,
    /// Whether no node of the cluster can hold the entry, as while a pool is at zero.
    #[serde(default)]
    pub has_no_nodes: bool,
    /// Whether the entry selects at least one node, all selected nodes have one version, and this agent
    /// knows all members.
    pub is_ready: bool,
    /// A line for each state, with the nodes that are in it.
    pub states: Vec<String>,
}

impl EntryView {
    /// Returns the entry as text.
    pub fn lines(&self) -> Vec<String> {
        let Self {
            name,
            source,
            nodes,
            ready,
            ..
        } = self;
        let mut heading = format!("{name} ({source}) is ready on {ready} of {nodes} nodes");
        if *ready > 0 {
            let version = self
                .version
                .as_ref()
                .map(|version| format!(" at {version}"));
            heading += &format!("{}, {}", version.unwrap_or_default(), ByteSize(self.bytes));
        }
        let states = self.states.iter().map(|state| format!("  {state}"));
        [heading]
            .into_iter()
            .chain(states)
            .map(|line| sanitized(&line).into_owned())
            .collect()
    }

    /// Marks the entry as not ready, because this agent has not applied the newest list of entries
    /// yet.
    pub fn mark_list_outdated(&mut self) {
        self.is_ready = false;
        self.has_no_nodes = false;
        self.states.push(OUTDATED_LIST_LINE.to_owned());
    }

    /// Summarises one entry. `node_states` has each node's name and its state for the entry.
    fn summarise(
        entry: &HoldEntry,
        node_states: Vec<(&str, HoldState)>,
        knows_all_members: bool,
    ) -> Self {
        let selected = Vec::from_iter(
            node_states
                .iter()
                .filter(|(_, state)| !matches!(state, HoldState::Unselected | HoldState::Spare)),
        );
        let mut ready_nodes = BTreeMap::<Option<&str>, (usize, u64)>::new();
        for (_, state) in &selected {
            if let HoldState::Ready { commit, bytes, .. } = state {
                ready_nodes
                    .entry(commit.as_deref())
                    .or_insert((0, *bytes))
                    .0 += 1;
            }
        }
        let has_one_version = ready_nodes.len() == 1;
        let commonest = ready_nodes.into_iter().max_by_key(|(_, (count, _))| *count);
        let (version, (ready_count, bytes)) = commonest.unwrap_or_default();
        let working_text = describe_slowest(selected.iter().map(|(_, state)| state));
        let mut nodes_by_state_text = BTreeMap::<String, Vec<&str>>::new();
        for (node, state) in &selected {
            nodes_by_state_text
                .entry(describe(state, &working_text))
                .or_default()
                .push(node);
        }
        nodes_by_state_text
            .values_mut()
            .for_each(|nodes| nodes.sort_unstable());
        let line = |(state, nodes)| format!("{}: {state}", abbreviated_list(nodes));
        let mut states = Vec::from_iter(nodes_by_state_text.into_iter().map(line));
        let count = entry.nodes().ok().and_then(|nodes| nodes.count);
        let wanted_count = count.map_or(selected.len(), usize::from);
        let is_eligible = |(_, state): &&(&str, HoldState)| *state != HoldState::Unselected;
        let eligible_count = node_states.iter().filter(is_eligible).count();
        if (1..wanted_count).contains(&eligible_count) {
            states.push(format!(
                "only {eligible_count} of the cluster's nodes can hold it"
            ));
        }
        if eligible_count == 0 {
            states.push(format!(
                "no node matches the selector {}",
                entry.node_selector
            ));
        }
        Self {
            name: entry.name.clone(),
            source: match entry.parsed_source() {
                Ok(HoldSource::File(_)) | Err(_) => redact(&entry.source),
                Ok(_) => entry.source.clone(),
            },
            nodes: wanted_count,
            ready: ready_count.min(wanted_count),
            version: version.map(str::to_owned),
            bytes,
            has_no_nodes: knows_all_members && eligible_count == 0,
            is_ready: knows_all_members && has_one_version && ready_count >= wanted_count,
            states,
        }
    }
}

/// Describes the download of the node that has the least, of those that know their total.
fn describe_slowest<'a>(states: impl Iterator<Item = &'a HoldState>) -> String {
    let downloads = states.filter_map(|state| match *state {
        HoldState::Working {
            done,
            bytes,
            bytes_per_second,
        } if bytes > 0 => Some((done, bytes, bytes_per_second)),
        _ => None,
    });
    let Some((done, total, rate)) = downloads.min() else {
        return "asking its source".to_owned();
    };
    if done >= total {
        return "writing or unpacking".to_owned();
    }
    let text = format!(
        "fetching, at least {} of {}",
        ByteSize(done),
        ByteSize(total)
    );
    if rate == 0 {
        return text;
    }
    let left = format_duration(Duration::from_secs((total - done).div_ceil(rate)));
    format!("{text}, {}/s, {left} left", ByteSize(rate))
}

/// Describes a state. All nodes that are fetching the entry share `working_text`, so that they
/// appear on one line.
fn describe(state: &HoldState, working_text: &str) -> String {
    match state {
        // `problem` says why the last check for a new revision has failed, or else how the entry
        // could take less disk space.
        HoldState::Ready {
            commit, problem, ..
        } => {
            let commit = commit.as_ref().map(|commit| format!(" at {commit}"));
            let problem = problem.as_ref().map(|problem| format!(", but {problem}"));
            format!(
                "ready{}{}",
                commit.unwrap_or_default(),
                problem.unwrap_or_default()
            )
        }
        HoldState::Working { .. } => working_text.to_owned(),
        HoldState::Staged => "has all files, and waits for the other nodes".to_owned(),
        HoldState::Queued => "waiting for an earlier entry".to_owned(),
        HoldState::Failed(reason) | HoldState::Declined(reason) => reason.clone(),
        // The caller leaves out the nodes that are unselected or spare.
        HoldState::EntryNotConfigured | HoldState::Unselected | HoldState::Spare => {
            "its configuration does not have this entry yet".to_owned()
        }
    }
}

/// Asks all members for their state of each entry in this node's configuration. `commander` sends
/// the query to the peers, and is `None` if the agent runs without peers. `knows_all_members` is
/// `false` while this node's list of members may be incomplete, as during a peer's hot restart. If
/// `upstream_check_age_max` returns a duration for an entry's name, members check that entry's
/// upstream for a new revision, unless they have checked it within that duration.
pub async fn collect_entry_views(
    local_status: &HoldStatus,
    commander: Option<&Commander>,
    knows_all_members: bool,
    upstream_check_age_max: impl Fn(&str) -> Option<Duration>,
) -> Vec<EntryView> {
    let query = |entry: &HoldEntry| HoldQuery {
        entry_id: entry_id(entry),
        node_selector: entry.node_selector.clone(),
        upstream_check_age_max: upstream_check_age_max(&entry.name),
    };
    let entries = local_status.entries();
    let queries = Vec::from_iter(entries.iter().map(query));
    let commander = commander.filter(|_| !queries.is_empty());
    let question = ReportHold(queries.clone());
    let ask_peers =
        OptionFuture::from(commander.map(|commander| commander.members.ask_all(&question)));
    let (local_report, peer_responses) = tokio::join!(local_status.report(&queries), ask_peers);
    // Each node's name, and its states in the order of `entries`.
    let mut nodes = vec![(local_report.name, local_report.states)];
    let peer_responses = peer_responses.into_iter().flatten();
    for (member, response) in peer_responses {
        nodes.push(match response {
            Some(report) => (report.name, report.states),
            // A seed is selected only by a number, which other nodes then make up.
            None if member.role == Role::Seed => continue,
            None => {
                let states = vec![HoldState::Failed("no answer".to_owned()); queries.len()];
                (member.peer_address.to_string(), states)
            }
        });
    }
    let view = |(index, entry): (usize, &HoldEntry)| {
        let states = nodes
            .iter()
            .filter_map(|(name, states)| Some((name.as_str(), states.get(index)?.clone())));
        EntryView::summarise(entry, states.collect(), knows_all_members)
    };
    entries.iter().enumerate().map(view).collect()
}
