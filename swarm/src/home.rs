//! The home of a task: an ordinary agent that knows who wants it and who has it, and sees to it that every piece leaves
//! the registry once.
//!
//! - [`introductions`] makes neighbours of them.
//! - `kept` finds out fetchers that give nobody what they have fetched.
//! - [`lease`] keeps which member may fetch which run of pieces from the registry.
//! - [`pause`] keeps which registries are to be left alone.
//! - [`swarm`] keeps the members of one task: what they hold, whom they know, who is blamed.
//!
//! All of it is soft state: a member that loses its home tells the next in rank what it holds. Time comes in as an
//! argument, randomness as a seed.

pub mod introductions;
mod kept;
pub mod lease;
pub mod pause;
pub mod swarm;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use darter_tracker::{
    ClientErrorRequest, Geometry, NodeId, PullPieceRequest, PullPieceResponse, RegisterRequest,
    RegisterResponse, ReportPieceRequest, ReportPieceResponse, ServiceDownRequest, TaskId,
    TrackerError,
};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng};

use self::introductions::Zone;
use self::swarm::Swarm;
use crate::holdings::QUARTERS_ALL;
use crate::tags::Tags;
use crate::times;
use crate::tuning::Tuning;
use crate::wire::{Call, HomeNews, Reply};

/// Tasks that one home keeps; at the bound the one unused longest is forgotten (its members register again).
pub const TASKS_MAX: usize = 4096;

/// What all tasks together may take, about ([`Swarm::bytes`]), the other bound on them: thirty layers that ten thousand members pull. What
/// one member invents, tasks or members of them, takes that and no more. Tasks that are being pulled are mentioned several times a
/// second, so that it is the invented ones that go.
pub const BYTES_MAX: usize = 512 * 1024 * 1024;

/// A task nobody has mentioned for this long is forgotten; what holders have is still in everybody's `holdings`.
pub const TASK_IDLE: Duration = Duration::from_secs(3600);

/// The tasks that this member is home for.
#[derive(Debug)]
pub struct Home {
    me: NodeId,
    cluster_size: usize,
    /// Members that stand in a zone.
    zones: BTreeMap<NodeId, Zone>,
    tasks: BTreeMap<TaskId, Swarm>,
    tags: Tags,
    next_lease: u64,
    /// When the next pulse is due.
    pulse: Option<Instant>,
    /// When other homes are to be thought of; `None` is at once.
    news_at: Option<Instant>,
    tuning: Tuning,
    rng: StdRng,
}

impl Home {
    /// A home without tasks. `seed` feeds the choice of neighbours.
    #[must_use]
    pub fn new(me: NodeId, seed: u64) -> Self {
        // Lease ids start at a random place, so that those of a home's former life are not taken for its own.
        Self {
            me,
            cluster_size: 1,
            zones: BTreeMap::new(),
            tasks: BTreeMap::new(),
            tags: Tags::default(),
            next_lease: seed & (u64::MAX >> 1),
            pulse: None,
            news_at: None,
            tuning: Tuning::DEFAULT,
            rng: StdRng::seed_from_u64(seed),
        }
    }

    /// The member that this is the home of.
    #[must_use]
    pub fn me(&self) -> NodeId {
        self.me
    }

    /// Other numbers than [`Tuning::DEFAULT`], for tasks that come from now on.
    pub fn set_tuning(&mut self, tuning: Tuning) {
        self.tuning = tuning;
    }

    /// How many live members the cluster has, this one included: alone, a node fetches a blob in one request.
    pub fn set_cluster_size(&mut self, members: usize) {
        self.cluster_size = members.max(1);
    }

    /// In which zones members stand; who is not named stands in none. It counts for those who register from now on.
    pub fn set_zones(&mut self, zones: BTreeMap<NodeId, Zone>) {
        self.zones = zones;
    }

    /// Answers a call.
    pub fn answer(&mut self, from: NodeId, call: Call, now: Instant) -> Reply {
        let answer = match call {
            Call::Register(request) => self.register(from, request, now).map(Reply::Registered),
            Call::PullPiece(request) => self.pull_piece(from, &request, now).map(Reply::Pulled),
            Call::ReportPiece(request) => {
                self.report_piece(from, &request, now).map(Reply::Reported)
            }
            Call::ServiceDown(request) => {
                self.service_down(from, request);
                Ok(Reply::Done)
            }
            Call::ReportError(request) => {
                self.report_error(from, &request, now).map(|()| Reply::Done)
            }
            Call::Compare(news) => Ok(Reply::Compared(self.compare(from, news, now))),
            Call::AskTag {
                tag,
                accepts,
                fresh,
            } => Ok(Reply::Tag(self.tags.ask(from, tag, accepts, fresh, now))),
            Call::TellTag { tag, news } => {
                self.tags.tell(from, tag, news, now);
                Ok(Reply::Done)
            }
        };
        answer.unwrap_or_else(Reply::Failed)
    }

    /// Answers a Register.
    ///
    /// # Errors
    /// [`TrackerError::Refused`] if the caller's length contradicts what is known, [`TrackerError::Overloaded`] at the
    /// bound on members of a task. Nothing changed then.
    pub fn register(
        &mut self,
        from: NodeId,
        request: RegisterRequest,
        now: Instant,
    ) -> Result<RegisterResponse, TrackerError> {
        self.wake(now);
        if !self.tasks.contains_key(&request.task) {
            self.make_room(now);
        }
        let task = request.task;
        let swarm = self
            .tasks
            .entry(task)
            .or_insert_with(|| Swarm::new(task, self.tuning, now));
        let (new, bytes) = (swarm.pieces() == 0, swarm.bytes());
        let answer = swarm.register(
            from,
            request,
            now,
            &self.zones,
            &mut self.next_lease,
            &mut self.rng,
        );
        // A question for the length alone brings no pieces.
        if new && swarm.pieces() > 0 {
            // Those who may be homes of it as well hear so at once, before much is lent.
            self.news_at = None;
        }
        if swarm.bytes() > bytes {
            self.keep_within_bytes(&task);
        }
        answer
    }

    /// Answers a PullPiece.
    ///
    /// # Errors
    /// [`TrackerError::NotRegistered`] if the caller is not a member of the task.
    pub fn pull_piece(
        &mut self,
        from: NodeId,
        request: &PullPieceRequest,
        now: Instant,
    ) -> Result<PullPieceResponse, TrackerError> {
        self.wake(now);
        let swarm = self
            .tasks
            .get_mut(&request.task)
            .ok_or(TrackerError::NotRegistered { task: request.task })?;
        swarm.pull_piece(
            from,
            request,
            now,
            self.cluster_size,
            &mut self.next_lease,
            &mut self.rng,
        )
    }

    /// Answers a ReportPiece.
    ///
    /// # Errors
    /// [`TrackerError::NotRegistered`] if the caller is not a member of the task.
    pub fn report_piece(
        &mut self,
        from: NodeId,
        request: &ReportPieceRequest,
        now: Instant,
    ) -> Result<ReportPieceResponse, TrackerError> {
        self.wake(now);
        let swarm = self
            .tasks
            .get_mut(&request.task)
            .ok_or(TrackerError::NotRegistered { task: request.task })?;
        swarm.report_piece(from, request, now)
    }

    /// Takes a member out of a task; unknown ones are no error, since the call may be repeated.
    pub fn service_down(&mut self, from: NodeId, request: ServiceDownRequest) {
        if let Some(swarm) = self.tasks.get_mut(&request.task) {
            swarm.remove(from);
        }
    }

    /// Notes that `from` was failed by another member.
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

    /// What this home has to tell other members that may be homes of its tasks as well, and to whom; empty most of the time. To be
    /// asked after every call and now and then. `rank` gives the members in rank for a task, without this one.
    pub fn poll_news(
        &mut self,
        now: Instant,
        rank: impl Fn(&TaskId) -> Vec<NodeId>,
    ) -> Vec<(NodeId, HomeNews)> {
        if self.news_at.is_some_and(|at| now < at) {
            return Vec::new();
        }
        self.news_at = Some(now + times::MOMENT / 2);
        self.tasks
            .iter_mut()
            .flat_map(|(task, swarm)| swarm.news(now, || rank(task)))
            .collect()
    }

    /// Another home of a task has told what it knows. The answer is what this one knows; `None` where nobody comes to it with
    /// that task.
    pub fn compare(&mut self, from: NodeId, news: HomeNews, now: Instant) -> Option<HomeNews> {
        self.tasks
            .get_mut(&news.task)?
            .compare(from, self.me, news, now)
    }

    /// A member has answered what it was told with what it knows itself.
    pub fn handle_news(&mut self, from: NodeId, news: HomeNews, now: Instant) {
        if let Some(swarm) = self.tasks.get_mut(&news.task) {
            swarm.hear(from, self.me, news, now);
        }
    }

    /// The members whose leases are running, or have just lapsed for their silence, and those that others complain of: their
    /// signs of life count.
    #[must_use]
    pub fn watched(&self, now: Instant) -> BTreeSet<NodeId> {
        self.tasks
            .values()
            .flat_map(|swarm| swarm.watched(now))
            .collect()
    }

    /// To be called every [`times::PULSE`]. Something has come from those of the [watched](Self::watched) members that are `alive`.
    pub fn handle_pulse(&mut self, alive: impl IntoIterator<Item = NodeId>, now: Instant) {
        self.wake(now);
        self.pulse = Some(now + times::PULSE);
        self.handle_alive(self.me, now);
        alive
            .into_iter()
            .for_each(|member| self.handle_alive(member, now));
    }

    /// The next pulse comes later than usual, since nobody is watched.
    pub fn rest_until(&mut self, next: Instant) {
        self.pulse = Some(next);
    }

    /// Whatever is the first thing to happen after this node was held up shows it. Nobody's silence is judged by that.
    fn wake(&mut self, now: Instant) {
        let late = self
            .pulse
            .map_or(Duration::ZERO, |due| now.saturating_duration_since(due));
        if late >= times::GONE {
            self.handle_stall(now);
        }
        if late >= times::PULSE {
            self.pulse = Some(now + times::PULSE);
            self.watched(now)
                .into_iter()
                .for_each(|member| self.handle_alive(member, now));
        }
    }

    fn handle_alive(&mut self, node: NodeId, now: Instant) {
        for swarm in self.tasks.values_mut() {
            swarm.heard(node, now);
        }
    }

    /// This node has stood still: members have turned to other homes meanwhile, and fetch under leases that this one does not know of.
    fn handle_stall(&mut self, now: Instant) {
        for swarm in self.tasks.values_mut() {
            swarm.stalled(now);
        }
    }

    /// Takes a member that left the cluster out of everything; its leases are free at once.
    pub fn member_down(&mut self, node: NodeId) {
        for swarm in self.tasks.values_mut() {
            swarm.remove(node);
        }
    }

    /// Tells a home that knows no holder of `task` who has some of it, as gossip or this node's own store says: who, how many
    /// quarters, and how it cuts the blob. It is how a new home learns of an image that was pulled long ago.
    pub fn teach(
        &mut self,
        task: TaskId,
        who: impl IntoIterator<Item = (NodeId, u8, Geometry)>,
        now: Instant,
    ) {
        if self.knows_holders(&task) {
            return;
        }
        let unknown = !self.knows(&task);
        for (node, quarters, geometry) in who {
            if quarters == QUARTERS_ALL {
                self.learn_holder(task, geometry, node, now);
            } else if unknown {
                self.learn_downloader(task, geometry, node, now);
            }
        }
    }

    fn learn_holder(&mut self, task: TaskId, geometry: Geometry, node: NodeId, now: Instant) {
        if !self.tasks.contains_key(&task) {
            self.make_room(now);
        }
        let (advertised, place) = (node != self.me, self.place(node));
        let swarm = self
            .tasks
            .entry(task)
            .or_insert_with(|| Swarm::new(task, self.tuning, now));
        swarm.learn_holder(geometry, node, place, advertised, now);
        self.keep_within_bytes(&task);
    }

    /// Whoever comes is introduced to `node`, which is getting `task`.
    fn learn_downloader(&mut self, task: TaskId, geometry: Geometry, node: NodeId, now: Instant) {
        if node == self.me {
            return;
        }
        if !self.tasks.contains_key(&task) {
            self.make_room(now);
        }
        let place = self.place(node);
        self.tasks
            .entry(task)
            .or_insert_with(|| Swarm::new(task, self.tuning, now))
            .learn_downloader(geometry, node, place, now);
        self.keep_within_bytes(&task);
    }

    /// Whether somebody is known here to hold a piece of `task`.
    #[must_use]
    pub fn knows_holders(&self, task: &TaskId) -> bool {
        self.tasks.get(task).is_some_and(Swarm::has_holders)
    }

    /// Whether this member keeps state for `task`.
    #[must_use]
    pub fn knows(&self, task: &TaskId) -> bool {
        self.tasks.contains_key(task)
    }

    /// How many tasks are kept.
    #[must_use]
    pub fn tasks(&self) -> usize {
        self.tasks.len()
    }

    /// A member's zone, and a draw for the order in which it is introduced.
    fn place(&mut self, node: NodeId) -> (Zone, u64) {
        (
            self.zones.get(&node).copied().unwrap_or_default(),
            self.rng.random(),
        )
    }

    /// Forgets the tasks unused longest, but for the one just heard of, until all take little enough.
    fn keep_within_bytes(&mut self, new: &TaskId) {
        let mut bytes: usize = self.tasks.values().map(Swarm::bytes).sum();
        while bytes > BYTES_MAX {
            let others = self.tasks.iter().filter(|(task, _)| *task != new);
            let Some((oldest, of)) = others
                .min_by_key(|(_, swarm)| swarm.last_used())
                .map(|(task, swarm)| (*task, swarm.bytes()))
            else {
                return;
            };
            tracing::debug!(task = %oldest, bytes = of, "forgotten, since tasks take too much together");
            self.tasks.remove(&oldest);
            bytes -= of;
        }
    }

    fn make_room(&mut self, now: Instant) {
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
