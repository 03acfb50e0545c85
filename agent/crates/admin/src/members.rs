//! `/api/v1/members`: this node's view of the cluster, including the bootstrap addresses at which
//! no member is known.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use darter_exchange::gossip::{Member, Roster};
use darter_exchange::member_names::MemberName;
use darter_tracker::{NodeId, Role};
use serde::{Deserialize, Serialize};

/// What an entry of the list stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MemberStatus {
    /// This node.
    Me,
    /// A peer whose gossip reaches this node.
    Alive,
    /// A bootstrap address at which no member is known.
    #[serde(rename = "silent")]
    AddressWithoutMember,
}

/// One entry of the list.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberView {
    pub state: MemberStatus,
    #[serde(rename = "gossip")]
    pub gossip_address: SocketAddr,
    /// `None` for an address without a member.
    #[serde(flatten)]
    pub details: Option<MemberDetails>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberDetails {
    /// The member's `node.name`. Omitted if the member has not sent its name. Members of earlier
    /// releases never send it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The address at which the member serves pieces. This address identifies the member in the
    /// admin port's other responses and in the log.
    pub peer: SocketAddr,
    /// The first eight hex digits of the node ID, as in the log.
    node: String,
    pub role: Role,
    /// A number shared by members with the same `node.zone`, or 0 for no zone.
    pub zone: u16,
    /// The member's `node.zone`. Omitted if it has none, or has not sent it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone_name: Option<String>,
    /// The member's epoch: usually the time of its start, in milliseconds since 1970. It is greater
    /// than that time if the member has rejoined the cluster or moved to another zone, or if its
    /// clock has been set back.
    epoch: u64,
}

/// Lists this node, then the other members by address, then the bootstrap addresses without a
/// member.
pub(super) fn member_views(
    roster: &Roster,
    bootstrap_addresses: &BTreeSet<SocketAddr>,
    name_of: impl Fn(&NodeId) -> Option<MemberName>,
) -> Vec<MemberView> {
    let mut others: Vec<&Member> = roster.other_members.values().collect();
    others.sort_by_key(|member| member.gossip_address);
    let others = others
        .into_iter()
        .map(|member| member_view(MemberStatus::Alive, member, name_of(&member.id)));
    let without_member =
        addresses_without_member(roster, bootstrap_addresses).map(|gossip_address| MemberView {
            state: MemberStatus::AddressWithoutMember,
            gossip_address,
            details: None,
        });
    std::iter::once(member_view(
        MemberStatus::Me,
        &roster.me,
        name_of(&roster.me.id),
    ))
    .chain(others)
    .chain(without_member)
    .collect()
}

/// Returns the `bootstrap_addresses` at which no member is known.
pub(super) fn addresses_without_member<'a>(
    roster: &Roster,
    bootstrap_addresses: &'a BTreeSet<SocketAddr>,
) -> impl Iterator<Item = SocketAddr> + use<'a> {
    let member_addresses: BTreeSet<SocketAddr> = roster
        .other_members
        .values()
        .chain([&roster.me])
        .map(|member| member.gossip_address)
        .collect();
    bootstrap_addresses
        .iter()
        .copied()
        .filter(move |address| !member_addresses.contains(address))
}

/// Returns the entry of a member, with the names of its node and its zone if it has sent them.
fn member_view(
    state: MemberStatus,
    member: &Member,
    member_name: Option<MemberName>,
) -> MemberView {
    let Member {
        id,
        gossip_address,
        peer_address: peer,
        epoch,
        role,
        zone,
    } = *member;
    let (name, zone_name) = member_name
        .map(|member_name| (member_name.name, member_name.zone))
        .unzip();
    let zone_name = zone_name.filter(|zone| !zone.is_empty());
    MemberView {
        state,
        gossip_address,
        details: Some(MemberDetails {
            name,
            peer,
            node: id.to_string(),
            role,
            zone,
            zone_name,
            epoch,
        }),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Returns the member at `10.0.0.<last_octet>`.
    fn member(last_octet: u8) -> Member {
        let address = |port| SocketAddr::from(([10, 0, 0, last_octet], port));
        let id = NodeId::from_bytes([last_octet; 16]);
        Member {
            id,
            gossip_address: address(8002),
            peer_address: address(15001),
            epoch: 5,
            role: Role::Seed,
            zone: 0,
        }
    }

    #[test]
    fn addresses_without_a_member_are_listed_too() {
        let other_members = [3, 2]
            .map(|last_octet| (member(last_octet).id, member(last_octet)))
            .into();
        let roster = Roster {
            me: member(1),
            other_members,
        };
        let bootstrap_addresses = [1, 2, 9]
            .map(|last_octet| member(last_octet).gossip_address)
            .into();
        let name = |node: &NodeId| {
            (*node == member(2).id).then(|| MemberName {
                name: "two".to_owned(),
                zone: "room-1".to_owned(),
            })
        };
        let views =
            serde_json::to_value(member_views(&roster, &bootstrap_addresses, name)).unwrap();
        let entry_json = |last_octet: u8, state: &str| {
            json!({
                "state": state, "gossip": format!("10.0.0.{last_octet}:8002"),
                "peer": format!("10.0.0.{last_octet}:15001"),
                "node": format!("{last_octet:02x}").repeat(4),
                "role": "seed", "zone": 0, "epoch": 5,
            })
        };
        let mut named_entry = entry_json(2, "alive");
        named_entry["name"] = "two".into();
        named_entry["zone_name"] = "room-1".into();
        let expected = json!([
            entry_json(1, "me"), named_entry, entry_json(3, "alive"),
            {"state": "silent", "gossip": "10.0.0.9:8002"}
        ]);
        assert_eq!(views, expected);
    }
}
