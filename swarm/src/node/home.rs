//! The node as a home: it answers calls, searches for holders, and informs other homes. A *search*
//! asks all members whether they have pieces of a task (see the module `search`).
//!
//! Members may disagree about a task's home, so several members may act as its home at once. They
//! send each other *updates*, which name the pieces that their members have or are fetching, to
//! avoid leasing a piece twice (see `home::swarm::bridge`).
//!
//! A *pulse* is one round of the node's periodic checks. Pulses are `times::PULSE` apart, or one
//! second while the node is idle.
//!
//! `Node::home_role` has the searches, the delayed calls and the `Home`. The `Home` has a `Swarm`
//! for each task.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use darter_tracker::{Geometry, NodeId, TaskId};

use super::Node;
use super::home_role::{DelayedCall, HomeRole};
use super::message::{NodeMessage, NodeOutput, RequestNumber};
use super::search::SearchProgress;
use super::unanswered_request::RequestKind;
use super::view::{NodeView, StoredBlob};
use crate::home::Home;
use crate::home::swarm::Swarm;
use crate::liveness::TIMEOUT_MIN;
use crate::times;
use crate::wire::{Call, Holder, Reply};

/// Limit on calls that wait for a search. Further calls are answered at once, without the search's
/// result.
const DELAYED_CALLS_MAX: usize = 4096;

/// Limit on unanswered updates to other homes. It is high enough that a few unresponsive homes,
/// with several tasks each, do not block the updates to the others. Updates beyond the limit are
/// dropped, and the home sends new ones when they are next due.
const UPDATES_IN_FLIGHT_MAX: usize = 64;

impl Node {
    /// Returns this node's state as a home. The code that drives the node uses it to set the
    /// members' zones, and to report that a member has removed a blob.
    pub fn state_as_home(&mut self) -> &mut Home {
        &mut self.home_role.home
    }

    /// Handles a call from a member, which may be this node. Returns `None` if the call is
    /// *delayed*: it waits for a search. `number` is the caller's ID for the call. A
    /// [`NodeMessage::Reply`] with that number answers a delayed call within twice `times::PULSE`.
    pub fn handle_call(
        &mut self,
        from: NodeId,
        number: RequestNumber,
        call: Call,
        node_view: &dyn NodeView,
        now: Instant,
    ) -> Option<Reply> {
        self.resume_frequent_pulses(now);
        // A ServiceDown says that the member leaves the task. Its delayed calls are answered first,
        // because a Register that ran afterwards would add the member again.
        if let Call::ServiceDown(request) = &call {
            self.answer_delayed(
                |call| (call.from, call.task) == (from, request.task),
                node_view,
                now,
            );
        }
        // A PullPiece wants pieces, and so does the Register of a member that lacks some.
        if let Some((task, geometry)) = self.home_role.task_wanted_by_caller(&call) {
            // After a failover, the readers have waited already, and the last home will not answer.
            let has_moved = matches!(&call, Call::Register(request) if request.moved);
            let wait = if has_moved {
                TIMEOUT_MIN
            } else {
                times::SILENCE
            };
            self.search_if_needed(from, task, geometry, wait, node_view, now);
            // `runs` are the runs that the member is already fetching from the upstream. Delaying
            // its lease would only interrupt that download, so leases stop waiting for the members
            // to answer the search. The search above is still needed: the member may be fetching
            // without a lease, and then no home has searched yet.
            if matches!(&call, Call::Register(request) if !request.runs.is_empty()) {
                self.home_role.searches.record_upstream_fetch(task, now);
            }
            if self.home_role.searches.must_leases_wait(&task, now)
                && self.home_role.calls_awaiting_search.len() < DELAYED_CALLS_MAX
            {
                self.home_role.calls_awaiting_search.push(DelayedCall {
                    from,
                    number,
                    task,
                    call,
                    received_at: now,
                });
                return None;
            }
        }
        Some(self.answer_call(from, call, node_view, now))
    }

    /// Handles the progress of a [`NodeOutput::Search`].
    pub fn handle_search_progress(
        &mut self,
        task: TaskId,
        progress: SearchProgress,
        node_view: &dyn NodeView,
        now: Instant,
    ) {
        let holder = self.home_role.searches.apply(task, progress, now);
        if let Some(holder) = holder.filter(|holder| node_view.is_member(holder.member)) {
            self.state_as_home().learn_holder(task, &holder, now);
        }
        if !self.home_role.searches.must_leases_wait(&task, now) {
            self.answer_delayed(|call| call.task == task, node_view, now);
        }
    }

    /// Handles gossip that a member has died or left.
    pub fn handle_member_down(&mut self, member: NodeId, node_view: &dyn NodeView, now: Instant) {
        self.handle_disconnected(member, node_view, now);
        let HomeRole { home, searches, .. } = &mut self.home_role;
        // The home is about to forget this member's pieces. The member may return with them, and a
        // new search would then find them. So the last search result is invalidated for each task
        // that the member has only partly downloaded.
        searches.invalidate_results_where(|task| {
            home.swarm(task)
                .is_some_and(|swarm| swarm.has_only_some_pieces(member))
        });
        home.handle_member_down(member);
    }

    /// Starts a search if `from` lacks a piece that no known member can supply. It starts none if a
    /// search for the task is running, or if the last result is still trusted.
    fn search_if_needed(
        &mut self,
        from: NodeId,
        task: TaskId,
        geometry: Geometry,
        wait: Duration,
        node_view: &dyn NodeView,
        now: Instant,
    ) {
        let HomeRole { home, searches, .. } = &mut self.home_role;
        let can_members_supply = || {
            home.swarm(&task)
                .is_some_and(|swarm| swarm.can_supply_all_pieces_to(from, now))
        };
        if node_view.member_count() < 2 || !searches.may_begin(&task, now) || can_members_supply() {
            return;
        }
        searches.begin(task, geometry, wait + self.liveness.slack(), now);
        self.outputs
            .push_back(NodeOutput::Search { task, caller: from });
    }

    /// Answers a call now. If the task's leases must still wait for a search, a PullPiece is
    /// treated as if its caller could not fetch, and so gets no lease.
    fn answer_call(
        &mut self,
        from: NodeId,
        mut call: Call,
        node_view: &dyn NodeView,
        now: Instant,
    ) -> Reply {
        if let Call::Register(request) = &call {
            self.add_self_as_holder(request.task, node_view, now);
        }
        let HomeRole { home, searches, .. } = &mut self.home_role;
        // This is set for a call that may show that `from` now has all pieces.
        let mut maybe_completed_task = None;
        match &mut call {
            Call::Register(request) => maybe_completed_task = Some(request.task),
            Call::ServiceDown(request)
                if home
                    .swarm(&request.task)
                    .is_some_and(|swarm| swarm.has_only_some_pieces(from)) =>
            {
                // The member has ended its pull with only some pieces. Only a new search tells
                // whether it has kept them.
                searches.invalidate_result(&request.task);
            }
            Call::PullPiece(request) if searches.must_leases_wait(&request.task, now) => {
                request.can_fetch = false;
            }
            Call::ReportPiece(request) => {
                maybe_completed_task = Some(request.task);
                match request.lease {
                    // A lease that comes back without a piece suggests that the upstream fails, so
                    // that only a holder can supply the blob.
                    Some(_) if request.release && request.pieces.is_empty() => {
                        searches.record_unfinished_lease(&request.task)
                    }
                    // The member is fetching already, so leases stop waiting for the search.
                    Some(_) => searches.record_upstream_fetch(request.task, now),
                    None => {}
                }
            }
            _ => {}
        }
        let reply = home.answer(from, call, now);
        // `MemberCompleted` lets this node, if it is a seed, download and store the blob too.
        let completed = maybe_completed_task.and_then(|task| {
            let swarm = home
                .swarm(&task)
                .filter(|swarm| swarm.has_every_piece(from))?;
            Some(NodeOutput::MemberCompleted(task, swarm.geometry()?))
        });
        self.outputs.extend(completed);
        self.send_updates(node_view, now);
        reply
    }

    /// Answers the delayed calls that `is_due` selects.
    fn answer_delayed(
        &mut self,
        is_due: impl Fn(&DelayedCall) -> bool,
        node_view: &dyn NodeView,
        now: Instant,
    ) {
        let due: Vec<_> = self
            .home_role
            .calls_awaiting_search
            .extract_if(.., |call| is_due(call))
            .collect();
        for call in due {
            let reply = Box::new(self.answer_call(call.from, call.call, node_view, now));
            self.send(call.from, call.task, NodeMessage::Reply(call.number, reply));
        }
    }

    /// Does the home's periodic work: answers the calls that have been delayed for `times::PULSE`,
    /// and tells the home which members are silent. Returns whether the home needs frequent
    /// pulses, because it watches a member or a call is still delayed. A home *watches* the members
    /// whose silence would matter, such as those with a lease.
    pub(super) fn pulse_home(
        &mut self,
        silent: &BTreeSet<NodeId>,
        node_view: &dyn NodeView,
        now: Instant,
    ) -> bool {
        self.answer_delayed(
            |call| now >= call.received_at + times::PULSE,
            node_view,
            now,
        );
        self.home_role.searches.expire(now);
        let home = &mut self.home_role.home;
        home.handle_pulse(silent, self.liveness.slack(), now);
        let watches_members = !home.members_to_watch(now).is_empty();
        self.send_updates(node_view, now);
        watches_members || !self.home_role.calls_awaiting_search.is_empty()
    }

    /// Records this node as a holder of `task`, if it has the whole blob and its home state has no
    /// holder of any piece yet.
    fn add_self_as_holder(&mut self, task: TaskId, node_view: &dyn NodeView, now: Instant) {
        if self
            .state_as_home()
            .swarm(&task)
            .is_some_and(Swarm::has_holders)
        {
            return;
        }
        if let Some(StoredBlob {
            geometry,
            stored_pieces: have,
            ..
        }) = node_view.stored(&task).filter(|blob| blob.is_complete)
        {
            let member = self.id;
            let holder = Holder {
                member,
                geometry,
                have,
            };
            self.state_as_home().learn_holder(task, &holder, now);
        }
    }

    /// Sends the home's updates to the members that may also be homes of its tasks.
    fn send_updates(&mut self, node_view: &dyn NodeView, now: Instant) {
        let this_node = self.id;
        let other_homes_best_first = |task: &TaskId| {
            let mut homes = node_view.ranked(task);
            homes.retain(|node| *node != this_node);
            homes
        };
        let updates = self
            .state_as_home()
            .poll_updates_for_other_homes(now, other_homes_best_first);
        if updates.is_empty() {
            return;
        }
        let requests = self.requests.values();
        let in_flight = requests.filter(|request| matches!(request.kind, RequestKind::HomeUpdate));
        let sendable_count = UPDATES_IN_FLIGHT_MAX.saturating_sub(in_flight.count());
        let updates = updates
            .into_iter()
            .filter(|(to, _)| node_view.is_member(*to));
        for (to, update) in updates.take(sendable_count) {
            self.call(
                to,
                update.task,
                RequestKind::HomeUpdate,
                Call::ExchangeHomeState(update),
                now,
            );
        }
    }
}
