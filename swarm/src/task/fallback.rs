//! Decides when a waiting reader's piece is fetched from the upstream. A *reader* is a response
//! that is being streamed to a client.
//!
//! Every wait for a peer has a time limit. After that, the reader's next piece comes from the
//! upstream under an *urgent* lease, to which the home's limits on runs do not apply. The home
//! grants none while another member is fetching the piece, or for a piece that has a holder. A
//! holder does not count if the home has banned it, or if this node has complained about it.
//!
//! Only a *homeless* pull, which has no home to call, fetches without a lease. If a silent home
//! allowed that, a busy one would cost a copy for each member.

use std::collections::BTreeMap;
use std::time::Instant;

use darter_tracker::{ErrorKind, NodeId, PieceIndex, PieceRange};

use super::neighbour::Neighbour;
use super::{Downloader, WaitingReader};
use crate::times;

impl Downloader {
    /// Handles the news that `senders` have delivered pieces to this node's other pulls. If this
    /// pull waits for one of these senders, or for a place among the node's concurrent downloads (a
    /// *download slot*), the pull is only queued and no peer is at fault. So the timers of its
    /// readers' waits restart. Otherwise the node would blame healthy peers whenever the layers of
    /// one image wait for each other.
    pub(crate) fn handle_deliveries_to_other_pulls(
        &mut self,
        mut senders: impl Iterator<Item = NodeId>,
        now: Instant,
    ) {
        let waits_only_for_slot =
            self.is_waiting_for_slot() && self.neighbours.values().all(Neighbour::is_idle);
        let awaited = self.awaited_pieces();
        // A sender is waited for if it offers a piece that a reader needs now. If no reader is
        // waiting, any pending request to the sender counts.
        let is_waited_for = |sender: &Neighbour| match awaited.as_slice() {
            [] => !sender.is_idle(),
            awaited => awaited.iter().any(|waiting| sender.offers(waiting.piece)),
        };
        if senders.any(|sender| {
            waits_only_for_slot || self.neighbours.get(&sender).is_some_and(is_waited_for)
        }) {
            self.stalled.waited_for_other_pulls_at = Some(now);
            for since in self.stalled.awaited_since.values_mut() {
                *since = now;
            }
        }
    }

    /// Records that a batch from `peer` has arrived and waits for this node's own disk, so that the
    /// delay is not blamed on the peer. Call this every [`times::PULSE`] of that wait.
    pub fn handle_batch_awaiting_disk(&mut self, peer: NodeId, now: Instant) {
        self.stalled.waited_for_disk_at = Some(now);
        if let Some(neighbour) = self.neighbours.get_mut(&peer) {
            neighbour.restart_batch_waits(now);
        }
        // The batch counts like a delivery to another pull, because in both cases the peer is not
        // the cause of a reader's wait.
        self.handle_deliveries_to_other_pulls(std::iter::once(peer), now);
    }

    /// Whether a reader has waited for `times::SILENCE`, and its piece is not on its way.
    fn is_starving(&self, waiting: &WaitingReader, now: Instant) -> bool {
        now >= waiting.since + times::SILENCE
            && !self.is_in_flight(waiting.piece)
            && self.may_judge_silence(now)
    }

    /// Returns the piece to request as urgent. It skips a piece if the home has listed its holders
    /// within `Tuning::urgent_retry_delay`, and a peer that is not backed off offers the piece.
    /// That peer needs time to deliver.
    pub(super) fn urgent_piece(&self, now: Instant) -> Option<PieceIndex> {
        let has_just_listed_holder = |piece: PieceIndex| {
            self.link.pull_piece_calls.has_recently_listed_holders(
                piece,
                self.tuning.urgent_retry_delay,
                now,
            ) && self.has_usable_offer(piece, now)
        };
        let is_urgent = |waiting: &&WaitingReader| {
            self.is_starving(waiting, now) && !has_just_listed_holder(waiting.piece)
        };
        self.awaited_pieces()
            .iter()
            .find(is_urgent)
            .map(|waiting| waiting.piece)
    }

    /// Whether a peer that is not backed off offers `piece`.
    fn has_usable_offer(&self, piece: PieceIndex, now: Instant) -> bool {
        self.neighbours
            .values()
            .any(|neighbour| neighbour.offers(piece) && !neighbour.is_backed_off(now))
    }

    /// Returns whether a reader waits for a missing piece.
    pub(crate) fn has_waiting_reader(&self) -> bool {
        let mut waiting = self.readers.waiting.values();
        waiting.any(|waiting| !self.pieces.stored().contains(waiting.piece))
    }

    /// Returns the missing pieces that readers are waiting for. Each piece appears once, with the
    /// start of the longest wait for it.
    fn awaited_pieces(&self) -> Vec<WaitingReader> {
        let mut earliest_starts: BTreeMap<PieceIndex, Instant> = BTreeMap::new();
        for waiting in self
            .readers
            .waiting
            .values()
            .filter(|waiting| !self.pieces.stored().contains(waiting.piece))
        {
            let since = earliest_starts
                .entry(waiting.piece)
                .or_insert(waiting.since);
            *since = waiting.since.min(*since);
        }
        earliest_starts
            .into_iter()
            .map(|(piece, since)| WaitingReader { piece, since })
            .collect()
    }

    /// Starts the fallbacks that readers need.
    pub(super) fn drive_fallback(&mut self, now: Instant) {
        if self.link.is_homeless() {
            // A pull has no homes if it must use only the upstream, as when the node is isolated,
            // or the blob has failed its digest check in an earlier pull.
            return self.fetch_without_home(now);
        }
        self.complain_about_stalled_peers(now);
    }

    /// Complains to the home about the peers that offer a piece for which a reader has waited for
    /// the *stall timeout* (`StalledPieces::timeout`). The timer of that piece restarts, so that
    /// the next holder gets the full timeout.
    fn complain_about_stalled_peers(&mut self, now: Instant) {
        if !self.may_judge_silence(now) {
            return;
        }
        let mut awaited: Vec<PieceIndex> = self
            .awaited_pieces()
            .into_iter()
            .map(|waiting| waiting.piece)
            .collect();
        awaited.retain(|piece| self.is_offered(*piece));
        for piece in self
            .stalled
            .take_overdue(awaited.into_iter(), &self.tuning, now)
        {
            self.drop_stalled_peers(piece, now);
        }
    }

    /// Cancels the requests to the peers that keep a reader waiting for `piece`, forgets their
    /// offers, and complains to the home about them. Their offers count again once the home lists
    /// them as holders.
    fn drop_stalled_peers(&mut self, piece: PieceIndex, now: Instant) {
        for peer in self.stalled_peers(piece, now) {
            // `Unreachable` is also the error for a peer that is alive but has not delivered in
            // time.
            self.cancel_requests_to(peer, ErrorKind::Unreachable, now);
            let offered = self.forget_offers(peer);
            if self.link.registered_home() == Some(peer) {
                // The peer is also the home, and `Downloader::blame` never tells a home that the
                // home itself is unreachable. So the pieces are reported as not found. The home
                // then stops listing itself as their holder, and leases them.
                let missing = offered
                    .into_iter()
                    .filter(|piece| !self.pieces.stored().contains(*piece));
                let missing_ranges = PieceRange::gather(missing);
                self.blame(peer, missing_ranges, ErrorKind::NotFound);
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

    /// Forgets the offers of the peers that *withhold* `piece`: they offer it, but have left a turn
    /// request unanswered for `Tuning::withhold_timeout_min`. If the offers stayed, the reader
    /// would wait for the whole stall timeout again at each further piece. `piece` is the first of
    /// a new lease. Nothing happens unless this node had asked for `piece` as urgent, which means
    /// that the home has leased it in spite of those offers. Nothing happens either if the pull is
    /// only queued behind this node's other pulls.
    pub(super) fn forget_withheld_offers(&mut self, piece: PieceIndex, now: Instant) {
        if self.link.pull_piece_calls.last_urgent_piece != Some(piece)
            || self.stalled.is_behind_other_pulls(now)
        {
            return;
        }
        let is_long_ago = |since: Instant| now >= since + self.tuning.withhold_timeout_min;
        let withholding: Vec<NodeId> = self
            .neighbours
            .iter()
            .filter(|(_, neighbour)| {
                neighbour.offers(piece) && neighbour.turn_requested_at().is_some_and(is_long_ago)
            })
            .map(|(peer, _)| *peer)
            .collect();
        for peer in withholding {
            self.forget_offers(peer);
        }
    }

    /// Returns the peers to blame for `piece`: those at which this node's request for it has been
    /// pending for at least half the stall timeout. If no peer was asked for the piece, this node's
    /// requests for a turn count instead. The minimum wait protects a peer that has only just got
    /// the piece. But if no request has been pending that long, returns all peers that offer the
    /// piece.
    fn stalled_peers(&self, piece: PieceIndex, now: Instant) -> Vec<NodeId> {
        let cutoff = now.checked_sub(self.stalled.timeout(&self.tuning) / 2);
        let is_piece_requested = self
            .neighbours
            .values()
            .any(|neighbour| neighbour.is_requested(piece));
        let mut overdue = Vec::new();
        let mut offering = Vec::new();
        for (peer, neighbour) in self
            .neighbours
            .iter()
            .filter(|(_, neighbour)| neighbour.offers(piece))
        {
            offering.push(*peer);
            let pending_since = if is_piece_requested {
                neighbour.requested_at(piece)
            } else {
                neighbour.turn_requested_at()
            };
            if pending_since.is_some_and(|since| Some(since) <= cutoff) {
                overdue.push(*peer);
            }
        }
        if overdue.is_empty() {
            offering
        } else {
            overdue
        }
    }

    /// Fetches the missing pieces run by run when there is no home, starting at a piece that a
    /// reader waits for, or else at the first wanted piece that is missing.
    fn fetch_without_home(&mut self, now: Instant) {
        if !self.upstream_runs.is_idle() || !self.upstream_runs.may_start_any_run(now) {
            return;
        }
        if self.upstream_runs.ignores_ranges() {
            return self.fetch_whole_blob(now);
        }
        let awaited = self.awaited_pieces().first().map(|waiting| waiting.piece);
        let first_wanted = || {
            self.pieces
                .stored()
                .missing()
                .find(|piece| self.wants(*piece))
        };
        let Some(first) = awaited.or_else(first_wanted) else {
            return;
        };
        let is_missing = |piece: &u32| {
            !self.pieces.stored().contains(PieceIndex(*piece)) && self.wants(PieceIndex(*piece))
        };
        let gap = (first.0..self.geometry.pieces()).take_while(is_missing);
        let pieces = PieceRange {
            first,
            count: gap.count() as u32,
        };
        let lease = None;
        let actions = self.upstream_runs.start(lease, pieces, now);
        self.actions.extend(actions);
    }

    /// Fetches the blob with one response, from an upstream that ignores ranges.
    fn fetch_whole_blob(&mut self, now: Instant) {
        let actions = self.upstream_runs.start_whole(self.geometry.pieces(), now);
        self.actions.extend(actions);
    }
}
