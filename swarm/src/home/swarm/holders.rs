//! Chooses the holders that the home names to a member that lacks pieces.

use std::collections::BTreeSet;
use std::time::Instant;

use darter_tracker::{NodeId, PieceIndex, PieceRange, PieceSource, PullPieceRequest};
use rand::{Rng, RngExt as _};

use super::zones::ZoneRequest;
use super::{MemberState, Swarm};
use crate::home::introductions::DEGREE_MAX;

/// Limit on the holders that one response names.
pub(super) const NAMED_HOLDERS_MAX: usize = 32;

impl Swarm {
    /// Counts the holders of `piece` that are not in `distrusted`.
    pub(in crate::home) fn usable_holder_count(
        &self,
        piece: PieceIndex,
        distrusted: &BTreeSet<NodeId>,
    ) -> usize {
        match self.holder_counts[piece.0 as usize] as usize {
            0 => 0,
            holders => {
                let unusable = distrusted.iter().filter(|node| self.holds(**node, piece));
                holders - unusable.count()
            }
        }
    }

    /// Picks one holder for each range of pieces that `from` lacks, at random to spread the load.
    /// In a task with several zones, only the holders in the zone of `from` count.
    pub(super) fn pick_holders(
        &self,
        from: NodeId,
        request: &PullPieceRequest,
        zoned: Option<&ZoneRequest<'_>>,
        distrusted: &BTreeSet<NodeId>,
        now: Instant,
        rng: &mut impl Rng,
    ) -> Vec<PieceSource> {
        // While a newly fetched piece spreads, members are not sent to its fetcher unless a reader
        // is waiting for it. Otherwise a thousand members would queue at five fetchers. The rule
        // saves nothing in a swarm so small that every member may be the fetcher's neighbour.
        let large = self.members.len() > DEGREE_MAX;
        let spreading = |piece: PieceIndex| {
            let since = self.fetched_at(piece);
            large
                && self.leases.run_count() > 0
                && since.is_some_and(|since| {
                    now.saturating_duration_since(since) < self.tuning.spreading_period
                })
        };
        let wanted = request
            .urgent
            .into_iter()
            .map(|first| PieceRange { first, count: 1 });
        let lacking = request
            .lacking
            .iter()
            .copied()
            .take(PullPieceRequest::LACKING_MAX);
        let mut sources: Vec<PieceSource> = Vec::new();
        let pieces = self.holder_counts.len() as u32;
        for piece in wanted
            .chain(lacking)
            .flat_map(|run| run.iter().take_while(|piece| piece.0 < pieces))
        {
            let usable_holders = self.usable_holder_count(piece, distrusted);
            if usable_holders == 0
                || self.holds(from, piece)
                || zoned.is_some_and(|zoned| !zoned.available_in_zone.contains(piece))
                || (request.urgent != Some(piece) && spreading(piece))
            {
                continue;
            }
            if let Some(last) = sources.last_mut()
                && last.pieces.end() == piece.0
                && self.holds(last.node, piece)
            {
                last.pieces.count += 1;
                continue;
            }
            if sources.len() >= NAMED_HOLDERS_MAX {
                break;
            }
            // Start at a random member. This spreads the load and ends early for a widely held
            // piece.
            let holds = |member: &MemberState| {
                let is_local = zoned.is_none_or(|zoned| zoned.zone == member.zone);
                let have = member.have.as_ref();
                is_local && have.is_some_and(|have| have.contains(piece))
            };
            let start = NodeId::from_bytes(rng.random());
            let members = self
                .members
                .range(start..)
                .chain(self.members.range(..start));
            let mut holders =
                members.filter(|(node, member)| holds(member) && !distrusted.contains(*node));
            if let Some((node, _)) = holders.next() {
                sources.push(PieceSource {
                    node: *node,
                    pieces: PieceRange {
                        first: piece,
                        count: 1,
                    },
                });
            }
        }
        sources
    }
}
