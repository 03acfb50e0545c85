//! Assigns loopback addresses to the registry and the agents of a demo cluster, so that each can
//! use the default ports.
//!
//! On Linux, all of 127.0.0.0/8 is local. On hosts with only 127.0.0.1, the registry and the agents
//! share that address. An agent then gets any free port in place of a default port that is taken.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::atomic::{AtomicU8, Ordering};

// The default ports. An agent gets them if they are free at its address.
const PROXY_PORT: u16 = 65_001;
const PEER_PORT: u16 = 15_001;
const GOSSIP_PORT: u16 = 8002;
const ADMIN_PORT: u16 = 15_003;

/// The number of /24 subnets in 127.77.0.0/16. Each concurrent cluster gets one subnet.
const SUBNET_COUNT: usize = 256;

/// A cluster claims a subnet by listening on this port at the registry's address.
const CLAIM_PORT: u16 = PROXY_PORT;

/// The last octet of the registry's address. Those of the agents follow it.
const REGISTRY_LAST_OCTET: u8 = 1;

/// The number of attempts to find a port that is free for both TCP and UDP.
const PORT_TRIES: usize = 100;

/// A subnet that is reserved for one cluster on this machine.
#[derive(Debug)]
pub struct Subnet {
    /// `None` if no subnet could be claimed and the cluster uses 127.0.0.1.
    third_octet: Option<u8>,
    /// The listener on [`CLAIM_PORT`] that reserves the subnet until it is dropped.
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
    /// Claims a free subnet.
    ///
    /// # Errors
    /// Fails on an unexpected socket error. It is no error if all subnets are taken: the cluster
    /// then uses 127.0.0.1.
    pub fn claim() -> io::Result<Self> {
        // Each process uses the subnets in rotation, so that late packets of one of its clusters do
        // not reach its next cluster.
        static NEXT: AtomicU8 = AtomicU8::new(0);
        for _ in 0..SUBNET_COUNT {
            let third_octet = NEXT.fetch_add(1, Ordering::Relaxed);
            match TcpListener::bind((
                loopback_address(Some(third_octet), REGISTRY_LAST_OCTET),
                CLAIM_PORT,
            )) {
                Ok(claim) => {
                    return Ok(Self {
                        third_octet: Some(third_octet),
                        _claim: Some(claim),
                    });
                }
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
                // This host has only 127.0.0.1.
                Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {
                    return Ok(Self {
                        third_octet: None,
                        _claim: None,
                    });
                }
                Err(error) => return Err(error),
            }
        }
        // No subnet was free, perhaps because another process listens on `CLAIM_PORT` on all
        // addresses.
        Ok(Self {
            third_octet: None,
            _claim: None,
        })
    }

    /// Returns the address for the registry.
    #[must_use]
    pub fn registry_ip(&self) -> IpAddr {
        loopback_address(self.third_octet, REGISTRY_LAST_OCTET)
    }

    /// Returns addresses for `count` agents, but at most for 253, and prefers the default ports. No
    /// agent gets the registry's port number, because without a subnet the agents share the
    /// registry's IP address.
    pub(super) fn agent_addresses(
        &self,
        count: usize,
        registry_port: u16,
    ) -> io::Result<Vec<Addresses>> {
        let mut taken = BTreeSet::new();
        let last_octets = REGISTRY_LAST_OCTET + 1..=u8::MAX - 1;
        last_octets
            .take(count)
            .map(|last_octet| {
                Addresses::choose(
                    loopback_address(self.third_octet, last_octet),
                    registry_port,
                    &mut taken,
                )
            })
            .collect()
    }
}

/// Returns an address in a cluster's subnet, or 127.0.0.1 if the cluster has no subnet.
fn loopback_address(third_octet: Option<u8>, last_octet: u8) -> IpAddr {
    match third_octet {
        Some(third_octet) => Ipv4Addr::new(127, 77, third_octet, last_octet).into(),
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
/// and adds it to `taken`. The port is not reserved, so another process may still take it before
/// the agent binds it.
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

    /// No socket gets the port 0, so as the registry's port it excludes none.
    const NO_REGISTRY_PORT: u16 = 0;

    const SOCKETS_PER_AGENT: usize = 4;

    #[test]
    fn two_clusters_share_no_socket_address() {
        let one = Subnet::claim().unwrap();
        let other = Subnet::claim().unwrap();
        let agents: Vec<Addresses> = [
            one.agent_addresses(5, NO_REGISTRY_PORT).unwrap(),
            other.agent_addresses(5, NO_REGISTRY_PORT).unwrap(),
        ]
        .concat();
        let sockets = agents
            .iter()
            .flat_map(|agent| [agent.proxy, agent.peer, agent.gossip, agent.admin]);
        assert_eq!(
            sockets.clone().collect::<BTreeSet<_>>().len(),
            10 * SOCKETS_PER_AGENT
        );
        assert!(
            sockets
                .clone()
                .all(|socket| socket.ip().is_loopback() && socket.port() != 0)
        );
        if one.third_octet.is_some() && other.third_octet.is_some() {
            assert_ne!(one.registry_ip(), other.registry_ip());
        }
    }

    #[test]
    fn all_agents_fit_on_one_address() {
        let subnet = Subnet {
            third_octet: None,
            _claim: None,
        };
        let agents = subnet.agent_addresses(10, NO_REGISTRY_PORT).unwrap();
        let sockets: BTreeSet<_> = agents
            .iter()
            .flat_map(|agent| [agent.proxy, agent.peer, agent.gossip, agent.admin])
            .collect();
        assert_eq!(sockets.len(), 10 * SOCKETS_PER_AGENT);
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
            find_free_port(ip, address.port(), NO_REGISTRY_PORT, &mut BTreeSet::new()).unwrap(),
            address
        );
    }
}
