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
    homes: Arc<T>,
    /// Executes the other calls: those about image tags, and those between homes.
    wire: Arc<WireTracker>,
    /// The calls that this node makes to itself as a home.
    own_calls: &'a mut mpsc::Receiver<CallToOwnHome>,
    /// The outgoing calls in progress.
    pub(super) outgoing: FuturesUnordered<BoxFuture<'static, CallOutcome>>,
    /// The tokio tasks outside the loop that wait for the reply to an outgoing call.
    pub(super) callers: BTreeMap<RequestNumber, oneshot::Sender<Reply>>,
    /// The incoming calls whose replies wait for a search for holders.
    pub(super) waiting_for_search: BTreeMap<RequestNumber, oneshot::Sender<Reply>>,
    /// The number of incoming calls so far, which gives each its request number.
    received: u64,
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
        homes: Arc<T>,
        wire: Arc<WireTracker>,
        own_calls: &'a mut mpsc::Receiver<CallToOwnHome>,
    ) -> Self {
        Self {
            homes,
            wire,
            own_calls,
            outgoing: FuturesUnordered::new(),
            callers: BTreeMap::new(),
            waiting_for_search: BTreeMap::new(),
            received: 0,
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
        self.calls.received += 1;
        let number = RequestNumber(self.calls.received);
        let now = clock::now();
        match self.node.handle_call(from, number, call, &*self.view, now) {
            Some(reply) => drop(caller.send(reply)),
            None => drop(self.calls.waiting_for_search.insert(number, caller)),
        }
    }

    pub(super) fn handle_tracker_event(&mut self, event: TrackerEvent) {
        let now = clock::now();
        match event {
            TrackerEvent::Call(home, call, caller) => {
                let number = self.node.track_call_outside_pull(home, &*self.view, now);
                self.calls.callers.insert(number, caller);
                self.send_call(home, None, number, *call);
            }
            TrackerEvent::CallAbandoned => {
                // The event does not say which caller has stopped waiting.
                self.calls.callers.retain(|number, caller| {
                    let is_gone = caller.is_closed();
                    if is_gone {
                        self.node.handle_abandoned(*number, &*self.view, now);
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
                if let Some((pull, step)) =
                    outcome.task.and_then(|task| self.pull_io_and_step(&task))
                {
                    // The pull removes a pause from the reply if it has another client to use.
                    pull.record_and_adjust_reply(&mut reply, step.node);
                }
                self.node.handle_reply(number, reply, now);
            }
            Err(TrackerError::Unreachable { reason }) => {
                tracing::debug!(reason, "a call to a home failed");
                self.node
                    .handle_unanswered(number, reason, &*self.view, now);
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
        let homes = self.calls.homes.clone();
        let wire = self.calls.wire.clone();
        let pull = task.and_then(|task| self.pulls.get(&task));
        if let Some(pull) = pull {
            // The node does not know the pull's clients, so the pull adds what the home needs to
            // know about the one whose URL and credentials it uses.
            pull.add_client_to_call(&mut call);
        }
        // The token counts this call as in progress until it is dropped, so that the pull can wait
        // for its calls before it ends.
        let token = pull.map(|pull| pull.calls.token());
        let mut outcome = Box::pin(async move {
            let reply = dispatch(&*homes, home, call, |call| wire.call(home, call)).await;
            drop(token);
            CallOutcome {
                number,
                task,
                reply,
            }
        });
        // The call is polled once right here. If this node is the home, that queues the call, and
        // the node answers it below before any other event.
        let outcome: BoxFuture<'static, CallOutcome> = match (&mut outcome).now_or_never() {
            Some(outcome) => Box::pin(ready(outcome)),
            None => outcome,
        };
        self.calls.outgoing.push(outcome);
        if let Ok((call, caller)) = self.calls.own_calls.try_recv() {
            self.dispatch_call(self.node.id(), call, caller);
        }
    }
}
