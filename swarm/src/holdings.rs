//! Tracks which members have or are pulling each task, based on gossip events.
//!
//! An event's *author* is the member that published it. Progress is counted in *quarters* of a
//! task's pieces. Each author has two *registers* per task, each of which stores one value: the
//! author's progress (from the events `Start`, `Progress` and `Remove`) and the task's geometry
//! (from the event `Length`). In each register, the event with the highest (epoch, sequence) wins,
//! where the *sequence* counts an agent's events since its start. Reordered or repeated events
//! therefore yield the same state, as long as none of the limits below is reached.
//!
//! An event has the epoch of its author's start, and a restarted agent has a new ID, which makes it
//! a new author. For an honest author, the sequence alone therefore decides the order.
//!
//! The records of a member that is down are hidden rather than removed, because the member may have
//! been declared dead by mistake.
//!
//! Signatures are verified before an event gets here. This module does not know which individual
//! pieces a member has: neighbours tell each other that directly. Nor does it know what is in this
//! node's cache: the store tracks that.

use std::collections::BTreeMap;

use darter_tracker::{Bitmap, EventBody, Geometry, GossipEvent, NodeId, TaskId};

use crate::lru::LruMap;

/// Limit on tracked tasks, enough for the layers of a few thousand images. A task's home chooses a
/// few members to announce it. With only those authors, the task's records take under 1 KiB. At the
/// limit, the least recently announced task is evicted, and members that want it ask its home.
pub const TASKS_MAX: usize = 16_384;
/// Limit on authors per task. The home chooses 3 members to announce a task, and replaces those
/// that leave. At the limit, the least recently updated author is evicted, starting with those that
/// neither have nor pull the task.
pub const AUTHORS_PER_TASK_MAX: usize = 32;
/// Limit on the members that are down, and whose records are kept in case they return. At the
/// limit, the member that was reported down longest ago is forgotten.
pub const DOWN_MAX: usize = 1024;

/// The number of quarters in a complete task.
pub const QUARTERS_ALL: u8 = 4;

/// Returns how many quarters of a task `stored_pieces` covers, rounded down. Only a complete task
/// counts as four.
#[must_use]
pub fn quarters(stored_pieces: &Bitmap) -> u8 {
    let stored_count = u64::from(stored_pieces.count());
    let total_count = u64::from(stored_pieces.pieces());
    (stored_count * u64::from(QUARTERS_ALL) / total_count) as u8
}

/// The (epoch, sequence) of the event stored in a register.
type EventVersion = (u64, u64);

/// One author's registers for one task.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct AuthorRecord {
    /// The number of quarters that the author has. The inner `None` is a tombstone that stops a
    /// late `Start` from undoing a `Remove`. The outer `None` means that no event for this register
    /// has arrived.
    progress: Option<(EventVersion, Option<u8>)>,
    geometry: Option<(EventVersion, Geometry)>,
}

impl AuthorRecord {
    fn quarters(&self) -> Option<u8> {
        self.progress.and_then(|(_, quarters)| quarters)
    }
}

/// The holders of all known tasks.
#[derive(Clone, Debug)]
pub struct Holdings {
    tasks: LruMap<TaskId, LruMap<NodeId, AuthorRecord>>,
    /// The members that are down. Their records stay in `tasks`.
    down: LruMap<NodeId, ()>,
}

impl Default for Holdings {
    fn default() -> Self {
        Self {
            tasks: LruMap::new(TASKS_MAX),
            down: LruMap::new(DOWN_MAX),
        }
    }
}

impl Holdings {
    /// Applies an event and returns whether the state changed.
    ///
    /// A `Progress` outside 1 to 4 quarters is ignored.
    pub fn apply(&mut self, event: &GossipEvent) -> bool {
        let version = (event.epoch, event.sequence);
        let (task, update) = match event.body {
            EventBody::Start { task } => (task, RecordUpdate::Progress(Some(0))),
            EventBody::Progress { task, quarters } if (1..=QUARTERS_ALL).contains(&quarters) => {
                (task, RecordUpdate::Progress(Some(quarters)))
            }
            EventBody::Remove { task } => (task, RecordUpdate::Progress(None)),
            EventBody::Length { task, geometry } => (task, RecordUpdate::Geometry(geometry)),
            EventBody::Progress { .. } => return false,
        };
        let authors = self.get_or_insert_authors(task);
        let mut record = authors.peek(&event.author).copied().unwrap_or_default();
        let is_newer = match update {
            RecordUpdate::Progress(quarters) => {
                write_if_newer(&mut record.progress, version, quarters)
            }
            RecordUpdate::Geometry(geometry) => {
                write_if_newer(&mut record.geometry, version, geometry)
            }
        };
        if is_newer {
            if authors.peek(&event.author).is_none() && authors.len() >= AUTHORS_PER_TASK_MAX {
                evict_author(authors);
            }
            authors.insert(event.author, record);
        }
        is_newer
    }

    /// Returns the live members that have or are pulling `task`, ordered by [`NodeId`], with their
    /// progress in quarters (0 to 4).
    #[must_use]
    pub fn announced_quarters_by_member(&self, task: &TaskId) -> Vec<(NodeId, u8)> {
        let records = self.tasks.peek(task).into_iter().flat_map(LruMap::iter);
        let live = records.filter(|(node, _)| self.down.peek(node).is_none());
        live.filter_map(|(node, record)| Some((*node, record.quarters()?)))
            .collect()
    }

    /// Returns the quarters of `task` that `node` has announced, even if `node` is down. Returns
    /// `None` if no progress of `node` is recorded, or if `node` has removed the task.
    #[must_use]
    pub fn quarters_announced_by(&self, node: NodeId, task: &TaskId) -> Option<u8> {
        self.tasks.peek(task)?.peek(&node)?.quarters()
    }

    /// Returns the geometry that the most authors have announced for `task`. Two honest members
    /// thus outvote a liar. An author has a vote even if it is down, but not if it has removed the
    /// task. Ties go to the shorter length, then to the smaller piece size, so all members agree.
    #[must_use]
    pub fn geometry(&self, task: &TaskId) -> Option<Geometry> {
        let mut votes: BTreeMap<(u64, u32), (usize, Geometry)> = BTreeMap::new();
        for (_, record) in self.tasks.peek(task)?.iter() {
            // An author that has removed the task gets no vote, because it may have announced a
            // length that was never verified.
            let has_removed = matches!(record.progress, Some((_, None)));
            if let Some((_, geometry)) = record.geometry
                && !has_removed
            {
                let layout = (geometry.length(), geometry.piece_size().bytes());
                let (count, _) = votes.entry(layout).or_insert((0, geometry));
                *count += 1;
            }
        }
        let votes_max = votes.values().map(|(count, _)| *count).max()?;
        votes
            .into_values()
            .find(|(count, _)| *count == votes_max)
            .map(|(_, geometry)| geometry)
    }

    /// Returns every task that a live member has or is pulling, ordered by ID. Each task comes with
    /// those members and their progress in quarters.
    pub fn tasks(&self) -> impl Iterator<Item = (TaskId, Vec<(NodeId, u8)>)> + '_ {
        let tasks = self
            .tasks
            .iter()
            .map(|(task, _)| (*task, self.announced_quarters_by_member(task)));
        tasks.filter(|(_, holders)| !holders.is_empty())
    }

    /// Hides a member's holdings until it returns.
    pub fn member_down(&mut self, node: NodeId) {
        if let Some((evicted, ())) = self.down.insert(node, ()) {
            self.forget_member(evicted);
        }
    }

    /// Makes a member's holdings visible again.
    pub fn member_up(&mut self, node: NodeId) {
        self.down.remove(&node);
    }

    fn forget_member(&mut self, node: NodeId) {
        let tasks: Vec<TaskId> = self.tasks.iter().map(|(task, _)| *task).collect();
        for task in tasks {
            // As a side effect, `get_mut` marks every task as recently used. Once `DOWN_MAX`
            // members are down, this function runs whenever a further member goes down. The side
            // effect only changes which task is evicted next.
            let has_no_authors = self.tasks.get_mut(&task).is_some_and(|authors| {
                authors.remove(&node);
                authors.len() == 0
            });
            if has_no_authors {
                self.tasks.remove(&task);
            }
        }
    }

    fn get_or_insert_authors(&mut self, task: TaskId) -> &mut LruMap<NodeId, AuthorRecord> {
        self.tasks
            .get_or_insert_with(task, || LruMap::new(AUTHORS_PER_TASK_MAX))
    }
}

enum RecordUpdate {
    /// The number of quarters, or `None` if the author has removed the task.
    Progress(Option<u8>),
    Geometry(Geometry),
}

/// Returns whether the register was written.
fn write_if_newer<T>(
    register: &mut Option<(EventVersion, T)>,
    version: EventVersion,
    value: T,
) -> bool {
    if register
        .as_ref()
        .is_some_and(|(stored_version, _)| *stored_version >= version)
    {
        return false;
    }
    *register = Some((version, value));
    true
}

/// Evicts the least recently updated author, preferring one that neither has nor pulls the task.
fn evict_author(authors: &mut LruMap<NodeId, AuthorRecord>) {
    let oldest = authors
        .least_recently_used_first()
        .next()
        .map(|(node, _)| *node);
    let oldest_without_task = authors
        .least_recently_used_first()
        .find(|(_, record)| record.quarters().is_none())
        .map(|(node, _)| *node);
    if let Some(node) = oldest_without_task.or(oldest) {
        authors.remove(&node);
    }
}

#[cfg(test)]
mod tests;
