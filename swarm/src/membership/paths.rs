//! Reachability across address families.
//!
//! A member advertises one address, and this host may support only the other family. The member is
//! then contacted at the source address of its datagrams, or not at all. A host must not declare a
//! member dead if it has no means to contact it.
//!
//! Firewalls and broken links are not handled here. They are indistinguishable from death.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use foca::{Codec as _, Header, Message, PostcardCodec};

use super::identity::{Member, SwimIdentity};
use super::limits::MEMBERS_MAX;
use super::seal::DropReason;

/// The address families that this host can use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AddressFamilies {
    /// IPv4.
    pub v4: bool,
    /// IPv6.
    pub v6: bool,
}

impl AddressFamilies {
    /// A dual-stack host.
    pub const BOTH: Self = Self { v4: true, v6: true };

    /// Whether `ip` belongs to one of these families.
    #[must_use]
    pub fn contains(self, ip: IpAddr) -> bool {
        if ip.is_ipv4() { self.v4 } else { self.v6 }
    }
}

/// The addresses at which this host can contact members.
pub(super) struct ReachableAddresses {
    pub(super) families: AddressFamilies,
    /// Maps an advertised address, of a family that this host lacks, to the source address of that
    /// member's datagrams.
    source_addresses: BTreeMap<SocketAddr, SocketAddr>,
}

impl ReachableAddresses {
    pub(super) fn new() -> Self {
        Self {
            families: AddressFamilies::BOTH,
            source_addresses: BTreeMap::new(),
        }
    }

    /// Records that the member advertising `address` sent a datagram from `from`.
    pub(super) fn record_source(&mut self, address: SocketAddr, from: SocketAddr) {
        if !self.families.contains(address.ip()) {
            if self.source_addresses.len() >= MEMBERS_MAX {
                // Live members are soon seen again.
                self.source_addresses.clear();
            }
            self.source_addresses.insert(address, from);
        }
    }

    /// Whether the member advertising `address` can be contacted.
    pub(super) fn can_reach(&self, address: SocketAddr) -> bool {
        self.families.contains(address.ip()) || self.source_addresses.contains_key(&address)
    }

    /// The destination for datagrams to the member advertising `address`.
    pub(super) fn destination(&self, address: SocketAddr) -> SocketAddr {
        match self.source_addresses.get(&address) {
            Some(source) if !self.families.contains(address.ip()) => *source,
            _ => address,
        }
    }

    /// Returns `member` with the addresses at which this host reaches it: `gossip` for datagrams,
    /// and `peer_address` for connections.
    pub(super) fn with_reachable_addresses(&self, member: &Member) -> Member {
        let gossip = self.destination(member.gossip_address);
        Member {
            gossip_address: gossip,
            peer_address: SocketAddr::new(gossip.ip(), member.peer_address.port()),
            ..*member
        }
    }
}

/// Filters a SWIM message so that it lists only the members that `keep` accepts.
///
/// # Errors
/// Fails if the message is malformed.
pub(super) fn retain_members(
    message: &[u8],
    keep: impl Fn(&SwimIdentity) -> bool,
) -> Result<Vec<u8>, DropReason> {
    let mut rest = message;
    let header: Header<SwimIdentity> = PostcardCodec
        .decode_header(&mut rest)
        .map_err(|_| DropReason::Malformed)?;
    // After its header, a foca message may have a 16-bit count, that many members, and broadcasts.
    let head = message.len() - rest.len();
    let Some((count, mut rest)) = rest.split_first_chunk() else {
        return Ok(message.to_vec());
    };
    // This kind of message has only broadcasts, so those two bytes are no count of members.
    if header.message == Message::Broadcast {
        return Ok(message.to_vec());
    }
    let mut members = 0_u16;
    let mut encoded = Vec::new();
    for _ in 0..u16::from_be_bytes(*count) {
        let before = rest;
        let member = PostcardCodec
            .decode_member(&mut rest)
            .map_err(|_| DropReason::Malformed)?;
        if keep(member.id()) {
            members += 1;
            encoded.extend_from_slice(&before[..before.len() - rest.len()]);
        }
    }
    Ok([&message[..head], &members.to_be_bytes(), &encoded, rest].concat())
}
