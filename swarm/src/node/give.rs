//! The upload side of a node: its peers' turns and the pieces sent on them.

use std::time::{Duration, Instant};

use darter_tracker::{ErrorKind, NodeId, PieceIndex, TaskId};

use super::Node;
use super::message::{NodeMessage, NodeOutput};
use crate::upload::{Ticket, UploadStep};

/// A turn that is queued, offered or in use.
#[derive(Debug)]
pub(super) struct UploadTurn {
    to: NodeId,
    task: TaskId,
    offered: Option<Instant>,
    piece: Option<PieceIndex>,
    served: bool,
}

impl Node {
    /// Handles a peer's request for a turn.
    pub(super) fn handle_ask(&mut self, id: TaskId, from: NodeId, holds: u32, now: Instant) {
        if self.held(&id).is_none() {
            return self.send(from, id, NodeMessage::NoTurn(Some(ErrorKind::NotFound)));
        }
        let Some((ticket, steps)) = self.uploads.request(id, from, holds) else {
            return self.send(from, id, NodeMessage::NoTurn(None));
        };
        self.turns.insert(
            ticket,
            UploadTurn {
                to: from,
                task: id,
                offered: None,
                piece: None,
                served: false,
            },
        );
        self.run_steps(steps, now);
    }

    fn run_steps(&mut self, steps: Vec<UploadStep>, now: Instant) {
        for step in steps {
            let (UploadStep::Offer(ticket) | UploadStep::Serve(ticket)) = step;
            let Some(turn) = self.turns.get_mut(&ticket) else {
                continue;
            };
            let (to, task) = (turn.to, turn.task);
            if let (UploadStep::Serve(_), Some(piece)) = (step, turn.piece) {
                turn.served = true;
                self.outputs.push_back(NodeOutput::Serve {
                    ticket,
                    to,
                    task,
                    piece,
                });
            } else {
                turn.offered = Some(now);
                let suggested = self.suggest_piece(&task, ticket);
                self.send(to, task, NodeMessage::Turn(ticket, suggested));
            }
        }
    }

    /// Returns the piece to suggest with a turn.
    fn suggest_piece(&mut self, id: &TaskId, ticket: Ticket) -> Option<PieceIndex> {
        if let Some(pull) = self
            .find(id)
            .filter(|pull| !self.downloader(*pull).is_complete())
        {
            let active = &mut self.pulls[pull];
            active.unshared.set(active.pull.task.unshared());
            return active.unshared.name();
        }
        let have = self.held(id)?.1.clone();
        self.uploads.name(ticket, &have)
    }

    pub(super) fn handle_take(
        &mut self,
        id: TaskId,
        from: NodeId,
        ticket: Ticket,
        piece: PieceIndex,
        now: Instant,
    ) {
        let Some((geometry, have)) = self.held(&id) else {
            return;
        };
        let (bytes, held) = (geometry.piece_size().bytes(), have.contains(piece));
        match self.turns.get_mut(&ticket) {
            Some(turn) if held => {
                turn.piece = Some(piece);
                let after = turn.offered.map_or(Duration::ZERO, |offered| now - offered);
                let steps = self.uploads.take(ticket, piece, bytes, after);
                self.run_steps(steps, now);
            }
            _ => {
                self.end_turn(ticket, now);
                let kind = if held {
                    None
                } else {
                    Some(ErrorKind::NotFound)
                };
                self.send(from, id, NodeMessage::NoPiece(piece, kind));
            }
        }
    }

    /// Handles an upload that completed in `duration`.
    pub fn handle_given(&mut self, ticket: Ticket, duration: Duration, now: Instant) {
        let Some(turn) = self.turns.get_mut(&ticket) else {
            return;
        };
        turn.served = false;
        let (id, Some(piece)) = (turn.task, turn.piece) else {
            return;
        };
        let Some((geometry, _)) = self.held(&id) else {
            return;
        };
        self.uploads.gave(
            geometry.piece_length(piece),
            duration,
            self.intake.rate(now),
        );
        self.intake.widen(self.uploads.answer(), now);
        self.offer_free_slots(now);
        self.end_turn(ticket, now);
        self.tell(&id, now, |task| task.handle_uploaded(piece, now));
    }

    /// Call this [`crate::times::GONE`] after offering a turn. An unanswered turn goes to another
    /// peer.
    pub fn handle_turn_expired(&mut self, ticket: Ticket, now: Instant) {
        if self
            .turns
            .get(&ticket)
            .is_some_and(|turn| turn.piece.is_none())
        {
            self.end_turn(ticket, now);
        }
    }

    /// Ends the turns of silent peers.
    pub fn abandon(&mut self, silent: impl Fn(NodeId) -> bool, now: Instant) {
        let tickets: Vec<Ticket> = self
            .turns
            .iter()
            .filter(|(_, turn)| silent(turn.to))
            .map(|(ticket, _)| *ticket)
            .collect();
        for ticket in tickets {
            self.end_turn(ticket, now);
        }
    }

    pub(super) fn end_turn_of(
        &mut self,
        id: TaskId,
        peer: NodeId,
        piece: Option<PieceIndex>,
        now: Instant,
    ) {
        let is_match =
            |turn: &UploadTurn| turn.to == peer && turn.task == id && turn.piece == piece;
        if let Some(ticket) = self
            .turns
            .iter()
            .find(|(_, turn)| is_match(turn))
            .map(|(ticket, _)| *ticket)
        {
            self.end_turn(ticket, now);
        }
    }

    fn end_turn(&mut self, ticket: Ticket, now: Instant) {
        let Some(turn) = self.turns.remove(&ticket) else {
            return;
        };
        if turn.served {
            self.outputs.push_back(NodeOutput::Stop(ticket));
        }
        let steps = self.uploads.finish(ticket);
        self.run_steps(steps, now);
    }
}
