//! Coordination between several homes of the same task.
//!
//! Members may disagree about the membership, for example after a join or when a partition heals.
//! They then use different homes, and each home would have the whole blob fetched. To prevent this,
//! an active home sends updates to the other members that rank highest for the task (`rendezvous`).
//! A member that does not know this home uses one of those instead. Two such *rival* homes exchange
//! their held and leased pieces, which are their *claims*, and some member ids. Neither leases a
//! piece that the other claims.
//!
//! Another home's claim can only delay a lease. Claims on a piece count only for [`times::STALE`]
//! after the first one. This home introduces its own members to the *foreign* members, which are
//! those that a rival lists, in addition to their usual neighbours.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use darter_tracker::{Bitmap, NodeId, PieceIndex, PieceRange};

use super::Swarm;
use crate::backoff::backoff;
use crate::rendezvous;
use crate::times;
use crate::wire::HomeUpdate;

/// The number of members of one other home that a member is introduced to. With only one, the
/// member would stall whenever that neighbour is slow.
const FOREIGN_PER_HOME: usize = 4;

/// Limit on the members of all other homes that a member is introduced to.
const FOREIGN_MAX: usize = 10;

/// Limit on other homes tracked per task. Further homes are ignored while the tracked ones are
/// active.
const RIVALS_MAX: usize = 4;

/// Limit on member ids per message.
const MEMBER_IDS_MAX: usize = 64;

/// Limit on members remembered for each other home.
const RIVAL_MEMBERS_MAX: usize = 1024;

/// The state of other homes.
#[derive(Debug, Default)]
pub(super) struct OtherHomes {
    /// The highest-ranked members other than this one, to which this home sends its updates.
    ranked: BTreeMap<NodeId, UpdatesSent>,
    /// When `ranked` was computed.
    ranked_at: Option<Instant>,
    rivals: BTreeMap<NodeId, RivalHome>,
    /// When another home first claimed each piece.
    claimed_at: Vec<Option<Instant>>,
    /// Whether this home has already deferred to a higher-ranked one, by leasing only the pieces
    /// that readers wait for. That restriction lasts for [`times::GONE`].
    deferred: bool,
    /// The first member to list in the next update.
    next_member: Option<NodeId>,
}

/// The updates that this home has sent to one member.
#[derive(Clone, Copy, Debug, Default)]
struct UpdatesSent {
    at: Option<Instant>,
    /// The updates sent since the member last sent one of its own. Each doubles the interval, since
    /// most of these members are not homes of the task.
    unanswered: u32,
}

/// Another home.
#[derive(Debug)]
struct RivalHome {
    last_seen: Instant,
    /// Whether the claims came directly from that home. Only these are forwarded, so that no home
    /// receives its own claims.
    direct: bool,
    /// The pieces that its members hold or are fetching.
    claims: Bitmap,
    members: BTreeSet<NodeId>,
}

impl RivalHome {
    fn is_active(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.last_seen) < times::GONE
    }
}

impl OtherHomes {
    /// Whether an active rival has a claim on `piece` that still counts.
    pub(super) fn has_active_claim_on(&self, piece: PieceIndex, now: Instant) -> bool {
        let since = self.claimed_at.get(piece.0 as usize).copied().flatten();
        since.is_some_and(|since| now.saturating_duration_since(since) < times::STALE)
            && self
                .rivals
                .values()
                .any(|rival| rival.is_active(now) && rival.claims.contains(piece))
    }

    /// Returns members of other homes to introduce to `node`, the same ones each time. They are
    /// added to its neighbours, so fabricated ids displace no real member.
    pub(super) fn members_to_introduce(
        &self,
        node: NodeId,
        eligible: impl Fn(&NodeId) -> bool,
    ) -> Vec<NodeId> {
        let mut introduced = Vec::new();
        for rival in self.rivals.values() {
            let ring = rival
                .members
                .range(node..)
                .chain(rival.members.range(..node));
            introduced.extend(
                ring.filter(|other| eligible(other))
                    .take(FOREIGN_PER_HOME)
                    .copied(),
            );
        }
        introduced.truncate(FOREIGN_MAX);
        introduced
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
    fn admit(&mut self, home: NodeId, now: Instant) -> bool {
        if self.rivals.len() >= RIVALS_MAX && !self.rivals.contains_key(&home) {
            self.rivals.retain(|_, rival| rival.is_active(now));
        }
        self.rivals.len() < RIVALS_MAX || self.rivals.contains_key(&home)
    }

    /// Returns the members that are due an update, and records it as sent. A rival that has just
    /// sent its own update is not due, because this home has answered that with an update.
    fn take_due(&mut self, now: Instant) -> Vec<NodeId> {
        let mut due = Vec::new();
        for (node, sent) in &mut self.ranked {
            let last = sent
                .at
                .max(self.rivals.get(node).map(|rival| rival.last_seen));
            let delay = backoff(times::REPEAT_DELAY_MIN, sent.unanswered, times::BACKOFF);
            if last.is_none_or(|last| now.saturating_duration_since(last) >= delay) {
                sent.at = Some(now);
                sent.unanswered += 1;
                due.push(*node);
            }
        }
        due
    }
}

impl Swarm {
    /// Whether any member is pulling the task through this home.
    fn is_active(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.last_used) < times::TIMEOUT
            && self
                .members
                .values()
                .any(|member| member.has_registered_since_stall && !member.is_complete())
    }

    /// Returns the updates that are due. `rank` returns the members in rank order, excluding this
    /// one.
    pub(in crate::home) fn poll_updates(
        &mut self,
        now: Instant,
        rank: impl FnOnce() -> Vec<NodeId>,
    ) -> Vec<(NodeId, HomeUpdate)> {
        if !self.is_active(now) {
            return Vec::new();
        }
        // Ranking hashes every member, so the result is reused for `times::BACKOFF`.
        if self
            .other_homes
            .ranked_at
            .is_none_or(|at| now.saturating_duration_since(at) >= times::BACKOFF)
        {
            self.other_homes.ranked_at = Some(now);
            let before = std::mem::take(&mut self.other_homes.ranked);
            let carry_over = |node: NodeId| (node, before.get(&node).copied().unwrap_or_default());
            self.other_homes.ranked = rank()
                .into_iter()
                .take(self.tuning.notified_home_candidates)
                .map(carry_over)
                .collect();
        }
        let due = self.other_homes.take_due(now);
        due.into_iter()
            .filter_map(|node| Some((node, self.build_update(node, now)?)))
            .collect()
    }

    /// Builds this home's update for the home `to`.
    fn build_update(&mut self, to: NodeId, now: Instant) -> Option<HomeUpdate> {
        let geometry = self.geometry?;
        let mut stored_pieces = Bitmap::new(geometry.pieces());
        for (piece, _) in (0..)
            .zip(&self.holder_counts)
            .filter(|(_, holders)| **holders > 0)
        {
            stored_pieces.insert(PieceIndex(piece));
        }
        let mut open = Bitmap::new(geometry.pieces());
        for run in self.leases.outstanding_pieces() {
            open.add_all(run);
        }
        // Not all ids fit in one update, so each continues where the previous one ended.
        let first = self
            .other_homes
            .next_member
            .unwrap_or(NodeId::from_bytes([0; NodeId::BYTES]));
        let ring = self
            .members
            .range(first..)
            .chain(self.members.range(..first));
        let ids = ring
            .filter(|(_, member)| member.has_registered_since_stall)
            .map(|(node, _)| *node);
        let mut members: Vec<NodeId> = ids.take(MEMBER_IDS_MAX + 1).collect();
        self.other_homes.next_member = if members.len() > MEMBER_IDS_MAX {
            members.pop()
        } else {
            None
        };
        let relayable = |(home, rival): &(&NodeId, &RivalHome)| {
            **home != to && rival.direct && rival.is_active(now)
        };
        let other_homes = self
            .other_homes
            .rivals
            .iter()
            .filter(relayable)
            .map(|(home, rival)| (*home, rival.claims.clone()))
            .collect();
        Some(HomeUpdate {
            task: self.task,
            geometry,
            stored_pieces,
            leased_pieces: PieceRange::gather(open.iter()),
            members,
            other_homes,
        })
    }

    /// Applies another home's update, from a request or a response. Returns whether it was
    /// accepted, which needs the same piece layout, a member that pulls through this home, and room
    /// for the sender among the rivals.
    pub(in crate::home) fn apply_update(
        &mut self,
        from: NodeId,
        me: NodeId,
        update: HomeUpdate,
        now: Instant,
    ) -> bool {
        let total = self.holder_counts.len();
        let fits = self.geometry == Some(update.geometry)
            && update.stored_pieces.pieces() as usize == total;
        if !fits || !self.is_active(now) || !self.other_homes.admit(from, now) {
            return false;
        }
        let mut claims = update.stored_pieces.clone();
        let held = update.stored_pieces;
        let leased_pieces = update
            .leased_pieces
            .iter()
            .flat_map(|run| run.iter().take_while(|piece| (piece.0 as usize) < total));
        for piece in leased_pieces.take(total) {
            claims.insert(piece);
        }
        self.cede_to(from, claims, &held, me, true, now);
        // A fetcher that the rival lists, and that has stopped renewing its lease here, has moved
        // to the rival.
        self.leases.release_moved_fetchers(
            &update.members[..update.members.len().min(MEMBER_IDS_MAX)],
            now,
        );
        let bridge = &mut self.other_homes;
        if let Some(sent) = bridge.ranked.get_mut(&from) {
            sent.unanswered = 0;
        }
        if let Some(rival) = bridge.rivals.get_mut(&from) {
            let capacity = RIVAL_MEMBERS_MAX.saturating_sub(rival.members.len());
            rival.members.extend(
                update
                    .members
                    .into_iter()
                    .take(MEMBER_IDS_MAX.min(capacity)),
            );
        }
        // A rival's own update is more recent than what a third home relays about it.
        for (other, claims) in update.other_homes.into_iter().take(RIVALS_MAX) {
            let has_direct = self
                .other_homes
                .rivals
                .get(&other)
                .is_some_and(|rival| rival.direct && rival.is_active(now));
            if other != me
                && !has_direct
                && claims.pieces() as usize == total
                && self.other_homes.admit(other, now)
            {
                let none = Bitmap::new(claims.pieces());
                self.cede_to(other, claims, &none, me, false, now);
            }
        }
        true
    }

    /// Records the `claims` of another home, so that this home grants no new lease for them. If the
    /// other home ranks higher, they are also removed from the existing leases. `claims` includes
    /// `held`, the pieces that its members already have. A lease whose run probably began under
    /// that home loses only those. `direct` is false if a third home has relayed the claims.
    fn cede_to(
        &mut self,
        home: NodeId,
        claims: Bitmap,
        held: &Bitmap,
        me: NodeId,
        direct: bool,
        now: Instant,
    ) {
        let bridge = &mut self.other_homes;
        bridge.claimed_at.resize(self.holder_counts.len(), None);
        let mut new = Bitmap::new(claims.pieces());
        for piece in claims.iter() {
            let since = &mut bridge.claimed_at[piece.0 as usize];
            // Only the first claim starts the timer, so repeating it cannot block a piece forever.
            if since.is_none() {
                *since = Some(now);
                new.insert(piece);
            }
        }
        // Only the lower-ranked home gives up its leases. If both did, neither would fetch the
        // pieces.
        if rendezvous::outranks(&self.task, home, me) {
            // Defer only once. Otherwise fabricated homes could block leasing indefinitely.
            if !bridge.deferred {
                bridge.deferred = true;
                // Some members may be here only because the higher-ranked home seemed silent to
                // them. They retry that home periodically, so the delay gives them time to return
                // to it.
                self.leasing_deferred_until = Some(now + times::GONE);
            }
            // Any overlapping lease here was granted before the homes knew of each other.
            self.leases.cede_to_other_home(&new, held);
        }
        let members = bridge
            .rivals
            .remove(&home)
            .map(|rival| rival.members)
            .unwrap_or_default();
        bridge.rivals.insert(
            home,
            RivalHome {
                last_seen: now,
                direct,
                claims,
                members,
            },
        );
    }

    /// Applies another home's update and returns this home's in response.
    pub(in crate::home) fn exchange_updates(
        &mut self,
        from: NodeId,
        me: NodeId,
        update: HomeUpdate,
        now: Instant,
    ) -> Option<HomeUpdate> {
        if self.apply_update(from, me, update, now) {
            self.build_update(from, now)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests;
