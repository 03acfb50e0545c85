//! `/api/v1/members`: who is in the cluster as this node sees it, and who should be and does not answer.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use darter_exchange::gossip::{Member, Roster};
use darter_swarm::wire::Introduction;
use darter_tracker::{NodeId, Role};
use serde::Serialize;

/// How a member is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum State {
    /// It is the one that answers.
    Me,
    /// Gossip hears from it.
    Alive,
    /// Discovery names it, and no member is there.
    Silent,
}

/// One of them. Of who is silent only the address is known.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct Shown {
    state: State,
    /// Where it gossips.
    gossip: SocketAddr,
    #[serde(flatten)]
    known: Option<Known>,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
struct Known {
    /// Its `node.name`; left out of a member that has not said it, as one of an earlier release.
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    /// Where it answers peers, as other routes and the log name it.
    peer: SocketAddr,
    /// As the log names it.
    node: String,
    role: Role,
    /// A number that those with the same `node.zone` share; 0 is none.
    zone: u16,
    /// The zone's own name.
    #[serde(skip_serializing_if = "Option::is_none")]
    zone_name: Option<String>,
    /// When its process began, in milliseconds since 1970, unless its clock went back.
    epoch: u64,
}

/// This node, then the others by their addresses, then the silent ones.
pub(super) fn shown(
    roster: &Roster,
    seeds: &BTreeSet<SocketAddr>,
    name: impl Fn(&NodeId) -> Option<Introduction>,
) -> Vec<Shown> {
    let mut others: Vec<&Member> = roster.members.values().collect();
    others.sort_by_key(|member| member.gossip);
    let others = others
        .into_iter()
        .map(|member| known(State::Alive, member, name(&member.id)));
    let silent = silent(roster, seeds).map(|gossip| Shown {
        state: State::Silent,
        gossip,
        known: None,
    });
    std::iter::once(known(State::Me, &roster.me, name(&roster.me.id)))
        .chain(others)
        .chain(silent)
        .collect()
}

/// The addresses that discovery names and at which no member is known.
pub(super) fn silent<'a>(
    roster: &Roster,
    seeds: &'a BTreeSet<SocketAddr>,
) -> impl Iterator<Item = SocketAddr> + use<'a> {
    let members: BTreeSet<SocketAddr> = roster
        .members
        .values()
        .chain([&roster.me])
        .map(|member| member.gossip)
        .collect();
    seeds
        .iter()
        .copied()
        .filter(move |seed| !members.contains(seed))
}

fn known(state: State, member: &Member, said: Option<Introduction>) -> Shown {
    let Member {
        id,
        gossip,
        peer,
        epoch,
        role,
        zone,
    } = *member;
    let (name, zone_name) = said.map(|said| (said.name, said.zone)).unzip();
    let zone_name = zone_name.filter(|zone| !zone.is_empty());
    Shown {
        state,
        gossip,
        known: Some(Known {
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

    fn member(last: u8) -> Member {
        let at = |port| SocketAddr::from(([10, 0, 0, last], port));
        let id = NodeId::from_bytes([last; 16]);
        Member {
            id,
            gossip: at(8002),
            peer: at(15001),
            epoch: 5,
            role: Role::Seed,
            zone: 0,
        }
    }

    #[test]
    fn who_is_missing_is_shown_as_well() {
        let members = [3, 2].map(|last| (member(last).id, member(last))).into();
        let roster = Roster {
            me: member(1),
            members,
        };
        let seeds = [1, 2, 9].map(|last| member(last).gossip).into();
        let name = |node: &NodeId| {
            (*node == member(2).id).then(|| Introduction {
                name: "two".to_owned(),
                zone: "room-1".to_owned(),
            })
        };
        let shown = serde_json::to_value(shown(&roster, &seeds, name)).unwrap();
        let of = |last: u8, state: &str| {
            json!({
                "state": state, "gossip": format!("10.0.0.{last}:8002"), "peer": format!("10.0.0.{last}:15001"),
                "node": format!("{last:02x}").repeat(4), "role": "seed", "zone": 0, "epoch": 5,
            })
        };
        let mut two = of(2, "alive");
        (two["name"], two["zone_name"]) = ("two".into(), "room-1".into());
        let expected = json!([of(1, "me"), two, of(3, "alive"), {"state": "silent", "gossip": "10.0.0.9:8002"}]);
        assert_eq!(shown, expected);
    }
}
