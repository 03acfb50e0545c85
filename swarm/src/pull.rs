//! One pull: the [`Downloader`], its sessions with neighbours, and the progress that it gossips.
//! Each side begins a session with an `Offer`, which lists the pieces that it has.
//!
//! [`crate::node::Node`] has one `Pull` per task that it downloads. Events that concern only the
//! upstream, clients, pieces or time go directly to [`Pull::downloader`].

use std::collections::BTreeMap;
use std::time::Instant;

use darter_tracker::{Bitmap, Geometry, LeaseId, NodeId};

use crate::holdings::{QUARTERS_ALL, quarters};
use crate::task::Downloader;
use crate::task::neighbour::NEIGHBOURS_MAX;
use crate::wire::{Offer, Reply};

/// Limit on sessions per peer. If both sides open a session at the same time, there are two. Both
/// sides keep both, since neither can know which one the other would close.
const SESSIONS_PER_PEER_MAX: usize = 2;

/// The fetching of one task on this node.
#[derive(Debug)]
pub struct Pull {
    /// The task's downloader.
    pub downloader: Downloader,
    /// Whether the pull refuses sessions, and uses none of the cluster's homes.
    avoids_peers: bool,
    /// The number of sessions with each peer.
    session_counts: BTreeMap<NodeId, usize>,
    /// Whether the home has told this node to gossip its progress, with `advertise` in a reply.
    should_gossip_progress: bool,
    /// The progress that was last gossiped, in quarters of the task's pieces.
    gossiped_quarters: Option<u8>,
}

impl Pull {
    /// Creates a pull without sessions. The caller sets `avoids_peers` if an earlier download of
    /// the blob has not matched its digest, so that this pull uses only the upstream.
    #[must_use]
    pub(crate) fn new(downloader: Downloader, avoids_peers: bool) -> Self {
        Self {
            downloader,
            avoids_peers,
            session_counts: BTreeMap::new(),
            should_gossip_progress: false,
            gossiped_quarters: None,
        }
    }

    #[must_use]
    pub(crate) fn avoids_peers(&self) -> bool {
        self.avoids_peers
    }

    /// Stops offering pieces and gossiping progress, because the disk is too slow to store the
    /// pieces (`node::transient`). This node, `me`, becomes the home for this pull alone. The pull
    /// then fetches only about `window_piece_count` pieces ahead of its readers.
    pub(crate) fn make_transient(&mut self, me: NodeId, window_piece_count: u32, now: Instant) {
        self.avoids_peers = true;
        // Progress cannot exceed `QUARTERS_ALL`, so `poll_quarters_to_gossip` returns `None` from
        // now on.
        self.gossiped_quarters = Some(QUARTERS_ALL);
        self.downloader
            .set_private_home_and_window(me, window_piece_count, now);
    }

    /// Whether pieces can be exchanged with a member that uses `their_geometry`. `None` means that
    /// the member knows no geometry yet, which is compatible.
    #[must_use]
    pub fn is_geometry_compatible(&self, their_geometry: Option<Geometry>) -> bool {
        their_geometry.is_none_or(|theirs| theirs == self.downloader.geometry())
    }

    // === homes ===

    /// Handles a home's reply. If the call was a ReportPiece, `lease` is the lease that the report
    /// was about.
    ///
    /// If the home uses a different piece layout, the pull continues without peers, since pieces of
    /// different sizes cannot be exchanged.
    pub(crate) fn handle_reply(
        &mut self,
        home: NodeId,
        lease: Option<LeaseId>,
        reply: Reply,
        now: Instant,
    ) {
        match reply {
            Reply::Registered(response) if !self.is_geometry_compatible(response.geometry) => {
                tracing::warn!(
                    task = %self.downloader.id(),
                    %home,
                    "peers use a different piece layout, continuing without them"
                );
                self.leave_homes(now);
            }
            Reply::Registered(response) => {
                self.should_gossip_progress |= response.advertise;
                self.downloader.handle_registered(home, &response, now);
            }
            Reply::PullPiece(response) => self
                .downloader
                .handle_pull_piece_response(home, response, now),
            Reply::Reported(response) => {
                self.should_gossip_progress |= response.advertise;
                self.downloader
                    .handle_report_piece_response(home, lease, response, now);
            }
            Reply::Failed(error) => self.downloader.handle_home_failed(home, &error, now),
            // `Done` only acknowledges a call. The other two answer calls that no pull makes:
            // `HomeState` goes to a home that compares its state with another home's, and `Tag` to
            // a node that resolves an image's tag.
            Reply::Done | Reply::HomeState(_) | Reply::Tag(_) => {}
        }
    }

    /// Fetches the rest from the upstream, without leases.
    pub(crate) fn leave_homes(&mut self, now: Instant) {
        self.avoids_peers = true;
        self.downloader.handle_homes(Vec::new(), now);
    }

    /// Handles a membership change. `homes` lists the members to try as this task's home, best
    /// first.
    pub(crate) fn handle_membership_change(
        &mut self,
        homes: Vec<NodeId>,
        is_member: impl FnOnce(NodeId) -> bool,
        now: Instant,
    ) {
        if !self.avoids_peers {
            let home_is_still_member = self.downloader.registered_home().is_some_and(is_member);
            self.downloader
                .handle_membership_change(homes, home_is_still_member, now);
        }
    }

    /// Returns the progress to gossip, in quarters of the task's pieces, if the home has told this
    /// node to gossip it, and it has grown since it was last gossiped. The last quarter counts only
    /// once the blob is complete and has matched its digest (`is_verified`).
    pub(crate) fn poll_quarters_to_gossip(&mut self, is_verified: bool) -> Option<u8> {
        let quarters = if is_verified {
            QUARTERS_ALL
        } else {
            quarters(self.downloader.stored_pieces()).min(QUARTERS_ALL - 1)
        };
        let is_gossiped = self
            .gossiped_quarters
            .is_some_and(|gossiped| quarters <= gossiped);
        if !self.should_gossip_progress || is_gossiped {
            return None;
        }
        self.gossiped_quarters = Some(quarters);
        Some(quarters)
    }

    // === neighbours ===

    /// Returns this node's first message of a session.
    pub(crate) fn session_offer(&self) -> Offer {
        Offer {
            task: self.downloader.id(),
            geometry: Some(self.downloader.geometry()),
            have: Some(self.downloader.stored_pieces().clone()).filter(|have| !have.is_empty()),
        }
    }

    /// The peer of each open session, in the order of IDs. A peer with two sessions appears twice.
    pub(crate) fn session_peers(&self) -> impl Iterator<Item = NodeId> {
        let session_counts = self.session_counts.iter();
        session_counts.flat_map(|(peer, count)| std::iter::repeat_n(*peer, *count))
    }

    /// The number of neighbours that are still downloading. Only those keep a session open.
    pub(crate) fn pulling_neighbour_count(&self) -> usize {
        self.session_counts.len()
    }

    /// The neighbours that are not downloading, with the pieces that they offer.
    pub(crate) fn finished_neighbours(&self) -> impl Iterator<Item = (NodeId, &Bitmap)> {
        self.downloader
            .neighbours()
            .filter(|(peer, _)| !self.session_counts.contains_key(peer))
    }

    /// The number of neighbours that are not downloading and offer all pieces that this node lacks.
    #[must_use]
    pub fn finished_holder_count(&self) -> usize {
        let offers_all_missing_pieces = |(_, offered): &(NodeId, &Bitmap)| {
            let mut stored_or_offered = self.downloader.stored_pieces().clone();
            stored_or_offered.add_all(offered);
            stored_or_offered.is_full()
        };
        self.finished_neighbours()
            .filter(offers_all_missing_pieces)
            .count()
    }

    /// Handles a session opened by a peer and returns whether it is accepted.
    pub(crate) fn handle_session_offer(
        &mut self,
        peer: NodeId,
        offer: Offer,
        now: Instant,
    ) -> bool {
        let peer_session_count = self.session_counts.get(&peer).copied().unwrap_or_default();
        // The limit on neighbours also serves as the limit on all sessions together.
        let is_at_session_limit = peer_session_count >= SESSIONS_PER_PEER_MAX
            || self.session_counts.values().sum::<usize>() >= NEIGHBOURS_MAX;
        if self.avoids_peers || !self.is_geometry_compatible(offer.geometry) || is_at_session_limit
        {
            // The downloader counts all sessions with a peer as one, so it is told of the refusal
            // only if no other session with that peer is open.
            if peer_session_count == 0 {
                let still_serves_pieces = false;
                self.downloader
                    .handle_session_ended(peer, still_serves_pieces, now);
            }
            return false;
        }
        self.session_counts.insert(peer, peer_session_count + 1);
        let have = offer
            .have
            .unwrap_or_else(|| Bitmap::new(self.downloader.geometry().pieces()));
        self.downloader.handle_session_opened(peer, have, now);
        true
    }

    /// Handles a peer's response to this node's offer and returns whether the session is
    /// established.
    pub(crate) fn handle_session_accepted(
        &mut self,
        peer: NodeId,
        offer: Offer,
        now: Instant,
    ) -> bool {
        // A peer that does not know the task responds without a geometry.
        if offer.geometry.is_none() {
            self.downloader.handle_unknown_task(peer, now);
            return false;
        }
        self.handle_session_offer(peer, offer, now)
    }

    /// Handles a peer's refusal of a session. A session that the peer has opened in the meantime
    /// continues.
    pub(crate) fn handle_session_declined(&mut self, peer: NodeId, now: Instant) {
        if !self.session_counts.contains_key(&peer) {
            // The pieces that the peer has offered before may still be requested.
            let still_serves_pieces = true;
            self.downloader
                .handle_session_ended(peer, still_serves_pieces, now);
        }
    }

    /// Handles the end of a session. `still_serves_pieces` says whether the pieces that the peer
    /// has offered can still be downloaded from it.
    pub(crate) fn handle_session_ended(
        &mut self,
        peer: NodeId,
        still_serves_pieces: bool,
        now: Instant,
    ) {
        match self.session_counts.get_mut(&peer) {
            Some(count) if *count > 1 => *count -= 1,
            _ => {
                self.session_counts.remove(&peer);
                self.downloader
                    .handle_session_ended(peer, still_serves_pieces, now);
            }
        }
    }

    /// Handles the loss of the connection to `peer`, which ends all its sessions.
    pub(crate) fn handle_disconnected(&mut self, peer: NodeId, now: Instant) {
        if self.session_counts.remove(&peer).is_some() {
            let still_serves_pieces = false;
            self.downloader
                .handle_session_ended(peer, still_serves_pieces, now);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "tests need a starting instant")]
    #![allow(clippy::unwrap_used)]

    use darter_tracker::{Digest, LeaseState, PieceIndex, PieceSize, ReportPieceResponse, TaskId};

    use super::*;

    fn node(byte: u8) -> NodeId {
        NodeId::from_bytes([byte; 16])
    }

    /// A pull of eight pieces, whose home is `node(9)`.
    fn pull(now: Instant) -> Pull {
        let geometry = Geometry::new(8 << 20, PieceSize::new(1 << 20).unwrap()).unwrap();
        let id = TaskId::blob(Digest::Sha256([7; 32]));
        let stored_pieces = Bitmap::new(8);
        let homes = vec![node(9)];
        let random_seed = 1;
        let downloader = Downloader::new(id, geometry, stored_pieces, homes, random_seed, now);
        let avoids_peers = false;
        Pull::new(downloader, avoids_peers)
    }

    fn offer(pull: &Pull) -> Offer {
        Offer {
            task: pull.downloader.id(),
            geometry: Some(pull.downloader.geometry()),
            have: None,
        }
    }

    #[test]
    fn a_peers_pieces_stay_offered_until_its_last_session_ends() {
        let now = Instant::now();
        let mut pull = pull(now);
        let offer = offer(&pull);
        let accepted = [0; 3].map(|_| pull.handle_session_offer(node(1), offer.clone(), now));
        assert_eq!(accepted, [true, true, false]);
        pull.downloader.handle_have(
            node(1),
            &[darter_tracker::PieceRange {
                first: PieceIndex(3),
                count: 1,
            }],
            now,
        );
        let still_serves_pieces = false;
        pull.handle_session_ended(node(1), still_serves_pieces, now);
        assert!(pull.downloader.is_offered(PieceIndex(3)));
        pull.handle_session_ended(node(1), still_serves_pieces, now);
        assert!(!pull.downloader.is_offered(PieceIndex(3)));
        let other_geometry = Geometry::new(8 << 20, PieceSize::new(1 << 19).unwrap());
        assert!(
            !pull.handle_session_offer(
                node(2),
                Offer {
                    geometry: other_geometry.ok(),
                    ..offer
                },
                now
            ),
            "its piece layout differs"
        );
    }

    #[test]
    fn the_last_quarter_is_gossiped_only_once_the_blob_is_verified() {
        let now = Instant::now();
        let mut pull = pull(now);
        let unverified = false;
        let verified = true;
        assert_eq!(pull.poll_quarters_to_gossip(unverified), None);
        // With `advertise`, the home tells the node to gossip its progress.
        let reported = ReportPieceResponse {
            lease: LeaseState::Over,
            advertise: true,
        };
        let no_lease = None;
        pull.handle_reply(node(9), no_lease, Reply::Reported(reported), now);
        assert_eq!(pull.poll_quarters_to_gossip(unverified), Some(0));
        for piece in 0..8 {
            pull.downloader.handle_stored_pieces(
                node(1),
                crate::batch::single(PieceIndex(piece)),
                now,
            );
        }
        assert_eq!(pull.poll_quarters_to_gossip(unverified), Some(3));
        assert_eq!(pull.poll_quarters_to_gossip(unverified), None);
        assert_eq!(pull.poll_quarters_to_gossip(verified), Some(4));
        assert_eq!(pull.poll_quarters_to_gossip(verified), None);
    }
}
