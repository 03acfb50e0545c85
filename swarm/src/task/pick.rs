//! Chooses the peers to ask for turns, and the piece to take on each turn. A *turn* is a peer's
//! permission to request one batch of pieces now. Pieces are preferred in this order:
//!
//! 1. If the sender is one of a few holders of the whole blob: a piece that only those holders
//!    have, from the sender's *stripe*, which is its share of the pieces (see the module
//!    `stripes`). Otherwise several holders would send the same pieces.
//! 2. The blob's first piece, if a reader has waited `Tuning::reader_priority_delay` for it. No
//!    client can start without it.
//! 3. The piece that the sender suggests with its turn, if no other neighbour offers it. Without
//!    this preference, the sender's uplink would carry pieces that other members could send, and
//!    delay the piece that only this sender can supply.
//! 4. Any other piece for which a reader has waited that long, so that clients can stream.
//! 5. The rarest piece, so that neighbours have something to exchange. Ties are broken at random,
//!    or in reading order if all neighbours have the piece.
//!
//! Rule 1 gives way to a piece for which a reader has waited half the
//! time after which this node would report its holders for not delivering it.
//!
//! Every neighbour with a wanted piece is asked for a turn. A *download slot* is a place among the
//! node's concurrent downloads. If a turn arrives while no slot is free, the pull declines it, and
//! then asks only two neighbours each time a slot frees up. The piece is chosen only when the turn
//! arrives, so no piece waits for a busy neighbour while another could serve it.

use std::borrow::Cow;
use std::time::{Duration, Instant};

use darter_tracker::{Bitmap, ErrorKind, NodeId, PieceIndex, PieceRange};
use rand::RngExt as _;
use rand::seq::SliceRandom as _;

use super::action::Action;
use super::neighbour::{BATCHES_PER_PEER_MAX, Neighbour};
use super::{Downloader, WaitingReader};
use crate::batch;

/// The number of peers that are asked for a turn when a download slot frees up. Of two peers, one
/// is likely to give a turn soon.
const TURN_REQUESTS_PER_SLOT: usize = 2;

/// The state of a pull's turn requests that is not specific to one neighbour.
#[derive(Debug, Default)]
pub(super) struct TurnRequests {
    /// Whether requests are suspended for lack of a download slot.
    pub(super) is_waiting_for_slot: bool,
    /// The number of turn requests that have failed since the last `Downloader::do_due_work`, which
    /// acts on the pull's state after an event. A pull that waits for a slot replaces each failed
    /// request with a request to another peer. Otherwise the free slots for which it made those
    /// requests would stay unused.
    pub(super) failures_to_replace: usize,
}

impl Downloader {
    /// Handles a turn from a peer. Returns the piece to take, or `None` to decline the turn. The
    /// caller reports the download's result with [`Self::handle_stored_pieces`] or
    /// [`Self::handle_batch_failed`].
    ///
    /// `has_slot` is whether [`crate::download_slots`] has a free slot. If it has none, the pull
    /// requests no further turns until [`Self::handle_free_download_slot`], except in place of
    /// requests that fail. `suggested` is the piece that the peer suggests, which other members may
    /// have too. After this call, the caller must execute all pending actions before it requests
    /// the returned piece. One of them may cancel an earlier request for the returned piece, and
    /// would cancel the new request if it were executed later.
    #[must_use]
    pub fn handle_turn(
        &mut self,
        peer: NodeId,
        suggested: Option<PieceIndex>,
        has_slot: bool,
        now: Instant,
    ) -> Option<PieceIndex> {
        let neighbour = self.neighbours.get_mut(&peer)?;
        let was_turn_requested = neighbour.clear_turn_request();
        if !was_turn_requested || self.is_complete() {
            return None;
        }
        let piece = self.use_turn(peer, suggested, has_slot, now);
        self.request_turn_if_eligible(peer, now);
        piece
    }

    /// Extends the request for `first`, the piece that [`Self::handle_turn`] has just returned, to
    /// a batch of at most `count_max` pieces. Further pieces must be at least as rare as the first.
    pub(crate) fn extend_to_batch(
        &mut self,
        peer: NodeId,
        first: PieceIndex,
        count_max: u32,
        now: Instant,
    ) -> PieceRange {
        let Some(neighbour) = self.neighbours.get(&peer) else {
            return batch::single(first);
        };
        let group_size = self.batch_group_size(neighbour);
        // The batch ends at the end of the aligned group that `first` is in.
        let count = (group_size - first.0 % group_size).min(count_max);
        // Stripes are interleaved, so the piece at the next index is in another holder's stripe. A
        // striped piece therefore travels alone.
        if count == 1 || self.is_striped(first) {
            return batch::single(first);
        }
        let wanted = self.pieces_to_request();
        let first_offer_count = self.pieces.offer_count(first);
        let pieces = batch::trim(&self.geometry, PieceRange { first, count }, |piece| {
            wanted.contains(piece)
                && neighbour.offers(piece)
                && self.pieces.offer_count(piece) <= first_offer_count
        });
        self.record_requested(peer, pieces, now);
        pieces
    }

    /// The size of the group of pieces that a batch from `neighbour` stays within. Groups are
    /// aligned: each begins at a multiple of that size. This node can offer a batch's pieces only
    /// when the whole batch has arrived. So while neighbours are still downloading, groups are half
    /// as large, and shrink towards the end of this node's download.
    fn batch_group_size(&self, neighbour: &Neighbour) -> u32 {
        let is_downloading = |offered: &Bitmap| !offered.is_empty() && !offered.is_full();
        let mut count = neighbour.batch_size();
        // A neighbour that is new, slow or has just failed sends single pieces, which keeps every
        // request within its timeouts.
        let count_min = if count > 1 {
            self.pieces_per_batch_min
        } else {
            1
        };
        if self
            .neighbours()
            .any(|(_, offered)| is_downloading(offered))
        {
            let remaining_pieces = self.pieces.missing_and_unrequested().count();
            let download_slot_count = self.tuning.downloads as u32;
            count = (count / 2).min(remaining_pieces / download_slot_count);
        }
        batch::allowed_piece_count(&self.geometry, count.max(count_min))
    }

    /// Whether the pull is waiting for [`Self::handle_free_download_slot`].
    #[must_use]
    pub fn is_waiting_for_slot(&self) -> bool {
        self.turn_requests.is_waiting_for_slot
    }

    /// Handles a free download slot and returns whether the pull requested a turn for it. If it did
    /// not, the caller gives the slot to the next waiting pull.
    pub fn handle_free_download_slot(&mut self, now: Instant) -> bool {
        self.is_waiting_for_slot() && self.request_turns_by_priority(TURN_REQUESTS_PER_SLOT, now)
    }

    /// Handles a request for a turn that the peer has refused, or that has failed. `error_kind` is
    /// `None` if the peer was only busy.
    pub fn handle_turn_failed(
        &mut self,
        peer: NodeId,
        error_kind: Option<ErrorKind>,
        now: Instant,
    ) {
        let Some(neighbour) = self.neighbours.get_mut(&peer) else {
            return;
        };
        // A failure is ignored if the turn request is no longer pending.
        if !neighbour.record_turn_failure(error_kind, now, &mut self.rng) {
            return;
        }
        self.turn_requests.failures_to_replace += 1;
        if let Some(error_kind) = error_kind {
            // The offers of an unreachable peer are remembered, and the peer is asked again after
            // its backoff.
            if error_kind != ErrorKind::Unreachable {
                self.forget_offers(peer);
            }
            // The complaint to the home names no pieces, since only a turn request has failed.
            self.blame(peer, Vec::new(), error_kind);
        }
        self.do_due_work(now);
    }

    /// Requests a turn from every peer with a wanted piece, unless the pull is waiting for a
    /// download slot. A waiting pull only replaces the requests that have failed.
    pub(super) fn request_due_turns(&mut self, now: Instant) {
        let failed_count = std::mem::take(&mut self.turn_requests.failures_to_replace);
        if self.is_complete() {
            return;
        }
        let peers_to_ask = if self.is_waiting_for_slot() {
            self.peers_by_priority(now)
                .into_iter()
                .take(failed_count)
                .collect()
        } else {
            self.eligible_peers(&self.pieces_to_request(), now)
        };
        for peer in peers_to_ask {
            self.request_turn_from(peer, now);
        }
    }

    /// Requests turns from up to `peer_count_max` neighbours, and returns whether it has asked any.
    /// The pull keeps waiting for slots while further neighbours remain to be asked.
    fn request_turns_by_priority(&mut self, peer_count_max: usize, now: Instant) -> bool {
        let mut eligible_peers = self.peers_by_priority(now);
        self.turn_requests.is_waiting_for_slot = eligible_peers.len() > peer_count_max;
        eligible_peers.truncate(peer_count_max);
        for peer in &eligible_peers {
            self.request_turn_from(*peer, now);
        }
        !eligible_peers.is_empty()
    }

    /// Returns the eligible peers in random order, starting with those in other zones that this
    /// node imports from (see `task::imports`), and then those that have a piece for which a reader
    /// has waited `reader_priority_delay`.
    fn peers_by_priority(&mut self, now: Instant) -> Vec<NodeId> {
        let wanted = self.pieces_to_request();
        let has_waited_long_enough = |waiting: &&WaitingReader| {
            now.saturating_duration_since(waiting.since) >= self.tuning.reader_priority_delay
        };
        let awaited = self
            .readers
            .waiting
            .values()
            .filter(has_waited_long_enough)
            .map(|waiting| waiting.piece);
        let awaited: Vec<PieceIndex> = awaited.filter(|piece| wanted.contains(*piece)).collect();
        let has_awaited = |peer: &NodeId| {
            self.neighbours
                .get(peer)
                .is_some_and(|peer| peer.offers_unrequested(&awaited))
        };
        let (mut peers, mut others): (Vec<_>, Vec<_>) = self
            .eligible_peers(&wanted, now)
            .into_iter()
            .partition(has_awaited);
        peers.shuffle(&mut self.rng);
        others.shuffle(&mut self.rng);
        peers.append(&mut others);
        peers.sort_by_key(|peer| !self.imports_from(*peer));
        peers
    }

    /// Returns the peers that offer a wanted piece and can be asked for a turn.
    fn eligible_peers(&self, wanted: &Bitmap, now: Instant) -> Vec<NodeId> {
        // A prefetch leaves the download slots to blobs that clients are reading. It may have
        // `BATCHES_PER_PEER_MAX` requests in total. Other pulls may have that many at each peer.
        if self.readers.is_prefetch && self.requested_batch_count() >= BATCHES_PER_PEER_MAX {
            return Vec::new();
        }
        let is_eligible =
            |neighbour: &Neighbour| neighbour.may_request_turn(now) && neighbour.offers_any(wanted);
        self.neighbours
            .iter()
            .filter(|(_, neighbour)| is_eligible(neighbour))
            .map(|(peer, _)| *peer)
            .collect()
    }

    /// Requests a turn from one neighbour if it offers a wanted piece.
    pub(super) fn request_turn_if_eligible(&mut self, peer: NodeId, now: Instant) {
        if self.readers.is_prefetch && self.requested_batch_count() >= BATCHES_PER_PEER_MAX {
            return;
        }
        let is_eligible = |neighbour: &Neighbour| {
            neighbour.may_request_turn(now) && neighbour.offers_any(&self.pieces_to_request())
        };
        if !self.is_complete()
            && !self.is_waiting_for_slot()
            && self.neighbours.get(&peer).is_some_and(is_eligible)
        {
            self.request_turn_from(peer, now);
        }
    }

    /// Requests a turn from a neighbour.
    pub(super) fn request_turn_from(&mut self, peer: NodeId, now: Instant) {
        let Some(neighbour) = self.neighbours.get_mut(&peer) else {
            return;
        };
        neighbour.record_turn_request(now);
        self.actions.push_back(Action::RequestTurn { peer });
    }

    /// Chooses the best piece and records it as requested from `peer`.
    fn use_turn(
        &mut self,
        peer: NodeId,
        suggested: Option<PieceIndex>,
        has_slot: bool,
        now: Instant,
    ) -> Option<PieceIndex> {
        if !has_slot {
            self.turn_requests.is_waiting_for_slot = true;
            return None;
        }
        if self.readers.is_prefetch && self.requested_batch_count() >= BATCHES_PER_PEER_MAX {
            return None;
        }
        let piece = self.choose_piece(peer, suggested, now)?;
        self.record_requested(peer, batch::single(piece), now);
        Some(piece)
    }

    /// Records `pieces` as requested from `peer`.
    fn record_requested(&mut self, peer: NodeId, pieces: PieceRange, now: Instant) {
        let Some(neighbour) = self.neighbours.get_mut(&peer) else {
            return;
        };
        neighbour.record_batch_request(pieces, now);
        for piece in pieces.iter() {
            self.pieces.mark_requested(piece);
        }
    }

    /// The number of pending requests for pieces, at all neighbours together.
    fn requested_batch_count(&self) -> usize {
        self.neighbours
            .values()
            .map(|neighbour| neighbour.requested_batch_starts().count())
            .sum()
    }

    /// Chooses a wanted piece that `peer` has.
    fn choose_piece(
        &mut self,
        peer: NodeId,
        suggested: Option<PieceIndex>,
        now: Instant,
    ) -> Option<PieceIndex> {
        let wanted = self.pieces_to_request().into_owned();
        // This applies only if `peer` has the whole blob and the blob has stripes. The search in
        // the peer's stripe starts at `suggested`.
        if let Some(piece) = suggested
            .and_then(|suggested| self.awaited_or_stripe_piece(peer, suggested, &wanted, now))
        {
            return Some(piece);
        }
        let neighbour = self.neighbours.get(&peer)?;
        let is_wanted_and_only_at_peer = |piece: &PieceIndex| {
            wanted.contains(*piece)
                && neighbour.offers(*piece)
                && self.pieces.offer_count(*piece) == 1
        };
        let suggested = suggested.filter(is_wanted_and_only_at_peer);
        // The suggested piece comes before a piece that a reader waits for, unless the reader waits
        // for the blob's first piece, without which no client can start.
        let awaited = self
            .first_awaited_piece(peer, &wanted, self.tuning.reader_priority_delay, now)
            .filter(|piece| suggested.is_none() || piece.0 == 0);
        if let Some(piece) = awaited.or(suggested) {
            return Some(piece);
        }
        self.rarest_piece(peer, &wanted)
    }

    /// The pieces that this pull wants, and that are neither stored nor on their way from a peer or
    /// the upstream.
    pub(super) fn pieces_to_request(&self) -> Cow<'_, Bitmap> {
        // `unwanted` has the pieces that no reader wants, and is `None` if the whole blob is
        // wanted.
        if self.upstream_runs.is_idle() && self.pieces.unwanted().is_none() {
            return Cow::Borrowed(self.pieces.missing_and_unrequested());
        }
        let mut wanted = self.pieces.missing_and_unrequested().clone();
        if let Some(unwanted) = self.pieces.unwanted() {
            wanted.remove_all(unwanted);
        }
        for piece in self.upstream_runs.pending_pieces() {
            wanted.remove(piece);
        }
        Cow::Owned(wanted)
    }

    /// Lets the missing pieces of ended requests be requested again, unless another request for
    /// them is pending.
    pub(super) fn requeue(&mut self, requests: impl IntoIterator<Item = PieceRange>) {
        for piece in requests.into_iter().flat_map(PieceRange::iter) {
            if !self
                .neighbours
                .values()
                .any(|neighbour| neighbour.is_requested(piece))
            {
                self.pieces.mark_unrequested(piece);
            }
        }
    }

    /// Whether a piece is in flight from the upstream or a peer.
    pub(super) fn is_in_flight(&self, piece: PieceIndex) -> bool {
        self.upstream_runs.will_deliver(piece)
            || self
                .neighbours
                .values()
                .any(|neighbour| neighbour.is_requested(piece))
    }

    /// Returns the lowest wanted piece of `peer` that a reader has waited at least `wait_min` for.
    pub(super) fn first_awaited_piece(
        &self,
        peer: NodeId,
        wanted: &Bitmap,
        wait_min: Duration,
        now: Instant,
    ) -> Option<PieceIndex> {
        let neighbour = self.neighbours.get(&peer)?;
        let has_waited_long_enough =
            |waiting: &&WaitingReader| now.saturating_duration_since(waiting.since) >= wait_min;
        let waiting = self
            .readers
            .waiting
            .values()
            .filter(has_waited_long_enough)
            .map(|waiting| waiting.piece);
        waiting
            .filter(|piece| wanted.contains(*piece) && neighbour.offers(*piece))
            .min()
    }

    /// Returns the wanted piece of `peer` that the fewest neighbours offer.
    fn rarest_piece(&mut self, peer: NodeId, wanted: &Bitmap) -> Option<PieceIndex> {
        let neighbour = self.neighbours.get(&peer)?;
        let session_count = self
            .neighbours
            .values()
            .filter(|neighbour| neighbour.has_session())
            .count() as u32;
        let read_position = self
            .readers
            .waiting
            .values()
            .map(|waiting| waiting.piece.0)
            .min()
            .unwrap_or_default();
        // The tuple has the number of neighbours that offer the best piece, that piece's rank among
        // equally rare pieces, and the piece itself.
        let mut best: Option<(u32, u32, PieceIndex)> = None;
        for piece in neighbour.offered_among(wanted) {
            let offer_count = self.pieces.offer_count(piece);
            if best.is_some_and(|(best_offer_count, ..)| offer_count > best_offer_count) {
                continue;
            }
            // If all neighbours have a piece, none of them needs it from this node. Such pieces are
            // taken in reading order: from `read_position` on, then the earlier ones.
            let rank = if offer_count >= session_count {
                piece.0.wrapping_sub(read_position)
            } else {
                // With a fixed order, all nodes would take the same piece and have nothing to
                // exchange.
                self.rng.random()
            };
            if best.is_none_or(|(best_offer_count, best_rank, _)| {
                (offer_count, rank) < (best_offer_count, best_rank)
            }) {
                best = Some((offer_count, rank, piece));
            }
        }
        let (offer_count, _, piece) = best?;
        // Go back over the equally rare pieces that precede the chosen one in its aligned group
        // (see `batch_group_size`), so that one batch takes them all.
        let group_start = piece.0 - piece.0 % self.batch_group_size(neighbour);
        let group_up_to_piece = (group_start..=piece.0).map(PieceIndex);
        let is_equally_rare_candidate = |other: &PieceIndex| {
            wanted.contains(*other)
                && neighbour.offers(*other)
                && self.pieces.offer_count(*other) == offer_count
        };
        group_up_to_piece
            .rev()
            .take_while(is_equally_rare_candidate)
            .last()
    }
}
