//! When a waiting reader gets its piece from the registry.
//!
//! Everything that waits on a peer has a budget; when it is spent, the registry serves the piece that the reader needs
//! next, as an urgent lease from the home or, if no home answers, on this node's own decision. Waiting for a lease that
//! makes progress is no stall: the home says so by answering Wait.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use darter_tracker::{ErrorKind, NodeId, PieceIndex, PieceRange};

use super::{Action, Fallback, Task, Waiting};
use crate::times;
use crate::tuning::{PIECES_BEFORE, Tuning};

/// The pieces that readers wait for though somebody offers them.
#[derive(Debug, Default)]
pub(super) struct Stranded {
    /// Since when.
    since: BTreeMap<PieceIndex, Instant>,
    /// How long a piece takes that is on its way, if that is known yet.
    piece_time: Option<Duration>,
}

impl Stranded {
    /// A piece has come that was on its way for so long.
    pub(super) fn came(&mut self, took: Duration) {
        self.piece_time = Some(self.piece_time.map_or(took, |usual| (usual * 7 + took) / 8));
    }

    /// How long a reader waits for such a piece.
    fn longest(&self, tuning: &Tuning) -> Duration {
        let queue = self
            .piece_time
            .map_or(tuning.withheld * 2, |usual| usual * PIECES_BEFORE);
        queue.max(tuning.withheld)
    }

    /// Those that are waited for now; returns the ones that have been for too long, whose time begins again.
    fn look(
        &mut self,
        awaited: impl Iterator<Item = PieceIndex>,
        tuning: &Tuning,
        now: Instant,
    ) -> Vec<PieceIndex> {
        let (before, longest) = (std::mem::take(&mut self.since), self.longest(tuning));
        self.since = awaited
            .map(|piece| (piece, before.get(&piece).copied().unwrap_or(now)))
            .collect();
        let overdue = self
            .since
            .iter_mut()
            .filter(|(_, since)| now.saturating_duration_since(**since) >= longest);
        let begin_again = |(piece, since): (&PieceIndex, &mut Instant)| {
            *since = now;
            *piece
        };
        overdue.map(begin_again).collect()
    }

    /// When the first of them has been waited for too long.
    pub(super) fn deadline(&self, tuning: &Tuning) -> Option<Instant> {
        self.since
            .values()
            .min()
            .map(|since| *since + self.longest(tuning))
    }
}

/// What is done for a reader now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// It has the piece, or somebody is about to deliver it.
    Nothing,
    /// Nobody delivers, but a home answers: ask it for an urgent lease.
    Urgent,
    /// Nobody delivers and no home answers: go to the registry.
    Alone,
}

/// When a reader that waits since `since` may need something else.
pub(super) fn deadline(since: Instant, now: Instant) -> Option<Instant> {
    Some(since + times::SILENCE).filter(|at| *at > now)
}

impl Task {
    /// What a reader needs that it does not get.
    fn need(&self, waiting: &Waiting, now: Instant) -> Need {
        let piece = waiting.piece;
        let patient = now.saturating_duration_since(waiting.since) < times::SILENCE;
        if patient
            || self.pieces.held().contains(piece)
            || self.coming(piece)
            || !self.may_judge(now)
        {
            return Need::Nothing;
        }
        if self.link.silent(&self.patience, now) {
            Need::Alone
        } else {
            Need::Urgent
        }
    }

    /// The piece to ask the home for as urgent: not one that a peer can give whom it has just named.
    pub(super) fn urgent(&self, now: Instant) -> Option<PieceIndex> {
        let urgent = |waiting: &&Waiting| {
            self.need(waiting, now) == Need::Urgent
                && !(self
                    .link
                    .pulls
                    .told_of(waiting.piece, self.tuning.named_pause, now)
                    && self.offered(waiting.piece, now))
        };
        self.waiting()
            .iter()
            .find(urgent)
            .map(|waiting| waiting.piece)
    }

    /// Whether somebody offers `piece` who has not failed.
    fn offered(&self, piece: PieceIndex, now: Instant) -> bool {
        self.neighbours
            .values()
            .any(|neighbour| neighbour.has(piece) && !neighbour.paused(now))
    }

    /// What is waited for and not held, once however many readers do, as long as the first of them.
    fn waiting(&self) -> Vec<Waiting> {
        let mut first: BTreeMap<PieceIndex, Instant> = BTreeMap::new();
        for waiting in self
            .readers
            .waiting
            .values()
            .filter(|waiting| !self.pieces.held().contains(waiting.piece))
        {
            let since = first.entry(waiting.piece).or_insert(waiting.since);
            *since = waiting.since.min(*since);
        }
        first
            .into_iter()
            .map(|(piece, since)| Waiting { piece, since })
            .collect()
    }

    /// Does what readers need at once.
    pub(super) fn drive_fallback(&mut self, now: Instant) {
        if self.link.homeless() {
            return self.fetch_all(now);
        }
        self.give_up_the_idle(now);
        for waiting in self.waiting() {
            match self.need(&waiting, now) {
                Need::Nothing | Need::Urgent => {}
                Need::Alone => self.go_alone(waiting.piece, now),
            }
        }
    }

    /// Complains where a reader has waited too long for what is offered. Whoever is named after that has as long.
    fn give_up_the_idle(&mut self, now: Instant) {
        if !self.may_judge(now) {
            return;
        }
        let mut awaited: Vec<PieceIndex> = self
            .waiting()
            .into_iter()
            .map(|waiting| waiting.piece)
            .collect();
        awaited.retain(|piece| self.pieces.offers(*piece) > 0);
        for piece in self.stranded.look(awaited.into_iter(), &self.tuning, now) {
            self.complain(piece, now);
        }
    }

    /// Gives up those who keep a reader waiting for `piece`: what they offer counts again when the home names them.
    fn complain(&mut self, piece: PieceIndex, now: Instant) {
        for peer in self.idle(piece, now) {
            let Some(neighbour) = self.neighbours.get_mut(&peer) else {
                continue;
            };
            if neighbour.fail_turn(Some(ErrorKind::Unreachable), now, &mut self.rng) {
                self.questions.unanswered += 1;
                self.actions.push_back(Action::Decline { peer });
            }
            let asked: Vec<PieceIndex> = neighbour.requested().collect();
            for asked in &asked {
                neighbour.fail(*asked, Some(ErrorKind::Unreachable), now, &mut self.rng);
                self.actions.push_back(Action::Cancel {
                    peer,
                    piece: *asked,
                });
            }
            for asked in asked {
                self.want_again(asked);
            }
            let offered = self.forget_offers(peer);
            if self.link.registered_home() == Some(peer) {
                // A home does not avoid itself: what it does not give is off its list, and lent.
                let missing = offered
                    .into_iter()
                    .filter(|piece| !self.pieces.held().contains(*piece));
                let pieces = PieceRange::gather(missing);
                self.blame(peer, pieces, ErrorKind::NotFound);
            } else {
                self.blame(
                    peer,
                    vec![PieceRange {
                        first: piece,
                        count: 1,
                    }],
                    ErrorKind::Unreachable,
                );
            }
        }
    }

    /// The peers that have owed `piece` for at least half of the time that a reader waits; if it was asked of nobody, those that have
    /// owed a turn for as long. Whoever has had the piece for a moment only is not to blame. If there are none, all that offer it.
    fn idle(&self, piece: PieceIndex, now: Instant) -> Vec<NodeId> {
        let before = now.checked_sub(self.stranded.longest(&self.tuning) / 2);
        let asked = self
            .neighbours
            .values()
            .any(|neighbour| neighbour.asked(piece));
        let (mut idle, mut offering) = (Vec::new(), Vec::new());
        for (peer, neighbour) in self
            .neighbours
            .iter()
            .filter(|(_, neighbour)| neighbour.has(piece))
        {
            offering.push(*peer);
            let owes = if asked {
                neighbour.asked_since(piece)
            } else {
                neighbour.in_line_since()
            };
            if owes.is_some_and(|since| Some(since) <= before) {
                idle.push(*peer);
            }
        }
        if idle.is_empty() { offering } else { idle }
    }

    /// Fetches `piece` without a lease, while no home answers. Each further one costs the reader its wait: a home that freezes must not
    /// make every member fetch everything. It does not last, since a node that reaches no other home is its own.
    fn go_alone(&mut self, piece: PieceIndex, now: Instant) {
        if !self.origin.may_ask(now) || self.origin.whole_only() {
            return;
        }
        let why = if self.is_offered(piece) {
            Fallback::PeersSlow
        } else {
            Fallback::HomeSilent
        };
        self.actions.push_back(Action::CountFallback(why));
        let actions = self.origin.start(
            None,
            PieceRange {
                first: piece,
                count: 1,
            },
            now,
        );
        self.actions.extend(actions);
    }

    /// Without any home, what is missing is fetched run by run, from where a reader waits or from the first gap on.
    fn fetch_all(&mut self, now: Instant) {
        if !self.origin.idle() || !self.origin.may_ask(now) {
            return;
        }
        if self.origin.whole_only() {
            return self.fetch_whole(now);
        }
        let awaited = self.waiting().first().map(|waiting| waiting.piece);
        let Some(first) = awaited.or_else(|| {
            self.pieces
                .held()
                .missing()
                .find(|piece| self.wants(*piece))
        }) else {
            return;
        };
        let lacks = |piece: &u32| {
            !self.pieces.held().contains(PieceIndex(*piece)) && self.wants(PieceIndex(*piece))
        };
        let gap = (first.0..self.geometry.pieces()).take_while(lacks);
        let pieces = PieceRange {
            first,
            count: gap.count() as u32,
        };
        let actions = self.origin.start(None, pieces, now);
        self.actions.extend(actions);
    }

    fn fetch_whole(&mut self, now: Instant) {
        let actions = self.origin.start_whole(self.geometry.pieces(), now);
        self.actions.extend(actions);
    }
}
