//! Places each member of a task in its zone.

use darter_tracker::{Bitmap, NodeId, PieceIndex};
use rand::{Rng, RngExt as _};

use super::{MemberState, Swarm};
use crate::home::introductions::Zone;

impl Swarm {
    /// Adds `node` to the members of `zone`, and ends its imports. Its pieces must not be in any
    /// zone's holder counts at this point.
    pub(super) fn add_to_zone(&mut self, node: NodeId, zone: Zone) -> &mut MemberState {
        let member = self.members.entry(node).or_default();
        self.zones.remove_member(node, member.zone);
        self.zones.add_member(node, zone);
        member.zone = zone;
        member
    }

    /// Moves a member with its pieces to `zone`. A new node may register before gossip has told the
    /// home its zone.
    pub(in crate::home) fn update_zone(&mut self, node: NodeId, zone: Zone, rng: &mut impl Rng) {
        let Some(member) = self.members.get(&node).filter(|member| member.zone != zone) else {
            return;
        };
        let earlier_zone = member.zone;
        let pieces: Vec<PieceIndex> = member.have.iter().flat_map(Bitmap::iter).collect();
        for piece in &pieces {
            self.zones.remove_holder(earlier_zone, *piece);
        }
        self.add_to_zone(node, zone);
        for piece in pieces {
            self.zones.add_holder(zone, piece);
        }
        // Neighbours share a zone, so the member starts again without any.
        self.introductions.remove(node);
        // The key is the member's place in the random order from which neighbours are drawn.
        let sort_key = rng.random();
        self.introductions.insert(node, zone, sort_key);
    }
}
