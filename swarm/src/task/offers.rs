//! Tracks neighbours and the pieces that they offer. A neighbour *offers* the pieces that it says
//! it has. It says so in a *session*, which is a stream between the two.

use std::time::Instant;

use darter_tracker::{Bitmap, ErrorKind, NodeId, PieceIndex, PieceRange, PieceSource};

use super::Downloader;
use super::action::Action;
use super::neighbour::{EXPORTERS_MAX, NEIGHBOURS_MAX, Neighbour};
use crate::{import_mark, times};

impl Downloader {
    /// Handles a new session with a neighbour that holds `has`. Either side may have opened it.
    pub(crate) fn handle_session_opened(&mut self, peer: NodeId, has: Bitmap, now: Instant) {
        // A bitmap of another length belongs to another piece layout.
        if has.pieces() != self.geometry.pieces() {
            return;
        }
        // If both sides open a session at the same time, there are two. The peer's known pieces are
        // then kept, because the first session's updates may be newer than `has`.
        if self
            .neighbours
            .get(&peer)
            .is_some_and(|neighbour| !neighbour.has_session())
        {
            self.forget_offers(peer);
        }
        if self.add_neighbour(peer, NEIGHBOURS_MAX, now) {
            self.record_offers(peer, has.iter());
            if let Some(neighbour) = self.neighbours.get_mut(&peer) {
                neighbour.mark_session_open();
            }
        }
        self.advance(now);
    }

    /// Handles a neighbour's announcement of new pieces.
    pub fn handle_have(&mut self, peer: NodeId, pieces: &[PieceRange], now: Instant) {
        let existing: Vec<PieceRange> = pieces
            .iter()
            .filter_map(|run| self.clamp_range(*run))
            .collect();
        // The cap keeps a list of repeated ranges from costing more work than the blob has pieces.
        let total = self.geometry.pieces() as usize;
        self.record_offers(
            peer,
            existing.into_iter().flat_map(PieceRange::iter).take(total),
        );
        // This is by far the most common event, so avoid the full pass of `advance`. The event can
        // only trigger a request to this neighbour, or show that a neighbour has taken a piece that
        // this node has fetched from the upstream. Only the second needs the full pass.
        if self.upstream.has_awaiting_upload() {
            self.advance(now);
        } else {
            self.drive_turn_request(peer, now);
        }
    }

    /// Handles a session that ended or failed to open. `serving` means that the peer still serves
    /// the pieces it offered.
    pub(crate) fn handle_session_ended(&mut self, peer: NodeId, serving: bool, now: Instant) {
        if !serving {
            self.forget_offers(peer);
        }
        if let Some(neighbour) = self.neighbours.get_mut(&peer) {
            neighbour.mark_session_closed(now);
        }
        self.advance(now);
    }

    /// Handles a failed connection attempt. The peer is backed off and reported to the home.
    pub fn handle_unreachable(&mut self, peer: NodeId, now: Instant) {
        self.forget_offers(peer);
        if let Some(neighbour) = self.neighbours.get_mut(&peer) {
            neighbour.mark_connect_failed(now);
        }
        self.blame(peer, Vec::new(), ErrorKind::Unreachable);
        self.advance(now);
    }

    /// Handles a peer that does not know the task. It is reported to the home, which then names
    /// another holder or grants a lease.
    pub(crate) fn handle_unknown_task(&mut self, peer: NodeId, now: Instant) {
        self.forget_offers(peer);
        if let Some(neighbour) = self.neighbours.get_mut(&peer) {
            neighbour.mark_connect_failed(now);
        }
        self.blame(peer, Vec::new(), ErrorKind::NotFound);
        self.advance(now);
    }

    /// Opens a session with each of `nodes` that needs one.
    pub(super) fn connect_to(&mut self, nodes: &[NodeId], now: Instant) {
        for node in nodes {
            if self.add_neighbour(*node, NEIGHBOURS_MAX, now)
                && let Some(neighbour) = self.neighbours.get_mut(node)
                && neighbour.try_begin_session(now)
            {
                self.actions.push_back(Action::OpenSession { peer: *node });
            }
        }
    }

    /// Treats the holders that the home has named as if they had offered those pieces. A piece is
    /// thus requested even if its announcement was lost. If the peer lacks it, the home is notified
    /// and stops listing that peer.
    ///
    /// An *exporter*, which is a holder in another zone, gets no session. So this node knows only
    /// those of its pieces that the home has told it to import. The home *marks* an exporter by
    /// listing it with an empty range.
    pub(crate) fn add_holders_named_by_home(&mut self, sources: &[PieceSource], now: Instant) {
        // The home has only said that another zone pulls the task (`import_mark::without_pieces`).
        // That took the place of the reply that this node asked for, so the node asks again at
        // once.
        if matches!(sources, [mark] if mark.pieces.count == 0) {
            self.link.pull_piece_calls.is_due_at_once = true;
        }
        for source in sources {
            if !import_mark::is_exporter(sources, source.node) {
                self.connect_to(&[source.node], now);
            } else if self.add_neighbour(source.node, NEIGHBOURS_MAX + EXPORTERS_MAX, now)
                && let Some(neighbour) = self.neighbours.get_mut(&source.node)
            {
                neighbour.is_exporter = true;
            }
            self.record_offers(
                source.node,
                self.clamp_range(source.pieces)
                    .into_iter()
                    .flat_map(PieceRange::iter),
            );
        }
    }

    /// Adds `peer` to the neighbours, evicting an expendable one at `limit`. Returns false if
    /// none can be evicted.
    fn add_neighbour(&mut self, peer: NodeId, limit: usize, now: Instant) -> bool {
        if !self.neighbours.contains_key(&peer) {
            if self.neighbours.len() >= limit {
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
            // `times::SILENCE` is the minimum. The timeout grows with the gaps between packets.
            let silence = self.timeouts.timeout(peer, times::SILENCE);
            self.neighbours
                .insert(peer, Neighbour::new(self.geometry.pieces(), silence));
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
                // This node's uploads favour the pieces that no neighbour has, and this is no
                // longer one of them.
                self.upstream.mark_shared(piece);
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
