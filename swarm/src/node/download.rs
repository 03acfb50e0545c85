//! The receiving side of a node: sessions with neighbours, their turns and their pieces.
//!
//! A *session* is the stream on which two neighbours tell each other which pieces they have. Each
//! side begins it with an `Offer` that lists its pieces. To *offer a session* is to send the first
//! of the two. A neighbour that gives this node a *turn* lets it request one *batch* of consecutive
//! pieces now. A batch occupies a *download slot* while it is transferred. The slots limit the
//! bytes in flight from peers, for all pulls together.
//!
//! A `NodeView` lets the node look up the cluster's members and the blobs in its cache.

use std::time::Instant;

use darter_tracker::{ErrorKind, NodeId, PieceIndex, PieceRange, TaskId};

use super::Node;
use super::message::{NodeMessage, NodeOutput, RequestNumber, SenderFaultIfAny, SessionAnswer};
use super::view::NodeView;
use crate::batch;
use crate::upload::TurnTicket;
use crate::wire::Offer;

impl Node {
    /// Answers a peer's offer of a session.
    pub fn handle_session_offer(
        &mut self,
        from: NodeId,
        peer_offer: Offer,
        node_view: &dyn NodeView,
        now: Instant,
    ) -> SessionAnswer {
        let task = peer_offer.task;
        let Some(pull_index) = self.pull_index(&task) else {
            let stored = node_view.stored(&task);
            // Without a pull, this node will get no further pieces, so its `Offer` lists all that
            // it will ever announce on this session.
            return SessionAnswer::StoredPiecesOnly(Offer {
                task,
                geometry: stored.as_ref().map(|blob| blob.geometry),
                have: stored
                    .map(|blob| blob.stored_pieces)
                    .filter(|have| !have.is_empty()),
            });
        };
        self.record_member_responded(from);
        let pull = &mut self.pulls[pull_index].pull;
        let answer = if pull.handle_session_offer(from, peer_offer, now) {
            SessionAnswer::Open(pull.session_offer())
        } else {
            SessionAnswer::Declined
        };
        self.execute_pull_actions([pull_index], now);
        answer
    }

    /// Handles the response to this node's offer of a session, and returns whether the session is
    /// open.
    pub fn handle_session_accepted(
        &mut self,
        offer_number: RequestNumber,
        peer_offer: Offer,
        now: Instant,
    ) -> bool {
        let Some((peer, task)) = self.take_pending_session_offer(offer_number) else {
            return false;
        };
        self.record_member_responded(peer);
        let Some(pull_index) = self.pull_index(&task) else {
            return false;
        };
        let pull = &mut self.pulls[pull_index].pull;
        let is_open = pull.handle_session_accepted(peer, peer_offer, now);
        // Pieces that arrived after this node sent its offer were announced only on the sessions
        // that were open by then, so all stored pieces are announced now.
        if is_open && !pull.downloader.stored_pieces().is_empty() {
            let stored_ranges = PieceRange::gather(pull.downloader.stored_pieces().iter());
            self.outputs.push_back(NodeOutput::Have {
                peers: vec![peer],
                task,
                pieces: stored_ranges,
            });
        }
        self.execute_pull_actions([pull_index], now);
        is_open
    }

    /// Handles a peer's refusal of this node's offer of a session.
    pub fn handle_session_declined(&mut self, offer_number: RequestNumber, now: Instant) {
        if let Some((peer, task)) = self.take_pending_session_offer(offer_number) {
            self.with_pull_of(&task, now, |pull| pull.handle_session_declined(peer, now));
        }
    }

    /// Handles a neighbour's announcement of new pieces.
    pub fn handle_have(
        &mut self,
        from: NodeId,
        task: &TaskId,
        new_pieces: &[PieceRange],
        now: Instant,
    ) {
        self.with_downloader(task, now, |downloader| {
            downloader.handle_have(from, new_pieces, now)
        });
    }

    /// Handles the end of a session. If `still_serves_pieces` is true, the pieces that the peer has
    /// announced can still be downloaded from it.
    pub fn handle_session_ended(
        &mut self,
        peer: NodeId,
        task: &TaskId,
        still_serves_pieces: bool,
        now: Instant,
    ) {
        self.with_pull_of(task, now, |pull| {
            pull.handle_session_ended(peer, still_serves_pieces, now);
        });
    }

    /// Handles a turn that a neighbour gives. The node takes it if a download slot is free and the
    /// pull wants a piece from that neighbour, and declines it otherwise. `suggested` is the piece
    /// that the neighbour proposes, so that its peers take different pieces.
    pub fn handle_turn(
        &mut self,
        from: NodeId,
        task: &TaskId,
        ticket: TurnTicket,
        suggested: Option<PieceIndex>,
        now: Instant,
    ) {
        self.record_member_responded(from);
        let Some(pull_index) = self.pull_index(task) else {
            return self.send(from, *task, NodeMessage::PassUpTurn(ticket));
        };
        let running = &mut self.pulls[pull_index];
        let piece_bytes = running.piece_bytes();
        let has_slot = self.download_slots.try_take(piece_bytes);
        let downloader = &mut running.pull.downloader;
        let chosen_piece = downloader.handle_turn(from, suggested, has_slot, now);
        let response = if let Some(first) = chosen_piece {
            // The batch may grow by as many pieces as fit within the limit on bytes in flight.
            let extra_pieces = (self.download_slots.free_bytes() / u64::from(piece_bytes)) as u32;
            let pieces = downloader.extend_to_batch(from, first, 1 + extra_pieces, now);
            let batch_bytes = pieces.count * piece_bytes;
            // The slot was taken for the first piece only.
            let extra_bytes_in_flight = batch_bytes - piece_bytes;
            self.download_slots.grow(extra_bytes_in_flight);
            let replaced = running.bytes_in_flight.insert((from, first), batch_bytes);
            if let Some(replaced_bytes) = replaced {
                self.download_slots.release(replaced_bytes);
            }
            NodeMessage::TakeTurn(ticket, pieces)
        } else {
            if has_slot {
                self.download_slots.release(piece_bytes);
            }
            NodeMessage::PassUpTurn(ticket)
        };
        self.send(from, *task, response);
        self.execute_pull_actions([pull_index], now);
    }

    /// Handles a request for a turn that the neighbour has refused, or that has failed.
    /// `peer_fault` is `None` if the neighbour is not to blame, for example because it is busy.
    pub fn handle_turn_request_failed(
        &mut self,
        from: NodeId,
        task: &TaskId,
        peer_fault: SenderFaultIfAny,
        node_view: &dyn NodeView,
        now: Instant,
    ) {
        if peer_fault == Some(ErrorKind::Unreachable) {
            self.record_member_unreachable(from, node_view, now);
        }
        self.with_downloader(task, now, |downloader| {
            downloader.handle_turn_failed(from, peer_fault, now)
        });
    }

    /// Whether a batch that starts at `piece` has been requested from `peer`, and still holds its
    /// download slot.
    #[must_use]
    pub fn awaits_batch_starting_at(&self, peer: NodeId, task: &TaskId, piece: PieceIndex) -> bool {
        self.pull_index(task).is_some_and(|pull_index| {
            self.pulls[pull_index]
                .bytes_in_flight
                .contains_key(&(peer, piece))
        })
    }

    /// Handles a batch from a peer, once the batch is in the cache. Unlike
    /// `handle_throttled_pieces`, this releases the batch's download slot at once.
    pub fn handle_stored_pieces(
        &mut self,
        from: NodeId,
        task: &TaskId,
        pieces: PieceRange,
        now: Instant,
    ) {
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
        let Some(pull_index) = self.pull_index(task) else {
            return;
        };
        let geometry = self.pulls[pull_index].pull.downloader.geometry();
        let length = batch::length_in_bytes(&geometry, pieces);
        self.download_slots.record_arrival(length, now);
        // The download rate is measured over successive windows of time.
        self.download_rate.window_bytes_from_peers += u64::from(length);
        // At the next *pulse*, the node's periodic tick, the node's other pulls learn that this
        // peer has delivered pieces. A pull that is waiting for the same peer then knows that the
        // peer works, and that the peer may merely be busy with the pull of `task`.
        self.senders_since_pulse.insert((from, *task));
        self.with_pull(pull_index, now, |pull| {
            pull.downloader.handle_stored_pieces(from, pieces, now)
        });
    }

    /// Releases the download slot of the stored batch that starts at `piece`, once the limit on
    /// download bandwidth allows more.
    pub fn handle_throttle_over(
        &mut self,
        from: NodeId,
        task: &TaskId,
        piece: PieceIndex,
        now: Instant,
    ) {
        if let Some(pull_index) = self.pull_index(task) {
            self.release_slot(pull_index, from, piece);
            // No pull has changed, but a waiting one may take the free slot.
            let changed_pulls = [];
            self.execute_pull_actions(changed_pulls, now);
        }
    }

    /// Handles a batch, starting at `piece`, that a peer did not deliver or delivered corrupt.
    pub fn handle_batch_failed(
        &mut self,
        from: NodeId,
        task: &TaskId,
        piece: PieceIndex,
        peer_fault: SenderFaultIfAny,
        node_view: &dyn NodeView,
        now: Instant,
    ) {
        if peer_fault == Some(ErrorKind::Unreachable) {
            self.record_member_unreachable(from, node_view, now);
        }
        let Some(pull_index) = self.pull_index(task) else {
            return;
        };
        self.release_slot(pull_index, from, piece);
        self.with_pull(pull_index, now, |pull| {
            pull.downloader
                .handle_batch_failed(from, piece, peer_fault, now);
        });
    }

    /// Handles the loss of the connection to `peer`, which ends the sessions with it and the turns
    /// that it has requested from this node.
    pub fn handle_disconnected(&mut self, peer: NodeId, node_view: &dyn NodeView, now: Instant) {
        for pull_index in 0..self.pulls.len() {
            self.with_pull(pull_index, now, |pull| pull.handle_disconnected(peer, now));
        }
        self.end_turns(|turn| turn.to == peer, node_view, now);
    }

    /// Releases the download slot of the batch from `peer` that starts at `piece`.
    pub(super) fn release_slot(&mut self, pull_index: usize, peer: NodeId, piece: PieceIndex) {
        let running = &mut self.pulls[pull_index];
        if let Some(bytes) = running.bytes_in_flight.remove(&(peer, piece)) {
            self.download_slots.release(bytes);
        }
    }
}
