//! Cluster membership and event broadcast: the SWIM protocol, from the `foca` crate, over *sealed*
//! (encrypted and authenticated) datagrams.
//!
//! The module does no IO. Its caller passes in datagrams, expired timers and commands, with the
//! current time. Datagrams, deadlines and events come out of `poll_*`. The caller supplies the
//! randomness, so the same random seed gives the same results.
//!
//! - `datagrams` sends and receives, [`seal`] encrypts and decrypts, and [`replay`] is the
//!   per-sender replay window. `fallback` uses TCP where UDP is dropped.
//! - `receive` handles the messages in the datagrams.
//! - `identity` describes a member, `config` holds the SWIM settings, and `timers` queues
//!   deadlines. `local_health` lengthens them under overload.
//! - `relay` decides which events are accepted and forwarded.
//! - `schedule` times the announcements (SWIM's requests to join), so that lone members join and
//!   partitions heal.
//! - `compare` finds and repairs the updates that SWIM has missed, by comparing the *views* of two
//!   members, which are their lists of members.
//! - `death_reports` delays acting on a report that a member is dead, if an earlier such report
//!   about that member was false.
//! - `member_limit` limits the number of members, and `paths` tracks the addresses at which this
//!   host can reach them.
//! - `limits` has the bounds that several of these modules share.
//! - `rejoin` picks a new epoch after this member is declared dead, and `departure` tells the
//!   others that it leaves.
//!
//! An *identity* is how SWIM names a member. It has the member's id, addresses, zone and *epoch*,
//! and says whether the member is a seed. The epoch is a number that orders the identities which
//! claim one address.
//!
//! Any peer that has the cluster's secret is trusted. It can disturb gossip but cannot corrupt
//! blobs. Sockets, discovery, task holders ([`crate::holdings`]) and the choice of events to
//! publish ([`crate::announce`]) are handled elsewhere.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use darter_tracker::{EventBody, GossipEvent, NodeId};
use foca::{
    AccumulatingRuntime, Codec, Foca, Header, OwnedNotification, PostcardCodec, State, Timer,
};
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::identity::{ClusterKeys, NodeKey, SignedEvent};
use crate::times;

mod compare;
mod config;
mod datagrams;
mod death_reports;
mod departure;
mod fallback;
mod identity;
mod limits;
mod local_health;
mod member_limit;
mod paths;
mod receive;
mod rejoin;
mod relay;
pub mod replay;
mod schedule;
pub mod seal;
mod timers;

pub use datagrams::TcpTransmit;
pub use identity::{Member, Roster};
pub use limits::MEMBERS_MAX;
pub use paths::AddressFamilies;
pub use relay::EVENT_BYTES_MAX;
pub use seal::DropReason;

use datagrams::Datagrams;
use death_reports::DeathReports;
use departure::Departure;
use identity::SwimIdentity;
use local_health::LocalHealth;
use paths::ReachableAddresses;
use rejoin::Rejoin;
use relay::{AcceptedEvents, Relay};
use schedule::ContactSchedule;
use timers::Timers;

/// While this many events wait to be gossiped, this member's own events are refused.
const PUBLISH_BACKLOG_MAX: usize = 1024;
/// After a change of its epoch, this member has to join again, but still knows other members. Until
/// one responds, it announces itself to this many of them, in addition to bootstrap addresses.
const KNOWN_MEMBERS_PER_ANNOUNCEMENT: usize = 3;

/// The first byte of a decrypted datagram selects the protocol: SWIM, or the comparison of views.
const SWIM_PROTOCOL_BYTE: u8 = 0;
const COMPARISON_PROTOCOL_BYTE: u8 = 1;

/// A membership change or gossip event for the caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MembershipEvent {
    /// A member is alive, or has changed its epoch.
    Up(Member),
    /// A member has left or died. Its leases, and the pieces that it has offered, no longer count.
    Down(NodeId),
    /// An event that another member has published, such as how many of one task's pieces it has.
    /// The signature is verified. An event is not reported after a newer one that replaces it, such
    /// as that member's later progress for the same task.
    Event(SignedEvent),
    /// Another member responded, so this member is part of a cluster.
    Joined,
    /// No other member is known to be alive.
    Alone,
    /// This member has rejoined under a new epoch, after it was declared dead or another member
    /// claimed its address.
    Rejoined {
        /// The new epoch.
        epoch: u64,
    },
    /// This member's zone, address or address families have changed.
    OwnLocationChanged,
}

/// A failure to start the membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// The crypto library refused the key.
    #[error("cannot create the key for sealing datagrams")]
    Key,
}

/// A failure to publish an event. Nothing was sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PublishError {
    /// The event is longer than [`EVENT_BYTES_MAX`]. This is a bug in the caller.
    #[error("the event is too long")]
    TooLong,
    /// At least `PUBLISH_BACKLOG_MAX` events wait to be gossiped. A later retry may succeed.
    #[error("too many events are waiting")]
    Backlog,
    /// This member is leaving.
    #[error("the member is leaving")]
    Leaving,
}

/// One member's view of the cluster and its side of the SWIM protocol.
pub struct Membership {
    me: Member,
    node_key: Arc<NodeKey>,
    rng: StdRng,
    datagrams: Datagrams,
    paths: ReachableAddresses,
    foca: Foca<SwimIdentity, PostcardCodec, StdRng, Relay>,
    /// Collects foca's output: messages, timers and notifications.
    foca_output: AccumulatingRuntime<SwimIdentity>,
    timers: Timers,
    local_health: LocalHealth,
    schedule: ContactSchedule,
    other_members: BTreeMap<NodeId, Member>,
    death_reports: DeathReports,
    accepted_events: AcceptedEvents,
    events: VecDeque<MembershipEvent>,
    /// The sequence number of this member's last event.
    last_sequence: u64,
    /// Whether any member has responded to the current identity.
    has_joined: bool,
    rejoin: Rejoin,
    departure: Departure,
    /// When this member last warned that the limit on members is reached.
    member_limit_warned_at: Option<Instant>,
}

impl Membership {
    /// Creates a member with an empty view. `me.epoch` must exceed that of every known earlier
    /// agent at this address. `me.id` is ignored, and replaced by the id of `node_key`.
    ///
    /// # Errors
    /// Only if the crypto library fails.
    pub fn new(
        me: Member,
        keys: Arc<ClusterKeys>,
        node_key: Arc<NodeKey>,
        mut rng: StdRng,
    ) -> Result<Self, MembershipError> {
        // Converting to `SwimIdentity` and back gives `me` the addresses that peers will see.
        // `peer_address` gets the IP of `gossip_address`, and an IPv4-mapped IPv6 address becomes
        // plain IPv4.
        let me = SwimIdentity::from_member(&Member {
            id: node_key.id(),
            ..me
        })
        .member();
        let datagrams = Datagrams::new(keys.clone(), &mut rng)?;
        let (relay, accepted_events) = Relay::new(keys, me.id);
        let foca_rng = StdRng::from_rng(&mut rng);
        Ok(Self {
            foca: Foca::with_custom_broadcast(
                SwimIdentity::from_member(&me),
                config::config(),
                foca_rng,
                PostcardCodec,
                relay,
            ),
            schedule: ContactSchedule::new(me.gossip_address),
            me,
            node_key,
            rng,
            datagrams,
            paths: ReachableAddresses::new(),
            foca_output: AccumulatingRuntime::new(),
            timers: Timers::default(),
            local_health: LocalHealth::default(),
            other_members: BTreeMap::new(),
            death_reports: DeathReports::default(),
            accepted_events,
            events: VecDeque::new(),
            last_sequence: 0,
            has_joined: false,
            rejoin: Rejoin::default(),
            departure: Departure::default(),
            member_limit_warned_at: None,
        })
    }

    /// This member, with its current epoch.
    #[must_use]
    pub fn me(&self) -> &Member {
        &self.me
    }

    /// The other live members.
    #[must_use]
    pub fn other_members(&self) -> &BTreeMap<NodeId, Member> {
        &self.other_members
    }

    /// This member and the other live members, each with the address at which this host reaches it.
    #[must_use]
    pub fn roster(&self) -> Roster {
        let other_members = self
            .other_members
            .iter()
            .map(|(id, member)| (*id, self.paths.with_reachable_addresses(member)))
            .collect();
        Roster {
            me: self.me,
            other_members,
        }
    }

    /// The live members whose last message came over TCP.
    pub fn members_over_tcp(&self) -> impl Iterator<Item = NodeId> {
        let uses_tcp = |member: &&Member| self.datagrams.fallback.uses_tcp(member.gossip_address);
        self.other_members
            .values()
            .filter(uses_tcp)
            .map(|member| member.id)
    }

    /// Sets the address families that this host can use. The default is both IPv4 and IPv6. This
    /// member neither probes nor declares dead the members that it cannot reach with these
    /// families.
    pub fn set_families(&mut self, families: AddressFamilies) {
        if std::mem::replace(&mut self.paths.families, families) != families {
            self.events.push_back(MembershipEvent::OwnLocationChanged);
        }
    }

    /// Replaces the bootstrap addresses. A member that is alone contacts them immediately.
    pub fn set_bootstrap_addresses(&mut self, addresses: BTreeSet<SocketAddr>, now: Instant) {
        self.schedule
            .set_bootstrap_addresses(addresses, self.has_joined, now, &mut self.rng);
    }

    /// Announces this member to the member with the gossip `address`, in order to join that
    /// member's cluster.
    pub fn announce(&mut self, address: SocketAddr, now: Instant) {
        let result = self
            .foca
            .announce(SwimIdentity::address_only(address), &mut self.foca_output);
        self.drain_foca_output(now, result);
    }

    /// Broadcasts an event and returns it in signed form.
    ///
    /// # Errors
    /// Fails if the event is too long, the backlog is full, or this member is leaving.
    pub fn publish(&mut self, body: EventBody) -> Result<SignedEvent, PublishError> {
        if self.departure.is_leaving() {
            return Err(PublishError::Leaving);
        }
        if self.foca.custom_broadcast_backlog() >= PUBLISH_BACKLOG_MAX {
            return Err(PublishError::Backlog);
        }
        let sequence = self.last_sequence + 1;
        let event = GossipEvent {
            author: self.me.id,
            // Receivers accept an event only with the epoch for which the node key was made. That
            // epoch stays the same at a rejoin, while `me.epoch` changes.
            epoch: self.node_key.signer().epoch,
            sequence,
            body,
        };
        let signed = self.node_key.sign_event(event);
        let bytes = relay::encode(&signed).ok_or(PublishError::TooLong)?;
        self.foca
            .add_broadcast(&bytes)
            .map_err(|_| PublishError::TooLong)?;
        self.last_sequence = sequence;
        Ok(signed)
    }

    /// Moves to a new zone. Other members see the same member under a new epoch.
    pub fn set_zone(&mut self, zone: u16, now: Instant) {
        if zone != self.me.zone && !self.departure.is_leaving() {
            self.me.zone = zone;
            self.change_epoch(now);
            self.events.push_back(MembershipEvent::OwnLocationChanged);
        }
    }

    /// Changes the advertised address. Use this only while this member is alone, because a peer
    /// that lists this member at the old address would ignore the new one.
    pub fn set_address(&mut self, ip: IpAddr, now: Instant) {
        if ip != self.me.gossip_address.ip() && !self.departure.is_leaving() {
            self.me.gossip_address.set_ip(ip);
            self.me.peer_address.set_ip(ip);
            self.schedule.set_own_address(self.me.gossip_address);
            self.change_epoch(now);
            self.events.push_back(MembershipEvent::OwnLocationChanged);
        }
    }

    /// Tells others that this member leaves. The message is repeated, because datagrams get lost.
    /// The caller should go on polling for half a second, so that the repetitions are sent too.
    pub fn leave(&mut self, now: Instant) {
        if self.departure.is_leaving() {
            return;
        }
        self.departure.begin(now);
        self.rejoin.cancel();
        let result = self.foca.leave_cluster(&mut self.foca_output);
        self.drain_foca_output(now, result);
    }

    /// Runs the timers that are due. Call this at [`Self::poll_timeout`]. Calling it early is
    /// harmless.
    pub fn handle_timer(&mut self, now: Instant) {
        if let Some(deadline) = self.timers.next_deadline().filter(|at| *at < now) {
            let lateness = now - deadline;
            let member_count = self.foca.num_members() + 1;
            self.local_health
                .record_lateness(lateness, member_count, now);
            // The time in which this member did not run counts against nobody.
            if lateness > times::PULSE {
                self.timers.postpone_all(lateness);
            }
        }
        while let Some(timer) = self
            .timers
            .pop_due(now)
            .or_else(|| self.timers.pop_due_gossip(now))
        {
            if self.is_suspicion_refuted(&timer) {
                continue;
            }
            let result = self.foca.handle_timer(timer, &mut self.foca_output);
            self.drain_foca_output(now, result);
        }
        self.datagrams.repeat_unanswered_requests(now);
        while let Some(dead) = self.death_reports.pop_confirmed_dead(now) {
            self.remove_and_report_down(dead);
        }
        if self.rejoin.is_due(now) {
            self.rejoin(now);
        }
        let should_repeat_leave_message = self.departure.take_due_leave_message(now);
        if should_repeat_leave_message {
            let result = self.foca.gossip(&mut self.foca_output);
            self.drain_foca_output(now, result);
        }
        if !self.departure.is_leaving() && self.schedule.due().is_some_and(|due| due <= now) {
            self.contact_peers(now);
        }
    }

    /// Returns the next datagram to send over UDP, and its destination.
    pub fn poll_transmit(&mut self) -> Option<(SocketAddr, Vec<u8>)> {
        self.datagrams
            .poll_udp()
            .map(|(to, datagram)| (self.paths.destination(to), datagram))
    }

    /// Returns the next datagram to send over TCP. A caller without TCP drops it.
    pub fn poll_tcp_transmit(&mut self) -> Option<TcpTransmit> {
        let mut transmit = self.datagrams.poll_tcp()?;
        transmit.to = self.paths.destination(transmit.to);
        Some(transmit)
    }

    /// The next deadline for [`Self::handle_timer`].
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        let schedule_due = self.schedule.due().filter(|_| !self.departure.is_leaving());
        let has_news = self.foca.updates_backlog() + self.foca.custom_broadcast_backlog() > 0;
        [
            self.timers.next_deadline(),
            self.timers.gossip_deadline().filter(|_| has_news),
            self.datagrams.fallback.next_repeat_at(),
            self.death_reports.next_due_at(),
            self.rejoin.due_at(),
            self.departure.next_wake_at(),
            schedule_due,
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Returns the next event.
    pub fn poll_event(&mut self) -> Option<MembershipEvent> {
        self.events.pop_front()
    }

    /// Whether `timer` is the deadline of a suspicion that the suspected member has refuted in the
    /// meantime. Given such a timer, `Foca::handle_timer` of foca 2.0 does not mark the member
    /// down, but still tells the member that it is dead, which causes a needless rejoin.
    fn is_suspicion_refuted(&self, timer: &Timer<SwimIdentity>) -> bool {
        let Timer::ChangeSuspectToDown {
            member_id,
            incarnation,
            ..
        } = timer
        else {
            return false;
        };
        !self.foca.iter_membership_state().any(|member| {
            member.id() == member_id
                && member.state() == State::Suspect
                && member.incarnation() == *incarnation
        })
    }

    /// Drains the output of one foca call. `result` is what that call has returned.
    fn drain_foca_output(&mut self, now: Instant, result: Result<(), foca::Error>) {
        if let Err(error) = result {
            tracing::trace!(%error, "foca");
        }
        while let Some((to, plaintext)) = self.foca_output.to_send() {
            let mut message = Vec::with_capacity(1 + plaintext.len());
            message.push(SWIM_PROTOCOL_BYTE);
            message.extend_from_slice(&plaintext);
            let to = foca::Identity::addr(&to);
            let header: Result<Header<SwimIdentity>, _> =
                PostcardCodec.decode_header(&plaintext[..]);
            if let Ok(header) = &header {
                self.local_health.record_sent(&header.message, now);
            }
            if header.is_ok_and(|header| fallback::is_request(&header.message)) {
                let repeat_at = now + self.local_health.stretch(fallback::UDP_WAIT, now);
                self.datagrams.send_with_tcp_retry(to, message, repeat_at);
            } else {
                self.datagrams.send(to, &message);
            }
        }
        while let Some((after, timer)) = self.foca_output.to_schedule() {
            self.timers
                .push(now + self.local_health.stretch(after, now), timer);
        }
        while let Some(notification) = self.foca_output.to_notify() {
            self.handle_notification(notification, now);
        }
        while let Some(event) = self.accepted_events.try_next() {
            self.events.push_back(MembershipEvent::Event(event));
        }
    }

    fn handle_notification(&mut self, notification: OwnedNotification<SwimIdentity>, now: Instant) {
        match notification {
            OwnedNotification::MemberUp(identity) => self.member_up(identity.member()),
            OwnedNotification::MemberDown(identity) => self.member_down(&identity.member(), now),
            OwnedNotification::Rename(old, new) => {
                self.replace_identity(&old.member(), new.member(), now)
            }
            // In foca's terms, a member is active while it knows another live member, idle while
            // it knows none, and defunct once it has been declared dead or has left.
            OwnedNotification::Active => {
                self.has_joined = true;
                self.schedule.set_joined(now, &mut self.rng);
                self.events.push_back(MembershipEvent::Joined);
            }
            OwnedNotification::Idle => {
                self.has_joined = false;
                self.schedule.set_alone(now, &mut self.rng);
                self.events.push_back(MembershipEvent::Alone);
            }
            OwnedNotification::Defunct => {
                self.has_joined = false;
                self.plan_rejoin(now);
            }
            // foca sends this only if it has chosen a new identity by itself, which `SwimIdentity`
            // does not support.
            OwnedNotification::Rejoin(_) => {}
        }
    }

    fn member_up(&mut self, member: Member) {
        // An id belongs to one address. A report of a known id at a second address is therefore
        // false, and is ignored. This applies to this member's own id too.
        let is_known_at_other_address = self
            .other_members
            .get(&member.id)
            .is_some_and(|known| known.gossip_address != member.gossip_address);
        if !is_known_at_other_address && member.id != self.me.id {
            self.death_reports.mark_alive(member.id);
            self.other_members.insert(member.id, member);
            self.events.push_back(MembershipEvent::Up(member));
        }
    }

    /// Removes a member that is reported dead, unless that report must wait (`death_reports`).
    fn member_down(&mut self, member: &Member, now: Instant) {
        let is_known = self
            .other_members
            .get(&member.id)
            .is_some_and(|known| known.gossip_address == member.gossip_address);
        if is_known
            && !self
                .death_reports
                .record_and_delay_if_flapping(member.id, now)
        {
            self.remove_and_report_down(member.id);
        }
    }

    fn remove_and_report_down(&mut self, member: NodeId) {
        if self.other_members.remove(&member).is_some() {
            self.events.push_back(MembershipEvent::Down(member));
        }
    }

    /// Replaces the identity at one address. If the ids differ, the agent there has restarted. If
    /// they are equal, the member has only changed its epoch. It then stays in `other_members`, or
    /// is added again if it had been reported dead.
    fn replace_identity(&mut self, old: &Member, new: Member, now: Instant) {
        let is_known = self
            .other_members
            .get(&old.id)
            .is_some_and(|known| known.gossip_address == old.gossip_address);
        let has_returned = old.id == new.id && self.death_reports.was_ever_reported_dead(old.id);
        if !is_known && !has_returned {
            return;
        }
        if old.id != new.id {
            self.member_down(old, now);
        }
        self.member_up(new);
        // This member may have learned of the new identity from a report that the new identity is
        // dead. That report is recorded here.
        let is_new_identity_dead = |member: &foca::Member<SwimIdentity>| {
            member.state() == State::Down && member.id().node == new.id
        };
        if self.foca.iter_membership_state().any(is_new_identity_dead) {
            self.death_reports.record_and_delay_if_flapping(new.id, now);
        }
    }

    /// Plans a rejoin if another identity claims this member's address with the same or a higher
    /// epoch, since other members may then ignore this member's own identity.
    fn plan_rejoin_if_own_address_claimed(&mut self, now: Instant) {
        if self.rejoin.due_at().is_none()
            && self
                .conflicting_epoch()
                .is_some_and(|epoch| epoch >= self.me.epoch)
        {
            self.plan_rejoin(now);
        }
    }

    /// The highest epoch of any other identity that claims this member's gossip address.
    fn conflicting_epoch(&self) -> Option<u64> {
        let claims = self.foca.iter_membership_state().map(foca::Member::id);
        claims
            .filter(|claim| foca::Identity::addr(*claim) == self.me.gossip_address)
            .map(|claim| claim.epoch)
            .max()
    }

    fn plan_rejoin(&mut self, now: Instant) {
        if !self.departure.is_leaving() {
            self.rejoin.schedule(now);
        }
    }

    fn rejoin(&mut self, now: Instant) {
        self.change_epoch(now);
        self.events.push_back(MembershipEvent::Rejoined {
            epoch: self.me.epoch,
        });
    }

    /// Moves to a new epoch. That gives this member a new identity, which gossip then spreads.
    fn change_epoch(&mut self, now: Instant) {
        self.me.epoch = self
            .rejoin
            .advance_epoch(now, self.me.epoch, self.conflicting_epoch());
        self.has_joined = false;
        let result = self
            .foca
            .change_identity(SwimIdentity::from_member(&self.me), &mut self.foca_output);
        self.drain_foca_output(now, result);
        self.schedule.set_alone(now, &mut self.rng);
    }

    /// Starts a comparison of views and sends announcements, if they are due.
    fn contact_peers(&mut self, now: Instant) {
        let live_addresses: BTreeSet<SocketAddr> = self
            .other_members
            .values()
            .map(|member| self.paths.destination(member.gossip_address))
            .collect();
        if let Some(partner) =
            self.schedule
                .poll_comparison_partner(&live_addresses, now, &mut self.rng)
        {
            let is_response = false;
            let summary = compare::summary(&self.all_members(), is_response);
            self.send_comparison(partner, &summary);
        }
        let Some(mut targets) = self.schedule.poll_announcement_targets(
            self.has_joined,
            &live_addresses,
            now,
            &mut self.rng,
        ) else {
            return;
        };
        if !self.has_joined {
            targets.extend(schedule::pick_random_addresses(
                live_addresses,
                KNOWN_MEMBERS_PER_ANNOUNCEMENT,
                &mut self.rng,
            ));
        }
        for target in targets {
            self.announce(target, now);
        }
    }
}

#[cfg(test)]
mod tests;
