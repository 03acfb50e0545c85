//! The sending side of a node: its peers' turns and the pieces sent on them.
//!
//! - An *offer* in this module is that of a turn, and not the announcement of a piece. It lets a
//!   peer download one batch of pieces now.
//! - A *ticket* identifies a turn, from the peer's request for it onwards.
//! - A *slot* is a place among the concurrent uploads.
//! - An `Err` refuses a peer's request. `Err(Some(kind))` tells the peer that this node is to
//!   blame, and `Err(None)` that it is not.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use darter_tracker::{ErrorKind, Geometry, NodeId, PieceIndex, PieceRange, TaskId};

use super::Node;
use super::message::{NodeMessage, NodeOutput, SenderFaultIfAny};
use super::view::NodeView;
use crate::tuning::Tuning;
use crate::upload::{TurnTicket, UploadStep};
use crate::{batch, times};

/// An upload is stopped this long after the peer has chosen its pieces, even if the upload still
/// waits for a slot. So no peer can hold a slot indefinitely.
const UPLOAD_TIMEOUT: Duration = times::FORGET_AFTER;

/// Limit on the *lingering* uploads, which continue without a slot because their peer is silent.
/// Together with the slots, this bounds the piece bytes in memory. At the limit, a further upload
/// whose peer falls silent is stopped.
pub(super) const LINGERING_MAX: usize = 4 * Tuning::DEFAULT.uploads;

/// Limit on the unused turns that a peer may hold for one task. Beyond this it loses the oldest.
/// The request for a turn's piece and the request for the next turn travel on different streams,
/// and may arrive in either order. So a peer may have more than one unused turn.
pub(super) const UNUSED_TURNS_MAX: usize = Tuning::DEFAULT.uploads;

/// One turn, from the peer's request for it until its pieces have been sent.
#[derive(Debug)]
pub(super) struct UploadTurn {
    pub(super) to: NodeId,
    pub(super) task: TaskId,
    geometry: Geometry,
    /// The pieces that the peer has chosen.
    pub(super) chosen_pieces: Option<PieceRange>,
    phase: TurnPhase,
    /// When this node offered the turn, or last reported the offer as delayed. Once the peer has
    /// chosen its pieces, it is the time of that choice.
    since: Instant,
}

/// The stage that a turn has reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TurnPhase {
    /// The peer waits for its turn.
    Queued,
    /// The turn has been offered, and the peer has not chosen a piece.
    Offered,
    /// The peer has chosen its pieces, and their upload waits for a slot.
    AwaitingSlot,
    /// The pieces are being sent.
    Serving,
    /// The peer is silent, and the upload continues without a slot.
    Lingering,
}

impl UploadTurn {
    /// The peer, if its death would leave a turn or a slot unused.
    pub(super) fn awaited_peer(&self) -> Option<NodeId> {
        matches!(self.phase, TurnPhase::Offered | TurnPhase::Serving).then_some(self.to)
    }
}

impl Node {
    /// Queues a peer for a turn. The fewer pieces it has, the higher is its priority. A
    /// [`NodeMessage::Turn`] with the returned ticket follows.
    ///
    /// # Errors
    /// This node neither pulls nor stores the task, its queue is full, or the peer is already in
    /// that queue.
    pub fn handle_turn_request(
        &mut self,
        from: NodeId,
        task: TaskId,
        peer_piece_count: u32,
        node_view: &dyn NodeView,
        now: Instant,
    ) -> Result<TurnTicket, SenderFaultIfAny> {
        let geometry = match self.pull_of(&task) {
            Some(pull) => pull.downloader.geometry(),
            None => match node_view.stored(&task) {
                Some(blob) => blob.geometry,
                None => return Err(Some(ErrorKind::NotFound)),
            },
        };
        let Some((ticket, steps)) = self
            .uploads
            .queue_turn_request(task, from, peer_piece_count)
        else {
            // The queue is full or already has the peer, which is no reason to blame this node.
            return Err(None);
        };
        // An idle node resumes its *pulses*, which are its frequent checks for silent peers.
        self.resume_frequent_pulses(now);
        let turn = UploadTurn {
            to: from,
            task,
            geometry,
            chosen_pieces: None,
            phase: TurnPhase::Queued,
            since: now,
        };
        self.turns.insert(ticket, turn);
        self.run_upload_steps(steps, node_view, now);
        Ok(ticket)
    }

    /// Records that the offer of a turn has not been sent yet, because of this node's limit on its
    /// upload bandwidth. Call this once per [`times::PULSE`] during the delay, and at its end, so
    /// that the delay does not count against the peer.
    pub fn handle_turn_delayed(&mut self, ticket: TurnTicket, now: Instant) {
        if let Some(turn) = self.turns.get_mut(&ticket)
            && turn.phase == TurnPhase::Offered
        {
            turn.since = now;
        }
    }

    /// Handles a turn that its peer passes up or no longer waits for. A turn that has been used for
    /// a piece continues.
    pub fn handle_turn_passed_up(
        &mut self,
        ticket: TurnTicket,
        node_view: &dyn NodeView,
        now: Instant,
    ) {
        if self
            .turns
            .get(&ticket)
            .is_some_and(|turn| turn.chosen_pieces.is_none())
        {
            self.end_turn(ticket, node_view, now);
        }
    }

    /// Uses a peer's turn for a prefix of `pieces`. The batch ends at the limit on its size, or
    /// before a piece that this node lacks or that another peer can pass on. A
    /// [`NodeOutput::Serve`] follows when a slot is free.
    ///
    /// # Errors
    /// The peer does not hold this turn, or this node lacks the first piece.
    pub fn handle_piece_request(
        &mut self,
        from: NodeId,
        task: TaskId,
        ticket: TurnTicket,
        pieces: PieceRange,
        node_view: &dyn NodeView,
        now: Instant,
    ) -> Result<(), SenderFaultIfAny> {
        let running_pull = self.pull_index(&task).map(|index| &mut self.pulls[index]);
        let stored = node_view.stored(&task);
        let has_piece = |piece| {
            running_pull
                .as_ref()
                .is_some_and(|running| running.pull.downloader.stored_pieces().contains(piece))
                || stored
                    .as_ref()
                    .is_some_and(|blob| blob.stored_pieces.contains(piece))
        };
        let turn = self.turns.get_mut(&ticket);
        let turn = turn.filter(|turn| {
            turn.to == from && turn.task == task && turn.phase == TurnPhase::Offered
        });
        let Some(turn) = turn else {
            // The turn may have expired, which is no reason to blame this node.
            return Err(None);
        };
        if !has_piece(pieces.first) {
            self.end_turn(ticket, node_view, now);
            return Err(Some(ErrorKind::NotFound));
        }
        let response_time = now.saturating_duration_since(turn.since);
        // End the batch before a piece that another peer can pass on. The uplink is better spent on
        // pieces that only this node has.
        let pieces = batch::trim(&turn.geometry, pieces, |piece| {
            has_piece(piece)
                && !self
                    .uploads
                    .can_other_peer_pass_on(ticket, pieces.first, piece)
        });
        // Each offer of a turn suggests a piece to the peer. The batch's pieces after the first now
        // count as suggested too, so that later offers suggest other pieces.
        if let Some(running_pull) = running_pull {
            running_pull.pieces_no_neighbour_has.record_batch(pieces);
        }
        turn.chosen_pieces = Some(pieces);
        turn.phase = TurnPhase::AwaitingSlot;
        turn.since = now;
        let piece_bytes = turn.geometry.piece_size().bytes();
        let steps = self
            .uploads
            .take_turn(ticket, pieces, piece_bytes, response_time);
        self.run_upload_steps(steps, node_view, now);
        Ok(())
    }

    /// Handles an upload that was delivered in `duration`.
    pub fn handle_uploaded(
        &mut self,
        ticket: TurnTicket,
        duration: Duration,
        node_view: &dyn NodeView,
        now: Instant,
    ) {
        let Some(turn) = self.turns.remove(&ticket) else {
            return;
        };
        if let Some(pieces) = turn.chosen_pieces {
            let length = batch::length_in_bytes(&turn.geometry, pieces);
            // The number of upload slots adapts to how the upload rate compares with this node's
            // rate of downloads from peers.
            let download_rate = self.download_slots.bytes_per_second(now);
            self.uploads.record_upload(length, duration, download_rate);
            // The time that peers take to respond to this node's turns measures the latency to
            // them. A higher latency needs more concurrent downloads, the *download slots*. Most
            // members both send and receive, so this measurement from uploads serves downloads too.
            self.download_slots
                .adapt_to_latency(self.uploads.turn_response_time(), now);
            // No pull has changed, but this call also hands any new download slots to the pulls
            // that wait for one.
            let changed_pulls = [];
            self.execute_pull_actions(changed_pulls, now);
            self.with_downloader(&turn.task, now, |downloader| {
                downloader.handle_uploaded(pieces, now)
            });
        }
        self.free_slot(ticket, node_view, now);
    }

    /// Handles an upload that has failed.
    pub fn handle_upload_failed(
        &mut self,
        ticket: TurnTicket,
        node_view: &dyn NodeView,
        now: Instant,
    ) {
        self.end_turn(ticket, node_view, now);
    }

    /// Takes turns and slots away from peers that are silent or late. Otherwise a few dead peers
    /// would keep all slots until their connections time out, and nobody could get the pieces that
    /// only this node has.
    pub(super) fn expire_turns(
        &mut self,
        silent: &BTreeSet<NodeId>,
        node_view: &dyn NodeView,
        now: Instant,
    ) {
        let is_lingering = |turn: &&UploadTurn| turn.phase == TurnPhase::Lingering;
        let mut lingering_count = self.turns.values().filter(is_lingering).count();
        let mut turns_to_end = Vec::new();
        let mut slots_to_free = Vec::new();
        for (ticket, turn) in &mut self.turns {
            let age = now.saturating_duration_since(turn.since + self.liveness.slack());
            let phase = turn.phase;
            let is_over = match phase {
                TurnPhase::Queued => false,
                // Even a peer that is not silent has only `times::GONE` to choose a piece.
                TurnPhase::Offered => age >= times::GONE || silent.contains(&turn.to),
                // The peer may only be slow, so its upload continues. Its slot goes to another
                // peer.
                TurnPhase::Serving if age < UPLOAD_TIMEOUT && silent.contains(&turn.to) => {
                    turn.phase = TurnPhase::Lingering;
                    slots_to_free.push(*ticket);
                    lingering_count += 1;
                    lingering_count > LINGERING_MAX
                }
                _ => age >= UPLOAD_TIMEOUT,
            };
            if is_over {
                turns_to_end.push(*ticket);
            }
        }
        for ticket in turns_to_end {
            self.end_turn(ticket, node_view, now);
        }
        for ticket in slots_to_free {
            self.free_slot(ticket, node_view, now);
        }
    }

    /// Ends the turns that `is_match` selects.
    pub(super) fn end_turns(
        &mut self,
        is_match: impl Fn(&UploadTurn) -> bool,
        node_view: &dyn NodeView,
        now: Instant,
    ) {
        let matches = self.turns.iter().filter(|(_, turn)| is_match(turn));
        let tickets: Vec<TurnTicket> = matches.map(|(ticket, _)| *ticket).collect();
        for ticket in tickets {
            self.end_turn(ticket, node_view, now);
        }
    }

    fn end_turn(&mut self, ticket: TurnTicket, node_view: &dyn NodeView, now: Instant) {
        if self.turns.remove(&ticket).is_some() {
            self.outputs.push_back(NodeOutput::StopUpload(ticket));
            self.free_slot(ticket, node_view, now);
        }
    }

    fn free_slot(&mut self, ticket: TurnTicket, node_view: &dyn NodeView, now: Instant) {
        let steps = self.uploads.finish(ticket);
        self.run_upload_steps(steps, node_view, now);
    }

    /// Offers the turns and starts the uploads that `self.uploads`, the scheduler, has chosen.
    fn run_upload_steps(&mut self, steps: Vec<UploadStep>, node_view: &dyn NodeView, now: Instant) {
        for step in steps {
            let (UploadStep::GiveTurn(ticket) | UploadStep::Serve(ticket)) = step;
            let Some(turn) = self.turns.get_mut(&ticket) else {
                continue;
            };
            let to = turn.to;
            let task = turn.task;
            if let Some(pieces) = turn.chosen_pieces {
                turn.phase = TurnPhase::Serving;
                self.outputs.push_back(NodeOutput::Serve {
                    ticket,
                    to,
                    task,
                    pieces,
                });
            } else {
                turn.phase = TurnPhase::Offered;
                turn.since = now;
                let suggested = self.suggest_piece(&task, ticket, node_view);
                self.send(to, task, NodeMessage::Turn(ticket, suggested));
                self.limit_unused_turns(to, task, node_view, now);
            }
        }
    }

    /// Ends a peer's oldest unused turn if it holds more than [`UNUSED_TURNS_MAX`].
    fn limit_unused_turns(
        &mut self,
        to: NodeId,
        task: TaskId,
        node_view: &dyn NodeView,
        now: Instant,
    ) {
        let is_unused =
            |turn: &UploadTurn| (turn.phase, turn.to, turn.task) == (TurnPhase::Offered, to, task);
        let mut unused = self.turns.iter().filter(|(_, turn)| is_unused(turn));
        if let Some((oldest, _)) = unused.nth_back(UNUSED_TURNS_MAX) {
            self.end_turn(*oldest, node_view, now);
        }
    }

    /// Returns the piece to suggest with a turn. If this node is pulling the task, that is a piece
    /// which no neighbour is known to have. Otherwise the stored pieces are suggested in ascending
    /// order.
    fn suggest_piece(
        &mut self,
        task: &TaskId,
        ticket: TurnTicket,
        node_view: &dyn NodeView,
    ) -> Option<PieceIndex> {
        let Some(index) = self.pull_index(task) else {
            return self
                .uploads
                .suggest(ticket, &node_view.stored(task)?.stored_pieces);
        };
        let running_pull = &mut self.pulls[index];
        running_pull
            .pieces_no_neighbour_has
            .set_candidates(running_pull.pull.downloader.pieces_only_this_node_has());
        running_pull.pieces_no_neighbour_has.suggest()
    }
}
