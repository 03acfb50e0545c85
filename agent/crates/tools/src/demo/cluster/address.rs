//! Assigns loopback addresses to a registry and its agents, so that each can use the default ports.
//!
//! On Linux, all of 127.0.0.0/8 is local. On hosts with only 127.0.0.1, the registry and the agents
//! share that address and use free ports.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::atomic::{AtomicU8, Ordering};

/// The ports of an agent with its own address.
const PROXY_PORT: u16 = 65_001;
const PEER_PORT: u16 = 15_001;
const GOSSIP_PORT: u16 = 8002;
const ADMIN_PORT: u16 = 15_003;

/// The /24 networks in 127.77.0.0/16, one for each concurrent cluster.
const NETWORKS: std::ops::RangeInclusive<u8> = 0..=255;

/// A cluster claims a network by listening on this port at the registry's address.
const CLAIM_PORT: u16 = PROXY_PORT;

/// The attempts to find a port that is free for both TCP and UDP.
const PORT_TRIES: usize = 100;

/// An address range reserved for one cluster on this machine.
#[derive(Debug)]
pub struct Subnet {
    /// The third octet, or `None` if no range could be claimed and the cluster uses 127.0.0.1.
    network: Option<u8>,
    /// The listener on [`CLAIM_PORT`] that reserves the range until it is dropped.
    _claim: Option<TcpListener>,
}

/// An agent's listen addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Addresses {
    /// For container runtimes.
    pub proxy: SocketAddr,
    /// For pieces and calls to a blob's home, over UDP and TCP.
    pub peer: SocketAddr,
    /// For gossip, over UDP.
    pub gossip: SocketAddr,
    /// For health and metrics.
    pub admin: SocketAddr,
}

impl Subnet {
    /// Claims a free range.
    ///
    /// # Errors
    /// Fails on an unexpected socket error. If all ranges are taken, it falls back to 127.0.0.1.
    pub fn claim() -> io::Result<Self> {
        // The ranges are used in turn, so that late packets of one cluster do not reach the next.
        static NEXT: AtomicU8 = AtomicU8::new(0);
        for network in NETWORKS.map(|_| NEXT.fetch_add(1, Ordering::Relaxed)) {
            match TcpListener::bind((loopback_address(Some(network), 1), CLAIM_PORT)) {
                Ok(claim) => {
                    return Ok(Self {
                        network: Some(network),
                        _claim: Some(claim),
                    });
                }
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
                Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {
                    return Ok(Self {
                        network: None,
                        _claim: None,
                    });
                }
                Err(error) => return Err(error),
            }
        }
        // No range was free, perhaps because another process listens on `CLAIM_PORT` on all
        // addresses.
        Ok(Self {
            network: None,
            _claim: None,
        })
    }

    /// Returns the address for the registry.
    #[must_use]
    pub fn registry_ip(&self) -> IpAddr {
        loopback_address(self.network, 1)
    }

    /// Returns addresses for up to 253 agents, preferring the default ports. The registry's port is
    /// excluded, because an agent refuses to connect to a local address with one of its own port
    /// numbers.
    pub(super) fn agent_addresses(
        &self,
        count: usize,
        registry_port: u16,
    ) -> io::Result<Vec<Addresses>> {
        let mut taken = BTreeSet::new();
        // The last octet 1 is the registry's.
        let last_octets = 2..=u8::MAX - 1;
        last_octets
            .take(count)
            .map(|last| {
                Addresses::choose(
                    loopback_address(self.network, last),
                    registry_port,
                    &mut taken,
                )
            })
            .collect()
    }
}

/// Returns the address with the `last` octet in a cluster's network, or 127.0.0.1 without one.
fn loopback_address(network: Option<u8>, last: u8) -> IpAddr {
    match network {
        Some(network) => Ipv4Addr::new(127, 77, network, last).into(),
        None => Ipv4Addr::LOCALHOST.into(),
    }
}

impl Addresses {
    fn choose(
        ip: IpAddr,
        registry_port: u16,
        taken: &mut BTreeSet<SocketAddr>,
    ) -> io::Result<Self> {
        Ok(Self {
            proxy: find_free_port(ip, PROXY_PORT, registry_port, taken)?,
            peer: find_free_port(ip, PEER_PORT, registry_port, taken)?,
            gossip: find_free_port(ip, GOSSIP_PORT, registry_port, taken)?,
            admin: find_free_port(ip, ADMIN_PORT, registry_port, taken)?,
        })
    }
}

/// Finds a port on `ip` that is free for TCP and UDP, is not `registry_port` and is not in `taken`,
/// and adds it to `taken`. The port is not reserved, so the agent may still report a conflict.
fn find_free_port(
    ip: IpAddr,
    preferred: u16,
    registry_port: u16,
    taken: &mut BTreeSet<SocketAddr>,
) -> io::Result<SocketAddr> {
    let mut failure = io::Error::from(io::ErrorKind::AddrInUse);
    // Port 0 lets the system choose a port that is free for TCP.
    let ports = std::iter::once(preferred).chain(std::iter::repeat_n(0, PORT_TRIES));
    for port in ports {
        let opened = TcpListener::bind((ip, port)).and_then(|listener| {
            let address = listener.local_addr()?;
            UdpSocket::bind(address).map(|_| address)
        });
        match opened {
            Ok(address) if address.port() != registry_port && taken.insert(address) => {
                return Ok(address);
            }
            Ok(_) => {}
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn two_clusters_have_nothing_in_common() {
        let one = Subnet::claim().unwrap();
        let other = Subnet::claim().unwrap();
        let all: Vec<Addresses> = [
            one.agent_addresses(5, 0).unwrap(),
            other.agent_addresses(5, 0).unwrap(),
        ]
        .concat();
        let sockets = all
            .iter()
            .flat_map(|own| [own.proxy, own.peer, own.gossip, own.admin]);
        assert_eq!(sockets.clone().collect::<BTreeSet<_>>().len(), 40);
        assert!(
            sockets
                .clone()
                .all(|socket| socket.ip().is_loopback() && socket.port() != 0)
        );
        if one.network.is_some() && other.network.is_some() {
            assert_ne!(one.registry_ip(), other.registry_ip());
        }
    }

    #[test]
    fn all_agents_fit_on_one_address() {
        let subnet = Subnet {
            network: None,
            _claim: None,
        };
        let all = subnet.agent_addresses(10, 0).unwrap();
        let sockets: BTreeSet<_> = all
            .iter()
            .flat_map(|own| [own.proxy, own.peer, own.gossip, own.admin])
            .collect();
        assert_eq!(sockets.len(), 40);
        assert!(
            sockets
                .iter()
                .all(|socket| socket.ip() == Ipv4Addr::LOCALHOST)
        );
    }

    #[test]
    fn a_port_that_is_taken_is_replaced() {
        let ip = IpAddr::from(Ipv4Addr::LOCALHOST);
        let udp = UdpSocket::bind((ip, 0)).unwrap();
        let address = udp.local_addr().unwrap();
        assert_ne!(
            find_free_port(ip, address.port(), 0, &mut BTreeSet::new()).unwrap(),
            address
        );
    }
}
