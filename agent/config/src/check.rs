//! Whether values fit each other and this host: what no single key can tell.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use darter_common::route;

use super::read::Reader;
use super::tree::Value;
use super::{host, scalar};

const ADVERTISE: &str = "node.advertise";

/// Where the agent listens; `None` where that is wrong already.
#[derive(Clone)]
pub(super) struct Listeners {
    pub(super) proxy: Option<SocketAddr>,
    pub(super) peer: Option<SocketAddr>,
    pub(super) gossip: Option<SocketAddr>,
    pub(super) admin: Option<SocketAddr>,
    /// Further mirrors.
    pub(super) mirrors: Vec<SocketAddr>,
    pub(super) endpoints: Option<SocketAddr>,
}

/// A socket that the agent opens: the key it comes from, whether it is TCP or UDP, where.
pub(super) type Opened = (&'static str, Protocol, SocketAddr);

/// What a port is a port of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Tcp,
    Udp,
}

impl Listeners {
    /// All sockets that are opened for these addresses. Peers are reached over both protocols.
    pub(super) fn opened(&self) -> Vec<Opened> {
        use Protocol::{Tcp, Udp};
        let all = [
            ("proxy.listen", Tcp, self.proxy),
            ("peer.listen", Udp, self.peer),
            ("peer.listen", Tcp, self.peer),
            ("gossip.listen", Udp, self.gossip),
            ("admin.listen", Tcp, self.admin),
            ("endpoints.listen", Tcp, self.endpoints),
        ];
        let mirrors = self
            .mirrors
            .iter()
            .map(|listen| ("registry_mirror.listeners", Tcp, Some(*listen)));
        all.into_iter()
            .chain(mirrors)
            .filter_map(|(key, protocol, listen)| Some((key, protocol, listen?)))
            .collect()
    }

    fn all_loopback(&self) -> Option<bool> {
        let all = [self.proxy?, self.peer?, self.gossip?, self.admin?];
        Some(all.iter().all(|listen| listen.ip().is_loopback()))
    }
}

/// Where a port for members listens. Where nothing is said and peers reach this host over IPv6 alone, that takes the place of IPv4.
pub(super) fn for_members(reader: &mut Reader<'_>, key: &'static str) -> Option<SocketAddr> {
    let listen = reader.value(key, scalar::listen)?;
    let v6 = match reader.node(ADVERTISE).map(|node| &node.value) {
        Some(Value::Scalar(advertised)) => {
            scalar::ip(advertised.trim()).is_ok_and(|ip| ip.is_ipv6())
        }
        _ => !reader.offline && has_v6_alone(),
    };
    Some(if v6 && !reader.given(key) {
        SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), listen.port())
    } else {
        listen
    })
}

/// Whether this host reaches other networks over IPv6 alone. It may have IPv4 for its own containers.
fn has_v6_alone() -> bool {
    route::leads_out() == [false, true]
}

/// Listeners are on this host's addresses and none takes another's port.
pub(super) fn listeners(reader: &mut Reader<'_>, listeners: &Listeners) {
    let opened = listeners.opened();
    for (at, (key, protocol, listen)) in opened.iter().enumerate() {
        let ip = listen.ip();
        let repeated = opened
            .iter()
            .take(at)
            .any(|(before, _, other)| before == key && other == listen);
        if !repeated && !ip.is_unspecified() && !is_own(reader, ip) {
            reader.problem(key, format!("{ip} is not an address of this host"));
        }
        let taken = opened
            .iter()
            .take(at)
            .find(|(_, other, before)| other == protocol && overlap(*before, *listen));
        if let Some((before, ..)) = taken {
            reader.problem(
                key,
                format!("port {} is taken by {before} already", listen.port()),
            );
        }
    }
}

/// Whether an address is one of the machine that the configuration is for. Every machine has loopback.
fn is_own(reader: &mut Reader<'_>, ip: IpAddr) -> bool {
    (reader.offline && ip.is_loopback()) || reader.skips(ip) || host::has(ip)
}

/// Whether two sockets of the same protocol get in each other's way. Port 0 is whatever is free.
fn overlap(a: SocketAddr, b: SocketAddr) -> bool {
    let covers = |any: SocketAddr, other: SocketAddr| {
        // The IPv6 wildcard takes IPv4 as well.
        any.ip().is_unspecified() && (any.is_ipv6() || other.is_ipv4())
    };
    a.port() == b.port() && a.port() != 0 && (a.ip() == b.ip() || covers(a, b) || covers(b, a))
}

/// The address that peers are told: the one that is given, or else found. `peers` is whether there will be any.
pub(super) fn advertise(
    reader: &mut Reader<'_>,
    listeners: &Listeners,
    peers: bool,
) -> Option<IpAddr> {
    if !reader.given(ADVERTISE) {
        return default_advertise(reader, listeners, peers);
    }
    let ip = reader.value(ADVERTISE, |text| match scalar::ip(text)? {
        // A common mistake: a member that is told 0.0.0.0 connects to itself.
        ip if ip.is_unspecified() || ip.is_multicast() || ip == Ipv4Addr::BROADCAST => {
            Err(format!("{ip} is an address that nobody can be reached at"))
        }
        ip => Ok(ip),
    })?;
    if !is_own(reader, ip) {
        reader.problem(ADVERTISE, format!("{ip} is not an address of this host"));
    } else if ip.is_loopback() && !listeners.all_loopback()? {
        reader.problem(
            ADVERTISE,
            format!("{ip} is loopback, which is allowed only if every listener is on loopback"),
        );
    } else {
        for (key, listen) in [
            ("peer.listen", listeners.peer?),
            ("gossip.listen", listeners.gossip?),
        ] {
            if !reaches(ip, listen) {
                let instead = if listen.ip().is_unspecified() {
                    Ipv6Addr::UNSPECIFIED.into()
                } else {
                    ip
                };
                let instead = SocketAddr::new(instead, listen.port());
                let message = format!(
                    "{ip} does not reach {key}, which is {listen}; {key} may be \"{instead}\""
                );
                reader.problem(ADVERTISE, message);
            }
        }
    }
    Some(ip)
}

/// Whether nothing in the configuration says at which address peers reach this host, and any that it has would do.
pub(super) fn finds_address(reader: &Reader<'_>, listeners: &Listeners) -> bool {
    let anywhere = |listen: Option<SocketAddr>| {
        listen
            .map(|listen| listen.ip())
            .filter(IpAddr::is_unspecified)
    };
    !reader.given(ADVERTISE)
        && anywhere(listeners.peer).is_some_and(|ip| anywhere(listeners.gossip) == Some(ip))
}

/// The address that the listeners name, or else the one that this host is known by elsewhere.
fn default_advertise(
    reader: &mut Reader<'_>,
    listeners: &Listeners,
    peers: bool,
) -> Option<IpAddr> {
    let reached = [
        ("peer.listen", listeners.peer?),
        ("gossip.listen", listeners.gossip?),
    ];
    let named = reached
        .iter()
        .map(|(_, listen)| listen.ip())
        .find(|ip| !ip.is_unspecified());
    let v6 = reached.iter().all(|(_, listen)| listen.is_ipv6());
    let v4 = reached
        .iter()
        .all(|(_, listen)| listen.is_ipv4() || listen.ip().is_unspecified());
    let ip = named.or_else(|| {
        if reader.offline {
            None
        } else {
            host::outward(v4, v6)
        }
    });
    if !peers || (reader.offline && ip.is_none()) {
        // Nobody is told, so anything will do.
        return Some(ip.unwrap_or(Ipv4Addr::LOCALHOST.into()));
    }
    if ip.is_none() && has_v6_alone() {
        // One of them was given, and the other one may go without.
        for (key, listen) in reached.into_iter().filter(|(_, listen)| listen.is_ipv4()) {
            let port = listen.port();
            reader.problem(
                key,
                format!(
                    "{listen} is IPv4, and this host has IPv6 alone; \"[::]:{port}\" takes both"
                ),
            );
        }
        return None;
    }
    let Some(ip) = ip else {
        reader.problem(
            ADVERTISE,
            "this host has no address that others could reach; name one",
        );
        return None;
    };
    if ip.is_loopback() && !listeners.all_loopback()? {
        reader.problem(
            "peer.listen",
            "loopback, so that no peer can reach it, while other listeners are not",
        );
    } else if let Some((key, listen)) = reached
        .into_iter()
        .find(|(_, listen)| !reaches(ip, *listen))
    {
        reader.problem(
            key,
            format!("{listen} is not reached at {ip}, the address that peers would be told"),
        );
    }
    Some(ip)
}

/// Whether packets to `ip` arrive at a socket bound to `listen`.
fn reaches(ip: IpAddr, listen: SocketAddr) -> bool {
    if listen.ip().is_unspecified() {
        ip.is_ipv4() || listen.is_ipv6()
    } else {
        listen.ip().to_canonical() == ip
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn wildcards_overlap() {
        for (a, b, expected) in [
            ("127.0.0.1:1", "127.0.0.1:1", true),
            ("127.0.0.1:1", "127.0.0.2:1", false),
            ("127.0.0.1:1", "127.0.0.1:2", false),
            ("0.0.0.0:1", "127.0.0.1:1", true),
            ("0.0.0.0:1", "[::1]:1", false),
            ("[::]:1", "127.0.0.1:1", true),
            ("[::]:1", "0.0.0.0:1", true),
            ("127.0.0.1:0", "127.0.0.1:0", false),
        ] {
            let (a, b) = (a.parse().unwrap(), b.parse().unwrap());
            assert_eq!(overlap(a, b), expected, "{a} {b}");
            assert_eq!(overlap(b, a), expected, "{b} {a}");
        }
    }

    #[test]
    fn listeners_are_reached_at_their_own_addresses() {
        for (ip, listen, expected) in [
            ("10.0.0.1", "0.0.0.0:1", true),
            ("10.0.0.1", "[::]:1", true),
            ("fd00::1", "[::]:1", true),
            ("fd00::1", "0.0.0.0:1", false),
            ("10.0.0.1", "10.0.0.1:1", true),
            ("10.0.0.1", "10.0.0.2:1", false),
        ] {
            assert_eq!(
                reaches(ip.parse().unwrap(), listen.parse().unwrap()),
                expected,
                "{ip} {listen}"
            );
        }
    }
}
