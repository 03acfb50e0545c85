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
use darter_exchange::members::MemberResponse;
use darter_swarm::wire::{HoldQuery, HoldState};
use darter_tracker::Role;
use futures_util::future::OptionFuture;
use serde::{Deserialize, Serialize};

use super::status::{HoldStatus, entry_id};

/// The line for an agent that has not applied the newest list of entries yet.
const OUTDATED: &str = "this agent does not follow the newest ConfigMap yet. That takes up to two \
    minutes, or a new pod if more than hold has changed";

/// One entry of `/api/v1/hold`.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EntryView {
    pub(crate) name: String,
    pub(crate) source: String,
    /// The number of nodes that its label selector matches, including those that cannot say whether
    /// it does.
    pub(crate) nodes: usize,
    /// The number of those nodes that hold it.
    pub(crate) ready: usize,
    /// Whether it selects at least one node, all selected nodes hold it, this agent knows all
    /// members, and no member is being replaced by a new agent (a hot restart).
    pub(crate) is_ready: bool,
    /// A line for each state, with the nodes that are in it.
    pub(crate) states: Vec<String>,
}

impl EntryView {
    /// Returns the entry as text.
    pub(crate) fn lines(&self) -> Vec<String> {
        let Self {
            name,
            source,
            nodes,
            ready,
            ..
        } = self;
        let head = format!("{name} ({source}) is ready on {ready} of {nodes} nodes");
        let states = self.states.iter().map(|state| format!("  {state}"));
        [head]
            .into_iter()
            .chain(states)
            .map(|line| sanitized(&line).into_owned())
            .collect()
    }

    /// Shows that the agent has not got the newest list of entries yet.
    pub(crate) fn mark_list_outdated(&mut self) {
        self.is_ready = false;
        self.states.push(OUTDATED.to_owned());
    }

    /// Summarises the nodes' states for one entry. `knows_all_members` is as in `views`.
    fn summarise(
        entry: &HoldEntry,
        nodes: Vec<(&str, HoldState)>,
        knows_all_members: bool,
    ) -> Self {
        let selected = Vec::from_iter(
            nodes
                .iter()
                .filter(|(_, state)| *state != HoldState::Unselected),
        );
        let is_ready = |(_, state): &&&(&str, HoldState)| matches!(state, HoldState::Ready { .. });
        let ready = selected.iter().filter(is_ready).count();
        let fetching = selected.iter().filter_map(|(_, state)| match state {
            HoldState::Working { done, bytes } if *bytes > 0 => Some((*done, *bytes)),
            _ => None,
        });
        // The text describes the node that has downloaded the least. A total of 0 bytes means that
        // a node does not know yet what it must download.
        let working = match fetching.min() {
            None => "asking its source".to_owned(),
            Some((done, bytes)) if done >= bytes => "writing or unpacking".to_owned(),
            Some((done, bytes)) => {
                format!(
                    "fetching, at least {} of {}",
                    ByteSize(done),
                    ByteSize(bytes)
                )
            }
        };
        let mut groups = BTreeMap::<String, Vec<&str>>::new();
        for (node, state) in &selected {
            groups
                .entry(describe(state, &working))
                .or_default()
                .push(node);
        }
        groups.values_mut().for_each(|nodes| nodes.sort_unstable());
        let line = |(state, nodes)| format!("{}: {state}", abbreviated_list(nodes));
        let mut states = Vec::from_iter(groups.into_iter().map(line));
        if selected.is_empty() {
            states.push(format!("no node has {}", entry.node_selector));
        }
        Self {
            name: entry.name.clone(),
            source: match entry.parsed_source() {
                Ok(HoldSource::Image(_) | HoldSource::Model(_)) => entry.source.clone(),
                _ => redact(&entry.source),
            },
            nodes: selected.len(),
            ready,
            is_ready: knows_all_members && ready > 0 && ready == selected.len(),
            states,
        }
    }
}

/// Describes a state. All working nodes share the text `working`, so that they form one group.
fn describe(state: &HoldState, working: &str) -> String {
    match state {
        HoldState::Ready { commit, problem } => {
            let commit = commit.as_ref().map(|commit| format!(" at {commit}"));
            let problem = problem.as_ref().map(|problem| format!(", but {problem}"));
            format!(
                "ready{}{}",
                commit.unwrap_or_default(),
                problem.unwrap_or_default()
            )
        }
        HoldState::Working { .. } => working.to_owned(),
        HoldState::Failed(reason) => reason.clone(),
        // `Unselected` does not occur, because the caller leaves those nodes out.
        HoldState::EntryNotConfigured | HoldState::Unselected => {
            "its configuration does not have this entry yet".to_owned()
        }
    }
}

/// Asks all members about this node's entries. `commander` is `None` if the agent runs without
/// peers. `knows_all_members` says that this node's list of members is complete, and that none of
/// them is in a hot restart. If `age_max` returns a time for an entry's name, members start a check
/// of that entry's upstream, unless they have made one within that time.
pub(crate) async fn views(
    status: &HoldStatus,
    commander: Option<&Commander>,
    knows_all_members: bool,
    age_max: impl Fn(&str) -> Option<Duration>,
) -> Vec<EntryView> {
    let query = |entry: &HoldEntry| HoldQuery {
        entry_id: entry_id(entry),
        node_selector: entry.node_selector.clone(),
        upstream_check_age_max: age_max(&entry.name),
    };
    let entries = status.entries();
    let queries = Vec::from_iter(entries.iter().map(query));
    let others = commander.filter(|_| !queries.is_empty());
    let others = OptionFuture::from(others.map(|commander| commander.query_hold(&queries)));
    let (own, others) = tokio::join!(status.report(&queries), others);
    let mut nodes = vec![(own.name, own.states)];
    let others = others.into_iter().flatten();
    // No entry selects a seed, so even one that does not reply is not counted.
    for (member, response) in others.filter(|(member, _)| member.role != Role::Seed) {
        let unknown = |reason: &str| {
            let states = vec![HoldState::Failed(reason.to_owned()); queries.len()];
            (member.peer_address.to_string(), states)
        };
        nodes.push(match response {
            MemberResponse::Replied(report) => (report.name, report.states),
            MemberResponse::Unsupported => unknown("an earlier release runs there"),
            MemberResponse::NoResponse => unknown("no answer"),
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
