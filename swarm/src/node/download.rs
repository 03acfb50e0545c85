//! The receiving side of a node: sessions with neighbours, their turns and their pieces.
//!
//! A *session* is the stream on which two neighbours tell each other which pieces they have. Each
//! side begins it with an *offer*, which lists its pieces. A *turn* is a neighbour's permission to
//! request one *batch* of consecutive pieces now. A batch occupies a *download slot* while it is
//! transferred. The slots limit the bytes in flight from peers, for all pulls together.

use std::time::Instant;

use darter_tracker::{ErrorKind, NodeId, PieceIndex, PieceRange, TaskId};

use super::Node;
use super::message::{NodeMessage, NodeOutput, PeerRefusal, RequestNumber, SessionAnswer};
use super::view::NodeView;
use crate::batch;
use crate::upload::TurnTicket;
use crate::wire::Offer;

impl Node {
    /// Answers a peer's offer of a session.
    pub fn handle_session_offer(
        &mut self,
        from: NodeId,
        theirs: Offer,
        view: &dyn NodeView,
        now: Instant,
    ) -> SessionAnswer {
        let task = theirs.task;
        let Some(at) = self.pull_index(&task) else {
            let stored = view.stored(&task);
            // Without a pull, no further pieces will be announced, so this offer is final.
            return SessionAnswer::StoredPiecesOnly(Offer {
                task,
                geometry: stored.as_ref().map(|blob| blob.geometry),
                have: stored.map(|blob| blob.have).filter(|have| !have.is_empty()),
                // Receivers ignore this field.
                home: None,
            });
        };
        self.record_member_responded(from);
        let pull = &mut self.pulls[at].pull;
        let answer = if pull.handle_session_offer(from, theirs, now) {
            SessionAnswer::Open(pull.session_offer())
        } else {
            SessionAnswer::Declined
        };
        self.execute_pull_actions([at], now);
        answer
    }

    /// Handles the response to this node's offer of a session, and returns whether the session is
    /// open.
    pub fn handle_session_accepted(
        &mut self,
        number: RequestNumber,
        theirs: Offer,
        now: Instant,
    ) -> bool {
        let Some((peer, task)) = self.take_pending_session_offer(number) else {
            return false;
        };
        self.record_member_responded(peer);
        let Some(at) = self.pull_index(&task) else {
            return false;
        };
        let pull = &mut self.pulls[at].pull;
        let is_open = pull.handle_session_accepted(peer, theirs, now);
        // Pieces that arrived after the offer was sent were announced only to older sessions.
        if is_open && !pull.downloader.have().is_empty() {
            self.outputs.push_back(NodeOutput::Have {
                peers: vec![peer],
                task,
                pieces: PieceRange::gather(pull.downloader.have().iter()),
            });
        }
        self.execute_pull_actions([at], now);
        is_open
    }

    /// Handles a peer's refusal of this node's offer.
    pub fn handle_session_declined(&mut self, number: RequestNumber, now: Instant) {
        if let Some((peer, task)) = self.take_pending_session_offer(number) {
            self.with_pull_of(&task, now, |pull| pull.handle_session_declined(peer, now));
        }
    }

    /// Handles a neighbour's announcement of new pieces.
    pub fn handle_have(&mut self, from: NodeId, task: &TaskId, new: &[PieceRange], now: Instant) {
        self.with_downloader(task, now, |downloader| {
            downloader.handle_have(from, new, now)
        });
    }

    /// Handles the end of a session. `serving` means that the peer still serves the pieces that it
    /// offered.
    pub fn handle_session_ended(
        &mut self,
        peer: NodeId,
        task: &TaskId,
        serving: bool,
        now: Instant,
    ) {
        self.with_pull_of(task, now, |pull| {
            pull.handle_session_ended(peer, serving, now);
        });
    }

    /// Handles a neighbour's offer of a turn. The node takes it if a download slot is free and the
    /// pull wants a piece from that neighbour, and passes it up otherwise.
    pub fn handle_turn(
        &mut self,
        from: NodeId,
        task: &TaskId,
        ticket: TurnTicket,
        suggested: Option<PieceIndex>,
        now: Instant,
    ) {
        self.record_member_responded(from);
        let Some(at) = self.pull_index(task) else {
            return self.send(from, *task, NodeMessage::PassUpTurn(ticket));
        };
        let active = &mut self.pulls[at];
        let piece_bytes = active.piece_bytes();
        let has_slot = self.download_slots.try_take(piece_bytes);
        let downloader = &mut active.pull.downloader;
        let response = if let Some(first) = downloader.handle_turn(from, suggested, has_slot, now) {
            // The batch may grow by as many pieces as fit within the limit on bytes in flight.
            let further = (self.download_slots.free_bytes() / u64::from(piece_bytes)) as u32;
            let count_max = 1 + if ticket.allows_batch() { further } else { 0 };
            let pieces = downloader.extend_to_batch(from, first, count_max, now);
            let bytes = pieces.count * piece_bytes;
            self.download_slots.grow(bytes - piece_bytes);
            if let Some(replaced) = active.bytes_in_flight.insert((from, first), bytes) {
                self.download_slots.release(replaced);
            }
            NodeMessage::TakeTurn(ticket, pieces)
        } else {
            if has_slot {
                self.download_slots.release(piece_bytes);
            }
            NodeMessage::PassUpTurn(ticket)
        };
        self.send(from, *task, response);
        self.execute_pull_actions([at], now);
    }

    /// Handles a request for a turn that the neighbour has refused, or that has failed.
    pub fn handle_no_turn(
        &mut self,
        from: NodeId,
        task: &TaskId,
        refusal: PeerRefusal,
        view: &dyn NodeView,
        now: Instant,
    ) {
        if refusal == Some(ErrorKind::Unreachable) {
            self.record_member_unreachable(from, view, now);
        }
        self.with_downloader(task, now, |downloader| {
            downloader.handle_turn_failed(from, refusal, now)
        });
    }

    /// Whether a batch that starts at `piece` has been requested from `peer` and not cancelled.
    #[must_use]
    pub fn awaits_batch_starting_at(&self, peer: NodeId, task: &TaskId, piece: PieceIndex) -> bool {
        self.pull_index(task)
            .is_some_and(|at| self.pulls[at].bytes_in_flight.contains_key(&(peer, piece)))
    }

    /// Handles a batch from a peer, after it has been stored.
    pub fn handle_pieces(&mut self, from: NodeId, task: &TaskId, pieces: PieceRange, now: Instant) {
        self.handle_throttled_pieces(from, task, pieces, now);
        self.handle_throttle_over(from, task, pieces.first, now);
    }

    /// Handles a stored batch that keeps its download slot until [`Self::handle_throttle_over`].
    /// The caller enforces a bandwidth limit by delaying that call.
    pub fn handle_throttled_pieces(
        &mut self,
        from: NodeId,
        task: &TaskId,
        pieces: PieceRange,
        now: Instant,
    ) {
        self.record_member_responded(from);
        let Some(at) = self.pull_index(task) else {
            return;
        };
        let length = batch::length_in_bytes(&self.pulls[at].pull.downloader.geometry(), pieces);
        self.download_slots.record_arrival(length, now);
        self.download_rate.window_bytes_from_peers += u64::from(length);
        // At the next periodic tick, this tells the node's other pulls that they may only be
        // queued behind this one.
        self.senders_since_pulse.insert((from, *task));
        self.with_pull(at, now, |pull| {
            pull.downloader.handle_pieces(from, pieces, now)
        });
    }

    /// Releases the download slot of the stored batch that starts at `piece`.
    pub fn handle_throttle_over(
        &mut self,
        from: NodeId,
        task: &TaskId,
        piece: PieceIndex,
        now: Instant,
    ) {
        if let Some(at) = self.pull_index(task) {
            self.release_slot(at, from, piece);
            // No pull has changed, but a waiting one may take the free slot.
            self.execute_pull_actions([], now);
        }
    }

    /// Handles a batch, starting at `piece`, that a peer did not deliver or delivered corrupt.
    pub fn handle_batch_failed(
        &mut self,
        from: NodeId,
        task: &TaskId,
        piece: PieceIndex,
        refusal: PeerRefusal,
        view: &dyn NodeView,
        now: Instant,
    ) {
        if refusal == Some(ErrorKind::Unreachable) {
            self.record_member_unreachable(from, view, now);
        }
        let Some(at) = self.pull_index(task) else {
            return;
        };
        self.release_slot(at, from, piece);
        self.with_pull(at, now, |pull| {
            pull.downloader
                .handle_batch_failed(from, piece, refusal, now);
        });
    }

    /// Handles the loss of the connection to `peer`, which ends the sessions with it and the turns
    /// that it has requested from this node.
    pub fn handle_disconnected(&mut self, peer: NodeId, view: &dyn NodeView, now: Instant) {
        for at in 0..self.pulls.len() {
            self.with_pull(at, now, |pull| pull.handle_disconnected(peer, now));
        }
        self.end_turns(|turn| turn.to == peer, view, now);
    }

    /// Releases the download slot of a batch, where `at` is the index of its pull.
    pub(super) fn release_slot(&mut self, at: usize, peer: NodeId, piece: PieceIndex) {
        let active = &mut self.pulls[at];
        if let Some(bytes) = active.bytes_in_flight.remove(&(peer, piece)) {
            self.download_slots.release(bytes);
        }
    }
}
