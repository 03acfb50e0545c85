//! This node's unanswered *requests*, and their timeouts. A request is a call to a home, or an
//! offer of a session to a peer. The *caller* is the code that drives the node.

use std::time::Instant;

use darter_tracker::{NodeId, TaskId, TrackerError};

use super::Node;
use super::message::{NodeMessage, NodeOutput, RequestNumber};
use super::open_request::{OpenRequest, RequestKind};
use super::view::NodeView;
use crate::times;
use crate::wire::{Call, Reply};

impl Node {
    /// Tracks a call that the caller sends to `home` for a purpose other than a pull. Its result
    /// is a [`NodeOutput::Replied`].
    pub fn track_call_outside_pull(
        &mut self,
        home: NodeId,
        view: &dyn NodeView,
        now: Instant,
    ) -> RequestNumber {
        let number = self.open_request(home, RequestKind::CallOutsidePull, now);
        self.record_sent(number, view);
        number
    }

    /// Records that a call or an offer is leaving this node.
    pub(super) fn record_sent(&mut self, number: RequestNumber, view: &dyn NodeView) {
        if let Some(request) = self.requests.get_mut(&number) {
            // `received` counts the packets from the recipient. Any further one is a sign of life.
            request.packets_at_send = view.received(request.to);
            request.packets_at_last_check = request.packets_at_send;
        }
    }

    /// Handles the reply to a call.
    pub fn handle_reply(&mut self, number: RequestNumber, reply: Reply, now: Instant) {
        let Some(OpenRequest { to, kind, .. }) = self.requests.remove(&number) else {
            return;
        };
        // As a home, this node exchanges updates with any other home of the same task. Neither the
        // success nor the failure of such an update affects which homes this node uses.
        if !matches!(kind, RequestKind::HomeUpdate) {
            self.home_responded(to);
        }
        self.deliver_reply(number, to, kind, reply, now);
    }

    /// Handles a call or an offer that the transport could not complete.
    pub fn handle_unanswered(
        &mut self,
        number: RequestNumber,
        reason: String,
        view: &dyn NodeView,
        now: Instant,
    ) {
        let Some(request) = self.requests.remove(&number) else {
            return;
        };
        match request.kind {
            RequestKind::HomeUpdate => {}
            RequestKind::Session(_) => self.record_member_unreachable(request.to, view, now),
            _ => self.home_failed(request.to, request.packets_at_send, view, now),
        }
        let failure = Reply::Failed(TrackerError::Unreachable { reason });
        self.deliver_reply(number, request.to, request.kind, failure, now);
    }

    /// Handles a call from `track_call_outside_pull` whose reply is no longer awaited. A home that
    /// has sent no packet since the call, for at least [`times::SILENCE`], counts as failed, so
    /// that the next call does not wait for it too.
    pub fn handle_abandoned(&mut self, number: RequestNumber, view: &dyn NodeView, now: Instant) {
        if let Some(request) = self.requests.remove(&number)
            && now >= request.sent_at + times::SILENCE
            && view.received(request.to) == request.packets_at_send
        {
            self.home_failed(request.to, request.packets_at_send, view, now);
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
            (RequestKind::Pull(task, lease), reply) => {
                self.with_pull_of(&task, now, |pull| {
                    pull.handle_reply(from, lease, reply, now)
                });
            }
            // The response to an offer is no `Reply`, so this is a failure.
            (RequestKind::Session(task), _) => {
                self.with_pull_of(&task, now, |pull| {
                    pull.downloader.handle_unreachable(from, now)
                });
            }
            (RequestKind::HomeUpdate, Reply::HomeState(Some(update))) => {
                self.home().handle_update_reply(from, update, now);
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

    /// Fails the requests that have timed out. A call fails if its home sends no packet between two
    /// checks, which are [`times::GONE`] apart. Any request fails at the first check after
    /// [`times::TIMEOUT`].
    pub(super) fn expire_requests(&mut self, view: &dyn NodeView, now: Instant) {
        let mut expired = Vec::new();
        for (number, request) in &mut self.requests {
            if now < request.next_check_at {
                continue;
            }
            let packets = view.received(request.to);
            let is_silent = packets == request.packets_at_last_check;
            request.next_check_at = now + times::GONE;
            request.packets_at_last_check = packets;
            if is_silent || now >= request.sent_at + times::TIMEOUT {
                expired.push(*number);
            }
        }
        for number in expired {
            self.handle_unanswered(number, "no answer in time".to_owned(), view, now);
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
        let number = self.open_request(home, kind, now);
        self.send(home, task, NodeMessage::Call(number, Box::new(call)));
    }

    /// Starts tracking a request, and returns its number.
    pub(super) fn open_request(
        &mut self,
        to: NodeId,
        kind: RequestKind,
        now: Instant,
    ) -> RequestNumber {
        // An idle node checks its timeouts less often.
        self.resume_pulses(now);
        self.last_request.0 += 1;
        // An offer of a session gets more time, because opening a connection to the peer may take
        // two handshakes (see `Transport::open`).
        let timeout = match kind {
            RequestKind::Session(_) => times::TIMEOUT,
            _ => times::GONE,
        };
        let request = OpenRequest {
            to,
            kind,
            sent_at: now,
            packets_at_send: 0,
            next_check_at: now + timeout,
            packets_at_last_check: 0,
        };
        self.requests.insert(self.last_request, request);
        self.last_request
    }

    /// Stops tracking the offer `number`, and returns its recipient and task.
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

    /// Detaches the requests of a pull that has ended. Its calls become unawaited calls, whose
    /// replies no pull awaits. They still show whether homes respond.
    pub(super) fn detach_requests(&mut self, ended: &TaskId) {
        self.requests.retain(|_, request| {
            if matches!(&request.kind, RequestKind::Pull(task, _) if task == ended) {
                request.kind = RequestKind::UnawaitedCall;
            }
            !matches!(&request.kind, RequestKind::Session(task) if task == ended)
        });
    }
}

impl Node {
    /// Records that `member` has responded, or has contacted this node.
    pub(super) fn record_member_responded(&mut self, member: NodeId) {
        if member != self.id {
            self.reachability.isolation.record_response();
        }
    }

    /// Records that `member` has answered a call.
    fn home_responded(&mut self, member: NodeId) {
        self.reachability.silent.record_response(member);
        self.record_member_responded(member);
    }

    /// Records that `member` was unreachable. A member that has left is not expected to respond.
    /// Nothing is recorded either if this node's own process has just stalled.
    pub(super) fn record_member_unreachable(
        &mut self,
        member: NodeId,
        view: &dyn NodeView,
        now: Instant,
    ) {
        if member != self.id && view.is_member(member) && !self.detect_own_stall(now) {
            let others = view.members().saturating_sub(1);
            self.reachability
                .isolation
                .record_failure(member, others, now);
        }
    }

    /// Records that `member` did not answer a call. `packets_at_send` is the number of packets that
    /// this node had received from `member` when it sent the call.
    fn home_failed(
        &mut self,
        member: NodeId,
        packets_at_send: u64,
        view: &dyn NodeView,
        now: Instant,
    ) {
        if member != self.id && !self.detect_own_stall(now) {
            // If no packet has arrived since the call, the next one shows that the member was only
            // slow, and ends its silence.
            let unchanged = (view.received(member) == packets_at_send).then_some(packets_at_send);
            self.reachability
                .silent
                .record_silence(member, unchanged, now);
            self.record_member_unreachable(member, view, now);
        }
    }
}
