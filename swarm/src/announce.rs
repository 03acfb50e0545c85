//! Decides what this node gossips about its tasks.
//!
//! An *event* is one gossiped message, such as that this node has started or completed a task.
//! Every member relays every event, so the cluster as a whole has a budget of events. Each member
//! hears all events, and from them estimates the *balance*, which is what remains of the budget.
//! While the budget is spent, new tasks go unannounced. No download depends on an announcement.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use darter_tracker::{EventBody, Geometry, TaskId};
use rand::{Rng, RngExt as _};

use crate::holdings::QUARTERS_ALL;

/// The sustained rate of the whole cluster, in events per second. An event costs each member about
/// 3 KiB of traffic.
const CLUSTER_RATE: f64 = 1.5;
/// The size of the cluster's budget, in events. It is enough for three members to announce all
/// layers of a large image.
const CLUSTER_BURST: f64 = 256.0;
/// Above this balance, the progress of a pull is announced too, and not only its start and end.
const PROGRESS_BALANCE_MIN: f64 = CLUSTER_BURST * 0.75;
/// Below this balance, the chance that a task's first announcement is made falls in proportion to
/// the balance. The same holds for a repetition without new progress. Members would otherwise all
/// announce at once, before they hear of each other.
const LOW_BALANCE: f64 = CLUSTER_BURST * 0.25;
/// A new member does not know how much of the budget the cluster has spent, and starts with a full
/// balance. Many members that start together could thus each spend a whole budget before they hear
/// each other's events. So a new member charges each of its own events at a higher cost: the number
/// of members divided by this constant, but at least 1. With 160 members, for example, one event
/// costs 10. The higher cost applies for as long as an empty budget takes to refill.
const MEMBERS_PER_COST_UNIT: f64 = 16.0;

/// The sustained rate of one node, in events per second.
const NODE_RATE: f64 = 5.0;
/// The events that one node may send at once.
const NODE_BURST: f64 = 50.0;
/// The limit on queued events, each of which has a different `Topic`. Beyond the limit, the oldest
/// event is dropped.
const QUEUED_MAX: usize = 256;

/// A token bucket whose balance stays between `-size` and `size`.
#[derive(Debug)]
struct Bucket {
    tokens_per_second: f64,
    size: f64,
    tokens: f64,
    refilled_at: Instant,
}

impl Bucket {
    fn full(tokens_per_second: f64, size: f64, now: Instant) -> Self {
        Self {
            tokens_per_second,
            size,
            tokens: size,
            refilled_at: now,
        }
    }

    fn balance(&mut self, now: Instant) -> f64 {
        let elapsed = now.saturating_duration_since(self.refilled_at);
        self.tokens = (self.tokens + elapsed.as_secs_f64() * self.tokens_per_second).min(self.size);
        self.refilled_at = now;
        self.tokens
    }

    fn spend(&mut self, tokens: f64, now: Instant) {
        self.tokens = (self.balance(now) - tokens).max(-self.size);
    }
}

/// This node's outgoing events.
#[derive(Debug)]
pub struct Announcer {
    queue: VecDeque<EventBody>,
    /// The cluster's budget, which the events of all members spend.
    cluster_budget: Bucket,
    /// The limit on this node's own events.
    node_budget: Bucket,
    started_at: Instant,
    member_count: usize,
    dropped_count: u64,
}

/// What an event is about. A new event replaces a queued one with the same topic.
#[derive(PartialEq, Eq)]
enum Topic {
    /// How much of the task this node has.
    Progress(TaskId),
    /// The task's geometry, which the event `Length` carries.
    Geometry(TaskId),
}

fn topic(body: &EventBody) -> Topic {
    match body {
        EventBody::Start { task }
        | EventBody::Progress { task, .. }
        | EventBody::Remove { task } => Topic::Progress(*task),
        EventBody::Length { task, .. } => Topic::Geometry(*task),
    }
}

impl Announcer {
    /// Creates an announcer that has heard no event.
    #[must_use]
    pub fn new(now: Instant) -> Self {
        Self {
            queue: VecDeque::new(),
            cluster_budget: Bucket::full(CLUSTER_RATE, CLUSTER_BURST, now),
            node_budget: Bucket::full(NODE_RATE, NODE_BURST, now),
            started_at: now,
            member_count: 1,
            dropped_count: 0,
        }
    }

    /// Sets the number of live members.
    pub fn set_member_count(&mut self, member_count: usize) {
        self.member_count = member_count;
    }

    /// Charges another member's event to the cluster's budget.
    pub fn charge_peer_event(&mut self, now: Instant) {
        self.cluster_budget.spend(1.0, now);
    }

    /// Announces that this node has `quarters` (0 to 4) of a task's pieces, if the budget allows
    /// it. `last_sent_quarters` is the number in this node's last event about the task, or `None`
    /// if the task is not announced. If the cluster has heard of this node's incomplete copy, the
    /// completion of that copy is announced whatever the budget.
    pub fn announce(
        &mut self,
        (task, geometry, quarters): (TaskId, Geometry, u8),
        last_sent_quarters: Option<u8>,
        rng: &mut impl Rng,
        now: Instant,
    ) {
        let progress = match quarters {
            0 => EventBody::Start { task },
            _ => EventBody::Progress { task, quarters },
        };
        let balance = self.cluster_budget.balance(now);
        if self
            .quarters_after_queue(task, last_sent_quarters)
            .is_some_and(|announced| announced < quarters)
        {
            if quarters == QUARTERS_ALL || balance > PROGRESS_BALANCE_MIN {
                self.push(progress, now);
            }
        } else if rng.random::<f64>() < balance / LOW_BALANCE {
            // This is the task's first announcement, or a repetition without new progress. While
            // the budget is low, only some members get here. See `LOW_BALANCE`.
            self.push(EventBody::Length { task, geometry }, now);
            self.push(progress, now);
        } else {
            self.dropped_count += 1;
        }
    }

    /// Announces the removal of a task, if this node has announced the task. `last_sent_quarters`
    /// is as in `announce`.
    pub fn announce_removal(&mut self, task: TaskId, last_sent_quarters: Option<u8>, now: Instant) {
        if self
            .quarters_after_queue(task, last_sent_quarters)
            .is_some()
        {
            self.push(EventBody::Remove { task }, now);
        }
    }

    /// Returns the next event if this node's rate allows it.
    pub fn poll_event(&mut self, now: Instant) -> Option<EventBody> {
        if self.node_budget.balance(now) < 1.0 {
            return None;
        }
        let body = self.queue.pop_front()?;
        self.node_budget.spend(1.0, now);
        Some(body)
    }

    /// Returns the time at which [`Self::poll_event`] yields an event, or `None` if none is queued.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        let missing_tokens = (1.0 - self.node_budget.tokens).max(0.0);
        // Round up, or the caller could repeatedly wake up just too early.
        let wait = Duration::from_secs_f64(missing_tokens / NODE_RATE) + Duration::from_millis(1);
        (!self.queue.is_empty()).then(|| self.node_budget.refilled_at + wait)
    }

    /// Returns how many announcements the budget has refused, plus how many events a full queue has
    /// dropped, since the last call. Skipped progress of an announced task does not count.
    pub fn take_dropped_count(&mut self) -> u64 {
        std::mem::take(&mut self.dropped_count)
    }

    /// Returns the quarters that the cluster will know of once the queue is sent, or `None` if the
    /// task will then be unannounced or removed.
    fn quarters_after_queue(&self, task: TaskId, last_sent_quarters: Option<u8>) -> Option<u8> {
        let queued = self
            .queue
            .iter()
            .find(|body| topic(body) == Topic::Progress(task));
        match queued {
            Some(EventBody::Start { .. }) => Some(0),
            Some(EventBody::Progress { quarters, .. }) => Some(*quarters),
            // The queued event is a `Remove`.
            Some(_) => None,
            None => last_sent_quarters,
        }
    }

    fn push(&mut self, body: EventBody, now: Instant) {
        let new_topic = topic(&body);
        if let Some(outdated) = self
            .queue
            .iter_mut()
            .find(|queued| topic(queued) == new_topic)
        {
            *outdated = body;
            return;
        }
        let age = now.saturating_duration_since(self.started_at);
        let is_new_member = age.as_secs_f64() < CLUSTER_BURST / CLUSTER_RATE;
        let new_member_cost = self.member_count as f64 / MEMBERS_PER_COST_UNIT;
        let cost = if is_new_member {
            new_member_cost.max(1.0)
        } else {
            1.0
        };
        self.cluster_budget.spend(cost, now);
        self.queue.push_back(body);
        if self.queue.len() > QUEUED_MAX {
            self.queue.pop_front();
            self.dropped_count += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "tests need a starting instant")]
    #![allow(clippy::unwrap_used)]

    use darter_tracker::{Digest, PieceSize};
    use rand::SeedableRng as _;
    use rand::rngs::StdRng;

    use super::*;

    /// The `last_sent_quarters` of a task that the node has not announced.
    const UNANNOUNCED: Option<u8> = None;

    fn task_id(task_number: u8) -> TaskId {
        TaskId::blob(Digest::Sha256([task_number; 32]))
    }

    fn task_with_quarters(task_number: u8, quarters: u8) -> (TaskId, Geometry, u8) {
        let geometry = Geometry::new(1 << 20, PieceSize::new(1 << 18).unwrap()).unwrap();
        (task_id(task_number), geometry, quarters)
    }

    fn poll_all_events(announcer: &mut Announcer, now: Instant) -> Vec<EventBody> {
        std::iter::from_fn(|| announcer.poll_event(now)).collect()
    }

    #[test]
    fn a_node_sends_a_burst_and_then_at_its_rate() {
        let start = Instant::now();
        let mut rng = StdRng::seed_from_u64(1);
        let mut announcer = Announcer::new(start);
        let start_and_completion = |task_number| [(task_number, 0), (task_number, 4)];
        for (task_number, quarters) in (0..50).flat_map(start_and_completion) {
            announcer.announce(
                task_with_quarters(task_number, quarters),
                UNANNOUNCED,
                &mut rng,
                start,
            );
        }
        // Each of the 50 tasks has queued its geometry and its completion. `NODE_BURST` allows half
        // of those events at once, and the other half takes 10 s at `NODE_RATE`.
        let mut events = poll_all_events(&mut announcer, start);
        assert_eq!(events.len(), 50);
        let mut now = start;
        while let Some(due) = announcer.poll_timeout() {
            now = due;
            events.extend(announcer.poll_event(now));
        }
        assert_eq!(events.len(), 100, "completions replace queued starts");
        assert!((9.9..10.5).contains(&(now - start).as_secs_f64()));
    }

    #[test]
    fn a_spent_budget_allows_only_completions_and_removals_of_announced_tasks() {
        let now = Instant::now();
        let mut rng = StdRng::seed_from_u64(1);
        let mut announcer = Announcer::new(now);
        (0..CLUSTER_BURST as u32).for_each(|_| announcer.charge_peer_event(now));
        announcer.announce(task_with_quarters(1, 4), UNANNOUNCED, &mut rng, now);
        // `Some(0)` is a task whose start was announced, and `Some(4)` one whose completion was.
        announcer.announce(task_with_quarters(2, 2), Some(0), &mut rng, now);
        announcer.announce(task_with_quarters(3, 4), Some(0), &mut rng, now);
        announcer.announce(task_with_quarters(4, 4), Some(4), &mut rng, now);
        announcer.announce_removal(task_id(5), UNANNOUNCED, now);
        announcer.announce_removal(task_id(6), Some(4), now);
        let (task, _, quarters) = task_with_quarters(3, 4);
        let removed = EventBody::Remove { task: task_id(6) };
        assert_eq!(
            poll_all_events(&mut announcer, now),
            [EventBody::Progress { task, quarters }, removed]
        );
        // The first announcement of task 1 and the repeated one of task 4 count as dropped.
        assert_eq!(announcer.take_dropped_count(), 2);
    }

    #[test]
    fn a_new_member_of_a_large_cluster_announces_little() {
        let now = Instant::now();
        let mut rng = StdRng::seed_from_u64(1);
        let mut announcer = Announcer::new(now);
        announcer.set_member_count(1000);
        for task_number in 0..200 {
            announcer.announce(
                task_with_quarters(task_number, 4),
                UNANNOUNCED,
                &mut rng,
                now,
            );
        }
        assert!((2..=6).contains(&poll_all_events(&mut announcer, now).len()));
    }
}
