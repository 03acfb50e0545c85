//! A complete node. It dispatches events to its home, pulls and uploads, and collects their output.
//!
//! The caller of [`Node`] transports messages and bytes, and supplies the time and the membership:
//!
//! ```text
//! loop {
//!     event -> node.handle_*(.., now);
//!     while let Some(output) = node.poll_output() { carry out }
//!     sleep until node.wake()
//! }
//! ```
//!
//! The simulator and the packet loss tests use it. An agent runs the same parts, each in its own
//! async task. Bytes, links, registries and client reads are left to the caller.

mod give;
mod message;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Instant;

use darter_tracker::{
    Bitmap, ErrorKind, Geometry, LeaseId, NodeId, PieceIndex, PieceRange, TaskId, TrackerError,
};

use crate::home::Home;
use crate::intake::Intake;
use crate::liveness::SilentMembers;
use crate::pull::{Advertisement, Pull};
use crate::rendezvous;
use crate::task::{Action, Downloader};
use crate::tuning::Tuning;
use crate::upload::{Ticket, UnsharedPieces, Uploads};
use crate::wire::{Call, Offer, Reply};
use give::UploadTurn;
pub use message::{NodeMessage, NodeOutput};

/// A node and its pulls.
#[derive(Debug)]
pub struct Node {
    id: NodeId,
    tuning: Tuning,
    home: Home,
    uploads: Uploads,
    turns: BTreeMap<Ticket, UploadTurn>,
    intake: Intake<usize>,
    /// In start order.
    pulls: Vec<ActivePull>,
    /// Pieces held of tasks that are not being pulled.
    stored: BTreeMap<TaskId, (Geometry, Bitmap)>,
    silent_members: SilentMembers,
    /// The sequence number of the last call or offer.
    sequence: u64,
    outputs: VecDeque<NodeOutput>,
}

/// A pull and its outstanding requests.
#[derive(Debug)]
struct ActivePull {
    pull: Pull,
    /// Unanswered calls and offers.
    open: BTreeMap<u64, PendingRequest>,
    /// Pieces in flight, with their senders.
    in_flight: BTreeSet<(NodeId, PieceIndex)>,
    unshared: UnsharedPieces,
    /// The run count last reported to the other pulls.
    fetching: usize,
    wake: Instant,
}

#[derive(Debug)]
enum PendingRequest {
    /// A call, with the lease that it reports on.
    Call(Option<LeaseId>),
    Offer,
}

impl Node {
    /// Creates an idle node. `seed` seeds its home's random choices.
    #[must_use]
    pub fn new(id: NodeId, tuning: Tuning, seed: u64) -> Self {
        let mut home = Home::new(id, seed);
        home.set_tuning(tuning);
        Self {
            id,
            tuning,
            home,
            uploads: Uploads::new(&tuning),
            turns: BTreeMap::new(),
            intake: Intake::new(tuning),
            pulls: Vec::new(),
            stored: BTreeMap::new(),
            silent_members: SilentMembers::default(),
            sequence: 0,
            outputs: VecDeque::new(),
        }
    }

    /// The node's id.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// The node's home role. The caller must supply it with the members and their holdings.
    pub fn home(&mut self) -> &mut Home {
        &mut self.home
    }

    /// The upload scheduler.
    #[must_use]
    pub fn uploads(&self) -> &Uploads {
        &self.uploads
    }

    /// Returns the task of a running or finished pull.
    #[must_use]
    pub fn task(&self, id: &TaskId) -> Option<&Downloader> {
        Some(self.downloader(self.find(id)?))
    }

    /// All tasks, in start order.
    pub fn tasks(&self) -> impl Iterator<Item = &Downloader> {
        self.pulls.iter().map(|active| &active.pull.task)
    }

    /// Returns the next output.
    pub fn poll_output(&mut self) -> Option<NodeOutput> {
        self.outputs.pop_front()
    }

    /// The next deadline for [`Self::handle_timeout`], or `None` if there is no task.
    #[must_use]
    pub fn wake(&self) -> Option<Instant> {
        self.pulls.iter().map(|pull| pull.wake).min()
    }

    // === tasks ===

    /// Starts pulling a task of which the node holds `have`. `ranked` lists the members that are
    /// not known to be down, in rank order. `seed` seeds the tie-breaks.
    pub fn begin(
        &mut self,
        (id, geometry): (TaskId, Geometry),
        have: Bitmap,
        ranked: impl IntoIterator<Item = NodeId>,
        seed: u64,
        now: Instant,
    ) {
        let mut task = Downloader::new(id, geometry, have, self.homes(ranked, now), seed, now);
        task.set_tuning(self.tuning);
        self.pulls.push(ActivePull {
            pull: Pull::new(task, false),
            open: BTreeMap::new(),
            in_flight: BTreeSet::new(),
            unshared: UnsharedPieces::default(),
            fetching: 0,
            wake: now,
        });
        let elsewhere = self.pulls.iter().map(|pull| pull.fetching).sum();
        self.with_pull(self.pulls.len() - 1, now, |pull| {
            pull.task.handle_fetching_elsewhere(elsewhere, now)
        });
    }

    /// Makes pieces available to peers without pulling their task.
    pub fn keep(&mut self, (id, geometry): (TaskId, Geometry), have: Bitmap) {
        self.stored.insert(id, (geometry, have));
    }

    /// Delivers an event that concerns only one task, such as one from its registry or readers.
    pub fn tell(&mut self, id: &TaskId, now: Instant, f: impl FnOnce(&mut Downloader)) {
        if let Some(pull) = self.find(id) {
            self.with_pull(pull, now, |pull| f(&mut pull.task));
        }
    }

    /// Handles a membership change. `ranked` is the task's new rank order.
    pub fn handle_members(
        &mut self,
        id: &TaskId,
        ranked: impl IntoIterator<Item = NodeId>,
        is_member: impl FnOnce(NodeId) -> bool,
        now: Instant,
    ) {
        let (Some(pull), homes) = (self.find(id), self.homes(ranked, now)) else {
            return;
        };
        self.with_pull(pull, now, |pull| pull.handle_members(homes, is_member, now));
    }

    /// Runs the timers that are due.
    pub fn handle_timeout(&mut self, now: Instant) {
        for pull in 0..self.pulls.len() {
            if self.pulls[pull].wake <= now {
                self.with_pull(pull, now, |pull| pull.task.handle_timeout(now));
            }
        }
    }

    /// Call this every [`crate::times::PULSE`]. `alive` returns whether a member has shown a sign
    /// of life.
    pub fn handle_pulse(&mut self, alive: impl Fn(NodeId) -> bool, now: Instant) {
        for pull in 0..self.pulls.len() {
            self.pulls[pull].pull.handle_pulse(
                |members| members.into_iter().filter(|member| alive(*member)),
                now,
            );
            if !self.downloader(pull).is_complete() {
                self.with_pull(pull, now, |pull| pull.task.handle_timeout(now));
            }
        }
        let watched = self
            .home
            .watched(now)
            .into_iter()
            .filter(|member| alive(*member));
        self.home.handle_pulse(watched, now);
    }

    /// Sends the home's news to other homes. Call this after each request and on each pulse. `rank`
    /// returns a task's members in rank order, excluding this one.
    pub fn compare_homes(&mut self, rank: impl Fn(&TaskId) -> Vec<NodeId>, now: Instant) {
        for (to, news) in self.home.poll_news(now, rank) {
            let (task, number) = (news.task, self.next_sequence());
            self.send(
                to,
                task,
                NodeMessage::Call(number, Box::new(Call::Compare(news))),
            );
        }
    }

    // === messages ===

    /// Handles a message from another node.
    pub fn handle_message(&mut self, from: NodeId, id: TaskId, message: NodeMessage, now: Instant) {
        let pull = self.find(&id);
        match (message, pull) {
            (NodeMessage::Call(number, call), _) => {
                let expects_reply = !matches!(*call, Call::ReportError(_));
                let reply = self.home.answer(from, *call, now);
                if expects_reply && reply != Reply::Compared(None) {
                    self.send(from, id, NodeMessage::Reply(number, Box::new(reply)));
                }
            }
            (NodeMessage::Reply(number, reply), _) => {
                self.handle_reply(from, pull, number, *reply, now)
            }
            (NodeMessage::Offer(number, theirs), _) => {
                let ours = self.offer(id);
                if let Some(pull) = pull {
                    self.with_pull(pull, now, |pull| _ = pull.handle_offer(from, *theirs, now));
                }
                self.send(from, id, NodeMessage::Offered(number, ours));
            }
            (NodeMessage::Offered(number, theirs), Some(pull))
                if self.pulls[pull].open.remove(&number).is_some() =>
            {
                // A peer with all pieces sends no further updates.
                let whole = theirs.have.as_ref().is_some_and(Bitmap::is_full);
                self.with_pull(pull, now, |pull| {
                    if pull.handle_offered(from, *theirs, now) && whole {
                        pull.handle_session_ended(from, true, now);
                    }
                });
            }
            (NodeMessage::Ask(holds), _) => self.handle_ask(id, from, holds, now),
            (NodeMessage::Turn(ticket, suggested), Some(pull)) => {
                self.handle_turn(pull, from, ticket, suggested, now)
            }
            (NodeMessage::NoTurn(kind), Some(pull)) => {
                self.with_pull(pull, now, |pull| {
                    pull.task.handle_turn_failed(from, kind, now)
                });
            }
            (NodeMessage::Leave, _) => self.end_turn_of(id, from, None, now),
            (NodeMessage::Pass(ticket), _) => self.handle_turn_expired(ticket, now),
            (NodeMessage::Take(ticket, piece), _) => self.handle_take(id, from, ticket, piece, now),
            (NodeMessage::Cancel(piece), _) => self.end_turn_of(id, from, Some(piece), now),
            (NodeMessage::NoPiece(piece, kind), _) => {
                self.handle_piece_failed(from, &id, piece, kind, now)
            }
            // A stale response, or a message for a task that is not being pulled.
            _ => {}
        }
    }

    /// Handles a neighbour's announcement of new pieces.
    pub fn handle_have(&mut self, from: NodeId, id: &TaskId, pieces: &[PieceRange], now: Instant) {
        self.tell(id, now, |task| task.handle_have(from, pieces, now));
    }

    /// Handles the timeout of a call or offer.
    pub fn handle_unanswered(&mut self, by: NodeId, id: &TaskId, number: u64, now: Instant) {
        let Some(pull) = self.find(id) else { return };
        match self.pulls[pull].open.remove(&number) {
            Some(PendingRequest::Call(_)) => {
                self.silent_members.begin(by, None, now);
                let error = TrackerError::Unreachable {
                    reason: String::new(),
                };
                self.with_pull(pull, now, |pull| {
                    pull.handle_reply(by, None, Reply::Failed(error), now)
                });
            }
            Some(PendingRequest::Offer) => {
                self.with_pull(pull, now, |pull| pull.task.handle_unreachable(by, now))
            }
            None => {}
        }
    }

    /// Handles the loss of the connection to `peer`.
    pub fn handle_disconnected(&mut self, peer: NodeId, now: Instant) {
        for pull in 0..self.pulls.len() {
            self.with_pull(pull, now, |pull| pull.handle_disconnected(peer, now));
        }
    }

    fn handle_reply(
        &mut self,
        home: NodeId,
        pull: Option<usize>,
        number: u64,
        reply: Reply,
        now: Instant,
    ) {
        if let Reply::Compared(Some(news)) = reply {
            return self.home.handle_news(home, news, now);
        }
        let Some(pull) = pull else { return };
        let Some(PendingRequest::Call(lease)) = self.pulls[pull].open.remove(&number) else {
            return;
        };
        self.silent_members.end(home);
        self.with_pull(pull, now, |pull| pull.handle_reply(home, lease, reply, now));
    }

    /// Builds this node's first message of a session.
    fn offer(&self, id: TaskId) -> Box<Offer> {
        let held = self
            .held(&id)
            .map(|(geometry, have)| (geometry, have.clone()))
            .unzip();
        Box::new(Offer {
            task: id,
            geometry: held.0,
            have: held.1,
            home: None,
        })
    }

    // === incoming pieces ===

    /// Takes a turn if a download slot is free, and passes otherwise.
    fn handle_turn(
        &mut self,
        pull: usize,
        from: NodeId,
        ticket: Ticket,
        suggested: Option<PieceIndex>,
        now: Instant,
    ) {
        let ActivePull {
            pull: active,
            in_flight,
            ..
        } = &mut self.pulls[pull];
        let (id, bytes) = (
            active.task.id(),
            active.task.geometry().piece_size().bytes(),
        );
        let has_slot = self.intake.take(bytes);
        let piece = active.task.handle_turn(from, suggested, has_slot, now);
        match piece {
            Some(piece) => {
                in_flight.insert((from, piece));
                self.send(from, id, NodeMessage::Take(ticket, piece));
            }
            None => self.send(from, id, NodeMessage::Pass(ticket)),
        }
        self.drain_actions(pull, now);
        if piece.is_none() && has_slot {
            self.release_slot(pull, now);
        }
    }

    /// Handles a piece from a peer. Returns false and drops the piece if it was cancelled.
    pub fn handle_piece(
        &mut self,
        from: NodeId,
        id: &TaskId,
        piece: PieceIndex,
        now: Instant,
    ) -> bool {
        let pull = self
            .find(id)
            .filter(|pull| self.pulls[*pull].in_flight.contains(&(from, piece)));
        let Some(pull) = pull else { return false };
        self.intake
            .came(self.downloader(pull).geometry().piece_length(piece), now);
        self.with_pull(pull, now, |pull| pull.task.handle_piece(from, piece, now));
        self.finish_piece(pull, from, piece, now);
        true
    }

    /// Handles a piece that a peer did not deliver, or delivered corrupt. `None` means that the
    /// peer is busy.
    pub fn handle_piece_failed(
        &mut self,
        from: NodeId,
        id: &TaskId,
        piece: PieceIndex,
        kind: Option<ErrorKind>,
        now: Instant,
    ) {
        let Some(pull) = self.find(id) else { return };
        self.with_pull(pull, now, |pull| {
            pull.task.handle_piece_failed(from, piece, kind, now)
        });
        self.finish_piece(pull, from, piece, now);
    }

    /// Releases the download slot of a piece that has arrived or failed.
    fn finish_piece(&mut self, pull: usize, peer: NodeId, piece: PieceIndex, now: Instant) {
        if self.pulls[pull].in_flight.remove(&(peer, piece)) {
            self.release_slot(pull, now);
        }
    }

    fn release_slot(&mut self, pull: usize, now: Instant) {
        self.intake
            .release(self.downloader(pull).geometry().piece_size().bytes());
        self.offer_free_slots(now);
    }

    /// Offers free download slots to waiting pulls.
    fn offer_free_slots(&mut self, now: Instant) {
        while let Some(pull) = self.intake.poll_capacity() {
            let mut used = false;
            self.with_pull(pull, now, |pull| used = pull.task.handle_capacity(now));
            if !used {
                self.intake.pass_on();
            }
        }
    }

    // === output ===

    fn with_pull(&mut self, pull: usize, now: Instant, f: impl FnOnce(&mut Pull)) {
        f(&mut self.pulls[pull].pull);
        self.drain_actions(pull, now);
    }

    /// Executes a task's actions, shares its run count with the other pulls, and queues it while it
    /// needs a download slot.
    fn drain_actions(&mut self, at: usize, now: Instant) {
        while let Some(action) = self.pulls[at].pull.task.poll_action() {
            self.execute(at, action, now);
        }
        let pull = &mut self.pulls[at].pull;
        if let Some(Advertisement { quarters, .. }) = pull.poll_progress(pull.task.is_complete()) {
            self.outputs
                .push_back(NodeOutput::Announce(pull.task.id(), quarters));
        }
        self.share_run_count(at, now);
        let ActivePull {
            pull: Pull { task, .. },
            wake,
            ..
        } = &mut self.pulls[at];
        *wake = task.poll_timeout(now);
        if task.is_starved() {
            self.intake.wait(at, task.geometry().piece_size().bytes());
        } else {
            self.intake.leave(&at);
        }
        self.offer_free_slots(now);
    }

    fn execute(&mut self, at: usize, action: Action, now: Instant) {
        let task = self.downloader(at);
        let id = task.id();
        match action {
            Action::Register { home, request } => {
                self.call(at, home, None, Call::Register(request))
            }
            Action::Pull { home, request } => self.call(at, home, None, Call::PullPiece(request)),
            Action::Report { home, request } => {
                self.call(at, home, request.lease, Call::ReportPiece(request))
            }
            Action::Blame { home, request } => {
                self.call(at, home, None, Call::ReportError(request))
            }
            Action::Connect { peer } => {
                let (offer, number) = (self.offer(id), self.next_sequence());
                self.pulls[at].open.insert(number, PendingRequest::Offer);
                self.send(peer, id, NodeMessage::Offer(number, offer));
            }
            Action::Ask { peer } => self.send(peer, id, NodeMessage::Ask(task.have().count())),
            Action::Decline { peer } => self.send(peer, id, NodeMessage::Leave),
            Action::Cancel { peer, piece } => {
                self.finish_piece(at, peer, piece, now);
                self.send(peer, id, NodeMessage::Cancel(piece));
            }
            Action::Have { peers, pieces } => self.outputs.push_back(NodeOutput::Have {
                peers,
                task: id,
                pieces,
            }),
            Action::Fetch { .. }
            | Action::ReadOn { .. }
            | Action::Stop { .. }
            | Action::CountFallback(_) => {
                self.outputs.push_back(NodeOutput::Registry(id, action));
            }
        }
    }

    fn call(&mut self, at: usize, home: NodeId, lease: Option<LeaseId>, call: Call) {
        let (id, message) = (
            self.downloader(at).id(),
            NodeMessage::Call(self.next_sequence(), Box::new(call)),
        );
        if let Some(number) = message.awaited() {
            self.pulls[at]
                .open
                .insert(number, PendingRequest::Call(lease));
        }
        self.send(home, id, message);
    }

    /// Notifies the other tasks when one's run count changes.
    fn share_run_count(&mut self, at: usize, now: Instant) {
        let active = &mut self.pulls[at];
        let fetching = active.pull.task.fetching();
        if std::mem::replace(&mut active.fetching, fetching) == fetching {
            return;
        }
        for other in (0..self.pulls.len()).filter(|other| *other != at) {
            let others = self
                .pulls
                .iter()
                .enumerate()
                .filter(|(pull, _)| *pull != other);
            let elsewhere = others.map(|(_, pull)| pull.fetching).sum();
            self.with_pull(other, now, |pull| {
                pull.task.handle_fetching_elsewhere(elsewhere, now)
            });
        }
    }

    fn send(&mut self, to: NodeId, task: TaskId, message: NodeMessage) {
        self.outputs
            .push_back(NodeOutput::Send { to, task, message });
    }

    fn next_sequence(&mut self) -> u64 {
        self.sequence += 1;
        self.sequence
    }

    fn downloader(&self, pull: usize) -> &Downloader {
        &self.pulls[pull].pull.task
    }

    /// Returns a task's piece layout and the pieces held.
    fn held(&self, id: &TaskId) -> Option<(Geometry, &Bitmap)> {
        let stored = || {
            self.stored
                .get(id)
                .map(|(geometry, have)| (*geometry, have))
        };
        self.task(id)
            .map(|task| (task.geometry(), task.have()))
            .or_else(stored)
    }

    fn find(&self, id: &TaskId) -> Option<usize> {
        self.pulls
            .iter()
            .position(|active| active.pull.task.id() == *id)
    }

    /// Returns the homes to use for a task, skipping unresponsive members.
    fn homes(&self, ranked: impl IntoIterator<Item = NodeId>, now: Instant) -> Vec<NodeId> {
        let responsive = |id: &NodeId| *id == self.id || !self.silent_members.has(*id, |_| 0, now);
        rendezvous::homes(self.id, ranked.into_iter().filter(responsive))
    }
}
