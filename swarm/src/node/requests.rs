//! This node's unanswered *requests*, and their timeouts. A request is a call to a home, or a
//! *session offer*, which asks a peer to open a session.

use std::collections::BTreeSet;
use std::time::Instant;

use darter_tracker::{NodeId, TaskId, TrackerError};

use super::Node;
use super::message::{NodeMessage, NodeOutput, RequestNumber};
use super::unanswered_request::{RequestKind, UnansweredRequest};
use super::view::NodeView;
use crate::times;
use crate::wire::{Call, Reply};

impl Node {
    /// Tracks a call to `home` that has a purpose other than a pull. The code that drives the node
    /// sends the call. The node later outputs the call's reply or failure as a
    /// [`NodeOutput::Replied`].
    pub fn track_call_outside_pull(
        &mut self,
        home: NodeId,
        node_view: &dyn NodeView,
        now: Instant,
    ) -> RequestNumber {
        let number = self.start_tracking_request(home, RequestKind::CallOutsidePull, now);
        self.record_sent(number, node_view);
        number
    }

    /// Records how many packets have arrived from the recipient of a request that is now being
    /// sent.
    pub(super) fn record_sent(&mut self, number: RequestNumber, node_view: &dyn NodeView) {
        if let Some(request) = self.requests.get_mut(&number) {
            // A higher packet count later shows that the recipient is alive.
            request.packets_at_send = node_view.packets_received_from(request.to);
        }
    }

    /// Handles the reply to a call.
    pub fn handle_reply(&mut self, number: RequestNumber, reply: Reply, now: Instant) {
        let Some(UnansweredRequest { to, kind, .. }) = self.requests.remove(&number) else {
            return;
        };
        // While members disagree about a task's home, the members that act as its home send each
        // other the task's state, in a `HomeUpdate`. Neither the success nor the failure of such an
        // update affects which homes this node uses.
        if !matches!(kind, RequestKind::HomeUpdate) {
            self.record_home_responded(to);
        }
        self.deliver_reply(number, to, kind, reply, now);
    }

    /// Handles a request that has timed out, or that the transport could not complete.
    pub fn handle_unanswered(
        &mut self,
        number: RequestNumber,
        reason: String,
        node_view: &dyn NodeView,
        now: Instant,
    ) {
        let Some(request) = self.requests.remove(&number) else {
            return;
        };
        match request.kind {
            RequestKind::HomeUpdate => {}
            RequestKind::Session(_) => self.record_member_unreachable(request.to, node_view, now),
            _ => self.record_home_failed(request.to, request.packets_at_send, node_view, now),
        }
        let failure = Reply::Failed(TrackerError::Unreachable { reason });
        self.deliver_reply(number, request.to, request.kind, failure, now);
    }

    /// Handles a call from `track_call_outside_pull` whose reply is no longer awaited. If the call
    /// is at least [`times::SILENCE`] old and its home has sent no packet since, the home counts as
    /// failed, so that the next call does not wait for that home too.
    pub fn handle_abandoned_call(
        &mut self,
        number: RequestNumber,
        node_view: &dyn NodeView,
        now: Instant,
    ) {
        if let Some(request) = self.requests.remove(&number)
            && now >= request.sent_at + times::SILENCE
            && node_view.packets_received_from(request.to) == request.packets_at_send
        {
            self.record_home_failed(request.to, request.packets_at_send, node_view, now);
        }
    }

    fn deliver_reply(
        &mut self,
        number: RequestNumber,
        from: NodeId,
        kind: RequestKind,
        reply: Reply,
        now: Instant,
    ) {
        match (kind, reply) {
            // `lease` is set only if the call was a `ReportPiece` that named a lease.
            (RequestKind::Pull(task, lease), reply) => {
                self.with_pull_of(&task, now, |pull| {
                    pull.handle_reply(from, lease, reply, now)
                });
            }
            // A peer answers a session offer with an `OfferAnswer`, and not with a `Reply`. So only
            // a failure gets here.
            (RequestKind::Session(task), _) => {
                self.with_pull_of(&task, now, |pull| {
                    pull.downloader.handle_unreachable(from, now)
                });
            }
            (RequestKind::HomeUpdate, Reply::HomeState(Some(update))) => {
                self.state_as_home().handle_update_reply(from, update, now);
            }
            (RequestKind::HomeUpdate, _) => {}
            (RequestKind::UnawaitedCall, Reply::Failed(error)) => {
                tracing::debug!(home = %from, %error, "a report to a home failed");
            }
            (RequestKind::UnawaitedCall, _) => {}
            (RequestKind::CallOutsidePull, reply) => {
                let output = NodeOutput::Replied(number, Box::new(reply));
                self.outputs.push_back(output);
            }
        }
    }

    /// Fails the requests that have timed out, and sooner the calls to a silent home.
    pub(super) fn expire_requests(
        &mut self,
        silent: &BTreeSet<NodeId>,
        node_view: &dyn NodeView,
        now: Instant,
    ) {
        let has_expired = |request: &UnansweredRequest| {
            // The transport may have to dial again for a session, which nobody waits for.
            let is_call = !matches!(request.kind, RequestKind::Session(_));
            let timeout = if is_call && silent.contains(&request.to) {
                times::GONE
            } else {
                times::TIMEOUT
            };
            now >= request.sent_at + timeout + self.liveness.slack()
        };
        let requests = self.requests.iter();
        let expired = requests.filter(|(_, request)| has_expired(request));
        let expired = Vec::from_iter(expired.map(|(number, _)| *number));
        for number in expired {
            self.handle_unanswered(number, "no answer in time".to_owned(), node_view, now);
        }
    }

    /// Sends `call` to `home` and tracks it until its reply.
    pub(super) fn call(
        &mut self,
        home: NodeId,
        task: TaskId,
        kind: RequestKind,
        call: Call,
        now: Instant,
    ) {
        let number = self.start_tracking_request(home, kind, now);
        self.send(home, task, NodeMessage::Call(number, Box::new(call)));
    }

    /// Starts tracking a request, and returns its number.
    pub(super) fn start_tracking_request(
        &mut self,
        to: NodeId,
        kind: RequestKind,
        now: Instant,
    ) -> RequestNumber {
        // Timeouts are checked at each *pulse*, a tick of the node's periodic timer. That timer
        // slows down while the node is idle, and must now run at its normal rate again.
        self.resume_frequent_pulses(now);
        self.last_request_number.0 += 1;
        let request = UnansweredRequest {
            to,
            kind,
            sent_at: now,
            packets_at_send: 0,
        };
        self.requests.insert(self.last_request_number, request);
        self.last_request_number
    }

    /// Stops tracking the session offer `number`, and returns its recipient and task.
    pub(super) fn take_pending_session_offer(
        &mut self,
        number: RequestNumber,
    ) -> Option<(NodeId, TaskId)> {
        let request = self.requests.get(&number)?;
        let peer = request.to;
        let RequestKind::Session(task) = request.kind else {
            return None;
        };
        self.requests.remove(&number);
        Some((peer, task))
    }

    /// Ensures that a pull gets no responses to the requests that it has sent so far. This is for a
    /// pull that has ended, or that leaves its home because its blob has become transient. The
    /// pull's session offers are forgotten. Its calls are still tracked, because their replies show
    /// whether homes respond.
    pub(super) fn detach_requests(&mut self, ended_task: &TaskId) {
        self.requests.retain(|_, request| {
            if matches!(&request.kind, RequestKind::Pull(task, _) if task == ended_task) {
                request.kind = RequestKind::UnawaitedCall;
            }
            !matches!(&request.kind, RequestKind::Session(task) if task == ended_task)
        });
    }
}

impl Node {
    /// Records that `member` has responded, or has contacted this node.
    pub fn record_member_responded(&mut self, member: NodeId) {
        if member != self.id {
            self.reachability.isolation.record_response();
        }
    }

    /// Records that `member` has answered a call.
    fn record_home_responded(&mut self, member: NodeId) {
        self.reachability.unresponsive.record_response(member);
        self.record_member_responded(member);
    }

    /// Records that `member` was unreachable. Such failures decide whether this node is isolated. A
    /// failure says nothing about that if the member has left the cluster, or if this node's own
    /// process has just been frozen or starved of CPU for at least `times::GONE`. The failure is
    /// then ignored.
    pub(super) fn record_member_unreachable(
        &mut self,
        member: NodeId,
        node_view: &dyn NodeView,
        now: Instant,
    ) {
        if member != self.id && node_view.is_member(member) && !self.detect_own_stall(now) {
            let peer_count = node_view.member_count().saturating_sub(1);
            self.reachability
                .isolation
                .record_failure(member, peer_count, now);
        }
    }

    /// Records that `member` did not answer a call. `packets_at_send` is the number of packets that
    /// this node had received from `member` when it sent the call.
    fn record_home_failed(
        &mut self,
        member: NodeId,
        packets_at_send: u64,
        node_view: &dyn NodeView,
        now: Instant,
    ) {
        if member != self.id && !self.detect_own_stall(now) {
            // `member` is skipped as a home for up to `times::STALE`. If no packet has arrived from
            // it since the call, its next packet shows that it was only slow, and ends the skipping
            // early. If packets have arrived and it still has not answered, further ones prove
            // nothing.
            let unchanged_packet_count = (node_view.packets_received_from(member)
                == packets_at_send)
                .then_some(packets_at_send);
            self.reachability
                .unresponsive
                .record_unresponsive(member, unchanged_packet_count, now);
            self.record_member_unreachable(member, node_view, now);
            // Pulls that still look for a home go on to the same further members, and do not each
            // become their own.
            for active in &mut self.pulls {
                if active.pull.downloader.has_home_failed() {
                    active.homes_stale_since.get_or_insert(now);
                }
            }
        }
    }
}
