//! Starts and ends pulls, shares the node's limits between them, and turns their actions into
//! outputs.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Instant;

use darter_tracker::{
    Bitmap, Geometry, NodeId, PieceIndex, PieceRange, RegisterRequest, ReportPieceRequest,
    ServiceDownRequest, TaskId, UpstreamKey,
};

use super::Node;
use super::message::{NodeMessage, NodeOutput};
use super::unanswered_request::RequestKind;
use super::view::NodeView;
use crate::home::Home;
use crate::pull::Pull;
use crate::retry::{ClientAndNeighbourStatus, GiveUp, GiveUpReason};
use crate::task::{Action, Downloader, UpstreamFallbackReason};
use crate::upload::UnsharedPieces;
use crate::wire::Call;

/// Limit on the pulls whose lists of homes one call of `refresh_homes` recomputes. Computing a list
/// takes a ranking of all members, and other events wait meanwhile. The remaining pulls follow with
/// the node's next periodic ticks (pulses).
pub(super) const RANKINGS_MAX: usize = 16;

/// The parameters of a new pull.
#[derive(Debug)]
pub struct PullStart {
    /// The task.
    pub task: TaskId,
    /// Its piece layout.
    pub geometry: Geometry,
    /// The pieces that the node already has.
    pub have: Bitmap,
    /// The pieces that clients read, or `None` for all.
    pub wanted_pieces: Option<Bitmap>,
    /// Whether to use only the upstream, because the blob has failed its digest check in an earlier
    /// pull.
    pub avoids_peers: bool,
    /// The length in bytes of the whole file, if the task is one of that file's parts.
    pub parent_file_length: Option<u64>,
    /// The pull's upstream. The pulls of one upstream share a limit on their runs.
    pub upstream: UpstreamKey,
    /// Identifies the upstream together with the client's credentials there.
    pub upstream_and_credentials: UpstreamKey,
    /// The random seed with which the downloader breaks ties.
    pub random_seed: u64,
}

impl PullStart {
    /// Describes a pull of a whole blob, for tests and the simulator. All such pulls have the same
    /// upstream and credentials.
    #[must_use]
    pub fn whole(task: TaskId, geometry: Geometry, have: Bitmap, random_seed: u64) -> Self {
        Self {
            task,
            geometry,
            have,
            wanted_pieces: None,
            avoids_peers: false,
            parent_file_length: None,
            upstream: UpstreamKey::default(),
            // This key only has to differ from `upstream`.
            upstream_and_credentials: UpstreamKey(1),
            random_seed,
        }
    }
}

/// The outcome of a pull.
#[derive(Clone, Copy, Debug)]
pub enum PullEnding {
    /// The blob is complete and matches its digest.
    Complete,
    /// The pull has failed, or has no reader any more.
    Incomplete,
}

/// A pull, with the state that the node tracks for it.
#[derive(Debug)]
pub(super) struct ActivePull {
    pub(super) pull: Pull,
    /// The size in bytes of each transfer from a peer, by the sender and the first piece of its
    /// batch. Each transfer takes one of the node's *download slots*, which all pulls share.
    pub(super) bytes_in_flight: BTreeMap<(NodeId, PieceIndex), u32>,
    /// The pieces that this node has, and that no neighbour is known to have. When this node gives
    /// a peer a turn, it may suggest one of them.
    pub(super) pieces_no_neighbour_has: UnsharedPieces,
    /// The downloader's next deadline.
    pub(super) wake_at: Instant,
    /// The time of the first membership change that the pull's list of homes does not reflect.
    pub(super) homes_stale_since: Option<Instant>,
    /// The two keys from [`PullStart`]. The pull shares a limit on its concurrent runs with all
    /// pulls of `upstream`. If the upstream rate-limits only the pull's credentials, the pulls of
    /// `upstream_and_credentials` get a limit of their own (`node::upstreams`).
    pub(super) upstream: UpstreamKey,
    pub(super) upstream_and_credentials: UpstreamKey,
    /// The number of this pull's runs that the other pulls were last told about. Pulls of one
    /// upstream share a limit on their runs.
    pub(super) run_count_told_to_pulls: usize,
    /// Whether the pull has no homes because the node is isolated. Such a pull still accepts
    /// sessions.
    is_isolated: bool,
    /// The home that this pull alone uses, if the pull's blob is transient (`node::transient`).
    pub(super) private_home: Option<Box<Home>>,
}

impl ActivePull {
    /// The size of the pull's largest piece.
    pub(super) fn piece_bytes(&self) -> u32 {
        self.pull.downloader.geometry().piece_size().bytes()
    }
}

impl Node {
    /// Returns the pull of a task.
    #[must_use]
    pub fn pull_of(&self, task: &TaskId) -> Option<&Pull> {
        Some(&self.pulls[self.pull_index(task)?].pull)
    }

    /// The downloaders of all pulls, in start order.
    pub fn downloaders(&self) -> impl Iterator<Item = &Downloader> {
        self.pulls.iter().map(|active| &active.pull.downloader)
    }

    /// Starts a pull, unless the task has one.
    pub fn start_pull(&mut self, start: PullStart, node_view: &dyn NodeView, now: Instant) {
        if self.pull_index(&start.task).is_some() {
            return;
        }
        // An idle node has its periodic tick (pulse) only once a second, which is too rare for a
        // pull.
        self.resume_frequent_pulses(now);
        let is_isolated = !start.avoids_peers && self.reachability.isolation.is_isolated(now);
        let homes = if start.avoids_peers {
            Vec::new()
        } else {
            self.reachability
                .homes_unless_isolated(self.id, &start.task, node_view, now)
        };
        let mut downloader = Downloader::new(
            start.task,
            start.geometry,
            start.have,
            homes,
            start.random_seed,
            now,
        );
        downloader.set_tuning(self.tuning);
        if let Some(length) = start.parent_file_length {
            downloader.set_whole_file_length(length);
        }
        let state_as_home = self.state_as_home();
        downloader.set_has_several_zones(state_as_home.has_several_zones());
        downloader.set_wanted_pieces(start.wanted_pieces, now);
        self.pulls.push(ActivePull {
            pull: Pull::new(downloader, start.avoids_peers),
            bytes_in_flight: BTreeMap::new(),
            pieces_no_neighbour_has: UnsharedPieces::default(),
            wake_at: now,
            homes_stale_since: None,
            upstream: start.upstream,
            upstream_and_credentials: start.upstream_and_credentials,
            run_count_told_to_pulls: 0,
            is_isolated,
            private_home: None,
        });
        if is_isolated {
            self.count_fallback(start.task, UpstreamFallbackReason::Isolated);
        }
        let mut changed_pulls = self.resume_pulls_within_run_limits(now);
        let new_pull_index = self.pulls.len() - 1;
        changed_pulls.push(new_pull_index);
        self.execute_pull_actions(changed_pulls, now);
    }

    /// Delivers an event from the upstream or from a reader to the downloader of `task`, and
    /// executes the resulting actions.
    pub fn with_downloader(
        &mut self,
        task: &TaskId,
        now: Instant,
        update: impl FnOnce(&mut Downloader),
    ) {
        self.with_pull_of(task, now, |pull| update(&mut pull.downloader));
    }

    /// Decides whether the pull of `task` gives up without its blob, or on its homes. Call this
    /// regularly.
    pub fn poll_give_up(
        &mut self,
        task: &TaskId,
        conditions: ClientAndNeighbourStatus,
        now: Instant,
    ) -> Option<GiveUpReason> {
        let index = self.pull_index(task)?;
        let downloader = &mut self.pulls[index].pull.downloader;
        match downloader.poll_give_up(conditions, now)? {
            GiveUp::OnBlob(reason) => Some(reason),
            GiveUp::OnMembers => {
                self.count_fallback(*task, UpstreamFallbackReason::PeersSlow);
                self.with_pull(index, now, |pull| pull.leave_homes(now));
                None
            }
        }
    }

    /// Ends a pull, and informs its neighbours and its home. Peers are then served from the cache.
    pub fn end_pull(
        &mut self,
        task: &TaskId,
        ending: PullEnding,
        node_view: &dyn NodeView,
        now: Instant,
    ) {
        let Some(index) = self.pull_index(task) else {
            return;
        };
        let mut ended = self.pulls.remove(index);
        // Replies that are still to come must not reach a later pull of the same task.
        self.detach_requests(task);
        self.download_slots.leave_queue(task);
        for ((peer, piece), bytes) in &ended.bytes_in_flight {
            self.download_slots.release(*bytes);
            self.send(*peer, *task, NodeMessage::CancelBatch(*piece));
        }
        // A free download slot may have been offered to this pull, which will not use it now.
        self.download_slots.pass_slot_to_next();
        match (ending, ended.pull.downloader.home()) {
            // A pull with a private home has already left the task's real home.
            _ if ended.private_home.is_some() => {}
            (PullEnding::Complete, _) => self.report_whole(&mut ended.pull, node_view, now),
            (PullEnding::Incomplete, Some(home)) => {
                // `ServiceDown` removes this node from the home's members of this one task.
                let call = Call::ServiceDown(ServiceDownRequest { task: *task });
                self.call(home, *task, RequestKind::UnawaitedCall, call, now);
            }
            (PullEnding::Incomplete, None) => {}
        }
        for peer in ended.pull.session_peers() {
            // `serving` says that the peer can still download the pieces that this node offered.
            self.send(peer, *task, NodeMessage::SessionEnded { serving: true });
        }
        let resumed_pulls = self.resume_pulls_within_run_limits(now);
        self.execute_pull_actions(resumed_pulls, now);
    }

    /// Tells the neighbours and the home that this node has the whole blob. Also gossips it, if the
    /// home has told this node to gossip its progress.
    fn report_whole(&mut self, pull: &mut Pull, node_view: &dyn NodeView, now: Instant) {
        let task = pull.downloader.id();
        let geometry = pull.downloader.geometry();
        // All pieces are reported, because the digest may match before the downloader has been told
        // that the last ones are stored.
        let pieces = vec![PieceRange {
            first: PieceIndex(0),
            count: geometry.pieces(),
        }];
        let mut peers: Vec<NodeId> = pull.session_peers().collect();
        peers.dedup();
        self.outputs.push_back(NodeOutput::Have {
            peers,
            task,
            pieces: pieces.clone(),
        });
        let (home, call) = if let Some(home) = pull.downloader.home() {
            let request = ReportPieceRequest {
                task,
                lease: None,
                pieces,
                // There is no lease to release.
                release: false,
                pause: None,
            };
            (home, Call::ReportPiece(request))
        } else {
            // The pull has no home, as when it uses only the upstream. This node registers now,
            // even if it is isolated, so that a home can name it as a holder. The list of homes is
            // never empty, because it includes this node.
            let have = Bitmap::full(geometry.pieces());
            let request = RegisterRequest::new(task, Some(geometry), Some(have));
            let homes = self
                .reachability
                .responsive_homes(self.id, &task, node_view, now);
            (homes[0], Call::Register(request))
        };
        self.call(home, task, RequestKind::UnawaitedCall, call, now);
        let is_whole = true;
        self.gossip_progress(task, geometry, pull.poll_quarters_to_gossip(is_whole));
    }

    /// Tells each pull which members are silent, which peers have delivered pieces to the node's
    /// other pulls, and whether an isolation has begun or ended.
    pub(super) fn pulse_pulls(
        &mut self,
        silent: &BTreeSet<NodeId>,
        node_view: &dyn NodeView,
        now: Instant,
    ) {
        let slack = self.liveness.slack();
        let is_isolated = self.reachability.isolation.is_isolated(now);
        let deliveries = std::mem::take(&mut self.senders_since_pulse);
        for index in 0..self.pulls.len() {
            let active = &mut self.pulls[index];
            if let Some(home) = &mut active.private_home {
                home.handle_pulse(silent, slack, now);
            }
            active.pull.downloader.handle_pulse(silent, slack, now);
            let this_task = active.pull.downloader.id();
            let to_other_pulls = deliveries.iter().filter(|(_, task)| *task != this_task);
            let senders = to_other_pulls.map(|(sender, _)| *sender);
            active
                .pull
                .downloader
                .handle_deliveries_to_other_pulls(senders, now);
            if active.is_isolated != is_isolated && !active.pull.avoids_peers() {
                active.is_isolated = is_isolated;
                if is_isolated {
                    let task = active.pull.downloader.id();
                    self.count_fallback(task, UpstreamFallbackReason::Isolated);
                }
                self.update_homes(index, node_view, now);
            }
            self.execute_pull_actions([index], now);
        }
    }

    fn count_fallback(&mut self, task: TaskId, reason: UpstreamFallbackReason) {
        let action = Action::CountFallback(reason);
        self.outputs
            .push_back(NodeOutput::UpstreamAction(task, action));
    }

    /// Recomputes the lists of homes that have been out of date for longest.
    pub(super) fn refresh_homes(&mut self, node_view: &dyn NodeView, now: Instant) {
        let pulls = self.pulls.iter().enumerate();
        let by_age: BTreeSet<(Instant, usize)> = pulls
            .filter_map(|(index, active)| Some((active.homes_stale_since?, index)))
            .collect();
        for (_, index) in by_age.into_iter().take(RANKINGS_MAX) {
            self.update_homes(index, node_view, now);
        }
    }

    fn update_homes(&mut self, index: usize, node_view: &dyn NodeView, now: Instant) {
        self.pulls[index].homes_stale_since = None;
        let task = self.pulls[index].pull.downloader.id();
        let is_isolated = self.pulls[index].is_isolated;
        let homes = if is_isolated {
            Vec::new()
        } else {
            self.reachability
                .responsive_homes(self.id, &task, node_view, now)
        };
        // Whether the pull may stay with the home at which it has registered.
        let may_stay = |home| !is_isolated && node_view.is_member(home);
        self.with_pull(index, now, |pull| {
            pull.handle_membership_change(homes, may_stay, now)
        });
    }

    /// Returns the index in `pulls` of the pull of `task`.
    pub(super) fn pull_index(&self, task: &TaskId) -> Option<usize> {
        self.pulls
            .iter()
            .position(|active| active.pull.downloader.id() == *task)
    }

    /// Applies `update` to the pull of `task`, if there is one, and executes the resulting actions.
    pub(super) fn with_pull_of(
        &mut self,
        task: &TaskId,
        now: Instant,
        update: impl FnOnce(&mut Pull),
    ) {
        if let Some(index) = self.pull_index(task) {
            self.with_pull(index, now, update);
        }
    }

    /// Applies `update` to the pull at `index`, and executes the resulting actions.
    pub(super) fn with_pull(&mut self, index: usize, now: Instant, update: impl FnOnce(&mut Pull)) {
        update(&mut self.pulls[index].pull);
        self.execute_pull_actions([index], now);
    }

    /// Executes the actions of the pulls at the indices in `changed_pulls`, and of the pulls that
    /// may continue as a result.
    pub(super) fn execute_pull_actions(
        &mut self,
        changed_pulls: impl IntoIterator<Item = usize>,
        now: Instant,
    ) {
        let mut changed_pulls = changed_pulls.into_iter();
        let mut resumed_pulls = VecDeque::new();
        // Free download slots are handed out last, once all changed pulls have released their slots
        // and joined the queue for new ones.
        while let Some(index) = changed_pulls
            .next()
            .or_else(|| resumed_pulls.pop_front())
            .or_else(|| self.offer_free_slot(now))
        {
            while let Some(action) = self.pulls[index].pull.downloader.poll_action() {
                self.execute_pull_action(index, action, now);
            }
            let active = &mut self.pulls[index];
            let task = active.pull.downloader.id();
            let geometry = active.pull.downloader.geometry();
            active.wake_at = active.pull.downloader.poll_timeout(now);
            if active.pull.downloader.is_waiting_for_slot() {
                self.download_slots.join_queue(task, active.piece_bytes());
            } else {
                self.download_slots.leave_queue(&task);
            }
            let run_count = active.pull.downloader.run_count_towards_limit();
            let has_run_count_changed = active.run_count_told_to_pulls != run_count;
            active.run_count_told_to_pulls = run_count;
            // Progress is gossiped in quarters of the task. Only `report_whole` gossips the last
            // quarter, once the digest has matched.
            let is_whole = false;
            let quarters = active.pull.poll_quarters_to_gossip(is_whole);
            self.gossip_progress(task, geometry, quarters);
            let have_run_limits_changed = self.update_run_limit_from_measurements(index, now);
            if have_run_limits_changed || has_run_count_changed {
                resumed_pulls.extend(self.resume_pulls_within_run_limits(now));
            }
        }
    }

    /// Offers a free download slot to the pull that has waited longest, and returns that pull's
    /// index.
    fn offer_free_slot(&mut self, now: Instant) -> Option<usize> {
        let task = self.download_slots.poll_next_waiting_pull()?;
        let index = self.pull_index(&task)?;
        let downloader = &mut self.pulls[index].pull.downloader;
        let wants_slot = downloader.handle_free_download_slot(now);
        if !wants_slot {
            self.download_slots.pass_slot_to_next();
        }
        Some(index)
    }

    /// Gossips how many `quarters` of the task this node has. They are `None` if there is nothing
    /// new to gossip.
    fn gossip_progress(&mut self, task: TaskId, geometry: Geometry, quarters: Option<u8>) {
        if let Some(quarters) = quarters {
            self.outputs
                .push_back(NodeOutput::GossipProgress(task, geometry, quarters));
        }
    }

    /// Sends a call of the pull at `index` to `home`, or has the pull's private home answer it.
    fn call_home_for_pull(&mut self, index: usize, home: NodeId, call: Call, now: Instant) {
        let active = &mut self.pulls[index];
        let lease = match &call {
            Call::ReportPiece(request) => request.lease,
            _ => None,
        };
        if let Some(private_home) = &mut active.private_home {
            let reply = private_home.answer(self.id, call, now);
            return active.pull.handle_reply(home, lease, reply, now);
        }
        let task = active.pull.downloader.id();
        let kind = match call {
            Call::ReportError(_) => RequestKind::UnawaitedCall,
            _ => RequestKind::Pull(task, lease),
        };
        self.call(home, task, kind, call, now);
    }

    /// Turns an action of the pull at `index` into outputs.
    fn execute_pull_action(&mut self, index: usize, action: Action, now: Instant) {
        let active = &mut self.pulls[index];
        let task = active.pull.downloader.id();
        match action {
            Action::Register { home, request } => {
                if home == self.id && active.pull.downloader.has_home_failed() {
                    self.count_fallback(task, UpstreamFallbackReason::HomeSilent);
                }
                self.call_home_for_pull(index, home, Call::Register(request), now)
            }
            Action::CallPullPiece { home, request } => {
                self.call_home_for_pull(index, home, Call::PullPiece(request), now)
            }
            Action::CallReportPiece { home, request } => {
                self.call_home_for_pull(index, home, Call::ReportPiece(request), now)
            }
            Action::Blame { home, request } => {
                self.call_home_for_pull(index, home, Call::ReportError(request), now)
            }
            // A private home means that the blob is transient. Its pull frees its pieces, so it
            // must not offer any in a new session.
            Action::OpenSession { peer } if active.private_home.is_some() => {
                active.pull.handle_session_declined(peer, now)
            }
            Action::OpenSession { peer } => {
                let opening_message = Box::new(active.pull.session_offer());
                let request_number =
                    self.start_tracking_request(peer, RequestKind::Session(task), now);
                self.send(
                    peer,
                    task,
                    NodeMessage::OfferSession(request_number, opening_message),
                );
            }
            Action::RequestTurn { peer } => {
                // An uploader first serves the peer that has the fewest pieces. A node that imports
                // a piece asks on behalf of a whole zone that lacks it, so the node claims to have
                // none.
                let downloader = &active.pull.downloader;
                let is_import = downloader.imports_from(peer);
                let claimed_piece_count = if is_import {
                    0
                } else {
                    downloader.stored_pieces().count()
                };
                self.resume_frequent_pulses(now);
                self.send(peer, task, NodeMessage::RequestTurn(claimed_piece_count));
            }
            Action::WithdrawTurnRequest { peer } => {
                self.send(peer, task, NodeMessage::WithdrawTurnRequest)
            }
            Action::CancelBatch { peer, piece } => {
                self.release_slot(index, peer, piece);
                self.send(peer, task, NodeMessage::CancelBatch(piece));
            }
            Action::Have { peers, pieces } => self.outputs.push_back(NodeOutput::Have {
                peers,
                task,
                pieces,
            }),
            Action::StartRun { .. }
            | Action::ReadBatch { .. }
            | Action::StopRun { .. }
            | Action::CountFallback(_) => {
                self.outputs
                    .push_back(NodeOutput::UpstreamAction(task, action));
            }
        }
    }
}
