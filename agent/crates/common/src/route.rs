//! Finds this host's *source addresses*: those from which its packets to a given destination are
//! sent. No packets are sent: connecting a UDP socket only looks up a route in the kernel's routing
//! table. A *local* address is one that is assigned to this host.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// Destinations that stand for the networks to which this host is not attached. They are
/// documentation addresses (RFC 5737, RFC 3849), so even a stray packet reaches no host.
const REMOTE_TARGETS: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];

/// The port to which the UDP socket is connected. Any port except 0 would work.
const ARBITRARY_PORT: u16 = 9;

/// Returns the source address for `destination`, or `None` without a route. For a local address,
/// that is usually the address itself.
#[must_use]
pub fn source_address(destination: IpAddr) -> Option<IpAddr> {
    let unspecified: IpAddr = if destination.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((unspecified, 0)).ok()?;
    socket
        .connect(SocketAddr::new(destination, ARBITRARY_PORT))
        .ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Returns the source address for `target`, if other hosts can reply to that source address.
///
/// If `target` is a local address, the kernel gives `target` itself as the source. But `target` may
/// be a floating IP, which can move to another host, or the address of a Kubernetes Service, which
/// other hosts have too. So the route to an address adjacent to `target` is looked up instead. That
/// route's source address is this host's own.
#[must_use]
pub fn routable_source_address(target: IpAddr) -> Option<IpAddr> {
    let source = source_address(target)?;
    let source = if source == target {
        let source_unless_local =
            |adjacent| source_address(adjacent).filter(|source| *source != adjacent);
        adjacent_addresses(target)
            .into_iter()
            .find_map(source_unless_local)?
    } else {
        source
    };
    is_routable(source).then_some(source)
}

/// Returns whether other hosts can use the local address `ip` to reach this host.
#[must_use]
pub fn is_routable(ip: IpAddr) -> bool {
    let link_local = matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    !ip.is_loopback() && !ip.is_unspecified() && !link_local
}

/// Guesses the address at which other hosts reach this one: the source address for one of the
/// `REMOTE_TARGETS`, or else for one of the `fallback_targets`. Within each of these two lists,
/// IPv4 is tried before IPv6.
#[must_use]
pub fn outward_address(allows_v4: bool, allows_v6: bool) -> Option<IpAddr> {
    let is_allowed = |ip: &IpAddr| if ip.is_ipv4() { allows_v4 } else { allows_v6 };
    let mut sources = REMOTE_TARGETS
        .into_iter()
        .chain(fallback_targets())
        .filter(is_allowed)
        .filter_map(source_address);
    sources.find(|ip| is_routable(*ip))
}

/// Returns whether this host has a route to the networks to which it is not attached, for IPv4 and
/// for IPv6.
#[must_use]
pub fn has_route_out_v4_v6() -> [bool; 2] {
    REMOTE_TARGETS.map(|target| source_address(target).is_some_and(is_routable))
}

/// Returns destinations to try on a host without a default route: one for each IPv4 route that it
/// does have, and this host's own IPv6 addresses.
fn fallback_targets() -> Vec<IpAddr> {
    let v4_routes = procfs::net::route().unwrap_or_default();
    let v4_targets = v4_routes
        .iter()
        .filter(|route| !route.destination.is_unspecified())
        // The network's first host. For a route to one address, this may be the next address.
        .map(|route| IpAddr::V4(Ipv4Addr::from_bits(route.destination.to_bits() | 1)));
    // procfs does not read this table.
    let v6_addresses = std::fs::read_to_string("/proc/net/if_inet6").unwrap_or_default();
    let v6_targets = v6_addresses.lines().filter_map(parse_address_v6);
    v4_targets.chain(v6_targets.map(IpAddr::V6)).collect()
}

/// Parses a line of the kernel's table of IPv6 addresses.
fn parse_address_v6(line: &str) -> Option<Ipv6Addr> {
    u128::from_str_radix(line.split_whitespace().next()?, 16)
        .ok()
        .map(Ipv6Addr::from)
}

/// Returns the two addresses that differ from `ip` in one of its two lowest bits. In a subnet of
/// eight or more addresses, at least one of them is neither the network address nor the broadcast
/// address of `ip`'s subnet.
fn adjacent_addresses(ip: IpAddr) -> [IpAddr; 2] {
    [1, 2].map(|bit_mask| match ip {
        IpAddr::V4(ip) => Ipv4Addr::from(u32::from(ip) ^ bit_mask).into(),
        IpAddr::V6(ip) => Ipv6Addr::from(u128::from(ip) ^ u128::from(bit_mask)).into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_is_its_own_source_and_not_routable() {
        let loopback = IpAddr::from([127, 0, 0, 1]);
        assert_eq!(source_address(loopback), Some(loopback));
        assert_eq!(routable_source_address(loopback), None);
        assert!(!is_routable(loopback) && is_routable([10, 0, 0, 1].into()));
    }

    #[test]
    fn one_adjacent_address_is_neither_the_network_nor_the_broadcast_address() {
        for last_octet in [1, 2, 253, 254] {
            let adjacent = adjacent_addresses([10, 0, 0, last_octet].into());
            assert!(
                adjacent
                    .iter()
                    .any(|ip| ![IpAddr::from([10, 0, 0, 0]), [10, 0, 0, 255].into()].contains(ip)),
                "{last_octet}"
            );
        }
    }

    #[test]
    fn the_table_of_ipv6_addresses_is_read() {
        assert_eq!(
            parse_address_v6("fd000000000000000000000000000002 02 40 00 80 eth0"),
            Some("fd00::2".parse().unwrap_or(Ipv6Addr::UNSPECIFIED))
        );
    }
}
