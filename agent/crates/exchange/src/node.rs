//! The loop that owns this agent's [`Node`]. The node makes all decisions about pulls, about
//! uploads, and as the home of tasks. The loop feeds it events and executes its outputs.
//!
//! Tokio tasks outside the loop transfer pieces, use the disk and talk to upstreams, but they
//! decide nothing. Their events arrive through three queues: from pulls, from peers' streams, and
//! from the `GossipTracker`, through which code outside the loop calls homes. The loop itself
//! watches each pull's blob and its readers, the responses that stream the blob to clients.
//!
//! - `calls` sends the node's calls to homes through a [`Tracker`].
//! - `wire` is the [`Tracker`] that an agent uses.
//! - `uploads` connects the node with the streams on which peers request pieces.

mod calls;
mod uploads;
mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, Instant};

use darter_common::clock;
use darter_metrics::Metrics;
use darter_store::Store;
use darter_swarm::membership::MembershipEvent;
use darter_swarm::node::{
    Node, NodeMessage, NodeOutput, NodeView as _, Reachability, SearchProgress,
};
use darter_swarm::tuning::Tuning;
use darter_swarm::{herd_time, times};
use darter_tracker::{EventBody, NodeId, ServiceDownRequest, TaskId, Tracker};
use darter_transport::{Load, Transport};
use futures_util::stream::{BoxStream, SelectAll};
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio::task::{JoinHandle, JoinSet};

use self::calls::{CallOutcome, PendingCalls};
use self::uploads::UploadSignals;
use self::wire::WireTracker;
use crate::gossip::search::HolderSearch;
use crate::gossip::tracker::{GossipTracker, TrackerEvent};
use crate::gossip::view::AgentView;
use crate::gossip::{Gossip, Roster};
use crate::peer;
use crate::pull::task::{EventContext, PullInput, PullIo, PullQueue};
use crate::upload::requests::{PeerRequest, PeerRequests};

/// The capacity of each of the loop's queues. The loop handles an event in microseconds. Senders
/// wait when a queue is full.
const QUEUE_MAX: usize = 1024;

/// The capacity of the channel that broadcasts `NodeOutput::MemberCompleted`. A subscriber that
/// lags further behind misses the oldest messages.
const COMPLETED_BACKLOG: usize = 1024;

/// The delay before the loop restarts after a panic, so that a persistent bug does not spin a CPU
/// core.
const RESTART_DELAY: Duration = Duration::from_millis(100);

/// The handles through which the rest of the agent sends events to the node's loop.
pub struct NodeHandle {
    /// Calls homes.
    pub tracker: Arc<GossipTracker>,
    /// Starts pulls and delivers their events.
    pub pulls: PullQueue,
    /// Delivers the requests of peers.
    pub peer_requests: PeerRequests,
}

impl NodeHandle {
    /// Starts the loop of the node `id`. It runs until it is aborted. `gossip_and_transport` is
    /// `None` for an agent without the cluster's secret.
    #[must_use]
    pub fn start(
        id: NodeId,
        store: Arc<Store>,
        gossip_and_transport: Option<(Arc<Gossip>, Transport)>,
        metrics: Arc<Metrics>,
    ) -> (Self, JoinHandle<()>) {
        Self::spawn(id, store, gossip_and_transport, metrics, |wire| wire)
    }

    /// Like [`Self::start`], but the five calls of [`Tracker`] go to `home_tracker` instead of to
    /// other members. Pieces still travel between members. So do the calls that resolve an image's
    /// tag at its home, which are not among the five.
    #[must_use]
    pub fn start_with_tracker(
        id: NodeId,
        store: Arc<Store>,
        gossip_and_transport: Option<(Arc<Gossip>, Transport)>,
        metrics: Arc<Metrics>,
        home_tracker: impl Tracker + 'static,
    ) -> (Self, JoinHandle<()>) {
        Self::spawn(id, store, gossip_and_transport, metrics, |_| {
            Arc::new(home_tracker)
        })
    }

    /// Starts the loop. `choose_home_tracker` receives the tracker that calls other members, and
    /// returns the tracker through which the node calls homes.
    fn spawn<T: Tracker + 'static>(
        me: NodeId,
        store: Arc<Store>,
        gossip_and_transport: Option<(Arc<Gossip>, Transport)>,
        metrics: Arc<Metrics>,
        choose_home_tracker: impl FnOnce(Arc<WireTracker>) -> Arc<T>,
    ) -> (Self, JoinHandle<()>) {
        let node_view = Arc::new(AgentView {
            me,
            store,
            gossip_and_transport,
        });
        let (pull_sender, pull_inputs) = mpsc::channel(QUEUE_MAX);
        let (peer_sender, peer_requests) = mpsc::channel(QUEUE_MAX);
        let (tracker_sender, tracker_events) = mpsc::channel(QUEUE_MAX);
        // This queue carries the calls for which this node is itself the home.
        // One slot is enough, because the loop empties this queue after each call that it starts.
        let (own_home, mut calls_to_self) = mpsc::channel(1);
        let wire = Arc::new(WireTracker {
            node_view: node_view.clone(),
            own_home,
        });
        let home_tracker = choose_home_tracker(wire.clone());
        let (reachability, reachability_receiver) = watch::channel(Reachability::default());
        let handle = Self {
            tracker: Arc::new(GossipTracker {
                node_view: node_view.clone(),
                search: HolderSearch::new(node_view.clone()),
                completed: broadcast::Sender::new(COMPLETED_BACKLOG),
                events: tracker_sender,
                reachability: reachability_receiver,
                metrics,
            }),
            pulls: PullQueue(pull_sender),
            peer_requests: PeerRequests(peer_sender),
        };
        let mut inputs = NodeInputs {
            pulls: pull_inputs,
            peers: peer_requests,
            tracker: tracker_events,
            membership: node_view
                .gossip()
                .map(|gossip| gossip.subscribe_to_membership()),
            roster: node_view.gossip().map(|gossip| gossip.roster()),
        };
        let tracker = handle.tracker.clone();
        let join_handle = tokio::spawn(async move {
            // `node_loop.run` ends only by a panic. A new `Node` needs none of the old one's state,
            // so the panic only fails the pulls in progress.
            loop {
                let calls =
                    PendingCalls::new(home_tracker.clone(), wire.clone(), &mut calls_to_self);
                let node_loop = NodeLoop::new(tracker.clone(), calls, reachability.clone());
                let run = AssertUnwindSafe(node_loop.run(&mut inputs));
                let _ = run.catch_unwind().await;
                tracing::error!("the node failed and starts anew; please report this as a bug");
                tokio::time::sleep(RESTART_DELAY).await;
            }
        });
        (handle, join_handle)
    }
}

/// The sources of the loop's events.
struct NodeInputs {
    pulls: mpsc::Receiver<PullInput>,
    peers: mpsc::Receiver<PeerRequest>,
    tracker: mpsc::Receiver<TrackerEvent>,
    membership: Option<broadcast::Receiver<MembershipEvent>>,
    /// The current list of members.
    roster: Option<watch::Receiver<Arc<Roster>>>,
}

/// The next thing for the loop to do.
enum LoopEvent {
    Pull(PullInput),
    Peer(PeerRequest),
    Tracker(TrackerEvent),
    Call(CallOutcome),
    Search((TaskId, SearchProgress)),
    Membership(MembershipEvent),
    RosterChanged,
    Timeout,
}

/// The node, with the streams and jobs that execute its outputs.
struct NodeLoop<'a, T> {
    node: Node,
    /// Lets the node look up the members and the contents of the cache.
    node_view: Arc<AgentView>,
    tracker: Arc<GossipTracker>,
    /// The searches for holders that this node runs as a home.
    searches: SelectAll<BoxStream<'static, (TaskId, SearchProgress)>>,
    pulls: BTreeMap<TaskId, PullIo>,
    /// The changes of each pull's readers and blob.
    pull_changes: SelectAll<BoxStream<'static, PullInput>>,
    /// The pulls that have had an event since the loop last checked which pulls have ended.
    changed_pulls: BTreeSet<TaskId>,
    /// The earliest time at which all pulls next do their periodic work, and are checked for having
    /// ended.
    next_maintenance_at: Instant,
    calls: PendingCalls<'a, T>,
    uploads: UploadSignals,
    probes: JoinSet<()>,
    /// Publishes the node's knowledge of which members respond. Other tokio tasks compute homes
    /// from it.
    reachability: watch::Sender<Reachability>,
}

impl<'a, T: Tracker + 'static> NodeLoop<'a, T> {
    fn new(
        tracker: Arc<GossipTracker>,
        calls: PendingCalls<'a, T>,
        reachability: watch::Sender<Reachability>,
    ) -> Self {
        let now = clock::now();
        Self {
            node: Node::new(tracker.node_view.me, Tuning::DEFAULT, rand::random(), now),
            node_view: tracker.node_view.clone(),
            tracker,
            searches: SelectAll::new(),
            pulls: BTreeMap::new(),
            pull_changes: SelectAll::new(),
            changed_pulls: BTreeSet::new(),
            next_maintenance_at: now,
            calls,
            uploads: UploadSignals::default(),
            probes: JoinSet::new(),
            reachability,
        }
    }

    async fn run(mut self, inputs: &mut NodeInputs) {
        self.handle_roster_change();
        self.update_upload_slots_metric();
        let mut timer = std::pin::pin!(tokio::time::sleep_until(self.node.next_deadline().into()));
        // Each iteration applies one event, and then executes all outputs that result from it.
        loop {
            let event = tokio::select! {
                Some(input) = inputs.pulls.recv() => LoopEvent::Pull(input),
                Some(input) = self.pull_changes.next() => LoopEvent::Pull(input),
                Some(request) = inputs.peers.recv() => LoopEvent::Peer(request),
                Some(event) = inputs.tracker.recv() => LoopEvent::Tracker(event),
                Some(outcome) = self.calls.outgoing.next() => LoopEvent::Call(outcome),
                Some(progress) = self.searches.next() => LoopEvent::Search(progress),
                Some(event) = next_membership_event(&mut inputs.membership) => {
                    LoopEvent::Membership(event)
                }
                Some(()) = roster_change(&mut inputs.roster) => LoopEvent::RosterChanged,
                () = &mut timer => LoopEvent::Timeout,
            };
            let handling_started_at = clock::now();
            self.handle(event);
            self.execute_outputs();
            self.end_pulls();
            self.publish_reachability();
            let wake_at = self.node.next_deadline().into();
            if timer.is_elapsed() || timer.deadline() != wake_at {
                timer.as_mut().reset(wake_at);
            }
            let metrics = &self.tracker.metrics;
            metrics.node_events.inc();
            metrics
                .node_busy_seconds
                .inc_by(clock::since(handling_started_at).as_secs_f64());
        }
    }

    fn handle(&mut self, event: LoopEvent) {
        match event {
            LoopEvent::Pull(input) => self.handle_pull_input(input),
            LoopEvent::Peer(request) => self.handle_peer_request(request),
            LoopEvent::Tracker(event) => self.handle_tracker_event(event),
            LoopEvent::Call(outcome) => self.handle_call_outcome(outcome),
            LoopEvent::Search((task, progress)) => {
                self.node
                    .handle_search_progress(task, progress, &*self.node_view, clock::now());
            }
            LoopEvent::Membership(event) => self.handle_membership_event(event),
            LoopEvent::RosterChanged => self.handle_roster_change(),
            LoopEvent::Timeout => self.handle_timeout(),
        }
    }

    /// Returns the IO side of a task's pull, and an [`EventContext`], through which the methods of
    /// [`PullIo`] reach the node.
    fn pull_io_and_event_context(
        &mut self,
        task: &TaskId,
    ) -> Option<(&mut PullIo, EventContext<'_>)> {
        let event_context = EventContext {
            node: &mut self.node,
            node_view: &self.node_view,
            now: clock::now(),
        };
        Some((self.pulls.get_mut(task)?, event_context))
    }

    fn handle_pull_input(&mut self, input: PullInput) {
        match input {
            PullInput::Start(start, pull) => {
                let task = start.task;
                self.pull_changes.push(pull.watch_changes());
                self.pulls.insert(task, *pull);
                self.node.start_pull(*start, &*self.node_view, clock::now());
                self.changed_pulls.insert(task);
            }
            PullInput::Event(id, event) => {
                // An earlier pull of the same task may have left events in the queue.
                if let Some((pull, event_context)) = self
                    .pull_io_and_event_context(&id.task)
                    .filter(|(pull, _)| pull.id() == id)
                {
                    pull.handle_event(event, event_context);
                    self.changed_pulls.insert(id.task);
                }
            }
        }
    }

    fn handle_timeout(&mut self) {
        let now = clock::now();
        self.node.handle_timeout(&*self.node_view, now);
        self.tell_transport_of_load();
        if now >= self.next_maintenance_at {
            self.next_maintenance_at = now + times::PULSE / 2;
            for (task, pull) in &mut self.pulls {
                pull.maintain(&mut self.node);
                self.changed_pulls.insert(*task);
            }
        }
    }

    fn handle_membership_event(&mut self, event: MembershipEvent) {
        match event {
            MembershipEvent::Down(member) => {
                self.node
                    .handle_member_down(member, &*self.node_view, clock::now())
            }
            // A member that has removed a blob is no longer a holder of it. If this node is the
            // task's home, it acts as if the member had made the call ServiceDown, with which a
            // member leaves a task.
            MembershipEvent::Event(signed) => {
                if let EventBody::Remove { task } = signed.event.body {
                    let request = ServiceDownRequest { task };
                    let home_state = self.node.state_as_home();
                    home_state.handle_member_left_task(signed.event.author, request);
                }
            }
            _ => {}
        }
    }

    fn tell_transport_of_load(&self) {
        if let Some((_, transport)) = &self.node_view.gossip_and_transport {
            transport.set_load(Load {
                herd_time: herd_time(self.node_view.member_count()),
                slack: self.node.slack(),
            });
        }
    }

    fn handle_roster_change(&mut self) {
        self.tell_transport_of_load();
        let home_state = self.node.state_as_home();
        home_state.set_zones(self.node_view.zones());
        self.node
            .handle_membership_change(&*self.node_view, clock::now());
    }

    /// Executes all pending outputs of the node.
    fn execute_outputs(&mut self) {
        while let Some(output) = self.node.poll_output(&*self.node_view) {
            match output {
                NodeOutput::Send { to, task, message } => match message {
                    NodeMessage::Call(number, call) => {
                        self.send_call(to, Some(task), number, *call)
                    }
                    // This node, as a home, replies to an incoming call that had to wait for a
                    // search for holders.
                    NodeMessage::Reply(number, reply) => {
                        send_to_waiter(&mut self.calls.waiting_for_search, number, *reply)
                    }
                    // The `ticket` identifies a turn and its upload. `suggested` is the piece that
                    // this node proposes to its peer, so that different peers take different
                    // pieces.
                    NodeMessage::Turn(ticket, suggested) => {
                        send_to_waiter(&mut self.uploads.queued_turns, ticket, suggested)
                    }
                    message => {
                        if let Some((pull, event_context)) = self.pull_io_and_event_context(&task) {
                            pull.send(to, message, event_context);
                        }
                    }
                },
                // This node offers pieces to its neighbours.
                NodeOutput::Have {
                    peers,
                    task,
                    pieces,
                } => {
                    if let Some(pull) = self.pulls.get_mut(&task) {
                        pull.announce_pieces(&peers, &pieces);
                    }
                }
                NodeOutput::Probe(member) => self.probe(member),
                // Gossip says how many quarters of the blob this node has, and not which pieces.
                NodeOutput::GossipProgress(task, geometry, quarters) => {
                    if let Some(pull) = self.pulls.get(&task) {
                        pull.gossip_progress(geometry, quarters);
                    }
                }
                // `caller` is the member whose call has caused the search, and so is not asked.
                NodeOutput::Search { task, caller } => {
                    tracing::debug!(%task, "searching the cluster for holders");
                    let search = self.tracker.search.find(task, caller);
                    self.searches
                        .push(search.map(move |progress| (task, progress)).boxed());
                }
                // A member has told this node, as a home, that it has all of the task.
                NodeOutput::MemberCompleted(task, geometry) => {
                    // Only an agent with the role `seed` subscribes, in order to store the blobs
                    // whose home it is. So having no receiver is not an error.
                    let _ = self.tracker.completed.send((task, geometry));
                }
                NodeOutput::UpstreamAction(task, action) => {
                    if let Some((pull, event_context)) = self.pull_io_and_event_context(&task) {
                        pull.execute_upstream_action(action, event_context);
                    }
                }
                // The upload of this turn may begin, so its stream is told which pieces to send.
                NodeOutput::Serve { ticket, pieces, .. } => {
                    send_to_waiter(&mut self.uploads.turns_awaiting_slot, ticket, pieces)
                }
                NodeOutput::StopUpload(ticket) => self.uploads.stop(ticket),
                // A home has replied to a call from outside the loop.
                NodeOutput::Replied(number, reply) => {
                    send_to_waiter(&mut self.calls.callers_outside_loop, number, *reply)
                }
            }
        }
    }

    fn probe(&mut self, member: NodeId) {
        while self.probes.try_join_next().is_some() {}
        let node_view = self.node_view.clone();
        self.probes.spawn(async move {
            if let Some((transport, peer)) = node_view.transport_to(member) {
                // The node judges by the packets that arrive, so the outcome does not matter.
                let _ = tokio::time::timeout(times::STALE, peer::probe(transport, peer)).await;
            }
        });
    }

    /// Closes those of the changed pulls that have an outcome.
    fn end_pulls(&mut self) {
        while let Some(task) = self.changed_pulls.pop_first() {
            let Some((pull, event_context)) = self.pull_io_and_event_context(&task) else {
                continue;
            };
            let Some(outcome) = pull.poll_outcome(event_context.node, event_context.now) else {
                continue;
            };
            pull.end_in_node(&outcome, event_context);
            // The outputs that result from `end_in_node` may refer to the pull, so they are
            // executed before the pull is removed.
            self.execute_outputs();
            if let Some(pull) = self.pulls.remove(&task) {
                pull.close(outcome);
            }
        }
    }

    /// Publishes a change of the node's reachability to other tokio tasks, and logs when an
    /// isolation begins and when a member responds again. An isolated node reaches no member, and
    /// uses only the upstream.
    fn publish_reachability(&self) {
        let current = self.node.reachability();
        if *self.reachability.borrow() == *current {
            return;
        }
        // `period_end()` is the end of the latest isolation. It stays set after that time, and
        // becomes `None` when a member responds.
        let published_until = self.reachability.borrow().isolation.period_end();
        match (published_until, current.isolation.period_end()) {
            (Some(_), None) => tracing::info!("no longer isolated: a member answers"),
            (old_until, new_until) if old_until != new_until => {
                let (other_member_count, port) = self.node_view.gossip().map_or((0, 0), |gossip| {
                    let roster = gossip.current_roster();
                    (roster.other_members.len(), roster.me.peer_address.port())
                });
                tracing::warn!(
                    others = other_member_count,
                    "isolated: no member answers this node, so it downloads without peers for a \
                     while; check that firewalls let port {port} through, tcp and udp"
                );
                self.tracker.metrics.isolations.inc();
            }
            _ => {}
        }
        self.reachability.send_replace(current.clone());
    }
}

/// Sends `value` to the caller or stream that waits under `key`, if it is still waiting.
fn send_to_waiter<K: Ord, T>(waiting: &mut BTreeMap<K, oneshot::Sender<T>>, key: K, value: T) {
    if let Some(waiter) = waiting.remove(&key) {
        let _ = waiter.send(value);
    }
}

/// Returns the next membership event, or `None` without gossip. Events lost to a queue overflow are
/// harmless: the leases of a dead member expire, and the members that fail to reach that member
/// complain about it to the home.
async fn next_membership_event(
    events: &mut Option<broadcast::Receiver<MembershipEvent>>,
) -> Option<MembershipEvent> {
    loop {
        match events.as_mut()?.recv().await {
            Ok(event) => return Some(event),
            Err(broadcast::error::RecvError::Lagged(missed)) => {
                tracing::debug!(missed, "membership events were missed");
            }
            Err(broadcast::error::RecvError::Closed) => return None,
        }
    }
}

/// Waits for a change of the members. Returns `None` without gossip.
async fn roster_change(roster: &mut Option<watch::Receiver<Arc<Roster>>>) -> Option<()> {
    roster.as_mut()?.changed().await.ok()
}
