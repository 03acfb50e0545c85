//! The bootstrap addresses found in a set of Kubernetes objects, of the kind `EndpointSlice` or
//! `Node`. The caller reports each change of an object. This module does no I/O, and treats both
//! kinds of object alike.
//!
//! A *bootstrap address*, or *seed* in this crate, is one that an agent contacts to join the
//! cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// Limit on addresses across all objects. It is enough for a Service of tens of thousands of pods,
/// and takes a few MiB of memory. Far fewer are used to join the cluster anyway (see
/// `index::SEEDS_PER_SOURCE_MAX`).
pub(super) const ADDRESSES_MAX: usize = 65_536;

/// The addresses of each object, by the object's name. Objects without addresses are not stored.
#[derive(Debug, Default)]
pub(super) struct AddressesByObject(BTreeMap<String, BTreeSet<SocketAddr>>);

impl AddressesByObject {
    /// Replaces an object's addresses with `seeds`, which is empty for a deleted object. Returns
    /// whether `seeds` differs from what was stored. If `seeds` would take the total above
    /// `ADDRESSES_MAX`, the object is left without any addresses.
    pub(super) fn set(&mut self, name: String, seeds: BTreeSet<SocketAddr>) -> bool {
        let before = self.0.remove(&name).unwrap_or_default();
        let changed = before != seeds;
        if !seeds.is_empty() && self.address_count() + seeds.len() <= ADDRESSES_MAX {
            self.0.insert(name, seeds);
        }
        changed
    }

    /// The total number of addresses, counting duplicates.
    pub(super) fn address_count(&self) -> usize {
        self.0.values().map(BTreeSet::len).sum()
    }

    /// The addresses of all objects.
    pub(super) fn seeds(&self) -> BTreeSet<SocketAddr> {
        self.0.values().flatten().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn address(number: u32) -> SocketAddr {
        SocketAddr::from((std::net::Ipv4Addr::from(0x0a00_0000 + number), 8002))
    }

    #[test]
    fn addresses_are_bounded_and_capacity_is_reclaimed() {
        let mut objects = AddressesByObject::default();
        let at_limit: BTreeSet<_> = (0..ADDRESSES_MAX as u32).map(address).collect();
        let shifted: BTreeSet<_> = (1..=ADDRESSES_MAX as u32).map(address).collect();
        let one = BTreeSet::from([address(1)]);
        assert!(objects.set("a".into(), at_limit));
        objects.set("b".into(), one.clone());
        assert_eq!(
            objects.address_count(),
            ADDRESSES_MAX,
            "there is no room for the address of object b"
        );
        // An object's old addresses do not count against its new ones.
        assert!(objects.set("a".into(), shifted.clone()) && !objects.set("a".into(), shifted));
        assert_eq!(objects.address_count(), ADDRESSES_MAX);
        assert!(
            objects.set("a".into(), BTreeSet::new()) && !objects.set("a".into(), BTreeSet::new())
        );
        assert!(objects.set("b".into(), one));
        assert_eq!(objects.seeds(), BTreeSet::from([address(1)]));
    }

    proptest! {
        /// The addresses are the union of each object's latest state.
        #[test]
        fn seeds_reflect_each_latest_state(
            events in prop::collection::vec(
                (0..4u8, prop::collection::btree_set(0..9u32, 0..5)),
                0..40,
            ),
        ) {
            let mut objects = AddressesByObject::default();
            let mut latest_by_name = BTreeMap::new();
            for (name, address_numbers) in events {
                let before = objects.seeds();
                let seeds = address_numbers.iter().copied().map(address).collect();
                let changed = objects.set(name.to_string(), seeds);
                latest_by_name.insert(name, address_numbers);
                prop_assert!(changed || before == objects.seeds());
                let expected: BTreeSet<_> =
                    latest_by_name.values().flatten().copied().map(address).collect();
                prop_assert_eq!(objects.seeds(), expected);
                prop_assert_eq!(
                    objects.address_count(),
                    latest_by_name.values().map(BTreeSet::len).sum::<usize>()
                );
            }
        }
    }
}
