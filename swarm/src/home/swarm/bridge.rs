//! Coordination between several homes of the same task.
//!
//! Members may disagree about the membership, for example after a join or when a partition heals.
//! Each of their homes would then have the whole blob fetched. To prevent this, an active home
//! announces itself to the next members in rank, since members that do not know it use one of those
//! as their home. Two homes that know of each other exchange their held and leased pieces and some
//! member ids. Neither leases a piece that the other has leased.
//!
//! Another home's claim can only delay a lease. It counts once per piece, for [`times::STALE`]. The
//! members that it lists are added to this home's introductions and replace none.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use darter_tracker::{Bitmap, NodeId, PieceIndex, PieceRange};

use super::Swarm;
use crate::backoff::backoff;
use crate::home::introductions::{FOREIGN, FOREIGN_MAX};
use crate::rendezvous;
use crate::times;
use crate::wire::HomeNews;

/// Limit on other homes tracked per task. Further homes are ignored while the tracked ones are
/// active.
const RIVALS_MAX: usize = 4;

/// Limit on member ids per message.
const NAMES_MAX: usize = 64;

/// Limit on members remembered for each other home.
const STRANGERS_KEPT: usize = 1024;

/// The state of other homes.
#[derive(Debug, Default)]
pub(super) struct Bridge {
    /// The members in rank that this home announces itself to.
    ranked: BTreeMap<NodeId, NewsSent>,
    ranked_at: Option<Instant>,
    rivals: BTreeMap<NodeId, RivalHome>,
    /// When each piece was first ceded to another home.
    claimed: Vec<Option<Instant>>,
    /// Whether this home has already deferred to another for [`times::GONE`].
    deferred: bool,
    /// The member that starts the next batch of ids.
    named: Option<NodeId>,
}

#[derive(Clone, Copy, Debug, Default)]
struct NewsSent {
    at: Option<Instant>,
    /// Announcements sent since the member last had news of its own.
    vain: u32,
}

/// Another home.
#[derive(Debug)]
struct RivalHome {
    heard: Instant,
    /// Whether the claims came directly from that home. Only these are forwarded, so that no home
    /// receives its own claims.
    itself: bool,
    /// The pieces that its members hold or are fetching.
    claims: Bitmap,
    members: BTreeSet<NodeId>,
}

impl RivalHome {
    fn speaks(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.heard) < times::GONE
    }
}

impl Bridge {
    /// Whether another home is responsible for `piece`.
    pub(super) fn claims(&self, piece: PieceIndex, now: Instant) -> bool {
        let since = self.claimed.get(piece.0 as usize).copied().flatten();
        since.is_some_and(|since| now.saturating_duration_since(since) < times::STALE)
            && self
                .rivals
                .values()
                .any(|rival| rival.speaks(now) && rival.claims.contains(piece))
    }

    /// Returns members of other homes to introduce to `node`, the same ones each time. They are
    /// added to its neighbours, so fabricated ids displace no real member.
    pub(super) fn strangers(&self, node: NodeId, fit: impl Fn(&NodeId) -> bool) -> Vec<NodeId> {
        let mut strangers = Vec::new();
        for rival in self.rivals.values() {
            let ring = rival
                .members
                .range(node..)
                .chain(rival.members.range(..node));
            strangers.extend(ring.filter(|other| fit(other)).take(FOREIGN).copied());
        }
        strangers.truncate(FOREIGN_MAX);
        strangers
    }

    /// Removes a member.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.ranked.remove(&node);
        self.rivals.remove(&node);
        for rival in self.rivals.values_mut() {
            rival.members.remove(&node);
        }
    }

    /// Whether `home` is tracked or can be added.
    fn listens_to(&mut self, home: NodeId, now: Instant) -> bool {
        if self.rivals.len() >= RIVALS_MAX && !self.rivals.contains_key(&home) {
            self.rivals.retain(|_, rival| rival.speaks(now));
        }
        self.rivals.len() < RIVALS_MAX || self.rivals.contains_key(&home)
    }

    /// Returns the members that are due an announcement. A home that sent news itself has already
    /// had a response.
    fn due(&mut self, now: Instant) -> Vec<NodeId> {
        let rivals = &self.rivals;
        let due = |(node, told): &(&NodeId, &mut NewsSent)| {
            let last = told.at.max(rivals.get(node).map(|rival| rival.heard));
            let pause = backoff(times::MOMENT, told.vain, times::PAUSE);
            last.is_none_or(|last| now.saturating_duration_since(last) >= pause)
        };
        let tell = |(node, told): (&NodeId, &mut NewsSent)| {
            *told = NewsSent {
                at: Some(now),
                vain: told.vain + 1,
            };
            *node
        };
        self.ranked.iter_mut().filter(due).map(tell).collect()
    }
}

impl Swarm {
    /// Whether any member is pulling the task through this home.
    fn acts(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.last_used) < times::TIMEOUT
            && self
                .members
                .values()
                .any(|member| member.registered && !member.is_complete())
    }

    /// Returns the announcements that are due. `rank` returns the members in rank order, excluding
    /// this one.
    pub(in crate::home) fn news(
        &mut self,
        now: Instant,
        rank: impl FnOnce() -> Vec<NodeId>,
    ) -> Vec<(NodeId, HomeNews)> {
        if !self.acts(now) {
            return Vec::new();
        }
        if self
            .bridge
            .ranked_at
            .is_none_or(|at| now.saturating_duration_since(at) >= times::PAUSE)
        {
            self.bridge.ranked_at = Some(now);
            let before = std::mem::take(&mut self.bridge.ranked);
            let told = |node: NodeId| (node, before.get(&node).copied().unwrap_or_default());
            self.bridge.ranked = rank()
                .into_iter()
                .take(self.tuning.homes_told)
                .map(told)
                .collect();
        }
        let due = self.bridge.due(now);
        due.into_iter()
            .filter_map(|node| Some((node, self.tell(node, now)?)))
            .collect()
    }

    /// Builds this home's news for another home.
    fn tell(&mut self, to: NodeId, now: Instant) -> Option<HomeNews> {
        let geometry = self.geometry?;
        let mut held = Bitmap::new(geometry.pieces());
        for (piece, _) in (0..)
            .zip(&self.holders)
            .filter(|(_, holders)| **holders > 0)
        {
            held.insert(PieceIndex(piece));
        }
        let mut open = Bitmap::new(geometry.pieces());
        self.leases.open().for_each(|run| open.add_all(run));
        let first = self
            .bridge
            .named
            .unwrap_or(NodeId::from_bytes([0; NodeId::BYTES]));
        let ring = self
            .members
            .range(first..)
            .chain(self.members.range(..first));
        let names = ring
            .filter(|(_, member)| member.registered)
            .map(|(node, _)| *node);
        let mut members: Vec<NodeId> = names.take(NAMES_MAX + 1).collect();
        self.bridge.named = if members.len() > NAMES_MAX {
            members.pop()
        } else {
            None
        };
        let told = |(home, rival): &(&NodeId, &RivalHome)| {
            **home != to && rival.itself && rival.speaks(now)
        };
        let others = self
            .bridge
            .rivals
            .iter()
            .filter(told)
            .map(|(home, rival)| (*home, rival.claims.clone()))
            .collect();
        Some(HomeNews {
            task: self.task,
            geometry,
            held,
            lent: PieceRange::gather(open.iter()),
            members,
            others,
        })
    }

    /// Applies another home's news, from a request or a response. Returns whether this member is an
    /// active home that accepted it.
    pub(in crate::home) fn hear(
        &mut self,
        from: NodeId,
        me: NodeId,
        news: HomeNews,
        now: Instant,
    ) -> bool {
        let total = self.holders.len();
        let fits = self.geometry == Some(news.geometry) && news.held.pieces() as usize == total;
        if !fits || !self.acts(now) || !self.bridge.listens_to(from, now) {
            return false;
        }
        let (mut claims, held) = (news.held.clone(), news.held);
        let lent = news
            .lent
            .iter()
            .flat_map(|run| run.iter().take_while(|piece| (piece.0 as usize) < total));
        for piece in lent.take(total) {
            claims.insert(piece);
        }
        self.leave_to(from, claims, &held, me, true, now);
        self.leases
            .left_by(&news.members[..news.members.len().min(NAMES_MAX)], now);
        let bridge = &mut self.bridge;
        if let Some(told) = bridge.ranked.get_mut(&from) {
            told.vain = 0;
        }
        if let Some(rival) = bridge.rivals.get_mut(&from) {
            let room = STRANGERS_KEPT.saturating_sub(rival.members.len());
            rival
                .members
                .extend(news.members.into_iter().take(NAMES_MAX.min(room)));
        }
        for (other, claims) in news.others.into_iter().take(RIVALS_MAX) {
            let heard = self
                .bridge
                .rivals
                .get(&other)
                .is_some_and(|rival| rival.itself && rival.speaks(now));
            if other != me
                && !heard
                && claims.pieces() as usize == total
                && self.bridge.listens_to(other, now)
            {
                let none = Bitmap::new(claims.pieces());
                self.leave_to(other, claims, &none, me, false, now);
            }
        }
        true
    }

    /// Cedes to another home the pieces that its members hold or are fetching. `claims` includes
    /// `held`.
    fn leave_to(
        &mut self,
        home: NodeId,
        claims: Bitmap,
        held: &Bitmap,
        me: NodeId,
        itself: bool,
        now: Instant,
    ) {
        let bridge = &mut self.bridge;
        bridge.claimed.resize(self.holders.len(), None);
        let mut new = Bitmap::new(claims.pieces());
        for piece in claims.iter() {
            let since = &mut bridge.claimed[piece.0 as usize];
            if since.replace(since.unwrap_or(now)).is_none() {
                new.insert(piece);
            }
        }
        if rendezvous::before(&self.task, home, me) {
            // Defer only once. Otherwise fabricated homes could block leasing indefinitely.
            if !std::mem::replace(&mut bridge.deferred, true) {
                // By then, members that wrongly left that home have returned to it.
                self.defers = Some(now + times::GONE);
            }
            // Any overlapping lease here was granted before the homes knew of each other.
            self.leases.leave(&new, held);
        }
        let members = bridge
            .rivals
            .remove(&home)
            .map(|rival| rival.members)
            .unwrap_or_default();
        bridge.rivals.insert(
            home,
            RivalHome {
                heard: now,
                itself,
                claims,
                members,
            },
        );
    }

    /// Applies another home's news and returns the response.
    pub(in crate::home) fn compare(
        &mut self,
        from: NodeId,
        me: NodeId,
        news: HomeNews,
        now: Instant,
    ) -> Option<HomeNews> {
        if self.hear(from, me, news, now) {
            self.tell(from, now)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests;
