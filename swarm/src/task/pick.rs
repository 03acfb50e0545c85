//! Whom to ask for a turn, and which piece to take when it comes: the first of the blob if a reader waits for it; else what its holder
//! names because nobody else has it; else what a reader has waited for, so that clients stream; else the rarest, at random, or in order
//! where all neighbours have it.
//!
//! Every neighbour with a wanted piece is asked for a turn. Once a turn has come for which this node had no room, only two are asked
//! for each place that becomes free. The piece is chosen when the turn comes, by what is wanted then: nothing waits for a busy
//! neighbour that another could give.

use std::borrow::Cow;
use std::time::Instant;

use darter_tracker::{Bitmap, ErrorKind, NodeId, PieceIndex};
use rand::RngExt as _;
use rand::seq::SliceRandom as _;

use super::neighbour::PIPELINE;
use super::{Action, Neighbour, Task, Waiting};

/// Turns that are asked for when there is room for one more piece. One of two peers is likely to be free soon.
const ASKS_PER_PLACE: usize = 2;

/// Requests for turns, beside what each neighbour owes.
#[derive(Debug, Default)]
pub(super) struct Questions {
    /// None is made, because this node has no room for what a turn would bring.
    pub(super) starved: bool,
    /// Those for which there is room, and which nobody answers: others are asked.
    pub(super) unanswered: usize,
}

impl Task {
    /// A peer offers the turn that it was asked for. Returns the piece to take, to be answered with [`Self::handle_piece`] or
    /// [`Self::handle_piece_failed`]; with `None` the turn is left to others.
    ///
    /// `room` says whether [`crate::intake`] has a place for a piece. Without one no turn is asked for until [`Self::handle_room`]. The
    /// peer may have `named` a piece that only it has. Earlier actions have to be carried out before: one of them may
    /// cancel the same piece.
    #[must_use]
    pub fn handle_turn(
        &mut self,
        peer: NodeId,
        named: Option<PieceIndex>,
        room: bool,
        now: Instant,
    ) -> Option<PieceIndex> {
        let neighbour = self.neighbours.get_mut(&peer)?;
        let _ = neighbour.heard(now);
        if !neighbour.leave_line() || self.is_complete() {
            return None;
        }
        let piece = self.use_turn(peer, named, room, now);
        self.drive_request(peer, now);
        piece
    }

    /// Whether [`Self::handle_room`] is waited for.
    #[must_use]
    pub fn is_starved(&self) -> bool {
        self.questions.starved
    }

    /// This node has room for one more piece; tells whether anybody is asked for one. Of the pulls that wait for room one is told
    /// at a time, and the next if it has no use for it.
    pub fn handle_room(&mut self, now: Instant) -> bool {
        self.is_starved() && self.ask_for_room(ASKS_PER_PLACE, now)
    }

    /// A peer offers no turn. `kind` is `None` if it merely has too many others.
    pub fn handle_turn_failed(&mut self, peer: NodeId, kind: Option<ErrorKind>, now: Instant) {
        let Some(neighbour) = self.neighbours.get_mut(&peer) else {
            return;
        };
        if !neighbour.fail_turn(kind, now, &mut self.rng) {
            return;
        }
        self.questions.unanswered += 1;
        if let Some(kind) = kind {
            if kind != ErrorKind::Unreachable {
                self.forget_offers(peer);
            }
            self.blame(peer, Vec::new(), kind);
        }
        self.advance(now);
    }

    /// Gives up what is past its deadline. A node that is late itself gives it up without blaming anybody.
    pub(super) fn expire_requests(&mut self, now: Instant) {
        let mut overdue: Vec<(NodeId, Option<PieceIndex>, bool)> = Vec::new();
        for (peer, neighbour) in self
            .neighbours
            .iter()
            .filter(|(_, neighbour)| !neighbour.owes_nothing())
        {
            overdue.extend(
                neighbour
                    .overdue(now)
                    .into_iter()
                    .map(|(piece, silent)| (*peer, Some(piece), silent)),
            );
            if neighbour.line_is_dead(now) {
                overdue.push((*peer, None, true));
            }
        }
        for (peer, piece, silent) in overdue {
            let kind = self.may_judge(now).then_some(if silent {
                ErrorKind::Silent
            } else {
                ErrorKind::Unreachable
            });
            let Some(neighbour) = self.neighbours.get_mut(&peer) else {
                continue;
            };
            let last = neighbour.silent_since().filter(|_| silent);
            match piece {
                Some(piece) => {
                    neighbour.fail(piece, kind, now, &mut self.rng);
                    self.actions.push_back(Action::Cancel { peer, piece });
                    self.want_again(piece);
                }
                None => {
                    neighbour.fail_turn(kind, now, &mut self.rng);
                    self.questions.unanswered += 1;
                    self.actions.push_back(Action::Decline { peer });
                }
            }
            if let Some(last) = last {
                self.patience.give_up(peer, last, now);
            }
            // A peer that is merely slow is of use to others.
            if let Some(kind) = kind.filter(|_| silent) {
                let pieces = piece.map(|first| darter_tracker::PieceRange { first, count: 1 });
                self.blame(peer, pieces.into_iter().collect(), kind);
            }
        }
    }

    /// Asks everybody for a turn who offers something that is wanted, unless what comes would find no room.
    pub(super) fn drive_requests(&mut self, now: Instant) {
        let unanswered = std::mem::take(&mut self.questions.unanswered);
        if self.is_complete() {
            return;
        }
        let ask = if self.is_starved() {
            self.in_order_of_need(now)
                .into_iter()
                .take(unanswered)
                .collect()
        } else {
            self.askable(&self.wanted(), now)
        };
        ask.into_iter().for_each(|peer| self.ask(peer, now));
    }

    /// Asks this number of neighbours for turns; tells whether there was any to ask.
    fn ask_for_room(&mut self, most: usize, now: Instant) -> bool {
        let mut askable = self.in_order_of_need(now);
        self.questions.starved = askable.len() > most;
        askable.truncate(most);
        askable.iter().for_each(|peer| self.ask(*peer, now));
        !askable.is_empty()
    }

    /// Those who may be asked for a turn: who can give what a reader waits for, then the others, at random.
    fn in_order_of_need(&mut self, now: Instant) -> Vec<NodeId> {
        let wanted = self.wanted();
        let due = |waiting: &&Waiting| {
            now.saturating_duration_since(waiting.since) >= self.tuning.reader_patience
        };
        let awaited = self
            .readers
            .waiting
            .values()
            .filter(due)
            .map(|waiting| waiting.piece);
        let awaited: Vec<PieceIndex> = awaited.filter(|piece| wanted.contains(*piece)).collect();
        let gives = |peer: &NodeId| {
            self.neighbours
                .get(peer)
                .is_some_and(|peer| peer.gives_any(&awaited))
        };
        let (mut order, mut others): (Vec<_>, Vec<_>) =
            self.askable(&wanted, now).into_iter().partition(gives);
        order.shuffle(&mut self.rng);
        others.shuffle(&mut self.rng);
        order.append(&mut others);
        order
    }

    /// Those who offer something that is wanted and are not asked for a turn yet.
    fn askable(&self, wanted: &Bitmap, now: Instant) -> Vec<NodeId> {
        if self.readers.background && self.in_flight() >= PIPELINE {
            return Vec::new();
        }
        let useful = |neighbour: &Neighbour| neighbour.ready(now) && neighbour.offers_any(wanted);
        self.neighbours
            .iter()
            .filter(|(_, neighbour)| useful(neighbour))
            .map(|(peer, _)| *peer)
            .collect()
    }

    /// Asks one neighbour for a turn, if it offers something that is wanted.
    pub(super) fn drive_request(&mut self, peer: NodeId, now: Instant) {
        if self.readers.background && self.in_flight() >= PIPELINE {
            return;
        }
        let useful =
            |neighbour: &Neighbour| neighbour.ready(now) && neighbour.offers_any(&self.wanted());
        if !self.is_complete()
            && !self.is_starved()
            && self.neighbours.get(&peer).is_some_and(useful)
        {
            self.ask(peer, now);
        }
    }

    /// Asks a neighbour for a turn.
    pub(super) fn ask(&mut self, peer: NodeId, now: Instant) {
        let Some(neighbour) = self.neighbours.get_mut(&peer) else {
            return;
        };
        let judged = neighbour.line_up(now);
        self.alarm.sooner(judged);
        self.actions.push_back(Action::Ask { peer });
    }

    /// The piece that is best to have now, noted as asked of `peer`.
    fn use_turn(
        &mut self,
        peer: NodeId,
        named: Option<PieceIndex>,
        room: bool,
        now: Instant,
    ) -> Option<PieceIndex> {
        if !room {
            self.questions.starved = true;
            return None;
        }
        if self.readers.background && self.in_flight() >= PIPELINE {
            return None;
        }
        let piece = self.choose(peer, named, now)?;
        let judged =
            self.neighbours
                .get_mut(&peer)?
                .ask(piece, self.geometry.piece_length(piece), now);
        self.pieces.asked(piece);
        self.alarm.sooner(judged);
        Some(piece)
    }

    /// Pieces that neighbours were asked for.
    fn in_flight(&self) -> usize {
        self.neighbours
            .values()
            .map(|neighbour| neighbour.requested().count())
            .sum()
    }

    /// The piece to take from `peer`, if it has one that is wanted.
    fn choose(
        &mut self,
        peer: NodeId,
        named: Option<PieceIndex>,
        now: Instant,
    ) -> Option<PieceIndex> {
        let wanted = self.wanted().into_owned();
        let neighbour = self.neighbours.get(&peer)?;
        let only_there = |piece: &PieceIndex| {
            wanted.contains(*piece) && neighbour.has(*piece) && self.pieces.offers(*piece) == 1
        };
        let named = named.filter(only_there);
        // Nobody can begin to read without the first piece; when it comes its holder has nothing else yet.
        let awaited = self
            .awaited(peer, &wanted, now)
            .filter(|piece| named.is_none() || piece.0 == 0);
        awaited.or(named).or_else(|| self.rarest(peer, &wanted))
    }

    /// What readers want and is neither held nor on its way.
    pub(super) fn wanted(&self) -> Cow<'_, Bitmap> {
        if self.origin.idle() && self.pieces.unwanted().is_none() {
            return Cow::Borrowed(self.pieces.unasked());
        }
        let mut wanted = self.pieces.unasked().clone();
        if let Some(unwanted) = self.pieces.unwanted() {
            wanted.remove_all(unwanted);
        }
        for piece in self.origin.covered() {
            wanted.remove(piece);
        }
        Cow::Owned(wanted)
    }

    /// A piece that was asked of a peer, and that it does not give, is wanted again unless another was asked as well.
    pub(super) fn want_again(&mut self, piece: PieceIndex) {
        if !self
            .neighbours
            .values()
            .any(|neighbour| neighbour.asked(piece))
        {
            self.pieces.given_up(piece);
        }
    }

    /// Whether a piece is on its way, from the registry or from a peer.
    pub(super) fn coming(&self, piece: PieceIndex) -> bool {
        self.origin.covers(piece)
            || self
                .neighbours
                .values()
                .any(|neighbour| neighbour.asked(piece))
    }

    /// What a reader has waited for long enough.
    fn awaited(&self, peer: NodeId, wanted: &Bitmap, now: Instant) -> Option<PieceIndex> {
        let neighbour = self.neighbours.get(&peer)?;
        let due = |waiting: &&Waiting| {
            now.saturating_duration_since(waiting.since) >= self.tuning.reader_patience
        };
        let waiting = self
            .readers
            .waiting
            .values()
            .filter(due)
            .map(|waiting| waiting.piece);
        waiting
            .filter(|piece| wanted.contains(*piece) && neighbour.has(*piece))
            .min()
    }

    fn rarest(&mut self, peer: NodeId, wanted: &Bitmap) -> Option<PieceIndex> {
        let neighbour = self.neighbours.get(&peer)?;
        let all = self
            .neighbours
            .values()
            .filter(|neighbour| neighbour.is_up())
            .count() as u32;
        let read = self
            .readers
            .waiting
            .values()
            .map(|waiting| waiting.piece.0)
            .min()
            .unwrap_or_default();
        let mut best: Option<(u32, u32, PieceIndex)> = None;
        for piece in neighbour.offers(wanted) {
            let holders = self.pieces.offers(piece);
            if best.is_some_and(|(fewest, ..)| holders > fewest) {
                continue;
            }
            // What all have nobody waits to get from here: then it comes as it is read.
            let order = if holders >= all {
                piece.0.wrapping_sub(read)
            } else {
                self.rng.random()
            };
            if best.is_none_or(|(fewest, lowest, _)| (holders, order) < (fewest, lowest)) {
                best = Some((holders, order, piece));
            }
        }
        best.map(|(.., piece)| piece)
    }
}
