//! A home's handling of complaints about members that have failed to deliver to a peer, or that
//! lacked a piece although the home had named them as its holders. A `Swarm` is the home's state
//! for one task, so complaints and bans apply to that task only.
//!
//! After a single complaint, the home only stops naming the accused member to the complainant. If
//! the complaint is about missing pieces, the home *delists* them instead: it removes them from its
//! bitmap of the accused member's pieces. Once two members have complained, the accused member is
//! *banned*: the home names it to nobody as a holder or a neighbour. If only one member still
//! downloads, one complaint is enough for a ban.

use std::collections::BTreeSet;
use std::time::Instant;

use darter_tracker::{ClientErrorRequest, ErrorKind, NodeId, PieceRange, TrackerError};

use super::{MemberState, Swarm};
use crate::home::introductions::DEGREE_MAX;
use crate::times;

/// A member with this many distinct complainants is banned while their complaints are fresh. A
/// complaint is fresh for [`times::FORGET_AFTER`]. One complainant is enough only if at most one
/// member still lacks pieces.
const BLAME_QUORUM: usize = 2;

/// Limit on the stored complaints about one member, enough for one from each of its neighbours. At
/// the limit, the oldest is dropped.
const COMPLAINTS_MAX: usize = DEGREE_MAX;

/// One report that a holder lacks a piece is enough to remove the piece from that holder's bitmap.
/// The piece can then be fetched from the upstream again. To bound the cost of false reports, the
/// home delists at most `piece_count / DELISTED_DIVISOR + 1` pieces per task, over all holders.
/// Further reports count as complaints against the holder.
const DELISTED_DIVISOR: u32 = 16;

/// One member's complaint about another.
#[derive(Clone, Copy, Debug)]
pub(super) struct Complaint {
    at: Instant,
    /// Whether the complaint is only about the accused member's first silence towards the
    /// complainant. On a busy host, a healthy member can be silent to several peers for a second.
    /// A full link drops probes too. So while this home still gets signs of life from the accused
    /// member, such a complaint does not count.
    is_first_silence: bool,
}

impl Complaint {
    pub(super) fn is_fresh(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.at) < times::FORGET_AFTER
    }

    fn counts_against(&self, accused: &MemberState, now: Instant) -> bool {
        self.is_fresh(now) && (!self.is_first_silence || accused.is_silent)
    }
}

impl Swarm {
    /// Handles a member's report that a peer has failed it. "Client" in `ClientErrorRequest` means
    /// the reporting member.
    pub(in crate::home) fn report_error(
        &mut self,
        from: NodeId,
        request: &ClientErrorRequest,
        now: Instant,
    ) -> Result<(), TrackerError> {
        if !self.members.contains_key(&from) {
            return Err(TrackerError::NotRegistered { task: self.task });
        }
        self.last_used = now;
        tracing::debug!(
            task = %self.task,
            %from,
            peer = %request.peer,
            kind = ?request.kind,
            pieces = ?request.pieces,
            "a member reported a peer failure"
        );
        // A holder that has lost a piece, for example because the piece was corrupt, can still
        // serve all its other pieces. It tells the home when it has the lost piece again.
        let lacks_pieces = request.kind == ErrorKind::NotFound && !request.pieces.is_empty();
        if lacks_pieces && self.delist(request.peer, &request.pieces) {
            return Ok(());
        }
        if request.peer != from {
            let is_mere_silence = request.kind == ErrorKind::Silent;
            self.blame(request.peer, from, is_mere_silence, now);
        }
        Ok(())
    }

    /// Records that `accused` has failed `complainant`. `is_mere_silence` means that `accused` has
    /// only not responded.
    fn blame(&mut self, accused: NodeId, complainant: NodeId, is_mere_silence: bool, now: Instant) {
        if let Some(member) = self.members.get_mut(&accused) {
            member
                .blamed_by
                .retain(|_, complaint| complaint.is_fresh(now));
            // If the accused member is silent towards the complainant again, although this home has
            // heard from it in between, the network path between those two members is probably bad.
            // Such a silence counts as a full complaint.
            let previous = member.blamed_by.get(&complainant);
            let is_repeated = previous.is_some_and(|previous| {
                !previous.is_first_silence || member.last_seen > Some(previous.at)
            });
            let is_first_silence = is_mere_silence && !is_repeated;
            let oldest = member
                .blamed_by
                .iter()
                .min_by_key(|(_, complaint)| complaint.at)
                .map(|(complainant, _)| *complainant);
            if let Some(oldest) = oldest
                && member.blamed_by.len() >= COMPLAINTS_MAX
                && !member.blamed_by.contains_key(&complainant)
            {
                member.blamed_by.remove(&oldest);
            }
            let complaint = Complaint {
                at: now,
                is_first_silence,
            };
            member.blamed_by.insert(complainant, complaint);
            self.blamed.insert(accused);
            // A banned member is named to nobody, so the pieces that it fetches under its leases
            // would never spread.
            if self.banned(now).contains(&accused) {
                self.leases.release_all(accused);
            }
        }
    }

    /// Bans `accused` on the home's own evidence, which counts as two complaints.
    pub(in crate::home) fn ban(&mut self, accused: NodeId, victim: NodeId, now: Instant) {
        let is_mere_silence = false;
        self.blame(accused, victim, is_mere_silence, now);
        // No other complaint names the accused as its complainant.
        self.blame(accused, accused, is_mere_silence, now);
    }

    /// Bans the fetchers that are far slower than another. Others then fetch the rest of their
    /// runs, and also the pieces that only they have.
    pub(super) fn ban_overtaken_fetchers(&mut self, now: Instant) {
        for (slow, fast) in self.leases.end_overtaken(now) {
            tracing::debug!(task = %self.task, %slow, %fast, "a fetcher is too slow");
            self.ban(slow, fast, now);
        }
    }

    /// Removes pieces from a member's bitmap. Returns false if it stops at the limit that
    /// `DELISTED_DIVISOR` sets.
    fn delist(&mut self, node: NodeId, pieces: &[PieceRange]) -> bool {
        let Some(member) = self.members.get_mut(&node) else {
            return true;
        };
        let Some(have) = &mut member.have else {
            return true;
        };
        let piece_count = have.pieces();
        let pieces = pieces
            .iter()
            .flat_map(|range| range.iter().take_while(|piece| piece.0 < piece_count));
        for piece in pieces.take(piece_count as usize) {
            if self.delisted_piece_count > piece_count / DELISTED_DIVISOR {
                return false;
            }
            if have.remove(piece) {
                self.holder_counts[piece.0 as usize] -= 1;
                self.zones.remove_holder(member.zone, piece);
                self.delisted_piece_count += 1;
            }
        }
        true
    }

    /// Returns the members not to name to `requester`: itself, those about which it has a valid
    /// complaint, and the banned ones. Other modules call this the *distrusted* set. To count a
    /// piece's usable holders, they subtract the distrusted holders from the piece's holder count.
    /// The set is small, so that is cheaper than scanning all members, of which there may be a
    /// thousand.
    pub(super) fn members_hidden_from(&self, requester: NodeId, now: Instant) -> BTreeSet<NodeId> {
        let failed_requester = |node: &&NodeId| {
            self.members.get(*node).is_some_and(|member| {
                let complaint = member.blamed_by.get(&requester);
                complaint.is_some_and(|complaint| complaint.counts_against(member, now))
            })
        };
        let accused_by_requester = self.blamed.iter().filter(failed_requester).copied();
        self.banned(now)
            .into_iter()
            .chain(accused_by_requester)
            .chain([requester])
            .collect()
    }

    /// Returns the members that are named to nobody, because they failed others (`BLAME_QUORUM`).
    pub(in crate::home) fn banned(&self, now: Instant) -> BTreeSet<NodeId> {
        if self.blamed.is_empty() {
            return BTreeSet::new();
        }
        // If only one member still lacks pieces, its complaint is enough.
        let quorum = self
            .members
            .values()
            .filter(|member| !member.is_complete())
            .take(BLAME_QUORUM)
            .count()
            .max(1);
        let is_banned = |node: &&NodeId| {
            let Some(member) = self.members.get(*node) else {
                return false;
            };
            let counts = |complaint: &&Complaint| complaint.counts_against(member, now);
            member.blamed_by.values().filter(counts).count() >= quorum
        };
        self.blamed.iter().filter(is_banned).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    #![allow(
        clippy::disallowed_methods,
        clippy::unwrap_used,
        reason = "tests need a starting instant"
    )]

    use std::time::Duration;

    use darter_tracker::{Bitmap, Digest, Geometry, PieceSize, TaskId};

    use super::*;
    use crate::tuning::Tuning;
    use crate::wire::Holder;

    #[test]
    fn the_latest_complaints_about_a_member_are_remembered() {
        let mut now = Instant::now();
        let node = |byte| NodeId::from_bytes([byte; 16]);
        let mut swarm = Swarm::new(TaskId::blob(Digest::Sha256([7; 32])), Tuning::DEFAULT, now);
        let geometry = Geometry::new(64 << 20, PieceSize::new(256 << 10).unwrap()).unwrap();
        let holder = Holder {
            member: node(0),
            geometry,
            have: Bitmap::full(geometry.pieces()),
        };
        let zone = 0;
        let introduction_rank = 0;
        swarm.learn_holder(&holder, (zone, introduction_rank), now);
        let is_mere_silence = false;
        for byte in 1..=200 {
            now += Duration::from_millis(1);
            swarm.blame(node(0), node(byte), is_mere_silence, now);
        }
        let complaints = &swarm.members[&node(0)].blamed_by;
        assert_eq!(complaints.len(), COMPLAINTS_MAX);
        assert!(complaints.contains_key(&node(200)) && !complaints.contains_key(&node(1)));
    }
}
