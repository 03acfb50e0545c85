//! What this node knows about *wrong bytes*: bytes that have turned out not to be their task's
//! content, as when a blob fails its digest check.
//!
//! - `wrong_bytes` handles every report of wrong bytes. It also refuses to let clients resume
//!   downloads that may contain wrong bytes. `damage_log` remembers the tasks of those downloads,
//!   also across a restart.
//! - If a blob has failed its digest check, `distrust` makes its next pull avoid the peers. To find
//!   the member to blame, `distrust` later compares a verified copy with what members have signed
//!   about the failed copy's pieces.

mod damage_log;
pub(super) mod distrust;
pub(super) mod notices;
pub(super) mod wrong_bytes;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use darter_common::lock::lock;
use darter_store::SignedPieceStatement;
use darter_tracker::TaskId;

use self::damage_log::DamageLog;

/// The limit on distrusted tasks, whose pulls avoid the peers. Beyond it, the task with the
/// smallest ID is forgotten, and its next pull uses peers again.
const DISTRUSTED_MAX: usize = 1024;

/// The tasks in which wrong bytes have been found.
pub(super) struct Integrity {
    /// The tasks of which clients may have received wrong bytes.
    damage_log: Arc<DamageLog>,
    /// The tasks that have failed their digest check, with what members had signed about their
    /// pieces.
    distrusted: Mutex<BTreeMap<TaskId, Vec<SignedPieceStatement>>>,
    /// Locked while this node tells all members about wrong pieces, so that many reports at once
    /// cannot flood the members.
    broadcast_lock: tokio::sync::Mutex<()>,
}

impl Integrity {
    /// Reads the record of wrong bytes that an earlier agent has saved in `directory`.
    pub(super) fn load(directory: &Path) -> Self {
        Self {
            damage_log: Arc::new(DamageLog::open(directory)),
            distrusted: Mutex::default(),
            broadcast_lock: tokio::sync::Mutex::default(),
        }
    }

    /// Makes this node refuse a client that resumes its download of a task at any byte offset up to
    /// `resume_offset_max`, the furthest that a client can have read in the wrong copy. Unlike
    /// `wrong_bytes::report_wrong_bytes`, this tells no other member and does not save
    /// `damage_log`. The refusal survives a restart only if a later report saves that log.
    pub(super) fn refuse_resume_up_to(&self, task: TaskId, resume_offset_max: u64, now: Instant) {
        self.damage_log.record(task, resume_offset_max, now);
    }

    /// Makes the pulls of a task use only the upstream, until one of them succeeds. `statements`
    /// returns what members have signed about the pieces of the copy that has failed its digest
    /// check.
    pub(super) fn avoid_peers(
        &self,
        task: TaskId,
        statements: impl FnOnce() -> Vec<SignedPieceStatement>,
    ) {
        let mut distrusted = lock(&self.distrusted);
        if distrusted.len() >= DISTRUSTED_MAX {
            distrusted.pop_first();
        }
        distrusted.entry(task).or_insert_with(statements);
    }

    /// Returns whether the next pull of a task must use only the upstream.
    pub(super) fn avoids_peers(&self, task: &TaskId) -> bool {
        lock(&self.distrusted).contains_key(task)
    }

    /// Lets a task use peers again. Returns the statements that `avoid_peers` has put into
    /// `distrusted`, or `None` if the task was not distrusted.
    fn trust_peers(&self, task: &TaskId) -> Option<Vec<SignedPieceStatement>> {
        lock(&self.distrusted).remove(task)
    }
}
