//! Decides when a home asks all members for the holders of a task, and how long it waits for them.
//!
//! A home knows only the members that have registered with it, so it searches before it lets a
//! member fetch a piece from the registry. This crate does no IO, so the code around the node asks
//! the members, and passes each [`SearchProgress`] to the node.
//!
//! `times::GONE` and `times::FORGET_AFTER` serve here only as a short and a long duration.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use darter_tracker::{Geometry, TaskId};

use crate::backoff::backoff;
use crate::home::TASKS_MAX;
use crate::times;
use crate::wire::Holder;

/// Limit on concurrent searches. Beyond it, a task is fetched from the registry without a search.
const RUNNING_MAX: usize = 1024;

/// The lowest expected rate at which a member verifies a blob in its container runtime's store.
const VERIFY_BYTES_PER_SECOND_MIN: u64 = 32 << 20;

/// The progress of a search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SearchProgress {
    /// A member holds pieces.
    Holder(Holder),
    /// A member is verifying its container runtime's copy of the blob, which it can serve
    /// afterwards.
    VerifyingRuntimeBlob,
    /// All members have answered, except those that failed to answer an earlier search.
    ResponsiveMembersAnswered,
    /// The search has ended. The node must be told this for every search, because it begins no
    /// other search for the task until then.
    Over,
}

/// Returns how long a search waits for a member that verifies a blob of `length` bytes.
#[must_use]
pub fn verification_timeout(length: u64) -> Duration {
    (times::GONE + Duration::from_secs(length / VERIFY_BYTES_PER_SECOND_MIN))
        .min(times::FORGET_AFTER)
}

/// The running and the recent searches of a home.
#[derive(Debug, Default)]
pub(super) struct Searches {
    running: BTreeMap<TaskId, RunningSearch>,
    recent: BTreeMap<TaskId, RecentSearch>,
}

#[derive(Debug)]
struct RunningSearch {
    /// The piece layout that the pulling members use.
    geometry: Geometry,
    started_at: Instant,
    /// Until this time, leases wait for the members' answers.
    answers_awaited_until: Instant,
    /// Until this time, leases wait for a member that is verifying its runtime's copy.
    verification_awaited_until: Instant,
    /// Whether the registry seems to have failed during the search. A new lease would probably fail
    /// too, so leases wait for up to `times::GONE` from the search's start, in case a holder
    /// answers late.
    has_registry_failed: bool,
}

#[derive(Debug)]
struct RecentSearch {
    /// Until this time, the result is trusted and no new search begins, unless `is_outdated`.
    valid_until: Instant,
    /// Until this time, a member counts as fetching the task from the registry. No new search is
    /// needed meanwhile: if the task needed one, the home began it before leasing pieces to that
    /// member. If `is_outdated` is set, a new search may begin all the same.
    fetching_until: Instant,
    /// The number of finished searches for the task since the members last changed. Each result
    /// stays valid twice as long as the one before, up to `times::FORGET_AFTER`. So a task that no
    /// member has causes ever fewer searches.
    consecutive_searches: u32,
    /// Whether, since the last search began, a member with only some of the pieces has ended its
    /// pull or left the cluster. Only a new search tells whether those pieces are still available.
    is_outdated: bool,
}

impl Searches {
    /// Whether a search for `task` may begin: none is running, no earlier result is still trusted,
    /// and there is room for it. `TASKS_MAX`, a home's limit on tasks, also limits `recent`.
    pub(super) fn may_begin(&self, task: &TaskId, now: Instant) -> bool {
        let needs_new_search = |recent: &RecentSearch| {
            recent.is_outdated || now >= recent.valid_until.max(recent.fetching_until)
        };
        self.running.len() < RUNNING_MAX
            && !self.running.contains_key(task)
            && self
                .recent
                .get(task)
                .map_or(self.recent.len() < TASKS_MAX, needs_new_search)
    }

    /// Leases `wait` this long for the answers.
    pub(super) fn begin(&mut self, task: TaskId, geometry: Geometry, wait: Duration, now: Instant) {
        let search = RunningSearch {
            geometry,
            started_at: now,
            answers_awaited_until: now + wait,
            verification_awaited_until: now,
            has_registry_failed: false,
        };
        self.running.insert(task, search);
        if let Some(recent) = self.get_or_create_recent(task, now) {
            recent.is_outdated = false;
        }
    }

    /// Records that a member has ended its pull with only some of the pieces. Only a new search
    /// tells whether it still has them, so the last result is no longer trusted.
    pub(super) fn invalidate_result(&mut self, task: &TaskId) {
        if let Some(recent) = self.recent.get_mut(task) {
            recent.is_outdated = true;
        }
    }

    /// Like [`Self::invalidate_result`], for each task of which a departed member held some pieces.
    /// That member's agent may restart, and rejoin under a new id with those pieces in its cache.
    pub(super) fn invalidate_results_where(&mut self, was_partly_held: impl Fn(&TaskId) -> bool) {
        for (task, recent) in &mut self.recent {
            recent.is_outdated |= was_partly_held(task);
        }
    }

    /// Whether leases must wait for the search of `task`.
    pub(super) fn must_leases_wait(&self, task: &TaskId, now: Instant) -> bool {
        self.running.get(task).is_some_and(|search| {
            now < search
                .answers_awaited_until
                .max(search.verification_awaited_until)
                || (search.has_registry_failed && now < search.started_at + times::GONE)
        })
    }

    /// Updates the running search for `task`. If `progress` names a holder that has the piece
    /// layout of the pulling members, returns that holder.
    pub(super) fn apply(
        &mut self,
        task: TaskId,
        progress: SearchProgress,
        now: Instant,
    ) -> Option<Holder> {
        let search = self.running.get_mut(&task)?;
        match progress {
            SearchProgress::Holder(holder) => {
                return (holder.geometry == search.geometry).then_some(holder);
            }
            SearchProgress::VerifyingRuntimeBlob => {
                search.verification_awaited_until =
                    search.started_at + verification_timeout(search.geometry.length());
            }
            SearchProgress::ResponsiveMembersAnswered => search.answers_awaited_until = now,
            SearchProgress::Over => {
                self.running.remove(&task);
                let recent = self.get_or_create_recent(task, now)?;
                recent.valid_until = now
                    + backoff(
                        times::GONE,
                        recent.consecutive_searches,
                        times::FORGET_AFTER,
                    );
                recent.consecutive_searches += 1;
            }
        }
        None
    }

    /// Records that a member is fetching pieces of `task` from the registry.
    pub(super) fn record_upstream_fetch(&mut self, task: TaskId, now: Instant) {
        if let Some(recent) = self.get_or_create_recent(task, now) {
            recent.fetching_until = now + times::GONE;
        }
        // A search may be running although a member is already fetching, for example under the
        // lease of an earlier home that went silent. Holding that member's next lease back would
        // only interrupt its download, so leases stop waiting for the search's answers.
        if let Some(search) = self.running.get_mut(&task) {
            search.answers_awaited_until = now;
        }
    }

    /// Records that a member has given back an unfinished lease for `task`, which suggests that the
    /// registry fails.
    pub(super) fn record_unfinished_lease(&mut self, task: &TaskId) {
        if let Some(search) = self.running.get_mut(task) {
            search.has_registry_failed = true;
        }
    }

    /// Handles a change of the cluster's members. All results expire, because a new member may hold
    /// any task.
    ///
    /// This change alone causes no new search for a task that a member is fetching.
    pub(super) fn handle_membership_change(&mut self, now: Instant) {
        for recent in self.recent.values_mut() {
            recent.valid_until = now;
            recent.consecutive_searches = 0;
        }
    }

    /// Forgets the results that expired at least `times::GONE` ago, unless a new search is running.
    /// The next search of such a task counts as its first.
    pub(super) fn expire(&mut self, now: Instant) {
        self.recent.retain(|task, recent| {
            now < recent.valid_until.max(recent.fetching_until) + times::GONE
                || self.running.contains_key(task)
        });
    }

    /// Returns `None` if `task` has no record yet, and `TASKS_MAX` other tasks have one.
    fn get_or_create_recent(&mut self, task: TaskId, now: Instant) -> Option<&mut RecentSearch> {
        let is_within_limit = self.recent.len() < TASKS_MAX || self.recent.contains_key(&task);
        if !is_within_limit {
            return None;
        }
        Some(self.recent.entry(task).or_insert(RecentSearch {
            valid_until: now,
            fetching_until: now,
            consecutive_searches: 0,
            is_outdated: false,
        }))
    }
}
