//! Decides when a home asks all members for the holders of a task, and how long it waits for them.
//!
//! A home knows only the members that have registered with it, so it searches before it lets a
//! member fetch a piece from the registry. The code that drives the node asks the members, and
//! reports each [`SearchProgress`].
//!
//! `times::GONE` and `times::FORGET_AFTER` serve here only as a short and a long duration.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use darter_tracker::{Geometry, TaskId};

use crate::backoff::backoff;
use crate::home::TASKS_MAX;
use crate::times;
use crate::wire::Holder;

/// Limit on concurrent searches. Beyond it, a task is fetched without one.
const RUNNING_MAX: usize = 1024;

/// The lowest expected rate at which a member verifies a blob in its container runtime's store, in
/// bytes per second.
const READ_RATE_MIN: u64 = 32 << 20;

/// The progress of a search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SearchProgress {
    /// A member holds pieces.
    Holder(Holder),
    /// A member is verifying its container runtime's copy of the blob, which it can serve
    /// afterwards.
    Verifying,
    /// All members have answered, except those that failed to answer an earlier search.
    ResponsiveMembersAnswered,
    /// The search has ended. Every search must report this.
    Over,
}

/// Returns how long a search waits for a member that verifies a blob of `length` bytes.
#[must_use]
pub fn verification_timeout(length: u64) -> Duration {
    (times::GONE + Duration::from_secs(length / READ_RATE_MIN)).min(times::FORGET_AFTER)
}

/// The running and the recent searches of a home.
#[derive(Debug, Default)]
pub(super) struct Searches {
    running: BTreeMap<TaskId, RunningSearch>,
    recent: BTreeMap<TaskId, RecentSearch>,
}

#[derive(Debug)]
struct RunningSearch {
    /// The layout that the pulling members use.
    geometry: Geometry,
    started_at: Instant,
    /// Until this time, leases wait for the members' answers.
    awaited_until: Instant,
    /// Until this time, leases wait for a member that is verifying its runtime's copy.
    verifying_until: Instant,
    /// Whether the registry has failed meanwhile. Only a holder that answers the search late can
    /// then supply the blob, so the wait is longer.
    has_registry_failed: bool,
}

#[derive(Debug)]
struct RecentSearch {
    /// Until this time, the result is trusted and no new search begins.
    valid_until: Instant,
    /// A member is fetching the task until at least this time. A search preceded its lease, so no
    /// further search is needed meanwhile.
    fetched_until: Instant,
    /// The number of consecutive searches. Each result stays valid twice as long as the one before,
    /// which bounds the cost of a task that stays unavailable.
    repeats: u32,
    /// Whether the home has since forgotten a member that may still hold pieces.
    is_outdated: bool,
}

impl Searches {
    /// Whether a search for `task` may begin: none is running, no earlier result is still trusted,
    /// and the limits leave room.
    pub(super) fn may_begin(&self, task: &TaskId, now: Instant) -> bool {
        let is_over = |recent: &RecentSearch| {
            recent.is_outdated || now >= recent.valid_until.max(recent.fetched_until)
        };
        self.running.len() < RUNNING_MAX
            && !self.running.contains_key(task)
            && self
                .recent
                .get(task)
                .map_or(self.recent.len() < TASKS_MAX, is_over)
    }

    pub(super) fn begin(&mut self, task: TaskId, geometry: Geometry, now: Instant) {
        let search = RunningSearch {
            geometry,
            started_at: now,
            // A member that takes longer to answer counts as silent.
            awaited_until: now + times::SILENCE,
            verifying_until: now,
            has_registry_failed: false,
        };
        self.running.insert(task, search);
        if let Some(recent) = self.recent(task, now) {
            recent.is_outdated = false;
        }
    }

    /// Records that a member has ended its pull with some of the pieces. Only a new search tells
    /// whether it has kept them, so the last result is no longer trusted.
    pub(super) fn invalidate_result(&mut self, task: &TaskId) {
        if let Some(recent) = self.recent.get_mut(task) {
            recent.is_outdated = true;
        }
    }

    /// Like [`Self::invalidate_result`], for each task of which a departed member held some pieces.
    /// The member may return with them under another id.
    pub(super) fn invalidate_results_where(&mut self, is_held: impl Fn(&TaskId) -> bool) {
        for (task, recent) in &mut self.recent {
            recent.is_outdated |= is_held(task);
        }
    }

    /// Whether leases must wait for the search of `task`.
    pub(super) fn must_leases_wait(&self, task: &TaskId, now: Instant) -> bool {
        self.running.get(task).is_some_and(|search| {
            now < search.awaited_until.max(search.verifying_until)
                || (search.has_registry_failed && now < search.started_at + times::GONE)
        })
    }

    /// Applies a search's progress, and returns the holder that it names if that holder has the
    /// piece layout of the pulling members.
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
            SearchProgress::Verifying => {
                search.verifying_until =
                    search.started_at + verification_timeout(search.geometry.length());
            }
            SearchProgress::ResponsiveMembersAnswered => search.awaited_until = now,
            SearchProgress::Over => {
                self.running.remove(&task);
                let recent = self.recent(task, now)?;
                recent.valid_until =
                    now + backoff(times::GONE, recent.repeats, times::FORGET_AFTER);
                recent.repeats += 1;
            }
        }
        None
    }

    /// Records that a member is fetching pieces of `task` from the registry.
    pub(super) fn record_upstream_fetch(&mut self, task: TaskId, now: Instant) {
        if let Some(recent) = self.recent(task, now) {
            recent.fetched_until = now + times::GONE;
        }
        // A member is already fetching, perhaps under the lease of a home that went silent. While
        // leases wait for the search, that member would get no new lease, which would only stop its
        // fetching.
        if let Some(search) = self.running.get_mut(&task) {
            search.awaited_until = now;
        }
    }

    /// Records that a member has given back an unfinished lease for `task`, which suggests that the
    /// registry fails.
    pub(super) fn record_unfinished_lease(&mut self, task: &TaskId) {
        if let Some(search) = self.running.get_mut(task) {
            search.has_registry_failed = true;
        }
    }

    /// Handles a change of the members. All results expire, because a new member may hold anything.
    /// A task that a member is fetching still gets no new search.
    pub(super) fn handle_membership_change(&mut self, now: Instant) {
        for recent in self.recent.values_mut() {
            recent.valid_until = now;
            recent.repeats = 0;
        }
    }

    /// Forgets the results that expired `times::GONE` ago without a new search. The next search of
    /// such a task counts as its first.
    pub(super) fn expire(&mut self, now: Instant) {
        self.recent.retain(|task, recent| {
            now < recent.valid_until.max(recent.fetched_until) + times::GONE
                || self.running.contains_key(task)
        });
    }

    /// Returns the record of recent searches for `task`, creating it if the limit allows.
    fn recent(&mut self, task: TaskId, now: Instant) -> Option<&mut RecentSearch> {
        let has_room = self.recent.len() < TASKS_MAX || self.recent.contains_key(&task);
        if !has_room {
            return None;
        }
        Some(self.recent.entry(task).or_insert(RecentSearch {
            valid_until: now,
            fetched_until: now,
            repeats: 0,
            is_outdated: false,
        }))
    }
}
