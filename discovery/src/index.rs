//! The bootstrap addresses of each source, and their union. A *source* is one configured way to
//! find addresses, such as a DNS name, and a *seed* in this crate is a bootstrap address. This
//! module does no IO and reads no clock.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

/// Limit on the bootstrap addresses per source. Joining takes only a handful, and a name with ten
/// thousand addresses must not make every agent contact them all. If a source has more, the index
/// keeps the numerically lowest addresses, so all agents choose nearly the same ones.
pub const SEEDS_PER_SOURCE_MAX: usize = 256;

/// Identifies a source by its position in the configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SourceId(pub usize);

/// The bootstrap addresses of every source.
#[derive(Debug)]
pub struct SeedIndex {
    own_addresses: BTreeSet<SocketAddr>,
    /// An agent that listens on loopback, as in a demo, may have peers on loopback too.
    listens_on_loopback: bool,
    sources: BTreeMap<SourceId, BTreeSet<SocketAddr>>,
    union: BTreeSet<SocketAddr>,
}

impl SeedIndex {
    /// Creates an empty index. It ignores `own_addresses`, which are this agent's. It also ignores
    /// loopback addresses, which point back at this host, unless one of `own_addresses` is on
    /// loopback.
    pub fn new(own_addresses: impl IntoIterator<Item = SocketAddr>) -> Self {
        let own_addresses: BTreeSet<_> = own_addresses.into_iter().map(canonical).collect();
        let listens_on_loopback = own_addresses.iter().any(|own| own.ip().is_loopback());
        Self {
            own_addresses,
            listens_on_loopback,
            sources: BTreeMap::new(),
            union: BTreeSet::new(),
        }
    }

    /// Replaces the addresses of `source`. Returns the new union if it changed.
    pub fn apply(
        &mut self,
        source: SourceId,
        seeds: impl IntoIterator<Item = SocketAddr>,
    ) -> Option<BTreeSet<SocketAddr>> {
        let usable: BTreeSet<_> = seeds
            .into_iter()
            .map(canonical)
            .filter(|seed| is_dialable(seed) && self.is_another_agent(seed))
            .collect();
        if usable.len() > SEEDS_PER_SOURCE_MAX {
            tracing::debug!(
                source = source.0,
                seeds = usable.len(),
                kept = SEEDS_PER_SOURCE_MAX,
                "a discovery source has more bootstrap addresses than the limit"
            );
        }
        self.sources.insert(
            source,
            usable.into_iter().take(SEEDS_PER_SOURCE_MAX).collect(),
        );
        let union: BTreeSet<_> = self.sources.values().flatten().copied().collect();
        if union == self.union {
            return None;
        }
        self.union = union;
        Some(self.union.clone())
    }

    /// Returns the union of all sources.
    #[must_use]
    pub fn seeds(&self) -> &BTreeSet<SocketAddr> {
        &self.union
    }

    /// Returns the addresses of the sources for which `include` returns `true`.
    pub(crate) fn addresses_of_sources(
        &self,
        include: impl Fn(&SourceId) -> bool,
    ) -> BTreeSet<SocketAddr> {
        let addresses = self
            .sources
            .iter()
            .filter(|(source, _)| include(source))
            .flat_map(|(_, seeds)| seeds);
        addresses.copied().collect()
    }

    /// Whether the address appears to belong to another agent.
    fn is_another_agent(&self, seed: &SocketAddr) -> bool {
        !self.own_addresses.contains(seed) && (self.listens_on_loopback || !seed.ip().is_loopback())
    }
}

/// Turns an IPv4-mapped IPv6 address, which a resolver may return, into an IPv4 address.
fn canonical(mut address: SocketAddr) -> SocketAddr {
    address.set_ip(address.ip().to_canonical());
    address
}

/// Whether the address can belong to a peer. Dialling 0.0.0.0 would reach this host.
fn is_dialable(address: &SocketAddr) -> bool {
    let is_broadcast = matches!(address.ip(), IpAddr::V4(ip) if ip.is_broadcast());
    address.port() != 0
        && !address.ip().is_unspecified()
        && !address.ip().is_multicast()
        && !is_broadcast
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::testing::seeds;
    use proptest::prelude::*;

    #[test]
    fn only_a_changed_union_is_reported() {
        let a = SourceId(0);
        let b = SourceId(1);
        let mut index = SeedIndex::new([]);
        assert_eq!(index.apply(a, []), None);
        assert_eq!(
            index.apply(a, seeds(&["10.0.0.1:8002"])),
            Some(seeds(&["10.0.0.1:8002"]))
        );
        assert_eq!(index.apply(b, seeds(&["10.0.0.1:8002"])), None);
        assert_eq!(index.apply(a, []), None, "`b` still lists the address");
        assert_eq!(
            index.apply(b, seeds(&["10.0.0.2:8002"])),
            Some(seeds(&["10.0.0.2:8002"]))
        );
        assert_eq!(index.union, seeds(&["10.0.0.2:8002"]));
    }

    #[test]
    fn own_and_impossible_addresses_never_count() {
        let own = [
            "10.0.0.1:8002".parse().unwrap(),
            "[fd00::1]:8002".parse().unwrap(),
        ];
        let mut index = SeedIndex::new(own);
        let listed = seeds(&[
            "10.0.0.1:8002",
            "[::ffff:10.0.0.1]:8002",
            "[fd00::1]:8002",
            "0.0.0.0:8002",
            "[::]:8002",
            "224.0.0.1:8002",
            "255.255.255.255:8002",
            "10.0.0.2:0",
        ]);
        assert_eq!(index.apply(SourceId(0), listed), None);
        // Another port on the same host is another agent.
        assert_eq!(
            index.apply(SourceId(0), seeds(&["10.0.0.1:8003"])),
            Some(seeds(&["10.0.0.1:8003"]))
        );
    }

    #[test]
    fn loopback_counts_for_agents_on_loopback_only() {
        let listed = [
            "127.0.0.1:8002",
            "[::1]:8002",
            "[::ffff:127.0.0.1]:8003",
            "127.0.0.9:8002",
        ];
        let mut index = SeedIndex::new(["10.0.0.1:8002".parse().unwrap()]);
        assert_eq!(index.apply(SourceId(0), seeds(&listed)), None);
        let mut index = SeedIndex::new(["127.0.0.1:8002".parse().unwrap()]);
        let others = seeds(&["[::1]:8002", "127.0.0.1:8003", "127.0.0.9:8002"]);
        assert_eq!(index.apply(SourceId(0), seeds(&listed)), Some(others));
    }

    #[test]
    fn a_source_is_bounded() {
        let mut index = SeedIndex::new([]);
        let many = (1..2000u16).map(|port| SocketAddr::from(([10, 0, 0, 1], port)));
        assert_eq!(
            index.apply(SourceId(0), many).unwrap().len(),
            SEEDS_PER_SOURCE_MAX
        );
    }

    proptest! {
        /// The union always consists of each source's latest update, minus the agent's own
        /// addresses. A change is reported exactly when there is one.
        #[test]
        fn the_union_reflects_each_latest_update(
            updates in prop::collection::vec(
                (0..4usize, prop::collection::btree_set(1..12u16, 0..6)),
                0..40,
            ),
        ) {
            let address = |port: u16| SocketAddr::from(([10, 0, 0, 1], port));
            let own = address(7);
            let mut index = SeedIndex::new([own]);
            let mut latest_ports: BTreeMap<usize, BTreeSet<u16>> = BTreeMap::new();
            let mut published = BTreeSet::new();
            for (source, ports) in updates {
                latest_ports.insert(source, ports.clone());
                let expected: BTreeSet<_> =
                    latest_ports.values().flatten()
                        .map(|port| address(*port)).filter(|seed| *seed != own).collect();
                match index.apply(SourceId(source), ports.into_iter().map(address)) {
                    Some(union) => { prop_assert_ne!(&union, &published); published = union; }
                    None => prop_assert_eq!(&expected, &published),
                }
                prop_assert_eq!(&index.union, &expected);
                prop_assert_eq!(&published, &expected);
            }
        }
    }
}
