//! Anti-entropy: two members compare summaries of their views and exchange the differences. A
//! *view* is the list of members that one member knows. A *summary* divides a view into *buckets*
//! by the members' ids, and has one checksum, or *sum*, for each bucket.
//!
//! SWIM, the gossip protocol that the crate `foca` implements, sends each update to random members
//! a fixed number of times. A member that misses all of them stays out of date, especially when
//! many start at once. A comparison finds such differences, and costs one datagram if there are
//! none.
//!
//! ```text
//! A: Summary, 16 to 128 sums, one per bucket
//! B: nothing if its sums match; else its members in the differing buckets, and its own Summary
//! A: its members in the buckets that still differ
//! ```
//!
//! B also sends nothing if it knows no member in the differing buckets.
//!
//! The sums cover only live members, and a suspect member counts as live. The member lists that are
//! sent include dead members too, since a death may be the difference. Received lists are merged by
//! SWIM's usual rules.

use std::collections::BTreeMap;

use foca::{Codec, PostcardCodec, State};
use rand::RngExt;
use serde::{Deserialize, Serialize};

use super::identity::SwimIdentity;

/// A comparison message, encoded with postcard in its own datagram.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Comparison {
    /// Sums over the members that the sender considers alive, including itself.
    Summary {
        /// One sum per bucket. The count is a power of two.
        sums: Vec<u32>,
        /// Whether this summary is the response to another. It is then answered only with
        /// `Members`, and not with a third summary.
        is_response: bool,
    },
    /// A list of members in foca's encoding.
    Members(Vec<u8>),
}

/// Bounds on buckets per summary. A differing bucket is sent whole, so the number of buckets grows
/// with the cluster, to keep each at about `MEMBERS_PER_BUCKET` members. The size of a datagram
/// sets the upper bound.
const BUCKETS_MIN: usize = 16;
const BUCKETS_MAX: usize = 128;
const MEMBERS_PER_BUCKET: usize = 16;

/// Limit on the member lists that are sent in response to one summary. Each list has its own
/// datagram, which holds about 28 members. The limit bounds the traffic that one small datagram can
/// cause. Later comparisons send the rest.
pub(super) const LISTS_MAX: usize = 3;

fn bucket_count_for(member_count: usize) -> usize {
    (member_count / MEMBERS_PER_BUCKET)
        .next_power_of_two()
        .clamp(BUCKETS_MIN, BUCKETS_MAX)
}

/// Returns the summary of the live members in `known`.
pub(super) fn summary(known: &[foca::Member<SwimIdentity>], is_response: bool) -> Comparison {
    Comparison::Summary {
        sums: sums(known, bucket_count_for(live_identities(known).count())),
        is_response,
    }
}

fn sums(known: &[foca::Member<SwimIdentity>], bucket_count: usize) -> Vec<u32> {
    let mut sums = vec![0; bucket_count];
    for identity in live_identities(known) {
        sums[bucket(identity, bucket_count)] ^= fingerprint(identity);
    }
    sums
}

fn live_identities(known: &[foca::Member<SwimIdentity>]) -> impl Iterator<Item = &SwimIdentity> {
    known
        .iter()
        .filter(|member| member.state() != State::Down)
        .map(foca::Member::id)
}

/// The bucket of a member. An *identity* is SWIM's record of a member, with its id, address and
/// epoch. Ids are already hashes, so their first byte spreads them evenly.
fn bucket(identity: &SwimIdentity, bucket_count: usize) -> usize {
    usize::from(identity.node.as_bytes()[0]) % bucket_count
}

/// An identity's contribution to a sum. It includes the epoch, because a member keeps its id when
/// it rejoins. The mixing function is SplitMix64, which is not cryptographic. That suffices,
/// because a member that crafts a collision only keeps comparisons from spreading the colliding
/// identities.
fn fingerprint(identity: &SwimIdentity) -> u32 {
    let id = identity.node.as_bytes();
    let id_half =
        |offset: usize| u64::from_le_bytes([0, 1, 2, 3, 4, 5, 6, 7].map(|byte| id[offset + byte]));
    let mut mixed = (id_half(0) ^ id_half(8).rotate_left(29))
        .wrapping_add(identity.epoch.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    (mixed ^ (mixed >> 31)) as u32
}

/// Returns the `known` members in the buckets whose sums differ from `their_sums`, in lists of at
/// most `list_bytes_max` each. The members may not all fit into [`LISTS_MAX`] lists, so the lists
/// start at a random bucket, which gives every bucket a chance to be sent. The result is empty if
/// no `known` member is in such a bucket, and `None` if the number of sums is invalid.
pub(super) fn differing_member_lists(
    their_sums: &[u32],
    known: &[foca::Member<SwimIdentity>],
    list_bytes_max: usize,
    rng: &mut impl RngExt,
) -> Option<Vec<Comparison>> {
    if !their_sums.len().is_power_of_two()
        || !(BUCKETS_MIN..=BUCKETS_MAX).contains(&their_sums.len())
    {
        return None;
    }
    let own_sums = sums(known, their_sums.len());
    let mut differing_buckets: Vec<usize> = (0..their_sums.len())
        .filter(|bucket| own_sums[*bucket] != their_sums[*bucket])
        .collect();
    if differing_buckets.is_empty() {
        return Some(Vec::new());
    }
    let first = rng.random_range(0..differing_buckets.len());
    differing_buckets.rotate_left(first);
    let mut by_bucket: BTreeMap<usize, Vec<&foca::Member<SwimIdentity>>> = BTreeMap::new();
    for member in known {
        by_bucket
            .entry(bucket(member.id(), their_sums.len()))
            .or_default()
            .push(member);
    }
    let mut lists = vec![Vec::new()];
    for member in differing_buckets
        .iter()
        .filter_map(|bucket| by_bucket.get(bucket))
        .flatten()
    {
        let mut encoded = Vec::new();
        PostcardCodec.encode_member(member, &mut encoded).ok()?;
        if lists
            .last()
            .is_some_and(|last: &Vec<u8>| last.len() + encoded.len() > list_bytes_max)
        {
            if lists.len() >= LISTS_MAX {
                break;
            }
            lists.push(Vec::new());
        }
        lists.last_mut()?.extend(encoded);
    }
    Some(
        lists
            .into_iter()
            .filter(|list| !list.is_empty())
            .map(Comparison::Members)
            .collect(),
    )
}

/// Builds a list with a single member.
pub(super) fn single_member_list(member: &foca::Member<SwimIdentity>) -> Option<Comparison> {
    let mut list = Vec::new();
    PostcardCodec.encode_member(member, &mut list).ok()?;
    Some(Comparison::Members(list))
}

/// Decodes a member list. Returns `None` if it is malformed.
pub(super) fn decode_member_list(mut list: &[u8]) -> Option<Vec<foca::Member<SwimIdentity>>> {
    let mut members = Vec::new();
    while !list.is_empty() {
        members.push(PostcardCodec.decode_member(&mut list).ok()?);
    }
    Some(members)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::SocketAddr;

    use darter_tracker::{NodeId, Role};
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::super::receive::LIST_OVERHEAD_BYTES;
    use super::*;
    use crate::membership::identity::Member;
    use crate::membership::limits::MESSAGE_BYTES_MAX;

    const LIST_BYTES_MAX: usize = MESSAGE_BYTES_MAX - LIST_OVERHEAD_BYTES;

    fn opening_summary(known: &[foca::Member<SwimIdentity>]) -> Comparison {
        let is_response = false;
        summary(known, is_response)
    }

    fn random_identity(rng: &mut StdRng) -> SwimIdentity {
        let [b, c, d] = rng.random();
        let gossip_address = SocketAddr::from(([10, b, c, d], 8002));
        let id = NodeId::from_bytes(rng.random());
        SwimIdentity::from_member(&Member {
            id,
            gossip_address,
            peer_address: gossip_address,
            epoch: rng.random(),
            role: Role::Node,
            zone: 0,
        })
    }

    /// One member's view. A member that is dead in it stays dead.
    #[derive(Default)]
    struct View(Vec<foca::Member<SwimIdentity>>);

    impl View {
        fn learn(&mut self, encoded: &[u8]) {
            for member in decode_member_list(encoded).unwrap() {
                match self.0.iter_mut().find(|known| known.id() == member.id()) {
                    Some(known) if known.state() != State::Down => *known = member,
                    Some(_) => {}
                    None => self.0.push(member),
                }
            }
        }

        fn live_ids(&self) -> Vec<NodeId> {
            let mut live: Vec<NodeId> = live_identities(&self.0)
                .map(|identity| identity.node)
                .collect();
            live.sort_unstable();
            live
        }
    }

    /// Compares `a` with `b` and returns the number of messages.
    fn compare(a: &mut View, b: &mut View, rng: &mut StdRng) -> usize {
        let mut messages = 1;
        let Comparison::Summary { sums, .. } = opening_summary(&a.0) else {
            return 0;
        };
        let lists_for_a = differing_member_lists(&sums, &b.0, LIST_BYTES_MAX, rng).unwrap();
        if lists_for_a.is_empty() {
            return messages;
        }
        let is_response = true;
        let Comparison::Summary { sums, .. } = summary(&b.0, is_response) else {
            return 0;
        };
        let lists_for_b = differing_member_lists(&sums, &a.0, LIST_BYTES_MAX, rng).unwrap();
        for (receiver, lists) in [(a, lists_for_a), (b, lists_for_b)] {
            assert!(lists.len() <= LISTS_MAX);
            for comparison in lists {
                messages += 1;
                assert!(postcard::to_vec(&comparison).unwrap().len() <= MESSAGE_BYTES_MAX);
                let Comparison::Members(encoded) = comparison else {
                    continue;
                };
                receiver.learn(&encoded);
            }
        }
        // The further message is `b`'s summary.
        messages + 1
    }

    #[test]
    fn two_views_converge() {
        for (members, seed) in [(3, 1), (40, 2), (200, 3), (3000, 4)] {
            let mut rng = StdRng::seed_from_u64(seed);
            let mut a = View::default();
            let mut b = View::default();
            for number in 0..members {
                let member_identity = random_identity(&mut rng);
                // A few members are missing from one view, or dead in only one.
                let (in_a, in_b) = match number % 50 {
                    0 => (Some(foca::Member::alive(member_identity)), None),
                    1 => (None, Some(foca::Member::alive(member_identity))),
                    2 => (
                        Some(foca::Member::down(member_identity)),
                        Some(foca::Member::alive(member_identity)),
                    ),
                    _ => (
                        Some(foca::Member::alive(member_identity)),
                        Some(foca::Member::alive(member_identity)),
                    ),
                };
                a.0.extend(in_a);
                b.0.extend(in_b);
            }
            let rounds = (0..)
                .take_while(|_| compare(&mut a, &mut b, &mut rng) > 1)
                .count();
            assert_eq!(a.live_ids(), b.live_ids());
            assert!(rounds <= members / 100 + 2, "{rounds} rounds for {members}");
            assert_eq!(
                compare(&mut b, &mut a, &mut rng),
                1,
                "they agree, and say no more"
            );
        }
    }

    #[test]
    fn a_new_epoch_is_a_difference() {
        let mut rng = StdRng::seed_from_u64(5);
        let before = random_identity(&mut rng);
        let after = SwimIdentity::from_member(&Member {
            epoch: before.epoch.wrapping_add(1),
            ..before.member()
        });
        let Comparison::Summary { sums, .. } = opening_summary(&[foca::Member::alive(before)])
        else {
            return;
        };
        assert_eq!(
            differing_member_lists(
                &sums,
                &[foca::Member::alive(after)],
                LIST_BYTES_MAX,
                &mut rng
            )
            .unwrap()
            .len(),
            1
        );
    }

    #[test]
    fn the_largest_summary_fits_and_nonsense_is_refused() {
        let largest = Comparison::Summary {
            sums: vec![u32::MAX; BUCKETS_MAX],
            is_response: true,
        };
        assert!(postcard::to_vec(&largest).unwrap().len() <= MESSAGE_BYTES_MAX);
        let mut rng = StdRng::seed_from_u64(6);
        for sum_count in [0, 1, 8, 15, 17, 100, 129, 256] {
            assert_eq!(
                differing_member_lists(&vec![1; sum_count], &[], LIST_BYTES_MAX, &mut rng),
                None,
                "{sum_count}"
            );
        }
        for _ in 0..1000 {
            let noise: Vec<u8> = (0..rng.random_range(1..100))
                .map(|_| rng.random())
                .collect();
            let _ = decode_member_list(&noise);
            let _ = postcard::from_bytes::<Comparison>(&noise);
        }
    }
}
