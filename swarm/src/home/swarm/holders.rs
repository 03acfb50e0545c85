//! Chooses the holders that the home names to a member that lacks pieces. In this module, a holder
//! of a piece is any member that has that piece, even if it lacks the rest of the blob.

use std::collections::BTreeSet;
use std::time::Instant;

use darter_tracker::{NodeId, PieceIndex, PieceRange, PieceSource, PullPieceRequest};
use rand::{Rng, RngExt as _};

use super::zones::RequestWithZone;
use super::{MemberState, Swarm};
use crate::home::introductions::DEGREE_MAX;

/// Limit on the entries of one response, each of which names a holder for a range of pieces. One
/// holder may have several entries.
const NAMED_HOLDERS_MAX: usize = 32;

impl Swarm {
    /// Counts the holders of `piece`, except for the `distrusted` members. Those are the member
    /// that asks for the piece, and the members that it should avoid because it or others have
    /// complained that they fail to deliver (see `members_hidden_from`).
    pub(in crate::home) fn usable_holder_count(
        &self,
        piece: PieceIndex,
        distrusted: &BTreeSet<NodeId>,
    ) -> usize {
        match self.holder_counts[piece.0 as usize] as usize {
            0 => 0,
            holder_count => {
                let unusable = distrusted
                    .iter()
                    .filter(|node| self.has_piece(**node, piece));
                holder_count - unusable.count()
            }
        }
    }

    /// Picks holders for the pieces that `requester` lacks, at random to spread the load.
    /// Consecutive pieces get the same holder as long as it has them. `request_with_zone` is set if
    /// the task's members are in several zones. Only the holders in the requester's zone count
    /// then.
    pub(super) fn pick_holders(
        &self,
        requester: NodeId,
        request: &PullPieceRequest,
        request_with_zone: Option<&RequestWithZone<'_>>,
        distrusted: &BTreeSet<NodeId>,
        now: Instant,
        rng: &mut impl Rng,
    ) -> Vec<PieceSource> {
        // For `spreading_period` after a piece is fetched, it is left to spread from neighbour to
        // neighbour. The home names no holder for it unless the piece is urgent. Otherwise a
        // thousand members would queue at a handful of fetchers. The rule applies only while a run
        // is being fetched, and only in a large swarm. A member can be introduced to `DEGREE_MAX`
        // neighbours, so in a smaller swarm every member may be the fetcher's neighbour anyway.
        let is_large_swarm = self.members.len() > DEGREE_MAX;
        let is_spreading = |piece: PieceIndex| {
            let fetched_at = self.fetched_at(piece);
            is_large_swarm
                && self.leases.run_count() > 0
                && fetched_at.is_some_and(|fetched_at| {
                    now.saturating_duration_since(fetched_at) < self.tuning.spreading_period
                })
        };
        let urgent = request
            .urgent
            .into_iter()
            .map(|first| PieceRange { first, count: 1 });
        let lacking = request
            .lacking
            .iter()
            .copied()
            .take(PullPieceRequest::LACKING_MAX);
        let mut sources: Vec<PieceSource> = Vec::new();
        let piece_count = self.holder_counts.len() as u32;
        for piece in urgent
            .chain(lacking)
            .flat_map(|range| range.iter().take_while(|piece| piece.0 < piece_count))
        {
            let usable_holder_count = self.usable_holder_count(piece, distrusted);
            if usable_holder_count == 0
                || self.has_piece(requester, piece)
                || request_with_zone.is_some_and(|request_with_zone| {
                    !request_with_zone.available_in_zone.contains(piece)
                })
                || (request.urgent != Some(piece) && is_spreading(piece))
            {
                continue;
            }
            if let Some(last) = sources.last_mut()
                && last.pieces.end() == piece.0
                && self.has_piece(last.node, piece)
            {
                last.pieces.count += 1;
                continue;
            }
            if sources.len() >= NAMED_HOLDERS_MAX {
                break;
            }
            let has_piece_in_zone = |member: &MemberState| {
                let is_same_zone = request_with_zone
                    .is_none_or(|request_with_zone| request_with_zone.zone == member.zone);
                let member_pieces = member.have.as_ref();
                is_same_zone && member_pieces.is_some_and(|pieces| pieces.contains(piece))
            };
            // The members are visited in the order of their IDs, starting at a random ID, and the
            // first usable holder is chosen. This spreads the load, and only a few members are
            // visited for a piece that many have.
            let start = NodeId::from_bytes(rng.random());
            let members = self
                .members
                .range(start..)
                .chain(self.members.range(..start));
            let mut holders = members
                .filter(|(node, member)| has_piece_in_zone(member) && !distrusted.contains(*node));
            if let Some((node, _)) = holders.next() {
                sources.push(PieceSource {
                    node: *node,
                    pieces: PieceRange {
                        first: piece,
                        count: 1,
                    },
                    is_exporter: false,
                });
            }
        }
        sources
    }
}
