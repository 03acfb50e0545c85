//! The bootstrap addresses of a set of Kubernetes objects that change one at a time. This module
//! does no I/O and ignores the objects' kind.
//!
//! A *bootstrap address*, or *seed* in this crate, is one that an agent contacts to join the
//! cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// Limit on addresses across all objects. It fits a Service of tens of thousands of pods in a few
/// MiB. Further addresses are dropped. `SeedIndex`, which combines all sources of bootstrap
/// addresses, keeps far fewer anyway.
pub(super) const ADDRESSES_MAX: usize = 65_536;

/// The addresses of each object, by name. Objects without addresses are not stored.
#[derive(Debug, Default)]
pub(super) struct AddressesByObject(BTreeMap<String, BTreeSet<SocketAddr>>);

impl AddressesByObject {
    /// Replaces an object's addresses and returns whether they changed. A deleted object has none.
    /// An object that would exceed the limit is treated as absent.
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
        let many: BTreeSet<_> = (0..ADDRESSES_MAX as u32).map(address).collect();
        let other: BTreeSet<_> = (1..=ADDRESSES_MAX as u32).map(address).collect();
        let one = BTreeSet::from([address(1)]);
        assert!(objects.set("a".into(), many));
        objects.set("b".into(), one.clone());
        assert_eq!(
            objects.address_count(),
            ADDRESSES_MAX,
            "no room for the second"
        );
        // An object's old addresses do not count against its new ones.
        assert!(objects.set("a".into(), other.clone()) && !objects.set("a".into(), other));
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
            let mut last = BTreeMap::new();
            for (name, numbers) in events {
                let before = objects.seeds();
                let changed =
                    objects.set(name.to_string(), numbers.iter().copied().map(address).collect());
                last.insert(name, numbers);
                prop_assert!(changed || before == objects.seeds());
                let expected: BTreeSet<_> = last.values().flatten().copied().map(address).collect();
                prop_assert_eq!(objects.seeds(), expected);
                prop_assert_eq!(
                    objects.address_count(),
                    last.values().map(BTreeSet::len).sum::<usize>()
                );
            }
        }
    }
}
