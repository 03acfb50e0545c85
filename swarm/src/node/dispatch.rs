//! Passes each message to its handler, for a driver of the node that has no streams between
//! members, such as the simulator.

use std::time::Instant;

use darter_tracker::{NodeId, TaskId};

use super::Node;
use super::message::{NodeMessage, SessionAnswer};
use super::upload::UploadTurn;
use super::view::NodeView;

impl Node {
    /// Passes a message to its handler, and sends the handler's response. An agent calls the
    /// handlers itself, because it writes each response to the stream of its request.
    pub fn handle_message(
        &mut self,
        from: NodeId,
        task: TaskId,
        message: NodeMessage,
        view: &dyn NodeView,
        now: Instant,
    ) {
        // `first` is the first piece that `from` has chosen on its turn, or `None` if it has not
        // chosen yet.
        let is_requesters_turn = |turn: &UploadTurn, first| {
            (
                turn.to,
                turn.task,
                turn.chosen_pieces.map(|pieces| pieces.first),
            ) == (from, task, first)
        };
        match message {
            NodeMessage::Call(number, call) => {
                if let Some(reply) = self.handle_call(from, number, *call, view, now) {
                    self.send(from, task, NodeMessage::Reply(number, Box::new(reply)));
                }
            }
            NodeMessage::Reply(number, reply) => self.handle_reply(number, *reply, now),
            NodeMessage::OfferSession(number, theirs) => {
                let answer = self.handle_session_offer(from, *theirs, view, now);
                self.send(
                    from,
                    task,
                    NodeMessage::OfferAnswer(number, Box::new(answer)),
                );
            }
            NodeMessage::OfferAnswer(number, answer) => match *answer {
                SessionAnswer::Open(theirs) => {
                    // `handle_session_accepted` returns whether this node has opened the session.
                    if !self.handle_session_accepted(number, theirs, now) {
                        self.send(from, task, NodeMessage::SessionEnded { serving: false });
                    }
                }
                SessionAnswer::StoredPiecesOnly(theirs) => {
                    // The peer is not pulling the task, so the session ends with its offer. It
                    // goes on serving any stored pieces that it has offered.
                    let serving = theirs.have.is_some();
                    if self.handle_session_accepted(number, theirs, now) {
                        self.handle_session_ended(from, &task, serving, now);
                    }
                }
                SessionAnswer::Declined => self.handle_session_declined(number, now),
            },
            NodeMessage::SessionEnded { serving } => {
                self.handle_session_ended(from, &task, serving, now);
            }
            NodeMessage::RequestTurn(have_count) => {
                if let Err(refusal) = self.handle_turn_request(from, task, have_count, view, now) {
                    self.send(from, task, NodeMessage::NoTurn(refusal));
                }
            }
            // The `ticket` identifies the turn. Its recipient replies with `TakeTurn`, or declines
            // with `PassUpTurn`.
            NodeMessage::Turn(ticket, suggested) => {
                self.handle_turn(from, &task, ticket, suggested, now);
            }
            NodeMessage::NoTurn(refusal) => self.handle_no_turn(from, &task, refusal, view, now),
            NodeMessage::WithdrawTurnRequest => {
                self.end_turns(|turn| is_requesters_turn(turn, None), view, now);
            }
            NodeMessage::PassUpTurn(ticket) => self.handle_turn_passed_up(ticket, view, now),
            NodeMessage::TakeTurn(ticket, pieces) => {
                if let Err(refusal) =
                    self.handle_piece_request(from, task, ticket, pieces, view, now)
                {
                    self.send(from, task, NodeMessage::NoPiece(pieces.first, refusal));
                }
            }
            NodeMessage::CancelBatch(piece) => {
                self.end_turns(|turn| is_requesters_turn(turn, Some(piece)), view, now);
            }
            NodeMessage::NoPiece(piece, refusal) => {
                self.handle_batch_failed(from, &task, piece, refusal, view, now);
            }
        }
    }
}
