//! The neighbour graph of a task: for each zone, a random graph with balanced degrees.
//!
//! Two members are *neighbours* if the home has introduced them to each other, so that they
//! exchange the task's pieces. A member's *degree* is the number of its neighbours.
//!
//! The degrees are balanced because a node with too few neighbours finishes last, and so determines
//! when the whole swarm is done, while more than [`DEGREE`] neighbours bring no speedup. Traffic
//! between zones is billed, so no edge leaves a zone. The home decides separately which pieces
//! cross between zones (`home::swarm::imports`).

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use darter_tracker::NodeId;
use rand::{Rng, RngExt as _};

/// The number of neighbours that a member should have. With only 16, some nodes in a swarm of a
/// thousand have mostly slow neighbours and finish later than the rest.
pub const DEGREE: usize = 20;

/// A blob has at least this many neighbours, however few its pieces.
const DEGREE_MIN: usize = 4;

/// A member with this many neighbours is not introduced further. Otherwise the first member would
/// be everyone's neighbour.
pub const DEGREE_MAX: usize = DEGREE + DEGREE / 2;

/// The number of neighbours for a blob. Each costs a handshake, which a few pieces do not repay.
#[must_use]
pub fn degree(piece_count: usize) -> usize {
    (piece_count / 3).clamp(DEGREE_MIN, DEGREE)
}

/// A zone's number. The members without a configured zone all have the number 0.
pub type Zone = u16;

/// The neighbour graph.
#[derive(Debug, Default)]
pub struct Introductions {
    members: BTreeMap<NodeId, GraphMember>,
    /// The *open* members of each zone, which are those with fewer than [`DEGREE_MAX`] neighbours.
    /// Each comes with its `introduction_rank`, so that they are in random order.
    open_by_zone: BTreeMap<Zone, BTreeSet<(u64, NodeId)>>,
}

#[derive(Debug)]
struct GraphMember {
    zone: Zone,
    /// A random sort key, drawn when the member joins.
    introduction_rank: u64,
    neighbours: BTreeSet<NodeId>,
}

impl Introductions {
    /// Adds a member, unless it is already present. `introduction_rank` must be random.
    pub fn insert(&mut self, node: NodeId, zone: Zone, introduction_rank: u64) {
        if let Entry::Vacant(entry) = self.members.entry(node) {
            entry.insert(GraphMember {
                zone,
                introduction_rank,
                neighbours: BTreeSet::new(),
            });
            self.open_by_zone
                .entry(zone)
                .or_default()
                .insert((introduction_rank, node));
        }
    }

    /// Removes a member. Each of its neighbours then has room for another, and so is open.
    pub fn remove(&mut self, node: NodeId) {
        let Some(member) = self.members.get(&node) else {
            return;
        };
        for other in member.neighbours.clone() {
            if let Some(member) = self.members.get_mut(&other) {
                member.neighbours.remove(&node);
                self.open_by_zone
                    .entry(member.zone)
                    .or_default()
                    .insert((member.introduction_rank, other));
            }
        }
        if let Some(member) = self.members.remove(&node) {
            self.remove_from_open(member.zone, (member.introduction_rank, node));
        }
    }

    /// Returns the neighbours of `node`, except those in `excluded`.
    #[must_use]
    pub fn neighbours_of(&self, node: NodeId, excluded: &BTreeSet<NodeId>) -> Vec<NodeId> {
        let neighbours = self
            .members
            .get(&node)
            .into_iter()
            .flat_map(|member| &member.neighbours);
        neighbours
            .filter(|other| !excluded.contains(*other))
            .copied()
            .collect()
    }

    /// Introduces `node` to random members of its zone until it has `degree` neighbours, and
    /// returns the new ones. Skips members in `excluded`.
    pub fn introduce(
        &mut self,
        node: NodeId,
        degree: usize,
        excluded: &BTreeSet<NodeId>,
        rng: &mut impl Rng,
    ) -> Vec<NodeId> {
        let Some(member) = self.members.get(&node) else {
            return Vec::new();
        };
        let neighbours = &member.neighbours;
        let is_eligible = |other: &NodeId| {
            *other != node && !neighbours.contains(other) && !excluded.contains(other)
        };
        let wanted_count = degree.saturating_sub(neighbours.len());
        let mut chosen = BTreeSet::new();
        if let Some(open) = self.open_by_zone.get(&member.zone) {
            choose_randomly(open, wanted_count, is_eligible, &mut chosen, rng);
        }
        for other in &chosen {
            self.add_edge(node, *other);
            self.add_edge(*other, node);
        }
        chosen.into_iter().collect()
    }

    /// Adds `other` to the neighbours of `node`.
    fn add_edge(&mut self, node: NodeId, other: NodeId) {
        let Some(member) = self.members.get_mut(&node) else {
            return;
        };
        member.neighbours.insert(other);
        if member.neighbours.len() >= DEGREE_MAX {
            let zone = member.zone;
            let entry = (member.introduction_rank, node);
            self.remove_from_open(zone, entry);
        }
    }

    /// Keeps a member from being chosen as a new neighbour. `entry` is its sort key and its ID.
    fn remove_from_open(&mut self, zone: Zone, entry: (u64, NodeId)) {
        if let Some(open) = self.open_by_zone.get_mut(&zone) {
            open.remove(&entry);
            if open.is_empty() {
                self.open_by_zone.remove(&zone);
            }
        }
    }
}

/// Adds random members of `open` to `chosen` until it has `wanted_count` entries.
fn choose_randomly(
    open: &BTreeSet<(u64, NodeId)>,
    wanted_count: usize,
    is_eligible: impl Fn(&NodeId) -> bool,
    chosen: &mut BTreeSet<NodeId>,
    rng: &mut impl Rng,
) {
    while chosen.len() < wanted_count {
        // Take the first eligible member at or after a random sort key, wrapping around.
        let lowest_id = NodeId::from_bytes([0; NodeId::BYTES]);
        let start = (rng.random(), lowest_id);
        let mut candidates = open
            .range(start..)
            .chain(open.range(..start))
            .map(|(_, node)| node);
        let Some(next) = candidates.find(|node| is_eligible(node) && !chosen.contains(*node))
        else {
            return;
        };
        chosen.insert(*next);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng as _;
    use rand::rngs::StdRng;

    fn graph_of(count: u16, zone_of: impl Fn(u16) -> Zone) -> (Introductions, Vec<NodeId>) {
        let mut graph = Introductions::default();
        let mut rng = StdRng::seed_from_u64(5);
        let nodes: Vec<NodeId> = (0..count)
            .map(|_| NodeId::from_bytes(rng.random()))
            .collect();
        for (number, node) in (0..).zip(&nodes) {
            graph.insert(*node, zone_of(number), rng.random());
            graph.introduce(*node, DEGREE, &BTreeSet::new(), &mut rng);
        }
        (graph, nodes)
    }

    fn count_neighbours(
        graph: &Introductions,
        node: NodeId,
        is_in_counted_zone: impl Fn(Zone) -> bool,
    ) -> usize {
        graph.members[&node]
            .neighbours
            .iter()
            .filter(|other| is_in_counted_zone(graph.members[*other].zone))
            .count()
    }

    #[test]
    fn degrees_are_balanced_and_edges_are_mutual() {
        let (mut graph, nodes) = graph_of(500, |_| 0);
        let mut rng = StdRng::seed_from_u64(6);
        for node in &nodes {
            graph.introduce(*node, DEGREE, &BTreeSet::new(), &mut rng);
            let neighbours = graph.neighbours_of(*node, &BTreeSet::new());
            // A member has fewer than `DEGREE` neighbours only if every open member is its
            // neighbour already. Even then, it must have at least 80% of `DEGREE`.
            let has_all_open_as_neighbours = graph.open_by_zone[&0]
                .iter()
                .all(|(_, other)| other == node || neighbours.contains(other));
            let degree_min = if has_all_open_as_neighbours {
                DEGREE * 4 / 5
            } else {
                DEGREE
            };
            assert!(
                (degree_min..=DEGREE_MAX).contains(&neighbours.len()),
                "{}",
                neighbours.len()
            );
            assert!(
                neighbours
                    .iter()
                    .all(|other| graph.members[other].neighbours.contains(node))
            );
        }
        let removed = nodes[7];
        graph.remove(removed);
        assert!(
            graph
                .members
                .values()
                .all(|member| !member.neighbours.contains(&removed))
        );
        let open_count = graph
            .members
            .values()
            .filter(|member| member.neighbours.len() < DEGREE_MAX)
            .count();
        assert_eq!(
            (graph.open_by_zone[&0].len(), graph.members.len()),
            (open_count, 499),
            "members below the limit are open"
        );
    }

    #[test]
    fn neighbours_share_a_zone() {
        let (graph, nodes) = graph_of(90, |number| 1 + number % 3);
        for node in &nodes {
            let zone = graph.members[node].zone;
            assert!(count_neighbours(&graph, *node, |other| other == zone) >= DEGREE);
            assert_eq!(count_neighbours(&graph, *node, |other| other != zone), 0);
        }
    }

    #[test]
    fn excluded_members_are_not_introduced() {
        let (mut graph, nodes) = graph_of(3, |_| 0);
        let newcomer = NodeId::from_bytes([1; 16]);
        let mut rng = StdRng::seed_from_u64(6);
        let zone = 0;
        let introduction_rank = 1;
        graph.insert(newcomer, zone, introduction_rank);
        let first_two = BTreeSet::from([nodes[0], nodes[1]]);
        assert_eq!(
            graph.introduce(newcomer, DEGREE, &first_two, &mut rng),
            [nodes[2]]
        );
        let excluded = BTreeSet::from([newcomer]);
        assert!(
            graph
                .introduce(nodes[2], DEGREE, &excluded, &mut rng)
                .is_empty(),
            "the newcomer is excluded, and the first two nodes are neighbours of the third already"
        );
        assert!(
            graph
                .neighbours_of(nodes[2], &BTreeSet::from([newcomer]))
                .iter()
                .all(|other| *other != newcomer)
        );
    }
}
