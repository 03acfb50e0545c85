//! The home of a task: an ordinary agent that tracks the task's downloaders and holders, so that
//! each piece is normally fetched from the upstream only once.
//!
//! - [`introductions`] assigns neighbours.
//! - [`lease`] tracks which member may fetch which run from the upstream.
//! - [`pause`] tracks upstreams that have asked for a backoff.
//! - [`swarm`] tracks the members of one task: their pieces, neighbours and complaints.
//! - `withholding` detects fetchers that do not pass their pieces on.
//!
//! All state is soft: a member that loses its home reports its pieces to the next of the task's
//! homes, in the order that `rendezvous` computes. A *complaint* is a member's report that a peer
//! has failed to deliver pieces to it. The caller supplies the time and the random seed.

pub mod introductions;
pub mod lease;
pub mod pause;
pub mod swarm;
mod withholding;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use darter_tracker::{
    ClientErrorRequest, NodeId, PullPieceRequest, PullPieceResponse, RegisterRequest,
    RegisterResponse, ReportPieceRequest, ReportPieceResponse, ServiceDownRequest, TaskId,
    TrackerError,
};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng};

use self::introductions::Zone;
use self::swarm::Swarm;
use crate::tags::TagCache;
use crate::times;
use crate::tuning::Tuning;
use crate::wire::{Call, Holder, HomeUpdate, Reply};

/// Limit on tasks per home. At the limit, the least recently used task is evicted and its members
/// register again. A task is *used* when a member calls this home about it, or the home learns of a
/// holder.
pub const TASKS_MAX: usize = 4096;

/// Approximate memory limit for all tasks together ([`Swarm::memory_bytes`]), enough for thirty
/// layers pulled by ten thousand members. It also bounds the cost of tasks or members that a peer
/// fabricates. At the limit, the least recently used tasks are evicted. A task that members are
/// really pulling is used several times a second, so fabricated tasks go first.
pub const BYTES_MAX: usize = 512 * 1024 * 1024;

/// A task that has not been used for this long is dropped when the next task is added. A search
/// among all members (`node::search`) finds its holders again.
pub const TASK_IDLE: Duration = Duration::from_secs(3600);

/// The tasks that this member is home for.
#[derive(Debug)]
pub struct Home {
    me: NodeId,
    cluster_size: usize,
    /// The zone of each member that has one.
    zones: BTreeMap<NodeId, Zone>,
    tasks: BTreeMap<TaskId, Swarm>,
    /// The manifests that image tags have resolved to. A tag has a home too, so that only one
    /// member asks the registry for it.
    tags: TagCache,
    last_lease_id: u64,
    /// When [`Self::handle_pulse`] is due.
    next_pulse_at: Option<Instant>,
    /// As of the last pulse.
    slack: Duration,
    /// When [`Self::poll_updates_for_other_homes`] next looks for updates that are due. `None`
    /// means immediately.
    next_update_at: Option<Instant>,
    tuning: Tuning,
    rng: StdRng,
}

impl Home {
    /// Creates an empty home. `rng_seed` determines its random choices, such as that of neighbours.
    #[must_use]
    pub fn new(me: NodeId, rng_seed: u64) -> Self {
        Self {
            me,
            cluster_size: 1,
            zones: BTreeMap::new(),
            tasks: BTreeMap::new(),
            tags: TagCache::default(),
            // Lease ids start at a random value, so they are not confused with those from before a
            // restart. The top bit is cleared, which leaves room to count up.
            last_lease_id: rng_seed & (u64::MAX >> 1),
            next_pulse_at: None,
            slack: Duration::ZERO,
            next_update_at: None,
            tuning: Tuning::DEFAULT,
            rng: StdRng::seed_from_u64(rng_seed),
        }
    }

    /// The member that runs this home.
    #[must_use]
    pub fn me(&self) -> NodeId {
        self.me
    }

    /// Overrides [`Tuning::DEFAULT`] for new tasks.
    pub fn set_tuning(&mut self, tuning: Tuning) {
        self.tuning = tuning;
    }

    /// Sets the number of live members, including this one. A lone node fetches a blob in fewer,
    /// longer runs.
    pub fn set_cluster_size(&mut self, members: usize) {
        self.cluster_size = members.max(1);
    }

    /// Sets the zone of each member. Unlisted members have no zone. Within a task, a member moves
    /// to its new zone at its next Register or PullPiece.
    pub fn set_zones(&mut self, zones: BTreeMap<NodeId, Zone>) {
        self.zones = zones;
    }

    /// Whether the cluster has several zones. The members without a zone form one zone together.
    pub(crate) fn has_several_zones(&self) -> bool {
        let mut zones = self.zones.values();
        zones.next().is_some_and(|first| {
            self.zones.len() < self.cluster_size || zones.any(|zone| zone != first)
        })
    }

    /// Answers a call. Most calls are about a task. `AskTag` and `TellTag` read and update `tags`.
    pub fn answer(&mut self, from: NodeId, call: Call, now: Instant) -> Reply {
        let result = match call {
            Call::Register(request) => self.register(from, request, now).map(Reply::Registered),
            Call::PullPiece(request) => self.pull_piece(from, &request, now).map(Reply::PullPiece),
            Call::ReportPiece(request) => {
                self.report_piece(from, &request, now).map(Reply::Reported)
            }
            Call::ServiceDown(request) => {
                self.handle_member_left_task(from, request);
                Ok(Reply::Done)
            }
            Call::ReportError(request) => {
                self.report_error(from, &request, now).map(|()| Reply::Done)
            }
            Call::ExchangeHomeState(update) => {
                Ok(Reply::HomeState(self.exchange_updates(from, update, now)))
            }
            // `accepts` is a hash of the media types that the client accepts, and `max_age` is the
            // maximum age of a cached result.
            Call::AskTag {
                tag,
                accepts,
                max_age,
            } => Ok(Reply::Tag(
                self.tags.look_up(from, tag, accepts, max_age, now),
            )),
            Call::TellTag { tag, update } => {
                self.tags.apply_update(from, tag, update, now);
                Ok(Reply::Done)
            }
        };
        result.unwrap_or_else(Reply::Failed)
    }

    /// Answers a Register.
    ///
    /// # Errors
    /// [`TrackerError::Refused`] if the caller states another length for the blob than the known
    /// one, or [`TrackerError::Overloaded`] if the task is at its member limit. The caller is not
    /// registered in either case.
    pub fn register(
        &mut self,
        from: NodeId,
        request: RegisterRequest,
        now: Instant,
    ) -> Result<RegisterResponse, TrackerError> {
        self.detect_stall(now);
        if !self.tasks.contains_key(&request.task) {
            self.enforce_task_limit(now);
        }
        let task = request.task;
        let swarm = self
            .tasks
            .entry(task)
            .or_insert_with(|| Swarm::new(task, self.tuning, now));
        let lacked_geometry = swarm.piece_count() == 0;
        let bytes_before = swarm.memory_bytes();
        let response = swarm.register(
            from,
            request,
            now,
            &self.zones,
            &mut self.last_lease_id,
            &mut self.rng,
        );
        // The piece count may still be 0, because a member may register without a geometry, only to
        // learn the blob's length.
        if lacked_geometry && swarm.piece_count() > 0 {
            // Leasing can now begin. Other members may act as homes of this task too, and lease the
            // same pieces, so they are notified immediately.
            self.next_update_at = None;
        }
        if swarm.memory_bytes() > bytes_before {
            self.enforce_memory_limit(&task);
        }
        response
    }

    /// Answers a PullPiece, with which a member asks where to get the pieces that it lacks.
    ///
    /// # Errors
    /// [`TrackerError::NotRegistered`] if the caller is not a member of the task, or the task's
    /// piece layout is unknown.
    pub fn pull_piece(
        &mut self,
        from: NodeId,
        request: &PullPieceRequest,
        now: Instant,
    ) -> Result<PullPieceResponse, TrackerError> {
        self.detect_stall(now);
        let swarm = self
            .tasks
            .get_mut(&request.task)
            .ok_or(TrackerError::NotRegistered { task: request.task })?;
        let zone = self.zones.get(&from).copied().unwrap_or_default();
        swarm.update_zone(from, zone, &mut self.rng);
        swarm.pull_piece(
            from,
            request,
            now,
            self.cluster_size,
            &mut self.last_lease_id,
            &mut self.rng,
        )
    }

    /// Answers a ReportPiece.
    ///
    /// # Errors
    /// [`TrackerError::NotRegistered`] if the caller is not a member of the task, or the task's
    /// piece layout is unknown.
    pub fn report_piece(
        &mut self,
        from: NodeId,
        request: &ReportPieceRequest,
        now: Instant,
    ) -> Result<ReportPieceResponse, TrackerError> {
        self.detect_stall(now);
        let swarm = self
            .tasks
            .get_mut(&request.task)
            .ok_or(TrackerError::NotRegistered { task: request.task })?;
        swarm.report_piece(from, request, now)
    }

    /// Answers a ServiceDown, with which a member leaves a task. An unknown member is not an error,
    /// since the call may be retried.
    pub fn handle_member_left_task(&mut self, from: NodeId, request: ServiceDownRequest) {
        if let Some(swarm) = self.tasks.get_mut(&request.task) {
            swarm.remove(from);
        }
    }

    /// Answers a ReportError, which is the complaint of `from` about a peer.
    ///
    /// # Errors
    /// [`TrackerError::NotRegistered`] if the caller is not a member of the task.
    pub fn report_error(
        &mut self,
        from: NodeId,
        request: &ClientErrorRequest,
        now: Instant,
    ) -> Result<(), TrackerError> {
        let swarm = self
            .tasks
            .get_mut(&request.task)
            .ok_or(TrackerError::NotRegistered { task: request.task })?;
        swarm.report_error(from, request, now)
    }

    /// Returns messages for members that may also be homes of this home's tasks. A task has several
    /// homes while members disagree about the membership. Each tells the others its *state* for the
    /// task, such as the pieces that its members have stored or leased. The result is usually
    /// empty.
    ///
    /// Call this after every request and periodically. `rank` returns the cluster's other members
    /// in their order as homes of a task.
    pub fn poll_updates_for_other_homes(
        &mut self,
        now: Instant,
        rank: impl Fn(&TaskId) -> Vec<NodeId>,
    ) -> Vec<(NodeId, HomeUpdate)> {
        if self.next_update_at.is_some_and(|at| now < at) {
            return Vec::new();
        }
        self.next_update_at = Some(now + times::REPEAT_DELAY_MIN / 2);
        self.tasks
            .iter_mut()
            .flat_map(|(task, swarm)| swarm.poll_updates(now, || rank(task)))
            .collect()
    }

    /// Handles another home's state for a task, and returns this home's state for it. Returns
    /// `None` if no member is pulling the task through this home, if the piece layouts differ, or
    /// if this home already tracks `RIVALS_MAX` other active homes of the task.
    pub fn exchange_updates(
        &mut self,
        from: NodeId,
        update: HomeUpdate,
        now: Instant,
    ) -> Option<HomeUpdate> {
        self.tasks
            .get_mut(&update.task)?
            .exchange_updates(from, self.me, update, now)
    }

    /// Handles the state that another home returned in response to this home's update.
    pub fn handle_update_reply(&mut self, from: NodeId, update: HomeUpdate, now: Instant) {
        if let Some(swarm) = self.tasks.get_mut(&update.task) {
            swarm.apply_update(from, self.me, update, now);
        }
    }

    /// Returns the members whose silence matters: fetchers, and those that others complain about.
    #[must_use]
    pub fn members_to_watch(&self, now: Instant) -> BTreeSet<NodeId> {
        self.tasks
            .values()
            .flat_map(|swarm| swarm.members_to_watch(now))
            .collect()
    }

    /// Call this every [`times::PULSE`], with those [watched](Self::members_to_watch) members that
    /// are silent. `slack` is added to the deadlines for the others.
    pub fn handle_pulse(&mut self, silent: &BTreeSet<NodeId>, slack: Duration, now: Instant) {
        self.detect_stall(now);
        self.next_pulse_at = Some(now + times::PULSE);
        self.slack = slack;
        for swarm in self.tasks.values_mut() {
            swarm.handle_pulse(silent, slack, now);
        }
    }

    /// Sets when the next pulse is due, so that the longer sleep of an idle node is not mistaken
    /// for a stall.
    pub fn expect_pulse_at(&mut self, next: Instant) {
        self.next_pulse_at = Some(next);
    }

    /// Detects a stall of this process (frozen or starved of CPU) at the next pulse, Register,
    /// PullPiece or ReportPiece.
    fn detect_stall(&mut self, now: Instant) {
        let lateness = self
            .next_pulse_at
            .map_or(Duration::ZERO, |due| now.saturating_duration_since(due));
        // After this long, the members have given up on this home and moved to another.
        if lateness >= times::GONE + self.slack {
            self.next_pulse_at = Some(now + times::PULSE);
            self.handle_stall(now);
        }
    }

    /// Drops all leases after this process has stalled for `times::GONE` or longer, and defers new
    /// ones until the members have had time to register again. The members have moved to other
    /// homes in the meantime, and hold leases that this home does not know.
    fn handle_stall(&mut self, now: Instant) {
        for swarm in self.tasks.values_mut() {
            swarm.handle_stall(now);
        }
    }

    /// Removes a departed member from all tasks and releases its leases immediately.
    pub fn handle_member_down(&mut self, node: NodeId) {
        for swarm in self.tasks.values_mut() {
            swarm.remove(node);
        }
    }

    /// Adds a holder that has not registered: this member, or one that a search among all members
    /// has found (`node::search`). If the home knows the member's pieces already, it leaves them as
    /// they are. After a complaint, the home may have removed pieces from its record of the member,
    /// and a search must not bring them back.
    pub fn learn_holder(&mut self, task: TaskId, holder: &Holder, now: Instant) {
        if !self.tasks.contains_key(&task) {
            self.enforce_task_limit(now);
        }
        let zone_and_sort_key = self.zone_and_sort_key(holder.member);
        let swarm = self
            .tasks
            .entry(task)
            .or_insert_with(|| Swarm::new(task, self.tuning, now));
        swarm.learn_holder(holder, zone_and_sort_key, now);
        self.enforce_memory_limit(&task);
    }

    /// Returns the state of a task.
    #[must_use]
    pub fn swarm(&self, task: &TaskId) -> Option<&Swarm> {
        self.tasks.get(task)
    }

    /// Whether this member keeps state for `task`.
    #[must_use]
    pub fn knows(&self, task: &TaskId) -> bool {
        self.tasks.contains_key(task)
    }

    /// The number of tracked tasks.
    #[must_use]
    pub fn task_count(&self) -> usize {
        self.tasks.len()
    }

    /// Returns a member's zone, and a random key. The key is the member's place in the order from
    /// which `introductions` draws neighbours.
    fn zone_and_sort_key(&mut self, node: NodeId) -> (Zone, u64) {
        (
            self.zones.get(&node).copied().unwrap_or_default(),
            self.rng.random(),
        )
    }

    /// Evicts the least recently used tasks, except `spared`, until the total fits the memory
    /// limit.
    fn enforce_memory_limit(&mut self, spared: &TaskId) {
        let mut bytes: usize = self.tasks.values().map(Swarm::memory_bytes).sum();
        while bytes > BYTES_MAX {
            let others = self.tasks.iter().filter(|(task, _)| *task != spared);
            let Some((oldest, freed_bytes)) = others
                .min_by_key(|(_, swarm)| swarm.last_used())
                .map(|(task, swarm)| (*task, swarm.memory_bytes()))
            else {
                return;
            };
            tracing::debug!(
                task = %oldest,
                bytes = freed_bytes,
                "evicted a task at the memory limit"
            );
            self.tasks.remove(&oldest);
            bytes -= freed_bytes;
        }
    }

    /// Drops idle tasks, then evicts the least recently used ones until a new task fits.
    fn enforce_task_limit(&mut self, now: Instant) {
        self.tasks
            .retain(|_, swarm| now.saturating_duration_since(swarm.last_used()) < TASK_IDLE);
        while self.tasks.len() >= TASKS_MAX {
            let Some(oldest) = self
                .tasks
                .iter()
                .min_by_key(|(_, swarm)| swarm.last_used())
                .map(|(task, _)| *task)
            else {
                return;
            };
            self.tasks.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests;
