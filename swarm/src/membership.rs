//! Who is in the cluster, and the events that reach everybody: SWIM (foca) behind sealed datagrams.
//!
//! Sans-IO: datagrams, timers and wishes go in with `now`, datagrams, deadlines and news come out of `poll_*`.
//! Randomness is handed in, so the same seed gives the same run.
//!
//! - `datagrams` come and go; [`seal`] opens and seals them, [`replay`] is its window per sender.
//! - `identity` is who a member is, `config` how eagerly members probe and talk, `timers` what is due when.
//! - `relay` decides which events are believed and passed on.
//! - `seek` decides when to ask whom for members, so that nobody stays alone and the halves of a split meet.
//! - `compare` finds what two members know differently, so that what SWIM has missed does not stay wrong.
//! - `hearsay` doubts that somebody is dead who has come back before.
//! - `places` decides how many members are kept, `paths` who can be spoken to.
//! - `rejoin` decides under which epoch a member comes back that was declared dead, `farewell` how one leaves.
//!
//! What a peer says is believed if it holds the cluster's secret: it can disturb gossip, but not corrupt blobs. Not here:
//! sockets, discovery, who has which task ([`crate::holdings`]), who may publish what.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use darter_tracker::{Event, EventBody, NodeId};
use foca::{
    AccumulatingRuntime, Codec, Foca, Header, Message, OwnedNotification, PostcardCodec, State,
    Timer,
};
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::identity::{ClusterKeys, NodeKey, SignedEvent};

mod compare;
mod config;
mod datagrams;
mod farewell;
mod hearsay;
mod identity;
mod paths;
mod places;
mod rejoin;
mod relay;
pub mod replay;
pub mod seal;
mod seek;
mod timers;

pub use identity::{Member, Roster};
pub use paths::Families;
pub use places::MEMBERS_MAX;
pub use relay::EVENT_BYTES_MAX;
pub use seal::DropReason;

use compare::Comparison;
use datagrams::Datagrams;
use farewell::Farewell;
use hearsay::Hearsay;
use identity::Identity;
use paths::Paths;
use rejoin::Rejoin;
use relay::{Accepted, Relay};
use seal::Outcome;
use seek::Seek;
use timers::Timers;

/// Events waiting to be sent, above which foreign ones are no longer passed on.
const RELAY_BACKLOG_MAX: usize = 512;
/// Events waiting to be sent, above which own ones are refused.
const PUBLISH_BACKLOG_MAX: usize = 1024;
/// Known members that are asked, beside the seeds, by one that hears from nobody.
const ANNOUNCE_TO_KNOWN: usize = 3;

/// The first byte of a plaintext: whose message it is.
const SWIM: u8 = 0;
const COMPARISON: u8 = 1;
/// What a message may have after that byte so that the sealed datagram fits.
const MESSAGE_BYTES_MAX: usize = seal::PLAINTEXT_BYTES_MAX - 1;
/// Beside the members themselves: which message it is, and their length.
const TOLD_OVERHEAD_BYTES: usize = 4;

/// News for the owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MembershipEvent {
    /// A member is alive, or has changed its epoch.
    Up(Member),
    /// A member has left or died. Its promises are void.
    Down(NodeId),
    /// Another member said this; signed, and newer than what it said before on the subject.
    Event(SignedEvent),
    /// Somebody answers: this member is part of a cluster.
    Joined,
    /// Nobody is known to be alive.
    Alone,
    /// This member was declared dead, or its address was claimed by another, and is back under a new epoch.
    Rejoined {
        /// The new epoch.
        epoch: u64,
    },
    /// This member has told the others of another zone, has another address, or reaches others in other ways.
    Moved,
}

/// Why a membership cannot begin.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// The crypto library refused the key.
    #[error("no key could be made for sealing datagrams")]
    Key,
}

/// Why an event was not published. Nothing was sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PublishError {
    /// The event is longer than [`EVENT_BYTES_MAX`]; the caller's mistake.
    #[error("the event is too long")]
    TooLong,
    /// Too many events are waiting to be sent; may be tried again.
    #[error("too many events are waiting")]
    Backlog,
    /// This member is leaving.
    #[error("the member is leaving")]
    Leaving,
}

/// One member's view of the cluster and its part in SWIM.
pub struct Membership {
    me: Member,
    node: Arc<NodeKey>,
    rng: StdRng,
    datagrams: Datagrams,
    paths: Paths,
    foca: Foca<Identity, PostcardCodec, StdRng, Relay>,
    runtime: AccumulatingRuntime<Identity>,
    timers: Timers,
    seek: Seek,
    members: BTreeMap<NodeId, Member>,
    hearsay: Hearsay,
    accepted: Accepted,
    events: VecDeque<MembershipEvent>,
    sequence: u64,
    /// Whether somebody has answered under the present identity.
    joined: bool,
    rejoin: Rejoin,
    farewell: Farewell,
    /// When it was last said that there are too many members.
    warned: Option<Instant>,
}

impl Membership {
    /// A member that knows nobody. `me.epoch` must be higher than that of any earlier run at this address, as far as
    /// known, and `me.id` is `node`'s.
    ///
    /// # Errors
    /// Only if the crypto library fails.
    pub fn new(
        me: Member,
        keys: Arc<ClusterKeys>,
        node: Arc<NodeKey>,
        mut rng: StdRng,
    ) -> Result<Self, MembershipError> {
        let me = Identity::of(&Member {
            id: node.id(),
            ..me
        })
        .member();
        let datagrams = Datagrams::new(keys.clone(), &mut rng)?;
        let (relay, accepted) = Relay::new(keys, me.id);
        let foca_rng = StdRng::from_rng(&mut rng);
        Ok(Self {
            foca: Foca::with_custom_broadcast(
                Identity::of(&me),
                config::config(),
                foca_rng,
                PostcardCodec,
                relay,
            ),
            seek: Seek::new(me.gossip),
            me,
            node,
            rng,
            datagrams,
            paths: Paths::new(),
            runtime: AccumulatingRuntime::new(),
            timers: Timers::default(),
            members: BTreeMap::new(),
            hearsay: Hearsay::default(),
            accepted,
            events: VecDeque::new(),
            sequence: 0,
            joined: false,
            rejoin: Rejoin::default(),
            farewell: Farewell::default(),
            warned: None,
        })
    }

    /// This member, under its present epoch.
    #[must_use]
    pub fn me(&self) -> &Member {
        &self.me
    }

    /// The others that are alive.
    #[must_use]
    pub fn members(&self) -> &BTreeMap<NodeId, Member> {
        &self.members
    }

    /// This member and the others that are alive, each at the address where this host reaches it.
    #[must_use]
    pub fn roster(&self) -> Roster {
        let members = self
            .members
            .iter()
            .map(|(id, member)| (*id, self.paths.reached(member)))
            .collect();
        Roster {
            me: self.me,
            members,
        }
    }

    /// In which address families this host reaches others; both, until this is called. It never judges whom it cannot speak to.
    pub fn set_families(&mut self, families: Families) {
        if std::mem::replace(&mut self.paths.families, families) != families {
            self.events.push_back(MembershipEvent::Moved);
        }
    }

    /// Replaces the addresses to ask for the cluster. Asks at once if this member is alone.
    pub fn set_seeds(&mut self, seeds: BTreeSet<SocketAddr>, now: Instant) {
        self.seek.set_seeds(seeds, self.joined, now, &mut self.rng);
    }

    /// Asks the member that gossips at `address` for others, and so joins its cluster.
    pub fn announce(&mut self, address: SocketAddr, now: Instant) {
        let result = self.foca.announce(Identity::at(address), &mut self.runtime);
        self.settle(now, result);
    }

    /// Says something to everybody, and returns it as the others will hear it.
    ///
    /// # Errors
    /// If it is too long, too much is waiting already, or this member is leaving.
    pub fn publish(&mut self, body: EventBody) -> Result<SignedEvent, PublishError> {
        if self.farewell.has_begun() {
            return Err(PublishError::Leaving);
        }
        if self.foca.custom_broadcast_backlog() >= PUBLISH_BACKLOG_MAX {
            return Err(PublishError::Backlog);
        }
        let sequence = self.sequence + 1;
        let event = Event {
            author: self.me.id,
            epoch: self.node.signer().epoch,
            sequence,
            body,
        };
        let signed = self.node.sign_event(event);
        let bytes = relay::encode(&signed).ok_or(PublishError::TooLong)?;
        self.foca
            .add_broadcast(&bytes)
            .map_err(|_| PublishError::TooLong)?;
        self.sequence = sequence;
        Ok(signed)
    }

    /// Tells the others that this member stands in another zone than it has said. To them it is the same member under a new epoch.
    pub fn set_zone(&mut self, zone: u16, now: Instant) {
        if zone != self.me.zone && !self.farewell.has_begun() {
            self.me.zone = zone;
            self.renew(now);
            self.events.push_back(MembershipEvent::Moved);
        }
    }

    /// Takes another address, at which others reach this member. To them it is another member; so this is for one that is alone.
    pub fn set_address(&mut self, ip: IpAddr, now: Instant) {
        if ip != self.me.gossip.ip() && !self.farewell.has_begun() {
            self.me.gossip.set_ip(ip);
            self.me.peer.set_ip(ip);
            self.seek.set_own(self.me.gossip);
            self.renew(now);
            self.events.push_back(MembershipEvent::Moved);
        }
    }

    /// Tells the others that this member goes. Keep driving it for half a second, so that they hear it.
    pub fn leave(&mut self, now: Instant) {
        if self.farewell.has_begun() {
            return;
        }
        self.farewell.begin(now);
        self.rejoin.cancel();
        let result = self.foca.leave_cluster(&mut self.runtime);
        self.settle(now, result);
    }

    /// Takes a datagram in. `from` is only where an answer goes, never who speaks.
    ///
    /// # Errors
    /// Says why it was dropped; nothing changed then.
    pub fn handle_datagram(
        &mut self,
        from: SocketAddr,
        datagram: &[u8],
        now: Instant,
    ) -> Result<(), DropReason> {
        match self.datagrams.open(datagram, now, &mut self.rng) {
            Outcome::Deliver(plaintexts) => {
                let mut result = Ok(());
                for plaintext in plaintexts {
                    result = result.and(self.handle_plaintext(from, &plaintext, now));
                }
                result
            }
            Outcome::Reply(datagram) => {
                self.datagrams.transmit(from, datagram);
                Ok(())
            }
            Outcome::Held => Ok(()),
            Outcome::Drop(reason) => Err(reason),
        }
    }

    fn handle_plaintext(
        &mut self,
        from: SocketAddr,
        plaintext: &[u8],
        now: Instant,
    ) -> Result<(), DropReason> {
        let read = match plaintext.split_first() {
            Some((&SWIM, message)) if self.is_full(now) => {
                let message = self.without_newcomers(message)?;
                self.handle_swim(from, &message, now)
            }
            Some((&SWIM, message)) => self.handle_swim(from, message, now),
            Some((&COMPARISON, message)) => self.handle_comparison(from, message, now),
            _ => None,
        };
        read.ok_or(DropReason::Malformed)
    }

    fn handle_swim(&mut self, from: SocketAddr, plaintext: &[u8], now: Instant) -> Option<()> {
        let congested = self.foca.custom_broadcast_backlog() >= RELAY_BACKLOG_MAX;
        self.accepted.set_congested(congested);
        let mut rest = plaintext;
        let header: Header<Identity> = PostcardCodec.decode_header(&mut rest).ok()?;
        self.paths.hear(foca::Identity::addr(&header.src), from);
        let reached = |member: &Identity| self.paths.lead_to(foca::Identity::addr(member));
        if !reached(&header.src) {
            return Some(());
        }
        let spoken_to = if self.paths.families == Families::BOTH {
            None
        } else {
            Some(paths::only(plaintext, reached).ok()?)
        };
        let plaintext = spoken_to.as_deref().unwrap_or(plaintext);
        // Before foca tells the sender that it is dead: otherwise it would guess an epoch.
        self.tell_epoch(from, &header.src);
        let redirected = if rest.is_empty() {
            self.redirect(header)
        } else {
            None
        };
        let result = self.foca.handle_data(
            redirected.as_deref().unwrap_or(plaintext),
            &mut self.runtime,
        );
        let read = result.is_ok();
        self.settle(now, result);
        self.defend_address(now);
        read.then_some(())
    }

    /// Answers a digest, and takes in what was told. Nothing is compared any more by one that leaves.
    fn handle_comparison(&mut self, from: SocketAddr, message: &[u8], now: Instant) -> Option<()> {
        let (comparison, []) = postcard::take_from_bytes(message).ok()? else {
            return None;
        };
        match comparison {
            Comparison::Digest { .. } if self.farewell.has_begun() => {}
            Comparison::Digest { sums, answer } => {
                let known = self.known();
                let bytes = MESSAGE_BYTES_MAX - TOLD_OVERHEAD_BYTES;
                let differing = compare::differing(&sums, &known, bytes, &mut self.rng)?;
                let ours =
                    (!answer && !differing.is_empty()).then(|| compare::digest(&known, true));
                for said in differing.into_iter().chain(ours) {
                    self.compare(from, &said);
                }
            }
            Comparison::Told(told) => {
                let mut members = compare::read(&told)?;
                members.retain(|member| self.paths.lead_to(foca::Identity::addr(member.id())));
                if self.is_full(now) {
                    members.retain(|member| self.knows(member.id()));
                }
                let result = self
                    .foca
                    .apply_many(members.into_iter(), false, &mut self.runtime);
                self.settle(now, result);
                self.defend_address(now);
            }
        }
        Some(())
    }

    fn compare(&mut self, to: SocketAddr, said: &Comparison) {
        match postcard::to_extend(said, vec![COMPARISON]) {
            Ok(plaintext) => self.datagrams.send(to, &plaintext),
            Err(error) => tracing::warn!(%error, "a comparison could not be written"),
        }
    }

    /// What is known of all members, dead ones and this one included.
    fn known(&self) -> Vec<foca::Member<Identity>> {
        let me = foca::Member::alive(Identity::of(&self.me));
        self.foca
            .iter_membership_state()
            .cloned()
            .chain([me])
            .collect()
    }

    /// A newcomer may know a seed by another address than the one that the seed advertises: a service's, or one of the other family.
    /// foca would ignore its question, so the address is replaced by this member's.
    fn redirect(&self, mut header: Header<Identity>) -> Option<Vec<u8>> {
        if header.message != Message::Announce || !header.dst.is_anonymous() {
            return None;
        }
        header.dst = Identity::of(&self.me);
        let mut redirected = Vec::new();
        PostcardCodec.encode_header(&header, &mut redirected).ok()?;
        Some(redirected)
    }

    /// foca ignores a member whose address is known with a higher epoch, since it takes it for a former process. If the member's clock
    /// went back, it is none: it is told which epoch it has to exceed.
    fn tell_epoch(&mut self, to: SocketAddr, speaker: &Identity) {
        let at_address = |known: &&foca::Member<Identity>| {
            foca::Identity::addr(known.id()) == foca::Identity::addr(speaker)
        };
        let known = self.foca.iter_membership_state().find(at_address);
        let ignored = |known: &&foca::Member<Identity>| {
            known.id().node != speaker.node
                && foca::Identity::win_addr_conflict(known.id(), speaker)
        };
        if let Some(told) = known.filter(ignored).and_then(compare::one) {
            self.compare(to, &told);
        }
    }

    /// Does what is due. Call it when [`Self::poll_timeout`] says so; too early is harmless.
    pub fn handle_timer(&mut self, now: Instant) {
        while let Some(timer) = self.timers.pop(now) {
            if self.is_moot(&timer) {
                continue;
            }
            let result = self.foca.handle_timer(timer, &mut self.runtime);
            self.settle(now, result);
        }
        while let Some(dead) = self.hearsay.pop(now) {
            self.remove(dead);
        }
        if self.rejoin.is_due(now) {
            self.rejoin(now);
        }
        if self.farewell.poll(now) {
            let result = self.foca.gossip(&mut self.runtime);
            self.settle(now, result);
        }
        if !self.farewell.has_begun() && self.seek.due().is_some_and(|due| due <= now) {
            self.seek_others(now);
        }
    }

    /// Where to send what.
    pub fn poll_transmit(&mut self) -> Option<(SocketAddr, Vec<u8>)> {
        self.datagrams
            .poll()
            .map(|(to, datagram)| (self.paths.to(to), datagram))
    }

    /// When [`Self::handle_timer`] has something to do.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        let seek = self.seek.due().filter(|_| !self.farewell.has_begun());
        [
            self.timers.next(),
            self.hearsay.due(),
            self.rejoin.due(),
            self.farewell.due(),
            seek,
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// What happened.
    pub fn poll_event(&mut self) -> Option<MembershipEvent> {
        self.events.pop_front()
    }

    /// foca would declare a member down although it has refuted the suspicion, find that it cannot, and yet tell the
    /// living member that it is dead, which then rejoins for nothing.
    fn is_moot(&self, timer: &Timer<Identity>) -> bool {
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

    /// Carries out what foca decided in one call.
    fn settle(&mut self, now: Instant, result: Result<(), foca::Error>) {
        if let Err(error) = result {
            tracing::trace!(%error, "foca");
        }
        while let Some((to, plaintext)) = self.runtime.to_send() {
            let mut message = Vec::with_capacity(1 + plaintext.len());
            message.push(SWIM);
            message.extend_from_slice(&plaintext);
            self.datagrams.send(foca::Identity::addr(&to), &message);
        }
        while let Some((after, timer)) = self.runtime.to_schedule() {
            self.timers.push(now + after, timer);
        }
        while let Some(notification) = self.runtime.to_notify() {
            self.notice(notification, now);
        }
        while let Some(event) = self.accepted.next() {
            self.events.push_back(MembershipEvent::Event(event));
        }
    }

    fn notice(&mut self, notification: OwnedNotification<Identity>, now: Instant) {
        match notification {
            OwnedNotification::MemberUp(identity) => self.up(identity.member()),
            OwnedNotification::MemberDown(identity) => self.down(&identity.member(), now),
            OwnedNotification::Rename(old, new) => self.rename(&old.member(), new.member(), now),
            OwnedNotification::Active => {
                self.joined = true;
                self.seek.settle(now, &mut self.rng);
                self.events.push_back(MembershipEvent::Joined);
            }
            OwnedNotification::Idle => {
                self.joined = false;
                self.seek.hurry(now, &mut self.rng);
                self.events.push_back(MembershipEvent::Alone);
            }
            OwnedNotification::Defunct => {
                self.joined = false;
                self.plan_rejoin(now);
            }
            // Only foca's own renewals cause this, and identities here do not renew themselves.
            OwnedNotification::Rejoin(_) => {}
        }
    }

    fn up(&mut self, member: Member) {
        // Two addresses under one name, or ours under another's address: one of them lies, and the first one stays.
        let taken = self
            .members
            .get(&member.id)
            .is_some_and(|known| known.gossip != member.gossip);
        if !taken && member.id != self.me.id {
            self.hearsay.lives(member.id);
            self.members.insert(member.id, member);
            self.events.push_back(MembershipEvent::Up(member));
        }
    }

    fn down(&mut self, member: &Member, now: Instant) {
        let known = self
            .members
            .get(&member.id)
            .is_some_and(|known| known.gossip == member.gossip);
        if known && !self.hearsay.doubts(member.id, now) {
            self.remove(member.id);
        }
    }

    fn remove(&mut self, member: NodeId) {
        if self.members.remove(&member).is_some() {
            self.events.push_back(MembershipEvent::Down(member));
        }
    }

    /// A restarted member takes its old self's place; one that only changed its epoch stays, or is back.
    fn rename(&mut self, old: &Member, new: Member, now: Instant) {
        let known = self
            .members
            .get(&old.id)
            .is_some_and(|known| known.gossip == old.gossip);
        if !(known || old.id == new.id && self.hearsay.has_lost(old.id)) {
            return;
        }
        if old.id != new.id {
            self.down(old, now);
        }
        self.up(new);
        // It may be said to be dead under its new epoch before it could say that it lives.
        let dead = |member: &foca::Member<Identity>| {
            member.state() == State::Down && member.id().node == new.id
        };
        if self.foca.iter_membership_state().any(dead) {
            self.hearsay.doubts(new.id, now);
        }
    }

    /// Another identity at our own address with a higher epoch would make the others ignore us: outdo it.
    fn defend_address(&mut self, now: Instant) {
        if self.rejoin.due().is_none()
            && self
                .heard_epoch()
                .is_some_and(|heard| heard >= self.me.epoch)
        {
            self.plan_rejoin(now);
        }
    }

    /// The epoch of whoever else claims this address.
    fn heard_epoch(&self) -> Option<u64> {
        let claims = self.foca.iter_membership_state().map(foca::Member::id);
        claims
            .filter(|claim| foca::Identity::addr(*claim) == self.me.gossip)
            .map(|claim| claim.epoch)
            .max()
    }

    fn plan_rejoin(&mut self, now: Instant) {
        if !self.farewell.has_begun() {
            self.rejoin.plan(now);
        }
    }

    fn rejoin(&mut self, now: Instant) {
        self.renew(now);
        self.events.push_back(MembershipEvent::Rejoined {
            epoch: self.me.epoch,
        });
    }

    /// Takes a new epoch, under which the others hear anew who this member is.
    fn renew(&mut self, now: Instant) {
        self.me.epoch = self
            .rejoin
            .next_epoch(now, self.me.epoch, self.heard_epoch());
        self.joined = false;
        let result = self
            .foca
            .change_identity(Identity::of(&self.me), &mut self.runtime);
        self.settle(now, result);
        self.seek.hurry(now, &mut self.rng);
    }

    fn seek_others(&mut self, now: Instant) {
        let live: BTreeSet<SocketAddr> = self
            .members
            .values()
            .map(|member| self.paths.to(member.gossip))
            .collect();
        if let Some(partner) = self.seek.partner(&live, now, &mut self.rng) {
            let digest = compare::digest(&self.known(), false);
            self.compare(partner, &digest);
        }
        let Some(mut targets) = self.seek.targets(self.joined, &live, now, &mut self.rng) else {
            return;
        };
        if !self.joined {
            targets.extend(seek::pick(live, ANNOUNCE_TO_KNOWN, &mut self.rng));
        }
        for target in targets {
            self.announce(target, now);
        }
    }
}

#[cfg(test)]
mod tests;
