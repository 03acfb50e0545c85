//! Ranks the nodes for an order that names a number of them.

use std::collections::BTreeMap;

use darter_exchange::gossip::Member;
use darter_tracker::Role;

/// The number of nodes that may decline an order or not reply, before the search for others ends.
pub(crate) const STAND_INS_MAX: usize = 16;

/// Returns the members, best first: the seeds, and then the others. Each group is in the order of a
/// rendezvous hash of `key` and the member's address. The member's ID changes with each restart.
pub(crate) fn rank_in_any_zone(
    key: &str,
    members: impl IntoIterator<Item = Member>,
) -> Vec<Member> {
    let mut members: Vec<Member> = members.into_iter().collect();
    let rendezvous_hash = |member: &Member| {
        *blake3::hash(format!("{key} {}", member.peer_address).as_bytes()).as_bytes()
    };
    members.sort_by_cached_key(|member| (member.role != Role::Seed, rendezvous_hash(member)));
    members
}

/// Like [`rank_in_any_zone`], but within each group the first member of every zone comes first,
/// then the second of every zone, and so on. A zone's seeds count as its first members.
pub(crate) fn rank(key: &str, members: impl IntoIterator<Item = Member>) -> Vec<Member> {
    let mut member_count_by_zone = BTreeMap::new();
    let mut ranked = Vec::new();
    for member in rank_in_any_zone(key, members) {
        let zone_member_count = member_count_by_zone.entry(member.zone).or_insert(0_usize);
        ranked.push((*zone_member_count, member));
        *zone_member_count += 1;
    }
    // The sort is stable, so members with the same rank in their zones keep their order.
    ranked.sort_by_key(|(rank_in_zone, member)| (member.role != Role::Seed, *rank_in_zone));
    ranked.into_iter().map(|(_, member)| member).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::SocketAddr;

    use darter_tracker::NodeId;

    use super::*;

    /// Twelve members in three zones; the first one is a seed. A different `id_offset` gives them
    /// new IDs, as a restart does.
    fn members(id_offset: u8) -> impl DoubleEndedIterator<Item = Member> {
        (0..12).map(move |number: u8| {
            let address = SocketAddr::from(([10, 0, 0, number], 1));
            let role = if number == 0 { Role::Seed } else { Role::Node };
            let id = NodeId::from_bytes([number + id_offset; 16]);
            Member {
                id,
                gossip_address: address,
                peer_address: address,
                epoch: 1,
                role,
                zone: u16::from(number % 3),
            }
        })
    }

    #[test]
    fn seeds_come_first_then_other_zones_and_restarts_change_nothing() {
        let mut second_ranked_addresses = BTreeSet::new();
        for repository in (0..100).map(|number| format!("r/{number}")) {
            let ranked = rank(&repository, members(0));
            assert_eq!(ranked[0].role, Role::Seed);
            assert_eq!(
                ranked[..3]
                    .iter()
                    .map(|member| member.zone)
                    .collect::<BTreeSet<_>>()
                    .len(),
                3
            );
            let restarted = rank(&repository, members(100).rev());
            assert!(
                ranked
                    .iter()
                    .zip(restarted)
                    .all(|(before, after)| before.peer_address == after.peer_address)
            );
            second_ranked_addresses.insert(ranked[1].peer_address);
        }
        assert_eq!(
            second_ranked_addresses.len(),
            8,
            "repositories spread over all nodes outside the seed's zone"
        );
    }
}
