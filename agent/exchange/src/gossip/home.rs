//! This node's own home. One tokio task owns it, answers its calls, and feeds it with data from the
//! store and from gossip. `bridge` exchanges state with other homes.
//!
//! [`darter_swarm::home`] makes the decisions, and `tracker` calls the homes of other nodes.

mod bridge;

use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use darter_common::lock::lock;
use darter_store::{BlobStatus, Store};
use darter_swarm::holdings::QUARTERS_ALL;
use darter_swarm::home::Home;
use darter_swarm::liveness::{PacketCounts, WakeMonitor};
use darter_swarm::membership::MembershipEvent;
use darter_swarm::times;
use darter_swarm::wire::{Call, Reply};
use darter_tracker::{
    EventBody, Mark, NodeId, RegisterRequest, ServiceDownRequest, TaskId, TrackerError,
};
use darter_transport::Transport;
use lru::LruCache;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

use self::bridge::HomeBridge;
use super::{Gossip, Roster};

/// Calls queued for this node's home, which answers in microseconds. Further callers wait.
const CALLS_MAX: usize = 1024;

/// Tasks for which a recent cluster-wide query is remembered.
const QUERIED_MAX: NonZeroUsize = NonZeroUsize::new(1024).unwrap();

/// For this long after a member is lost, a home queries the cluster about tasks that have no known
/// holder. It is as long as gossip remembers dead members. In a stable cluster, a new image causes
/// no such query.
const RECOVERY_WINDOW: Duration = Duration::from_secs(15 * 60);

struct HomeCall {
    from: NodeId,
    call: Call,
    reply: oneshot::Sender<Reply>,
}

/// A handle to this node's own home. One task owns the home, and all others send it calls.
#[derive(Clone, Debug)]
pub struct HomeHandle {
    calls: mpsc::Sender<HomeCall>,
    /// The home's loop also detects stalls of this node.
    stall_detector: Arc<Mutex<StallDetector>>,
}

impl HomeHandle {
    /// Starts the loop that owns `home` and keeps it informed about `store`. The loop ends when all
    /// handles are dropped or it is aborted.
    #[must_use]
    pub fn start(
        home: Home,
        store: Arc<Store>,
        peers: Option<(Arc<Gossip>, Transport)>,
    ) -> (Self, JoinHandle<()>) {
        let (sender, calls) = mpsc::channel(CALLS_MAX);
        let handle = Self {
            calls: sender,
            stall_detector: Arc::default(),
        };
        (
            handle.clone(),
            tokio::spawn(run_home(home, store, peers, calls, handle.stall_detector)),
        )
    }

    /// Returns whether this node stalled recently.
    pub(super) fn recently_stalled(&self) -> bool {
        lock(&self.stall_detector).recently_stalled(Instant::now())
    }

    /// Records a call to another home, which makes stall detection necessary again.
    pub(super) fn record_outgoing_call(&self) {
        lock(&self.stall_detector).calls = true;
    }

    /// Answers a call from the member `from`.
    pub async fn call(&self, from: NodeId, call: Call) -> Reply {
        let stopping = || {
            Reply::Failed(TrackerError::Unreachable {
                reason: "the agent is stopping".to_owned(),
            })
        };
        let (reply, response) = oneshot::channel();
        if self
            .calls
            .send(HomeCall { from, call, reply })
            .await
            .is_err()
        {
            return stopping();
        }
        response.await.unwrap_or_else(|_| stopping())
    }
}

async fn run_home(
    mut home: Home,
    store: Arc<Store>,
    peers: Option<(Arc<Gossip>, Transport)>,
    mut calls: mpsc::Receiver<HomeCall>,
    stall_detector: Arc<Mutex<StallDetector>>,
) {
    let (gossip, transport) = peers.unzip();
    let mut bridge = gossip
        .as_ref()
        .zip(transport.clone())
        .map(|(gossip, transport)| HomeBridge::new(transport, gossip.roster()));
    // The time of the next pulse, and whether a call has arrived since the last one.
    let (mut next, mut called) = (Instant::now(), false);
    let mut packets = PacketCounts::default();
    let mut member_lost_at = None;
    let mut queried = LruCache::new(QUERIED_MAX);
    let mut events = gossip.as_ref().map(|gossip| gossip.events());
    let mut roster = gossip.as_ref().map(|gossip| gossip.roster());
    loop {
        tokio::select! {
            call = calls.recv() => match call {
                Some(HomeCall { from, call, reply }) => {
                    let now = Instant::now();
                    (next, called) = (next.min(now + times::PULSE), true);
                    if let Call::Register(request) = &call {
                        let mut lookup = TaskLookup {
                            store: &store,
                            gossip: gossip.as_deref(),
                            member_lost_at,
                            queried: &mut queried,
                        };
                        lookup.supply_holders(&mut home, request, now);
                    }
                    // The caller may have given up.
                    let _ = reply.send(home.answer(from, call, now));
                    bridge.iter_mut().for_each(|bridge| bridge.send_news(&mut home));
                }
                None => return,
            },
            (from, news) = HomeBridge::next_reply(bridge.as_mut()) => {
                home.handle_news(from, news, Instant::now())
            }
            Some(event) = next_event(&mut events) => {
                match event {
                    MembershipEvent::Down(node) => {
                        member_lost_at = Some(Instant::now());
                        home.member_down(node);
                    }
                    // A member that has removed a blob is no longer a source for it.
                    MembershipEvent::Event(signed) => {
                        if let EventBody::Remove { task } = signed.event.body {
                            home.service_down(signed.event.author, ServiceDownRequest { task });
                        }
                    }
                    _ => {}
                }
            }
            () = tokio::time::sleep_until(next.into()) => {
                let now = Instant::now();
                let received =
                    |member| transport.as_ref().map_or(0, |transport| transport.received(member));
                let watched = home.watched(now);
                let calls = std::mem::take(&mut lock(&stall_detector).calls) | std::mem::take(&mut called);
                let is_idle = watched.is_empty() && !calls;
                home.handle_pulse(packets.since(watched, received), now);
                bridge.iter_mut().for_each(|bridge| bridge.send_news(&mut home));
                // A timer costs two wake-ups, and most agents are idle most of the time.
                next = now + if is_idle { times::PAUSE } else { times::PULSE };
                home.pause_until(next);
                lock(&stall_detector).beat(now, next);
            }
            Some(roster) = roster_change(&mut roster) => {
                home.set_cluster_size(roster.members.len() + 1);
                let all = roster.members.values().chain([&roster.me]);
                home.set_zones(
                    all.filter(|member| member.zone != 0)
                        .map(|member| (member.id, member.zone))
                        .collect(),
                );
            }
        }
    }
}

/// Detects stalls of this node from the periodic wake-ups of the home's loop.
#[derive(Debug, Default)]
struct StallDetector {
    awake: WakeMonitor,
    /// The loop's next wake-up.
    next: Option<Instant>,
    /// Whether this node has called another home since the last wake-up.
    calls: bool,
}

impl StallDetector {
    fn beat(&mut self, now: Instant, next: Instant) {
        self.awake.wake(now);
        self.awake.sleep(next);
        self.next = Some(next);
    }

    /// Any task may be the first to run after a stall, so this check counts as a beat.
    fn recently_stalled(&mut self, now: Instant) -> bool {
        self.beat(now, self.next.unwrap_or(now).max(now + times::PULSE));
        self.awake.was_suspended(now)
    }
}

/// Returns the next membership event. Never resolves without gossip. Events lost to a queue
/// overflow are harmless: leases expire, and callers report dead members.
async fn next_event(
    events: &mut Option<tokio::sync::broadcast::Receiver<MembershipEvent>>,
) -> Option<MembershipEvent> {
    use tokio::sync::broadcast::error::RecvError;
    let Some(receiver) = events else {
        return std::future::pending().await;
    };
    loop {
        match receiver.recv().await {
            Ok(event) => return Some(event),
            Err(RecvError::Lagged(missed)) => {
                tracing::debug!(missed, "membership events were missed")
            }
            Err(RecvError::Closed) => break,
        }
    }
    *events = None;
    std::future::pending().await
}

async fn roster_change(roster: &mut Option<watch::Receiver<Arc<Roster>>>) -> Option<Arc<Roster>> {
    let Some(receiver) = roster else {
        return std::future::pending().await;
    };
    if receiver.changed().await.is_err() {
        *roster = None;
        return std::future::pending().await;
    }
    Some(receiver.borrow_and_update().clone())
}

/// The information that a home can draw on for a task that it does not know.
struct TaskLookup<'a> {
    store: &'a Store,
    gossip: Option<&'a Gossip>,
    /// The time at which a member last died or left.
    member_lost_at: Option<Instant>,
    /// The time of the last cluster-wide query for each task.
    queried: &'a mut LruCache<TaskId, Instant>,
}

impl TaskLookup<'_> {
    /// Supplies the holders of a task to a home that knows none: this node, and those known from
    /// gossip. Queries the cluster if none has the whole task and the previous home may have died
    /// recently.
    fn supply_holders(&mut self, home: &mut Home, request: &RegisterRequest, now: Instant) {
        let task = request.task;
        if home.knows_holders(&task) {
            return;
        }
        let own = self
            .store
            .find(&task)
            .filter(|blob| blob.state().borrow().outcome == BlobStatus::Complete);
        let own = own.map(|own| (home.me(), QUARTERS_ALL, *own.geometry()));
        let Some(gossip) = self.gossip else {
            return home.teach(task, own, now);
        };
        let holders = gossip.holders(&task);
        // The caller has the length from the registry, which outweighs a member's announcement.
        let announced = gossip.geometry(&task);
        let layout = request
            .geometry
            .or(announced)
            .filter(|layout| announced.is_none_or(|announced| announced == *layout));
        let me = home.me();
        let others = holders.iter().filter(|(node, _)| *node != me);
        let others = others.filter_map(|(node, quarters)| Some((*node, *quarters, layout?)));
        home.teach(task, own.into_iter().chain(others), now);
        let recovering = self.member_lost_at.is_some_and(|member_lost_at| {
            now.saturating_duration_since(member_lost_at) < RECOVERY_WINDOW
        });
        let has_complete_holder = holders
            .iter()
            .any(|(_, quarters)| *quarters == QUARTERS_ALL);
        let queried = self
            .queried
            .get(&task)
            .is_some_and(|queried| now.saturating_duration_since(*queried) < times::GONE);
        // A caller that reads the whole blob itself, or only wants the length, needs no holders.
        let needs_holders = request.geometry.is_some() && !Mark::Whole.is_on(&request.runs);
        if needs_holders && own.is_none() && !has_complete_holder && recovering && !queried {
            self.queried.put(task, now);
            tracing::debug!(%task, "querying the cluster for holders");
            gossip.publish(EventBody::Recover { task: Some(task) });
        }
    }
}
