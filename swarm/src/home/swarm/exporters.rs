//! Chooses the *exporter* of a piece: the holder in another zone from which a member imports it. To
//! *import* a piece is to bring it into one's own zone, for all members there.
//!
//! If only a few members have the blob in their caches, their uplinks are the bottleneck. So while
//! fewer members than there are zones hold the whole blob, these holders are *spared*: they do not
//! export a piece that another member has or is about to get. Other zones import the piece from
//! that member.

use darter_tracker::{Bitmap, NodeId, PieceIndex};
use rand::Rng;
use rand::seq::IteratorRandom as _;

use super::Swarm;
use super::zones::ZoneRequest;
use crate::home::introductions::Zone;

/// Limit on the concurrent imports of a piece, per member that holds it. Further zones wait for
/// more holders, or dozens of zones would queue at the piece's *fetcher*, the member that has got
/// it from the upstream.
const IMPORTS_PER_HOLDER: usize = 2;

/// The members from which one member, the caller of a `PullPiece`, may import.
pub(super) struct Exporters<'a> {
    swarm: &'a Swarm,
    call: &'a ZoneRequest<'a>,
    /// The possible exporters, each with the pieces that it holds.
    holders: Vec<(NodeId, &'a Bitmap)>,
    /// Set while the holders of the whole blob are spared.
    spared: Option<SparedHolders>,
}

#[derive(Clone, Copy)]
struct SparedHolders {
    count: usize,
    /// Whether a member is pulling in the zone of a spared holder, and so takes every piece from
    /// that holder.
    serve_own_zone: bool,
}

impl<'a> Exporters<'a> {
    /// Finds the members of other zones that hold any of `wanted`. It leaves out those that the
    /// caller *distrusts*: it has complained about them, or several members have (`blame`). This
    /// visits every member.
    pub(super) fn find(swarm: &'a Swarm, call: &'a ZoneRequest<'a>, wanted: &Bitmap) -> Self {
        let mut holders = Vec::new();
        // One entry for each of the `holders` that has the whole blob, so a zone may repeat.
        let mut complete_zones = Vec::new();
        for (node, member) in &swarm.members {
            let Some(have) = &member.have else { continue };
            if member.zone == call.zone
                || !have.intersects(wanted)
                || call.distrusted.contains(node)
            {
                continue;
            }
            holders.push((*node, have));
            if have.is_full() {
                complete_zones.push(member.zone);
            }
        }
        let are_scarce = complete_zones.len() < swarm.zones.count();
        let spared = are_scarce.then(|| SparedHolders {
            count: complete_zones.len(),
            serve_own_zone: complete_zones
                .iter()
                .any(|zone| is_pulling_in(swarm, *zone, call)),
        });
        Self {
            swarm,
            call,
            holders,
            spared,
        }
    }

    /// Lets the holders of the whole blob export every piece.
    pub(super) fn allow_complete_holders(&mut self) {
        self.spared = None;
    }

    /// Whether only spared members hold `piece`, so that the caller must wait for it.
    pub(super) fn has_only_scarce_complete_holders(&self, piece: PieceIndex) -> bool {
        let holders = self.swarm.usable_holder_count(piece, self.call.distrusted);
        self.spared.is_some_and(|spared| holders <= spared.count) && self.is_spared(piece)
    }

    /// Returns an exporter of `piece` that `is_eligible`. That is `preferred` if it qualifies, and
    /// otherwise a random one.
    pub(super) fn choose(
        &self,
        piece: PieceIndex,
        preferred: Option<NodeId>,
        is_eligible: impl Fn(NodeId) -> bool,
        rng: &mut impl Rng,
    ) -> Option<NodeId> {
        if self.has_only_scarce_complete_holders(piece) || self.is_crowded(piece) {
            return None;
        }
        let is_spared = self.is_spared(piece);
        let qualifies = |(node, have): &(NodeId, &Bitmap)| {
            have.contains(piece) && !(is_spared && have.is_full()) && is_eligible(*node)
        };
        let preferred = preferred.and_then(|node| {
            let have = self.swarm.members.get(&node)?.have.as_ref()?;
            Some((node, have))
        });
        let random = || self.holders.iter().copied().filter(qualifies).choose(rng);
        let (node, _) = preferred.filter(qualifies).or_else(random)?;
        Some(node)
    }

    /// Whether the holders of `piece` are busy with the imports of other zones.
    fn is_crowded(&self, piece: PieceIndex) -> bool {
        let holders = self.swarm.usable_holder_count(piece, self.call.distrusted);
        self.swarm.zones.importing_zone_count(piece, self.call.now) >= holders * IMPORTS_PER_HOLDER
    }

    /// Whether the holders of the whole blob need not export `piece`, because another member has it
    /// or is about to.
    fn is_spared(&self, piece: PieceIndex) -> bool {
        let Some(spared) = self.spared else {
            return false;
        };
        // A piece that was fetched from the upstream under a lease spreads from its fetcher. The
        // fetchers of a task share the load already, so nobody is spared.
        if self.swarm.fetched_at(piece).is_some() {
            return false;
        }
        spared.serve_own_zone
            || self.swarm.usable_holder_count(piece, self.call.distrusted) > spared.count
            || self.swarm.zones.importing_zone_count(piece, self.call.now) > 0
    }
}

/// Whether a member of `zone` is pulling every piece that it lacks.
fn is_pulling_in(swarm: &Swarm, zone: Zone, call: &ZoneRequest<'_>) -> bool {
    let mut members = swarm
        .zones
        .members(zone)
        .filter_map(|node| swarm.members.get(&node));
    // `may_pull_partially` means that the member's last `PullPiece` asked for only some pieces, or
    // said that the upstream may allow it just one more request.
    members.any(|member| member.is_pulling(call.now) && !member.may_pull_partially)
}
