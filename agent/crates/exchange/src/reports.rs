//! Asks all members for their health and traffic, for `darter status --cluster`. The same request
//! serves as a probe, which shows whether this node reaches any member. `departures` tracks the
//! members that are being replaced. This module also sends the question of `darter why` to all
//! members.
//!
//! A *report* is a member's reply about its health and traffic. A member's *successor* is the agent
//! that replaces it at the same gossip address, after a hot restart or an ordinary restart.

mod departures;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use darter_common::lock::lock;
use darter_swarm::isolation::Isolation;
use darter_swarm::wire::{NodeReport, OpeningFrame};
use darter_tracker::NodeId;
use darter_transport::Transport;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use rand::seq::IteratorRandom as _;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use self::departures::Departures;
pub use self::departures::HOT_RESTART_MAX;
use crate::gossip::tracker::GossipTracker;
use crate::gossip::{Member, Roster};
use crate::members::{self, MemberResponse};

/// How long a member may take to send its report.
const REPLY_TIMEOUT: Duration = Duration::from_millis(1500);

/// How many members one round of [`MemberReports::monitor_reachability`] probes.
const PROBED_MEMBERS_MAX: usize = 3;
/// The pause between two such rounds.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);

/// How many rounds must fail before this node counts as cut off. Gossip removes a dead member
/// sooner, so dead peers alone do not make this node count as cut off.
const PROBE_ROUNDS_MIN: usize = 4;

/// How long an operator's command waits for members that restart.
const RESTART_MAX: Duration = Duration::from_secs(30);

type ReportReply = MemberResponse<NodeReport>;
type Replies = Arc<[(Member, ReportReply)]>;

/// Collects the reports of the other members.
pub struct MemberReports {
    transport: Transport,
    roster: watch::Receiver<Arc<Roster>>,
    /// When the last round of requests ended, and its replies. The lock is held while a round runs.
    last_round: Mutex<Option<(Instant, Replies)>>,
    is_cut_off: AtomicBool,
    departures: std::sync::Mutex<Departures>,
}

impl MemberReports {
    /// Creates a collector for the members in `roster`.
    #[must_use]
    pub fn new(transport: Transport, roster: watch::Receiver<Arc<Roster>>) -> Self {
        let departures = Departures::new(roster.borrow().clone()).into();
        Self {
            departures,
            transport,
            roster,
            last_round: Mutex::default(),
            is_cut_off: AtomicBool::new(false),
        }
    }

    /// Asks all peers for their reports. For a member that is being replaced, it asks the
    /// successor. Callers that arrive during a round of requests share its result.
    pub async fn collect(&self) -> Replies {
        let called_at = Instant::now();
        let mut last_round = self.last_round.lock().await;
        if let Some((_, replies)) = last_round.as_ref().filter(|(ended, _)| *ended > called_at) {
            return replies.clone();
        }
        let latest = self.departures().latest_member_by_address().into_values();
        let requests = latest.map(|(member, due)| self.ask_member_or_successor(member, due));
        let replies: Vec<_> = members::ask_many(requests).collect().await;
        let replies: Replies = replies.into_iter().flatten().collect();
        *last_round = Some((Instant::now(), replies.clone()));
        replies
    }

    /// Asks all peers what they have recorded about `what`, which names an image, a file or a
    /// model. Each reply is JSON; see [`OpeningFrame::Why`].
    pub async fn ask_why(&self, what: &str) -> Vec<(Member, MemberResponse<String>)> {
        let roster = self.roster.borrow().clone();
        let ask = |member: Member| async move {
            let request = OpeningFrame::Why(what.to_owned());
            let reply = members::ask(&self.transport, member, request, REPLY_TIMEOUT).await;
            (member, reply)
        };
        let requests = roster.other_members.values().copied().map(ask);
        members::ask_many(requests).collect().await
    }

    /// Asks all peers how many bytes they have received from other zones. A peer is missing from
    /// the result if it does not reply, or if its release does not count them.
    pub async fn ask_cross_zone_bytes_received(&self) -> BTreeMap<NodeId, u64> {
        let roster = self.roster.borrow().clone();
        let ask = |member: Member| async move {
            let request = OpeningFrame::CrossZoneBytes;
            let reply = members::ask(&self.transport, member, request, REPLY_TIMEOUT).await;
            Some((member.id, reply.into_reply()?))
        };
        let requests = roster.other_members.values().copied().map(ask);
        let replies: Vec<_> = members::ask_many(requests).collect().await;
        replies.into_iter().flatten().collect()
    }

    /// Records each departure until gossip ends.
    pub async fn record_departures(&self) {
        let mut roster = self.roster.clone();
        while roster.changed().await.is_ok() {
            // `departures` records the changes of the roster, the list of members, as a side
            // effect.
            drop(self.departures());
        }
    }

    /// Returns the members that have left most recently.
    #[must_use]
    pub fn departed(&self) -> Vec<Member> {
        self.departures().all()
    }

    /// Returns whether any member may be in the middle of a hot restart.
    #[must_use]
    pub fn is_hot_restart_in_progress(&self) -> bool {
        self.departures().is_hot_restart_in_progress()
    }

    /// Waits until no successor is expected, but at most for `RESTART_MAX`, and returns the
    /// members.
    pub async fn wait_for_successors(&self) -> Arc<Roster> {
        let next_replaced = || {
            self.departures()
                .latest_member_by_address()
                .into_values()
                .find_map(|(member, due)| Some((member, due?)))
        };
        let settle = async {
            while let Some((member, due)) = next_replaced() {
                self.wait_for_member_at(member, due, |_| true).await;
            }
        };
        let _ = timeout(RESTART_MAX, settle).await;
        self.roster.borrow().clone()
    }

    /// Waits for the successor of a member at which an operator's command has failed. Returns
    /// `None` if the member is still running, or if no successor joins in time.
    pub async fn wait_for_successor(&self, member: Member) -> Option<Member> {
        let called_at = Instant::now();
        let has_left = self.has_left_by(member, called_at + REPLY_TIMEOUT).await;
        if !has_left && self.ask(member).await != MemberResponse::NoResponse {
            return None;
        }
        self.wait_for_member_at(member, called_at + RESTART_MAX, |other| {
            other.id != member.id
        })
        .await
    }

    /// Returns whether gossip lists peers, but none of those probed has responded for a while.
    #[must_use]
    pub fn is_this_node_isolated(&self) -> bool {
        self.is_cut_off.load(Ordering::Relaxed)
    }

    /// Keeps [`Self::is_this_node_isolated`] up to date. Whenever a pull fails to reach a member,
    /// this probes members until one responds.
    ///
    /// The node's loop also judges whether the node is cut off ([`Isolation`]), but that changes
    /// only during pulls. `is_cut_off` stays valid between pulls, and clears without a pull.
    pub async fn monitor_reachability(&self, tracker: &GossipTracker) {
        let mut reachability = tracker.reachability.clone();
        while reachability.changed().await.is_ok() {
            // In the default state, no member has failed since the last response from any member.
            if reachability.borrow_and_update().isolation == Isolation::default() {
                continue;
            }
            for round in 1.. {
                let are_silent = self.probes_fail().await;
                let is_cut_off = are_silent && round >= PROBE_ROUNDS_MIN;
                self.is_cut_off.store(is_cut_off, Ordering::Relaxed);
                sleep(PROBE_INTERVAL).await;
                if !are_silent {
                    break;
                }
            }
        }
    }

    /// Probes a few random peers. Returns `true` if there are peers and none of them responds.
    async fn probes_fail(&self) -> bool {
        let roster = self.roster.borrow().clone();
        let members = roster.other_members.values().copied();
        let members = members.sample(&mut rand::rng(), PROBED_MEMBERS_MAX);
        let replies = join_all(members.into_iter().map(|member| self.ask(member))).await;
        !replies.is_empty()
            && replies
                .iter()
                .all(|reply| *reply == MemberResponse::NoResponse)
    }

    /// Locks the departures, and first brings them up to date with the roster.
    fn departures(&self) -> MutexGuard<'_, Departures> {
        let mut departures = lock(&self.departures);
        departures.update(self.roster.borrow().clone());
        departures
    }

    /// Asks a member for its report, or asks its successor if the member leaves meanwhile.
    ///
    /// `due` is set if the member has already left, and says until when its successor is expected.
    /// Returns `None` if the member has left and no successor joins in time.
    async fn ask_member_or_successor(
        &self,
        member: Member,
        due: Option<Instant>,
    ) -> Option<(Member, ReportReply)> {
        if due.is_none() {
            let asked_at = Instant::now();
            let reply = self.ask(member).await;
            // A member that sends no report may be restarting. Gossip has until this deadline to
            // show that the member has left. A member that has closed the stream without a reply
            // gets no extra time.
            let deadline = match reply {
                MemberResponse::Replied(_) => return Some((member, reply)),
                MemberResponse::Unsupported => asked_at,
                MemberResponse::NoResponse => asked_at + REPLY_TIMEOUT,
            };
            if !self.has_left_by(member, deadline).await {
                return Some((member, reply));
            }
        }
        let due = due.unwrap_or(Instant::now() + HOT_RESTART_MAX);
        let successor = self.wait_for_member_at(member, due, |_| true).await?;
        Some((successor, self.ask(successor).await))
    }

    /// Returns whether a member has left by `deadline`.
    async fn has_left_by(&self, member: Member, deadline: Instant) -> bool {
        let mut roster = self.roster.clone();
        let left = roster.wait_for(|roster| !roster.other_members.contains_key(&member.id));
        timeout_at(deadline, left).await.is_ok()
    }

    /// Waits until `deadline` for a member that has the gossip address of `former` and satisfies
    /// `fits`.
    async fn wait_for_member_at(
        &self,
        former: Member,
        deadline: Instant,
        fits: impl Fn(&Member) -> bool,
    ) -> Option<Member> {
        let mut roster = self.roster.clone();
        loop {
            let current = roster.borrow_and_update().clone();
            let mut members = current.other_members.values();
            if let Some(found) = members
                .find(|member| member.gossip_address == former.gossip_address && fits(member))
            {
                return Some(*found);
            }
            tokio::select! {
                Ok(()) = roster.changed() => {}
                () = tokio::time::sleep_until(deadline) => return None,
            }
        }
    }

    async fn ask(&self, member: Member) -> ReportReply {
        members::ask(
            &self.transport,
            member,
            OpeningFrame::RequestNodeReport,
            REPLY_TIMEOUT,
        )
        .await
    }
}
