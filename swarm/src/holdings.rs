//! Tracks which members hold or are pulling each task, based on gossip events.
//!
//! An event's *author* is the member that published it. Progress is counted in *quarters* of a
//! task's pieces. Each author has two *registers* per task, each of which stores one value: its
//! progress (Start, Progress, Remove) and the piece layout (Length). In both, the event with the
//! highest (epoch, sequence) wins. The *epoch* identifies one start of an agent, and the *sequence*
//! counts its events since that start. A restarted agent has a new ID, and so is a new author.
//! Reordered or repeated events therefore yield the same state, as long as no limit is reached. A
//! member that is down is hidden rather than removed, because it may have been declared dead by
//! mistake.
//!
//! Signatures are verified before an event gets here. Neighbours exchange piece availability
//! directly, and the store tracks this node's own blobs.

use std::collections::BTreeMap;

use darter_tracker::{Bitmap, EventBody, Geometry, GossipEvent, NodeId, TaskId};

use crate::lru::LruMap;

/// Limit on tracked tasks, enough for the layers of a few thousand images. A task's home chooses a
/// few members to announce it. With only those authors, the task takes under 1 KiB. At the limit,
/// the least recently announced task is evicted, and members that want it ask its home.
pub const TASKS_MAX: usize = 16_384;
/// Limit on authors per task. The home chooses 3 members to announce a task, and replaces those
/// that leave. At the limit, the least recently updated author is evicted, starting with those that
/// neither hold nor pull the task.
pub const AUTHORS_PER_TASK_MAX: usize = 32;
/// Limit on down members whose records are kept in case they return. The oldest are evicted first.
pub const DOWN_MAX: usize = 1024;

/// The number of quarters in a complete task.
pub const QUARTERS_ALL: u8 = 4;

/// Returns the number of quarters held. Only a complete task counts as four.
#[must_use]
pub fn quarters(have: &Bitmap) -> u8 {
    (u64::from(have.count()) * u64::from(QUARTERS_ALL) / u64::from(have.pieces())) as u8
}

/// The (epoch, sequence) of the event stored in a register.
type EventVersion = (u64, u64);

/// One author's registers for one task.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct AuthorRecord {
    /// Quarters held. The inner `None` is a tombstone that stops a late Start from undoing a
    /// Remove. The outer `None` means that no such event has arrived.
    holding: Option<(EventVersion, Option<u8>)>,
    length: Option<(EventVersion, Geometry)>,
}

impl AuthorRecord {
    fn quarters(&self) -> Option<u8> {
        self.holding.and_then(|(_, quarters)| quarters)
    }
}

/// The holders of all known tasks.
#[derive(Clone, Debug)]
pub struct Holdings {
    tasks: LruMap<TaskId, LruMap<NodeId, AuthorRecord>>,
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
    /// [`EventBody::Recover`] only asks holders to announce again, and changes nothing here. A
    /// Progress outside 1 to 4 quarters is ignored.
    pub fn apply(&mut self, event: &GossipEvent) -> bool {
        let version = (event.epoch, event.sequence);
        let (task, update) = match event.body {
            EventBody::Start { task } => (task, RecordUpdate::Holding(Some(0))),
            EventBody::Progress { task, quarters } if (1..=QUARTERS_ALL).contains(&quarters) => {
                (task, RecordUpdate::Holding(Some(quarters)))
            }
            EventBody::Remove { task } => (task, RecordUpdate::Holding(None)),
            EventBody::Length { task, geometry } => (task, RecordUpdate::Length(geometry)),
            EventBody::Progress { .. } | EventBody::Recover { .. } => return false,
        };
        let authors = self.authors(task);
        let mut record = authors.peek(&event.author).copied().unwrap_or_default();
        let newer = match update {
            RecordUpdate::Holding(quarters) => replace(&mut record.holding, version, quarters),
            RecordUpdate::Length(geometry) => replace(&mut record.length, version, geometry),
        };
        if newer {
            if authors.peek(&event.author).is_none() && authors.len() >= AUTHORS_PER_TASK_MAX {
                evict_author(authors);
            }
            authors.insert(event.author, record);
        }
        newer
    }

    /// Returns the members that hold or are pulling `task`, ordered by [`NodeId`], with their
    /// progress in quarters (0 to 4).
    #[must_use]
    pub fn announced_quarters_by_member(&self, task: &TaskId) -> Vec<(NodeId, u8)> {
        let records = self.tasks.peek(task).into_iter().flat_map(LruMap::iter);
        let live = records.filter(|(node, _)| self.down.peek(node).is_none());
        live.filter_map(|(node, record)| Some((*node, record.quarters()?)))
            .collect()
    }

    /// Returns the quarters of `task` that `node` has announced.
    #[must_use]
    pub fn quarters_announced_by(&self, node: NodeId, task: &TaskId) -> Option<u8> {
        self.tasks.peek(task)?.peek(&node)?.quarters()
    }

    /// Returns the piece layout of `task` that has the most votes, including those of members that
    /// are down. Two honest members thus outvote a liar. Ties go to the shorter length, then to the
    /// smaller piece size, so all members agree.
    #[must_use]
    pub fn geometry(&self, task: &TaskId) -> Option<Geometry> {
        let mut votes: BTreeMap<(u64, u32), (usize, Geometry)> = BTreeMap::new();
        for (_, record) in self.tasks.peek(task)?.iter() {
            // The length of a removed task gets no vote. Its author may have announced a length
            // that was never verified.
            let has_removed = matches!(record.holding, Some((_, None)));
            if let Some((_, geometry)) = record.length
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

    /// Returns every task that a live member holds or is pulling, in order.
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
            self.forget(evicted);
        }
    }

    /// Makes a member's holdings visible again.
    pub fn member_up(&mut self, node: NodeId) {
        self.down.remove(&node);
    }

    fn forget(&mut self, node: NodeId) {
        let tasks: Vec<TaskId> = self.tasks.iter().map(|(task, _)| *task).collect();
        for task in tasks {
            // This marks the task as recently used although it is not. That happens at each
            // departure once `DOWN_MAX` members have left, and only affects which task is evicted.
            let emptied = self.tasks.get_mut(&task).is_some_and(|authors| {
                authors.remove(&node);
                authors.len() == 0
            });
            if emptied {
                self.tasks.remove(&task);
            }
        }
    }

    fn authors(&mut self, task: TaskId) -> &mut LruMap<NodeId, AuthorRecord> {
        self.tasks
            .get_or_insert_with(task, || LruMap::new(AUTHORS_PER_TASK_MAX))
    }
}

enum RecordUpdate {
    Holding(Option<u8>),
    Length(Geometry),
}

/// Writes a register if `version` is newer than its content.
fn replace<T>(register: &mut Option<(EventVersion, T)>, version: EventVersion, value: T) -> bool {
    if register
        .as_ref()
        .is_some_and(|(known, _)| *known >= version)
    {
        return false;
    }
    *register = Some((version, value));
    true
}

/// Evicts the least recently updated author, preferring one that holds nothing.
fn evict_author(authors: &mut LruMap<NodeId, AuthorRecord>) {
    let first = authors.oldest_first().next().map(|(node, _)| *node);
    let idle = authors
        .oldest_first()
        .find(|(_, record)| record.quarters().is_none())
        .map(|(node, _)| *node);
    if let Some(node) = idle.or(first) {
        authors.remove(&node);
    }
}

#[cfg(test)]
mod tests;
