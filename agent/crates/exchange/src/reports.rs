//! Asks all members for their health and traffic, for `darter status --cluster`. The same request
//! serves as a probe, which shows whether this node reaches any member. The submodule
//! `departures` tracks the members that have left, and may be about to be replaced.
//!
//! A *report* is a member's reply about its health and traffic. A member's *successor* is the agent
//! that replaces it at the same gossip address, after a hot restart or an ordinary restart. The
//! *roster* is gossip's current list of the members.

mod departures;
mod report;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use darter_common::lock::lock;
use darter_swarm::isolation::Isolation;
use darter_tracker::NodeId;
use darter_transport::Transport;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use rand::seq::IteratorRandom as _;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use self::departures::Departures;
pub use self::departures::HOT_RESTART_MAX;
pub use self::report::{FailedCheck, GetNodeReport, NodeReport};
use crate::gossip::tracker::{GossipTracker, TrackerEvent};
use crate::gossip::{Member, Roster};
use crate::members;
use crate::questions::{AskError, MemberClient, Question as _};

/// How many members one round of [`MemberQueries::monitor_reachability`] probes.
const PROBED_MEMBERS_MAX: usize = 3;
/// The delay between two rounds of probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);

/// How many rounds of probes must fail before this node counts as isolated. Gossip removes a dead
/// member in less time than these rounds take, so dead peers alone do not make this node count as
/// isolated.
const PROBE_ROUNDS_MIN: usize = 4;

/// How long an operator's command waits for members that restart.
const SUCCESSOR_WAIT_MAX: Duration = Duration::from_secs(30);

type ReportReply = Option<NodeReport>;
type ReportReplies = Arc<[(Member, ReportReply)]>;

/// The result of one round of probes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Probed {
    Answered(NodeId),
    Silent,
    NoPeers,
}

/// Collects the reports of the other members.
pub struct MemberQueries {
    members: MemberClient,
    roster: watch::Receiver<Arc<Roster>>,
    /// When `collect` last finished asking the members, and their replies. The lock is held while
    /// it asks.
    last_collection: Mutex<Option<(Instant, ReportReplies)>>,
    is_isolated: AtomicBool,
    departures: std::sync::Mutex<Departures>,
}

impl MemberQueries {
    /// Creates a collector for the members in `roster`.
    #[must_use]
    pub fn new(transport: Transport, roster: watch::Receiver<Arc<Roster>>) -> Self {
        let departures = Departures::new(roster.borrow().clone()).into();
        Self {
            departures,
            members: MemberClient::new(Some((transport, roster.clone()))),
            roster,
            last_collection: Mutex::default(),
            is_isolated: AtomicBool::new(false),
        }
    }

    /// Asks all peers for their reports. For a member that is being replaced, it asks the
    /// successor. Callers that arrive while the peers are being asked share the replies.
    pub async fn collect(&self) -> ReportReplies {
        let called_at = Instant::now();
        let mut last_collection = self.last_collection.lock().await;
        if let Some((_, replies)) = last_collection
            .as_ref()
            .filter(|(ended_at, _)| *ended_at > called_at)
        {
            return replies.clone();
        }
        // These are the present members, and those that have left within `HOT_RESTART_MAX`. A
        // member that has left comes with a deadline for its successor.
        let latest_members = self
            .updated_departures()
            .latest_member_by_address()
            .into_values();
        let requests = latest_members.map(|(member, successor_deadline)| {
            self.ask_member_or_successor(member, successor_deadline)
        });
        let replies: Vec<_> = members::ask_concurrently(requests).collect().await;
        let replies: ReportReplies = replies.into_iter().flatten().collect();
        *last_collection = Some((Instant::now(), replies.clone()));
        replies
    }

    /// Returns the client for other questions.
    #[must_use]
    pub fn members(&self) -> &MemberClient {
        &self.members
    }

    /// Records each departure until gossip ends.
    pub async fn record_departures(&self) {
        let mut roster = self.roster.clone();
        while roster.changed().await.is_ok() {
            // Only the update matters here, so the lock is released at once.
            drop(self.updated_departures());
        }
    }

    /// Returns the last `departures::DEPARTURES_MAX` members that have left, oldest first.
    #[must_use]
    pub fn departed(&self) -> Vec<Member> {
        self.updated_departures().departed_members()
    }

    /// Returns whether any member may be in the middle of a hot restart. That is so if a member has
    /// left within `HOT_RESTART_MAX` and has no successor yet. It is also so for
    /// `departures::ANNOUNCE_TIME` after a successor has joined.
    #[must_use]
    pub fn is_successor_awaited(&self) -> bool {
        self.updated_departures().is_successor_awaited()
    }

    /// Waits until no successor is expected, but at most for `SUCCESSOR_WAIT_MAX`. Returns the
    /// roster as it is after the wait.
    pub async fn wait_for_roster_after_restarts(&self) -> Arc<Roster> {
        let next_departed_member = || {
            self.updated_departures()
                .latest_member_by_address()
                .into_values()
                .find_map(|(member, successor_deadline)| Some((member, successor_deadline?)))
        };
        let accept_any = |_: &Member| true;
        let wait_for_all = async {
            while let Some((member, successor_deadline)) = next_departed_member() {
                self.wait_for_member_at_address_of(member, successor_deadline, accept_any)
                    .await;
            }
        };
        let _ = timeout(SUCCESSOR_WAIT_MAX, wait_for_all).await;
        self.roster.borrow().clone()
    }

    /// Waits for the successor of `member`, after an operator's command to that member has failed.
    /// Returns `None` if the member is still running, or if no successor joins within
    /// `SUCCESSOR_WAIT_MAX`.
    pub async fn wait_for_successor(&self, member: Member) -> Option<Member> {
        let called_at = Instant::now();
        let has_left = self
            .has_left_by(member, called_at + GetNodeReport::TIMEOUT)
            .await;
        if !has_left && self.responds(member).await {
            return None;
        }
        self.wait_for_member_at_address_of(member, called_at + SUCCESSOR_WAIT_MAX, |other| {
            other.id != member.id
        })
        .await
    }

    /// Returns whether gossip lists peers, but no probed peer has responded in any of the last
    /// `PROBE_ROUNDS_MIN` rounds.
    #[must_use]
    pub fn is_this_node_isolated(&self) -> bool {
        self.is_isolated.load(Ordering::Relaxed)
    }

    /// Returns whether this node has had peers, and reaches none of them now.
    pub async fn is_cut_off(&self) -> bool {
        let is_alone = self.roster.borrow().other_members.is_empty();
        is_alone && !self.departed().is_empty() || self.probe_peers().await == Probed::Silent
    }

    /// Keeps [`Self::is_this_node_isolated`] up to date. Whenever a pull fails to reach a member,
    /// this probes members until one responds.
    ///
    /// The node's loop also judges whether the node is isolated ([`Isolation`]), but that judgement
    /// changes only during pulls. The probes keep `is_isolated` up to date between pulls too, and
    /// a response ends the loop's isolation without waiting for its backoff.
    pub async fn monitor_reachability(&self, tracker: &GossipTracker) {
        let mut reachability = tracker.reachability.clone();
        while reachability.changed().await.is_ok() {
            // In the default state, no member has failed since the last response from any member.
            if reachability.borrow_and_update().isolation == Isolation::default() {
                continue;
            }
            for round in 1.. {
                let probed = self.probe_peers().await;
                if let Probed::Answered(member) = probed {
                    // Sending fails only if the agent is stopping.
                    let _ = tracker
                        .events
                        .send(TrackerEvent::ProbeAnswered(member))
                        .await;
                }
                let are_silent = probed == Probed::Silent;
                let is_isolated = are_silent && round >= PROBE_ROUNDS_MIN;
                self.is_isolated.store(is_isolated, Ordering::Relaxed);
                sleep(PROBE_INTERVAL).await;
                // A firewall may have stopped gossip too, so that the peers are yet to return.
                if !are_silent && !tracker.is_isolated() {
                    break;
                }
            }
        }
    }

    /// Probes up to `PROBED_MEMBERS_MAX` random peers.
    async fn probe_peers(&self) -> Probed {
        let roster = self.roster.borrow().clone();
        let members = roster.other_members.values().copied();
        let members = members.sample(&mut rand::rng(), PROBED_MEMBERS_MAX);
        let has_responded = join_all(members.iter().map(|member| self.responds(*member))).await;
        match has_responded.iter().position(|responded| *responded) {
            Some(index) => Probed::Answered(members[index].id),
            None if members.is_empty() => Probed::NoPeers,
            None => Probed::Silent,
        }
    }

    /// Locks the departures, and brings them up to date with the roster.
    fn updated_departures(&self) -> MutexGuard<'_, Departures> {
        let mut departures = lock(&self.departures);
        departures.update(self.roster.borrow().clone());
        departures
    }

    /// Asks a member for its report, or asks its successor if the member leaves meanwhile.
    ///
    /// `successor_deadline` is `Some` if the member has already left, and says until when its
    /// successor is expected. Returns `None` if the member has left and no successor joins in time.
    async fn ask_member_or_successor(
        &self,
        member: Member,
        successor_deadline: Option<Instant>,
    ) -> Option<(Member, ReportReply)> {
        if successor_deadline.is_none() {
            let asked_at = Instant::now();
            let reply = self.ask_for_report(member).await;
            // A member that sends no report may be restarting. Gossip has until this deadline to
            // show that the member has left.
            let deadline = asked_at + GetNodeReport::TIMEOUT;
            if reply.is_some() || !self.has_left_by(member, deadline).await {
                return Some((member, reply));
            }
        }
        let successor_deadline = successor_deadline.unwrap_or(Instant::now() + HOT_RESTART_MAX);
        let accept_any = |_: &Member| true;
        let successor = self
            .wait_for_member_at_address_of(member, successor_deadline, accept_any)
            .await?;
        Some((successor, self.ask_for_report(successor).await))
    }

    /// Returns whether a member has left by `deadline`.
    async fn has_left_by(&self, member: Member, deadline: Instant) -> bool {
        let mut roster = self.roster.clone();
        let left = roster.wait_for(|roster| !roster.other_members.contains_key(&member.id));
        timeout_at(deadline, left).await.is_ok()
    }

    /// Waits until `deadline` for a member that has the gossip address of `predecessor` and
    /// satisfies `is_wanted`.
    async fn wait_for_member_at_address_of(
        &self,
        predecessor: Member,
        deadline: Instant,
        is_wanted: impl Fn(&Member) -> bool,
    ) -> Option<Member> {
        let mut roster = self.roster.clone();
        loop {
            let current = roster.borrow_and_update().clone();
            let mut members = current.other_members.values();
            if let Some(found) = members.find(|member| {
                member.gossip_address == predecessor.gossip_address && is_wanted(member)
            }) {
                return Some(*found);
            }
            tokio::select! {
                Ok(()) = roster.changed() => {}
                () = tokio::time::sleep_until(deadline) => return None,
            }
        }
    }

    async fn ask_for_report(&self, member: Member) -> ReportReply {
        self.members.ask(member, &GetNodeReport).await.ok()
    }

    async fn responds(&self, member: Member) -> bool {
        let answer = self.members.ask(member, &GetNodeReport).await;
        matches!(answer, Ok(_) | Err(AskError::Declined))
    }
}
