//! The seeds of a set of objects that come and go one by one. Pure; it does not know what the objects are.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// Addresses kept of all objects together: room for a service of tens of thousands, in some MiB. More are not taken; the
/// index keeps far fewer of them anyway.
pub(super) const ADDRESSES_MAX: usize = 65_536;

/// What every object says, by its name. Objects that say nothing take no room.
#[derive(Debug, Default)]
pub(super) struct Objects(BTreeMap<String, BTreeSet<SocketAddr>>);

impl Objects {
    /// Takes what an object says now, in place of what it said before; one that is gone says nothing, and one for which there is no
    /// room counts as if it was not there. Returns whether it is news.
    pub(super) fn set(&mut self, name: String, seeds: BTreeSet<SocketAddr>) -> bool {
        let before = self.0.remove(&name).unwrap_or_default();
        let news = before != seeds;
        if !seeds.is_empty() && self.addresses() + seeds.len() <= ADDRESSES_MAX {
            self.0.insert(name, seeds);
        }
        news
    }

    /// How many addresses all objects have together; one that two of them have counts twice.
    pub(super) fn addresses(&self) -> usize {
        self.0.values().map(BTreeSet::len).sum()
    }

    /// The seeds of all objects.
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
    fn addresses_are_bounded_and_room_comes_back() {
        let mut objects = Objects::default();
        let many: BTreeSet<_> = (0..ADDRESSES_MAX as u32).map(address).collect();
        let other: BTreeSet<_> = (1..=ADDRESSES_MAX as u32).map(address).collect();
        let one = BTreeSet::from([address(1)]);
        assert!(objects.set("a".into(), many));
        objects.set("b".into(), one.clone());
        assert_eq!(objects.addresses(), ADDRESSES_MAX, "no room for the second");
        // An object that changes is not in its own way.
        assert!(objects.set("a".into(), other.clone()) && !objects.set("a".into(), other));
        assert_eq!(objects.addresses(), ADDRESSES_MAX);
        assert!(
            objects.set("a".into(), BTreeSet::new()) && !objects.set("a".into(), BTreeSet::new())
        );
        assert!(objects.set("b".into(), one));
        assert_eq!(objects.seeds(), BTreeSet::from([address(1)]));
    }

    proptest! {
        /// The seeds are those of the last word of every object that is there.
        #[test]
        fn seeds_are_of_last_words(
            events in prop::collection::vec((0..4u8, prop::collection::btree_set(0..9u32, 0..5)), 0..40),
        ) {
            let mut objects = Objects::default();
            let mut last = BTreeMap::new();
            for (name, said) in events {
                let before = objects.seeds();
                let news = objects.set(name.to_string(), said.iter().copied().map(address).collect());
                last.insert(name, said);
                prop_assert!(news || before == objects.seeds());
                let expected: BTreeSet<_> = last.values().flatten().copied().map(address).collect();
                prop_assert_eq!(objects.seeds(), expected);
                prop_assert_eq!(objects.addresses(), last.values().map(BTreeSet::len).sum::<usize>());
            }
        }
    }
}
