//! Tracks the members that have left. After a hot restart or an ordinary restart, a *successor*
//! joins soon: a new member with the same gossip address.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::gossip::{Member, Roster};

/// How long a successor is expected after a member has left. A hot restart takes two or three
/// seconds.
pub const HOT_RESTART_MAX: Duration = Duration::from_secs(8);

/// The time that a successor needs after joining to announce in gossip which tasks it has.
const ANNOUNCE_TIME: Duration = Duration::from_secs(2);

/// The departures to remember. The oldest is forgotten.
const DEPARTURES_MAX: usize = 1024;

/// The recent departures, found by comparing successive rosters.
pub(super) struct Departures {
    roster: Arc<Roster>,
    /// The members that have left, each with the time of its departure, oldest first.
    left: VecDeque<(Member, Instant)>,
    /// When the latest successor joined.
    successor_joined_at: Option<Instant>,
}

impl Departures {
    pub(super) fn new(roster: Arc<Roster>) -> Self {
        Self {
            roster,
            left: VecDeque::new(),
            successor_joined_at: None,
        }
    }

    /// Records the members that `roster` no longer has.
    pub(super) fn update(&mut self, roster: Arc<Roster>) {
        let before = self.roster.other_members.values();
        let gone = before.filter(|member| !roster.other_members.contains_key(&member.id));
        self.left
            .extend(gone.map(|member| (*member, Instant::now())));
        self.left
            .drain(..self.left.len().saturating_sub(DEPARTURES_MAX));
        let mut new = roster
            .other_members
            .values()
            .filter(|member| !self.roster.other_members.contains_key(&member.id));
        if new.any(|new| {
            self.recent()
                .any(|(departed, _)| departed.gossip_address == new.gossip_address)
        }) {
            self.successor_joined_at = Some(Instant::now());
        }
        self.roster = roster;
    }

    pub(super) fn all(&self) -> Vec<Member> {
        self.left.iter().map(|(member, _)| *member).collect()
    }

    /// Returns whether a successor is expected, or has joined too recently to have announced its
    /// content.
    pub(super) fn is_hot_restart_in_progress(&self) -> bool {
        self.successor_joined_at
            .is_some_and(|joined| joined.elapsed() < ANNOUNCE_TIME)
            || self
                .latest_member_by_address()
                .values()
                .any(|(_, due)| due.is_some())
    }

    /// Returns the departures for which a successor may still join.
    fn recent(&self) -> impl Iterator<Item = &(Member, Instant)> {
        self.left
            .iter()
            .filter(|(_, at)| at.elapsed() < HOT_RESTART_MAX)
    }

    /// Returns the latest member at each gossip address. A member that has left comes with the time
    /// until which its successor is expected.
    pub(super) fn latest_member_by_address(
        &self,
    ) -> BTreeMap<SocketAddr, (Member, Option<Instant>)> {
        let recent = self.recent().map(|(member, at)| {
            (
                member.gossip_address,
                (*member, Some(*at + HOT_RESTART_MAX)),
            )
        });
        let present = self
            .roster
            .other_members
            .values()
            .map(|member| (member.gossip_address, (*member, None)));
        // A present member comes later, so it replaces a departed one at the same address.
        recent.chain(present).collect()
    }
}
