//! What a node does for one task that it is getting: the downloader [`Task`], the sessions with its neighbours, and what it tells the
//! cluster of its progress.
//!
//! [`crate::node::Node`] has one for each of its tasks, and so has each pull of an agent. What concerns the registry, clients,
//! pieces and time alone is told to [`Pull::task`].

use std::collections::BTreeMap;
use std::time::Instant;

use darter_tracker::{Bitmap, LeaseId, NodeId};

use crate::holdings::{QUARTERS_ALL, quarters};
use crate::task::Task;
use crate::task::neighbour::NEIGHBOURS_MAX;
use crate::wire::{Offer, Reply};

/// Sessions with one peer: where both sides begin one at the same moment there are two, and each side uses both, since
/// neither can know which of them the other would give up.
const SESSIONS_PER_PEER: usize = 2;

/// A task that a node is getting.
#[derive(Debug)]
pub struct Pull {
    /// The downloader.
    pub task: Task,
    /// Peers are left out.
    alone: bool,
    /// How many there are with each peer.
    sessions: BTreeMap<NodeId, usize>,
    /// The home has nominated this node to tell the cluster how far it is.
    advertises: bool,
    /// The quarters that it has told.
    advertised: Option<u8>,
}

/// What the cluster is to be told of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// Nothing was told before.
    pub first: bool,
    /// How many quarters of the task this node holds.
    pub quarters: u8,
}

impl Pull {
    /// A pull that has no sessions yet. `alone` is for a blob that has failed its digest before: it has no homes, and peers are
    /// left out.
    #[must_use]
    pub fn new(task: Task, alone: bool) -> Self {
        Self {
            task,
            alone,
            sessions: BTreeMap::new(),
            advertises: false,
            advertised: None,
        }
    }

    /// Whether peers are left out.
    #[must_use]
    pub fn is_alone(&self) -> bool {
        self.alone
    }

    // === homes ===

    /// A home answered a call, which named `lease` if it was a ReportPiece. A home that cuts the task differently ends the
    /// dealings with peers: pieces of another size cannot be exchanged.
    pub fn handle_reply(
        &mut self,
        home: NodeId,
        lease: Option<LeaseId>,
        reply: Reply,
        now: Instant,
    ) {
        match reply {
            Reply::Registered(response)
                if response
                    .geometry
                    .is_some_and(|theirs| theirs != self.task.geometry()) =>
            {
                tracing::warn!(task = %self.task.id(), %home, "others cut the blob differently, going on alone");
                self.alone = true;
                self.task.handle_homes(Vec::new(), now);
            }
            Reply::Registered(response) => {
                self.advertises |= response.advertise;
                self.task.handle_registered(home, &response, now);
            }
            Reply::Pulled(response) => self.task.handle_pulled(home, response, now),
            Reply::Reported(response) => {
                self.advertises |= response.advertise;
                self.task.handle_reported(home, lease, response, now);
            }
            Reply::Failed(error) => self.task.handle_home_failed(home, &error, now),
            Reply::Done | Reply::Compared(_) | Reply::Tag(_) => {}
        }
    }

    /// Members have come or gone, and `homes` are those to ask now.
    pub fn handle_members(
        &mut self,
        homes: Vec<NodeId>,
        is_member: impl FnOnce(NodeId) -> bool,
        now: Instant,
    ) {
        if !self.alone {
            let present_is_member = self.task.registered_home().is_some_and(is_member);
            self.task.handle_members(homes, present_is_member, now);
        }
    }

    /// Hears of signs of life: `alive` tells from which of those who owe an answer something has come.
    pub fn handle_pulse<I>(&mut self, alive: impl FnOnce(Vec<NodeId>) -> I, now: Instant)
    where
        I: IntoIterator<Item = NodeId>,
    {
        for peer in alive(self.task.debtors()) {
            self.task.handle_alive(peer, now);
        }
    }

    /// What the cluster is to be told now. `whole` says that everything is held and matches its digest: before that the last
    /// quarter does not count.
    pub fn poll_progress(&mut self, whole: bool) -> Option<Progress> {
        let quarters = if whole {
            QUARTERS_ALL
        } else {
            quarters(self.task.have()).min(QUARTERS_ALL - 1)
        };
        if !self.advertises || self.advertised.is_some_and(|before| quarters <= before) {
            return None;
        }
        let first = self.advertised.replace(quarters).is_none();
        Some(Progress { first, quarters })
    }

    // === neighbours ===

    /// A peer begins a session; tells whether it is used.
    pub fn handle_offer(&mut self, peer: NodeId, offer: Offer, now: Instant) -> bool {
        let known = self.sessions.get(&peer).copied().unwrap_or_default();
        let fits = offer
            .geometry
            .is_none_or(|theirs| theirs == self.task.geometry());
        let full =
            known >= SESSIONS_PER_PEER || self.sessions.values().sum::<usize>() >= NEIGHBOURS_MAX;
        if self.alone || !fits || full {
            if known == 0 {
                self.task.handle_neighbour_gone(peer, false, now);
            }
            return false;
        }
        self.sessions.insert(peer, known + 1);
        let have = offer
            .have
            .unwrap_or_else(|| Bitmap::new(self.task.geometry().pieces()));
        self.task.handle_neighbour_up(peer, have, now);
        true
    }

    /// A peer answers the offer of a session; tells whether there is one now.
    pub fn handle_offered(&mut self, peer: NodeId, offer: Offer, now: Instant) -> bool {
        if offer.geometry.is_none() {
            self.task.handle_without_task(peer, now);
            return false;
        }
        self.handle_offer(peer, offer, now)
    }

    /// A peer declines a session. One that it has begun itself meanwhile goes on.
    pub fn handle_declined(&mut self, peer: NodeId, now: Instant) {
        if !self.sessions.contains_key(&peer) {
            self.task.handle_neighbour_gone(peer, true, now);
        }
    }

    /// A session has ended. `serving` tells that the peer still gives what it offered.
    pub fn handle_session_ended(&mut self, peer: NodeId, serving: bool, now: Instant) {
        match self.sessions.get_mut(&peer) {
            Some(sessions) if *sessions > 1 => *sessions -= 1,
            _ => {
                self.sessions.remove(&peer);
                self.task.handle_neighbour_gone(peer, serving, now);
            }
        }
    }

    /// The connection with a peer is dead, and every session with it.
    pub fn handle_parted(&mut self, peer: NodeId, now: Instant) {
        if self.sessions.remove(&peer).is_some() {
            self.task.handle_neighbour_gone(peer, false, now);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(
        clippy::disallowed_methods,
        reason = "a test needs some instant to start at"
    )]
    #![allow(clippy::unwrap_used)]

    use darter_tracker::{
        Digest, Geometry, LeaseState, PieceIndex, PieceSize, ReportPieceResponse, TaskId,
    };

    use super::*;

    fn node(byte: u8) -> NodeId {
        NodeId::from_bytes([byte; 16])
    }

    /// Eight pieces.
    fn pull(now: Instant) -> Pull {
        let geometry = Geometry::new(8 << 20, PieceSize::new(1 << 20).unwrap()).unwrap();
        let id = TaskId::blob(Digest::Sha256([7; 32]));
        Pull::new(
            Task::new(id, geometry, Bitmap::new(8), vec![node(9)], 1, now),
            false,
        )
    }

    fn offer(pull: &Pull) -> Offer {
        Offer {
            task: pull.task.id(),
            geometry: Some(pull.task.geometry()),
            have: None,
            home: None,
        }
    }

    #[test]
    fn two_sessions_with_a_peer_are_used_and_the_last_that_ends_counts() {
        let now = Instant::now();
        let mut pull = pull(now);
        let offer = offer(&pull);
        let used = [0; 3].map(|_| pull.handle_offer(node(1), offer.clone(), now));
        assert_eq!(used, [true, true, false]);
        pull.task.handle_have(
            node(1),
            &[darter_tracker::PieceRange {
                first: PieceIndex(3),
                count: 1,
            }],
            now,
        );
        pull.handle_session_ended(node(1), false, now);
        assert!(pull.task.is_offered(PieceIndex(3)));
        pull.handle_session_ended(node(1), false, now);
        assert!(!pull.task.is_offered(PieceIndex(3)));
        let other = Geometry::new(8 << 20, PieceSize::new(1 << 19).unwrap());
        assert!(
            !pull.handle_offer(
                node(2),
                Offer {
                    geometry: other.ok(),
                    ..offer
                },
                now
            ),
            "it cuts the blob differently"
        );
    }

    #[test]
    fn progress_is_told_by_who_is_nominated_and_the_last_quarter_once_the_whole_matches() {
        let now = Instant::now();
        let mut pull = pull(now);
        assert_eq!(pull.poll_progress(false), None);
        let reported = ReportPieceResponse {
            lease: LeaseState::Over,
            advertise: true,
        };
        pull.handle_reply(node(9), None, Reply::Reported(reported), now);
        assert_eq!(
            pull.poll_progress(false),
            Some(Progress {
                first: true,
                quarters: 0
            })
        );
        for piece in 0..8 {
            pull.task.handle_piece(node(1), PieceIndex(piece), now);
        }
        assert_eq!(
            pull.poll_progress(false),
            Some(Progress {
                first: false,
                quarters: 3
            })
        );
        assert_eq!(pull.poll_progress(false), None);
        assert_eq!(
            pull.poll_progress(true),
            Some(Progress {
                first: false,
                quarters: 4
            })
        );
        assert_eq!(pull.poll_progress(true), None);
    }
}
