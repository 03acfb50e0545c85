//! Decides what this node gossips about its tasks.
//!
//! An *event* is one gossiped message, such as that this node has started or completed a task.
//! Every member relays every event, so the cluster as a whole has a budget of events. Each member
//! hears all events and therefore computes the same *balance*, which is what remains of the budget.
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
/// Below this balance, the chance of an announcement falls in proportion to the balance. Members
/// would otherwise all announce at once, before they hear of each other.
const LOW_BALANCE: f64 = CLUSTER_BURST * 0.25;
/// A new member does not know how much of the budget the cluster has spent. In a cluster with more
/// members than this, it counts each of its own events as the number of members divided by this.
/// That keeps many members that start together from each spending a whole budget. The higher cost
/// applies for as long as an empty budget takes to refill.
const MEMBERS_PER_COST_UNIT: f64 = 16.0;

/// The sustained rate of one node, in events per second.
const NODE_RATE: f64 = 5.0;
/// The events that one node may send at once.
const NODE_BURST: f64 = 50.0;
/// Queued events, each on a different subject. Beyond this the oldest is dropped.
const WAITING_MAX: usize = 256;

/// A token bucket whose balance stays between `-size` and `size`.
#[derive(Debug)]
struct Bucket {
    rate: f64,
    size: f64,
    tokens: f64,
    refilled_at: Instant,
}

impl Bucket {
    fn full(rate: f64, size: f64, now: Instant) -> Self {
        Self {
            rate,
            size,
            tokens: size,
            refilled_at: now,
        }
    }

    fn balance(&mut self, now: Instant) -> f64 {
        let elapsed = now.saturating_duration_since(self.refilled_at);
        self.tokens = (self.tokens + elapsed.as_secs_f64() * self.rate).min(self.size);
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
    waiting: VecDeque<EventBody>,
    /// The cluster's budget, which the events of all members spend.
    cluster: Bucket,
    /// The limit on this node's own events.
    node: Bucket,
    started_at: Instant,
    members: usize,
    dropped: u64,
}

/// Returns the subject of an event: a number for its kind, and its task. A new event replaces a
/// queued one with the same subject.
fn subject(body: &EventBody) -> (u8, Option<TaskId>) {
    match body {
        EventBody::Start { task }
        | EventBody::Progress { task, .. }
        | EventBody::Remove { task } => (0, Some(*task)),
        EventBody::Length { task, .. } => (1, Some(*task)),
        // This asks holders to announce a task again. Only earlier releases send it.
        EventBody::Recover { task } => (2, *task),
    }
}

impl Announcer {
    /// Creates an announcer that has heard no event.
    #[must_use]
    pub fn new(now: Instant) -> Self {
        Self {
            waiting: VecDeque::new(),
            cluster: Bucket::full(CLUSTER_RATE, CLUSTER_BURST, now),
            node: Bucket::full(NODE_RATE, NODE_BURST, now),
            started_at: now,
            members: 1,
            dropped: 0,
        }
    }

    /// Sets the number of live members.
    pub fn set_member_count(&mut self, members: usize) {
        self.members = members;
    }

    /// Charges another member's event to the cluster's budget.
    pub fn charge_peer_event(&mut self, now: Instant) {
        self.cluster.spend(1.0, now);
    }

    /// Announces that this node holds `quarters` (0 to 4) of a task's pieces, if the budget allows
    /// it. `published` is the number of quarters that it last sent. An announced pull always
    /// announces its completion.
    pub fn announce(
        &mut self,
        (task, geometry, quarters): (TaskId, Geometry, u8),
        published: Option<u8>,
        rng: &mut impl Rng,
        now: Instant,
    ) {
        let progress = match quarters {
            0 => EventBody::Start { task },
            _ => EventBody::Progress { task, quarters },
        };
        let balance = self.cluster.balance(now);
        if self
            .announced(task, published)
            .is_some_and(|announced| announced < quarters)
        {
            if quarters == QUARTERS_ALL || balance > PROGRESS_BALANCE_MIN {
                self.push(progress, now);
            }
        // While the budget is low, only some members announce. See `LOW_BALANCE`.
        } else if rng.random::<f64>() < balance / LOW_BALANCE {
            self.push(EventBody::Length { task, geometry }, now);
            self.push(progress, now);
        } else {
            self.dropped += 1;
        }
    }

    /// Announces the removal of a task, if this node has announced the task. `published` is the
    /// number of quarters that it last sent.
    pub fn withdraw(&mut self, task: TaskId, published: Option<u8>, now: Instant) {
        if self.announced(task, published).is_some() {
            self.push(EventBody::Remove { task }, now);
        }
    }

    /// Returns the next event if this node's rate allows it.
    pub fn poll_event(&mut self, now: Instant) -> Option<EventBody> {
        if self.node.balance(now) < 1.0 {
            return None;
        }
        let body = self.waiting.pop_front()?;
        self.node.spend(1.0, now);
        Some(body)
    }

    /// Returns the time at which [`Self::poll_event`] yields an event.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        let missing = (1.0 - self.node.tokens).max(0.0);
        // Round up, or the caller could repeatedly wake up just too early.
        let wait = Duration::from_secs_f64(missing / NODE_RATE) + Duration::from_millis(1);
        (!self.waiting.is_empty()).then(|| self.node.refilled_at + wait)
    }

    /// Returns the number of announcements that were dropped since the last call.
    pub fn take_dropped_count(&mut self) -> u64 {
        std::mem::take(&mut self.dropped)
    }

    /// Returns the quarters that the cluster will know of once the queue is sent, or `None` if the
    /// task will then be unannounced or removed.
    fn announced(&self, task: TaskId, published: Option<u8>) -> Option<u8> {
        let queued = self
            .waiting
            .iter()
            .find(|body| subject(body) == (0, Some(task)));
        match queued {
            Some(EventBody::Start { .. }) => Some(0),
            Some(EventBody::Progress { quarters, .. }) => Some(*quarters),
            Some(_) => None,
            None => published,
        }
    }

    fn push(&mut self, body: EventBody, now: Instant) {
        let key = subject(&body);
        if let Some(outdated) = self
            .waiting
            .iter_mut()
            .find(|queued| subject(queued) == key)
        {
            *outdated = body;
            return;
        }
        let age = now.saturating_duration_since(self.started_at);
        let is_new_member = age.as_secs_f64() < CLUSTER_BURST / CLUSTER_RATE;
        let share = self.members as f64 / MEMBERS_PER_COST_UNIT;
        let cost = if is_new_member { share.max(1.0) } else { 1.0 };
        self.cluster.spend(cost, now);
        self.waiting.push_back(body);
        if self.waiting.len() > WAITING_MAX {
            self.waiting.pop_front();
            self.dropped += 1;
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

    fn held(number: u8, quarters: u8) -> (TaskId, Geometry, u8) {
        let geometry = Geometry::new(1 << 20, PieceSize::new(1 << 18).unwrap()).unwrap();
        (
            TaskId::blob(Digest::Sha256([number; 32])),
            geometry,
            quarters,
        )
    }

    fn sent(announcer: &mut Announcer, now: Instant) -> Vec<EventBody> {
        std::iter::from_fn(|| announcer.poll_event(now)).collect()
    }

    #[test]
    fn a_node_sends_a_burst_and_then_at_its_rate() {
        let start = Instant::now();
        let mut rng = StdRng::seed_from_u64(1);
        let mut announcer = Announcer::new(start);
        for (number, quarters) in (0..50).flat_map(|number| [(number, 0), (number, 4)]) {
            announcer.announce(held(number, quarters), None, &mut rng, start);
        }
        let mut events = sent(&mut announcer, start);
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
        announcer.announce(held(1, 4), None, &mut rng, now);
        announcer.announce(held(2, 2), Some(0), &mut rng, now);
        announcer.announce(held(3, 4), Some(0), &mut rng, now);
        announcer.announce(held(4, 4), Some(4), &mut rng, now);
        announcer.withdraw(held(5, 0).0, None, now);
        announcer.withdraw(held(6, 0).0, Some(4), now);
        let (task, _, quarters) = held(3, 4);
        let removed = EventBody::Remove { task: held(6, 0).0 };
        assert_eq!(
            sent(&mut announcer, now),
            [EventBody::Progress { task, quarters }, removed]
        );
        assert_eq!(announcer.take_dropped_count(), 2);
    }

    #[test]
    fn a_new_member_of_a_large_cluster_announces_little() {
        let now = Instant::now();
        let mut rng = StdRng::seed_from_u64(1);
        let mut announcer = Announcer::new(now);
        announcer.set_member_count(1000);
        (0..200).for_each(|number| announcer.announce(held(number, 4), None, &mut rng, now));
        assert!((2..=6).contains(&sent(&mut announcer, now).len()));
    }
}
