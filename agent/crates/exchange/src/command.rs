//! Operator commands that go to several members at once: fetch a task ahead of demand, or remove
//! it.
//!
//! A command names only a task. A member therefore fetches the task from its peers, never from an
//! address in a message.
//!
//! The crate `placement` chooses the tasks to distribute, and `admin` authorizes the operator.

mod questions;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::str::FromStr;
use std::sync::Arc;

use darter_common::labels::LabelSelector;
use darter_common::sizes::BuiltInLimits;
use darter_store::{Removal, Store};
use darter_tracker::{NodeId, TaskId};
use futures_util::FutureExt as _;
use futures_util::stream::{self, StreamExt as _};

pub use self::questions::{FetchOutcome, FetchTask, MatchLabels, RemoveOutcome, RemoveTask};
use crate::gossip::{Member, zone_number};
use crate::members;
use crate::pull::{Pulls, whole_or_part_tasks};
use crate::questions::{Answerers, MemberClient, Question};

/// The most fetch commands that one member is sent at a time. Container runtimes request this many
/// layers at once.
const CONCURRENT_TASKS_MAX: usize = 3;

/// How many pulls a member starts for one command before it reports a failure. One attempt is not
/// enough, because such a pull has no upstream, and ends early if no peer gives it a turn for a few
/// seconds.
const FETCH_ATTEMPTS: usize = 3;

/// The members that a command applies to. The member that the operator contacts is always included.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeSelector {
    /// Every member.
    All,
    /// This many members, including the contacted one.
    Count(NonZeroUsize),
    /// The members with this `node.zone`.
    Zone(String),
    /// The members with these labels.
    Labels(LabelSelector),
}

impl FromStr for NodeSelector {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match (text, text.strip_prefix("zone=")) {
            ("all", _) => Ok(Self::All),
            (_, Some(zone)) if !zone.is_empty() && !zone.contains(',') => {
                Ok(Self::Zone(zone.to_owned()))
            }
            _ => text
                .parse()
                .map(Self::Count)
                .ok()
                .or_else(|| text.parse().map(Self::Labels).ok())
                .ok_or_else(|| {
                    format!("'{text}' is not all, a number, zone=NAME or labels such as gpu=a100")
                }),
        }
    }
}

impl fmt::Display for NodeSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::All => f.write_str("all"),
            Self::Count(count) => count.fmt(f),
            Self::Zone(name) => write!(f, "zone={name}"),
            Self::Labels(selector) => selector.fmt(f),
        }
    }
}

/// The results of a command across members.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct CommandReport {
    /// The number of members that completed it. A member that had nothing to remove is not counted.
    pub done_count: usize,
    /// For a removal: members that have not removed the task, because they are pulling or reading
    /// it.
    pub members_using_task: Vec<SocketAddr>,
    /// Members that did not respond, or failed.
    pub failed: Vec<SocketAddr>,
}

/// Sends commands to other members.
#[derive(Clone)]
pub struct Commander {
    /// The client for the members.
    pub members: MemberClient,
    /// This node's cache.
    pub store: Arc<Store>,
    /// The sizes that decide whether a file is split into parts, and how long those are.
    pub built_in_limits: BuiltInLimits,
}

impl Commander {
    /// Returns the peers that `nodes` selects. A count selects the peers that rank highest for
    /// `task`, so that a repeated command reaches the same ones.
    pub async fn select_peers(&self, nodes: &NodeSelector, task: &TaskId) -> Vec<Member> {
        let Some(roster) = self.members.roster() else {
            return Vec::new();
        };
        let mut selected = select_ranked(&roster.other_members, nodes, task);
        if let NodeSelector::Labels(selector) = nodes {
            // Gossip carries no labels. A member that does not say may have them, so it stays.
            let answers = self
                .members
                .ask_all(&MatchLabels(selector.to_string()))
                .await;
            let unselected: BTreeSet<NodeId> = answers
                .into_iter()
                .filter(|(_, is_match)| is_match.flatten() == Some(false))
                .map(|(member, _)| member.id)
                .collect();
            selected.retain(|member| !unselected.contains(&member.id));
        }
        selected
    }

    /// Makes each of `members` fetch all `tasks`, which are given with their lengths in bytes.
    /// Calls `on_done` once for each member that succeeds.
    ///
    /// The members fetch a large file in the form in which this node has it: as one task, or in
    /// parts, which are slices with a task each.
    pub async fn make_members_fetch(
        &self,
        members: Vec<Member>,
        tasks: &[(TaskId, u64)],
        on_done: impl Fn(),
    ) -> CommandReport {
        let mut commands = Vec::new();
        for &(whole_task, length) in tasks {
            let stored_as = match self.store.peek(&whole_task) {
                Some((_geometry, stored_pieces)) if stored_pieces.is_full() => {
                    vec![(whole_task, length)]
                }
                _ => whole_or_part_tasks(whole_task, length, &self.built_in_limits),
            };
            let fetch = |(task, length)| FetchTask { task, length };
            commands.extend(stored_as.into_iter().map(fetch));
        }
        let commands = &commands;
        let on_done = &on_done;
        let fetch_on = move |member: Member| async move {
            let requests = commands
                .iter()
                .map(|command| self.send_command(member, command));
            let requests = stream::iter(Vec::from_iter(requests));
            let mut responses = requests.buffer_unordered(CONCURRENT_TASKS_MAX);
            while let Some(response) = responses.next().await {
                if response != Some(FetchOutcome::Done) {
                    return FetchOutcome::Failed;
                }
            }
            on_done();
            FetchOutcome::Done
        };
        let mut report = CommandReport::default();
        for (member, outcome) in ask_each(members, fetch_on).await {
            match outcome {
                FetchOutcome::Done => report.done_count += 1,
                FetchOutcome::Failed => report.failed.push(member.peer_address),
            }
        }
        report
    }

    /// Makes all other members [`remove`] `task`.
    pub async fn remove_from_peers(&self, task: TaskId) -> CommandReport {
        let remove_on = |member: Member| async move {
            let answer = self.send_command(member, &RemoveTask(task)).await;
            answer.unwrap_or(RemoveOutcome::Failed)
        };
        let mut report = CommandReport::default();
        for (member, outcome) in ask_each(self.members.others(), remove_on).await {
            match outcome {
                RemoveOutcome::NotCached => {}
                RemoveOutcome::Done => report.done_count += 1,
                RemoveOutcome::InUse => report.members_using_task.push(member.peer_address),
                RemoveOutcome::Failed => report.failed.push(member.peer_address),
            }
        }
        report
    }

    async fn send_command<Q: Question + fmt::Debug>(
        &self,
        member: Member,
        command: &Q,
    ) -> Option<Q::Answer> {
        let answer = self.members.ask(member, command).await;
        if let Err(error) = &answer {
            tracing::debug!(
                member = %member.peer_address,
                %error,
                ?command,
                "a member failed to run a command"
            );
        }
        answer.ok()
    }
}

/// Runs `ask` for all members concurrently, and pairs each member with its result.
async fn ask_each<F: Future>(
    recipients: Vec<Member>,
    ask: impl Fn(Member) -> F,
) -> Vec<(Member, F::Output)> {
    let request = |member| ask(member).map(move |response| (member, response));
    let responses = members::ask_concurrently(recipients.into_iter().map(request));
    responses.collect().await
}

/// Returns the members that `nodes` selects, ordered by their rendezvous rank for `task`. The
/// caller filters by labels, which gossip does not carry.
fn select_ranked(
    members: &BTreeMap<NodeId, Member>,
    nodes: &NodeSelector,
    task: &TaskId,
) -> Vec<Member> {
    let ranked = members::in_rendezvous_order(members, task).into_iter();
    match nodes {
        NodeSelector::All | NodeSelector::Labels(_) => ranked.collect(),
        // The count includes this node.
        NodeSelector::Count(count) => ranked.take(count.get() - 1).collect(),
        // Gossip carries a hash of a zone's name, which `zone_number` computes.
        NodeSelector::Zone(zone) => ranked
            .filter(|member| member.zone == zone_number(zone))
            .collect(),
    }
}

pub(crate) fn register_answerers(pulls: &Arc<Pulls>, answerers: &mut Answerers) {
    answerers.register(pulls, |pulls, peer, command: FetchTask| async move {
        log_received(peer, &command);
        fetch(command, &pulls).await
    });
    answerers.register(pulls, |pulls, peer, command: RemoveTask| async move {
        log_received(peer, &command);
        remove(command.0, &pulls).await
    });
}

fn log_received(peer: NodeId, command: &dyn fmt::Debug) {
    tracing::info!(%peer, ?command, "received an operator's command from another member");
}

async fn fetch(FetchTask { task, length }: FetchTask, pulls: &Arc<Pulls>) -> FetchOutcome {
    if !pulls
        .fetch_from_peers_with_retries(task, length, FETCH_ATTEMPTS)
        .await
    {
        return FetchOutcome::Failed;
    }
    // Without this, the store could drop the new blob before it is written to disk, to free the
    // memory of its write buffer.
    pulls.context.store.forbid_stream_only(&task);
    FetchOutcome::Done
}

/// Removes `task` from this node's cache, together with any copy of the same blob that is shared
/// only among the clients of one upstream. Their parts are removed too. The other
/// members learn from gossip that this node no longer has the blob.
pub async fn remove(task: TaskId, pulls: &Arc<Pulls>) -> RemoveOutcome {
    let pulls = pulls.clone();
    match tokio::task::spawn_blocking(move || pulls.remove_task_and_copies(task)).await {
        Ok(removals) if removals.contains(&Removal::InUse) => RemoveOutcome::InUse,
        Ok(removals) if removals.contains(&Removal::Done) => RemoveOutcome::Done,
        Ok(_) => RemoveOutcome::NotCached,
        // The blocking job has been cancelled because the agent is stopping, or has panicked.
        Err(_) => RemoveOutcome::Failed,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use darter_tracker::{Digest, Role};

    use super::*;

    const NO_ZONE: u16 = 0;

    #[test]
    fn selector_chooses_members() {
        let member = |number: u8| {
            let address = SocketAddr::from(([10, 0, 0, number], 1));
            let zone = if number.is_multiple_of(2) {
                zone_number("even")
            } else {
                NO_ZONE
            };
            let id = NodeId::from_bytes([number; 16]);
            (
                id,
                Member {
                    id,
                    gossip_address: address,
                    peer_address: address,
                    epoch: 1,
                    role: Role::Node,
                    zone,
                },
            )
        };
        let members = (1..=6).map(member).collect();
        let task = TaskId::blob(Digest::Sha256([7; 32]));
        let chosen = |text: &str| select_ranked(&members, &text.parse().unwrap(), &task);
        assert_eq!(chosen("all").len(), 6);
        assert_eq!(chosen("1").len(), 0, "a count of 1 selects only this node");
        assert_eq!(chosen("4"), chosen("all")[..3]);
        assert_eq!(chosen("100").len(), 6);
        assert!(
            chosen("zone=even").len() == 3
                && chosen("zone=even")
                    .iter()
                    .all(|member| member.zone != NO_ZONE)
        );
        assert!(chosen("zone=odd").is_empty());
        for wrong in ["", "0", "-1", "zone=", "some"] {
            assert!(
                wrong
                    .parse::<NodeSelector>()
                    .unwrap_err()
                    .contains("zone=NAME"),
                "{wrong}"
            );
        }
    }
}
