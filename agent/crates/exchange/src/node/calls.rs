//! Sends this node's calls to homes through a [`Tracker`], and passes the replies to the node. It
//! also passes incoming calls to the node, in its role as a home.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::Arc;

use darter_common::clock;
use darter_swarm::node::RequestNumber;
use darter_swarm::wire::{Call, Reply};
use darter_tracker::{NodeId, TaskId, Tracker, TrackerError};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{mpsc, oneshot};

use super::NodeLoop;
use super::wire::{CallToOwnHome, WireTracker};
use crate::gossip::tracker::TrackerEvent;
use crate::messages::dispatch;

/// The calls that have no reply yet.
pub(super) struct PendingCalls<'a, T> {
    /// Executes the calls that concern a pull, which are the five methods of [`Tracker`].
    pull_tracker: Arc<T>,
    /// Sends the other calls over the network: those about image tags, and those between homes.
    wire_tracker: Arc<WireTracker>,
    /// Receives the calls that this node sends to itself, because it is their home.
    calls_to_own_home: &'a mut mpsc::Receiver<CallToOwnHome>,
    /// The outgoing calls in progress.
    pub(super) outgoing: FuturesUnordered<BoxFuture<'static, CallOutcome>>,
    /// The callers outside the node's loop (see `gossip::tracker`) that wait for the reply to an
    /// outgoing call. They get it when the node outputs `NodeOutput::Replied`.
    pub(super) callers_outside_loop: BTreeMap<RequestNumber, oneshot::Sender<Reply>>,
    /// The callers of incoming calls that are answered only after a search for holders.
    pub(super) waiting_for_search: BTreeMap<RequestNumber, oneshot::Sender<Reply>>,
    /// Gives each incoming call its request number.
    incoming_call_count: u64,
}

/// The result of an outgoing call.
pub(super) struct CallOutcome {
    number: RequestNumber,
    /// The task that the call is about, or `None` for a call from outside the node's loop.
    task: Option<TaskId>,
    reply: Result<Reply, TrackerError>,
}

impl<'a, T> PendingCalls<'a, T> {
    pub(super) fn new(
        pull_tracker: Arc<T>,
        wire_tracker: Arc<WireTracker>,
        calls_to_own_home: &'a mut mpsc::Receiver<CallToOwnHome>,
    ) -> Self {
        Self {
            pull_tracker,
            wire_tracker,
            calls_to_own_home,
            outgoing: FuturesUnordered::new(),
            callers_outside_loop: BTreeMap::new(),
            waiting_for_search: BTreeMap::new(),
            incoming_call_count: 0,
        }
    }
}

impl<T: Tracker + 'static> NodeLoop<'_, T> {
    /// Passes an incoming call to the node. `caller` gets the reply now, or after a search for
    /// holders.
    pub(super) fn dispatch_call(
        &mut self,
        from: NodeId,
        call: Call,
        caller: oneshot::Sender<Reply>,
    ) {
        self.calls.incoming_call_count += 1;
        let number = RequestNumber(self.calls.incoming_call_count);
        let now = clock::now();
        match self
            .node
            .handle_call(from, number, call, &*self.node_view, now)
        {
            Some(reply) => drop(caller.send(reply)),
            None => drop(self.calls.waiting_for_search.insert(number, caller)),
        }
    }

    pub(super) fn handle_tracker_event(&mut self, event: TrackerEvent) {
        let now = clock::now();
        match event {
            TrackerEvent::Call(home, call, caller) => {
                let number = self
                    .node
                    .track_call_outside_pull(home, &*self.node_view, now);
                self.calls.callers_outside_loop.insert(number, caller);
                let task = None;
                self.send_call(home, task, number, *call);
            }
            TrackerEvent::ProbeAnswered(member) => self.node.record_member_responded(member),
            TrackerEvent::CallAbandoned => {
                // The event does not say which caller has stopped waiting.
                self.calls.callers_outside_loop.retain(|number, caller| {
                    let is_gone = caller.is_closed();
                    if is_gone {
                        self.node
                            .handle_abandoned_call(*number, &*self.node_view, now);
                    }
                    !is_gone
                });
            }
        }
    }

    pub(super) fn handle_call_outcome(&mut self, outcome: CallOutcome) {
        let number = outcome.number;
        let now = clock::now();
        match outcome.reply {
            Ok(mut reply) => {
                if let Some((pull, event_context)) = outcome
                    .task
                    .and_then(|task| self.pull_io_and_event_context(&task))
                {
                    // If the reply makes the pull use the upstream instead of peers, the pull
                    // records why. The reply may also pause the upstream requests with one client's
                    // credentials. If the pull can use another client's credentials, it removes the
                    // pause from the reply.
                    pull.record_and_adjust_reply(&mut reply, event_context.node);
                }
                self.node.handle_reply(number, reply, now);
            }
            Err(TrackerError::Unreachable { reason }) => {
                tracing::debug!(reason, "a call to a home failed");
                self.node
                    .handle_unanswered(number, reason, &*self.node_view, now);
            }
            Err(error) => self.node.handle_reply(number, Reply::Failed(error), now),
        }
    }

    /// Sends a call to a home. `task` is `None` for a call from outside the node's loop.
    pub(super) fn send_call(
        &mut self,
        home: NodeId,
        task: Option<TaskId>,
        number: RequestNumber,
        mut call: Call,
    ) {
        let pull_tracker = self.calls.pull_tracker.clone();
        let wire_tracker = self.calls.wire_tracker.clone();
        let pull = task.and_then(|task| self.pulls.get(&task));
        if let Some(pull) = pull {
            // The pull sends its upstream requests with the URL and credentials of one of its
            // clients. `self.node`, which has built the call, does not know that client. So the
            // pull adds what the home needs, such as a hash of that client's URL and user name,
            // under which the home records the upstream's pauses.
            pull.add_client_to_call(&mut call);
        }
        // The call counts as in progress until this guard is dropped, so that the pull can wait for
        // its calls before it ends.
        let in_progress_guard = pull.map(|pull| pull.calls.token());
        let mut outcome_future = Box::pin(async move {
            let send_other_call = |call: Call| wire_tracker.call(home, call);
            let reply = dispatch(&*pull_tracker, home, call, send_other_call).await;
            drop(in_progress_guard);
            CallOutcome {
                number,
                task,
                reply,
            }
        });
        // The call is polled once right here. If this node is the home, that puts the call in
        // `calls_to_own_home`, and the node answers it below before any other event.
        let outcome_future: BoxFuture<'static, CallOutcome> =
            match (&mut outcome_future).now_or_never() {
                Some(outcome) => Box::pin(ready(outcome)),
                None => outcome_future,
            };
        self.calls.outgoing.push(outcome_future);
        if let Ok((call, caller)) = self.calls.calls_to_own_home.try_recv() {
            self.dispatch_call(self.node.id(), call, caller);
        }
    }
}
