//! `/api/v1/tasks`: how much of each task this node has, and where the bytes came from.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::response::{IntoResponse as _, Response};
use darter_common::readable;
use darter_exchange::command::{self, Commander, RemoveOutcome};
use darter_exchange::gossip::Gossip;
use darter_exchange::pull::{Pulls, ReceivedBytes};
use darter_store::Store;
use darter_swarm::holdings::QUARTERS_ALL;
use darter_tracker::{Bitmap, Geometry, TaskId};
use http::StatusCode;
use serde::{Deserialize, Serialize};

/// One task, as the admin API shows it.
#[derive(Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TaskView {
    /// The task's ID.
    pub task: String,
    /// The name of the task's image, or else the repository or file name from its latest pull. It
    /// is `None` if this node remembers neither.
    pub name: Option<String>,
    /// The task's length, or 0 if unknown.
    pub bytes: u64,
    /// The bytes in this node's cache, in whole pieces.
    #[serde(rename = "held")]
    pub cached_bytes: u64,
    /// The bytes that the current or last pull has received from other members.
    pub from_peers: u64,
    /// The bytes that the current or last pull has received from the upstream.
    #[serde(rename = "from_source")]
    pub from_upstream: u64,
    /// The time since that pull received its latest byte, from a peer or from the upstream.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub received_ms_ago: Option<u64>,
    /// The other members that are known to have or pull the task, by the address of their peer
    /// port. Each value is the percentage that the member has, rounded down to a multiple of 25.
    /// The field is `None` unless the request has asked about the whole cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub members: Option<BTreeMap<SocketAddr, u8>>,
}

impl From<ReceivedBytes> for TaskView {
    fn from(received: ReceivedBytes) -> Self {
        Self {
            from_peers: received.from_peers,
            from_upstream: received.from_upstream,
            received_ms_ago: received.last_at.map(|at| at.elapsed().as_millis() as u64),
            ..Self::default()
        }
    }
}

impl TaskView {
    /// Adds the other holders, each with the number of quarters of the task that it has.
    fn with_members(self, quarters_by_member: BTreeMap<SocketAddr, u8>) -> Self {
        let percent = |(member, quarters)| (member, quarters * (100 / QUARTERS_ALL));
        Self {
            members: Some(quarters_by_member.into_iter().map(percent).collect()),
            ..self
        }
    }
}

/// Removes a task from this node's cache. The removal is announced to the other members.
pub(super) async fn remove(id_or_digest: &str, pulls: &Arc<Pulls>) -> Response {
    let removed = match id_or_digest.parse() {
        Ok(task) => command::remove(task, pulls).await,
        Err(_) => RemoveOutcome::NotCached,
    };
    let (status, text) = match removed {
        RemoveOutcome::Done => (StatusCode::OK, "removed from this node\n"),
        RemoveOutcome::InUse => (
            StatusCode::CONFLICT,
            "the task is being pulled or read, so it was not removed: try again later\n",
        ),
        RemoveOutcome::NotCached => (StatusCode::NOT_FOUND, "no such task in the cache\n"),
        RemoveOutcome::Failed => (StatusCode::SERVICE_UNAVAILABLE, "the agent is stopping\n"),
    };
    (status, text).into_response()
}

/// Removes a task from the caches of all members and reports the outcome.
pub(super) async fn remove_everywhere(
    id_or_digest: &str,
    pulls: &Arc<Pulls>,
    commander: &Commander,
) -> Response {
    let Ok(task) = id_or_digest.parse::<TaskId>() else {
        return remove(id_or_digest, pulls).await;
    };
    let (local_reply, mut report) = tokio::join!(
        command::remove(task, pulls),
        commander.remove_from_peers(task)
    );
    report.done_count += usize::from(local_reply == RemoveOutcome::Done);
    let mut text = format!("removed from {} nodes\n", report.done_count);
    if local_reply == RemoveOutcome::InUse {
        text.push_str(
            "not removed from this node, where it is being pulled or read: try again later\n",
        );
    }
    if !report.members_using_task.is_empty() {
        let _ = writeln!(
            text,
            "not removed from these nodes, where it is being pulled or read: {}",
            readable::abbreviated_list(&report.members_using_task)
        );
    }
    if !report.failed.is_empty() {
        let _ = writeln!(
            text,
            "no answer: {}",
            readable::abbreviated_list(&report.failed)
        );
    }
    let may_remain_somewhere = local_reply == RemoveOutcome::InUse
        || !report.members_using_task.is_empty()
        || !report.failed.is_empty();
    let status = match report.done_count {
        _ if may_remain_somewhere => StatusCode::CONFLICT,
        0 => StatusCode::NOT_FOUND,
        _ => StatusCode::OK,
    };
    (status, text).into_response()
}

/// Lists all tasks that this node has at least partly.
pub(super) fn list(store: &Store, pulls: &Pulls) -> Vec<TaskView> {
    store
        .tasks()
        .iter()
        .map(|entry| describe_task(entry, pulls))
        .collect()
}

/// Lists the cluster's tasks as far as this node knows them. Only the first `ADVERTISERS_MAX`
/// members that pull a task announce it in gossip, so the list may lack some holders.
pub(super) fn list_cluster(store: &Store, pulls: &Pulls, gossip: &Gossip) -> Vec<TaskView> {
    let mut gossiped_progress = gossip.progress_by_task();
    let local_tasks = store.tasks();
    let mut views: Vec<TaskView> = local_tasks
        .iter()
        .map(|entry @ (task, ..)| {
            describe_task(entry, pulls)
                .with_members(gossiped_progress.remove(task).unwrap_or_default())
        })
        .collect();
    views.extend(gossiped_progress.into_iter().map(|(task, members)| {
        let bytes = gossip
            .geometry(&task)
            .map_or(0, |geometry| geometry.length());
        let name = pulls.readable_task_name(&task);
        TaskView {
            task: task.to_string(),
            name,
            bytes,
            ..TaskView::default()
        }
        .with_members(members)
    }));
    views
}

/// Looks up a task. If several tasks have the digest, this returns the one with the most cached
/// bytes.
pub(super) fn find_by_id_or_digest(
    id_or_digest: &str,
    store: &Store,
    pulls: &Pulls,
) -> Option<TaskView> {
    let tasks = pulls
        .task_and_per_upstream_copies(id_or_digest.parse().ok()?)
        .into_iter();
    let views = tasks.filter_map(|task| find(task, store, pulls));
    views.min_by_key(|view| Reverse(view.cached_bytes))
}

/// Looks up a task. It may be stored whole or in parts.
fn find(task: TaskId, store: &Store, pulls: &Pulls) -> Option<TaskView> {
    if let Some((geometry, stored_pieces)) = store.peek(&task) {
        return Some(describe_task(&(task, geometry, stored_pieces), pulls));
    }
    // For a task in parts, the counts of bytes from peers and from the upstream are known only if
    // the task is among the last `LARGE_FILES_MAX` that were read in parts. Otherwise they are
    // shown as zero.
    let cached_in_parts = || {
        let task_length = pulls.length_if_any_part_cached(&task)?;
        Some((task_length, ReceivedBytes::default()))
    };
    let (length, received) = pulls.recent_read_in_parts(&task).or_else(cached_in_parts)?;
    let parts = pulls.peek_parts(task, length);
    Some(TaskView {
        task: task.to_string(),
        name: pulls.readable_task_name(&task),
        bytes: length,
        cached_bytes: parts
            .iter()
            .map(|(geometry, stored_pieces)| stored_bytes(geometry, stored_pieces))
            .sum(),
        ..received.into()
    })
}

fn stored_bytes(geometry: &Geometry, stored_pieces: &Bitmap) -> u64 {
    stored_pieces
        .iter()
        .map(|piece| u64::from(geometry.piece_length(piece)))
        .sum()
}

fn describe_task(
    (task, geometry, stored_pieces): &(TaskId, Geometry, Bitmap),
    pulls: &Pulls,
) -> TaskView {
    let cached_bytes = stored_bytes(geometry, stored_pieces);
    let name = pulls.readable_task_name(task);
    let bytes = geometry.length();
    TaskView {
        task: task.to_string(),
        name,
        bytes,
        cached_bytes,
        ..pulls.received_bytes(task).unwrap_or_default().into()
    }
}
