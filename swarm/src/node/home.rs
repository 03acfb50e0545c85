//! The node as a home: it answers calls, learns holders from gossip, and informs other homes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use darter_tracker::{Mark, NodeId, RegisterRequest, TaskId};

use super::requests::RequestKind;
use super::{Node, NodeOutput, NodeView};
use crate::holdings::QUARTERS_ALL;
use crate::home::Home;
use crate::liveness::PacketCounts;
use crate::times;
use crate::tuning::Tuning;
use crate::wire::{Call, Reply};

/// For this long after a member is lost, a home searches the cluster for holders of tasks that have
/// none. It is as long as gossip remembers dead members. In a stable cluster, a new image causes no
/// search.
const RECOVERY_WINDOW: Duration = Duration::from_secs(15 * 60);

/// Limit on searches within [`times::GONE`]. Gossip carries far fewer events in that time.
const SEARCHES_MAX: usize = 1024;

/// Limit on unanswered news. This covers all messages of several tasks to a few unresponsive homes.
/// The rest is sent in the next round.
const NEWS_IN_FLIGHT_MAX: usize = 64;

/// The home, and the state that the node keeps for it.
#[derive(Debug)]
pub(super) struct HomeRole {
    home: Home,
    /// Packet counts of the members that the home watches.
    packets: PacketCounts,
    /// The time at which a member last died or left.
    member_lost_at: Option<Instant>,
    /// The recent searches for holders.
    searches: BTreeMap<TaskId, Instant>,
}

impl HomeRole {
    pub(super) fn new(id: NodeId, tuning: Tuning, seed: u64) -> Self {
        let mut home = Home::new(id, seed);
        home.set_tuning(tuning);
        Self {
            home,
            packets: PacketCounts::default(),
            member_lost_at: None,
            searches: BTreeMap::new(),
        }
    }

    /// Whether to search for the holders of `task` now, because its former home may have died.
    fn begin_search(&mut self, task: TaskId, now: Instant) -> bool {
        self.searches.retain(|_, at| now < *at + times::GONE);
        let is_due = self
            .member_lost_at
            .is_some_and(|at| now < at + RECOVERY_WINDOW)
            && self.searches.len() < SEARCHES_MAX
            && !self.searches.contains_key(&task);
        if is_due {
            self.searches.insert(task, now);
        }
        is_due
    }
}

impl Node {
    /// The node's home, for the zones of members and their removals of blobs.
    pub fn home(&mut self) -> &mut Home {
        &mut self.home.home
    }

    /// Answers a call from a member, which may be this node.
    pub fn answer_call(
        &mut self,
        from: NodeId,
        call: Call,
        view: &dyn NodeView,
        now: Instant,
    ) -> Reply {
        self.mark_active(now);
        if let Call::Register(request) = &call {
            self.supply_holders(request, view, now);
        }
        let reply = self.home().answer(from, call, now);
        self.send_news(view, now);
        reply
    }

    /// Handles gossip that a member has died or left.
    pub fn handle_member_down(&mut self, member: NodeId, now: Instant) {
        self.home.member_lost_at = Some(now);
        self.home().member_down(member);
    }

    /// Supplies the home with signs of life, and returns whether it watches any member.
    pub(super) fn pulse_home(&mut self, view: &dyn NodeView, now: Instant) -> bool {
        let HomeRole { home, packets, .. } = &mut self.home;
        let watched = home.watched(now);
        let watches_members = !watched.is_empty();
        home.handle_pulse(packets.since(watched, |node| view.received(node)), now);
        self.send_news(view, now);
        watches_members
    }

    /// Supplies the holders of a task to a home that knows none: this node, and those known from
    /// gossip.
    fn supply_holders(&mut self, request: &RegisterRequest, view: &dyn NodeView, now: Instant) {
        let (task, me) = (request.task, self.id);
        if self.home().knows_holders(&task) {
            return;
        }
        let own = view.stored(&task).filter(|blob| blob.is_whole);
        let own = own.map(|blob| (me, QUARTERS_ALL, blob.geometry));
        // The caller has the length from the registry, which outweighs a member's announcement.
        let announced = view.announced_geometry(&task);
        let layout = request
            .geometry
            .or(announced)
            .filter(|layout| announced.is_none_or(|announced| announced == *layout));
        let holders = view.holders(&task);
        let others = holders.iter().filter(|(node, _)| *node != me);
        let others = others.filter_map(|(node, quarters)| Some((*node, *quarters, layout?)));
        self.home().teach(task, own.into_iter().chain(others), now);

        let is_held = own.is_some() || holders.iter().any(|(_, held)| *held == QUARTERS_ALL);
        // A caller that reads the whole blob itself, or only wants the length, needs no holders.
        let needs_holders = request.geometry.is_some() && !Mark::Whole.is_on(&request.runs);
        if needs_holders && !is_held && self.home.begin_search(task, now) {
            self.outputs.push_back(NodeOutput::Search(task));
        }
    }

    /// Sends the home's news to the members that may also be homes of its tasks.
    fn send_news(&mut self, view: &dyn NodeView, now: Instant) {
        let me = self.id;
        let others = |task: &TaskId| {
            let mut ranked = view.ranked(task);
            ranked.retain(|node| *node != me);
            ranked
        };
        let news = self.home().poll_news(now, others);
        if news.is_empty() {
            return;
        }
        let requests = self.requests.values();
        let in_flight = requests.filter(|request| matches!(request.kind, RequestKind::News));
        let room = NEWS_IN_FLIGHT_MAX.saturating_sub(in_flight.count());
        let news = news.into_iter().filter(|(to, _)| view.is_member(*to));
        for (to, news) in news.take(room) {
            self.call(to, news.task, RequestKind::News, Call::Compare(news), now);
        }
    }
}
