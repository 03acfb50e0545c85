//! The upload scheduler. It limits concurrent uploads, orders turns and suggests a piece with each
//! turn.
//!
//! A *turn* is this node's permission for a peer to download one piece now, or a batch of
//! consecutive pieces that starts with that piece. A peer queues for a task and picks a piece only
//! when its turn comes. By then it knows what it still lacks, and meanwhile it is free to get any
//! piece from a member that is less busy. With the turn, this node *suggests* a piece that other
//! members probably lack. The peer may choose another.
//!
//! Tasks are served round-robin. Within a task, the peer with the fewest pieces goes first.
//! Applying that rule across all tasks would let an image's last layers, which have barely started,
//! starve its first ones. The last pieces of those first layers would stay with one holder for so
//! long that other members fetch them from the upstream again. With 16 nodes at 25 Mb/s, the
//! upstream then sends 1.02 to 1.04 copies of the image, and with round-robin 1.00 to 1.01.
//!
//! The number of concurrent uploads depends on the uplink (the module `slots`) and on the
//! round-trip time, which `crate::latency` estimates from how long peers take to respond to a turn.

mod slots;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use darter_tracker::{Bitmap, NodeId, PieceIndex, PieceRange, TaskId};

use crate::download_slots::BASE_WINDOW_BYTES;
use crate::latency::LatencyEstimator;
use crate::tuning::{PIECES_SERVED_AHEAD_MAX, Tuning};
use slots::UploadSlots;

/// The number of turns that may be given in addition to the active uploads. The next piece is
/// requested while one is being sent, so the link never idles for a round trip.
pub const TURNS_AHEAD: usize = 1;

/// Limit on queued peers per task. It leaves room for all neighbours, and for some further peers to
/// which the home has named this node as a holder.
pub const QUEUED_PEERS_PER_TASK_MAX: usize = 64;

/// Limit on the entries of `Uploads::served_pieces`. Exceeding it clears all of them.
const SERVED_COUNTERS_MAX: usize = 8192;

/// Identifies a turn, from the peer's request for it until its upload ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TurnTicket(pub u64);

/// The next step for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UploadStep {
    /// Give the peer its turn. Call [`Uploads::take_turn`] when the peer picks a piece, or
    /// [`Uploads::finish`] if it declines the turn.
    GiveTurn(TurnTicket),
    /// Serve the chosen piece, then call [`Uploads::finish`].
    Serve(TurnTicket),
}

/// The uploads of this node.
#[derive(Debug)]
pub struct Uploads {
    next_ticket: u64,
    requests: BTreeMap<TurnTicket, UploadRequest>,
    /// Per task: the value of `turns_given` when the task last got a turn. A new task starts at the
    /// back of the queue.
    last_turn: BTreeMap<TaskId, u64>,
    turns_given: u64,
    /// The number of pieces served, per task and peer.
    served_pieces: BTreeMap<(TaskId, NodeId), u32>,
    /// Suggestion state for requested tasks that this node is not pulling.
    suggestions: BTreeMap<TaskId, SuggestionRounds>,
    slots: UploadSlots,
    latency: LatencyEstimator,
    /// Limit on concurrent uploads of a blob's first piece ([`Tuning::first_piece_uploads`]).
    first_piece_uploads_max: usize,
}

#[derive(Debug)]
struct UploadRequest {
    task: TaskId,
    peer: NodeId,
    /// The number of pieces that the peer holds. Fewer means higher priority.
    peer_piece_count: u32,
    /// The piece that was suggested to the peer, or the first piece of the batch that it chose.
    piece: Option<PieceIndex>,
    /// An upper bound on the size of one chosen piece, or zero until the peer has chosen.
    piece_bytes: u32,
    state: UploadState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum UploadState {
    Waiting,
    TurnGiven,
    /// The peer has chosen a piece and is waiting for a slot.
    Ready,
    Active,
}

impl Default for Uploads {
    fn default() -> Self {
        Self::new(&Tuning::DEFAULT)
    }
}

impl Uploads {
    /// Creates an idle scheduler.
    #[must_use]
    pub fn new(tuning: &Tuning) -> Self {
        Self {
            next_ticket: 0,
            requests: BTreeMap::new(),
            last_turn: BTreeMap::new(),
            turns_given: 0,
            served_pieces: BTreeMap::new(),
            suggestions: BTreeMap::new(),
            slots: UploadSlots::new(tuning),
            latency: LatencyEstimator::new(tuning.extra_in_flight_max),
            first_piece_uploads_max: tuning.first_piece_uploads,
        }
    }

    /// Queues a peer that has `peer_piece_count` pieces of `task`. Returns `None` if the queue is
    /// full or the peer is already in it.
    pub fn queue_turn_request(
        &mut self,
        task: TaskId,
        peer: NodeId,
        peer_piece_count: u32,
    ) -> Option<(TurnTicket, Vec<UploadStep>)> {
        let waiting = || {
            self.requests_for(&task)
                .filter(|request| request.state == UploadState::Waiting)
        };
        if waiting().count() >= QUEUED_PEERS_PER_TASK_MAX
            || waiting().any(|request| request.peer == peer)
        {
            return None;
        }
        // A peer is taken to hold at least the pieces that this node has served it, whatever it
        // claims.
        let peer_piece_count = peer_piece_count.max(
            self.served_pieces
                .get(&(task, peer))
                .copied()
                .unwrap_or_default(),
        );
        self.next_ticket += 1;
        let ticket = TurnTicket(self.next_ticket);
        self.requests.insert(
            ticket,
            UploadRequest {
                task,
                peer,
                peer_piece_count,
                piece: None,
                piece_bytes: 0,
                state: UploadState::Waiting,
            },
        );
        self.last_turn.entry(task).or_insert(self.turns_given);
        Some((ticket, self.schedule()))
    }

    /// Records the peer's choice of pieces of at most `piece_bytes` each. `response_time` is the
    /// time since the turn was given. Returns no steps if the peer had no turn or must wait for a
    /// slot.
    pub fn take_turn(
        &mut self,
        ticket: TurnTicket,
        pieces: PieceRange,
        piece_bytes: u32,
        response_time: Duration,
    ) -> Vec<UploadStep> {
        match self.requests.get_mut(&ticket) {
            Some(request) if request.state == UploadState::TurnGiven => {
                request.state = UploadState::Ready;
                request.piece_bytes = piece_bytes;
                let suggested = request.piece.replace(pieces.first);
                if let Some(suggestion) = self.suggestions.get_mut(&request.task) {
                    suggestion.record_choice(suggested, pieces);
                }
                self.latency.record_response(request.peer, response_time);
                let key = (request.task, request.peer);
                if self.served_pieces.len() >= SERVED_COUNTERS_MAX
                    && !self.served_pieces.contains_key(&key)
                {
                    self.served_pieces.clear();
                }
                let served = self.served_pieces.entry(key).or_default();
                *served = served.saturating_add(pieces.count);
            }
            _ => return Vec::new(),
        }
        self.schedule()
    }

    /// Returns the piece to suggest with a turn, for a task that this node is not pulling. The
    /// stored pieces are suggested in ascending order, and one pass through them is a *round*. A
    /// piece leaves the round once a peer has taken it, or has *skipped* it by choosing another
    /// piece (see `SuggestionRounds::record_choice`).
    pub fn suggest(&mut self, ticket: TurnTicket, stored_pieces: &Bitmap) -> Option<PieceIndex> {
        let task = self.requests.get(&ticket)?.task;
        // A peer that has not chosen yet may take a batch that starts at its suggested piece, so no
        // piece of that batch is suggested to another peer.
        let batch_size = self
            .suggestions
            .get(&task)
            .map_or(1, |suggestion| suggestion.batch_size);
        let pieces_in_flight_for = |request: &UploadRequest| {
            let is_undecided = request.state == UploadState::TurnGiven;
            let first = request.piece?;
            let count = if is_undecided { batch_size } else { 1 };
            Some(PieceRange { first, count }.iter())
        };
        let in_flight: BTreeSet<PieceIndex> = self
            .requests_for(&task)
            .filter_map(pieces_in_flight_for)
            .flatten()
            .collect();
        let suggestion = self
            .suggestions
            .entry(task)
            .or_insert_with(|| SuggestionRounds {
                remaining: stored_pieces.clone(),
                has_completed_round: false,
                batch_size: 1,
            });
        if suggestion.remaining.is_empty() {
            suggestion.remaining = stored_pieces.clone();
        }
        let piece = suggestion
            .remaining
            .iter()
            .find(|piece| !in_flight.contains(piece));
        self.requests.get_mut(&ticket)?.piece = piece;
        piece
    }

    /// Whether `piece` should be left out of a batch that starts at `first`, because another peer
    /// can pass it on. That applies if the batch starts at the turn's suggested piece and `piece`
    /// has already left the round. It also applies if a whole round has ended and other peers have
    /// requests for the task. Call this before [`Self::take_turn`].
    #[must_use]
    pub fn can_other_peer_pass_on(
        &self,
        ticket: TurnTicket,
        first: PieceIndex,
        piece: PieceIndex,
    ) -> bool {
        let Some(request) = self.requests.get(&ticket) else {
            return false;
        };
        let Some(suggestion) = self.suggestions.get(&request.task) else {
            return false;
        };
        let follows_suggestion = request.piece == Some(first);
        if follows_suggestion && !suggestion.remaining.contains(piece) {
            return true;
        }
        suggestion.has_completed_round
            && self
                .requests_for(&request.task)
                .any(|other| other.peer != request.peer)
    }

    /// Ends an active or queued request and returns the steps for other requests.
    pub fn finish(&mut self, ticket: TurnTicket) -> Vec<UploadStep> {
        if let Some(request) = self.requests.remove(&ticket)
            && self.requests_for(&request.task).next().is_none()
        {
            self.last_turn.remove(&request.task);
            self.suggestions.remove(&request.task);
        }
        self.schedule()
    }

    /// Records that an upload of `bytes` completed in `duration`. Call this before
    /// [`Self::finish`]. `download_rate` is this node's own, in bytes per second, from
    /// [`crate::download_slots`]. If the uploads are much slower than that, they get fewer slots.
    pub fn record_upload(&mut self, bytes: u32, duration: Duration, download_rate: Option<u64>) {
        let active_count = self.active();
        self.latency.record_upload(duration, active_count);
        // `duration` includes the wait for the peer's acknowledgement, in which none of the
        // upload's bytes were being sent. The time that peers take to respond to a turn is
        // subtracted as an estimate of that wait.
        self.slots.record_upload(
            bytes,
            duration.saturating_sub(self.latency.response_time()),
            active_count,
            download_rate,
        );
    }

    /// The current number of upload slots, which is how many uploads may be active at once.
    #[must_use]
    pub fn slots(&self) -> usize {
        self.slots.current_count() + self.extra_slots()
    }

    /// The extra slots for high latency. Pieces are held in memory, so slots are added only while
    /// one piece for each slot, ordinary or extra, fits into `BASE_WINDOW_BYTES`. That constant
    /// also limits the downloads' bytes in flight on all but very fast links.
    fn extra_slots(&self) -> usize {
        let piece_bytes_max = self
            .requests
            .values()
            .map(|request| request.piece_bytes)
            .max()
            .unwrap_or_default();
        let pieces_within_limit =
            usize::try_from(BASE_WINDOW_BYTES / u64::from(piece_bytes_max.max(1)))
                .unwrap_or(usize::MAX);
        self.latency
            .extra_upload_slots()
            .min(pieces_within_limit.saturating_sub(self.slots.max()))
    }

    /// The time that the peers take to respond to a turn, or zero if unknown. Pass it to
    /// [`crate::download_slots::DownloadSlots::adapt_to_latency`].
    #[must_use]
    pub fn turn_response_time(&self) -> Duration {
        self.latency.response_time()
    }

    /// The number of active uploads.
    #[must_use]
    pub fn active(&self) -> usize {
        self.requests
            .values()
            .filter(|request| request.state == UploadState::Active)
            .count()
    }

    fn requests_for<'a>(&'a self, task: &'a TaskId) -> impl Iterator<Item = &'a UploadRequest> {
        self.requests
            .values()
            .filter(move |request| request.task == *task)
    }

    /// Fills free slots with peers that have chosen a piece, then gives turns.
    fn schedule(&mut self) -> Vec<UploadStep> {
        let mut steps = Vec::new();
        // `slots` and `turns_ahead` are computed once, because the loops below change neither.
        let slots = self.slots();
        let turns_ahead = TURNS_AHEAD + self.latency.extra_turns().min(self.extra_slots());
        while self.active() < slots
            && let Some(ticket) = self.next_in_state(UploadState::Ready)
        {
            self.set_state(ticket, UploadState::Active);
            steps.push(UploadStep::Serve(ticket));
        }
        while self.dequeued_count() < slots + turns_ahead
            && let Some(ticket) = self.next_in_state(UploadState::Waiting)
        {
            self.set_state(ticket, UploadState::TurnGiven);
            self.turns_given += 1;
            if let Some(request) = self.requests.get(&ticket) {
                self.last_turn.insert(request.task, self.turns_given);
            }
            steps.push(UploadStep::GiveTurn(ticket));
        }
        steps
    }

    /// The number of requests that have got their turn and have not finished.
    fn dequeued_count(&self) -> usize {
        self.requests
            .values()
            .filter(|request| request.state != UploadState::Waiting)
            .count()
    }

    fn set_state(&mut self, ticket: TurnTicket, state: UploadState) {
        if let Some(request) = self.requests.get_mut(&ticket) {
            request.state = state;
        }
    }

    /// Whether `request` must wait, because it is for a blob's first piece and
    /// `first_piece_uploads_max` other peers are already receiving that piece. With fewer
    /// receivers, each gets the piece sooner and can pass it on.
    fn is_held_back(&self, request: &UploadRequest) -> bool {
        let is_sending_same_piece = |other: &&UploadRequest| {
            other.state == UploadState::Active && other.piece == request.piece
        };
        request.piece == Some(PieceIndex(0))
            && self
                .requests_for(&request.task)
                .filter(is_sending_same_piece)
                .count()
                >= self.first_piece_uploads_max
    }

    /// Returns the next of the requests in `state`. The task that has waited longest for a turn
    /// goes first, and within it the peer with the fewest pieces. A task that has completed a round
    /// of suggestions is delayed by up to `PIECES_SERVED_AHEAD_MAX` turns, since other members then
    /// have its pieces and can spread them.
    fn next_in_state(&self, state: UploadState) -> Option<TurnTicket> {
        let candidates = self
            .requests
            .iter()
            .filter(|(_, request)| request.state == state && !self.is_held_back(request));
        let queue_position = |request: &UploadRequest| {
            let has_completed_round = self
                .suggestions
                .get(&request.task)
                .is_some_and(|suggestion| suggestion.has_completed_round);
            // Other tasks get `PIECES_SERVED_AHEAD_MAX` turns first. A waiting peer allows for that
            // many pieces to be served to others before it suspects this node of withholding one.
            let penalty = if has_completed_round {
                u64::from(PIECES_SERVED_AHEAD_MAX)
            } else {
                0
            };
            self.last_turn
                .get(&request.task)
                .copied()
                .unwrap_or_default()
                + penalty
        };
        candidates
            .min_by_key(|(ticket, request)| {
                (queue_position(request), request.peer_piece_count, **ticket)
            })
            .map(|(ticket, _)| *ticket)
    }
}

/// The pieces of a running pull that this node has not passed on, and that no neighbour is known to
/// have. The node suggests them in rotation along with turns.
///
/// Peers choose independently. If each took one of the rarest pieces at random, many would take the
/// same one. For example, 13 pieces would need 41 turns on average until each had been taken. In a
/// simulation with 16 nodes, suggestions reduce the download time from 1.091 to 1.062 times the
/// shortest time that the links allow.
#[derive(Debug, Default)]
pub struct UnsharedPieces {
    /// How often each piece was suggested.
    suggestion_counts: BTreeMap<PieceIndex, u32>,
    /// The most pieces that a peer has taken on one turn.
    batch_size: u32,
}

impl UnsharedPieces {
    /// The most pieces that a caller passes to `set_candidates`. It exceeds the number of
    /// concurrent turns, so each turn gets a different suggestion.
    pub const PIECES_MAX: usize = 128;

    /// Replaces the candidates. `pieces` must be sorted.
    pub fn set_candidates(&mut self, pieces: impl Iterator<Item = PieceIndex> + Clone) {
        // This runs before every suggestion, and the set rarely changes.
        if self.suggestion_counts.keys().copied().eq(pieces.clone()) {
            return;
        }
        let with_count = |piece| {
            (
                piece,
                self.suggestion_counts
                    .get(&piece)
                    .copied()
                    .unwrap_or_default(),
            )
        };
        self.suggestion_counts = pieces.map(with_count).collect();
    }

    /// Records that a peer has taken `batch`. Its pieces after the first then count as suggested
    /// once more, so that later turns prefer other pieces.
    pub fn record_batch(&mut self, batch: PieceRange) {
        self.batch_size = self.batch_size.max(batch.count);
        for piece in batch.iter().skip(1) {
            self.suggestion_counts
                .entry(piece)
                .and_modify(|count| *count += 1);
        }
    }

    /// Returns the piece that was suggested least often.
    pub fn suggest(&mut self) -> Option<PieceIndex> {
        let (&piece, _) = self
            .suggestion_counts
            .iter()
            .min_by_key(|(_, count)| **count)?;
        // Batches are aligned (see `crate::batch`): one that starts at this piece ends before the
        // next multiple of `size`. The peer may take all pieces up to there, so they all count as
        // suggested.
        let size = self.batch_size.next_power_of_two();
        let end = PieceIndex(piece.0 + size - piece.0 % size);
        for (_, count) in self.suggestion_counts.range_mut(piece..end) {
            *count += 1;
        }
        Some(piece)
    }
}

/// Suggestion state for a task that this node is not pulling.
#[derive(Debug)]
struct SuggestionRounds {
    /// Pieces that no peer has taken or skipped in the current round. A new round begins when none
    /// is left.
    remaining: Bitmap,
    /// Whether a round has ended, so that every piece has been taken or skipped at least once.
    has_completed_round: bool,
    /// The most pieces that a peer has taken on one turn.
    batch_size: u32,
}

impl SuggestionRounds {
    /// Removes the pieces of `batch` from the round. Also removes the pieces that the peer has
    /// skipped, because other members supply those. They are the suggested piece, and any between
    /// it and the start of `batch`.
    fn record_choice(&mut self, suggested: Option<PieceIndex>, batch: PieceRange) {
        for piece in batch.iter() {
            self.remaining.remove(piece);
        }
        self.batch_size = self.batch_size.max(batch.count);
        let chosen = batch.first;
        // No client can start without the blob's first piece, so a peer may choose that piece even
        // if it needs the suggested one too. That choice skips nothing.
        if let Some(suggested) = suggested
            && chosen.0 > 0
        {
            self.remaining.remove(suggested);
            let task_piece_count = self.remaining.pieces();
            for skipped in suggested.0..chosen.0.min(task_piece_count) {
                self.remaining.remove(PieceIndex(skipped));
            }
        }
        self.has_completed_round |= self.remaining.is_empty();
    }
}

#[cfg(test)]
mod tests;
