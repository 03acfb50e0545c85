//! Who can be spoken to. A member tells one address, and a host may have the other address family alone: then it is spoken to where its
//! own datagrams come from, or not at all, and nobody who cannot speak to it may judge it.
//!
//! Not here: firewalls and broken links. Those look like death, and are taken for it.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use foca::{Codec as _, Header, Message, PostcardCodec};

use super::identity::Identity;
use super::places::MEMBERS_MAX;
use super::{DropReason, Member};

/// The address families in which this host reaches others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Families {
    /// IPv4.
    pub v4: bool,
    /// IPv6.
    pub v6: bool,
}

impl Families {
    /// What a host with both has.
    pub const BOTH: Self = Self { v4: true, v6: true };

    /// Whether an address is of one of them.
    #[must_use]
    pub fn include(self, ip: IpAddr) -> bool {
        if ip.is_ipv4() { self.v4 } else { self.v6 }
    }
}

/// The ways to members.
pub(super) struct Paths {
    pub(super) families: Families,
    /// Where those speak from whose own address is of a family that this host lacks.
    heard_from: BTreeMap<SocketAddr, SocketAddr>,
}

impl Paths {
    pub(super) fn new() -> Self {
        Self {
            families: Families::BOTH,
            heard_from: BTreeMap::new(),
        }
    }

    /// The member that tells `address` has spoken from `from`.
    pub(super) fn hear(&mut self, address: SocketAddr, from: SocketAddr) {
        if !self.families.include(address.ip()) {
            if self.heard_from.len() >= MEMBERS_MAX {
                // Those that live are heard again soon.
                self.heard_from.clear();
            }
            self.heard_from.insert(address, from);
        }
    }

    /// Whether anything can be sent to the member that tells `address`.
    pub(super) fn lead_to(&self, address: SocketAddr) -> bool {
        self.families.include(address.ip()) || self.heard_from.contains_key(&address)
    }

    /// Where to send what is for the member that tells `address`.
    pub(super) fn to(&self, address: SocketAddr) -> SocketAddr {
        let around = self
            .heard_from
            .get(&address)
            .filter(|_| !self.families.include(address.ip()));
        around.copied().unwrap_or(address)
    }

    /// A member as this host reaches it.
    pub(super) fn reached(&self, member: &Member) -> Member {
        let gossip = self.to(member.gossip);
        Member {
            gossip,
            peer: SocketAddr::new(gossip.ip(), member.peer.port()),
            ..*member
        }
    }
}

/// A message of SWIM that tells only of members that are `kept`.
///
/// # Errors
/// If it is no message.
pub(super) fn only(
    message: &[u8],
    kept: impl Fn(&Identity) -> bool,
) -> Result<Vec<u8>, DropReason> {
    let mut rest = message;
    let header: Header<Identity> = PostcardCodec
        .decode_header(&mut rest)
        .map_err(|_| DropReason::Malformed)?;
    let (head, Some((count, mut rest))) = (message.len() - rest.len(), rest.split_first_chunk())
    else {
        return Ok(message.to_vec());
    };
    if header.message == Message::Broadcast {
        return Ok(message.to_vec());
    }
    let (mut members, mut told) = (0_u16, Vec::new());
    for _ in 0..u16::from_be_bytes(*count) {
        let before = rest;
        let member = PostcardCodec
            .decode_member(&mut rest)
            .map_err(|_| DropReason::Malformed)?;
        if kept(member.id()) {
            members += 1;
            told.extend_from_slice(&before[..before.len() - rest.len()]);
        }
    }
    Ok([&message[..head], &members.to_be_bytes(), &told, rest].concat())
}
