//! Delivers events to the toy network's nodes and executes their outputs.

use super::*;
use crate::node::{NodeOutput, PullEnding, PullStart};
use crate::retry::ErrorClass;
use crate::wire::{Call, Holder};

const READER: ReaderId = ReaderId(1);

impl Net {
    pub(super) fn handle(&mut self, node: usize, event: NetEvent) {
        let now = self.now;
        let id = self.id;
        match event {
            NetEvent::Start => self.begin(node),
            NetEvent::Wake if self.nodes[node].wake > now => {}
            NetEvent::Wake => {
                // Clear the wake-up, so that the next one is scheduled even for the same instant.
                self.nodes[node].wake = now + Duration::from_secs(3600);
                self.with(node, |core, view| core.handle_timeout(view, now));
            }
            NetEvent::Said(from, message) if self.reaches(from, node) => {
                let from = self.nodes[from].id;
                self.with(node, |core, view| {
                    core.handle_message(from, id, message, view, now)
                });
            }
            NetEvent::NoHandshake(number) => {
                self.with(node, |core, view| {
                    core.handle_unanswered(number, String::new(), view, now)
                });
            }
            NetEvent::Found(finding) => {
                self.with(node, |core, view| {
                    core.handle_search_progress(id, finding, view, now)
                });
            }
            NetEvent::SessionEnds(peer) if !self.reaches(node, peer) => {
                let peer = self.nodes[peer].id;
                self.with(node, |core, view| core.handle_disconnected(peer, view, now));
            }
            NetEvent::Have(from, pieces) if self.reaches(from, node) => {
                self.cores[node].handle_have(self.nodes[from].id, &id, &pieces, now);
            }
            NetEvent::UpstreamBusy(run, left) => {
                self.tell(node, |task| {
                    task.handle_upstream_failed(run, ErrorClass::Limited(left), now)
                });
            }
            NetEvent::UpstreamWhole(run) => {
                self.tell(node, |task| {
                    task.handle_upstream_failed(run, ErrorClass::IgnoresRanges, now)
                });
            }
            NetEvent::UpstreamWorks(run)
                if self.preparing_until.is_some_and(|until| now < until) =>
            {
                self.tell(node, |task| task.handle_upstream_preparing(run, now));
                self.push(times::PULSE, node, NetEvent::UpstreamWorks(run));
            }
            NetEvent::UpstreamPiece(run, piece) => {
                self.tell(node, |task| task.handle_upstream_piece(run, piece, now))
            }
            NetEvent::Left(ticket) => {
                self.with(node, |core, view| {
                    core.handle_uploaded(ticket, TRANSFER, view, now)
                });
            }
            NetEvent::Came(peer, pieces) if self.reaches(peer, node) => {
                let NetNode { id: from, bad, .. } = self.nodes[peer];
                self.with(node, |core, view| {
                    if bad == Some(Misbehaviour::Lies) {
                        let wrong = Some(ErrorKind::Mismatch);
                        core.handle_batch_failed(from, &id, pieces.first, wrong, view, now);
                    } else if core.awaits_batch_starting_at(from, &id, pieces.first) {
                        core.handle_stored_pieces(from, &id, pieces, now);
                    }
                });
            }
            NetEvent::Gone(other) => {
                self.nodes[node].view.remove(&other);
                self.cores[node].handle_member_down(self.nodes[other].id);
                self.with(node, |core, view| core.handle_membership_change(view, now));
            }
            NetEvent::Come(other) => {
                self.nodes[node].view.insert(other);
                self.with(node, |core, view| core.handle_membership_change(view, now));
            }
            // The event was lost in transit or is obsolete.
            _ => {}
        }
    }

    fn tell(&mut self, node: usize, tell: impl FnOnce(&mut Downloader)) {
        self.cores[node].with_downloader(&self.id, self.now, tell);
    }

    fn begin(&mut self, node: usize) {
        if self.nodes[node].absent {
            return;
        }
        let have = self.nodes[node].stored.clone();
        let now = self.now;
        let start = PullStart::whole(self.id, self.geometry, have, self.rng.random());
        self.with(node, |core, view| core.start_pull(start, view, now));
        self.nodes[node].read_at = now;
    }

    /// Advances a node's client and executes the node's outputs.
    pub(super) fn follow(&mut self, node: usize) {
        self.read(node);
        while let Some(output) = self.with(node, |core, view| core.poll_output(view)) {
            self.execute(node, output);
        }
        // Only the latest wake-up counts. Earlier ones are ignored.
        let wake = self.cores[node].next_deadline().max(self.now);
        if std::mem::replace(&mut self.nodes[node].wake, wake) != wake {
            self.push(wake - self.now, node, NetEvent::Wake);
        }
    }

    fn read(&mut self, node: usize) {
        let now = self.now;
        let id = self.id;
        let Some(task) = self.cores[node].downloaders().next() else {
            return;
        };
        let next = task.stored_pieces().prefix();
        let complete = task.is_complete();
        let this = &mut self.nodes[node];
        if this.reader.replace(next) == Some(next) {
            return;
        }
        this.stall = this
            .stall
            .max(now - std::mem::replace(&mut this.read_at, now));
        if complete {
            this.done_at.get_or_insert(now - self.start);
            this.stored = task.stored_pieces().clone();
            self.with(node, |core, view| {
                core.end_pull(&id, PullEnding::Complete, view, now)
            });
        } else {
            self.tell(node, |task| {
                task.handle_reader_waiting(READER, PieceIndex(next), now)
            });
        }
    }

    /// Records a registry request and returns whether the registry is asking for a backoff.
    fn is_pausing(&mut self) -> bool {
        if let Some(pause) = self.pause.take() {
            self.pause_until = Some(self.now + pause);
            self.requests_in_pause.clear();
            return true;
        }
        let Some(until) = self.pause_until.filter(|until| self.now < *until) else {
            return false;
        };
        self.requests_in_pause.push(until - self.now);
        true
    }

    fn execute(&mut self, node: usize, output: NodeOutput) {
        match output {
            NodeOutput::Send { to, message, .. } => self.send(node, self.index(to), message),
            NodeOutput::Have { peers, pieces, .. } => {
                for peer in peers {
                    if !(self.loses_news && self.rng.random::<bool>()) {
                        self.push(
                            self.wire,
                            self.index(peer),
                            NetEvent::Have(node, pieces.clone()),
                        );
                    }
                }
            }
            NodeOutput::UpstreamAction(_, action) => self.ask_registry(node, action),
            NodeOutput::Serve {
                ticket, to, pieces, ..
            } => {
                self.nodes[node].uploads += pieces.count;
                let duration = self.nodes[node].transfer_time * pieces.count;
                if self.nodes[node].bad != Some(Misbehaviour::Idles) {
                    self.push(duration, self.index(to), NetEvent::Came(node, pieces));
                }
                self.push(duration, node, NetEvent::Left(ticket));
            }
            NodeOutput::Search { caller, .. } => self.search(node, caller),
            NodeOutput::GossipProgress(..) | NodeOutput::MemberCompleted(..) => {}
            NodeOutput::StopUpload(_) | NodeOutput::Replied(..) => {}
        }
    }

    /// Asks the members that `home` knows. Those that can answer take a round trip.
    fn search(&mut self, home: usize, caller: NodeId) {
        let mut over = self.wire * 2;
        for other in self.nodes[home].view.clone() {
            let member = self.nodes[other].id;
            let mut have = self.have(other).clone();
            if self.presumed_holders.contains(&other) {
                have = Bitmap::full(have.pieces());
            }
            if !self.reaches(home, other) || self.nodes[other].frozen.is_some() {
                over = times::GONE;
            } else if member != caller && !have.is_empty() {
                let geometry = self.geometry;
                let holder = SearchProgress::Holder(Holder {
                    member,
                    geometry,
                    have,
                });
                self.push(self.wire * 2, home, NetEvent::Found(holder));
            }
        }
        self.push(over, home, NetEvent::Found(SearchProgress::Over));
    }

    fn send(&mut self, node: usize, to: usize, mut message: NodeMessage) {
        if let NodeMessage::Call(_, call) = &mut message
            && let Call::PullPiece(request) = &mut **call
            && request.can_fetch
            && self
                .refuses_from
                .is_some_and(|end| self.now + WARNING >= end)
        {
            request.options.is_final_request = true;
        }
        if let NodeMessage::OfferSession(number, _) = message {
            self.push(CONNECT_TIMEOUT, node, NetEvent::NoHandshake(number));
        }
        self.push(self.wire, to, NetEvent::Said(node, message));
    }

    fn ask_registry(&mut self, node: usize, action: Action) {
        let now = self.now;
        let answered = self.wire * 2;
        match action {
            Action::StartRun { run, pieces }
                if self.whole_only && pieces.count < self.geometry.pieces() =>
            {
                self.failed_range_requests += 1;
                self.push(answered, node, NetEvent::UpstreamWhole(run));
            }
            Action::StartRun { run, .. }
                if self.registry_refuses.contains(&node)
                    || self.refuses_from.is_some_and(|end| now >= end) =>
            {
                self.tell(node, |task| {
                    task.handle_upstream_failed(run, ErrorClass::Refused, now)
                });
            }
            Action::StartRun { run, .. } if self.is_pausing() => {
                let left = self.pause_until.map_or(Duration::ZERO, |until| until - now);
                self.push(answered, node, NetEvent::UpstreamBusy(run, left));
            }
            Action::StartRun { run, pieces } => {
                self.requests += 1;
                let begins = *self.preparing_until.get_or_insert(now + self.prepare_time);
                if now < begins {
                    self.requests_while_preparing += 1;
                    self.push(times::SILENCE, node, NetEvent::UpstreamWorks(run));
                }
                let piece_time = self.crawls.pop().unwrap_or(self.upstream_piece_time);
                self.nodes[node]
                    .runs
                    .insert(run, (pieces, begins.max(now), piece_time));
            }
            Action::ReadBatch { run, count } if count > 1 => {
                for _ in 0..count {
                    self.ask_registry(node, Action::ReadBatch { run, count: 1 });
                }
            }
            Action::ReadBatch { run, .. } => {
                if let Some((pieces, free, piece_time)) = self.nodes[node].runs.get_mut(&run)
                    && pieces.count > 0
                {
                    let piece = pieces.first;
                    let halt = self.halt.filter(|(before, _)| *before == piece);
                    let at =
                        (*free).max(now) + *piece_time + halt.map_or(Duration::ZERO, |it| it.1);
                    *free = at;
                    *pieces = PieceRange {
                        first: PieceIndex(piece.0 + 1),
                        count: pieces.count - 1,
                    };
                    self.registry[piece.0 as usize] += 1;
                    self.push(at - now, node, NetEvent::UpstreamPiece(run, piece));
                }
            }
            Action::StopRun { run } => {
                self.nodes[node].runs.remove(&run);
            }
            _ => self.fallbacks += 1,
        }
    }
}
