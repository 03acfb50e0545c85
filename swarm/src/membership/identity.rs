//! Member identities: `SwimIdentity` for the gossip protocol SWIM, which the `foca` crate
//! implements, and `Member` for the rest of the agent.
//!
//! A [`SwimIdentity`] takes about 35 bytes in the postcard encoding. The number of identities that
//! fit in a packet determines how fast a cluster converges. So an identity has neither the node's
//! name nor its zone's label, which peers exchange directly.
//!
//! Gossip accepts any identity from a sender that has the cluster's secret. A member proves that it
//! owns the key behind its id only when it connects to a peer, or a peer connects to it.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use darter_tracker::{NodeId, Role};
use serde::{Deserialize, Serialize};

/// A live member of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Member {
    /// The hash of its public key. It changes when the agent restarts.
    pub id: NodeId,
    /// Its gossip address.
    pub gossip_address: SocketAddr,
    /// Its address for peer connections, on the same host as `gossip_address`.
    pub peer_address: SocketAddr,
    /// A number that grows when the agent starts, rejoins or moves to another zone. If two
    /// identities claim one gossip address, the higher epoch wins.
    pub epoch: u64,
    /// Whether it is a seed or an ordinary node.
    pub role: Role,
    /// A hash of its zone's label, the setting `node.zone`. 0 means no zone.
    pub zone: u16,
}

/// The cluster as one member sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Roster {
    /// This member.
    pub me: Member,
    /// The other live members.
    pub other_members: BTreeMap<NodeId, Member>,
}

/// A member's SWIM identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "WireIdentity", into = "WireIdentity")]
pub(super) struct SwimIdentity {
    ip: IpAddr,
    gossip_port: u16,
    peer_port: u16,
    pub(super) epoch: u64,
    role: Role,
    zone: u16,
    pub(super) node: NodeId,
}

/// The fields of `SwimIdentity`, in the same order.
type WireIdentity = (IpAddr, u16, u16, u64, Role, u16, NodeId);

impl SwimIdentity {
    pub(super) fn from_member(member: &Member) -> Self {
        Self {
            ip: member.gossip_address.ip().to_canonical(),
            gossip_port: member.gossip_address.port(),
            peer_port: member.peer_address.port(),
            epoch: member.epoch,
            role: member.role,
            zone: member.zone,
            node: member.id,
        }
    }

    /// Returns a placeholder for the unknown member at `gossip_address`, to which this member sends
    /// its request to join.
    pub(super) fn address_only(gossip_address: SocketAddr) -> Self {
        let ip = gossip_address.ip().to_canonical();
        // No member has this id, since an id is the hash of a public key.
        let node = NodeId::from_bytes([0; NodeId::BYTES]);
        Self {
            ip,
            gossip_port: gossip_address.port(),
            peer_port: 0,
            epoch: 0,
            role: Role::Node,
            zone: 0,
            node,
        }
    }

    /// Whether this is a placeholder from `address_only`.
    pub(super) fn is_address_only(&self) -> bool {
        self.node == NodeId::from_bytes([0; NodeId::BYTES])
    }

    pub(super) fn member(&self) -> Member {
        Member {
            id: self.node,
            gossip_address: SocketAddr::new(self.ip, self.gossip_port),
            peer_address: SocketAddr::new(self.ip, self.peer_port),
            epoch: self.epoch,
            role: self.role,
            zone: self.zone,
        }
    }
}

impl foca::Identity for SwimIdentity {
    type Addr = SocketAddr;

    /// `foca` asks for a new identity with which to rejoin after this member was declared down. It
    /// gets none. [`super::Membership`] chooses the next epoch itself, because the choice depends
    /// on the epochs of other identities at this member's address, and on this member's earlier
    /// changes of epoch.
    fn renew(&self) -> Option<Self> {
        None
    }

    fn addr(&self) -> SocketAddr {
        SocketAddr::new(self.ip, self.gossip_port)
    }

    /// The higher epoch wins. The other fields only break ties, so that all members agree.
    fn win_addr_conflict(&self, other: &Self) -> bool {
        let rank = |identity: &Self| {
            (
                identity.epoch,
                identity.node,
                identity.peer_port,
                identity.zone,
                identity.role,
            )
        };
        rank(self) > rank(other)
    }
}

impl TryFrom<WireIdentity> for SwimIdentity {
    type Error = &'static str;

    /// Rejects an IP address that does not belong to a single host, and the gossip port 0.
    fn try_from(
        (ip, gossip_port, peer_port, epoch, role, zone, node): WireIdentity,
    ) -> Result<Self, Self::Error> {
        let ip = ip.to_canonical();
        if ip.is_unspecified() || ip.is_multicast() || ip == Ipv4Addr::BROADCAST || gossip_port == 0
        {
            return Err("a member must have a unicast address");
        }
        Ok(Self {
            ip,
            gossip_port,
            peer_port,
            epoch,
            role,
            zone,
            node,
        })
    }
}

impl From<SwimIdentity> for WireIdentity {
    fn from(identity: SwimIdentity) -> Self {
        (
            identity.ip,
            identity.gossip_port,
            identity.peer_port,
            identity.epoch,
            identity.role,
            identity.zone,
            identity.node,
        )
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use foca::Identity as _;

    fn member() -> Member {
        Member {
            id: NodeId::from_bytes([7; 16]),
            gossip_address: "10.1.2.3:8002".parse().unwrap(),
            peer_address: "10.1.2.3:15001".parse().unwrap(),
            epoch: 1_800_000_000,
            role: Role::Seed,
            zone: 300,
        }
    }

    #[test]
    fn an_identity_is_small_and_round_trips() {
        let identity = SwimIdentity::from_member(&member());
        let bytes = postcard::to_vec(&identity).unwrap();
        assert!(bytes.len() <= 40, "{} bytes", bytes.len());
        assert_eq!(
            postcard::from_bytes::<SwimIdentity>(&bytes)
                .unwrap()
                .member(),
            member()
        );
    }

    #[test]
    fn non_unicast_addresses_are_rejected() {
        for ip in [
            "0.0.0.0",
            "255.255.255.255",
            "224.0.0.1",
            "::",
            "ff02::1",
            "::ffff:0.0.0.0",
        ] {
            let gossip_port = 1;
            let peer_port = 1;
            let epoch = 1;
            let zone = 0;
            let wire: WireIdentity = (
                ip.parse().unwrap(),
                gossip_port,
                peer_port,
                epoch,
                Role::Node,
                zone,
                NodeId::from_bytes([0; 16]),
            );
            let bytes = postcard::to_vec(&wire).unwrap();
            assert!(
                postcard::from_bytes::<SwimIdentity>(&bytes).is_err(),
                "{ip}"
            );
        }
    }

    #[test]
    fn exactly_one_of_two_identities_wins_an_address() {
        let old = SwimIdentity::from_member(&member());
        let new = SwimIdentity {
            epoch: old.epoch + 1,
            node: NodeId::from_bytes([0; 16]),
            ..old
        };
        let same_epoch_higher_id = SwimIdentity {
            node: NodeId::from_bytes([8; 16]),
            ..old
        };
        for (winner, loser) in [
            (new, old),
            (same_epoch_higher_id, old),
            (new, same_epoch_higher_id),
        ] {
            assert!(winner.win_addr_conflict(&loser) && !loser.win_addr_conflict(&winner));
        }
        assert!(!old.win_addr_conflict(&old));
    }
}
