//! Operator commands that go to several members at once: fetch a task ahead of demand, or remove
//! it.
//!
//! A command names only a task. A member therefore fetches the task from its peers, never from an
//! address in a message.
//!
//! In the `agent` crate, `preheat` chooses the tasks to distribute, and `admin` authorizes the
//! operator.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::str::FromStr;
use std::sync::Arc;

use darter_common::labels::LabelSelector;
use darter_common::sizes::BuiltInLimits;
use darter_store::{Removal, Store};
use darter_swarm::times;
use darter_swarm::wire::{Command, CommandReply, HoldQuery, HoldReport, HoldState, OpeningFrame};
use darter_tracker::{NodeId, TaskId};
use darter_transport::{NetError, Transport};
use futures_util::FutureExt as _;
use futures_util::stream::{self, StreamExt as _};
use tokio::sync::watch;

use crate::gossip::{Member, Roster, zone_number};
use crate::members::{self, MemberResponse};
use crate::pull::{Pulls, whole_or_part_tasks};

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
    /// For `Remove`: members that have not removed the task, because they are pulling or reading
    /// it.
    pub members_using_task: Vec<SocketAddr>,
    /// Members that did not respond, failed, or run a release that does not support the command.
    pub failed: Vec<SocketAddr>,
    /// The subset of `failed` whose release does not support the command. Retrying does not help.
    pub unsupported: Vec<SocketAddr>,
}

impl CommandReport {
    /// Groups the members by their responses.
    fn from_responses(responses: Vec<(Member, MemberResponse<CommandReply>)>) -> Self {
        let mut report = Self::default();
        for (member, response) in responses {
            match response {
                MemberResponse::Replied(CommandReply::Done) => report.done_count += 1,
                MemberResponse::Replied(CommandReply::NotCached) => {}
                MemberResponse::Replied(CommandReply::InUse) => {
                    report.members_using_task.push(member.peer_address)
                }
                _ => report.failed.push(member.peer_address),
            }
            if response == MemberResponse::Unsupported {
                report.unsupported.push(member.peer_address);
            }
        }
        report
    }
}

/// The response of a member that has completed a command.
const DONE: MemberResponse<CommandReply> = MemberResponse::Replied(CommandReply::Done);

/// Sends commands to other members.
#[derive(Clone)]
pub struct Commander {
    /// Connections to the members.
    pub transport: Transport,
    /// The members.
    pub roster: watch::Receiver<Arc<Roster>>,
    /// This node's cache.
    pub store: Arc<Store>,
    /// The sizes that decide whether a file is split into parts, and how long those are.
    pub built_in_limits: BuiltInLimits,
}

impl Commander {
    /// Returns the peers that `nodes` selects. A count selects the peers that rank highest for
    /// `task`, so that a repeated command reaches the same ones.
    pub async fn select_peers(&self, nodes: &NodeSelector, task: &TaskId) -> Vec<Member> {
        let mut selected = select_ranked(&self.roster.borrow().other_members, nodes, task);
        if let NodeSelector::Labels(selector) = nodes {
            // Gossip carries no labels, so the members have to be asked. A `HoldQuery` normally
            // asks about an entry of the `hold` list, and includes that entry's selector. The
            // default `entry_id` matches no entry, and each member then only replies whether the
            // selector matches its labels. `upstream_check_age_max` applies only to a real entry.
            let query = HoldQuery {
                entry_id: Default::default(),
                node_selector: selector.to_string(),
                upstream_check_age_max: None,
            };
            let responses = self.query_hold(&[query]).await;
            // A member that did not respond may have the labels, so it stays selected. A member
            // whose release does not know the query has no labels.
            let lacks_labels = |response: &MemberResponse<HoldReport>| match response {
                MemberResponse::Replied(report) => report.states == [HoldState::Unselected],
                MemberResponse::Unsupported => true,
                MemberResponse::NoResponse => false,
            };
            let unselected = responses
                .iter()
                .filter(|(_, response)| lacks_labels(response));
            let unselected = BTreeSet::from_iter(unselected.map(|(member, _)| member.id));
            selected.retain(|member| !unselected.contains(&member.id));
        }
        selected
    }

    /// Asks all peers for the state of the given entries of `hold`, the configured list of images,
    /// models and files that nodes must always have.
    pub async fn query_hold(
        &self,
        queries: &[HoldQuery],
    ) -> Vec<(Member, MemberResponse<HoldReport>)> {
        let members: Vec<Member> = self
            .roster
            .borrow()
            .other_members
            .values()
            .copied()
            .collect();
        let request = || OpeningFrame::Hold(queries.to_vec());
        let ask = |member| members::ask(&self.transport, member, request(), times::TIMEOUT);
        ask_each(members, ask).await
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
            let fetch = |(task, length)| Command::Fetch { task, length };
            commands.extend(stored_as.into_iter().map(fetch));
        }
        let commands = &commands;
        let on_done = &on_done;
        let fetch_on = move |member: Member| async move {
            let requests = commands
                .iter()
                .map(|command| self.send_command(member, *command));
            let requests = stream::iter(Vec::from_iter(requests));
            let mut responses = requests.buffer_unordered(CONCURRENT_TASKS_MAX);
            while let Some(response) = responses.next().await {
                if response != DONE {
                    return response;
                }
            }
            on_done();
            DONE
        };
        CommandReport::from_responses(ask_each(members, fetch_on).await)
    }

    /// Makes all other members remove all `tasks`.
    pub async fn remove_from_peers(&self, tasks: &BTreeSet<TaskId>) -> CommandReport {
        let members: Vec<Member> = self
            .roster
            .borrow()
            .other_members
            .values()
            .copied()
            .collect();
        let remove_on = |member: Member| async move {
            // One reply sums up all tasks: `InUse` outranks `Done`, which outranks `NotCached` (the
            // member has nothing of the task).
            let mut outcome = CommandReply::NotCached;
            for &task in tasks {
                match self.send_command(member, Command::Remove { task }).await {
                    MemberResponse::Replied(CommandReply::NotCached) => {}
                    DONE if outcome == CommandReply::InUse => {}
                    MemberResponse::Replied(reply @ (CommandReply::Done | CommandReply::InUse)) => {
                        outcome = reply
                    }
                    failure => return failure,
                }
            }
            MemberResponse::Replied(outcome)
        };
        CommandReport::from_responses(ask_each(members, remove_on).await)
    }

    /// Sends one command to a member, and returns the member's last reply.
    async fn send_command(&self, member: Member, command: Command) -> MemberResponse<CommandReply> {
        let exchange = async {
            let mut stream =
                members::open(&self.transport, member, &OpeningFrame::Command(command)).await?;
            // A release that does not know the command closes the stream without a reply.
            let mut last_response = MemberResponse::Unsupported;
            // The loop needs no timeout, because the transport fails the stream of a dead
            // connection.
            while let Some(reply) = stream.receive::<CommandReply>().await? {
                last_response = MemberResponse::Replied(reply);
                if reply != CommandReply::Working {
                    break;
                }
            }
            Ok::<_, NetError>(last_response)
        };
        exchange.await.unwrap_or_else(|error| {
            tracing::debug!(
                member = %member.peer_address,
                %error,
                ?command,
                "a member failed to run a command"
            );
            MemberResponse::NoResponse
        })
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

/// Runs an operator's command that another member has forwarded.
pub(crate) async fn execute(command: Command, pulls: &Arc<Pulls>) -> CommandReply {
    match command {
        Command::Fetch { task, length } => {
            if !pulls
                .fetch_from_peers_with_retries(task, length, FETCH_ATTEMPTS)
                .await
            {
                return CommandReply::Failed;
            }
            // Without this, the store could drop the new blob before it is written to disk, to free
            // the memory of its write buffer.
            pulls.context.store.forbid_stream_only(&task);
            CommandReply::Done
        }
        Command::Remove { task } => remove(task, pulls).await,
    }
}

/// Removes `task` from this node's cache, together with any copy of the same blob that is shared
/// only among the clients of one upstream. Their parts are removed too. The other
/// members learn from gossip that this node no longer has the blob.
pub async fn remove(task: TaskId, pulls: &Arc<Pulls>) -> CommandReply {
    let pulls = pulls.clone();
    match tokio::task::spawn_blocking(move || pulls.remove_task_and_copies(task)).await {
        Ok(removals) if removals.contains(&Removal::InUse) => CommandReply::InUse,
        Ok(removals) if removals.contains(&Removal::Done) => CommandReply::Done,
        Ok(_) => CommandReply::NotCached,
        // The blocking job has been cancelled because the agent is stopping, or has panicked.
        Err(_) => CommandReply::Failed,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::time::Duration;

    use darter_store::{DiskSpace, StoreSettings};
    use darter_swarm::identity::{ClusterKeys, NodeKey};
    use darter_tracker::{Digest, Role};

    use super::*;
    use darter_transport::TransportMode;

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

    /// `OpeningFrame` as a member decodes it that knows no commands.
    #[derive(Debug, serde::Deserialize)]
    enum FrameWithoutCommands {
        _Call,
        _Session,
        _Piece,
        _RequestTurn,
    }

    /// Creates a member that listens on loopback.
    fn member(key_seed: u8, mode: TransportMode) -> (Transport, Member) {
        let keys = Arc::new(ClusterKeys::new("lab", &[[1; 32]]).unwrap());
        let epoch = 1;
        let key = NodeKey::new(&keys, &[key_seed; 32], epoch).unwrap();
        let transport =
            Transport::bind(([127, 0, 0, 1], 0).into(), mode, keys, &key, Arc::default()).unwrap();
        let address = transport.local_addr();
        let member = Member {
            id: key.id(),
            gossip_address: address,
            peer_address: address,
            epoch,
            role: Role::Node,
            zone: NO_ZONE,
        };
        (transport, member)
    }

    fn empty_store(cache: &tempfile::TempDir) -> Arc<Store> {
        let settings = StoreSettings {
            dir: cache.path().join("cache"),
            runtime_blob_dir: None,
            max_size: DiskSpace::Bytes(0),
            min_free: DiskSpace::Bytes(0),
            relay_allowance_bytes: 0,
            idle_timeout: Duration::ZERO,
            verify_before_stream: false,
            piece_cache_bytes: 0,
            write_buffer_bytes: 0,
            buffered_blob_bytes_min: 1 << 20,
            write_delay: Duration::ZERO,
        };
        Store::open(settings, Arc::default()).unwrap()
    }

    #[tokio::test]
    async fn an_unknown_request_is_distinguished_from_failure() {
        for mode in [TransportMode::Quic, TransportMode::Tcp] {
            let (own_transport, me) = member(1, mode);
            let (old_transport, old_member) = member(2, mode);
            let (new_transport, new_member) = member(3, mode);
            let roster = Roster {
                me,
                other_members: BTreeMap::new(),
            };
            let cache = tempfile::tempdir().unwrap();
            let store = empty_store(&cache);
            let commander = Commander {
                transport: own_transport,
                roster: watch::channel(Arc::new(roster)).1,
                store,
                built_in_limits: BuiltInLimits::DEFAULT,
            };
            let run_old_member = async {
                let mut stream = old_transport.accept().await.unwrap().stream;
                stream.receive::<FrameWithoutCommands>().await.unwrap_err();
                drop(stream);
                std::future::pending::<()>().await;
            };
            // This member knows the command, but closes the stream before its final reply.
            let run_new_member = async {
                let mut stream = new_transport.accept().await.unwrap().stream;
                stream.receive::<OpeningFrame>().await.unwrap();
                stream.send(&CommandReply::Working).await.unwrap();
                drop(stream);
                std::future::pending::<()>().await;
            };
            let task_and_length = (TaskId::blob(Digest::Sha256([7; 32])), 1);
            let report = tokio::select! {
                report = commander.make_members_fetch(
                    vec![old_member, new_member],
                    std::slice::from_ref(&task_and_length),
                    || {},
                ) => report,
                () = run_old_member => unreachable!(),
                () = run_new_member => unreachable!(),
            };
            assert_eq!(
                (report.failed.len(), report.unsupported),
                (2, vec![old_member.peer_address]),
                "{mode:?}"
            );
        }
    }
}
