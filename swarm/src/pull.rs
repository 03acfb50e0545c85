//! One pull: the [`Downloader`], its sessions with neighbours, and the progress that it gossips. A
//! *session* is the stream on which two neighbours tell each other which pieces they have. Each
//! side begins it with an *offer*, which lists its pieces.
//!
//! [`crate::node::Node`] has one per task. Events that concern only the registry,
//! clients, pieces or time go directly to [`Pull::downloader`].

use std::collections::BTreeMap;
use std::time::Instant;

use darter_tracker::{Bitmap, Geometry, LeaseId, NodeId};

use crate::holdings::{QUARTERS_ALL, quarters};
use crate::task::Downloader;
use crate::task::neighbour::NEIGHBOURS_MAX;
use crate::wire::{Offer, Reply};

/// Limit on sessions per peer. If both sides open a session at the same time, there are two. Both
/// sides keep both, since neither can know which one the other would close.
const SESSIONS_PER_PEER: usize = 2;

/// A download in progress.
#[derive(Debug)]
pub struct Pull {
    /// The task's downloader.
    pub downloader: Downloader,
    /// Whether the pull refuses sessions, and uses none of the cluster's homes.
    alone: bool,
    /// The number of sessions with each peer.
    sessions: BTreeMap<NodeId, usize>,
    /// Whether the home has told this node to gossip its progress.
    advertises: bool,
    /// The progress that was last gossiped, in quarters of the task's pieces.
    advertised: Option<u8>,
}

impl Pull {
    /// Creates a pull without sessions. `alone` is for a blob that has already failed its digest
    /// check. Such a pull uses no homes or peers.
    #[must_use]
    pub(crate) fn new(task: Downloader, alone: bool) -> Self {
        Self {
            downloader: task,
            alone,
            sessions: BTreeMap::new(),
            advertises: false,
            advertised: None,
        }
    }

    /// Whether the pull refuses sessions, and uses none of the cluster's homes.
    #[must_use]
    pub(crate) fn avoids_peers(&self) -> bool {
        self.alone
    }

    /// Stops offering and announcing pieces, because the disk is too slow to keep them
    /// (`node::transient`). The pull continues with `home` as its only home, and fetches only
    /// `window` pieces ahead of the reader.
    pub(crate) fn make_transient(&mut self, home: NodeId, window: u32, now: Instant) {
        self.alone = true;
        // Progress cannot exceed this, so `poll_quarters_to_gossip` reports no more.
        self.advertised = Some(QUARTERS_ALL);
        self.downloader
            .set_private_home_and_window(home, window, now);
    }

    /// Whether pieces can be exchanged with a member that uses this layout, or has none yet.
    #[must_use]
    pub fn is_compatible(&self, layout: Option<Geometry>) -> bool {
        layout.is_none_or(|theirs| theirs == self.downloader.geometry())
    }

    // === homes ===

    /// Handles a home's reply. `lease` is the lease of the request, if that was a ReportPiece.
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
            Reply::Registered(response) if !self.is_compatible(response.geometry) => {
                tracing::warn!(
                    task = %self.downloader.id(),
                    %home,
                    "peers use a different piece layout, continuing without them"
                );
                self.alone = true;
                // Without any home, the downloader fetches everything from the upstream.
                self.downloader.handle_homes(Vec::new(), now);
            }
            Reply::Registered(response) => {
                self.advertises |= response.advertise;
                self.downloader.handle_registered(home, &response, now);
            }
            Reply::PullPiece(response) => self
                .downloader
                .handle_pull_piece_response(home, response, now),
            Reply::Reported(response) => {
                self.advertises |= response.advertise;
                self.downloader
                    .handle_report_piece_response(home, lease, response, now);
            }
            Reply::Failed(error) => self.downloader.handle_home_failed(home, &error, now),
            // `Done` has no content. The other two answer calls that are not a pull's: one home's
            // comparison of its state with another's, and a question about an image's tag.
            Reply::Done | Reply::HomeState(_) | Reply::Tag(_) => {}
        }
    }

    /// Handles a membership change. `homes` lists the members to try as this task's home, best
    /// first.
    pub(crate) fn handle_membership_change(
        &mut self,
        homes: Vec<NodeId>,
        is_member: impl FnOnce(NodeId) -> bool,
        now: Instant,
    ) {
        if !self.alone {
            let current_is_member = self.downloader.registered_home().is_some_and(is_member);
            self.downloader
                .handle_membership_change(homes, current_is_member, now);
        }
    }

    /// Tells the downloader which members are alive. `alive` receives the members that owe a
    /// response, and returns those that have sent a packet.
    pub(crate) fn handle_pulse<I>(&mut self, alive: impl FnOnce(Vec<NodeId>) -> I, now: Instant)
    where
        I: IntoIterator<Item = NodeId>,
    {
        for peer in alive(self.downloader.awaited_members()) {
            self.downloader.handle_alive(peer, now);
        }
    }

    /// Returns the progress to gossip, in quarters of the task's pieces, if it has grown. The last
    /// quarter counts only once the blob is `whole`: complete and matching its digest.
    pub(crate) fn poll_quarters_to_gossip(&mut self, whole: bool) -> Option<u8> {
        let quarters = if whole {
            QUARTERS_ALL
        } else {
            quarters(self.downloader.have()).min(QUARTERS_ALL - 1)
        };
        if !self.advertises || self.advertised.is_some_and(|before| quarters <= before) {
            return None;
        }
        self.advertised = Some(quarters);
        Some(quarters)
    }

    // === neighbours ===

    /// Returns this node's first message of a session.
    pub(crate) fn session_offer(&self) -> Offer {
        Offer {
            task: self.downloader.id(),
            geometry: Some(self.downloader.geometry()),
            have: Some(self.downloader.have().clone()).filter(|have| !have.is_empty()),
            // Receivers ignore this field. It stays for the wire format.
            home: None,
        }
    }

    /// The peer of each open session, in ascending order.
    pub(crate) fn session_peers(&self) -> impl Iterator<Item = NodeId> {
        let sessions = self.sessions.iter();
        sessions.flat_map(|(peer, count)| std::iter::repeat_n(*peer, *count))
    }

    /// The number of neighbours that are still downloading. Only those keep a session open.
    pub(crate) fn pulling_neighbour_count(&self) -> usize {
        self.sessions.len()
    }

    /// The neighbours that are not downloading, with the pieces that they offer.
    pub(crate) fn finished_neighbours(&self) -> impl Iterator<Item = (NodeId, &Bitmap)> {
        self.downloader
            .neighbours()
            .filter(|(peer, _)| !self.sessions.contains_key(peer))
    }

    /// The number of neighbours that are not downloading and offer all pieces that this node lacks.
    #[must_use]
    pub fn holder_count(&self) -> usize {
        let has_rest = |(_, offered): &(NodeId, &Bitmap)| {
            let mut together = self.downloader.have().clone();
            together.add_all(offered);
            together.is_full()
        };
        self.finished_neighbours().filter(has_rest).count()
    }

    /// Handles a session opened by a peer and returns whether it is accepted.
    pub(crate) fn handle_session_offer(
        &mut self,
        peer: NodeId,
        offer: Offer,
        now: Instant,
    ) -> bool {
        let known = self.sessions.get(&peer).copied().unwrap_or_default();
        let full =
            known >= SESSIONS_PER_PEER || self.sessions.values().sum::<usize>() >= NEIGHBOURS_MAX;
        if self.alone || !self.is_compatible(offer.geometry) || full {
            if known == 0 {
                let serving = false;
                self.downloader.handle_session_ended(peer, serving, now);
            }
            return false;
        }
        self.sessions.insert(peer, known + 1);
        let have = offer
            .have
            .unwrap_or_else(|| Bitmap::new(self.downloader.geometry().pieces()));
        self.downloader.handle_session_opened(peer, have, now);
        true
    }

    /// Handles a peer's response to our offer and returns whether the session is established.
    pub(crate) fn handle_session_accepted(
        &mut self,
        peer: NodeId,
        offer: Offer,
        now: Instant,
    ) -> bool {
        if offer.geometry.is_none() {
            self.downloader.handle_unknown_task(peer, now);
            return false;
        }
        self.handle_session_offer(peer, offer, now)
    }

    /// Handles a peer's refusal of a session. A session that the peer has opened in the meantime
    /// continues.
    pub(crate) fn handle_session_declined(&mut self, peer: NodeId, now: Instant) {
        if !self.sessions.contains_key(&peer) {
            // The pieces that the peer has offered before may still be requested.
            let serving = true;
            self.downloader.handle_session_ended(peer, serving, now);
        }
    }

    /// Handles the end of a session. `serving` means that the peer still serves the pieces it
    /// offered.
    pub(crate) fn handle_session_ended(&mut self, peer: NodeId, serving: bool, now: Instant) {
        match self.sessions.get_mut(&peer) {
            Some(sessions) if *sessions > 1 => *sessions -= 1,
            _ => {
                self.sessions.remove(&peer);
                self.downloader.handle_session_ended(peer, serving, now);
            }
        }
    }

    /// Handles the loss of the connection to `peer`, which ends all its sessions.
    pub(crate) fn handle_disconnected(&mut self, peer: NodeId, now: Instant) {
        if self.sessions.remove(&peer).is_some() {
            let serving = false;
            self.downloader.handle_session_ended(peer, serving, now);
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

    /// A pull of eight pieces.
    fn pull(now: Instant) -> Pull {
        let geometry = Geometry::new(8 << 20, PieceSize::new(1 << 20).unwrap()).unwrap();
        let id = TaskId::blob(Digest::Sha256([7; 32]));
        Pull::new(
            Downloader::new(id, geometry, Bitmap::new(8), vec![node(9)], 1, now),
            false,
        )
    }

    fn offer(pull: &Pull) -> Offer {
        Offer {
            task: pull.downloader.id(),
            geometry: Some(pull.downloader.geometry()),
            have: None,
            home: None,
        }
    }

    #[test]
    fn a_peer_stays_until_its_last_session_ends() {
        let now = Instant::now();
        let mut pull = pull(now);
        let offer = offer(&pull);
        let used = [0; 3].map(|_| pull.handle_session_offer(node(1), offer.clone(), now));
        assert_eq!(used, [true, true, false]);
        pull.downloader.handle_have(
            node(1),
            &[darter_tracker::PieceRange {
                first: PieceIndex(3),
                count: 1,
            }],
            now,
        );
        pull.handle_session_ended(node(1), false, now);
        assert!(pull.downloader.is_offered(PieceIndex(3)));
        pull.handle_session_ended(node(1), false, now);
        assert!(!pull.downloader.is_offered(PieceIndex(3)));
        let other = Geometry::new(8 << 20, PieceSize::new(1 << 19).unwrap());
        assert!(
            !pull.handle_session_offer(
                node(2),
                Offer {
                    geometry: other.ok(),
                    ..offer
                },
                now
            ),
            "its piece layout differs"
        );
    }

    #[test]
    fn a_node_told_to_advertise_reports_completion_only_once_verified() {
        let now = Instant::now();
        let mut pull = pull(now);
        assert_eq!(pull.poll_quarters_to_gossip(false), None);
        let reported = ReportPieceResponse {
            lease: LeaseState::Over,
            advertise: true,
        };
        pull.handle_reply(node(9), None, Reply::Reported(reported), now);
        assert_eq!(pull.poll_quarters_to_gossip(false), Some(0));
        for piece in 0..8 {
            pull.downloader
                .handle_pieces(node(1), crate::batch::single(PieceIndex(piece)), now);
        }
        assert_eq!(pull.poll_quarters_to_gossip(false), Some(3));
        assert_eq!(pull.poll_quarters_to_gossip(false), None);
        assert_eq!(pull.poll_quarters_to_gossip(true), Some(4));
        assert_eq!(pull.poll_quarters_to_gossip(true), None);
    }
}
