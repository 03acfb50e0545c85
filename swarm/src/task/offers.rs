//! Tracks neighbours and the pieces that they offer. A neighbour *offers* the pieces that it says
//! it has. It says so in a *session*, which is a stream between the two.

use std::time::Instant;

use darter_tracker::{Bitmap, ErrorKind, NodeId, PieceIndex, PieceRange, PieceSource};

use super::Downloader;
use super::action::Action;
use super::neighbour::{EXPORTERS_MAX, NEIGHBOURS_MAX, Neighbour};

impl Downloader {
    /// Handles a new session with a neighbour that has `peer_pieces`. Either side may have opened
    /// the session.
    pub(crate) fn handle_session_opened(
        &mut self,
        peer: NodeId,
        peer_pieces: Bitmap,
        now: Instant,
    ) {
        // A bitmap of another length belongs to another piece layout.
        if peer_pieces.pieces() != self.geometry.pieces() {
            return;
        }
        // Earlier offers are forgotten, unless the peer already has a session. There are two
        // sessions if both sides open one at the same time. The earlier offers are then kept,
        // because the first session's updates may be newer than `peer_pieces`.
        if self
            .neighbours
            .get(&peer)
            .is_some_and(|neighbour| !neighbour.has_session())
        {
            self.forget_offers(peer);
        }
        if self.add_neighbour(peer, NEIGHBOURS_MAX, now) {
            self.record_offers(peer, peer_pieces.iter());
            if let Some(neighbour) = self.neighbours.get_mut(&peer) {
                neighbour.mark_session_open();
            }
        }
        self.do_due_work(now);
    }

    /// Handles a neighbour's announcement of new pieces.
    pub fn handle_have(&mut self, peer: NodeId, pieces: &[PieceRange], now: Instant) {
        let valid_ranges: Vec<PieceRange> = pieces
            .iter()
            .filter_map(|range| self.clamp_to_blob(*range))
            .collect();
        // A peer could list the same range many times. To bound the work, at most as many pieces
        // are handled as the blob has.
        let piece_count = self.geometry.pieces() as usize;
        self.record_offers(
            peer,
            valid_ranges
                .into_iter()
                .flat_map(PieceRange::iter)
                .take(piece_count),
        );
        // This is by far the most common event, so it avoids `do_due_work`, which goes over the
        // task's whole state. Usually it is enough to ask this neighbour for a turn. But this node
        // asks for no new lease while one of its fetched pieces has been waiting for at least
        // `unshared_piece_wait_max` for a neighbour to download it. If any fetched pieces are
        // waiting, the neighbour may now have them, and `do_due_work` must check whether this node
        // can fetch more.
        if self.upstream_runs.has_pieces_awaiting_upload() {
            self.do_due_work(now);
        } else {
            self.request_turn_if_eligible(peer, now);
        }
    }

    /// Handles a session that ended or failed to open. The peer's offers stay valid if it
    /// `still_serves_pieces`.
    pub(crate) fn handle_session_ended(
        &mut self,
        peer: NodeId,
        still_serves_pieces: bool,
        now: Instant,
    ) {
        if !still_serves_pieces {
            self.forget_offers(peer);
        }
        if let Some(neighbour) = self.neighbours.get_mut(&peer) {
            neighbour.mark_session_closed(now);
        }
        self.do_due_work(now);
    }

    /// Handles a failed connection attempt. This node avoids the peer for at least `times::GONE`,
    /// and reports it to the home.
    pub fn handle_unreachable(&mut self, peer: NodeId, now: Instant) {
        self.forget_offers(peer);
        if let Some(neighbour) = self.neighbours.get_mut(&peer) {
            neighbour.close_session_and_back_off(now);
        }
        let failed_pieces = Vec::new();
        self.blame(peer, failed_pieces, ErrorKind::Unreachable);
        self.do_due_work(now);
    }

    /// Handles a peer that does not know the task. The peer is reported to the home, which then
    /// names another holder or grants a lease.
    pub(crate) fn handle_unknown_task(&mut self, peer: NodeId, now: Instant) {
        self.forget_offers(peer);
        if let Some(neighbour) = self.neighbours.get_mut(&peer) {
            neighbour.close_session_and_back_off(now);
        }
        let failed_pieces = Vec::new();
        self.blame(peer, failed_pieces, ErrorKind::NotFound);
        self.do_due_work(now);
    }

    /// Opens a session with each of `nodes` that needs one.
    pub(super) fn open_sessions_with(&mut self, nodes: &[NodeId], now: Instant) {
        for node in nodes {
            if self.add_neighbour(*node, NEIGHBOURS_MAX, now)
                && let Some(neighbour) = self.neighbours.get_mut(node)
                && neighbour.try_begin_session(now)
            {
                self.actions.push_back(Action::OpenSession { peer: *node });
            }
        }
    }

    /// Treats the holders that the home has named as if they had offered the pieces that it lists
    /// for them. A piece is thus requested even if the holder's own offer was lost. If the holder
    /// lacks the piece, the home is notified and stops listing it for that piece.
    ///
    /// An *exporter*, which is a holder in another zone, gets no session. So of the exporter's
    /// pieces, this node knows only those that the home has assigned to it for import.
    pub(crate) fn add_holders_named_by_home(&mut self, sources: &[PieceSource], now: Instant) {
        // An entry without pieces names a member of another zone that pulls the task too. Such a
        // response has neither the holders nor the lease that this node asked for, so the node asks
        // again at once.
        if matches!(sources, [notice] if notice.pieces.count == 0) {
            self.link.pull_piece_calls.is_due_at_once = true;
        }
        for source in sources {
            if !source.is_exporter {
                self.open_sessions_with(&[source.node], now);
            } else if self.add_neighbour(source.node, NEIGHBOURS_MAX + EXPORTERS_MAX, now)
                && let Some(neighbour) = self.neighbours.get_mut(&source.node)
            {
                neighbour.is_exporter = true;
            }
            self.record_offers(
                source.node,
                self.clamp_to_blob(source.pieces)
                    .into_iter()
                    .flat_map(PieceRange::iter),
            );
        }
    }

    /// Makes `peer` a neighbour. If there are `neighbours_max` already, `peer` replaces one that is
    /// backed off or offers no missing piece. A neighbour is never replaced while this node has a
    /// session with it, or is waiting for a turn or a piece from it. Returns `false` if there is no
    /// room and none can be replaced.
    fn add_neighbour(&mut self, peer: NodeId, neighbours_max: usize, now: Instant) -> bool {
        if !self.neighbours.contains_key(&peer) {
            if self.neighbours.len() >= neighbours_max {
                let evictable = self
                    .neighbours
                    .iter()
                    .find(|(_, neighbour)| neighbour.is_evictable(self.pieces.stored(), now));
                let Some(evictable) = evictable.map(|(peer, _)| *peer) else {
                    return false;
                };
                self.forget_offers(evictable);
                self.neighbours.remove(&evictable);
            }
            self.neighbours
                .insert(peer, Neighbour::new(self.geometry.pieces()));
        }
        true
    }

    fn record_offers(&mut self, peer: NodeId, pieces: impl Iterator<Item = PieceIndex>) {
        let Some(neighbour) = self.neighbours.get_mut(&peer) else {
            return;
        };
        for piece in pieces {
            if neighbour.record_offer(piece) {
                self.pieces.add_offer(piece);
                // `upstream_runs` tracks the stored pieces that no neighbour has, so that this
                // node's uploads can favour them. `piece` is no longer one of them.
                self.upstream_runs.mark_shared(piece);
            }
        }
    }

    /// Forgets all pieces that `peer` has offered, and returns them.
    pub(super) fn forget_offers(&mut self, peer: NodeId) -> Vec<PieceIndex> {
        let offered = self
            .neighbours
            .get_mut(&peer)
            .map(Neighbour::forget_all_offers)
            .unwrap_or_default();
        for piece in &offered {
            self.pieces.remove_offer(*piece);
        }
        offered
    }
}
