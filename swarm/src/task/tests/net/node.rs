//! Delivers events to the toy network's nodes and executes their outputs.

use super::*;
use crate::holdings::QUARTERS_ALL;
use crate::home::swarm::ADVERTISERS;
use crate::node::Output;
use crate::wire::Call;
use darter_tracker::Mark;

const READER: ReaderId = ReaderId(1);

impl Net {
    pub(super) fn handle(&mut self, node: usize, event: Event) {
        let (now, id) = (self.now, self.id);
        match event {
            Event::Start => self.begin(node),
            Event::Wake if self.nodes[node].wake > now => {}
            Event::Wake => {
                // Clear the wake-up, so that the next one is scheduled even for the same instant.
                self.nodes[node].wake = now + Duration::from_secs(3600);
                self.nodes[node].core.handle_timeout(now);
            }
            Event::Pulse => self.pulse(node),
            Event::Said(from, message) if self.reaches(from, node) => {
                self.said(node, from, message)
            }
            Event::Unanswered(by, number) => {
                let by = self.nodes[by].id;
                self.nodes[node]
                    .core
                    .handle_unanswered(by, &id, number, now);
            }
            Event::SessionEnds(peer) if !self.reaches(node, peer) => {
                let peer = self.nodes[peer].id;
                self.nodes[node].core.handle_parted(peer, now);
            }
            Event::Have(from, pieces) if self.reaches(from, node) => {
                let from = self.nodes[from].id;
                self.nodes[node].core.handle_have(from, &id, &pieces, now);
            }
            Event::OriginBusy(run, left) => {
                self.tell(node, |task| {
                    task.handle_origin_failed(run, OriginFailure::Busy(left), now)
                });
            }
            Event::OriginWhole(run) => {
                self.tell(node, |task| {
                    task.handle_origin_failed(run, OriginFailure::WholeOnly, now)
                });
            }
            Event::OriginWorks(run) if self.works_until.is_some_and(|until| now < until) => {
                self.tell(node, |task| task.handle_origin_works(run, now));
                self.push(times::PULSE, node, Event::OriginWorks(run));
            }
            Event::OriginPiece(run, piece) => {
                self.tell(node, |task| task.handle_origin_piece(run, piece, now))
            }
            Event::Lapse(ticket) => self.nodes[node].core.handle_lapsed(ticket, now),
            Event::Left(ticket) => self.nodes[node].core.handle_given(ticket, TRANSFER, now),
            Event::Came(peer, piece) if self.reaches(peer, node) => {
                let Node { id: from, bad, .. } = self.nodes[peer];
                let core = &mut self.nodes[node].core;
                if bad == Some(Bad::Lies) {
                    core.handle_piece_failed(from, &id, piece, Some(ErrorKind::Mismatch), now);
                } else {
                    core.handle_piece(from, &id, piece, now);
                }
            }
            Event::Gone(other) => {
                self.nodes[node].view.remove(&other);
                let gone = self.nodes[other].id;
                self.nodes[node].core.home().member_down(gone);
                self.reconsider_homes(node);
            }
            Event::Come(other) => {
                self.nodes[node].view.insert(other);
                self.reconsider_homes(node);
            }
            // The event was lost in transit or is obsolete.
            _ => {}
        }
    }

    fn tell(&mut self, node: usize, tell: impl FnOnce(&mut Task)) {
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
        self.push(times::PULSE, node, Event::Pulse);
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
        self.push(times::PULSE, node, Event::Pulse);
    }

    fn compare_homes(&mut self, node: usize) {
        let (mut others, me) = (self.ranked(node), self.nodes[node].id);
        others.retain(|other| *other != me);
        self.nodes[node]
            .core
            .compare_homes(|_| others.clone(), self.now);
    }

    fn said(&mut self, node: usize, from: usize, message: Message) {
        let called = matches!(message, Message::Call(..));
        if matches!(&message, Message::Call(_, call) if matches!(**call, Call::Register(_))) {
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
            .chain(&self.believed);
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
            self.carry_out(node, output);
        }
        // Only the latest wake-up counts. Earlier ones are ignored.
        let Some(wake) = self.nodes[node].core.wake().map(|wake| wake.max(self.now)) else {
            return;
        };
        if std::mem::replace(&mut self.nodes[node].wake, wake) != wake {
            self.push(wake - self.now, node, Event::Wake);
        }
    }

    fn read(&mut self, node: usize) {
        let (now, Some(have)) = (self.now, self.task(node).map(Task::have)) else {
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
    fn rests(&mut self) -> bool {
        if let Some(rest) = self.rest.take() {
            self.rest_until = Some(self.now + rest);
            self.asked_in_rest.clear();
            return true;
        }
        let Some(until) = self.rest_until.filter(|until| self.now < *until) else {
            return false;
        };
        self.asked_in_rest.push(until - self.now);
        true
    }

    fn carry_out(&mut self, node: usize, output: Output) {
        match output {
            Output::Send { to, message, .. } => self.say(node, self.index(to), message),
            Output::Have { peers, pieces, .. } => {
                for peer in peers {
                    if !(self.loses_news && self.rng.random::<bool>()) {
                        self.push(
                            self.wire,
                            self.index(peer),
                            Event::Have(node, pieces.clone()),
                        );
                    }
                }
            }
            Output::Registry(_, action) => self.ask_registry(node, action),
            Output::Serve {
                ticket, to, piece, ..
            } => {
                self.nodes[node].gave += 1;
                if self.nodes[node].bad != Some(Bad::Idles) {
                    self.push(TRANSFER, self.index(to), Event::Came(node, piece));
                }
                self.push(TRANSFER, node, Event::Left(ticket));
            }
            // Homes learn of finished nodes directly.
            Output::Announce(..) | Output::Stop(_) => {}
        }
    }

    fn say(&mut self, node: usize, to: usize, mut message: Message) {
        if let Message::Call(_, call) = &mut message
            && let Call::PullPiece(request) = &mut **call
            && request.can_fetch
            && self
                .refuses_from
                .is_some_and(|end| self.now + WARNING >= end)
        {
            Mark::Last.put(&mut request.lacking);
        }
        if let Some(number) = message.awaited() {
            let fails = if matches!(message, Message::Offer(..)) {
                CONNECT_FAILS
            } else {
                CALL_FAILS
            };
            self.push(fails, node, Event::Unanswered(to, number));
        }
        if let Message::Turn(ticket, _) = message {
            self.push(times::GONE, node, Event::Lapse(ticket));
        }
        self.push(self.wire, to, Event::Said(node, message));
    }

    fn ask_registry(&mut self, node: usize, action: Action) {
        let (now, answered) = (self.now, self.wire * 2);
        match action {
            Action::Fetch { run, pieces }
                if self.whole_only && pieces.count < self.geometry.pieces() =>
            {
                self.vain += 1;
                self.push(answered, node, Event::OriginWhole(run));
            }
            Action::Fetch { run, .. }
                if self.registry_refuses.contains(&node)
                    || self.refuses_from.is_some_and(|end| now >= end) =>
            {
                self.tell(node, |task| {
                    task.handle_origin_failed(run, OriginFailure::Refused, now)
                });
            }
            Action::Fetch { run, .. } if self.rests() => {
                let left = self.rest_until.map_or(Duration::ZERO, |until| until - now);
                self.push(answered, node, Event::OriginBusy(run, left));
            }
            Action::Fetch { run, pieces } => {
                self.requests += 1;
                let begins = *self.works_until.get_or_insert(now + self.works);
                if now < begins {
                    self.asked_at_work += 1;
                    self.push(times::SILENCE, node, Event::OriginWorks(run));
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
                    self.push(at - now, node, Event::OriginPiece(run, piece));
                }
            }
            Action::Stop { run } => {
                self.nodes[node].runs.remove(&run);
            }
            _ => self.fallbacks += 1,
        }
    }
}
