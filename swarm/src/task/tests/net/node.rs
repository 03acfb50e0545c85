//! Delivers events to the toy network's nodes and executes their outputs.

use super::*;
use crate::holdings::QUARTERS_ALL;
use crate::home::swarm::ADVERTISERS;
use crate::node::NodeOutput;
use crate::wire::Call;
use darter_tracker::Mark;

const READER: ReaderId = ReaderId(1);

impl Net {
    pub(super) fn handle(&mut self, node: usize, event: NetEvent) {
        let (now, id) = (self.now, self.id);
        match event {
            NetEvent::Start => self.begin(node),
            NetEvent::Wake if self.nodes[node].wake > now => {}
            NetEvent::Wake => {
                // Clear the wake-up, so that the next one is scheduled even for the same instant.
                self.nodes[node].wake = now + Duration::from_secs(3600);
                self.nodes[node].core.handle_timeout(now);
            }
            NetEvent::Pulse => self.pulse(node),
            NetEvent::Said(from, message) if self.reaches(from, node) => {
                self.deliver(node, from, message)
            }
            NetEvent::Unanswered(by, number) => {
                let by = self.nodes[by].id;
                self.nodes[node]
                    .core
                    .handle_unanswered(by, &id, number, now);
            }
            NetEvent::SessionEnds(peer) if !self.reaches(node, peer) => {
                let peer = self.nodes[peer].id;
                self.nodes[node].core.handle_disconnected(peer, now);
            }
            NetEvent::Have(from, pieces) if self.reaches(from, node) => {
                let from = self.nodes[from].id;
                self.nodes[node].core.handle_have(from, &id, &pieces, now);
            }
            NetEvent::OriginBusy(run, left) => {
                self.tell(node, |task| {
                    task.handle_origin_failed(run, OriginFailure::Busy(left), now)
                });
            }
            NetEvent::OriginWhole(run) => {
                self.tell(node, |task| {
                    task.handle_origin_failed(run, OriginFailure::WholeOnly, now)
                });
            }
            NetEvent::OriginWorks(run) if self.preparing_until.is_some_and(|until| now < until) => {
                self.tell(node, |task| task.handle_origin_preparing(run, now));
                self.push(times::PULSE, node, NetEvent::OriginWorks(run));
            }
            NetEvent::OriginPiece(run, piece) => {
                self.tell(node, |task| task.handle_origin_piece(run, piece, now))
            }
            NetEvent::Lapse(ticket) => self.nodes[node].core.handle_turn_expired(ticket, now),
            NetEvent::Left(ticket) => self.nodes[node].core.handle_given(ticket, TRANSFER, now),
            NetEvent::Came(peer, piece) if self.reaches(peer, node) => {
                let NetNode { id: from, bad, .. } = self.nodes[peer];
                let core = &mut self.nodes[node].core;
                if bad == Some(Misbehaviour::Lies) {
                    core.handle_piece_failed(from, &id, piece, Some(ErrorKind::Mismatch), now);
                } else {
                    core.handle_piece(from, &id, piece, now);
                }
            }
            NetEvent::Gone(other) => {
                self.nodes[node].view.remove(&other);
                let gone = self.nodes[other].id;
                self.nodes[node].core.home().member_down(gone);
                self.reconsider_homes(node);
            }
            NetEvent::Come(other) => {
                self.nodes[node].view.insert(other);
                self.reconsider_homes(node);
            }
            // The event was lost in transit or is obsolete.
            _ => {}
        }
    }

    fn tell(&mut self, node: usize, tell: impl FnOnce(&mut Downloader)) {
        self.nodes[node].core.tell(&self.id, self.now, tell);
    }

    fn begin(&mut self, node: usize) {
        if self.nodes[node].absent {
            return;
        }
        let (ranked, have, seed) = (
            self.ranked(node),
            self.nodes[node].kept.clone(),
            self.rng.random(),
        );
        self.nodes[node]
            .core
            .begin((self.id, self.geometry), have, ranked, seed, self.now);
        self.nodes[node].read_at = self.now;
        self.push(times::PULSE, node, NetEvent::Pulse);
    }

    fn pulse(&mut self, node: usize) {
        let alive =
            |other: &usize| self.reaches(node, *other) && self.nodes[*other].frozen.is_none();
        let alive: BTreeSet<NodeId> = (0..self.nodes.len())
            .filter(alive)
            .map(|other| self.nodes[other].id)
            .collect();
        self.nodes[node]
            .core
            .handle_pulse(|peer| alive.contains(&peer), self.now);
        self.compare_homes(node);
        self.push(times::PULSE, node, NetEvent::Pulse);
    }

    fn compare_homes(&mut self, node: usize) {
        let (mut others, me) = (self.ranked(node), self.nodes[node].id);
        others.retain(|other| *other != me);
        self.nodes[node]
            .core
            .compare_homes(|_| others.clone(), self.now);
    }

    fn deliver(&mut self, node: usize, from: usize, message: NodeMessage) {
        let called = matches!(message, NodeMessage::Call(..));
        if matches!(&message, NodeMessage::Call(_, call) if matches!(**call, Call::Register(_))) {
            self.learn(node);
        }
        let from = self.nodes[from].id;
        self.nodes[node]
            .core
            .handle_message(from, self.id, message, self.now);
        if called {
            self.compare_homes(node);
        }
    }

    /// Gives a home the holders known from gossip.
    fn learn(&mut self, node: usize) {
        let known = |other: &usize| self.nodes[*other].alive && self.reaches(node, *other);
        let everybody: Vec<usize> = (0..self.nodes.len()).filter(known).collect();
        let done = |other: &usize| self.nodes[*other].done_at.is_some();
        let registered = |other: &usize| {
            self.task(*other)
                .is_some_and(|task| task.registered_home().is_some())
        };
        let whole = everybody
            .iter()
            .filter(|other| done(other))
            .take(ADVERTISERS)
            .chain(&self.presumed_holders);
        let getting = everybody
            .iter()
            .filter(|other| registered(other) && !done(other))
            .take(ADVERTISERS);
        let known = whole
            .map(|other| (other, QUARTERS_ALL))
            .chain(getting.map(|other| (other, 1)));
        let known: Vec<_> = known
            .map(|(other, quarters)| (self.nodes[*other].id, quarters, self.geometry))
            .collect();
        self.nodes[node].core.home().teach(self.id, known, self.now);
    }

    fn reconsider_homes(&mut self, node: usize) {
        let (ranked, members) = (self.ranked(node), self.ranked(node));
        self.nodes[node].core.handle_members(
            &self.id,
            ranked,
            |home| members.contains(&home),
            self.now,
        );
    }

    /// Advances a node's client and executes the node's outputs.
    pub(super) fn follow(&mut self, node: usize) {
        self.read(node);
        while let Some(output) = self.nodes[node].core.poll_output() {
            self.execute(node, output);
        }
        // Only the latest wake-up counts. Earlier ones are ignored.
        let Some(wake) = self.nodes[node].core.wake().map(|wake| wake.max(self.now)) else {
            return;
        };
        if std::mem::replace(&mut self.nodes[node].wake, wake) != wake {
            self.push(wake - self.now, node, NetEvent::Wake);
        }
    }

    fn read(&mut self, node: usize) {
        let (now, Some(have)) = (self.now, self.task(node).map(Downloader::have)) else {
            return;
        };
        let (next, complete) = (have.prefix(), have.is_full());
        let this = &mut self.nodes[node];
        if this.reader.replace(next) == Some(next) {
            return;
        }
        this.stall = this
            .stall
            .max(now - std::mem::replace(&mut this.read_at, now));
        if complete {
            this.done_at.get_or_insert(now - self.start);
            self.tell(node, |task| task.handle_reader_gone(READER, now));
        } else {
            self.tell(node, |task| {
                task.handle_reader(READER, PieceIndex(next), now)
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
            NodeOutput::Registry(_, action) => self.ask_registry(node, action),
            NodeOutput::Serve {
                ticket, to, piece, ..
            } => {
                self.nodes[node].uploads += 1;
                if self.nodes[node].bad != Some(Misbehaviour::Idles) {
                    self.push(TRANSFER, self.index(to), NetEvent::Came(node, piece));
                }
                self.push(TRANSFER, node, NetEvent::Left(ticket));
            }
            // Homes learn of finished nodes directly.
            NodeOutput::Announce(..) | NodeOutput::Stop(_) => {}
        }
    }

    fn send(&mut self, node: usize, to: usize, mut message: NodeMessage) {
        if let NodeMessage::Call(_, call) = &mut message
            && let Call::PullPiece(request) = &mut **call
            && request.can_fetch
            && self
                .refuses_from
                .is_some_and(|end| self.now + WARNING >= end)
        {
            Mark::Last.put(&mut request.lacking);
        }
        if let Some(number) = message.awaited() {
            let fails = if matches!(message, NodeMessage::Offer(..)) {
                CONNECT_TIMEOUT
            } else {
                CALL_TIMEOUT
            };
            self.push(fails, node, NetEvent::Unanswered(to, number));
        }
        if let NodeMessage::Turn(ticket, _) = message {
            self.push(times::GONE, node, NetEvent::Lapse(ticket));
        }
        self.push(self.wire, to, NetEvent::Said(node, message));
    }

    fn ask_registry(&mut self, node: usize, action: Action) {
        let (now, answered) = (self.now, self.wire * 2);
        match action {
            Action::Fetch { run, pieces }
                if self.whole_only && pieces.count < self.geometry.pieces() =>
            {
                self.failed_range_requests += 1;
                self.push(answered, node, NetEvent::OriginWhole(run));
            }
            Action::Fetch { run, .. }
                if self.registry_refuses.contains(&node)
                    || self.refuses_from.is_some_and(|end| now >= end) =>
            {
                self.tell(node, |task| {
                    task.handle_origin_failed(run, OriginFailure::Refused, now)
                });
            }
            Action::Fetch { run, .. } if self.is_pausing() => {
                let left = self.pause_until.map_or(Duration::ZERO, |until| until - now);
                self.push(answered, node, NetEvent::OriginBusy(run, left));
            }
            Action::Fetch { run, pieces } => {
                self.requests += 1;
                let begins = *self.preparing_until.get_or_insert(now + self.prepare_time);
                if now < begins {
                    self.requests_while_preparing += 1;
                    self.push(times::SILENCE, node, NetEvent::OriginWorks(run));
                }
                self.nodes[node].runs.insert(run, (pieces, begins.max(now)));
            }
            Action::ReadOn { run } => {
                if let Some((pieces, free)) = self.nodes[node].runs.get_mut(&run)
                    && pieces.count > 0
                {
                    let (at, piece) = ((*free).max(now) + ORIGIN, pieces.first);
                    *free = at;
                    *pieces = PieceRange {
                        first: PieceIndex(piece.0 + 1),
                        count: pieces.count - 1,
                    };
                    self.registry[piece.0 as usize] += 1;
                    self.push(at - now, node, NetEvent::OriginPiece(run, piece));
                }
            }
            Action::Stop { run } => {
                self.nodes[node].runs.remove(&run);
            }
            _ => self.fallbacks += 1,
        }
    }
}
