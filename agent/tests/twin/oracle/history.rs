//! The past of a world, as far as it decides what an agent may do now.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use crate::script::TwinConversation;
use crate::world::{Change, TwinWorld};

/// The time in which the other members notice a death.
pub(super) const SETTLING: Duration = Duration::from_secs(10);

/// The things that an agent has certainly heard from a source in one conversation.
pub(crate) struct Lesson {
    pub(super) at: Instant,
    pub(super) ended_at: Instant,
    pub(super) talk: TwinConversation,
    /// The source said what the tag stands for, or that it is gone.
    pub(super) has_word: bool,
    /// The source refused the client.
    pub(super) has_refusal: bool,
    /// The registry rejected the client's password.
    pub(super) has_rejection: bool,
    /// The source was in trouble.
    pub(super) is_troubled: bool,
    /// The contents of which the client has received a byte.
    pub(super) received: BTreeSet<u32>,
    /// The contents that the agent has served from the swarm.
    pub(super) cached: BTreeSet<u32>,
    pub(super) has_failed_login: bool,
    pub(super) has_succeeded: bool,
    /// The layers that the client did not request.
    pub(super) skipped: BTreeSet<u32>,
    /// No agent had asked the repository for the client's manifests before.
    pub(super) is_first_pull: bool,
    /// The conversation met no accident.
    pub(super) is_calm: bool,
    /// It was calm and a wait followed, so the agents' background requests were undisturbed too.
    pub(super) is_settled: bool,
}

pub(crate) struct History {
    /// Each state with the time at which it began.
    states: Vec<(Instant, TwinWorld)>,
    lessons: Vec<Lesson>,
    /// The times at which an agent had started or stopped.
    membership: Vec<(Instant, usize)>,
    /// The time at which an agent last left for longer than a restart.
    lost_at: Option<Instant>,
    /// The time of the last change that was no trouble.
    edited_at: Instant,
    /// The time at which `credentials_file` was written, and the serial number of its password.
    login: (Instant, usize),
}

impl History {
    pub(crate) fn new(world: TwinWorld) -> Self {
        Self {
            login: (Instant::now(), world.login_serial),
            states: vec![(Instant::now(), world)],
            lessons: Vec::new(),
            membership: Vec::new(),
            lost_at: None,
            edited_at: Instant::now(),
        }
    }

    pub(crate) fn note_change(&mut self, change: &Change, world: TwinWorld) {
        if !matches!(change, Change::Begin(..) | Change::Recover) {
            self.edited_at = Instant::now();
        }
        self.states.push((Instant::now(), world));
    }

    pub(crate) fn note_lesson(&mut self, lesson: Lesson) {
        self.lessons.push(lesson);
    }

    pub(crate) fn note_wait(&mut self) {
        let changed_at = self.states.last().unwrap().0;
        let last_at = self.lessons.last().map(|lesson| lesson.at);
        if last_at.is_some_and(|at| changed_at < at && !self.has_membership_changed(at, SETTLING)) {
            let last = self.lessons.last_mut().unwrap();
            last.is_settled = last.is_calm;
        }
    }

    pub(crate) fn note_membership(&mut self, node: usize) {
        self.membership.push((Instant::now(), node));
    }

    pub(crate) fn note_loss(&mut self, node: usize) {
        self.note_membership(node);
        self.lost_at = Some(Instant::now());
    }

    pub(crate) fn note_login_update(&mut self) {
        self.login = (Instant::now(), self.current().login_serial);
    }

    /// Returns the states from `age` before `time` until now, newest first.
    pub(super) fn worlds_since(
        &self,
        time: Instant,
        age: Duration,
    ) -> impl Iterator<Item = &TwinWorld> {
        let first = self
            .states
            .iter()
            .rposition(|(began, _)| *began + age <= time);
        let states = self.states[first.unwrap_or(0)..].iter();
        states.rev().map(|(_, world)| world)
    }

    pub(super) fn all_lessons(&self) -> impl Iterator<Item = &Lesson> {
        self.lessons.iter()
    }

    /// Returns the lessons that the members have stored, newest first. They outlast restarts and
    /// joins.
    pub(super) fn stored_lessons(&self) -> impl Iterator<Item = &Lesson> {
        let lessons = self.lessons.iter().rev();
        lessons.take_while(|lesson| self.is_stored(lesson.at))
    }

    /// Returns the lessons that every member must heed, whoever has left or joined since, newest
    /// first.
    pub(super) fn binding_lessons(&self) -> impl Iterator<Item = &Lesson> {
        let lessons = self.lessons.iter().rev();
        lessons.filter(|lesson| !self.has_stopped_during(lesson))
    }

    fn has_stopped_during(&self, lesson: &Lesson) -> bool {
        let duration = lesson.at..=lesson.ended_at;
        let mut changes = self.membership.iter();
        changes.any(|(at, node)| *node == lesson.talk.node && duration.contains(at))
    }

    /// Returns the state at `time`.
    pub(super) fn world_at(&self, time: Instant) -> &TwinWorld {
        self.worlds_since(time, Duration::ZERO).last().unwrap()
    }

    /// Returns whether the members still have what one of them learnt at `time`.
    fn is_stored(&self, time: Instant) -> bool {
        self.lost_at.is_none_or(|at| at + SETTLING <= time)
    }

    /// Returns whether contents and rights are what they were at `time`.
    pub(super) fn is_unedited_since(&self, time: Instant) -> bool {
        self.edited_at < time
    }

    /// Returns the lessons that no agent can have lost with its process, newest first.
    pub(super) fn lessons(&self) -> impl Iterator<Item = &Lesson> {
        let lessons = self.lessons.iter().rev();
        lessons.take_while(|lesson| !self.has_membership_changed(lesson.at, SETTLING))
    }

    /// Returns whether an agent has started or stopped since `age` before `time`.
    pub(super) fn has_membership_changed(&self, time: Instant, age: Duration) -> bool {
        self.membership
            .last()
            .is_some_and(|(at, _)| *at + age > time)
    }

    pub(super) fn has_stopped(&self, node: usize, since: Instant) -> bool {
        self.membership
            .iter()
            .any(|(at, changed)| *changed == node && *at > since)
    }

    pub(super) fn login_written_at(&self) -> Instant {
        self.login.0
    }

    /// Returns whether `credentials_file` may have had an old password at any time since `time`.
    pub(super) fn was_login_wrong(&self, time: Instant) -> bool {
        let (written_at, serial) = self.login;
        written_at > time || serial != self.current().login_serial
    }

    fn current(&self) -> &TwinWorld {
        &self.states.last().unwrap().1
    }
}
