//! Picks the home of a task by highest-random-weight hashing over the live members, with seeds
//! first. A *seed* here is an agent with the role `Seed`, and not a bootstrap address.
//!
//! All members compute the same order from gossip. A member's death moves only the tasks that it
//! was home for.

use darter_tracker::{NodeId, Role, TaskId};

/// Ranks the members as homes for `task`: seeds before the other members, each group by descending
/// weight.
#[must_use]
pub fn rank_as_homes(
    task: &TaskId,
    members: impl IntoIterator<Item = (NodeId, Role)>,
) -> Vec<NodeId> {
    let mut ranked: Vec<_> = members
        .into_iter()
        .map(|(node, role)| (role == Role::Seed, weight(task, node), node))
        .collect();
    ranked.sort_unstable_by(|a, b| b.cmp(a));
    ranked.into_iter().map(|(_, _, node)| node).collect()
}

/// The number of top-ranked members that a node uses: the home, and those that it fails over to. If
/// three of ten nodes freeze, they are the top three once in a hundred times.
pub const HOME_CANDIDATE_COUNT: usize = 5;

/// Returns the homes for `me` to try, best first. `ranked` lists the responsive members. A node is
/// its own last resort.
#[must_use]
pub fn homes(me: NodeId, ranked: impl IntoIterator<Item = NodeId>) -> Vec<NodeId> {
    let mut homes: Vec<NodeId> = ranked.into_iter().take(HOME_CANDIDATE_COUNT).collect();
    if !homes.contains(&me) {
        homes.push(me);
    }
    homes
}

/// Whether `one` outranks `other` for `task`, assuming that they have the same role.
#[must_use]
pub fn outranks(task: &TaskId, one: NodeId, other: NodeId) -> bool {
    (weight(task, one), one) > (weight(task, other), other)
}

fn weight(task: &TaskId, node: NodeId) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    hasher.update(task.digest().as_bytes());
    hasher.update(node.as_bytes());
    *hasher.finalize().as_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;
    use darter_tracker::Digest;
    use proptest::prelude::*;

    fn node(byte: u8) -> NodeId {
        NodeId::from_bytes([byte; 16])
    }

    proptest! {
        #[test]
        fn a_death_keeps_the_order_of_the_rest(
            task in any::<[u8; 32]>(),
            count in 2..40u8,
            dead in any::<prop::sample::Index>(),
        ) {
            let task = TaskId::blob(Digest::Sha256(task));
            let members: Vec<_> = (0..count)
                .map(|n| (node(n), if n % 9 == 8 { Role::Seed } else { Role::Node }))
                .collect();
            let before = rank_as_homes(&task, members.clone());
            let gone = members[dead.index(members.len())].0;
            let after = rank_as_homes(&task, members.iter().copied().filter(|(n, _)| *n != gone).rev());
            let expected: Vec<_> = before.into_iter().filter(|n| *n != gone).collect();
            prop_assert_eq!(after, expected);
        }
    }

    #[test]
    fn homes_are_spread_and_seeds_come_first() {
        let members: Vec<_> = (0..20).map(|n| (node(n), Role::Node)).collect();
        let mut homes = std::collections::BTreeMap::new();
        for byte in 0..200u8 {
            let task = TaskId::blob(Digest::Sha256([byte; 32]));
            *homes
                .entry(rank_as_homes(&task, members.clone())[0])
                .or_insert(0) += 1;
            let with_seed = members.iter().copied().chain([(node(77), Role::Seed)]);
            assert_eq!(rank_as_homes(&task, with_seed)[0], node(77));
        }
        assert!(homes.len() >= 18, "{homes:?}");
        assert!(homes.values().all(|count| *count <= 25), "{homes:?}");
    }
}
